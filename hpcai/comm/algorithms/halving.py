"""Recursive halving and doubling along a rail, for any number of nodes.

It sends the ring's bytes in ceil(log2 N) rounds a lap. A rank holds the chunks from its own
position on, around the ring. In each round it sends the farther half of them to the rank at which
that half begins, and folds what it receives into the nearer half, until only its own chunk is left.
The same rounds backwards are the all-gather. Every rank sends N - 1 chunks a lap, even if N is not
a power of two.

A node may sum the nearer half during the first round, and spread it during the last (columns.py).

Source: Träff, "Optimal, Non-pipelined Reduce-scatter and Allreduce Algorithms", arXiv:2410.14234.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial

from hpcai.comm.algorithms.columns import Column, NodeSide
from hpcai.comm.algorithms.ring import Arrival, stream
from hpcai.comm.algorithms.schedule import Builder, Call, Rail, Span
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
    near, far = _halves(rail)

    def sum_near_half(index: int) -> None:
        if node is not None and index == builder.pacing.depth - 1:
            for column in near:
                node.sum(column)

    if node is not None:
        for column in far:
            node.sum(column)
    for kept_chunks, sent_chunks in rounds(rail.size):
        divisor = call.divisor if kept_chunks == 1 else 1
        outgoing = _messages(chunks, rail.position + kept_chunks, sent_chunks, cut)
        incoming = _messages(chunks, rail.position, sent_chunks, cut)
        arrivals = [Arrival(segment, folds=True, divisor=divisor) for segment in incoming]
        stream(
            builder,
            rail.peer(kept_chunks),
            outgoing,
            rail.peer(-kept_chunks),
            arrivals,
            builder.pacing.depth,
            sum_near_half if kept_chunks + sent_chunks == rail.size else None,
        )


def allgather(
    builder: Builder, rail: Rail, call: Call, chunks: Sequence[Span], node: NodeSide | None = None
) -> None:
    """Copy chunk c from position c to all. The chunks are adjacent."""
    _doubling(builder, rail, chunks, call.itemsize)
    if node is not None:
        near, far = _halves(rail)
        for column in near:
            node.spread(column)
        for column in far:
            node.spread_later(column)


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
    builder: Builder, rail: Rail, chunks: Sequence[Span], itemsize: int, complete: int | None = None
) -> None:
    """Add the all-gather. complete: a position that already has all chunks, and receives none."""
    cut = partial(builder.copies, itemsize=itemsize)  # the lossless codec cannot split an element
    for held_chunks, sent_chunks in reversed(rounds(rail.size)):
        outgoing = _messages(chunks, rail.position, sent_chunks, cut)
        incoming = _messages(chunks, rail.position + held_chunks, sent_chunks, cut)
        if (rail.position - held_chunks) % rail.size == complete:
            outgoing = []
        if rail.position == complete:
            incoming = []
        arrivals = [Arrival(segment) for segment in incoming]
        if held_chunks > 1:
            # Otherwise this longer round would take bandwidth from messages that others wait for.
            builder.wait_for_all()
        stream(
            builder,
            rail.peer(-held_chunks),
            outgoing,
            rail.peer(held_chunks),
            arrivals,
            builder.pacing.depth,
        )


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


def _halves(rail: Rail) -> tuple[list[Column], list[Column]]:
    """Return the columns that a node keeps in the first round, and those that it sends."""
    kept = ceil_div(rail.size, 2)
    near = _runs(rail.size, rail.position, kept)
    far = _runs(rail.size, rail.position + kept, rail.size - kept)
    return list(map(Column, near)), list(map(Column, far))
