"""Launches the CUDA kernels of attention and of Llama-type models; see launches.py."""

from __future__ import annotations

import functools
from math import sqrt
from typing import Any, NamedTuple

import numpy as np

from hpcai.common.integers import ceil_div, round_up
from hpcai.common.packing import END
from hpcai.common.xp import DTYPES, Array, namespace
from hpcai.ops.gpu import cudnn
from hpcai.ops.gpu.launches import THREADS, WARP, _pieces, kernel, launch, launch_rows, typed
from hpcai.ops.gpu.layer_launches import _floats, column_sums_into, f32_kernel, or_null
from hpcai.ops.reference import gated, rows

WIDTHS = 32, 64, 128, 256
"""The head widths that have kernels. Narrower heads are padded; wider ones use the references."""

STORED = {DTYPES[name]: np.int32(number) for number, name in enumerate(("f32", "bf16", "f16"))}
"""The number of each dtype, as in `Stored` of attention.cu."""

ELEMENTS_OF_LANE = 16
"""The elements of a head that a thread of attention holds."""

ROWS_OF_PART = 16
"""Rows in one partial sum of the gradients of head norms."""


@functools.lru_cache(256)
def _ints(*values: int) -> tuple[np.int32, ...]:
    return tuple(map(np.int32, values))


# attention.cu


class HeadLayout(NamedTuple):
    """The heads in a row of attention's input; the fields follow `Shape` in attention.cu."""

    kv_heads: int
    group: int  # query heads per key-value head
    width: int  # of a head
    columns: int  # of a row
    between_heads: int  # the stride from one key-value head to the next, in columns
    first_key: int
    first_value: int


def _side_by_side(x: Array, heads: int) -> HeadLayout:
    """Return the layout of rows with all queries, then all keys, then all values."""
    query_columns = x.shape[1] // 3
    width = query_columns // heads
    return HeadLayout(
        heads,
        1,
        width,
        x.shape[1],
        between_heads=width,
        first_key=query_columns,
        first_value=2 * query_columns,
    )


def _grouped(x: Array) -> HeadLayout:
    """Return the layout of (rows, kv_heads, group + 2, width)."""
    _, kv_heads, members, width = x.shape
    group = members - 2
    between_heads = members * width
    return HeadLayout(
        kv_heads,
        group,
        width,
        kv_heads * between_heads,
        between_heads,
        first_key=group * width,
        first_value=between_heads - width,
    )


class _AttentionKernels(NamedTuple):
    """What the three kernels of one attention share."""

    norms: Array
    x: Array
    layout: HeadLayout
    spans: Array | None
    window: int = 0
    cap: float = 0.0

    def forward(self, y: Array) -> Array:
        if self._is_for_cudnn():
            qkv = list(map(self._by_token, self._qkv(self.x)))
            if cudnn.attention_into(self._by_token(y), self.norms, qkv, self._window):
                return y
        self._launch("attention", self.norms.shape[1], y, self.norms, self.x)
        return y

    def backward(self, dx: Array, dy: Array, y: Array) -> Array:
        if self._is_for_cudnn() and self._backward_by_cudnn(dx, dy, y):
            return dx
        delta = namespace(dx).empty_like(self.norms)  # each query's dot product of dy and y
        self._launch("attention_queries", self.norms.shape[1], dx, delta, dy, y, self.norms, self.x)
        self._launch("attention_keys", self.layout.kv_heads, dx, dy, delta, self.norms, self.x)
        return dx

    @property
    def _window(self) -> int:
        """The keys that a query sees; 0 if the window hides none."""
        return self.window if self.window < self.norms.shape[2] else 0

    def _is_for_cudnn(self) -> bool:
        return cudnn.takes(cudnn.ATTENTION, self.x) and self.spans is None and not self.cap

    def _qkv(self, x: Any) -> list[Any]:
        """Return views of queries, keys and values, (rows, kv_heads, heads of a group, width)."""
        layout = self.layout
        steps = layout.columns, layout.between_heads, layout.width, 1
        strides = [step * x.itemsize for step in steps]
        views = []
        for first, heads in ((0, layout.group), (layout.first_key, 1), (layout.first_value, 1)):
            shape = len(x), layout.kv_heads, heads, layout.width
            views.append(namespace(x).ndarray(shape, x.dtype, x.data + first * x.itemsize, strides))
        return views

    def _by_token(self, x: Array) -> Any:
        """Return x as (sequences, context, heads, width).

        It is a copy for queries in several groups of several heads, which have no single stride.
        """
        sequences, _, context = self.norms.shape
        return x.reshape(sequences, context, -1, self.layout.width)

    def _backward_by_cudnn(self, dx: Array, dy: Array, y: Array) -> bool:
        qkv = list(map(self._by_token, self._qkv(self.x)))
        dq_in_dx, *dkv = self._qkv(dx)
        dq, dk, dv, dy, y = map(self._by_token, (dq_in_dx, *dkv, dy, y))
        if not cudnn.attention_backward_into((dq, dk, dv), dy, y, self.norms, qkv, self._window):
            return False
        if dq.data.ptr != dq_in_dx.data.ptr:
            dq_in_dx[...] = dq.reshape(dq_in_dx.shape)
        return True

    def _launch(self, name: str, heads: int, *arrays: Array) -> None:
        """Launch the narrowest kernel that holds a head, for `heads` heads of each sequence."""
        sequences, _, context = self.norms.shape
        width = next(size for size in WIDTHS if self.layout.width <= size)
        block = max(128, width)
        positions_per_block = block * ELEMENTS_OF_LANE // width
        blocks = sequences * heads * ceil_div(context, positions_per_block)
        sizes = _ints(sequences, context, *self.layout, self._window or context)
        shape = (
            or_null(self.spans),
            *sizes,
            *_floats(1 / sqrt(self.layout.width), self.cap),
            STORED[self.x.dtype],
        )
        launch(
            self.x, "attention.cu", f"{name}_{width}", block * blocks, *arrays, *shape, block=block
        )


def _in_f32(x: Array) -> Array:
    return x.astype(np.float32, copy=False)


@f32_kernel
def attention_into(y: Array, norms: Array, x: Array, heads: int, spans: Array | None) -> Array:
    layout = _side_by_side(x, int(heads))
    if layout.width > WIDTHS[-1]:
        return rows.attention_into(y, norms, _in_f32(x), heads, spans)
    return _AttentionKernels(norms, x, layout, spans).forward(y)


@f32_kernel
def attention_backward_into(
    dx: Array, dy: Array, y: Array, norms: Array, x: Array, heads: int, spans: Array | None
) -> Array:
    layout = _side_by_side(x, int(heads))
    if layout.width > WIDTHS[-1]:
        return rows.attention_backward_into(
            dx, _in_f32(dy), _in_f32(y), norms, _in_f32(x), heads, spans
        )
    return _AttentionKernels(norms, x, layout, spans).backward(dx, dy, y)


@f32_kernel
def gqa_into(
    y: Array, norms: Array, x: Array, spans: Array | None, window: int, cap: float
) -> Array:
    if x.shape[3] > WIDTHS[-1]:
        return gated.gqa_into(y, norms, _in_f32(x), spans, window, cap)
    return _AttentionKernels(norms, x, _grouped(x), spans, window, cap).forward(y)


@f32_kernel
def gqa_backward_into(
    dx: Array,
    dy: Array,
    y: Array,
    norms: Array,
    x: Array,
    spans: Array | None,
    window: int,
    cap: float,
) -> Array:
    if x.shape[3] > WIDTHS[-1]:
        return gated.gqa_backward_into(
            dx, _in_f32(dy), _in_f32(y), norms, _in_f32(x), spans, window, cap
        )
    return _AttentionKernels(norms, x, _grouped(x), spans, window, cap).backward(dx, dy, y)


# llama.cu


@kernel
def spans_into(spans: Array, target: Array) -> Array:
    windows, context = target.shape
    threads = windows * round_up(context, WARP)
    launch(spans, "llama.cu", "spans", threads, spans, target, windows, context, END)
    return spans


@kernel
def count_targets_into(count: Array, target: Array) -> Array:
    launch(count, "llama.cu", "count_targets", THREADS, count, target, target.size)
    return count


@f32_kernel
def gate_into(y: Array, x: Array, gelu: bool) -> Array:
    coefficients = gated.GELU if gelu else gated.SILU
    factors = _floats(*coefficients)
    launch_rows(y, "llama.cu", typed("gate", y), *y.shape, y, x, *y.shape, *factors)
    return y


@f32_kernel
def gate_backward_into(dx: Array, dy: Array, x: Array, gelu: bool) -> Array:
    coefficients = gated.GELU if gelu else gated.SILU
    factors = _floats(*coefficients)
    launch_rows(
        dx, "llama.cu", typed("gate_backward", dx), *dy.shape, dx, dy, x, *dy.shape, *factors
    )
    return dx


def _heads(x: Array) -> tuple[Any, ...]:
    """Return the arguments for which HEADS stands in llama.cu."""
    return len(x), *_ints(*x.shape[1:])


def _warp_per_head(x: Array) -> int:
    return WARP * (x.size // x.shape[3])


@f32_kernel
def rotate_into(
    y: Array, x: Array, cos: Array, sin: Array, spans: Array | None, scale: float, back: bool
) -> Array:
    _, kv_heads, members, width = x.shape
    angles, half = cos.shape
    arrays = y, x, cos, sin, or_null(spans)
    scalars = *_heads(x), angles, np.int32(half), np.float32(scale), np.bool_(back)
    items_per_row = kv_heads * members * (width - half)  # a rotated pair is one item
    launch_rows(y, "llama.cu", typed("rotate", y), len(x), items_per_row, *arrays, *scalars)
    return y


@f32_kernel
def head_norm_into(
    y: Array, inverse: Array, x: Array, query: Array, key: Array, offset: float, epsilon: float
) -> Array:
    arguments = y, inverse, x, query, key, *_heads(x), *_floats(offset, epsilon)
    launch(y, "llama.cu", typed("head_norm", y), _warp_per_head(x), *arguments)
    return y


@f32_kernel
def head_norm_backward_into(
    dx: Array, dy: Array, x: Array, inverse: Array, query: Array, key: Array, offset: float
) -> Array:
    arguments = dx, dy, x, inverse, query, key, *_heads(x), np.float32(offset)
    launch(dx, "llama.cu", typed("head_norm_backward", dx), _warp_per_head(x), *arguments)
    return dx


@f32_kernel
def head_norm_gradients_into(
    dquery: Array, dkey: Array, dy: Array, x: Array, inverse: Array
) -> None:
    """Write the gradients of the norms' weights: partial sums by rows, then their sums."""
    part_count = ceil_div(len(x), ROWS_OF_PART) * x.shape[1]
    width = x.shape[3]
    query_parts, key_parts = namespace(x).empty((2, part_count, width), np.float32)
    arguments = query_parts, key_parts, dy, x, inverse, *_heads(x), ROWS_OF_PART
    launch(
        x, "llama.cu", typed("head_norm_gradients", x), part_count * ceil_div(width, 4), *arguments
    )
    column_sums_into(dquery, query_parts)
    column_sums_into(dkey, key_parts)


@f32_kernel
def scale_into(y: Array, x: Array, factor: float) -> Array:
    launch(y, "llama.cu", typed("scale", y), _pieces(x), y, x, x.size, np.float32(factor))
    return y


@f32_kernel
def soft_cap_into(y: Array, tanh: Array, x: Array, cap: float) -> Array:
    launch(y, "llama.cu", typed("soft_cap", y), _pieces(x), y, tanh, x, x.size, np.float32(cap))
    return y


@f32_kernel
def soft_cap_backward_into(dx: Array, dy: Array, tanh: Array) -> Array:
    launch(dx, "llama.cu", typed("soft_cap_backward", dx), _pieces(dy), dx, dy, tanh, dy.size)
    return dx
