"""Recursive halving and doubling along a rail, for any number of nodes.

It sends the ring's bytes in ceil(log2 N) rounds a lap. A rank holds the chunks from its own
position on, around the ring. In each round it sends the farther half of them to the rank at which
that half begins, and folds what it receives into the nearer half, until only its own chunk is left.
The same rounds backwards are the all-gather. Every rank sends N - 1 chunks a lap, even if N is not
a power of two.

A node may sum its chunks during the first round, and spread them during the last (columns.py).

Source: Träff, "Optimal, Non-pipelined Reduce-scatter and Allreduce Algorithms", arXiv:2410.14234.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Sequence
from functools import partial

from hpcai.comm.algorithms.columns import ChunkGrid, Column, NodeSide
from hpcai.comm.algorithms.ring import Arrival, stream
from hpcai.comm.algorithms.schedule import Builder, Call, Rail, Span, split
from hpcai.core.integers import ceil_div


def rounds(size: int, radix: int = 2) -> list[tuple[int, int]]:
    """Return for each round of the halving how many chunks a rank keeps, and how many it sends.

    >>> rounds(5)
    [(3, 2), (2, 1), (1, 1)]
    """
    counts = []
    while size > 1:
        kept = ceil_div(size, radix)
        counts.append((kept, size - kept))
        size = kept
    return counts


def column_count(nodes: int) -> int:
    """As ring.column_count: two halves, one of which may wrap around."""
    return min(nodes, 3)


def reduce_scatter(
    builder: Builder, rail: Rail, call: Call, chunks: Sequence[Span], node: NodeSide | None = None
) -> None:
    """Leave position c with the fold of chunk c. The chunks are adjacent."""
    cut = partial(builder.segments, itemsize=call.fold_itemsize)
    all_rounds = rounds(rail.size)

    def exchange(kept: int, part: range, summed: Sequence[Column] = ()) -> None:
        """Add a part of a round, during which the node sums some columns."""

        def meanwhile(index: int) -> None:
            if node is not None and index == builder.pacing.depth - 1:
                for column in summed:
                    node.sum(column)

        divisor = call.divisor if kept == 1 else 1
        outgoing = _messages(chunks, rail.position + kept + part.start, len(part), cut)
        incoming = _messages(chunks, rail.position + part.start, len(part), cut)
        arrivals = [Arrival(segment, folds=True, divisor=divisor) for segment in incoming]
        to, source = rail.peer(kept), rail.peer(-kept)
        stream(builder, to, outgoing, source, arrivals, builder.pacing.depth, meanwhile)

    if node is not None:
        kept, sent = all_rounds.pop(0)
        parts = _parts(builder, sent, node.summed)
        for column in _columns(rail, parts[0], kept):
            node.sum(column)
        for part, following in itertools.pairwise(parts):
            exchange(kept, part, _columns(rail, part) + _columns(rail, following, kept))
        exchange(kept, parts[-1], _columns(rail, range(parts[-1].start, kept)))
    for kept, sent in all_rounds:
        exchange(kept, range(sent))


def allgather(
    builder: Builder, rail: Rail, call: Call, chunks: Sequence[Span], node: NodeSide | None = None
) -> None:
    """Copy chunk c from position c to all. The chunks are adjacent."""
    _doubling(builder, rail, chunks, call.itemsize, node=node)


def allreduce(
    builder: Builder,
    rail: Rail,
    call: Call,
    chunks: Sequence[Span],
    results: Sequence[Span],
    node: NodeSide | None = None,
) -> None:
    """As ring.allreduce."""
    reduce_scatter(builder, rail, call, chunks, node)
    builder.copy(results[rail.position], chunks[rail.position])
    allgather(builder, rail, call, results, node)


def broadcast(builder: Builder, rail: Rail, span: Span, root: int) -> None:
    """Copy the span from position `root` to all: scatter down a binary tree, then all-gather."""
    chunks = span.cut(rail.size, 1)
    # In each round, the `group_size` positions from `holder` on are this rank's group. The holder
    # has all their chunks, and sends the farther half to the position at which that half begins.
    holder = root
    group_size = rail.size
    while group_size > 1:
        kept = ceil_div(group_size, 2)
        distance = (rail.position - holder) % rail.size
        for segment in _messages(chunks, holder + kept, group_size - kept, builder.copies):
            if distance == 0:
                builder.send(rail.peer(kept), segment)
            elif distance == kept:
                builder.receive(rail.peer(-kept), segment)
        if distance < kept:
            group_size = kept
        else:
            holder += kept
            group_size -= kept
    _doubling(builder, rail, chunks, itemsize=1, complete=root)


def _doubling(
    builder: Builder,
    rail: Rail,
    chunks: Sequence[Span],
    itemsize: int,
    complete: int | None = None,
    node: NodeSide | None = None,
) -> None:
    """Add the all-gather. complete: a position that already has all chunks, and receives none."""
    cut = partial(builder.copies, itemsize=itemsize)  # the lossless codec cannot split an element
    spread_chunks = 0
    for held, sent in reversed(rounds(rail.size)):
        if held > 1:
            # Otherwise this longer round would take bandwidth from messages that others wait for.
            builder.wait_for_all()
        parts = [range(sent)] if node is None else _parts(builder, sent, node.gathered)
        for part in parts:
            outgoing = _messages(chunks, rail.position + part.start, len(part), cut)
            incoming = _messages(chunks, rail.position + held + part.start, len(part), cut)
            if (rail.position - held) % rail.size == complete:
                outgoing = []
            if rail.position == complete:
                incoming = []
            arrivals = [Arrival(segment) for segment in incoming]
            to, source = rail.peer(-held), rail.peer(held)
            stream(builder, to, outgoing, source, arrivals, builder.pacing.depth)
            is_long = (
                node is not None and held * node.gathered.longest >= builder.pacing.segment_bytes
            )
            if node is not None and (is_long or held + sent == rail.size):
                for column in _columns(rail, range(spread_chunks, held + part.start)):
                    node.spread(column)
                spread_chunks = held + part.start
    if node is not None:
        for column in _columns(rail, range(spread_chunks, rail.size)):
            node.spread_later(column)


def _messages(
    chunks: Sequence[Span], first: int, count: int, cut: Callable[[Span], list[Span]]
) -> list[Span]:
    """Return the messages for `count` chunks from index `first` on, around the ring.

    cut: cuts a span of adjacent chunks into messages.
    """
    runs = _runs(len(chunks), first, count)
    spans = [chunks[run[0]]._replace(stop=chunks[run[-1]].stop) for run in runs]
    return [segment for span in spans for segment in cut(span)]


def _runs(size: int, first: int, count: int) -> list[range]:
    """Return `count` positions from `first` on: two ranges if they wrap around the ring."""
    first %= size
    runs = range(first, min(first + count, size)), range(first + count - size)
    return [run for run in runs if run]


def _parts(builder: Builder, count: int, grid: ChunkGrid) -> list[range]:
    """Cut the chunks of a round into parts, each of which has at least a segment on a rail."""
    parts = max(1, min(count, count * grid.longest // builder.pacing.segment_bytes))
    return [range(count)[split(count, parts, index)] for index in range(parts)]


def _columns(rail: Rail, distances: range, further: int = 0) -> list[Column]:
    """Return the columns that lie so far to the right of this rank's own."""
    first = rail.position + further + distances.start
    return list(map(Column, _runs(rail.size, first, len(distances))))
