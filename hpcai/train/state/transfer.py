"""Rebuild a replica on another set of ranks, from this rank's former replica and from other ranks.

The survivors' residuals of compression are kept. What a lost rank held is lost.
"""

from __future__ import annotations

from hpcai.checkpoint import streams
from hpcai.checkpoint.redistribute import Redistribution
from hpcai.comm import Communicator, votes
from hpcai.common.xp import Array
from hpcai.data.dataset import Dataset
from hpcai.reduce import residuals
from hpcai.strategies.strategy import PersistentArray
from hpcai.strategies.wrappers.compressed import residual_spans
from hpcai.train.builders import device
from hpcai.train.replica import Decided, Replica, new_replica
from hpcai.train.settings import TrainingSettings
from hpcai.train.state import arrays


def rebuild_replica(
    settings: TrainingSettings,
    dataset: Dataset,
    comm: Communicator,
    old: Replica | None,
    alive: set[int],
    decided: Decided,
    joined: bool,
) -> Replica:
    """Return a replica on the ranks of `comm`, at the same step. Collective.

    Args:
        old: this rank's former replica; None on a rank that joins.
        alive: the surviving ranks of `old`, which come first in `comm`.
        decided: the last decided step.
        joined: whether any ranks join.
    Raises: RankFailed.
    """
    base = None if old is None else old.base
    gpu = device.gpu_after_failure(settings, comm, joins=old is None)
    bucket_bytes = _bucket_bytes(old, comm)
    fresh = new_replica(
        settings.for_ranks(comm.size),
        dataset,
        comm,
        base=base,
        bucket_bytes=bucket_bytes,
        gpu=gpu,
        is_filled_later=True,
    )
    carry_over(old, fresh, alive)
    if joined:
        broadcast_state(fresh)
        _start_newcomers_at_mean(fresh, old is None)
    fresh.strategy.restored(fresh.state)
    fresh.decided = decided
    fresh.updated = True
    if old is not None:
        fresh.votes = old.votes
    return fresh


def _bucket_bytes(old: Replica | None, comm: Communicator) -> int | None:
    """Return the survivors' size of buckets between nodes, if any.

    It stays, since reducers keep state by bucket. Collective.
    """
    if len(comm.layout.nodes) == 1:
        return None
    had_several_nodes = old is not None and len(old.mesh.world.layout.nodes) > 1
    local = old.bucket_bytes if old is not None and had_several_nodes else None
    return votes.first(comm, local)


def carry_over(old: Replica | None, fresh: Replica, alive: set[int]) -> None:
    """Fill a fresh replica from this rank's former one, if any, and other ranks. Collective.

    alive: the surviving ranks, by their numbers in the former replica's mesh.
    """
    dp = fresh.mesh.dp
    size = fresh.model.layout.size
    old_entries = [] if old is None else old.persistent()
    by_name = {
        entry.name: entry
        for entry in old_entries
        if entry.placement in ("replicated", "shard", "global", "counter")
    }
    replica_state = {entry.name: entry for entry in old_entries if _is_replica_state(entry)}
    if targets := residual_spans(fresh.persistent(), dp.size):
        sources = [] if old is None else residual_spans(old_entries, old.mesh.dp.size)
        residuals.move(dp, size, sources, targets)
    same_buckets = old is not None and old.buckets == fresh.buckets
    for entry in fresh.persistent():
        source = by_name.get(entry.name)
        array = entry.array
        if array is None:  # a counter
            if entry.name.startswith("reducer.") and not same_buckets:
                source = by_name.get("reducer.0")
            if source is not None and entry.put is not None:
                entry.put(source.counter)
        elif entry.placement == "shard":
            _reshard(entry, size, old_entries, alive, dp)
        elif entry.placement == "replicated" and source is not None:
            if source.placement == "shard":
                _reshard(entry, size, old_entries, alive, dp)
            else:
                array[:] = source.array
        elif _is_replica_state(entry):
            source = replica_state.get(entry.name) or by_name.get(entry.fallback)
            if source is not None:
                array[...] = source.array
        elif entry.placement == "global" and same_buckets and _same_shape(source, array):
            assert source is not None
            array[...] = source.array
    fresh.untrained.take_over(None if old is None else old.untrained)
    if old is not None and old.balance is not None and fresh.balance is not None:
        fresh.balance.shares = old.balance.among(sorted(alive), fresh.mesh.dp.size)


def _same_shape(entry: PersistentArray | None, array: Array) -> bool:
    return entry is not None and entry.array is not None and entry.array.shape == array.shape


def _is_replica_state(entry: PersistentArray) -> bool:
    """Return whether the entry is a diverged replica's own state, rather than a residual."""
    return entry.placement == "per_rank" and entry.name.startswith("replica.")


def _start_newcomers_at_mean(fresh: Replica, is_new: bool) -> None:
    """Give new replicas the mean of the other replicas' own state. Collective.

    The next exchange then has the same result as without them, and the inner optimizer's moments
    fit the step number.

    is_new: whether this rank joins.
    """
    dp = fresh.mesh.dp
    weight = 0.0 if is_new else 1.0
    survivor_count = dp.allreduce(float(weight))
    for entry in filter(_is_replica_state, fresh.persistent()):
        assert entry.array is not None
        total = entry.array * weight
        dp.allreduce(total)
        if is_new:
            entry.array[...] = total / survivor_count


def _reshard(
    entry: PersistentArray,
    size: int,
    old_entries: list[PersistentArray],
    alive: set[int],
    comm: Communicator,
) -> None:
    """Fill an entry from the survivors' shards and their mirrors of lost shards. Collective.

    One rank may have held all of it instead.
    """
    sources = [
        old
        for old in old_entries
        if old.name == entry.name and (old.placement != "mirror" or old.source_rank not in alive)
    ]
    layout = streams.as_one_part(size)
    blocks = (
        block
        for start, array in arrays.destinations(sources)
        for block in streams.windows_of(layout.parts, start, array)
    )
    destinations = streams.Destinations(layout, arrays.destinations([entry]))
    Redistribution(comm, comm, "dividing the state anew").to_all(blocks, destinations)


def broadcast_state(replica: Replica, root: int = 0) -> None:
    """Send the state that is equal on all ranks from rank `root` to the other ranks. Collective."""
    dp = replica.mesh.dp
    entries = replica.persistent()
    for entry in entries:
        if entry.placement in ("replicated", "global") and entry.array is not None:
            dp.broadcast(entry.array, root)
    replica.untrained.broadcast(root)
    counters = {entry.name: entry.counter for entry in entries if entry.placement == "counter"}
    counters = dp.broadcast_object(counters, root)
    for entry in entries:
        if entry.put is not None:
            entry.put(counters[entry.name])
