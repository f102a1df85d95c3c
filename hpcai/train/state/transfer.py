"""A replica among other ranks, filled from this rank's former replica or from other ranks, in one loop over the state.

Residuals of compression are kept. The mean divides by the number of ranks, so a residual is scaled by the ratio of the new number
of ranks to the old one. The residual of a lost rank is lost.
"""

from __future__ import annotations

import dataclasses

import numpy as np

from hpcai.comm.communicator import Communicator
from hpcai.core.xp import Array, namespace
from hpcai.data.dataset import Dataset
from hpcai.reduce.combine import owned_chunk
from hpcai.strategies import named as strategies
from hpcai.strategies.strategy import PersistentArray
from hpcai.train.options.options import Options
from hpcai.train.replica import Decided, Replica, new_replica


def rebuilt(
    options: Options, dataset: Dataset, comm: Communicator, old: Replica | None, alive: set[int], decided: Decided, joined: bool
) -> Replica:
    """Return a replica among the ranks of `comm`, at the same step. Collective.

    old: this rank's former replica; None on a rank that joins. alive: ranks of `old` that are still here, the first in `comm`.
    decided: the last decided step. joined: whether any ranks join. Raises: RankFailed.
    """
    fresh = new_replica(among(options, comm.size), dataset, comm)
    carry_over(old, fresh, alive)
    if joined:
        equal(fresh)
        _join_at_the_mean(fresh, old is None)
    fresh.strategy.restored(fresh.state)
    fresh.decided, fresh.updated = decided, True
    if old is not None:
        fresh.votes = old.votes
    return fresh


def among(options: Options, ranks: int) -> Options:
    """Return the options for so many ranks: one at least is a worker, and a single rank needs no parameter server."""
    options = dataclasses.replace(options, mesh="")
    if not strategies.pushes(options):
        return options
    if ranks == 1:
        return dataclasses.replace(options, strategy="sync", redundancy=0)
    return dataclasses.replace(options, servers=min(options.servers, ranks - 1))


def carry_over(old: Replica | None, fresh: Replica, alive: set[int]) -> None:
    """Fill the state of a fresh replica from this rank's former replica, if any, and from other ranks. Collective."""
    dp, before = fresh.mesh.dp, [] if old is None else old.persistent()
    by_name = {one.name: one for one in before if one.placement in ("replicated", "shard", "global", "counter")}
    owed, alone = _owed(old, dp.size), {one.name: one for one in before if _is_alone(one)}
    same = old is not None and old.buckets == fresh.buckets
    for one in fresh.persistent():
        known = by_name.get(one.name)
        if one.placement == "shard":
            _cut_anew(one, _whole(one, fresh.model.layout.size, before, alive, dp))
        elif one.placement == "replicated" and known is not None and known.placement == "shard" and one.array is not None:
            one.array[:] = _whole(one, fresh.model.layout.size, before, alive, dp)
        elif one.placement == "replicated" and known is not None and one.array is not None:
            one.array[:] = known.array
        elif _is_alone(one):
            mine = alone.get(one.name) or by_name.get(one.otherwise)
            if mine is not None and one.array is not None:
                one.array[...] = mine.array
        elif one.placement == "per_rank" and owed is not None and one.array is not None:
            one.array[:] = owed[one.start : one.start + one.array.size]
        elif one.placement == "global" and same and known is not None and one.array is not None and known.array is not None:
            if one.array.shape == known.array.shape:
                one.array[...] = known.array
        elif one.placement == "counter" and one.put is not None:
            first = by_name.get("reducer.0") if one.name.startswith("reducer.") and not same else known
            if first is not None:
                one.put(first.counter)
    if old is not None and old.balance is not None and fresh.balance is not None:
        fresh.balance.shares = old.balance.among(sorted(alive), fresh.mesh.dp.size)


def _is_alone(one: PersistentArray) -> bool:
    """Return whether an array is the state of a replica that differs from the others, not what a reducer remembers."""
    return one.placement == "per_rank" and one.name.startswith("replica.")


def _join_at_the_mean(fresh: Replica, new: bool) -> None:
    """Give new replicas the mean of what each of the others has for itself. So the next exchange is that of the others, and the
    moments of the inner optimizer fit the number of the step. Collective. new: whether this rank joins.
    """
    dp = fresh.mesh.dp
    others = dp.allreduce(np.array([float(not new)]))[0]
    for one in filter(_is_alone, fresh.persistent()):
        assert one.array is not None
        total = dp.allreduce(one.array * (not new))
        if new:
            one.array[...] = total / others


def _owed(old: Replica | None, ranks: int) -> Array | None:
    """Return this rank's residual, also as an owner, flat, scaled for `ranks` ranks; None if the rank keeps none."""
    if old is None or not (
        remembered := [one for one in old.persistent() if one.placement in ("per_rank", "owner_share") and not _is_alone(one)]
    ):
        return None
    dp, flat = old.mesh.dp, namespace(old.params).zeros(old.model.layout.size, np.float32)
    for one in remembered:
        assert one.array is not None
        part = flat[one.start : one.start + one.array.size]
        if one.placement == "per_rank":
            part[:] = one.array
        else:
            own = owned_chunk(part.size, dp.size, dp.rank)
            part[own] += np.float32(dp.size) * one.array[own]
    flat *= np.float32(ranks / dp.size)
    return flat


def _whole(one: PersistentArray, size: int, before: list[PersistentArray], alive: set[int], comm: Communicator) -> Array:
    """Return a flat array assembled from the shards of the living ranks and their copies of lost shards, or from the one rank
    that had all of it. Collective.

    The arrays are summed as integers, which keeps every bit: each element is zero on all ranks but one.
    """
    assert one.array is not None
    whole = namespace(one.array).zeros(size, one.array.dtype)
    for known in before:
        if known.name == one.name and known.placement == "replicated" and known.array is not None:
            whole[:] = known.array
        if known.name == one.name and (known.placement == "shard" or (known.placement == "mirror" and known.of not in alive)):
            for piece in known.pieces:
                assert known.array is not None
                whole[piece.flat] = known.array[piece.shard]
    comm.allreduce(whole.view(np.int32 if whole.itemsize == 4 else np.int64))
    return whole


def _cut_anew(one: PersistentArray, whole: Array) -> None:
    assert one.array is not None
    for piece in one.pieces:
        one.array[piece.shard] = whole[piece.flat]


def equal(fresh: Replica) -> None:
    """Send the state that all ranks have alike from rank 0 to the new ranks. Collective."""
    dp, kept = fresh.mesh.dp, fresh.persistent()
    for one in kept:
        if one.placement in ("replicated", "global") and one.array is not None:
            dp.broadcast(one.array)
    counters = dp.allgather_object({one.name: one.counter for one in kept if one.placement == "counter"})[0]
    for one in kept:
        if one.put is not None:
            one.put(counters[one.name])
