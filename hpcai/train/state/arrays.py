"""A rank's persistent state as runs of flat arrays, which any mesh can read from a checkpoint.

A full array is flat, in the layout of the model on a single rank. Every rank's arrays are pieces
of the full array: some layers (pipeline), a part of each array (tensor), a shard of a part (ZeRO).
Each entry of the state, a `PersistentArray`, has a placement that says which ranks hold it, so that
writing is one loop. restoring.py reads the state again.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from hpcai.checkpoint.contents import FlatLayout
from hpcai.checkpoint.shards import ArrayRun
from hpcai.checkpoint.streams import Destination
from hpcai.comm import schedule
from hpcai.common import arena
from hpcai.common.arena import Layout
from hpcai.nn.models import Model
from hpcai.strategies.strategy import PersistentArray
from hpcai.train.builders.parts import full_shapes
from hpcai.train.replica import Replica
from hpcai.train.state import random_init

SMALLEST_SHARD_BYTES = 1 << 20
"""Each data-parallel rank writes a chunk of the replicated arrays.

Fewer ranks write if chunks would be smaller than this.
"""


def full_layout(model: Model) -> Layout:
    """Return the layout of the full model on a single rank, however `model` is divided."""
    return arena.layout(full_shapes(model))


def flat_layout(replica: Replica) -> FlatLayout:
    """Return the layout of this rank's flat arrays."""
    return random_init.flat_layout(replica.model, replica.full_model)


def destinations(entries: Iterable[PersistentArray]) -> list[Destination]:
    """Return the entries' arrays, or their pieces, with their places in the flat layout."""
    found = []
    for entry in entries:
        if entry.array is not None and entry.placement in ("shard", "mirror"):
            found += [Destination(flat.start, entry.array[shard]) for flat, shard in entry.pieces]
        elif entry.array is not None:
            found.append(Destination(entry.start, entry.array))
    return found


def layout_index(replica: Replica) -> int:
    """Return the index of this rank's layout in the mesh.

    Ranks that differ only in dp have the same layout.
    """
    return replica.mesh.pp.rank * replica.mesh.tp.size + replica.mesh.tp.rank


def runs(replica: Replica) -> list[ArrayRun]:
    """Return the runs that this rank writes, without copies."""
    dp = replica.mesh.dp
    entries = replica.persistent()
    local_runs = list[ArrayRun]()
    replicated_bytes = sum(
        entry.array.nbytes
        for entry in entries
        if entry.array is not None and entry.placement == "replicated"
    )
    writers = max(1, min(dp.size, replicated_bytes // SMALLEST_SHARD_BYTES))
    for entry in entries:
        array = entry.array
        if array is None:
            continue
        if entry.placement == "replicated" and dp.rank < writers:
            chunk = schedule.split(array.size, writers, dp.rank)
            local_runs.append(ArrayRun(entry.name, chunk.start, array[chunk]))
        elif entry.placement == "shard":
            local_runs += [
                ArrayRun(entry.name, piece.flat.start, array[piece.shard]) for piece in entry.pieces
            ]
        elif entry.placement == "per_rank":
            local_runs.append(ArrayRun(f"{entry.name}.{dp.rank}", entry.start, array))
        elif entry.placement == "per_node":
            node = dp.layout.node_of(dp.rank)
            local_runs.append(ArrayRun(f"{entry.name}.{node}", entry.start, array))
        elif entry.placement == "owner_share":
            local_runs.append(ArrayRun(entry.name, entry.start, array))
        elif entry.placement == "global" and dp.rank == 0:
            local_runs.append(ArrayRun(entry.name, 0, array.reshape(-1)))
    if dp.rank == 0:
        untrained = replica.untrained.to_save()
        if untrained:
            from hpcai.checkpoint import bundle

            local_runs.append(ArrayRun(bundle.UNTRAINED, 0, bundle.pack(untrained)))
    return local_runs


def counters(replica: Replica) -> list[Any]:
    """Return the reducers' counters, which a manifest stores as a list, as JSON."""
    return [
        entry.counter
        for entry in replica.persistent()
        if entry.placement == "counter" and not _is_named(entry)
    ]


def named_counters(replica: Replica) -> dict[str, Any]:
    """Return the counters that a manifest stores by name, as JSON."""
    return {entry.name: entry.counter for entry in replica.persistent() if _is_named(entry)}


def _is_named(entry: PersistentArray) -> bool:
    prefixes = ("loss_scale", "outer.", "gossip.", "server.", "shares", "ranges")
    return entry.placement == "counter" and entry.name.startswith(prefixes)


def put_counters(
    entries: list[PersistentArray], reducer_counters: list[Any], named: dict[str, Any]
) -> None:
    """Set the counters from saved ones.

    reducer_counters: reducer i gets counter i, or the last counter if there are fewer.
    named: the other counters, by name.
    """
    reducers = [entry for entry in entries if entry.placement == "counter" and not _is_named(entry)]
    if reducer_counters:
        for i, entry in enumerate(reducers):
            assert entry.put is not None
            entry.put(reducer_counters[min(i, len(reducer_counters) - 1)])
    for entry in entries:
        if _is_named(entry) and entry.put is not None and entry.name in named:
            entry.put(named[entry.name])
