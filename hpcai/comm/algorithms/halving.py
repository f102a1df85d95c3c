"""Recursive halving and doubling along a rail, for any number of nodes.

It sends the ring's bytes in ceil(log2 N) rounds a lap. A rank holds the chunks from its own
position on, around the ring. In each round it sends the farther half of them to the rank at which
that half begins, and folds what it receives into the nearer half, until only its own chunk is left.
The same rounds backwards are the all-gather. Every rank sends N - 1 chunks a lap, even if N is not
a power of two.

Source: Träff, "Optimal, Non-pipelined Reduce-scatter and Allreduce Algorithms", arXiv:2410.14234.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial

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


def reduce_scatter(builder: Builder, rail: Rail, call: Call, chunks: Sequence[Span]) -> None:
    """Leave position c with the fold of chunk c. The chunks are adjacent."""
    cut = partial(builder.segments, itemsize=call.fold_itemsize)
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
        )


def allgather(builder: Builder, rail: Rail, call: Call, chunks: Sequence[Span]) -> None:
    """Copy chunk c from position c to all. The chunks are adjacent."""
    _doubling(builder, rail, chunks, call.itemsize)


def allreduce(
    builder: Builder, rail: Rail, call: Call, chunks: Sequence[Span], results: Sequence[Span]
) -> None:
    """As ring.allreduce."""
    reduce_scatter(builder, rail, call, chunks)
    builder.copy(results[rail.position], chunks[rail.position])
    _doubling(builder, rail, results, call.itemsize)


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
    first %= len(chunks)
    last = first + count - 1
    if last < len(chunks):
        runs = [(first, last)]
    else:  # the chunks wrap around
        runs = [(first, len(chunks) - 1), (0, last - len(chunks))]
    spans = [chunks[begin]._replace(stop=chunks[end].stop) for begin, end in runs]
    return [segment for span in spans for segment in cut(span)]
