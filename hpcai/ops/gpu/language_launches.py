"""Launches of the CUDA kernels of attention and of Llama-type models; see launches.py and
layer_launches.py.
"""

from __future__ import annotations

import functools
from math import sqrt
from typing import Any, NamedTuple

import numpy as np

from hpcai.core.packing import END
from hpcai.core.xp import DTYPES, Array, namespace
from hpcai.ops.gpu.launches import THREADS, _pieces, kernel, launch, launch_rows, typed
from hpcai.ops.gpu.layer_launches import _floats, column_sums_into, f32_kernel, or_null
from hpcai.ops.reference import gated, rows

WIDTHS = 32, 64, 128, 256
"""The head widths that have kernels; narrower heads are padded, and wider ones go to the
references.
"""

STORED = {DTYPES[name]: np.int32(number) for number, name in enumerate(("f32", "bf16", "f16"))}
"""The number of each dtype, as in `Stored` of attention.cu."""

ELEMENTS_OF_LANE = 16
"""The elements of a head that a thread of attention holds."""

ROWS_OF_PART = 16
"""Rows in one partial sum of the gradients of head norms."""

WARP = 32


@functools.lru_cache(256)
def _ints(*values: int) -> tuple[np.int32, ...]:
    return tuple(map(np.int32, values))


# attention.cu


class HeadLayout(NamedTuple):
    """The heads in a row of attention's input, in the order of the fields of `Shape` in
    attention.cu.

    columns: of the row. between_heads: the columns from one key-value head's queries, key or value
    to the next one's.
    """

    kv_heads: int
    group: int
    width: int
    columns: int
    between_heads: int
    first_key: int
    first_value: int


def _side_by_side(x: Array, heads: int) -> HeadLayout:
    """Return the layout of rows with all queries, then all keys, then all values."""
    third = x.shape[1] // 3
    width = third // heads
    return HeadLayout(
        heads, 1, width, x.shape[1], between_heads=width, first_key=third, first_value=2 * third
    )


def _grouped(x: Array) -> HeadLayout:
    """Return the layout of (rows, kv_heads, group + 2, width)."""
    _, kv_heads, members, width = x.shape
    group = members - 2
    between = members * width
    return HeadLayout(
        kv_heads,
        group,
        width,
        kv_heads * between,
        between,
        first_key=group * width,
        first_value=between - width,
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
        self._launch("attention", self.norms.shape[1], y, self.norms, self.x)
        return y

    def backward(self, dx: Array, dy: Array, y: Array) -> Array:
        along = namespace(dx).empty_like(self.norms)
        self._launch("attention_queries", self.norms.shape[1], dx, along, dy, y, self.norms, self.x)
        self._launch("attention_keys", self.layout.kv_heads, dx, dy, along, self.norms, self.x)
        return dx

    def _launch(self, name: str, heads: int, *arrays: Array) -> None:
        """Launch the narrowest kernel that holds a head, for `heads` heads of each sequence."""
        sequences, _, context = self.norms.shape
        width = next(size for size in WIDTHS if self.layout.width <= size)
        block = max(128, width)
        positions_of_block = block * ELEMENTS_OF_LANE // width
        blocks = sequences * heads * -(-context // positions_of_block)
        sizes = _ints(sequences, context, *self.layout, min(self.window or context, context))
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
def attention_into(y: Array, norms: Array, x: Array, heads: int, spans: Array | None) -> Array:  # noqa: D103
    layout = _side_by_side(x, int(heads))
    if layout.width > WIDTHS[-1]:
        return rows.attention_into(y, norms, _in_f32(x), heads, spans)
    return _AttentionKernels(norms, x, layout, spans).forward(y)


@f32_kernel
def attention_backward_into(  # noqa: D103
    dx: Array, dy: Array, y: Array, norms: Array, x: Array, heads: int, spans: Array | None
) -> Array:
    layout = _side_by_side(x, int(heads))
    if layout.width > WIDTHS[-1]:
        return rows.attention_backward_into(
            dx, _in_f32(dy), _in_f32(y), norms, _in_f32(x), heads, spans
        )
    return _AttentionKernels(norms, x, layout, spans).backward(dx, dy, y)


@f32_kernel
def gqa_into(  # noqa: D103
    y: Array, norms: Array, x: Array, spans: Array | None, window: int, cap: float
) -> Array:
    if x.shape[3] > WIDTHS[-1]:
        return gated.gqa_into(y, norms, _in_f32(x), spans, window, cap)
    return _AttentionKernels(norms, x, _grouped(x), spans, window, cap).forward(y)


@f32_kernel
def gqa_backward_into(  # noqa: D103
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
def spans_into(spans: Array, target: Array) -> Array:  # noqa: D103
    windows, context = target.shape
    launch(
        spans,
        "llama.cu",
        "spans",
        windows * -(-context // WARP) * WARP,
        spans,
        target,
        windows,
        context,
        END,
    )
    return spans


@kernel
def count_targets_into(count: Array, target: Array) -> Array:  # noqa: D103
    launch(count, "llama.cu", "count_targets", THREADS, count, target, target.size)
    return count


@f32_kernel
def gate_into(y: Array, x: Array, gelu: bool) -> Array:  # noqa: D103
    factors = _floats(*gated.GELU if gelu else gated.SILU)
    launch_rows(y, "llama.cu", typed("gate", y), *y.shape, y, x, *y.shape, *factors)
    return y


@f32_kernel
def gate_backward_into(dx: Array, dy: Array, x: Array, gelu: bool) -> Array:  # noqa: D103
    factors = _floats(*gated.GELU if gelu else gated.SILU)
    launch_rows(
        dx, "llama.cu", typed("gate_backward", dx), *dy.shape, dx, dy, x, *dy.shape, *factors
    )
    return dx


def _heads(x: Array) -> tuple[Any, ...]:
    """Return the arguments for which HEADS stands in llama.cu."""
    return len(x), *_ints(*x.shape[1:])


def _warp_a_head(x: Array) -> int:
    return WARP * (x.size // x.shape[3])


@f32_kernel
def rotate_into(  # noqa: D103
    y: Array, x: Array, cos: Array, sin: Array, spans: Array | None, scale: float, back: bool
) -> Array:
    _, kv_heads, members, width = x.shape
    angles, half = cos.shape
    arguments = (
        y,
        x,
        cos,
        sin,
        or_null(spans),
        *_heads(x),
        angles,
        np.int32(half),
        np.float32(scale),
        np.bool_(back),
    )
    launch_rows(
        y, "llama.cu", typed("rotate", y), len(x), kv_heads * members * (width - half), *arguments
    )
    return y


@f32_kernel
def head_norm_into(  # noqa: D103
    y: Array, inverse: Array, x: Array, query: Array, key: Array, offset: float, epsilon: float
) -> Array:
    launch(
        y,
        "llama.cu",
        typed("head_norm", y),
        _warp_a_head(x),
        y,
        inverse,
        x,
        query,
        key,
        *_heads(x),
        *_floats(offset, epsilon),
    )
    return y


@f32_kernel
def head_norm_backward_into(  # noqa: D103
    dx: Array, dy: Array, x: Array, inverse: Array, query: Array, key: Array, offset: float
) -> Array:
    arguments = dx, dy, x, inverse, query, key, *_heads(x), np.float32(offset)
    launch(dx, "llama.cu", typed("head_norm_backward", dx), _warp_a_head(x), *arguments)
    return dx


@f32_kernel
def head_norm_gradients_into(  # noqa: D103
    dquery: Array, dkey: Array, dy: Array, x: Array, inverse: Array
) -> None:
    count = -(-len(x) // ROWS_OF_PART) * x.shape[1]
    width = x.shape[3]
    of_query, of_key = namespace(x).empty((2, count, width), np.float32)
    arguments = of_query, of_key, dy, x, inverse, *_heads(x), ROWS_OF_PART
    launch(x, "llama.cu", typed("head_norm_gradients", x), count * -(-width // 4), *arguments)
    column_sums_into(dquery, of_query)
    column_sums_into(dkey, of_key)


@f32_kernel
def scale_into(y: Array, x: Array, factor: float) -> Array:  # noqa: D103
    launch(y, "llama.cu", typed("scale", y), _pieces(x), y, x, x.size, np.float32(factor))
    return y


@f32_kernel
def soft_cap_into(y: Array, tanh: Array, x: Array, cap: float) -> Array:  # noqa: D103
    launch(y, "llama.cu", typed("soft_cap", y), _pieces(x), y, tanh, x, x.size, np.float32(cap))
    return y


@f32_kernel
def soft_cap_backward_into(dx: Array, dy: Array, tanh: Array) -> Array:  # noqa: D103
    launch(dx, "llama.cu", typed("soft_cap_backward", dx), _pieces(dy), dx, dy, tanh, dy.size)
    return dx
