"""A reduce-scatter along a rail in which 16-bit floats travel as 16 bits, and are summed in f32.

A ring forwards partial sums, so it must send them as f32 or round them at every hop. Here each rank
sends each chunk straight to its owner, which adds all terms and rounds once. That takes a ring's
bytes. More than RADIX nodes take the rounds of halving.py with that radix, and round once in each.

A partial sum of a mean is divided before it is rounded, so that it cannot overflow.
"""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from typing import NamedTuple

from hpcai.comm.algorithms import halving
from hpcai.comm.algorithms.schedule import MAX_IN_FLIGHT, Builder, Call, Rail, Span
from hpcai.comm.base.layout import NodeLayout
from hpcai.common.integers import ceil_div

RADIX = 32
"""The most nodes whose values meet in one round. Their messages must fit into MAX_IN_FLIGHT."""

MIN_MESSAGE_BYTES = 64 << 10
"""The messages from all peers share one segment, unless they would be shorter than this."""


class SummedPiece(NamedTuple):
    """Elements that a rank sums at once, and the number of other ranks that send it theirs."""

    span: Span
    senders: int


def needs_rounding(layout: NodeLayout) -> bool:
    """Return whether 16 bits travel between these nodes only if partial sums are rounded."""
    nodes = len(layout.nodes)
    return nodes > RADIX or (nodes > 1 and layout.largest > 1)


def has_equal_groups(layout: NodeLayout) -> bool:
    """Return whether each partial sum of a mean is itself a mean of equally many ranks.

    Otherwise the rounded parts of the largest f16 can add up to infinity.
    """
    rounds = halving.rounds(len(layout.nodes), RADIX)
    return layout.smallest == layout.largest and not any(sent % kept for kept, sent in rounds)


def serves(layout: NodeLayout, call: Call) -> bool:
    """Return whether a long call takes this way between the nodes."""
    if not call.widens:
        return False
    if call.divisor > 1 and layout.smallest == 1 < layout.largest:
        return False  # a lone rank has no step that divides as the other nodes do
    return call.may_round or not needs_rounding(layout)


def partial_divisor(divisor: int, terms: int) -> int:
    """Return the least factor of a mean's divisor that keeps a sum of so many terms in range.

    >>> partial_divisor(12, 4), partial_divisor(12, 5), partial_divisor(1, 4)
    (4, 6, 1)
    """
    return next((factor for factor in range(terms, divisor) if divisor % factor == 0), divisor)


def reduce_scatter(builder: Builder, rail: Rail, chunks: Sequence[Span], divisor: int) -> None:
    """Leave position c with the fold of chunk c, divided. The chunks are adjacent, of 16 bits."""
    for kept, sent in halving.rounds(rail.size, RADIX):
        terms = ceil_div(kept + sent, kept)
        factor = divisor if kept == 1 else partial_divisor(divisor, terms)
        _add_round(builder, rail, chunks, kept, sent, factor)
        divisor //= factor


def _add_round(
    builder: Builder, rail: Rail, chunks: Sequence[Span], kept: int, sent: int, divisor: int
) -> None:
    """Sum the `kept` chunks from this rank's own on, and send away the `sent` chunks after them."""
    pacing = builder.pacing
    distances = range(kept, kept + sent, kept)
    peers = len(distances)
    message_bytes = min(pacing.segment_bytes, max(MIN_MESSAGE_BYTES, pacing.segment_bytes // peers))
    own, *of_peers = (
        _pieces(chunks, rail.position + distance, kept, sent, message_bytes)
        for distance in (0, *distances)
    )
    longest = max((piece.span.nbytes for piece in own), default=0)
    window = min(pacing.depth, ceil_div(MAX_IN_FLIGHT, 2 * peers))
    sums = builder.scratch("terms", 2 * (1 + peers) * longest)

    def inbox(index: int) -> Span:
        span, senders = own[index]
        buffer = builder.scratch(("inbox", index % window), peers * longest)
        return buffer.at(0, senders * span.nbytes)

    for index in range(max(map(len, (own, *of_peers))) + window - 1):
        for number, (distance, pieces) in enumerate(zip(distances, of_peers, strict=True)):
            if index < len(own) and number < own[index].senders:
                nbytes = own[index].span.nbytes
                builder.receive(rail.peer(-distance), inbox(index).at(number * nbytes, nbytes))
            if index < len(pieces) and number < pieces[index].senders:
                builder.send(rail.peer(distance), pieces[index].span)
        arrived = index - window + 1
        if 0 <= arrived < len(own):
            _add_sum(builder, own[arrived], inbox(arrived), sums, divisor)


def _pieces(
    chunks: Sequence[Span], position: int, kept: int, sent: int, message_bytes: int
) -> list[SummedPiece]:
    """Return the pieces of the chunks that a position keeps.

    They are cut where the chunks wrap around, and where the farthest sender's chunks end.
    """
    position %= len(chunks)
    cuts = sorted({0, sent % kept, min(kept, len(chunks) - position), kept})
    pieces = []
    for start, stop in itertools.pairwise(cuts):
        first = chunks[(position + start) % len(chunks)]
        last = chunks[(position + stop - 1) % len(chunks)]
        run = first._replace(stop=last.stop)
        senders = ceil_div(sent - start, kept)
        messages = run.cut(ceil_div(run.nbytes, message_bytes), itemsize=2)
        pieces += [SummedPiece(span, senders) for span in messages]
    return pieces


def _add_sum(builder: Builder, piece: SummedPiece, inbox: Span, sums: Span, divisor: int) -> None:
    """Widen a piece and its terms into rows of `sums`, add them up, and round the result.

    Each fold adds the second half of the rows to the first, so a GPU needs few launches.
    """
    row_bytes = 2 * piece.span.nbytes
    builder.copy(sums.at(row_bytes, 2 * inbox.nbytes), inbox)
    builder.copy(sums.at(0, row_bytes), piece.span)
    for kept_rows, added_rows in halving.rounds(1 + piece.senders):
        totals = sums.at(0, added_rows * row_bytes)
        terms = sums.at(kept_rows * row_bytes, totals.nbytes)
        builder.fold(totals, totals, terms, divisor if kept_rows == 1 else 1)
    builder.copy(piece.span, sums.at(0, row_bytes))
