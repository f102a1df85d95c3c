"""Matrix multiplication by cuBLAS's gemmEx, which accumulates 16-bit operands in f32.

cupy.matmul cannot write f32 from 16-bit factors or add to its output, and it chooses TF32 for a
whole process.
"""

from __future__ import annotations

import ctypes
import functools
import itertools
import threading
from typing import Any

import numpy as np

from hpcai.common.integers import round_up
from hpcai.common.xp import DTYPES, Array, bfloat16, namespace
from hpcai.ops.blas import USE_TF32
from hpcai.ops.gpu.launches import cast_into, require_reachable

F32 = DTYPES["f32"]
F64 = DTYPES["f64"]

DATA_TYPES = {F32: 0, F64: 1, DTYPES["f16"]: 2, bfloat16: 14}
"""cudaDataType."""

# cublasComputeType_t. With 16-bit operands COMPUTE_32F uses tensor cores.
COMPUTE_32F = 68
COMPUTE_64F = 70
COMPUTE_32F_FAST_TF32 = 77

OP_N = 0
OP_T = 1
GEMM_DEFAULT = -1
MATH_DISALLOW_REDUCED_PRECISION_REDUCTION = 16

CUPY_COMPUTE_TYPE_TF32 = 7
"""What cupy's get_compute_type returns under CUPY_TF32=1."""

AMPERE = 80
"""The first compute capability with products of bf16 and TF32."""

ALIGNMENT = 16
"""Tensor cores need addresses, rows and their strides in multiples of so many bytes."""

MIN_ALIGNED_SIDE = 32
MIN_ALIGNED_WORK = 1 << 21
"""A matmul with a shorter side, or fewer multiplications, would not pay for aligned copies."""

MAX_SIZE = 2**31 - 1
"""gemmEx takes sizes and leading dimensions as int."""


class _Handle:
    """One thread's cuBLAS handle for one GPU.

    cupy's own handle is left alone, since its modes belong to the user's program.
    """

    def __init__(self, xp: Any, device: int):
        self.library = xp.cuda.cublas
        self.is_ampere = int(xp.cuda.Device(device).compute_capability) >= AMPERE
        self.address = self.library.create()
        # Kept only so that the handle is destroyed with this object.
        self.owner = xp.cuda.device.Handle(self.address, self.library.destroy)
        # Otherwise cuBLAS may add the parts of a long sum in the output's 16 bits.
        self.library.setMathMode(self.address, MATH_DISALLOW_REDUCED_PRECISION_REDUCTION)


class _Handles(threading.local):
    """A thread's handles by device.

    A handle has one stream, which cupy sets before each call, so threads cannot share it.
    """

    def __init__(self) -> None:
        self.by_device: dict[int, _Handle] = {}


_handles = _Handles()


def gemm(out: Any, a: Any, b: Any, alpha: float = 1.0, beta: float = 0.0) -> Array:
    """out = alpha a b + beta out, on the current GPU and stream.

    With beta = 0, out is not read. Returns out.

    Args:
        out: (m, n) with contiguous rows; of the operands' dtype, or f32 for 16-bit operands.
        a, b: (m, k) and (k, n), of one dtype. An operand is copied only if neither its rows nor
            its columns are contiguous.
    Raises: ValueError for a size that cuBLAS does not take.
    """
    m, k = a.shape
    n = b.shape[1]
    if not out.size:
        return out
    if k == 0:
        return _scale(out, beta)
    xp = namespace(out)
    device = xp.cuda.get_device_id()
    handle = _handles.by_device.get(device)
    if handle is None:
        handle = _handles.by_device[device] = _Handle(xp, device)
    dtype = a.dtype
    if not handle.is_ampere and dtype == bfloat16:
        return _gemm_in_f32(out, a, b, alpha, beta)
    compute_type = _compute_type(xp, handle, dtype)
    has_tensor_cores = a.itemsize == 2 or compute_type == COMPUTE_32F_FAST_TF32
    is_large = min(m, n, k) >= MIN_ALIGNED_SIDE and m * n * k >= MIN_ALIGNED_WORK
    if has_tensor_cores and is_large and not all(map(_is_aligned, (out, a, b))):
        return _gemm_in_aligned_parts(out, a, b, alpha, beta)
    a, a_operation, a_leading = _operand(a)
    b, b_operation, b_leading = _operand(b)
    out_leading = max(n, out.strides[0] // out.itemsize)  # a single row may have any stride
    if max(m, n, k, a_leading, b_leading, out_leading) > MAX_SIZE:
        raise ValueError(
            f"matmul: expected sizes and strides below 2**31 on a GPU, got {a.shape} times "
            f"{b.shape}; split them"
        )
    for x in (out, a, b):
        if x.data.device_id != device:
            require_reachable(xp, x, device)
    host_alpha, host_beta = _scalars(alpha, beta, compute_type)
    # cuBLAS is column-major, so it sees each array transposed and computes out^T = b^T a^T.
    operand_type = DATA_TYPES[dtype]
    handle.library.gemmEx(
        handle.address,
        b_operation, a_operation, n, m, k,
        ctypes.addressof(host_alpha),
        b.data.ptr, operand_type, b_leading,
        a.data.ptr, operand_type, a_leading,
        ctypes.addressof(host_beta),
        out.data.ptr, DATA_TYPES[out.dtype], out_leading,
        compute_type,
        GEMM_DEFAULT,
    )  # fmt: skip
    return out


def with_padded_rows(rows: int, columns: int, like: Array) -> Any:
    """Return an uninitialized matrix whose rows begin at multiples of ALIGNMENT."""
    padded_columns = round_up(columns, ALIGNMENT // like.itemsize)
    return namespace(like).empty((rows, padded_columns), like.dtype)[:, :columns]


def _is_aligned(x: Any) -> bool:
    """Return whether a matrix's address, its contiguous side and its stride fit tensor cores."""
    side = x.shape[1] if x.strides[1] == x.itemsize else x.shape[0]
    return (x.data.ptr | max(x.strides) | side * x.itemsize) % ALIGNMENT == 0


def _aligned(x: Any, copies: bool = True) -> Any:
    """Return a matrix itself if its address and its stride are aligned; else a padded copy."""
    if (x.data.ptr | max(x.strides)) % ALIGNMENT == 0 and x.itemsize in x.strides:
        return x
    if x.strides[0] < x.strides[1]:
        return _aligned(x.T, copies).T
    padded = with_padded_rows(x.shape[0], x.shape[1], x)
    if copies:
        padded[...] = x
    return padded


def _gemm_in_aligned_parts(out: Any, a: Any, b: Any, alpha: float, beta: float) -> Array:
    """Do `gemm` on aligned matrices. What an odd side leaves over is a small matmul of its own."""
    sums = _aligned(out, copies=beta != 0)
    a = _aligned(a)
    b = _aligned(b)
    unit = ALIGNMENT // a.itemsize

    def parts(length: int, is_contiguous: bool) -> list[slice]:
        cut = length - length % unit
        return [slice(cut), slice(cut, None)] if is_contiguous and cut < length else [slice(None)]

    a_has_rows, b_has_rows = (x.strides[1] == x.itemsize for x in (a, b))
    for rows, columns, terms in itertools.product(
        parts(a.shape[0], not a_has_rows),
        parts(b.shape[1], True),
        parts(a.shape[1], a_has_rows or not b_has_rows),
    ):
        old_weight = 1 if terms.start else beta
        gemm(sums[rows, columns], a[rows, terms], b[terms, columns], alpha, old_weight)
    if sums is not out:
        out[...] = sums
    return out


def _scale(out: Array, beta: float) -> Array:
    """out *= beta: the result for k = 0, whose empty operands have no address for cuBLAS."""
    if beta == 0:
        out.fill(0)
    elif beta != 1:
        out *= beta
    return out


def _operand(x: Any) -> tuple[Any, int, int]:
    """Return an operand (or a contiguous copy), its OP_N or OP_T, and its leading dimension."""
    rows, columns = x.shape
    row_stride, column_stride = x.strides
    itemsize = x.itemsize
    if (
        column_stride == itemsize
        and row_stride >= columns * itemsize
        and row_stride % itemsize == 0
    ):
        return x, OP_N, row_stride // itemsize
    if (
        row_stride == itemsize
        and column_stride >= rows * itemsize
        and column_stride % itemsize == 0
    ):
        return x, OP_T, column_stride // itemsize
    if x.flags.f_contiguous:  # a single column, whose stride is arbitrary
        return x, OP_T, rows
    return _contiguous(x), OP_N, columns


def _contiguous(x: Array) -> Array:
    return namespace(x).ascontiguousarray(x)


def _compute_type(xp: Any, handle: _Handle, dtype: np.dtype) -> int:
    """Return the cublasComputeType_t for operands of this dtype; TF32 only if it is asked for."""
    if dtype == F64:
        return COMPUTE_64F
    if dtype != F32 or not handle.is_ampere:
        return COMPUTE_32F
    if USE_TF32.get() or xp._core.get_compute_type(F32) == CUPY_COMPUTE_TYPE_TF32:
        return COMPUTE_32F_FAST_TF32
    return COMPUTE_32F


@functools.lru_cache(64)
def _scalars(alpha: float, beta: float, compute_type: int) -> tuple[Any, Any]:
    """Return alpha and beta in the host's memory, where cuBLAS reads them before it returns."""
    scalar = ctypes.c_double if compute_type == COMPUTE_64F else ctypes.c_float
    return scalar(alpha), scalar(beta)


def _gemm_in_f32(out: Array, a: Array, b: Array, alpha: float, beta: float) -> Array:
    """Multiply bf16 operands on a GPU that lacks bf16 matmul, by copies in f32."""
    if out.dtype == F32:
        return gemm(out, _to_f32(a), _to_f32(b), alpha, beta)
    xp = namespace(out)
    sums = _to_f32(_contiguous(out)) if beta else xp.empty(out.shape, F32)
    gemm(sums, _to_f32(a), _to_f32(b), alpha, beta)
    if out.flags.c_contiguous:
        return cast_into(out, sums)
    out[...] = cast_into(xp.empty(out.shape, out.dtype), sums)
    return out


def _to_f32(x: Array) -> Array:
    if x.flags.f_contiguous and not x.flags.c_contiguous:
        return _to_f32(x.T).T
    return cast_into(namespace(x).empty(x.shape, F32), _contiguous(x))
