"""The ring all-reduce along a rail of N nodes.

The algorithms "hierarchical" and "ring" of table.py both run it. Its sums are computed by
kernels/include/hpcai/fold_ranks.hpp, or by `fold_pair` in kernels/cuda/collectives.cu.

The data is cut into N chunks; chunk c belongs to position c. In the reduce-scatter lap chunk c
starts at position c + 1 and goes right; every rank folds its own values into it, so after N - 1
steps position c holds the whole sum. In the all-gather lap the chunks go round once more and are
copied, so all ranks get the same bytes. Chunks travel in segments: a rank folds and forwards one
while the next are in flight. Meanwhile its node may sum or spread another (columns.py).

A *rail* is one rank of each node, and a rank's *position* is its node's index. To *fold* is to
reduce elementwise. A node *spreads* a result by copying it to all its ranks.

Source: Patarasuk & Yuan, JPDC 69(2), 2009, doi:10.1016/j.jpdc.2008.09.002.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple

from hpcai.comm.algorithms.columns import Column, NodeSide
from hpcai.comm.algorithms.schedule import Builder, Call, Rail, Span
from hpcai.common.integers import ceil_div


class Arrival(NamedTuple):
    """A segment that arrives, and what to do with it.

    Attributes:
        target: where it goes.
        folds: whether it is folded into the target; else it is received right there.
        divisor: of the fold.
        result: where the folded values are copied or rounded to; None if they stay.
    """

    target: Span
    folds: bool = False
    divisor: int = 1
    result: Span | None = None


def stream(
    builder: Builder,
    to: int,
    outgoing: Sequence[Span],
    source: int,
    arrivals: Sequence[Arrival],
    window: int,
    meanwhile: Callable[[int], None] | None = None,
) -> None:
    """Send segments to one rank while segments arrive from another.

    Sends and receives run `window` segments ahead of the one that is folded. Outgoing segment i may
    depend on the arrivals up to i - window.

    meanwhile(i): adds steps once segment i has started, before arrival i - window + 1 is folded.
    """
    # A segment that is folded cannot land in its target, which holds this rank's own values. So
    # each one in flight needs a buffer.
    longest = max((arrival.target.nbytes for arrival in arrivals if arrival.folds), default=0)
    buffers = [builder.scratch(("segment", index), longest) for index in range(window)]

    def receive_buffer(i: int) -> Span:
        # A segment that is only stored lands in its target, which saves a copy.
        target = arrivals[i].target
        return buffers[i % window].at(0, target.nbytes) if arrivals[i].folds else target

    # The last window - 1 turns start nothing, and fold the segments that are still in flight.
    for start_index in range(max(len(outgoing), len(arrivals), 1) + window - 1):
        if start_index < len(arrivals):
            builder.receive(source, receive_buffer(start_index))
        if start_index < len(outgoing):
            builder.send(to, outgoing[start_index])
        if meanwhile is not None:
            meanwhile(start_index)
        finish_index = start_index - window + 1
        if 0 <= finish_index < len(arrivals) and arrivals[finish_index].folds:
            target, _, divisor, result = arrivals[finish_index]
            builder.fold(target, target, receive_buffer(finish_index), divisor)
            builder.copy(result or target, target)


def column_count(nodes: int) -> int:
    """Return in how many parts a node sums or spreads, at least.

    The ring needs one chunk in each of its steps, so the node can work chunk by chunk.
    """
    return nodes


def reduce_scatter(
    builder: Builder, rail: Rail, call: Call, chunks: Sequence[Span], node: NodeSide | None = None
) -> None:
    """Leave position c with the fold of chunk c."""
    # The same lap as an all-reduce's first, so both fold in the same order.
    _laps(builder, rail, call, folded=chunks, copied=None, node=node)


def allgather(
    builder: Builder, rail: Rail, call: Call, chunks: Sequence[Span], node: NodeSide | None = None
) -> None:
    """Copy chunk c from position c to all.

    Each rank forwards what it has just received, so every link carries each chunk once.
    """
    _laps(builder, rail, call, folded=None, copied=chunks, node=node)


def allreduce(
    builder: Builder,
    rail: Rail,
    call: Call,
    chunks: Sequence[Span],
    results: Sequence[Span],
    node: NodeSide | None = None,
) -> None:
    """Fold the chunks, and leave all ranks with the results.

    `results` are the same spans as `chunks`, or spans of 16-bit floats. A complete sum is rounded
    by its owner, so the second lap sends half the bytes, and all ranks get the same bits.
    """
    _laps(builder, rail, call, folded=chunks, copied=results, node=node)


def _laps(
    builder: Builder,
    rail: Rail,
    call: Call,
    folded: Sequence[Span] | None,
    copied: Sequence[Span] | None,
    node: NodeSide | None,
) -> None:
    """Add one lap, or both as one stream without a pause between them.

    Args:
        folded: the chunks of the reduce-scatter lap; None without that lap.
        copied: the chunks of the all-gather lap; None without that lap.
    """
    longest = max(chunk.nbytes for chunk in folded or copied or ())
    # The node's collectives lie between the segments, so all its ranks need the same count.
    if node is not None:  # all rails cut alike
        longest = (node.summed if folded else node.gathered).longest
    # Short segments let a rank fold, forward or spread early. An all-gather of two nodes without a
    # `node` does none of these, so it takes long messages, and fewer handshakes.
    is_only_stored = folded is None and rail.size == 2 and node is None
    segment_bytes = builder.pacing.longest_copy if is_only_stored else builder.pacing.segment_bytes
    # All chunks get the same count, so that an index says which chunk a segment belongs to. A rail
    # of empty chunks still needs one, since the window must not be 0.
    segments_per_chunk = max(1, ceil_div(longest, segment_bytes))

    def segments(chunks: Sequence[Span], behind: int) -> list[Span]:
        """Return the segments of the chunk that is `behind` places left of this rank's."""
        # Sums of 16-bit floats are f32. Both laps cut by elements, so that a segment of the sums is
        # rounded into exactly one segment of the results.
        itemsize = call.fold_itemsize if chunks is folded else call.itemsize
        return chunks[(rail.position - behind) % rail.size].cut(segments_per_chunk, itemsize)

    outgoing: list[Span] = []
    arrivals: list[Arrival] = []
    if folded is not None:
        for step in range(1, rail.size):
            outgoing += segments(folded, step)
        for step in range(2, rail.size):
            arrivals += [Arrival(segment, folds=True) for segment in segments(folded, step)]
        # The own chunk arrives last. Only its sum is complete, so only it is divided and rounded.
        for segment, result in zip(segments(folded, 0), segments(copied or folded, 0), strict=True):
            arrivals.append(Arrival(segment, folds=True, divisor=call.divisor, result=result))
    if copied is not None:
        for step in range(1, rail.size):
            outgoing += segments(copied, step - 1)
            arrivals += map(Arrival, segments(copied, step))
    # A segment is forwarded one chunk after it has arrived. A longer window would send it before.
    window = min(segments_per_chunk, builder.pacing.depth)
    if node is None:
        stream(builder, rail.peer(1), outgoing, rail.peer(-1), arrivals, window)
        return

    first_lap = (rail.size - 1) * segments_per_chunk if folded else 0

    def column(index: int) -> Column:
        """Return the column of an outgoing segment. An arrival is that of one chunk later."""
        steps, segment = divmod(index, segments_per_chunk)
        # A reduce-scatter begins with the left neighbor's chunk, an all-gather with the own chunk.
        chunk = (rail.position - steps - bool(folded)) % rail.size
        return Column(range(chunk, chunk + 1), segment, segments_per_chunk)

    def meanwhile(index: int) -> None:
        # The node sums a column just before the rail sends it or folds into it, and spreads a
        # result once it is on its way. So the node works while messages travel.
        arrival = index - window + 1
        # The first chunk is sent without any arrival, so its segments are summed one turn ahead.
        if folded and index + 1 < segments_per_chunk:
            node.sum(column(index + 1))
        if 0 <= arrival < first_lap:
            node.sum(column(arrival + segments_per_chunk))
        # The first window of messages is now in flight, and hides the spread that was postponed.
        if index == window - 1:
            node.finish()  # the block before
        if first_lap <= index < len(outgoing):
            node.spread(column(index))

    if folded:
        node.sum(column(0))
    stream(builder, rail.peer(1), outgoing, rail.peer(-1), arrivals, window, meanwhile)
    # The last chunk is forwarded to nobody. It is spread once the next block's messages travel.
    for index in range(segments_per_chunk if copied else 0):
        node.spread_later(column(len(outgoing) + index))


def broadcast(builder: Builder, rail: Rail, span: Span, root: int) -> None:
    """Copy the span from position `root` to all, along a pipelined chain."""
    distance = (rail.position - root) % rail.size
    # Segments keep all links of the chain busy. Two nodes forward nothing, and need none.
    segments = builder.segments(span) if rail.size > 2 else builder.copies(span)
    depth = builder.pacing.depth
    # A rank receives segment `step` while it forwards the one from depth - 1 steps earlier.
    for step in range(len(segments) + depth - 1):
        # The root only sends, and the last rank of the chain only receives.
        if distance > 0 and step < len(segments):
            builder.receive(rail.peer(-1), segments[step])
        if distance < rail.size - 1 and step >= depth - 1:
            builder.send(rail.peer(1), segments[step - depth + 1])
