"""Recursive halving and doubling along a rail, for any number of nodes.

It sends the ring's bytes in ceil(log2 N) rounds a lap. A rank holds the chunks from its own
position on, around the ring. In each round it sends the farther half of them to the rank at which
that half begins, and folds what it receives into the nearer half, until only its own chunk is left.
The same rounds backwards are the all-gather. Every rank sends N - 1 chunks a lap, even if N is not
a power of two.

A node may sum and spread its chunks part by part, while others travel (columns.py).

Source: Träff, "Optimal, Non-pipelined Reduce-scatter and Allreduce Algorithms", arXiv:2410.14234.
"""

from __future__ import annotations

import itertools
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import NamedTuple

from hpcai.comm.algorithms.columns import ChunkGrid, Column, NodeSide
from hpcai.comm.algorithms.ring import Arrival, stream
from hpcai.comm.algorithms.schedule import Builder, Call, Rail, Span, split
from hpcai.common.integers import ceil_div

SHORTEST_PART = 1 / 2
"""The parts in which a node sums beside the halving have at least this share of a segment.

The link idles for a few parts at the start, and the node at the end, so short ones overlap better.
Still shorter ones would keep too few of a rank's threads busy.
"""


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
    all_rounds = rounds(rail.size)
    if node is not None:
        shortest = builder.pacing.segment_bytes * SHORTEST_PART
        overlapped = max(1, sum(kept * node.summed.longest >= shortest for kept, _ in all_rounds))
        _reduce_beside_node(builder, rail, call, chunks, all_rounds[:overlapped], node)
        all_rounds = all_rounds[overlapped:]
    for kept, sent in all_rounds:
        outgoing, arrivals = Exchange(kept, range(sent)).segments(builder, rail, call, chunks)
        stream(builder, rail.peer(kept), outgoing, rail.peer(-kept), arrivals, builder.pacing.depth)


class Exchange(NamedTuple):
    """A part of a round of the halving. A chunk's *distance* counts from the rank's own chunk.

    Attributes:
        kept: the number of chunks that the round keeps, and so the distance of its peers.
        folded: the distances of the chunks that arrive.
    """

    kept: int
    folded: range

    @property
    def sent(self) -> range:
        """The distances of the chunks that leave."""
        return range(self.folded.start + self.kept, self.folded.stop + self.kept)

    def segments(
        self, builder: Builder, rail: Rail, call: Call, chunks: Sequence[Span]
    ) -> tuple[list[Span], list[Arrival]]:
        """Return the messages that leave, and those that arrive."""
        cut = partial(builder.segments, itemsize=call.fold_itemsize)
        outgoing, incoming = (
            _messages(chunks, rail.position + distances.start, len(distances), cut)
            for distances in (self.sent, self.folded)
        )
        divisor = call.divisor if self.kept == 1 else 1
        return outgoing, [Arrival(segment, folds=True, divisor=divisor) for segment in incoming]


def _depth_first(first_rounds: Sequence[tuple[int, int]]) -> list[Exchange]:
    """Return the exchanges of some rounds, in an order that needs the node's sums one by one.

    Round after round, the first would need all sums, and the node would idle during the others.
    Each chunk still gets its terms in the order of the rounds, so no result changes.

    >>> [(exchange.sent[0], exchange.folded[0]) for exchange in _depth_first(rounds(8))]
    [(4, 0), (6, 2), (5, 1), (2, 0), (7, 3), (3, 1), (1, 0)]
    """
    timed: list[tuple[int, Exchange]] = []
    leaves = 0

    def complete(part: range, round_count: int) -> None:
        nonlocal leaves
        for number, (kept, sent) in enumerate(first_rounds[:round_count]):
            exchange = Exchange(kept, range(part.start, min(part.stop, sent)))
            if exchange.folded:
                complete(exchange.sent, number)
                leaves += number == 0
                # It waits for its last term, so another exchange goes first to keep the link busy.
                timed.append((leaves + number, exchange))

    last_kept, _ = first_rounds[-1]
    complete(range(last_kept), len(first_rounds))
    return [exchange for _, exchange in sorted(timed, key=lambda pair: (pair[0], -pair[1].kept))]


def _reduce_beside_node(
    builder: Builder,
    rail: Rail,
    call: Call,
    chunks: Sequence[Span],
    first_rounds: Sequence[tuple[int, int]],
    node: NodeSide,
) -> None:
    """Add some rounds, during which the node sums each chunk just before its first use."""
    depth = builder.pacing.depth
    exchanges = _depth_first(first_rounds)
    messages = [exchange.segments(builder, rail, call, chunks) for exchange in exchanges]
    lengths = (arrival.target.nbytes for _, arrivals in messages for arrival in arrivals)
    longest = max(lengths, default=0)
    buffers = itertools.cycle(builder.scratch(("segment", i), longest) for i in range(depth))
    unfolded = deque[tuple[Arrival, Span]]()
    # The parts by their first distance. A round with fewer chunks folds only into a part's start.
    unsummed = {exchange.sent.start: exchange.sent for exchange in exchanges}
    unsummed[0] = range(first_rounds[-1][0])

    def sum_once(distances: range) -> None:
        for column in _columns(rail, unsummed.pop(distances.start, range(0))):
            node.sum(column)

    def fold_oldest() -> None:
        arrival, buffer = unfolded.popleft()
        builder.fold(arrival.target, arrival.target, buffer, arrival.divisor)

    def start(kept: int, sent: Span | None, arrival: Arrival | None) -> None:
        while sent and any(sent.overlaps(earlier.target) for earlier, _ in unfolded):
            fold_oldest()
        if arrival:
            if len(unfolded) == depth:
                fold_oldest()
            buffer = next(buffers).at(0, arrival.target.nbytes)
            builder.receive(rail.peer(-kept), buffer)
            unfolded.append((arrival, buffer))
        if sent:
            builder.send(rail.peer(kept), sent)

    for exchange, (outgoing, arrivals) in zip(exchanges, messages, strict=True):
        pairs = list(itertools.zip_longest(outgoing, arrivals))
        sum_once(exchange.sent)
        for pair in pairs[:depth]:  # these fold only into parts of earlier exchanges
            start(exchange.kept, *pair)
        sum_once(exchange.folded)
        for pair in pairs[depth:]:
            start(exchange.kept, *pair)
    while unfolded:
        fold_oldest()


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
    """Cut a round of the doubling into parts, each of which has at least a segment on a rail."""
    parts = max(1, min(count, count * grid.longest // builder.pacing.segment_bytes))
    return [range(count)[split(count, parts, index)] for index in range(parts)]


def _columns(rail: Rail, distances: range) -> list[Column]:
    """Return the columns that lie so far to the right of this rank's own."""
    first = rail.position + distances.start
    return list(map(Column, _runs(rail.size, first, len(distances))))
