"""Restore a rank's persistent state from a checkpoint of any mesh and number of ranks.

`read` takes this rank's share of each array from the files, and leaves the replica as it is, so
that an older checkpoint can be tried after an error. `restore` then exchanges the shares among the
data-parallel ranks (see checkpoint/assembly.py).
"""

from __future__ import annotations

import operator
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple

import numpy as np

from hpcai.checkpoint import adapters, assembly, boxes, consistency
from hpcai.checkpoint.assembly import ALONE, Destination, Readers, Summand
from hpcai.checkpoint.format import CheckpointReader
from hpcai.checkpoint.pretrained.reader import PretrainedReader
from hpcai.comm import votes
from hpcai.comm.communicator import Communicator
from hpcai.core.xp import Array, namespace, to_library
from hpcai.strategies.strategy import PersistentArray
from hpcai.train.replica import Replica
from hpcai.train.state import arrays

Filling = Callable[[], None]
"""A deferred step of `restore`, which fills entries of the state from what was read.

All data-parallel ranks call their fillings in the same order, since some are collective.
"""


class LoadedState(NamedTuple):
    """What one rank has read from a checkpoint. Only rank 0 has the `untrained` state."""

    fillings: list[Filling]
    untrained: dict[str, Array]


def stored_name(source: CheckpointReader, entry: PersistentArray) -> str:
    """Return the checkpoint's name for the entry or for its fallback; empty if it has neither."""
    names = (entry.name, f"replica.{entry.name}", entry.fallback)
    return next((name for name in names if name in source.dtypes), "")


def read(replica: Replica, source: CheckpointReader, only_parameters: bool = False) -> LoadedState:
    """Read this rank's share of a checkpoint.

    Collective among data-parallel ranks, before it reads anything.

    Args:
        only_parameters: take only the parameters, with LoRA's adapters merged into them.
    Raises: CheckpointError, on the ranks that find damage.
    """
    entries = replica.persistent()
    if only_parameters:
        entries = [entry for entry in entries if entry.name in ("params", "replica.params")]
    fillings = _StateReader(replica, source, only_parameters).read(entries)
    return LoadedState(fillings, replica.untrained.read(source, resumes=not only_parameters))


def restore(
    replica: Replica, loaded: LoadedState, reducer_counters: list[Any], named: dict[str, Any]
) -> None:
    """Fill this rank's state from what `read` returned, and from counters.

    Collective among data-parallel ranks.

    reducer_counters, named: the saved counters of the reducers in order, and the others by name.
    """
    while loaded.fillings:
        fill = loaded.fillings.pop(0)
        fill()
        del fill  # frees its share before the next one runs
    arrays.put_counters(replica.persistent(), reducer_counters, named)
    replica.untrained.restore(loaded.untrained)
    replica.strategy.restored(replica.state)


class _StateReader:
    """Reads the shares of one rank, in its own flat layout."""

    def __init__(self, replica: Replica, source: CheckpointReader, only_parameters: bool):
        self.source = source
        self.dp = replica.mesh.dp
        self.layout = arrays.flat_layout(replica)
        self.index = arrays.layout_index(replica)
        self.same_layout = source.same_layout(self.layout, self.index)
        self.everything = [slice(0, self.layout.size)]
        self.dtype = np.dtype(np.float64 if replica.params.dtype == np.float64 else np.float32)
        self.merges = isinstance(source, PretrainedReader) or (
            only_parameters and source.described.adapters is not None
        )

    def read(self, entries: Sequence[PersistentArray]) -> list[Filling]:
        """Read what these entries need, and return the functions that will fill them."""
        residuals = [entry for entry in entries if entry.name in consistency.PARTIAL]
        entries_by_name: dict[str, list[PersistentArray]] = {}
        own_copies = []  # (stored name, entry) of the arrays that this rank reads alone
        for entry in entries:
            name = "params" if self.merges else stored_name(self.source, entry)
            is_residual = entry.name in consistency.PARTIAL
            is_flat = entry.placement in ("replicated", "shard", "per_rank")
            if not name or is_residual or not is_flat:
                continue
            # With as many ranks as wrote it, each rank gets its own array back.
            ranks = entry.among or self.dp.size
            if entry.placement == "per_rank" and self._copies(name) == ranks:
                own_copies.append((name, entry))
            else:
                entries_by_name.setdefault(name, []).append(entry)

        # Servers and workers have other entries, but every rank reads a share for all.
        names = self.dp.allreduce_object(set(entries_by_name), operator.or_)
        local_holders = max((entry.among or self.dp.size for entry in residuals), default=0)
        holders = self.dp.allreduce_object(local_holders, max)
        levels = self.dp.levels() if _with_placement(residuals, "per_node") else None

        fillings = []
        for name in sorted(names):
            fillings += self._read_common(name, entries_by_name.get(name, []))
        for name, entry in own_copies:
            share = self._share(f"{name}.{self.dp.rank}", ALONE)
            fillings.append(partial(_put, share, _destinations([entry])))
        fillings.append(self._read_globals(_with_placement(entries, "global")))
        if holders and ("memory" in self.source.dtypes or "residual" in self.source.dtypes):
            fillings += self._read_residuals(residuals, holders, levels and levels.node)
        return fillings

    def _read_common(self, name: str, entries: Sequence[PersistentArray]) -> list[Filling]:
        """Read a share of an array that all ranks get alike; return the functions that fill it.

        If each writer had its own, all ranks get the mean of theirs.
        """
        share = self._merged_share() if self.merges else self._share(name, _readers(self.dp))
        stored_copies = self._copies(name)
        if not stored_copies:
            return [partial(assembly.assemble, self.dp, share, _destinations(entries))]
        means = _destinations(entries, 1 / stored_copies)
        return [partial(_zero, means), self._sum_filling([Summand(share, self.everything)], means)]

    def _read_globals(self, entries: Sequence[PersistentArray]) -> Filling:
        """Read, on the first rank, the arrays that are in no layout; return their filling.

        They fit only the layout that wrote them.
        """
        stored = {}
        if self.dp.rank == 0 and self.same_layout == self.index:
            names = [entry.name for entry in entries if self.source.spans(entry.name, self.index)]
            stored = {name: self.source.read_full(name, self.index) for name in names}

        def put() -> None:
            by_name = self.dp.broadcast_object(stored)
            for entry in entries:
                values = by_name.get(entry.name)
                array = entry.array
                if values is not None and array is not None and values.size == array.size:
                    array[...] = to_library(values, namespace(array)).reshape(array.shape)

        return put

    def _read_residuals(
        self, entries: Sequence[PersistentArray], holders: int, node: Communicator | None
    ) -> list[Filling]:
        """Read shares of the residuals, such that their effect on the mean gradient is preserved.

        A rank or a node gets its own residual again if there are as many of them as before. All
        other residuals go into a pool, which is divided evenly.

        Args:
            holders: how many ranks compute gradients.
            node: this node's ranks, if nodes have residuals.
        """
        dp = self.dp
        nodes = len(dp.layout.nodes)
        # The checkpoint's names: "memory" is a rank's residual, "residual" is a node's, and "owed"
        # is that of a chunk's owner.
        stored_holders = consistency.learners(self.source.meta)
        rank_destinations = _destinations(_with_placement(entries, "per_rank"), 1 / stored_holders)
        node_destinations = _destinations(
            _with_placement(entries, "per_node"), holders / nodes / stored_holders
        )
        rank_slices = boxes.merge_slices(
            slice(start, start + array.size) for start, array, _ in rank_destinations
        )
        fillings: list[Filling] = [partial(_zero, _destinations(entries))]
        pool: list[Summand] = []

        if self._copies("memory") not in (0, holders):
            pool.append(Summand(self._share("memory", _readers(dp)), self.everything))
        elif dp.rank < self._copies("memory"):
            local = self._share(f"memory.{dp.rank}", ALONE)
            fillings.append(partial(_put, local, rank_destinations))
            pool.append(Summand(local, _complement(rank_slices, local.size)))

        if node is not None and self._copies("residual") == nodes:
            share = self._share(f"residual.{dp.layout.node_of(dp.rank)}", _readers(node))
            fillings.append(partial(assembly.assemble, node, share, node_destinations))
            fillings.append(partial(_scale, node_destinations, holders / stored_holders))
            pool.append(Summand(share, rank_slices))
        elif self._copies("residual"):
            pool.append(Summand(self._share("residual", _readers(dp)), self.everything))

        fillings.append(self._sum_filling(pool, [*rank_destinations, *node_destinations]))
        if "owed" in self.source.dtypes:
            fillings += self._read_owner_residuals(entries, holders / nodes)
        return fillings

    def _read_owner_residuals(
        self, entries: Sequence[PersistentArray], ranks_per_node: float
    ) -> list[Filling]:
        """Read a share of the residuals of the chunks' owners.

        They are in units of the mean gradient. Elements that have no owner now go to the other
        residuals.
        """
        share = self._share("owed", _readers(self.dp))
        owners = _destinations(_with_placement(entries, "owner_share"))
        unowned = [entry for entry in entries if not entry.has_owners]
        others = _destinations(_with_placement(unowned, "per_rank"))
        others += _destinations(_with_placement(unowned, "per_node"), ranks_per_node)

        def add_to_others() -> None:
            if votes.any_true(self.dp, others):
                assembly.add_sum(self.dp, share.size, [Summand(share, self.everything)], others)

        return [partial(assembly.assemble, self.dp, share, owners), add_to_others]

    def _sum_filling(
        self, terms: Sequence[Summand], destinations: Sequence[Destination]
    ) -> Filling:
        return partial(assembly.add_sum, self.dp, self.layout.size, terms, destinations)

    def _share(self, name: str, readers: Readers) -> Array:
        return assembly.read_share(self.source, name, self.layout, readers, self.index)

    def _merged_share(self) -> Array:
        """Return zeros with this rank's chunk of the converted or LoRA-merged parameters."""
        chunk = self.dp.chunk(self.layout.size)
        flat = np.zeros(self.layout.size, self.dtype)
        adapters.fill_merged(flat, self.layout, [chunk], self.source)
        share = np.zeros(self.layout.size, self.dtype)
        share[chunk] = flat[chunk]  # whole rows were filled
        return share

    def _copies(self, name: str) -> int:
        """Return how many ranks or nodes have written an array of their own under this name."""
        layouts = (
            range(len(self.source.layouts)) if self.same_layout is None else [self.same_layout]
        )
        return max(self.source.copies(name, layout) for layout in layouts)


def _readers(comm: Communicator) -> Readers:
    return Readers(comm.rank, comm.size)


def _with_placement(entries: Sequence[PersistentArray], placement: str) -> list[PersistentArray]:
    return [entry for entry in entries if entry.placement == placement]


def _destinations(entries: Sequence[PersistentArray], weight: float = 1.0) -> list[Destination]:
    """Return the entries' arrays, or their pieces, with their places in the flat layout."""
    destinations = []
    for entry in entries:
        if entry.array is not None and entry.placement == "shard":
            destinations += [
                Destination(piece.flat.start, entry.array[piece.shard], weight)
                for piece in entry.pieces
            ]
        elif entry.array is not None:
            destinations.append(Destination(entry.start, entry.array, weight))
    return destinations


def _complement(slices: Sequence[slice], size: int) -> list[slice]:
    """Return the slices of range(size) that lie between these sorted slices."""
    starts = [0, *(part.stop for part in slices)]
    stops = [*(part.start for part in slices), size]
    return boxes.merge_slices(map(slice, starts, stops))


def _put(flat: Array, destinations: Sequence[Destination]) -> None:
    for start, array, _ in destinations:
        array[...] = to_library(flat[start : start + array.size], namespace(array))


def _zero(destinations: Sequence[Destination]) -> None:
    for _, array, _ in destinations:
        array[...] = 0


def _scale(destinations: Sequence[Destination], factor: float) -> None:
    for _, array, _ in destinations:
        array *= np.float32(factor)
