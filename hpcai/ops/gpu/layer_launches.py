"""Launches of the CUDA kernels of layers; see launches.py.

The kernels compute in f32; dispatch.py sends f64 arrays to the references.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import Any

import numpy as np

from hpcai.common.integers import ceil_div
from hpcai.common.xp import Array, namespace
from hpcai.ops.gpu import cublas
from hpcai.ops.gpu.launches import NULL, THREADS, _pieces, kernel, launch, launch_rows, typed
from hpcai.ops.reference import rows

F32_ONLY: set[str] = set()
"""The operations whose kernel computes in f32, and so takes no f64."""

ROWS_OF_PART = 128
"""Rows in one partial sum of columns."""


def f32_kernel(function: Callable[..., Any]) -> Callable[..., Any]:
    """Register a function in KERNELS and F32_ONLY."""
    F32_ONLY.add(function.__name__)
    return kernel(function)


def or_null(x: Array | None) -> Any:
    """Return a kernel's argument for an optional array."""
    return NULL if x is None else x


def _floats(*values: float) -> tuple[np.float32, ...]:
    return tuple(map(np.float32, values))


# rows.cu

STRIP = 128
"""The columns that a block sums."""

ERRORS_OF_PART = 1 << 13
"""The squared errors that a block sums."""

MAX_PARTS = 1024
"""The maximum number of partial sums of a column."""


@kernel
def matmul_into(
    out: Array, a: Array, b: Array, bias: Array | None = None, add: bool = False
) -> Array:
    """Multiply by cuBLAS. The sums begin at the bias, so that a 16-bit result is rounded once."""
    if bias is None:
        return cublas.gemm(out, a, b, beta=float(add))
    if add:
        out += bias
    elif out.dtype == np.float64:
        out[...] = bias
    else:
        launch_rows(out, "rows.cu", typed("repeat_row", out), *out.shape, out, bias, *out.shape)
    return cublas.gemm(out, a, b, beta=1.0)


@f32_kernel
def add_into(out: Array, a: Array, b: Array) -> Array:
    launch(out, "rows.cu", typed("add", out), _pieces(out), out, a, b, out.size)
    return out


@f32_kernel
def relu_into(out: Array, x: Array) -> Array:
    launch(out, "rows.cu", typed("relu", x), _pieces(x), out, x, x.size)
    return out


@f32_kernel
def relu_backward_into(dx: Array, dy: Array, y: Array) -> Array:
    launch(dx, "rows.cu", typed("relu_backward", y), _pieces(y), dx, dy, y, y.size)
    return dx


@f32_kernel
def gelu_into(out: Array, x: Array) -> Array:
    launch(out, "rows.cu", typed("gelu", x), _pieces(x), out, x, x.size)
    return out


@f32_kernel
def gelu_backward_into(dx: Array, dy: Array, x: Array) -> Array:
    launch(dx, "rows.cu", typed("gelu_backward", x), _pieces(x), dx, dy, x, x.size)
    return dx


@f32_kernel
def bias_gelu_into(y: Array, slope: Array, bias: Array, by_tanh: bool) -> Array:
    launch_rows(y, "rows.cu", typed("bias_gelu", y), *y.shape, y, slope, bias, *y.shape, by_tanh)
    return y


@f32_kernel
def layer_norm_into(
    y: Array,
    mean: Array,
    inverse: Array,
    x: Array,
    weight: Array,
    bias: Array | None,
    epsilon: float = rows.EPSILON,
    offset: float = 0.0,
) -> Array:
    arguments = y, mean, inverse, x, weight, NULL if bias is None else bias, *y.shape
    scalars = np.float32(epsilon), np.float32(offset)
    launch_rows(y, "rows.cu", typed("layer_norm", y), *y.shape, *arguments, *scalars)
    return y


@f32_kernel
def layer_norm_backward_into(
    dx: Array,
    dy: Array,
    x: Array,
    mean: Array,
    inverse: Array,
    weight: Array,
    centred: bool,
    offset: float = 0.0,
) -> Array:
    arguments = dx, dy, x, mean, inverse, weight, *dx.shape, np.bool_(centred), np.float32(offset)
    launch_rows(dx, "rows.cu", typed("layer_norm_backward", x), *dx.shape, *arguments)
    return dx


def _logit_rows(x: Array) -> tuple[int, ...]:
    """Return the rows, the columns and the stride of logits, whose rows may be padded.

    Raises: ValueError for other strides.
    """
    if x.flags.c_contiguous:
        return *x.shape, x.shape[1]
    if x.strides[1] != x.itemsize or x.strides[0] < x.shape[1] * x.itemsize:
        raise ValueError(f"expected logits in contiguous rows, got the strides {x.strides}")
    return *x.shape, x.strides[0] // x.itemsize


@f32_kernel
def row_max_into(top: Array, x: Array) -> Array:
    launch_rows(x, "rows.cu", typed("row_max", x), *x.shape, top, x, *_logit_rows(x))
    return top


@f32_kernel
def exponentials_into(
    out: Array, sums: Array, picked: Array, x: Array, top: Array, labels: Array, first: int
) -> None:
    if _logit_rows(x) != _logit_rows(out):
        out[...] = x
        x = out
    arguments = out, sums, picked, x, top, labels, *_logit_rows(x), int(first)
    launch_rows(x, "rows.cu", typed("exponentials", x), *x.shape, *arguments)


@f32_kernel
def cross_entropy_backward_into(
    out: Array, sums: Array, labels: Array, first: int, scale: float
) -> Array:
    arguments = out, sums, labels, *_logit_rows(out), int(first), np.float32(scale)
    launch_rows(out, "rows.cu", typed("cross_entropy_backward", out), *out.shape, *arguments)
    return out


@f32_kernel
def softmax_cross_entropy_into(
    dlogits: Array, logits: Array, labels: Array, scale: float
) -> tuple[Array, Array]:
    return _cross_entropy(dlogits, logits, labels, NULL, scale)


@f32_kernel
def weighted_softmax_cross_entropy_into(
    dlogits: Array, logits: Array, labels: Array, weights: Array, scale: float
) -> tuple[Array, Array]:
    return _cross_entropy(dlogits, logits, labels, weights, scale)


def _cross_entropy(
    dlogits: Array, logits: Array, labels: Array, weights: Any, scale: float
) -> tuple[Array, Array]:
    """Write scale * the loss's gradient to dlogits; return (sum of losses, correct rows).

    Both are 0-d arrays on the device. `weights` has one for each class, or is NULL.
    """
    xp = namespace(logits)
    rows = len(logits)
    losses = xp.empty(rows, np.float64)
    is_correct = xp.empty(rows, np.int64)
    arguments = dlogits, logits, labels, weights, losses, is_correct, *logits.shape, float(scale)
    name = typed("softmax_cross_entropy", logits)
    launch_rows(logits, "rows.cu", name, *logits.shape, *arguments)
    return _totals("sum_losses", losses, is_correct)


@f32_kernel
def mean_squared_error_into(
    dy: Array, y: Array, target: Array, scale: float
) -> tuple[Array, Array]:
    """Launch the operation's kernel. Both results stay on the device."""
    xp = namespace(y)
    parts = ceil_div(y.size, ERRORS_OF_PART)
    losses = xp.empty(parts, np.float64)
    is_correct = xp.empty(parts, np.int64)
    arrays = dy, y, target, np.bool_(target.dtype == np.float64), losses, is_correct
    scalars = y.size, ERRORS_OF_PART, np.float32(2 / y.shape[1] * scale), 1 / y.shape[1]
    launch_rows(y, "rows.cu", typed("squared_errors", y), parts, ERRORS_OF_PART, *arrays, *scalars)
    return _totals("sum_losses", losses, is_correct)


@kernel
def cross_entropy_totals(sums: Array, picked: Array) -> tuple[Array, Array]:
    """Launch the operation's kernel. Both sums stay on the device."""
    return _totals("cross_entropy_totals", sums, picked)


def _totals(name: str, first: Array, second: Array) -> tuple[Array, Array]:
    """Reduce two values per row to the sum of the losses and the number of correct rows."""
    xp = namespace(first)
    total = xp.empty((), np.float64)
    correct = xp.empty((), np.int64)
    launch(first, "rows.cu", name, THREADS, total, correct, first, second, len(first))
    return total, correct


@f32_kernel
def column_sums_into(sums: Array, x: Array) -> Array:
    _sum_columns("column_sums", x, [sums], sums, x)
    return sums


@f32_kernel
def multiply_and_sum_into(x: Array, by: Array, sums: Array) -> Array:
    _sum_columns("multiply_and_sum", x, [sums], x, by, sums)
    return x


@f32_kernel
def layer_norm_gradients_into(
    dweight: Array, dbias: Array | None, dy: Array, x: Array, mean: Array, inverse: Array
) -> None:
    arrays = dweight, NULL if dbias is None else dbias, dy, x, mean, inverse
    _sum_columns("layer_norm_gradients", x, [dweight, dbias], *arrays)


def _sum_columns(name: str, x: Array, totals: list[Array | None], *arrays: Any) -> None:
    """Launch a kernel that writes `totals`, sums over the rows of x.

    arrays: the kernel's first arguments.
    """
    row_count, columns = x.shape
    if row_count == 0:
        for total in totals:
            if total is not None:
                total.fill(0)
        return
    rows_per_part = max(ROWS_OF_PART, ceil_div(row_count, MAX_PARTS))
    parts = ceil_div(row_count, rows_per_part)
    strips = ceil_div(columns, STRIP)
    partial_sums: Any = NULL
    finished_parts: Any = NULL
    if parts > 1:
        xp = namespace(x)
        partial_sums = xp.ndarray((len(totals), parts, columns), np.float32)
        finished_parts = _counters.of_stream(xp, strips)
    arguments = *arrays, row_count, columns, partial_sums, finished_parts, rows_per_part
    launch(x, "rows.cu", typed(name, x), THREADS * strips * parts, *arguments)


class _Counters(threading.local):
    """Counters that kernels leave at 0, which saves a memset for each launch.

    Streams may overlap, so each has its own.
    """

    def __init__(self) -> None:
        self.by_stream: dict[tuple[int, int], Any] = {}

    def of_stream(self, xp: Any, count: int) -> Any:
        """Return at least `count` counters, u32, for a kernel on the current stream."""
        device = xp.cuda.get_device_id()
        key = device, xp.cuda.get_current_stream(device).ptr
        counters = self.by_stream.get(key)
        if counters is None or counters.size < count:
            counters = self.by_stream[key] = xp.zeros(count, np.uint32)
        return counters


_counters = _Counters()


# sequence.cu

MAX_COUNTED_TOKENS = 1 << 16
"""The maximum number of tokens for the kernel sort_tokens, whose cost is quadratic."""


@kernel
def windows(content: Array, index: Array, context: int, phase: int = 0) -> tuple[Array, Array]:
    """Launch the kernel of data.source.windows."""
    xp = namespace(content)
    shape = (len(index), int(context))
    x = xp.empty(shape, np.int64)
    target = xp.empty(shape, np.int64)
    name = f"windows_u{8 * content.itemsize}"
    arguments = x, target, content, index, content.size, *shape, int(phase)
    launch(x, "sequence.cu", name, x.size, *arguments)
    return x, target


@f32_kernel
def embed_into(
    y: Array, tokens: Array, table: Array, first: int, positions: Array | None, spans: Array | None
) -> Array:
    """y[i] = table[tokens[i] - first], plus the row of `positions` for i, if given. Returns y.

    With `spans`, positions restart in each sequence of a packed window.
    """
    position_table: Any = NULL
    context = 1
    if positions is not None:
        position_table = positions
        context = len(positions)
    arrays = y, tokens, table, position_table
    sizes = *y.shape, int(first), len(table), context
    launch_rows(y, "sequence.cu", typed("embed", y), *y.shape, *arrays, *sizes, or_null(spans))
    return y


@f32_kernel
def embed_gradients_into(
    dtable: Array,
    dpositions: Array | None,
    dy: Array,
    tokens: Array,
    first: int,
    spans: Array | None,
) -> None:
    """Write the gradients of embed_into's table, whose row 0 is token `first`, and positions.

    The tokens are sorted, so that each row of the table can sum its rows of dy in a fixed order.
    """
    order, sorted_tokens = _sorted(tokens)
    entries, columns = dtable.shape
    starts = namespace(dy).empty(entries + 1, np.int64)  # of each entry's run of sorted tokens
    arguments = starts, sorted_tokens, tokens.size, int(first), entries
    launch(dy, "sequence.cu", "starts", entries + 1, *arguments)
    name = typed("embed_gradients", dy)
    launch_rows(
        dy, "sequence.cu", name, entries, columns, dtable, dy, order, starts, entries, columns
    )
    if dpositions is not None:
        name = typed("position_gradients", dy)
        shape = dpositions.shape
        launch_rows(
            dy, "sequence.cu", name, *shape, dpositions, dy, *shape, len(dy), or_null(spans)
        )


def _sorted(tokens: Array) -> tuple[Array, Array]:
    """Return the stable order of tokens, and the tokens in that order.

    cupy's sort takes several launches, and may wait.
    """
    xp = namespace(tokens)
    count = tokens.size
    if count > MAX_COUNTED_TOKENS:
        order = xp.argsort(tokens, kind="stable")
        return order, tokens[order]
    order = xp.empty(count, np.int64)
    sorted_tokens = xp.empty(count, np.int64)
    launch(
        tokens, "sequence.cu", "sort_tokens", count, order, sorted_tokens, tokens, count, block=64
    )
    return order, sorted_tokens


@f32_kernel
def dropout_into(y: Array, x: Array, key: int, first: int, rate: float) -> Array:
    drop_below = np.uint64(round(rate * 2**32))
    scale = np.float32(1 / (1 - rate))
    arguments = y, x, x.size, np.uint64(key), np.uint64(first), drop_below, scale
    launch(y, "sequence.cu", typed("dropout", x), _pieces(x), *arguments)
    return y
