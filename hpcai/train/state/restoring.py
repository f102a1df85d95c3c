"""Restore a rank's persistent state from a checkpoint of any mesh and number of ranks.

`read` streams the parameters and the optimizer's state into the replica. After an error an older
checkpoint can still be tried, since it has these arrays too. Other arrays may be in only one of the
two, so `read` keeps this rank's share of them, and `restore` exchanges the shares among the
data-parallel ranks (see checkpoint/assembly.py).
"""

from __future__ import annotations

import operator
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple

import numpy as np

from hpcai.checkpoint import adapters, assembly, consistency
from hpcai.checkpoint.assembly import ALONE, Readers
from hpcai.checkpoint.format import CheckpointReader
from hpcai.checkpoint.pretrained.reader import PretrainedReader
from hpcai.checkpoint.redistribute import Redistribution
from hpcai.checkpoint.streams import Destination
from hpcai.comm import READING, Communicator, WorkGroup, votes
from hpcai.common.xp import Array, namespace, to_library
from hpcai.reduce import ResidualSpan, residuals
from hpcai.strategies.strategy import PersistentArray
from hpcai.strategies.wrappers.compressed import residual_spans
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
    """Load the parameters and the optimizer's state, and read this rank's share of the rest.

    Collective.

    Args:
        only_parameters: take only the parameters, with LoRA's adapters merged into them.
    Raises: CheckpointError, on all ranks.
    """
    entries = replica.persistent()
    if only_parameters:
        entries = [entry for entry in entries if entry.name in ("params", "replica.params")]
    reader = _StateReader(replica, source, only_parameters)
    fillings = reader.read(entries)
    read_untrained = partial(replica.untrained.read, source, resumes=not only_parameters)
    return LoadedState(fillings, WorkGroup(reader.world).on_all(read_untrained, reader.activity))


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
        self.activity = READING if only_parameters else "reading the checkpoint"
        self.world = replica.mesh.world
        self.dp = replica.mesh.dp
        self.layout = arrays.flat_layout(replica)
        self.index = arrays.layout_index(replica)
        self.same_layout = source.same_layout(self.layout, self.index)
        self.learners = self.dp.size - replica.role.servers
        self.dtype = np.dtype(np.float64 if replica.params.dtype == np.float64 else np.float32)
        self.merges = isinstance(source, PretrainedReader) or (
            only_parameters and source.described.adapters is not None
        )

    def read(self, entries: Sequence[PersistentArray]) -> list[Filling]:
        """Read what these entries need, and return the functions that will fill them."""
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
        has_residuals = votes.any_true(self.dp, residual_spans(entries, self.dp.size))
        levels = self.dp.levels() if _with_placement(entries, "per_node") else None

        streamed = {name for name in names if name == "params" or name.startswith("optimizer.")}
        for name in sorted(self.world.allreduce_object(streamed, operator.or_)):
            self._load(name, arrays.destinations(entries_by_name.get(name, [])))

        def read_shares() -> list[Filling]:
            fillings: list[Filling] = []
            for name in sorted(names - streamed):
                share = self._share(name, Readers.of(self.dp))
                places = arrays.destinations(entries_by_name.get(name, []))
                fillings.append(
                    partial(assembly.assemble, self.dp, share, places, self._copies(name))
                )
            for name, entry in own_copies:
                share = self._share(f"{name}.{self.dp.rank}", ALONE)
                fillings.append(partial(_put, share, arrays.destinations([entry])))
            fillings.append(self._read_globals(_with_placement(entries, "global")))
            if has_residuals:
                fillings.append(self._read_residuals(entries, levels and levels.node))
            return fillings

        return WorkGroup(self.world).on_all(read_shares, self.activity)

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
        self, entries: Sequence[PersistentArray], node: Communicator | None
    ) -> Filling:
        """Read shares of the residuals, and return the filling that keeps their total.

        A rank or a node gets its own residual again if there are as many of them as before. All
        other residuals are divided evenly.

        node: this node's ranks, if nodes have residuals.
        """
        dp = self.dp
        stored_ranks = consistency.learners(self.source.meta)
        # By name: the ranks that read a stored array together, and that array.
        readers: dict[str, tuple[Any, str]] = {name: (dp, name) for name in consistency.PARTIAL}
        if self._copies("memory") == self.learners:
            readers["memory"] = residuals.ONE_RANK, f"memory.{dp.rank}"
            if dp.rank >= self.learners:
                del readers["memory"]
        if node is not None and self._copies("residual") == len(dp.layout.nodes):
            readers["residual"] = node, f"residual.{dp.layout.node_of(dp.rank)}"
        shares = [
            (name, group, self._share(stored, Readers.of(group)))
            for name, (group, stored) in readers.items()
            if name in self.source.dtypes
        ]

        def fill() -> None:
            targets = residual_spans(entries, dp.size)
            for span in targets:
                span.values[:] = 0
            rest = []
            for name, group, share in shares:
                source = ResidualSpan(0, share, 1 if name == "owed" else stored_ranks)
                alike = residual_spans([entry for entry in entries if entry.name == name], dp.size)
                rest += residuals.spread(group, self.layout.size, [source], alike)
            residuals.spread(dp, self.layout.size, rest, targets)

        return fill

    def _share(self, name: str, readers: Readers) -> Array:
        return assembly.read_share(self.source, name, self.layout, readers, self.index)

    def _load(self, name: str, places: Sequence[Destination]) -> None:
        """Fill runs of a stored array, or of converted or LoRA-merged parameters. Collective."""
        redistribution = Redistribution(self.dp, self.world, self.activity)
        if self.merges:
            blocks = adapters.merged_blocks(
                self.source, self.layout, Readers.of(self.dp), self.dtype
            )
            redistribution.to_owners(blocks, self.layout, places)
        else:
            assembly.load(redistribution, self.source, name, self.layout, places, self.index)

    def _copies(self, name: str) -> int:
        """Return how many ranks or nodes have written an array of their own under this name."""
        layouts = (
            range(len(self.source.layouts)) if self.same_layout is None else [self.same_layout]
        )
        return max(self.source.copies(name, layout) for layout in layouts)


def _with_placement(entries: Sequence[PersistentArray], placement: str) -> list[PersistentArray]:
    return [entry for entry in entries if entry.placement == placement]


def _put(flat: Array, destinations: Sequence[Destination]) -> None:
    for start, array in destinations:
        array[...] = to_library(flat[start : start + array.size], namespace(array))
