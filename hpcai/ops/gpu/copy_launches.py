"""Copies many GPU arrays with one kernel (kernels/cuda/copy.cu), to pack and unpack gradients."""

from __future__ import annotations

import functools
import math
import operator
import threading
from collections import defaultdict
from collections.abc import Hashable, Iterable, Sequence
from typing import Any, NamedTuple

import numpy as np

from hpcai.common.integers import ceil_div
from hpcai.common.xp import DTYPES, Array, namespace
from hpcai.ops.gpu.launches import THREADS, launch

# As in copy.cu.
TILE_BYTES = 16384
SIDE = 32
CONTIGUOUS, STRIDED, TRANSPOSED = range(3)
TYPES = {DTYPES[name]: number for number, name in enumerate(("f16", "bf16", "f32", "f64"))}

MIN_SIDE = 8
"""With a shorter axis, a transposed tile would be almost empty."""

TABLES = 512
"""So many copies keep their tables: two for each bucket of a large model."""

Layout = tuple[tuple[int, ...], tuple[int, ...], np.dtype]
_layout = operator.attrgetter("shape", "strides", "dtype")
_address = operator.attrgetter("data.ptr")


class _Axis(NamedTuple):
    length: int
    target_stride: int
    source_stride: int


class _Plan(NamedTuple):
    """How to copy between two layouts, at any addresses.

    Attributes:
        target_offset, source_offset: the bytes from each array's address to where the copy begins.
        extent: the bytes from there to the target's end.
        footprint: equal for targets that cover the same bytes from there.
        fields: of the kernel's Pair, from `target_type` on.
        axes: the fields of all axes.
    """

    target_offset: int
    source_offset: int
    extent: int
    footprint: int | Layout
    tiles: int
    fields: tuple[int, ...]
    axes: tuple[int, ...]


class _Pair(NamedTuple):
    target: int
    position: int
    source: int
    plan: _Plan


def copy_arrays(targets: Sequence[Array], sources: Sequence[Array]) -> None:
    """Copy each source to its target on the current stream, without waiting for the device.

    The arrays are f16, bf16, f32 or f64 with any strides, on the current GPU, and aligned to their
    elements. Conversions give numpy's bits, except for the sign and payload of a NaN. Where targets
    overlap, the later pair wins. A source may overlap a target only by being its own target.

    Cost: one kernel; k if k targets interleave or partly overlap. Each has a table of addresses,
    which is uploaded only if no recent call on this stream has had the same arrays.
    """
    if len(targets) != len(sources):
        raise ValueError(f"expected as many sources as targets, {len(targets)}, got {len(sources)}")
    if not targets:
        return
    arrays = *targets, *sources
    cuda = namespace(targets[0]).cuda
    # A table belongs to the stream that has uploaded it, which also orders the reuse of its memory.
    # All threads' default streams have the same handle.
    stream = cuda.get_device_id(), cuda.get_current_stream(), threading.get_ident()
    addresses, layouts = tuple(map(_address, arrays)), tuple(map(_layout, arrays))
    for table, count, tiles in _uploaded_tables(namespace(targets[0]), stream, addresses, layouts):
        launch(table, "copy.cu", "copy_arrays", THREADS * tiles, table, count, tiles)


@functools.lru_cache(maxsize=TABLES)
def _uploaded_tables(
    xp: Any, stream: Hashable, addresses: tuple[int, ...], layouts: tuple[Layout, ...]
) -> list[tuple[Array, int, int]]:
    """Return `_tables` on the GPU. stream: only a part of the cache's key."""
    return [
        (xp.asarray(table), count, tiles) for table, count, tiles in _tables(addresses, layouts)
    ]


def _tables(
    addresses: tuple[int, ...], layouts: tuple[Layout, ...]
) -> list[tuple[np.ndarray, int, int]]:
    """Return the arguments of each launch. Both tuples list all targets, then all sources."""
    count = len(addresses) // 2
    pairs = {}
    for i, plan in enumerate(map(_plan, layouts[:count], layouts[count:])):
        if plan is not None:
            target = addresses[i] + plan.target_offset
            source = addresses[count + i] + plan.source_offset
            pairs[target, plan.footprint] = _Pair(target, i, source, plan)  # the later one wins
    return [_table(disjoint) for disjoint in _rounds(pairs.values())]


def _rounds(pairs: Iterable[_Pair]) -> Iterable[list[_Pair]]:
    """Split pairs into launches with disjoint targets; those that may overlap keep their order."""
    clusters: list[list[_Pair]] = []
    end = 0
    for pair in sorted(pairs):
        if pair.target >= end:
            clusters.append([])
        clusters[-1].append(pair)
        end = max(end, pair.target + pair.plan.extent)
    rounds = defaultdict(list)
    for cluster in clusters:
        cluster.sort(key=lambda pair: pair.position)
        for turn, pair in enumerate(cluster):
            rounds[turn].append(pair)
    return rounds.values()


def _table(pairs: list[_Pair]) -> tuple[np.ndarray, int, int]:
    """Return the kernel's table, and the numbers of pairs and tiles."""
    rows: list[int] = []
    axes: list[int] = []
    tiles = 0
    for target, _, source, plan in pairs:
        rows += tiles, len(axes) // len(_Axis._fields), target, source, *plan.fields
        axes += plan.axes
        tiles += plan.tiles
    return np.array(rows + axes, np.int64), len(pairs), tiles


@functools.lru_cache(maxsize=8192)
def _plan(target: Layout, source: Layout) -> _Plan | None:
    """Return the plan of a copy in the order of the target's memory; None for empty arrays."""
    shape, target_strides, target_dtype = target
    source_shape, source_strides, source_dtype = source
    if shape != source_shape:
        raise ValueError(f"expected a source of its target's shape {shape}, got {source_shape}")
    for dtype in (target_dtype, source_dtype):
        if dtype not in TYPES:
            raise TypeError(f"expected arrays of f16, bf16, f32 or f64, got {dtype}")
    if 0 in shape:
        return None

    itemsize = target_dtype.itemsize
    target_offset = source_offset = 0
    axes = []
    for length, target_stride, source_stride in map(_Axis, shape, target_strides, source_strides):
        if target_stride <= 0:  # begin at the last index; a broadcast target takes only that
            target_offset += (length - 1) * target_stride
            source_offset += (length - 1) * source_stride
            target_stride, source_stride = -target_stride, -source_stride
        if length > 1 and target_stride:
            strides = target_stride // itemsize, source_stride // source_dtype.itemsize
            axes.append(_Axis(length, *strides))
    axes = _merged(axes)

    size = math.prod(axis.length for axis in axes)
    method = CONTIGUOUS if axes == [(size, 1, 1)] else STRIDED
    tiles = ceil_div(size * max(itemsize, source_dtype.itemsize), TILE_BYTES)
    x = axes[0]
    y = min(axes, key=lambda axis: abs(axis.source_stride))
    if x != y and min(x.length, y.length) >= MIN_SIDE:
        method = TRANSPOSED
        axes.remove(y)
        axes.insert(1, y)
        matrices = size // (x.length * y.length)
        tiles = matrices * ceil_div(x.length, SIDE) * ceil_div(y.length, SIDE)

    extent = itemsize * (1 + sum((axis.length - 1) * axis.target_stride for axis in axes))
    footprint = extent if extent == size * itemsize else target
    fields = TYPES[target_dtype], TYPES[source_dtype], method, size, len(axes)
    return _Plan(target_offset, source_offset, extent, footprint, tiles, fields, sum(axes, ()))


def _merged(axes: list[_Axis]) -> list[_Axis]:
    """Sort axes by the target's strides, and join those that continue each other in both arrays."""
    first, *others = sorted(axes, key=lambda axis: axis.target_stride) or [_Axis(1, 1, 1)]
    merged = [first]
    for axis in others:
        length, target_stride, source_stride = merged[-1]
        if axis == (axis.length, length * target_stride, length * source_stride):
            merged[-1] = _Axis(length * axis.length, target_stride, source_stride)
        else:
            merged.append(axis)
    return merged
