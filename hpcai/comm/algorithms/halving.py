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


def rounds(size: int) -> list[tuple[int, int]]:
    """Return for each round of the halving how many chunks a rank keeps, and how many it sends.

    >>> rounds(5)
    [(3, 2), (2, 1), (1, 1)]
    """
    counts = []
    while size > 1:
        kept = ceil_div(size, 2)
        counts.append((kept, size - kept))
        size = kept
    return counts


def reduce_scatter(builder: Builder, rail: Rail, call: Call, chunks: Sequence[Span]) -> None:
    """Leave position c with the fold of chunk c. The chunks are adjacent."""
    cut = partial(builder.segments, itemsize=call.fold_itemsize)
    for kept, sent in rounds(rail.size):
        divisor = call.divisor if kept == 1 else 1
        outgoing = _messages(chunks, rail.position + kept, sent, cut)
        incoming = _messages(chunks, rail.position, sent, cut)
        arrivals = [Arrival(segment, folds=True, divisor=divisor) for segment in incoming]
        stream(builder, rail.peer(kept), outgoing, rail.peer(-kept), arrivals, builder.pacing.depth)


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
    first = root
    held = rail.size
    while held > 1:
        kept = ceil_div(held, 2)
        distance = (rail.position - first) % rail.size
        for segment in _messages(chunks, first + kept, held - kept, builder.copies):
            if distance == 0:
                builder.send(rail.peer(kept), segment)
            elif distance == kept:
                builder.receive(rail.peer(-kept), segment)
        if distance < kept:
            held = kept
        else:
            first += kept
            held -= kept
    _doubling(builder, rail, chunks, itemsize=1, complete=root)


def _doubling(
    builder: Builder, rail: Rail, chunks: Sequence[Span], itemsize: int, complete: int | None = None
) -> None:
    """Add the all-gather. complete: a position that already has all chunks, and receives none."""
    cut = partial(builder.copies, itemsize=itemsize)  # the lossless codec needs whole elements
    for held, sent in reversed(rounds(rail.size)):
        outgoing = _messages(chunks, rail.position, sent, cut)
        incoming = _messages(chunks, rail.position + held, sent, cut)
        if (rail.position - held) % rail.size == complete:
            outgoing = []
        if rail.position == complete:
            incoming = []
        arrivals = [Arrival(segment) for segment in incoming]
        stream(builder, rail.peer(-held), outgoing, rail.peer(held), arrivals, builder.pacing.depth)
        # Otherwise later, longer rounds would take bandwidth from messages that others wait for.
        builder.wait_for_all()


def _messages(
    chunks: Sequence[Span], first: int, count: int, cut: Callable[[Span], list[Span]]
) -> list[Span]:
    """Return the messages for `count` chunks from `first` on, around the ring."""
    first %= len(chunks)
    last = first + count - 1
    if last < len(chunks):
        runs = [(first, last)]
    else:  # the chunks wrap around
        runs = [(first, len(chunks) - 1), (0, last - len(chunks))]
    spans = [chunks[begin]._replace(stop=chunks[end].stop) for begin, end in runs]
    return [segment for span in spans for segment in cut(span)]
