"""One flat buffer, named views, buckets as slices.

Parameters, gradients and each array of optimizer state are flat and share one `Layout`. A layer's
weight is a view, a bucket is a slice, so nothing is packed or unpacked between backward, the
all-reduce and the optimizer.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable, Mapping
from typing import NamedTuple

import numpy as np

from hpcai.common.integers import round_up
from hpcai.common.xp import Array

ALIGN = 16
"""Every view starts at a multiple of this many elements: 64 bytes of f32, one cache line."""

BUCKET_BYTES = 25 << 20
"""The size of buckets that are all reduced after backward."""


class Slot(NamedTuple):
    """The offset, size and shape of one named array in a flat buffer, in elements."""

    name: str
    shape: tuple[int, ...]
    start: int
    stop: int


class Layout(NamedTuple):
    """The order and position of all named arrays. `size` counts elements, including padding."""

    slots: tuple[Slot, ...]
    size: int


def layout(shapes: Mapping[str, tuple[int, ...]]) -> Layout:
    """Return the layout of arrays of these shapes, one after the other in the given order.

    >>> slots, size = layout({"weight": (3, 2), "bias": (2,)})
    >>> [(slot.name, slot.start, slot.stop) for slot in slots], size
    ([('weight', 0, 6), ('bias', 16, 18)], 32)
    """
    slots = []
    end = 0
    for name, shape in shapes.items():
        count = int(np.prod(shape, dtype=np.int64))
        slots.append(Slot(name, tuple(shape), end, end + count))
        end += round_up(count, ALIGN)
    return Layout(tuple(slots), end)


def views(flat: Array, where: Layout) -> dict[str, Array]:
    """Return named views of `flat`, which has shape `(where.size,)`."""
    return {slot.name: flat[slot.start : slot.stop].reshape(slot.shape) for slot in where.slots}


def buckets(
    where: Layout,
    itemsize: int,
    bucket_bytes: int,
    group_of: Callable[[str], Hashable] = lambda name: name,
) -> list[slice]:
    """Split the flat buffer into buckets, the last first, since backward fills it from its end.

    A bucket ends with the array by which it reaches `bucket_bytes`. The buckets cover `[0, size)`
    once.

    Args:
        where: the buffer's layout.
        itemsize: the bytes of an element.
        bucket_bytes: the minimum size of every bucket but the last.
        group_of: maps the name of an array to its group; neighbors of the same group stay in one
            bucket.

    >>> buckets(layout({"a": (32,), "b": (16,), "c": (16,)}), itemsize=4, bucket_bytes=128)
    [slice(32, 64, None), slice(0, 32, None)]
    """
    slices = []
    stop = where.size
    groups = [group_of(slot.name) for slot in where.slots]
    for i, slot in reversed(list(enumerate(where.slots))):
        is_full = (stop - slot.start) * itemsize >= bucket_bytes
        previous_group = groups[i - 1] if i > 0 else None
        starts_group = previous_group != groups[i]
        is_remainder = i == 0 and stop > 0
        if (is_full and starts_group) or is_remainder:
            slices.append(slice(slot.start, stop))
            stop = slot.start
    return slices


def gaps(where: Layout) -> list[slice]:
    """Return the slices that alignment leaves between arrays.

    >>> gaps(layout({"weight": (3, 2), "bias": (16,)}))
    [slice(6, 16, None)]
    """
    ends = [slot.start for slot in where.slots[1:]] + [where.size]
    return [
        slice(slot.stop, end)
        for slot, end in zip(where.slots, ends, strict=False)
        if slot.stop < end
    ]


def named_slot(where: Layout, index: int) -> str:
    """Return the name of the array that holds element `index` of the flat buffer."""
    return next(slot.name for slot in reversed(where.slots) if slot.start <= index)


def subtract_slices(span: slice, holes: Iterable[slice]) -> list[slice]:
    """Return the parts of a slice that are in no hole. Holes may overlap.

    >>> subtract_slices(slice(0, 10), [slice(7, 12), slice(2, 4), slice(3, 5)])
    [slice(0, 2, None), slice(5, 7, None)]
    """
    parts = []
    start = span.start
    for hole in sorted(holes, key=lambda hole: hole.start):
        parts.append(slice(start, min(hole.start, span.stop)))
        start = max(start, hole.stop)
    return [part for part in [*parts, slice(start, span.stop)] if part.start < part.stop]


def merge_slices(runs: Iterable[slice]) -> list[slice]:
    """Return the elements of `runs` as sorted runs that do not touch.

    >>> merge_slices([slice(4, 6), slice(0, 3), slice(2, 4), slice(8, 9)])
    [slice(0, 6, None), slice(8, 9, None)]
    """
    joined: list[slice] = []
    for run in sorted((run for run in runs if run.start < run.stop), key=lambda run: run.start):
        if joined and run.start <= joined[-1].stop:
            joined[-1] = slice(joined[-1].start, max(joined[-1].stop, run.stop))
        else:
            joined.append(run)
    return joined
