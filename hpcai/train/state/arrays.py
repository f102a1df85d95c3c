"""The state that a rank keeps from step to step, as runs of flat arrays from which a checkpoint can be read on any mesh.

A whole array is flat, in the layout of the model on a single rank. Every rank's arrays are pieces of the whole array: some layers
(pipeline), a part of each array (tensor), a shard of a part (ZeRO). Each entry of the state says which ranks have it
(strategies.strategy.Kept), so that writing, reading and filling are one loop each.
"""

from __future__ import annotations

from typing import Any, NamedTuple

import numpy as np

from hpcai.checkpoint import boxes, format
from hpcai.checkpoint.format import CheckpointReader, FlatLayout
from hpcai.checkpoint.shards import ArrayRun
from hpcai.comm.algorithms import schedule
from hpcai.comm.communicator import Communicator
from hpcai.core import arena
from hpcai.core.arena import Layout
from hpcai.core.xp import Array, namespace, to_library
from hpcai.nn import models
from hpcai.nn.models import Model
from hpcai.reduce.combine import owned_chunk
from hpcai.strategies.strategy import PersistentArray
from hpcai.train.replica import Replica

SMALLEST_SHARD_BYTES = 1 << 20
"""Each data-parallel rank writes a chunk of the arrays that all have. Fewer ranks write if chunks would be smaller than this."""


def whole_layout(model: Model) -> Layout:
    """Return the layout of the whole model on a single rank, for any division of `model` among ranks."""
    return arena.layout({name: p.whole or p.shape for name, p in models.parameters(model).items()})


def laid(replica: Replica) -> FlatLayout:
    """Return the layout of this rank's flat arrays."""
    pieces = models.pieces(replica.model, replica.whole)
    return FlatLayout(replica.model.layout.size, tuple(boxes.part(*one) for one in pieces))


def number(replica: Replica) -> int:
    """Return the number of this rank's layout in the mesh. Ranks that differ only in dp have the same layout."""
    return replica.mesh.pp.rank * replica.mesh.tp.size + replica.mesh.tp.rank


def runs(replica: Replica) -> list[ArrayRun]:
    """Return the runs that this rank writes, without copies."""
    dp, kept, found = replica.mesh.dp, replica.persistent(), list[ArrayRun]()
    shared_bytes = sum(one.array.nbytes for one in kept if one.array is not None and one.placement == "replicated")
    writers = max(1, min(dp.size, shared_bytes // SMALLEST_SHARD_BYTES))
    for one in kept:
        array = one.array
        if array is None:
            continue
        if one.placement == "replicated" and dp.rank < writers:
            chunk = schedule.split(array.size, writers, dp.rank)
            found.append(ArrayRun(one.name, chunk.start, array[chunk]))
        elif one.placement == "shard":
            found += [ArrayRun(one.name, piece.flat.start, array[piece.shard]) for piece in one.pieces]
        elif one.placement == "per_rank":
            found.append(ArrayRun(f"{one.name}.{dp.rank}", one.start, array))
        elif one.placement == "owner_share":
            chunk = owned_chunk(array.size, dp.size, dp.rank)
            found.append(ArrayRun(one.name, one.start + chunk.start, array[chunk]))
        elif one.placement == "global" and dp.rank == 0:
            found.append(ArrayRun(one.name, 0, array.reshape(-1)))
    return found


def counters(replica: Replica) -> list[Any]:
    """Return the counters of reducers that a manifest keeps beside their arrays, as JSON."""
    return [one.counter for one in replica.persistent() if one.placement == "counter" and not _is_named(one)]


def named_counters(replica: Replica) -> dict[str, Any]:
    """Return the counters that a manifest keeps by their names, as JSON."""
    return {one.name: one.counter for one in replica.persistent() if _is_named(one)}


def _is_named(one: PersistentArray) -> bool:
    return one.placement == "counter" and one.name.startswith(("loss_scale", "outer.", "gossip.", "server.", "shares", "ranges"))


def name_in(source: CheckpointReader, one: PersistentArray) -> str:
    """Return the name under which a checkpoint has an array, or another array to begin with; empty if it has neither.

    If each replica has its own, the checkpoint has arrays NAME.0, NAME.1 and so on.
    """
    names = (one.name, f"replica.{one.name}", one.otherwise)
    return next((name for name in names if name in source.dtypes or f"{name}.0" in source.dtypes), "")


class Read(NamedTuple):
    """The data that one rank has read of a checkpoint.

    arrays: for each entry of the state an array, or None. owed: residuals of owners, flat; None without.
    """

    arrays: list[Array | None]
    owed: Array | None


def read(replica: Replica, source: CheckpointReader, only_parameters: bool = False) -> Read:
    """Read from a checkpoint this rank's shards, its chunk of arrays that all ranks have, and its memory. The replica does not
    change. Raises: CheckpointError.
    """
    reader = _Reader(replica, source)
    if only_parameters:
        names = ("params", "replica.params")
        return Read([reader.array(one) if one.name in names else None for one in replica.persistent()], None)
    return Read([reader.array(one) for one in replica.persistent()], reader.flat("owed") if reader.remembers else None)


class _Reader:
    """Reads flat arrays for one rank, in its own layout."""

    def __init__(self, replica: Replica, source: CheckpointReader):
        self.replica, self.source, self.laid, self.here = replica, source, laid(replica), number(replica)
        self.remembers = self._writers("memory") > 0 and any(one.name == "memory" for one in replica.persistent())
        self._flat: dict[str, Array] = {}

    def array(self, one: PersistentArray) -> Array | None:
        """Return the array with which to fill `one`; None if `one` stays as it is."""
        if one.placement == "replicated" and name_in(self.source, one):
            return self._pieces(one, [self.replica.mesh.dp.chunk(self.laid.size)])
        if one.placement == "shard":
            return self._pieces(one, [piece.flat for piece in one.pieces])
        if one.placement == "global":
            same = self.here < len(self.source.layouts) and self.source.layouts[self.here] == self.laid
            return self.source.whole(one.name, self.here) if same and one.name in self.source.names(self.here) else None
        if one.placement in ("per_rank", "owner_share") and (self.remembers or one.name not in ("memory", "owed")):
            assert one.array is not None
            flat = self._own(name_in(self.source, one), one.among) if one.placement == "per_rank" else self.flat(one.name)
            return flat[one.start : one.start + one.array.size]
        return None

    def _pieces(self, one: PersistentArray, wanted: list[slice]) -> Array:
        name = name_in(self.source, one)
        if name not in self.source.dtypes and self._writers(name):
            flat = self._mean(name)
        else:
            assert one.array is not None
            flat = np.zeros(self.laid.size, one.array.dtype)  # only pages that are filled take memory
            format.fill(flat, name or one.name, self.laid, wanted, self.source, like=self.here)
        return np.concatenate([flat[:0], *(flat[where] for where in wanted)])

    def _writers(self, name: str) -> int:
        """Return how many data-parallel ranks have written an array of their own under this name."""
        return sum(one.rpartition(".")[0] == name and one.rpartition(".")[2].isdigit() for one in self.source.dtypes)

    def _own(self, name: str, among: int) -> Array:
        """Return this rank's own array if as many ranks have written one as have one now: `among`, or all if that is 0. Otherwise
        return the mean of all ranks' arrays. For memories this keeps the total residual of the mean gradient.
        """
        dp = self.replica.mesh.dp
        if name in self.source.dtypes:
            return self.flat(name)
        return self.flat(f"{name}.{dp.rank}") if self._writers(name) == (among or dp.size) else self._mean(name)

    def _mean(self, name: str) -> Array:
        """Return the mean of the arrays that ranks have each for themselves."""
        if name not in self._flat:
            total, writers = np.zeros(self.laid.size), self._writers(name)
            for rank in range(writers):
                total += self._read(f"{name}.{rank}")
            self._flat[name] = (total / writers).astype(self.source.dtypes[f"{name}.0"])
        return self._flat[name]

    def flat(self, name: str) -> Array:
        """Return a flat array assembled from the runs that ranks wrote; zero elsewhere."""
        if name not in self._flat:
            self._flat[name] = self._read(name)
        return self._flat[name]

    def _read(self, name: str) -> Array:
        made = np.zeros(self.laid.size, self.source.dtypes.get(name, np.dtype(np.float32)))
        if name in self.source.dtypes:
            format.fill(made, name, self.laid, [slice(0, made.size)], self.source, partial=True, like=self.here)
        return made


def restore(replica: Replica, found: Read, counted: list[Any], named: dict[str, Any]) -> None:
    """Fill this rank's state from the data that `read` returned, and from counters. Collective among data-parallel ranks."""
    dp, kept = replica.mesh.dp, replica.persistent()
    owners = {one.start for one in kept if one.placement == "owner_share"}
    for one, array in zip(kept, found.arrays, strict=True):
        if array is not None and one.array is not None:
            _fill(one, array, dp)
        if one.placement == "replicated" and one.array is not None:
            dp.allgather(one.array)
        elif one.name == "memory" and found.owed is not None and one.array is not None and one.start not in owners:
            owed = found.owed[one.start : one.start + one.array.size]  # each rank adds the owners' residual
            np.add(one.array, to_library(owed, namespace(one.array)), out=one.array)
    put_counters(kept, counted, named)
    replica.strategy.restored(replica.state)


def _fill(one: PersistentArray, array: Array, dp: Communicator) -> None:
    assert one.array is not None
    array = to_library(array, namespace(one.array))
    if one.placement == "replicated":
        one.array[dp.chunk(one.array.size)] = array
    elif one.placement == "owner_share":
        own = owned_chunk(array.size, dp.size, dp.rank)
        one.array[own] = array[own]
    elif one.placement == "shard":
        at = 0
        for piece in one.pieces:
            size = piece.shard.stop - piece.shard.start
            one.array[piece.shard] = array[at : at + size]
            at += size
    elif one.array.size == array.size:
        one.array[...] = array.reshape(one.array.shape)


def put_counters(kept: list[PersistentArray], counted: list[Any], named: dict[str, Any]) -> None:
    """Set the counters from those of a run of the same kind. Reducer i gets counter i, or the last one if there are fewer."""
    reducers = [one for one in kept if one.placement == "counter" and not _is_named(one)]
    for one, value in [*zip(reducers, _stretched(counted, len(reducers)), strict=False)]:
        assert one.put is not None
        one.put(value)
    for one in kept:
        if _is_named(one) and one.put is not None and one.name in named:
            one.put(named[one.name])


def _stretched(values: list[Any], count: int) -> list[Any]:
    return [values[min(i, len(values) - 1)] for i in range(count)] if values else []
