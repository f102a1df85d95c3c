"""Collectives on parts of different lengths, in two levels.

They read SOURCE, and write their result to ARRAY.

In an all-gather the nodes' first ranks collect their nodes' parts, exchange them, and broadcast the
result. In an all-to-all a rank *serves* the ranks with its local rank on every node, as in
pairwise.py: it collects what its node sends to each of them. So a rank gets at most one message
from each node. Empty parts are never sent. Ranks on one node need none of this.
"""

from __future__ import annotations

import functools
import itertools
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from hpcai.comm.algorithms import halving, opening, ring
from hpcai.comm.algorithms.hierarchical import Place
from hpcai.comm.algorithms.schedule import (
    ARRAY,
    NO_PIECES,
    SCRATCH,
    SOURCE,
    Builder,
    Call,
    Span,
    piece_table,
)
from hpcai.comm.base import rank_lists
from hpcai.comm.base.layout import NodeLayout
from hpcai.core.xp import Array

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


def allgatherv(builder: Builder, layout: NodeLayout, rank: int, lengths: Array) -> None:
    """Give all ranks every rank's source, in the order of the ranks. lengths: the bytes of each."""
    place = Place(layout, rank)
    bounds = bounds_of(lengths)
    result = Span(ARRAY, 0, bounds[-1])
    source = Span(SOURCE, 0, int(lengths[rank]))
    with opening.compared(builder, place):
        if layout.size == 2:  # a source is sent faster than a copy that was just written
            other = 1 - rank
            _exchange(
                builder, {other: Span(ARRAY, bounds[other], bounds[other + 1])}, {other: source}
            )
            builder.copy(result.at(bounds[rank], source.nbytes), source)
        else:
            _allgather_by_leaders(builder, place, lengths, bounds)
            place.on_node(builder, "broadcast", result)


def _allgather_by_leaders(
    builder: Builder, place: Place, lengths: Array, bounds: list[int]
) -> None:
    """Add an all-gather of uneven parts in which only each node's first rank uses the network."""
    layout = place.layout
    source = Span(SOURCE, 0, int(lengths[place.rank]))
    local_lengths = lengths[rank_lists.as_array(layout.nodes[place.node])]
    rail = place.rail
    if rail is None:
        place.fetch(builder, source, NO_PIECES, int(local_lengths.max()))
        return
    result = Span(ARRAY, 0, bounds[-1])
    table = result if layout.is_in_blocks else builder.scratch("table", result.nbytes)
    node_bytes = [int(lengths[rank_lists.as_array(ranks)].sum()) for ranks in layout.nodes]
    chunks = _adjacent(table, node_bytes)
    starts = chunks[place.node].start + local_lengths.cumsum() - local_lengths
    pieces = piece_table(np.arange(place.local_size), 0, table.buffer, starts, local_lengths)
    place.fetch(builder, source, pieces, int(local_lengths.max()))
    rail_algorithm = ring if result.nbytes >= RING_NODE_BYTES * rail.size else halving
    rail_algorithm.allgather(builder, rail, Call("allgather", result.nbytes), chunks)
    if table != result:
        for ranks, chunk in zip(layout.nodes, chunks, strict=True):
            _sort_by_rank(builder, chunk, ranks, bounds)


class Counts(NamedTuple):
    """What a rank knows of an all-to-all when the counts have been exchanged, in bytes.

    Attributes:
        received: from each rank.
        offsets, lengths: of the part that each local rank (row) has for each rank that this rank
            serves (column).
        longest: the longest source on this node.
    """

    received: Array
    offsets: Array
    lengths: Array
    longest: int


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


def alltoallv(
    builder: Builder, layout: NodeLayout, rank: int, source_bytes: int, counts: Counts
) -> None:
    """Give each rank the parts that all ranks have for it, in the order of the ranks."""
    place = Place(layout, rank)
    source = Span(SOURCE, 0, source_bytes)
    bounds = bounds_of(counts.received)
    served = served_ranks(layout, place.local_size)[place.local_rank].tolist()
    local_column = served.index(rank)
    with opening.compared(builder, place):
        if place.local_size == 1:
            messages = list(map(source.at, counts.offsets[0].tolist(), counts.lengths[0].tolist()))
        else:
            messages = _collect(builder, place, source, counts, local_column, bounds)
        by_rank = dict(zip(served, messages, strict=True))
        _exchange_with_nodes(builder, place, by_rank, counts.received, bounds)
        if place.local_size == 1:
            builder.copy(Span(ARRAY, bounds[rank], bounds[rank + 1]), messages[local_column])


def _collect(
    builder: Builder,
    place: Place,
    source: Span,
    counts: Counts,
    local_column: int,
    bounds: list[int],
) -> list[Span]:
    """Fetch this rank's parts from its node, and make the messages for the others it serves.

    Args:
        local_column: this rank's own column in `counts`, whose parts go straight to the array.
        bounds: where each rank's part begins in the array.
    Returns: the message for each column; that of `local_column` is empty.
    """
    forwarded = counts.lengths.copy()
    forwarded[:, local_column] = 0
    outbox = builder.scratch("outgoing", int(forwarded.sum()))
    by_column = forwarded.T.reshape(-1)
    starts = (outbox.start + by_column.cumsum() - by_column).reshape(-1, place.local_size).T
    starts[:, local_column] = [bounds[rank] for rank in place.layout.nodes[place.node]]
    buffers = np.full(forwarded.shape[1], SCRATCH)
    buffers[local_column] = ARRAY
    local_ranks = np.arange(place.local_size)[:, None]
    pieces = piece_table(local_ranks, counts.offsets, buffers, starts, counts.lengths)
    pieces = _rotate_pieces(pieces, place.local_rank)
    place.fetch(builder, source, pieces, counts.longest, parts=place.layout.size)
    return _adjacent(outbox, forwarded.sum(0).tolist())


def _exchange_with_nodes(
    builder: Builder, place: Place, messages: dict[int, Span], received: Array, bounds: list[int]
) -> None:
    """At step s, send to the node s places to the right, and receive from s places to the left."""
    layout = place.layout
    nodes = layout.nodes
    if layout.is_in_blocks:
        incoming = [Span(ARRAY, bounds[ranks[0]], bounds[ranks[-1] + 1]) for ranks in nodes]
    else:
        lengths = [int(received[rank_lists.as_array(ranks)].sum()) for ranks in nodes]
        lengths[place.node] = 0
        incoming = _adjacent(builder.scratch("incoming", sum(lengths)), lengths)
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
            builder.send(peer, segment)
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
