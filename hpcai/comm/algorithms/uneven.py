"""Collectives on parts of different lengths, in two levels.

They read SOURCE, and write their result to ARRAY.

In an all-gather the nodes' first ranks collect their nodes' parts, exchange them, and broadcast the
result. In an all-to-all a rank *serves* the ranks with its local rank on every node, as in
pairwise.py: it collects what its node sends to each of them. So a rank gets at most one message
from each node. Empty parts are never sent. In a single NUMA domain both are one `Fetch`.
"""

from __future__ import annotations

import functools
import itertools
import sys
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from hpcai.comm.algorithms import halving, opening, ring
from hpcai.comm.algorithms.hierarchical import Place, short_offer_bytes
from hpcai.comm.algorithms.schedule import (
    ARRAY,
    CACHE_LINE,
    FABRIC,
    NO_PIECES,
    SCRATCH,
    SOURCE,
    Builder,
    Call,
    Pacing,
    Schedule,
    Span,
    piece_table,
)
from hpcai.comm.base import rank_lists
from hpcai.comm.base.layout import NodeLayout
from hpcai.common.integers import round_up
from hpcai.common.xp import Array

RING_NODE_BYTES = 160 << 10
"""From this many bytes per node, an all-gather uses the ring: each step outlasts its latency."""

NOBODY = -1
"""Fills the table of served ranks where a node has too few."""


def bounds_of(lengths: Array | Sequence[int]) -> list[int]:
    """Return where each of several adjacent parts begins, and where the last one ends.

    >>> bounds_of([2, 0, 3])
    [0, 2, 2, 5]
    """
    if isinstance(lengths, np.ndarray):
        lengths = lengths.tolist()
    return [0, *itertools.accumulate(lengths)]


class Counts(NamedTuple):
    """What a rank knows when the counts have been exchanged, in bytes.

    Attributes:
        sent: its part for each rank; in an all-gather its one part.
        received: from each rank.
        offsets, lengths: of the part that each local rank (row) has for each rank that this rank
            serves (column); an all-gather has one column.
        totals: the source of each local rank.
    """

    sent: Array
    received: Array
    offsets: Array
    lengths: Array
    totals: Array

    @property
    def is_allgather(self) -> bool:
        """Whether all ranks get the same parts."""
        return len(self.sent) == 1


class Stretch(NamedTuple):
    """How the kernels stretch a schedule whose parts have one byte (network/stretched.hpp).

    Attributes:
        parts: for each buffer, the index of the count of each of its parts.
        totals: the indexes of `Counts.totals`.
        scratch_start: where the parts begin in the scratch memory.
        short_bytes: the longest offer that is short (see `Fetch`).
        max_bytes: with longer buffers, the schedule would have other steps.
    """

    parts: list[list[int]]
    totals: list[int]
    scratch_start: int
    short_bytes: int
    max_bytes: int


def for_any_counts(place: Place, indexes: Counts, pacing: Pacing) -> tuple[Schedule, Stretch]:
    """Return a schedule that takes its counts as arguments. indexes: of each count among those."""
    units = Counts(*map(np.ones_like, indexes))._replace(offsets=indexes.offsets)
    builder = Builder(FABRIC)
    exchange(builder, place.layout, place.rank, units)
    schedule = builder.finish(widens=False)
    held = np.concatenate(_held(place, indexes))
    nodes = len(place.layout.nodes)
    max_bytes = pacing.longest_copy if nodes > 1 else sys.maxsize
    if indexes.is_allgather and nodes > 2:
        max_bytes = min(max_bytes, RING_NODE_BYTES * nodes - 1)
    return schedule, Stretch(
        parts=[indexes.received.tolist(), held.tolist(), indexes.sent.tolist()],
        totals=indexes.totals.tolist(),
        scratch_start=schedule.scratch_bytes - round_up(len(held), CACHE_LINE),
        short_bytes=short_offer_bytes(len(indexes.sent)),
        max_bytes=max_bytes,
    )


def exchange(builder: Builder, layout: NodeLayout, rank: int, counts: Counts) -> None:
    """Give each rank the parts that all ranks have for it, in the order of the ranks."""
    place = Place(layout, rank)
    bounds = bounds_of(counts.received)
    result = Span(ARRAY, 0, bounds[-1])
    source = Span(SOURCE, 0, int(counts.sent.sum()))
    with opening.compared(builder, place):
        lengths = [int(parts.sum()) for parts in _held(place, counts)]
        inbox, outbox = _adjacent(builder.scratch("parts", sum(lengths)), lengths)
        node_bytes = [
            int(counts.received[rank_lists.as_array(ranks)].sum()) for ranks in layout.nodes
        ]
        by_node = _adjacent(result if layout.is_in_blocks else inbox, node_bytes)
        if _has_leaders(layout, counts):
            _allgather_by_leaders(builder, place, source, counts.totals, by_node, bounds)
            place.on_node(builder, "broadcast", result)
        elif place.local_size > 1:
            messages = _collect(builder, place, source, outbox, counts, bounds)
            _exchange_with_nodes(builder, place, messages, by_node, bounds)
        else:
            parts = [source] * 2 if counts.is_allgather else _adjacent(source, counts.sent.tolist())
            _exchange_with_nodes(builder, place, dict(enumerate(parts)), by_node, bounds)
            builder.copy(Span(ARRAY, bounds[rank], bounds[rank + 1]), parts[rank])


def _has_leaders(layout: NodeLayout, counts: Counts) -> bool:
    """Return whether only the nodes' first ranks send.

    Two ranks send their sources, which is faster than a copy that was just written. On one node the
    leader's broadcast takes each part only once to each NUMA domain.
    """
    has_levels = len(layout.nodes) > 1 or len(layout.domains) > 1
    return counts.is_allgather and has_levels and layout.size > 2


def _held(place: Place, counts: Counts) -> tuple[Array, Array]:
    """Return the counts of the parts in scratch memory.

    Returns: those that arrive out of order, node by node; and those that this rank forwards.
    """
    layout = place.layout
    unsorted = forwarded = counts.sent[:0]
    if not layout.is_in_blocks and (place.local_rank == 0 or not counts.is_allgather):
        unsorted = counts.received[served_ranks(layout, 1)[0]]
    if place.local_size > 1 and not counts.is_allgather:
        served = served_ranks(layout, place.local_size)[place.local_rank]
        forwarded = counts.lengths.T[served != place.rank].reshape(-1)
    return unsorted, forwarded


def _allgather_by_leaders(
    builder: Builder,
    place: Place,
    source: Span,
    totals: Array,
    by_node: list[Span],
    bounds: list[int],
) -> None:
    """Give each node's first rank all parts. by_node: where it collects those of each node."""
    rail = place.rail
    if rail is None:
        place.fetch(builder, source, NO_PIECES, int(totals.max()))
        return
    local = by_node[place.node]
    starts = local.start + totals.cumsum() - totals
    pieces = piece_table(np.arange(place.local_size), 0, local.buffer, starts, totals)
    place.fetch(builder, source, pieces, int(totals.max()))
    is_long = rail.size > 2 and bounds[-1] >= RING_NODE_BYTES * rail.size
    rail_algorithm = ring if is_long else halving
    rail_algorithm.allgather(builder, rail, Call("allgather", bounds[-1]), by_node)
    if not place.layout.is_in_blocks:
        for ranks, of_node in zip(place.layout.nodes, by_node, strict=True):
            _sort_by_rank(builder, of_node, ranks, bounds)


@functools.lru_cache(maxsize=8)
def served_ranks(layout: NodeLayout, local_size: int) -> Array:
    """Return the ranks that each local rank (row) of a node of this size serves, node by node.

    >>> served_ranks(NodeLayout.of_sizes([2, 3]), 2).tolist()
    [[0, 2, 4], [1, 3, -1]]
    """
    padding = np.full(local_size, NOBODY, np.intc)
    padded = []
    for ranks in layout.nodes:
        missing = -len(ranks) % local_size
        padded += [rank_lists.as_array(ranks), padding[:missing]]
    return np.concatenate(padded).reshape(-1, local_size).T


def _collect(
    builder: Builder, place: Place, source: Span, outbox: Span, counts: Counts, bounds: list[int]
) -> dict[int, Span]:
    """Fetch this rank's parts from its node, and return the messages for the others it serves.

    bounds: where each rank's part begins in the array.
    """
    served = served_ranks(place.layout, place.local_size)[place.local_rank].tolist()
    local_column = served.index(place.rank)
    forwarded = counts.lengths.copy()
    forwarded[:, local_column] = 0
    by_column = forwarded.T.reshape(-1)
    starts = (outbox.start + by_column.cumsum() - by_column).reshape(-1, place.local_size).T
    starts[:, local_column] = [bounds[rank] for rank in place.layout.nodes[place.node]]
    buffers = np.full(forwarded.shape[1], SCRATCH)
    buffers[local_column] = ARRAY
    local_ranks = np.arange(place.local_size)[:, None]
    pieces = piece_table(local_ranks, counts.offsets, buffers, starts, counts.lengths)
    pieces = _rotate_pieces(pieces, place.local_rank)
    place.fetch(builder, source, pieces, int(counts.totals.max()), parts=len(counts.sent))
    return dict(zip(served, _adjacent(outbox, forwarded.sum(0).tolist()), strict=True))


def _exchange_with_nodes(
    builder: Builder,
    place: Place,
    messages: dict[int, Span],
    incoming: list[Span],
    bounds: list[int],
) -> None:
    """At step s, send to the node s places to the right, and receive from s places to the left."""
    layout = place.layout
    nodes = layout.nodes
    for step in range(1, len(nodes)):
        left = (place.node - step) % len(nodes)
        server = nodes[left][place.local_rank % len(nodes[left])]
        served = nodes[(place.node + step) % len(nodes)][place.local_rank :: place.local_size]
        _exchange(builder, {server: incoming[left]}, {rank: messages[rank] for rank in served})
    if not layout.is_in_blocks:
        for node, ranks in enumerate(nodes):
            if node != place.node:
                _sort_by_rank(builder, incoming[node], ranks, bounds)


def _exchange(builder: Builder, incoming: dict[int, Span], outgoing: dict[int, Span]) -> None:
    """Start messages with these peers.

    Their segments are interleaved, or receives could use up all slots on both sides.
    """
    messages = []
    for is_sent, spans in ((False, incoming), (True, outgoing)):
        for peer, span in spans.items():
            for segment_index, segment in enumerate(builder.copies(span)):
                messages.append((segment_index, is_sent, peer, segment))
    for _, is_sent, peer, segment in sorted(messages):
        if is_sent:
            builder.send(peer, segment, may_grow=True)
        else:
            builder.receive(peer, segment)


def _sort_by_rank(builder: Builder, of_node: Span, ranks: Sequence[int], bounds: list[int]) -> None:
    """Copy the adjacent parts of a node's ranks to their places in the array."""
    targets = [Span(ARRAY, bounds[rank], bounds[rank + 1]) for rank in ranks]
    parts = _adjacent(of_node, [target.nbytes for target in targets])
    for target, part in zip(targets, parts, strict=True):
        builder.copy(target, part)


def _adjacent(span: Span, lengths: Sequence[int]) -> list[Span]:
    """Cut a span into parts of these lengths."""
    return [
        span.at(start, length) for start, length in zip(bounds_of(lengths), lengths, strict=False)
    ]


def _rotate_pieces(pieces: Array, local_rank: int) -> Array:
    """Rotate pieces that are sorted by rank to start at this rank.

    Otherwise the ranks of a node would all read from the same rank at once.
    """
    source_ranks = pieces[:, 0]
    first = source_ranks.searchsorted(local_rank)
    return np.concatenate((pieces[first:], pieces[:first]))
