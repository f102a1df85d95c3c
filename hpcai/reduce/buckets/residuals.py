"""Moves the residuals of error feedback to other ranks, buckets and codecs.

A rank's residuals are *spans* of a flat gradient, each with a divisor. The *total residual* is the
sum, over all ranks and spans, of the values divided by their divisor: what the means so far have
left out. Every stored form is read as spans, and every move keeps the total.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

from hpcai.common.arena import Layout
from hpcai.common.xp import Array, namespace, to_host, to_library
from hpcai.reduce.buckets.counting import SilentRank

WINDOW = 1 << 20
"""Residuals are summed in windows of this many elements, so that no rank holds all of them."""

ONE_RANK = SilentRank(0, 1)


class ResidualSpan(NamedTuple):
    """Residuals of the flat gradient from `start` on. The mean still lacks values / divisor.

    The divisor is the number of ranks; 1 for the owner of a chunk, which encodes a mean.
    """

    start: int
    values: Array
    divisor: int

    @property
    def where(self) -> slice:
        """Its slice of the flat gradient."""
        return slice(self.start, self.start + self.values.size)


Spans = Sequence[ResidualSpan]


def move(comm: Any, size: int, sources: Spans, targets: Spans) -> list[ResidualSpan]:
    """Do `spread`, but leave each value with its rank, bit for bit, if that has a place for it."""
    rest = []
    for divisor in sorted({span.divisor for span in sources}):
        own = [span for span in sources if span.divisor == divisor]
        places = [span for span in targets if span.divisor == divisor]
        rest += spread(ONE_RANK, size, own, places) if places else own
    return spread(comm, size, rest, targets)


def spread(comm: Any, size: int, sources: Spans, targets: Spans) -> list[ResidualSpan]:
    """Add the total of all ranks' sources to their targets, in equal parts. Collective.

    Returns: this rank's sources of the elements that no rank has a target for.
    """
    largest_divisor = np.array(max((span.divisor for span in sources), default=0))
    unit = comm.allreduce(largest_divisor, "max", out="new").item()
    if not unit:
        return []
    bounds = [*range(0, size, WINDOW), size]
    unplaced = []
    for start, own, places in zip(
        bounds, _cut(sources, bounds), _cut(targets, bounds), strict=False
    ):
        local = flat(own, min(WINDOW, size - start), unit)
        holders = np.zeros_like(local)
        for span in places:
            holders[span.where] += 1
        total, holders = comm.allreduce(np.stack([local, holders]), out="new")
        for span in places:
            part = total[span.where] * (span.divisor / unit) / holders[span.where]
            span.values[:] = to_library(to_host(span.values) + part, namespace(span.values))
        local[holders > 0] = 0
        if local.any():
            unplaced.append(ResidualSpan(start, local, unit))
    return unplaced


def flat(spans: Iterable[ResidualSpan], size: int, divisor: int = 1) -> Array:
    """Return the sum of spans as the values of a single one: (size,) f32 in host memory."""
    total = np.zeros(size, np.float32)
    for span in spans:
        total[span.where] += to_host(span.values) * (divisor / span.divisor)
    return total


def by_array(spans: Iterable[ResidualSpan], layout: Layout) -> dict[str, list[ResidualSpan]]:
    """Return the spans within each array of a layout and the padding that follows it."""
    pieces = _cut(spans, [*(slot.start for slot in layout.slots), layout.size])
    return {slot.name: own for slot, own in zip(layout.slots, pieces, strict=True)}


def joined(by_name: Mapping[str, Spans], layout: Layout) -> list[ResidualSpan]:
    """Return the spans of named arrays as spans of a layout; the reverse of `by_array`."""
    return [
        span._replace(start=slot.start + span.start)
        for slot in layout.slots
        for span in by_name.get(slot.name, ())
    ]


def _cut(spans: Iterable[ResidualSpan], bounds: list[int]) -> list[list[ResidualSpan]]:
    """Return views of the spans between each two bounds, with starts that count from there."""
    pieces: list[list[ResidualSpan]] = [[] for _ in bounds[1:]]
    for start, values, divisor in spans:
        while values.size:
            index = bisect_right(bounds, start) - 1
            length = bounds[index + 1] - start
            pieces[index].append(ResidualSpan(start - bounds[index], values[:length], divisor))
            start += length
            values = values[length:]
    return pieces
