"""A rank's persistent state as runs of flat arrays, from which a checkpoint can be read on any mesh.

A whole array is flat, in the layout of the model on a single rank. Every rank's arrays are pieces of the whole array: some layers
(pipeline), a part of each array (tensor), a shard of a part (ZeRO). Each entry of the state, a `PersistentArray`, has a placement
that says which ranks hold it, so that writing, reading and filling are one loop each.
"""

from __future__ import annotations

from collections import Counter
from typing import Any, NamedTuple

import numpy as np

from hpcai.checkpoint import adapters, boxes, bundle, consistency, format
from hpcai.checkpoint.format import CheckpointReader, FlatLayout
from hpcai.checkpoint.shards import ArrayRun
from hpcai.comm.algorithms import schedule
from hpcai.comm.communicator import Communicator
from hpcai.core import arena
from hpcai.core.arena import Layout
from hpcai.core.xp import Array, namespace, to_library
from hpcai.nn import models
from hpcai.nn.models import Model
from hpcai.strategies.strategy import PersistentArray
from hpcai.train.replica import Replica

RESIDUALS = ("memory", "residual", "owed")
"""The names of the residuals of compression: of a rank, of a node, and of the owners of chunks."""

SMALLEST_SHARD_BYTES = 1 << 20
"""Each data-parallel rank writes a chunk of the replicated arrays. Fewer ranks write if chunks would be smaller than this."""


def whole_layout(model: Model) -> Layout:
    """Return the layout of the whole model on a single rank, for any division of `model` among ranks."""
    return arena.layout({name: p.whole or p.shape for name, p in models.parameters(model).items()})


def flat_layout(replica: Replica) -> FlatLayout:
    """Return the layout of this rank's flat arrays."""
    pieces = models.pieces(replica.model, replica.whole)
    return FlatLayout(replica.model.layout.size, tuple(boxes.part(*piece) for piece in pieces))


def layout_index(replica: Replica) -> int:
    """Return the index of this rank's layout in the mesh. Ranks that differ only in dp have the same layout."""
    return replica.mesh.pp.rank * replica.mesh.tp.size + replica.mesh.tp.rank


def runs(replica: Replica) -> list[ArrayRun]:
    """Return the runs that this rank writes, without copies."""
    dp, entries, own_runs = replica.mesh.dp, replica.persistent(), list[ArrayRun]()
    shared_bytes = sum(entry.array.nbytes for entry in entries if entry.array is not None and entry.placement == "replicated")
    writers = max(1, min(dp.size, shared_bytes // SMALLEST_SHARD_BYTES))
    for entry in entries:
        array = entry.array
        if array is None:
            continue
        if entry.placement == "replicated" and dp.rank < writers:
            chunk = schedule.split(array.size, writers, dp.rank)
            own_runs.append(ArrayRun(entry.name, chunk.start, array[chunk]))
        elif entry.placement == "shard":
            own_runs += [ArrayRun(entry.name, piece.flat.start, array[piece.shard]) for piece in entry.pieces]
        elif entry.placement == "per_rank":
            own_runs.append(ArrayRun(f"{entry.name}.{dp.rank}", entry.start, array))
        elif entry.placement == "per_node":
            own_runs.append(ArrayRun(f"{entry.name}.{dp.layout.node_of(dp.rank)}", entry.start, array))
        elif entry.placement == "owner_share":
            own_runs.append(ArrayRun(entry.name, entry.start, array))
        elif entry.placement == "global" and dp.rank == 0:
            own_runs.append(ArrayRun(entry.name, 0, array.reshape(-1)))
    if dp.rank == 0 and (untrained := replica.untrained.to_save()):
        own_runs.append(ArrayRun(bundle.UNTRAINED, 0, bundle.pack(untrained)))
    return own_runs


def counters(replica: Replica) -> list[Any]:
    """Return the reducers' counters, which a manifest stores as a list, as JSON."""
    return [entry.counter for entry in replica.persistent() if entry.placement == "counter" and not _is_named(entry)]


def named_counters(replica: Replica) -> dict[str, Any]:
    """Return the counters that a manifest stores by name, as JSON."""
    return {entry.name: entry.counter for entry in replica.persistent() if _is_named(entry)}


def _is_named(entry: PersistentArray) -> bool:
    return entry.placement == "counter" and entry.name.startswith(
        ("loss_scale", "outer.", "gossip.", "server.", "shares", "ranges")
    )


def stored_name(source: CheckpointReader, entry: PersistentArray) -> str:
    """Return the checkpoint's name for the entry, or for the entry's fallback array; empty if the checkpoint has neither.

    If each replica has its own array, the checkpoint has the arrays NAME.0, NAME.1 and so on.
    """
    names = (entry.name, f"replica.{entry.name}", entry.fallback)
    return next((name for name in names if name in source.dtypes or f"{name}.0" in source.dtypes), "")


class LoadedState(NamedTuple):
    """The data that one rank has read from a checkpoint.

    arrays: an array or None for each entry of the state. untrained: the model's untrained state, on rank 0.
    """

    arrays: list[Array | None]
    untrained: dict[str, Array]


def read(replica: Replica, source: CheckpointReader, only_parameters: bool = False) -> LoadedState:
    """Read this rank's shards, its chunk of the replicated arrays and its residuals from a checkpoint. The replica does not
    change. Raises: CheckpointError.
    """
    reader = _StateReader(replica, source)
    if only_parameters:
        names = ("params", "replica.params")
        reader.merges = "base" in source.meta["identity"]
        arrays = [reader.array(entry) if entry.name in names else None for entry in replica.persistent()]
    else:
        arrays = [reader.array(entry) for entry in replica.persistent()]
    return LoadedState(arrays, replica.untrained.read(source, resumes=not only_parameters))


class _StateReader:
    """Reads flat arrays for one rank, in its own layout."""

    def __init__(self, replica: Replica, source: CheckpointReader):
        self.replica, self.source, self.layout, self.index = replica, source, flat_layout(replica), layout_index(replica)
        numbered = (name.rpartition(".") for name in source.dtypes)
        self._writer_counts = Counter(name for name, _, number in numbered if number.isdigit())
        self._flat: dict[str, Array] = {}
        self._shares: dict[tuple[str, int, int], Array] = {}
        self._residual_slices = boxes.merged(_span(entry) for entry in replica.persistent() if entry.name in RESIDUALS)
        self.merges = False
        """Whether the parameters are those of the checkpoint's base model with its adapters' terms."""

    def array(self, entry: PersistentArray) -> Array | None:
        """Return the values with which to fill the entry; None if the entry stays as it is."""
        if self.merges and entry.placement == "per_rank":
            return self._pieces(entry, [slice(0, self.layout.size)])
        if entry.placement == "replicated" and stored_name(self.source, entry):
            return self._pieces(entry, [self.replica.mesh.dp.chunk(self.layout.size)])
        if entry.placement == "shard":
            return self._pieces(entry, [piece.flat for piece in entry.pieces])
        if entry.placement == "global":
            same_layout = self.index < len(self.source.layouts) and self.source.layouts[self.index] == self.layout
            return (
                self.source.whole(entry.name, self.index) if same_layout and entry.name in self.source.names(self.index) else None
            )
        if entry.name == "replica.optimizer.robust_momentum" and not stored_name(self.source, entry):
            return None
        if entry.name in RESIDUALS:
            return self._residual(entry)
        if entry.placement == "per_rank":
            return self._per_rank(stored_name(self.source, entry), entry.among)[_span(entry)]
        return None

    def _residual(self, entry: PersistentArray) -> Array | None:
        """Return this rank's part of the residuals, such that the mean gradient is owed what it was owed in the checkpoint.

        On the checkpoint's layout every rank gets what it wrote. Returns None if the checkpoint has no residuals.
        """
        dp, span = self.replica.mesh.dp, _span(entry)
        if not self._writers("memory") and not self._writers("residual"):
            return None
        if entry.placement == "owner_share":
            return self._owed()[span]
        ranks = entry.among or dp.size
        if entry.placement == "per_node":
            holders, holder = len(dp.layout.nodes), dp.layout.node_of(dp.rank)
            values = self._share("memory", holders, holder, ranks)[span]
        else:
            holders, holder = ranks, dp.rank
            values = (self._per_rank("memory", entry.among) if self._writers("memory") else self._read("memory"))[span]
        if self._writers("residual"):
            values = values + self._share("residual", holders, holder, ranks)[span]
        if "owed" in self.source.dtypes and not entry.has_owners:  # it is in units of the mean
            values = values + np.float32(ranks / holders) * self._owed()[span]
        return values

    def _share(self, name: str, holders: int, holder: int, ranks: int) -> Array:
        """Return one holder's share of the residuals NAME.0, NAME.1 and so on, weighted for a mean over `ranks` ranks.

        The arrays are dealt out in turn, so that a holder reads few of them. If there are more holders, they divide an array.
        """
        if (name, holders, holder) not in self._shares:
            writers = self._writers(name)
            share = np.zeros(self.layout.size, np.float32)
            weight = ranks / consistency.learners(self.source.meta)
            sources = range(holder, writers, holders)
            if 0 < writers < holders:
                sources = range(holder % writers, writers, writers)
                weight /= len(range(holder % writers, holders, writers))
            for writer in sources:
                stored = self._read(f"{name}.{writer}", self._residual_slices)
                for span in self._residual_slices:
                    share[span] += np.float32(weight) * stored[span]
            self._shares[name, holders, holder] = share
        return self._shares[name, holders, holder]

    def _owed(self) -> Array:
        """Return the residuals of the chunk owners, wherever this rank has a residual."""
        if "owed" not in self._flat:
            self._flat["owed"] = self._read("owed", self._residual_slices)
        return self._flat["owed"]

    def _pieces(self, entry: PersistentArray, slices: list[slice]) -> Array:
        name = stored_name(self.source, entry)
        assert entry.array is not None
        if self.merges:
            flat = np.zeros(self.layout.size, entry.array.dtype)
            adapters.fill_merged(flat, self.layout, slices, self.source)
        elif name not in self.source.dtypes and self._writers(name):
            flat = self._mean(name)
        else:
            flat = np.zeros(self.layout.size, entry.array.dtype)  # only pages that are filled take memory
            format.fill(flat, name or entry.name, self.layout, slices, self.source, like=self.index)
        return np.concatenate([flat[:0], *(flat[where] for where in slices)])

    def _writers(self, name: str) -> int:
        """Return how many data-parallel ranks, or nodes, have written an array of their own under this name."""
        return self._writer_counts[name]

    def _per_rank(self, name: str, among: int) -> Array:
        """Return this rank's array if the number of writers equals today's number of holders (`among`; 0: all ranks). Otherwise
        return the mean of the writers' arrays. For residuals the mean keeps the total residual of the mean gradient.
        """
        dp = self.replica.mesh.dp
        if name in self.source.dtypes:
            return self.flat(name)
        return self.flat(f"{name}.{dp.rank}") if self._writers(name) == (among or dp.size) else self._mean(name)

    def _mean(self, name: str) -> Array:
        """Return the mean of the per-rank arrays of this name."""
        if name not in self._flat:
            total, writers = np.zeros(self.layout.size), self._writers(name)
            for rank in range(writers):
                total += self._read(f"{name}.{rank}")
            self._flat[name] = (total / writers).astype(self.source.dtypes[f"{name}.0"])
        return self._flat[name]

    def flat(self, name: str) -> Array:
        """Return a flat array assembled from the runs that ranks wrote; zero elsewhere."""
        if name not in self._flat:
            self._flat[name] = self._read(name)
        return self._flat[name]

    def _read(self, name: str, slices: list[slice] | None = None) -> Array:
        """Return a flat array with the runs that ranks wrote, in these slices or everywhere; zero elsewhere."""
        flat = np.zeros(self.layout.size, self.source.dtypes.get(name, np.dtype(np.float32)))
        if name in self.source.dtypes:
            slices = [slice(0, flat.size)] if slices is None else slices
            format.fill(flat, name, self.layout, slices, self.source, partial=True, like=self.index)
        return flat


def _span(entry: PersistentArray) -> slice:
    """Return the slice of the flat layout that an entry with a `start` covers."""
    assert entry.array is not None
    return slice(entry.start, entry.start + entry.array.size)


def restore(replica: Replica, loaded: LoadedState, reducer_counters: list[Any], named: dict[str, Any]) -> None:
    """Fill this rank's state from the data that `read` returned, and from counters. Collective among data-parallel ranks."""
    dp, entries = replica.mesh.dp, replica.persistent()
    for entry, array in zip(entries, loaded.arrays, strict=True):
        if array is not None and entry.array is not None:
            _fill(entry, array, dp)
        if entry.placement == "replicated" and entry.array is not None:
            dp.allgather(entry.array)
    put_counters(entries, reducer_counters, named)
    replica.untrained.restore(loaded.untrained)
    replica.strategy.restored(replica.state)


def _fill(entry: PersistentArray, array: Array, dp: Communicator) -> None:
    assert entry.array is not None
    array = to_library(array, namespace(entry.array))
    if entry.placement == "replicated":
        entry.array[dp.chunk(entry.array.size)] = array
    elif entry.placement == "shard":
        offset = 0
        for piece in entry.pieces:
            size = piece.shard.stop - piece.shard.start
            entry.array[piece.shard] = array[offset : offset + size]
            offset += size
    elif entry.array.size == array.size:
        entry.array[...] = array.reshape(entry.array.shape)


def put_counters(entries: list[PersistentArray], reducer_counters: list[Any], named: dict[str, Any]) -> None:
    """Set the counters from saved ones. Reducer i gets counter i, or the last counter if there are fewer."""
    reducers = [entry for entry in entries if entry.placement == "counter" and not _is_named(entry)]
    for entry, counter in [*zip(reducers, _repeat_last(reducer_counters, len(reducers)), strict=False)]:
        assert entry.put is not None
        entry.put(counter)
    for entry in entries:
        if _is_named(entry) and entry.put is not None and entry.name in named:
            entry.put(named[entry.name])


def _repeat_last(values: list[Any], count: int) -> list[Any]:
    return [values[min(i, len(values) - 1)] for i in range(count)] if values else []
