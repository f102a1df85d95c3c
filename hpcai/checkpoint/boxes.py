"""Parts of full arrays, and the intersections of two layouts of such parts: integers only.

A rank's flat array holds parts one after the other. Each part is a box of a full array, in
row-major order.
"""

from __future__ import annotations

import bisect
import itertools
from collections.abc import Iterable, Iterator, Sequence
from math import prod
from typing import Any, NamedTuple

from hpcai.common.arena import merge_slices
from hpcai.common.integers import ceil_div
from hpcai.common.xp import Array

Box = tuple[tuple[int, int], ...]
"""(start, stop) in each dim."""


class ArrayPart(NamedTuple):
    """A box of a full (unsharded) array, which has this name and shape.

    `start` is the part's offset in the flat array.
    """

    name: str
    shape: tuple[int, ...]
    box: Box
    start: int

    @property
    def extent(self) -> tuple[int, ...]:
        """The box's own shape."""
        return extent(self.box)

    @property
    def stop(self) -> int:
        """The end of the part in the flat array."""
        return self.start + prod(self.extent)

    def run(self, box: Box) -> slice:
        """Return the shortest run of the flat array that contains a non-empty box of this part."""
        first_element = last_element = self.start
        for dim_slice, stride in zip(self.index_of(box), self._strides(), strict=True):
            first_element += dim_slice.start * stride
            last_element += (dim_slice.stop - 1) * stride
        return slice(first_element, last_element + 1)

    def index_of(self, box: Box) -> tuple[slice, ...]:
        """Return the slices that select a box from this part's own array, of the shape `extent`."""
        return tuple(
            slice(start - origin, stop - origin)
            for (start, stop), (origin, _) in zip(box, self.box, strict=True)
        )

    def view(self, flat: Array, box: Box) -> Array:
        """Return a box within this part's box, as a view of the flat array."""
        local = flat[self.start : self.stop].reshape(self.extent)
        index: Any = (*self.index_of(box), ...)  # the Ellipsis gives a view even of a 0-d array
        view: Array = local[index]
        return view

    def rows(self, slices: Sequence[slice]) -> Iterator[Box]:
        """Yield as boxes the rows (along dim 0) that overlap these slices of the flat array."""
        if not self.box:  # a scalar
            if any(part.start <= self.start < part.stop for part in slices):
                yield ()
            return
        (box_start, box_stop), *other_dims = self.box
        row_size = prod(self.extent[1:])
        for part in slices:
            if row_size and part.start < self.stop and part.stop > self.start:
                first_row = (max(part.start, self.start) - self.start) // row_size
                stop_row = ceil_div(min(part.stop, self.stop) - self.start, row_size)
                yield ((box_start + first_row, min(box_stop, box_start + stop_row)), *other_dims)

    def cut(self, start: int, stop: int) -> Iterator[Box]:
        """Yield, in order, the boxes that have this part's elements within a run of the flat array.

        >>> [*part("w", (3, 4), [(0, 3), (0, 4)], 0).cut(2, 9)]
        [((0, 1), (2, 4)), ((1, 2), (0, 4)), ((2, 3), (0, 1))]
        """
        if start < self.stop and self.start < stop:
            yield from _cut(self.box, max(start - self.start, 0), min(stop, self.stop) - self.start)

    def _strides(self) -> list[int]:
        """Return the stride of each dim, in elements."""
        return [prod(self.extent[dim + 1 :]) for dim in range(len(self.box))]


class Intersection(NamedTuple):
    """The box common to a part of the writer's layout (source) and of the reader's (target)."""

    source: ArrayPart
    target: ArrayPart
    box: Box

    @property
    def run(self) -> slice:
        """The shortest run of the source's flat array that contains the box."""
        return self.source.run(self.box)


def extent(box: Box) -> tuple[int, ...]:
    """Return a box's shape."""
    return tuple(stop - start for start, stop in box)


def _cut(box: Box, start: int, stop: int) -> Iterator[Box]:
    """Yield the boxes that have a box's elements from `start` to `stop`, in row-major order."""
    while start < stop:
        if not box:  # a scalar
            yield ()
            return
        (origin, _), *others = box
        row_size = prod(extent(tuple(others)))
        row, offset = divmod(start, row_size)
        whole_rows = 0 if offset else (stop - start) // row_size
        rows = (origin + row, origin + row + max(1, whole_rows))
        length = whole_rows * row_size or min(row_size - offset, stop - start)
        if whole_rows:
            yield rows, *others
        else:
            yield from ((rows, *rest) for rest in _cut(tuple(others), offset, offset + length))
        start += length


def part(name: str, shape: Sequence[int], box: Iterable[Sequence[int]], start: int) -> ArrayPart:
    """Return the part that a manifest's JSON describes."""
    return ArrayPart(name, tuple(shape), tuple((a, b) for a, b in box), start)


def intersections(
    sources: Sequence[ArrayPart], targets: Sequence[ArrayPart], slices: Sequence[slice]
) -> list[Intersection]:
    """Return the intersections of source and target parts.

    Only rows that have elements in these slices of the target's flat array are included.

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
            box = intersect(rows, source.box)
            if box is not None:
                pieces.append(Intersection(source, target, box))
    return pieces


def intersect(one: Box, other: Box) -> Box | None:
    """Return the box that two boxes have in common; None if there is none."""
    box = tuple(
        (max(start, other_start), min(stop, other_stop))
        for (start, stop), (other_start, other_stop) in zip(one, other, strict=True)
    )
    return box if all(start < stop for start, stop in box) else None


def overlap(a: slice, b: slice) -> slice:
    """Return the intersection of two runs; start >= stop if they do not overlap."""
    return slice(max(a.start, b.start), min(a.stop, b.stop))


def within(runs: Sequence[slice], start: int, stop: int) -> list[slice]:
    """Return the parts of sorted, disjoint runs that lie between `start` and `stop`.

    >>> within([slice(0, 2), slice(4, 6), slice(8, 9)], 2, 5)
    [slice(4, 5, None)]
    """
    first_index = bisect.bisect_right(runs, start, key=lambda run: run.stop)
    stop_index = bisect.bisect_left(runs, stop, key=lambda run: run.start)
    return [overlap(run, slice(start, stop)) for run in runs[first_index:stop_index]]


def is_covered(slices: Iterable[slice], runs: Iterable[slice]) -> bool:
    """Return whether every element of the slices is in one of the runs."""
    joined = merge_slices(runs)
    return all(within(joined, part.start, part.stop) == [part] for part in merge_slices(slices))
