"""Brings the blocks of a stream (see streams.py) from the ranks that produce them to their owners.

In each round every rank produces a window, under a heartbeat. The windows of a sharded array are
cut at the shards' bounds, and one all-to-all gives each rank its own pieces. Those of an array that
a rank keeps in full are broadcast.
"""

from __future__ import annotations

import pickle
from collections.abc import Iterable, Iterator, Sequence
from math import prod
from typing import NamedTuple

import numpy as np

from hpcai.checkpoint import boxes, streams
from hpcai.checkpoint.boxes import Box
from hpcai.checkpoint.contents import FlatLayout
from hpcai.checkpoint.streams import Block, Destinations
from hpcai.comm import Communicator, WorkGroup, votes
from hpcai.common import progress
from hpcai.common.xp import Array


class Owners:
    """Which ranks keep which elements of a flat layout.

    runs: rows of (start, stop, rank). They may overlap, and leave gaps.
    """

    def __init__(self, layout: FlatLayout, runs: Array):
        self._parts = {part.name: part for part in layout.parts}
        self._runs = runs[np.argsort(runs[:, 0])]
        self._starts = self._runs[:, 0].copy()
        self._stops_so_far = np.maximum.accumulate(self._runs[:, 1])

    def pieces(self, name: str, box: Box) -> Iterator[tuple[int, Box]]:
        """Yield the ranks that keep elements of a box within the layout, and boxes of these."""
        part = self._parts[name]
        span = part.run(box)
        first = self._stops_so_far.searchsorted(span.start, "right")
        last = self._starts.searchsorted(span.stop)
        for start, stop, rank in self._runs[first:last].tolist():
            for owned in part.cut(start, stop):
                if (common := boxes.intersect(owned, box)) is not None:
                    yield rank, common


class Redistribution(NamedTuple):
    """The ranks of a stream.

    Its methods are collective among `world`. They take this rank's blocks, on the host and of one
    dtype, and raise on all ranks an error that producing a block has raised on any.

    Attributes:
        comm: the ranks that exchange blocks.
        world: these and the ranks of streams that run beside this one, as in other pipeline stages.
            All make their rounds together, or the first to finish would wait without a heartbeat.
        activity: what producing the blocks is called in messages.
    """

    comm: Communicator
    world: Communicator
    activity: str

    def to_owners(
        self, blocks: Iterable[Block], layout: FlatLayout, arrays: Sequence[tuple[int, Array]]
    ) -> None:
        """Fill this rank's (start, array) in a layout that all ranks of `comm` have."""
        comm = self.comm
        blocks = streams.within(layout, blocks)
        destinations = Destinations(layout, arrays)
        keeps_all = sum(array.size for _, array in arrays) >= layout.size
        if votes.any_true(comm, keeps_all):
            self.to_all(blocks, destinations)
            return
        runs = [(start, start + array.size, comm.rank) for start, array in arrays if array.size]
        owners = Owners(layout, comm.allgatherv(np.array(runs, np.int64).reshape(-1, 3)))
        ranks = WorkGroup(comm)
        for window in self._windows(blocks):
            for block in _exchange(ranks, window, owners):
                destinations.put(block)

    def to_all(self, blocks: Iterable[Block], destinations: Destinations) -> None:
        """Broadcast the blocks, so that every rank takes what it needs, in a layout of its own."""
        for window in self._windows(blocks):
            for block in _broadcast_in_turn(self.comm, window) if self.comm.size > 1 else window:
                destinations.put(block)

    def _windows(self, blocks: Iterable[Block]) -> Iterator[list[Block]]:
        """Yield this rank's blocks of each round, until no rank of `world` has any."""
        remaining = iter(blocks)
        ranks = WorkGroup(self.world)
        while True:
            window = ranks.on_all(lambda: _next_window(remaining), self.activity)
            if not votes.any_true(self.world, window):
                return
            yield window


def _next_window(blocks: Iterator[Block]) -> list[Block]:
    window = []
    size = 0
    for block in blocks:
        progress.advance()
        window.append(block)
        size += block.values.size
        if size >= streams.WINDOW_ELEMENTS:
            break
    return window


def _exchange(ranks: WorkGroup, window: list[Block], owners: Owners) -> Iterator[Block]:
    """Yield the pieces of all ranks' windows that this rank keeps. Collective."""
    by_owner: dict[int, list[Block]] = {}
    for block in window:
        for rank, box in owners.pieces(block.name, block.box):
            by_owner.setdefault(rank, []).append(Block(block.name, box, block.view(box)))
    yield from by_owner.pop(ranks.rank, [])
    messages = {rank: pickle.dumps(pieces, protocol=5) for rank, pieces in by_owner.items()}
    for message in ranks.alltoall(messages).values():
        yield from pickle.loads(message)


def _broadcast_in_turn(comm: Communicator, window: list[Block]) -> Iterator[Block]:
    """Yield the blocks of all ranks' windows. Collective."""
    has_window = np.zeros(comm.size, np.uint8)
    has_window[comm.rank] = bool(window)
    joined = np.concatenate([block.values.reshape(-1) for block in window] or [np.empty(0)])
    header = [(block.name, block.box) for block in window], joined.size, joined.dtype
    for sender in np.flatnonzero(comm.allreduce(has_window, out=has_window)).tolist():
        contents, size, dtype = comm.broadcast_object(header, sender)
        values = comm.broadcast(joined if sender == comm.rank else np.zeros(size, dtype), sender)
        for name, box in contents:
            shape = boxes.extent(box)
            yield Block(name, box, values[: prod(shape)].reshape(shape))
            values = values[prod(shape) :]
