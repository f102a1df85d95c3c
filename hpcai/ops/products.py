"""Matmul (numpy's BLAS, or hpcai's kernel for f32), orthonormalization, and an MLP's other ops.

This module uses no Numba, so a process that only predicts with such a model saves the second that
importing Numba takes.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Iterator, Sequence
from contextvars import ContextVar

import numpy as np

from hpcai.common.xp import Array
from hpcai.ops import blas, native, threads
from hpcai.ops.reference import layers
from hpcai.ops.signature import takes

HAS_KERNEL = native.lanes().startswith("AVX")
"""Whether f32 products use hpcai's kernel, where it has as many threads as BLAS.

The kernel and BLAS round differently. So processor, shape and threads decide, never a timing, which
could differ between ranks and after resuming.
"""

ROWS = 8
COLUMNS = 32
"""The smallest result that the kernel computes faster (bench/results/products.md)."""

MAX_RIGHT = math.inf if native.lanes() == "AVX-512" else 1 << 16
"""The elements of the largest right factor with which the kernel is faster."""


_AVOIDS_BLAS_THREADS = ContextVar("avoids_blas_threads", default=True)
"""Whether several threads prefer the kernel for more shapes: BLAS's would spin on their cores."""


@contextlib.contextmanager
def chosen_as_on_one_thread() -> Iterator[None]:
    """Within this context, choose between the kernel and BLAS as a single thread would."""
    token = _AVOIDS_BLAS_THREADS.set(False)
    try:
        yield
    finally:
        _AVOIDS_BLAS_THREADS.reset(token)


@takes(out="R m n", a="S m k", b="S k n", bias="R n", writes="out", strided="a b")
def matmul_into(
    out: Array, a: Array, b: Array, bias: Array | None = None, add: bool = False
) -> Array:
    """out = a b + bias, the bias added to each row; a and b may be transposed views. Returns out.

    With `add`, out += a b + bias.
    On a GPU the factors may be f16 or bf16. Sums are then in f32, and out is f32 or of the factors'
    dtype.
    Cost: 2 m n k operations.
    """
    is_faster = out.shape[0] >= ROWS and out.shape[1] >= COLUMNS and b.size <= MAX_RIGHT
    if threads.team.threads > 1 and _AVOIDS_BLAS_THREADS.get():
        is_faster = out.shape[0] >= ROWS
    has_cores = blas.threads is not None and blas.threads <= threads.team.threads
    if HAS_KERNEL and has_cores and out.dtype == native.F32 and is_faster:
        native.kernels().product(out, a, b, bias, add)
        return out
    if add:
        out += a @ b
    else:
        np.matmul(a, b, out=out)
    return out if bias is None else add_bias_into(out, bias)


@takes(p="f32 n columns", writes="p", where={"columns": "at least one column"})
def orthonormalize_into(p: Array, lengths: Sequence[int]) -> Array:
    """Orthonormalize the columns of each matrix, by Cholesky QR in f64, twice. Returns p.

    Columns beyond a matrix's rank become zero, and those of a non-finite matrix become NaN.

    Args:
        p: the matrices, stacked vertically.
        lengths: their numbers of rows, whose sum is n.
    Raises: ValueError if the lengths do not fit.
    """
    return layers.orthonormalize_into(p, lengths)


@takes(y="T b k", bias="T k", writes="y")
def add_bias_into(y: Array, bias: Array) -> Array:
    """y += bias, row by row. Returns y."""
    return np.add(y, bias, out=y)


@takes(out="S *", a="S *", b="S *", writes="out", same="out a b")
def add_into(out: Array, a: Array, b: Array) -> Array:
    """out = a + b; out may be a or b. Returns out."""
    if threads.team.threads > 1 and out.dtype == native.F32:
        terms = [native.address(a), native.address(b)]
        native.fold_ranks_into([native.address(out)], terms, out.dtype, "sum", 0, out.size)
        return out
    return np.add(a, b, out=out)


@takes(out="S *", x="S *", writes="out", same="out x")
def relu_into(out: Array, x: Array) -> Array:
    """out = max(x, 0); NaN stays NaN. out may be x. Returns out."""
    if native.has_f32_kernel(x):
        native.kernels().relu(native.address(out), native.address(x), x.size)
        return out
    return x.clip(0, np.inf, out=out)  # a quarter of the time of np.maximum


@takes(dy="S b k", y="S b k", target="f32|f64 b k", writes="dy", where={"k": "at least one column"})
def mean_squared_error_into(dy: Array, y: Array, target: Array, scale: float) -> tuple[float, int]:
    """dy = scale * the gradient of each row's mean squared error. Returns (their sum, 0)."""
    factor = 2 / y.shape[1] * scale
    if native.is_native() and y.nbytes >= threads.SHORTEST_SHARED:
        total = native.kernels().fused.squared_errors(dy, y, target, factor)
        if total is not NotImplemented:
            return total / y.shape[1], 0
    difference = np.subtract(y, target, dtype=np.float64)
    np.multiply(difference, factor, out=dy, casting="same_kind")
    return float(np.square(difference, out=difference).sum()) / y.shape[1], 0
