"""Parts of whole arrays, and the intersections of two layouts of such parts: integers only.

A rank's flat array holds parts one after the other. Each part is a box of a whole array, in
row-major order.
"""

from __future__ import annotations

import bisect
import itertools
from collections.abc import Iterable, Iterator, Sequence
from math import prod
from typing import NamedTuple

from hpcai.core.xp import Array

Box = tuple[tuple[int, int], ...]
"""(start, stop) in each dim."""


class ArrayPart(NamedTuple):
    """A box of a whole array, which has this name and shape.

    start: the part's offset in the flat array.
    """

    name: str
    shape: tuple[int, ...]
    box: Box
    start: int

    @property
    def extent(self) -> tuple[int, ...]:
        """The box's own shape."""
        return tuple(b - a for a, b in self.box)

    @property
    def stop(self) -> int:
        """The end of the part in the flat array."""
        return self.start + prod(self.extent)

    def run(self, box: Box) -> slice:
        """Return the shortest run of the flat array that contains a box.

        box: within this part's box, not empty.
        """
        last = self.start + sum(
            (b - 1 - at) * step
            for (_, b), (at, _), step in zip(box, self.box, self._steps(), strict=True)
        )
        first = self.start + sum(
            (a - at) * step
            for (a, _), (at, _), step in zip(box, self.box, self._steps(), strict=True)
        )
        return slice(first, last + 1)

    def view(self, flat: Array, box: Box) -> Array:
        """Return a box within this part's box, as a view of the flat array."""
        own = flat[self.start : self.stop].reshape(self.extent)
        cuts = [slice(a - at, b - at) for (a, b), (at, _) in zip(box, self.box, strict=True)]
        view: Array = own[(*cuts, ...)]  # type: ignore[arg-type]  # a view even where there is no dim
        return view

    def rows(self, slices: Sequence[slice]) -> Iterator[Box]:
        """Yield the rows (along the first dim) that have elements in these slices of the flat
        array, as boxes.
        """
        if not self.box:
            yield from ((),) * any(part.start <= self.start < part.stop for part in slices)
            return
        (top, bottom), *others = self.box
        length = prod(self.extent[1:])
        for part in slices:
            if length and part.start < self.stop and part.stop > self.start:
                first = (max(part.start, self.start) - self.start) // length
                after = -(-(min(part.stop, self.stop) - self.start) // length)
                yield ((top + first, min(bottom, top + after)), *others)

    def _steps(self) -> list[int]:
        """Return the stride of each dim, in elements."""
        return [prod(self.extent[dim + 1 :]) for dim in range(len(self.box))]


class Intersection(NamedTuple):
    """The box that a part in the writer's layout (source) and a part in the reader's layout
    (target) have in common.
    """

    source: ArrayPart
    target: ArrayPart
    box: Box

    @property
    def run(self) -> slice:
        """The shortest run of the source's flat array that contains the box."""
        return self.source.run(self.box)

    def restricted(self, box: Box) -> Intersection | None:
        """Return the part of this intersection that lies in a box; None if there is none."""
        common = _common(self.box, box)
        return None if common is None else self._replace(box=common)

    def copy(self, source: Array, target: Array) -> None:
        """Copy the box from the source's flat array into the target's."""
        self.target.view(target, self.box)[...] = self.source.view(source, self.box)


def part(name: str, shape: Sequence[int], box: Iterable[Sequence[int]], start: int) -> ArrayPart:
    """Return the part that a manifest's JSON describes."""
    return ArrayPart(name, tuple(shape), tuple((a, b) for a, b in box), start)


def intersections(
    sources: Sequence[ArrayPart], targets: Sequence[ArrayPart], slices: Sequence[slice]
) -> list[Intersection]:
    """Return the intersections of source and target parts, in the rows that have elements in these
    slices of the target's array.

    >>> four = part("w", (4, 2), [(0, 4), (0, 2)], 0)
    >>> below = part("w", (4, 2), [(2, 4), (0, 2)], 16)
    >>> [(piece.box, piece.run) for piece in intersections([four], [below], [slice(18, 20)])]
    [(((3, 4), (0, 2)), slice(6, 8, None))]
    """
    by_name: dict[str, list[ArrayPart]] = {}
    for source in sources:
        by_name.setdefault(source.name, []).append(source)
    pieces = []
    for target in targets:
        for rows, source in itertools.product(target.rows(slices), by_name.get(target.name, [])):
            box = _common(rows, source.box)
            if box is not None:
                pieces.append(Intersection(source, target, box))
    return pieces


def _common(one: Box, other: Box) -> Box | None:
    box = tuple((max(a, c), min(b, d)) for (a, b), (c, d) in zip(one, other, strict=True))
    return box if all(start < stop for start, stop in box) else None


def overlap(a: slice, b: slice) -> slice:
    """Return the intersection of two runs; start >= stop if they do not overlap."""
    return slice(max(a.start, b.start), min(a.stop, b.stop))


def within(runs: Sequence[slice], start: int, stop: int) -> list[slice]:
    """Return the parts of sorted, disjoint runs that lie between `start` and `stop`.

    >>> within([slice(0, 2), slice(4, 6), slice(8, 9)], 2, 5)
    [slice(4, 5, None)]
    """
    first = bisect.bisect_right(runs, start, key=lambda run: run.stop)
    after = bisect.bisect_left(runs, stop, key=lambda run: run.start)
    return [overlap(run, slice(start, stop)) for run in runs[first:after]]


def merged(runs: Iterable[slice]) -> list[slice]:
    """Return the elements of `runs` as sorted runs that do not touch.

    >>> merged([slice(4, 6), slice(0, 3), slice(2, 4), slice(8, 9)])
    [slice(0, 6, None), slice(8, 9, None)]
    """
    joined: list[slice] = []
    for run in sorted((run for run in runs if run.start < run.stop), key=lambda run: run.start):
        if joined and run.start <= joined[-1].stop:
            joined[-1] = slice(joined[-1].start, max(joined[-1].stop, run.stop))
        else:
            joined.append(run)
    return joined


def covered(slices: Iterable[slice], runs: Iterable[slice]) -> bool:
    """Return whether every element of the slices is in one of the runs."""
    joined = merged(runs)
    return all(within(joined, part.start, part.stop) == [part] for part in merged(slices))
