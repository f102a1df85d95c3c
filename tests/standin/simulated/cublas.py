"""cuBLAS's general products, by numpy: this module takes the place of
cupy_backends.cuda.libs.cublas.

Matrices are in column-major order. As in cupy's wrapper, each call runs on cupy's current stream,
whatever `setStream` was given.
"""

from __future__ import annotations

import itertools
import sys
from typing import NamedTuple

import ml_dtypes
import numpy as np

from . import calls, machine, memory

CUBLAS_OP_N, CUBLAS_OP_T, CUBLAS_OP_C = range(3)
CUBLAS_FILL_MODE_LOWER, CUBLAS_FILL_MODE_UPPER = range(2)
CUBLAS_POINTER_MODE_HOST, CUBLAS_POINTER_MODE_DEVICE = range(2)
CUBLAS_DEFAULT_MATH, CUBLAS_TENSOR_OP_MATH, CUBLAS_PEDANTIC_MATH, CUBLAS_TF32_TENSOR_OP_MATH = (
    range(4)
)
CUBLAS_MATH_DISALLOW_REDUCED_PRECISION_REDUCTION = 16
CUBLAS_GEMM_DEFAULT = -1
CUBLAS_GEMM_DEFAULT_TENSOR_OP = 99
CUBLAS_COMPUTE_16F = 64
CUBLAS_COMPUTE_16F_PEDANTIC = 65
CUBLAS_COMPUTE_32F = 68
CUBLAS_COMPUTE_32F_PEDANTIC = 69
CUBLAS_COMPUTE_64F = 70
CUBLAS_COMPUTE_64F_PEDANTIC = 71
CUBLAS_COMPUTE_32F_FAST_16F = 74
CUBLAS_COMPUTE_32F_FAST_16BF = 75
CUBLAS_COMPUTE_32F_FAST_TF32 = 77

F32 = 0
F64 = 1
F16 = 2
C64 = 4
C128 = 5
BF16 = 14
DTYPES = {
    F32: np.float32,
    F64: np.float64,
    F16: np.float16,
    C64: np.complex64,
    C128: np.complex128,
    BF16: ml_dtypes.bfloat16,
}
"""By their numbers in cudaDataType."""

_IN_F32 = {(F16, F16), (BF16, BF16), (F16, F32), (BF16, F32), (F32, F32), (C64, C64)}
_IN_F64 = {(F64, F64), (C128, C128)}
SUPPORTED = {
    CUBLAS_COMPUTE_32F: _IN_F32,
    CUBLAS_COMPUTE_32F_PEDANTIC: _IN_F32,
    CUBLAS_COMPUTE_32F_FAST_TF32: {(F32, F32), (C64, C64)},
    CUBLAS_COMPUTE_64F: _IN_F64,
    CUBLAS_COMPUTE_64F_PEDANTIC: _IN_F64,
}
"""For each compute type, the pairs of the operands' type and the result's type."""

INVALID_VALUE = 7
NOT_SUPPORTED = 15
MAX_INT = (1 << 31) - 1

_handles = itertools.count(0x5000, 16)
_streams: dict[int, int] = {}
_math_modes: dict[int, int] = {}


class CUBLASError(RuntimeError):
    def __init__(self, status: int):
        self.status = status
        super().__init__(
            {
                INVALID_VALUE: "CUBLAS_STATUS_INVALID_VALUE",
                NOT_SUPPORTED: "CUBLAS_STATUS_NOT_SUPPORTED",
            }[status]
        )


def create() -> int:
    return next(_handles)


def destroy(handle: int) -> None:
    pass


def setStream(handle: int, stream: int) -> None:
    _streams[handle] = stream


def getStream(handle: int) -> int:
    return _streams.get(handle, 0)


def setMathMode(handle: int, mode: int) -> None:
    _math_modes[handle] = mode


def getMathMode(handle: int) -> int:
    return _math_modes.get(handle, CUBLAS_DEFAULT_MATH)


def getPointerMode(handle: int) -> int:
    return CUBLAS_POINTER_MODE_HOST


def setPointerMode(handle: int, mode: int) -> None:
    if mode != CUBLAS_POINTER_MODE_HOST:
        raise NotImplementedError("the simulated cuBLAS reads alpha and beta on the host")


class _Matrices(NamedTuple):
    """A batch of matrices, each of rows x columns after its operation. lead, stride: in elements.

    Without a stride, the address is that of an array with the address of each matrix.
    """

    address: int
    type: int
    rows: int
    columns: int
    lead: int
    stride: int | None
    operation: int = CUBLAS_OP_N

    def check(self) -> None:
        if max(self.rows, self.columns, self.lead) > MAX_INT:
            raise OverflowError("value too large to convert to int")
        stored_rows = self.rows if self.operation == CUBLAS_OP_N else self.columns
        is_known = self.operation in (CUBLAS_OP_N, CUBLAS_OP_T, CUBLAS_OP_C)
        if not is_known or min(self.rows, self.columns) < 0 or self.lead < max(1, stored_rows):
            raise CUBLASError(INVALID_VALUE)

    def strided_parts(self, count: int) -> list[_Matrices]:
        if self.stride is not None:
            return [self]
        addresses = memory.array_at(self.address, np.uint64, (count,))
        return [self._replace(address=int(address), stride=0) for address in addresses]

    def view(self, count: int) -> np.ndarray:
        steps = (
            (self.stride, 1, self.lead)
            if self.operation == CUBLAS_OP_N
            else (self.stride, self.lead, 1)
        )
        return memory.array_at(
            self.address, DTYPES[self.type], (count, self.rows, self.columns), steps
        )

    def values(self, count: int, dtype: type, compute: int) -> np.ndarray:
        values = self.view(count).astype(dtype)
        if compute == CUBLAS_COMPUTE_32F_FAST_TF32 and dtype is np.float32:
            # to 10 bits of mantissa
            rounded = ((values.view(np.uint32) + 0x1000) & 0xFFFFE000).view(np.float32)
            values = np.where(np.isfinite(values), rounded, values)
        return values.conj() if self.operation == CUBLAS_OP_C else values


def gemmEx(
    handle,
    transa,
    transb,
    m,
    n,
    k,
    alpha,
    A,
    Atype,
    lda,
    B,
    Btype,
    ldb,
    beta,
    C,
    Ctype,
    ldc,
    computeType,
    algo,
):
    a = _Matrices(A, Atype, m, k, lda, 0, transa)
    b = _Matrices(B, Btype, k, n, ldb, 0, transb)
    _multiply(handle, alpha, a, b, beta, _Matrices(C, Ctype, m, n, ldc, 0), 1, computeType)


def gemmStridedBatchedEx(
    handle, transa, transb, m, n, k, alpha, A, Atype, lda, strideA, B, Btype, ldb, strideB, beta, C, Ctype, ldc, strideC,
    batchCount, computeType, algo,
):  # fmt: skip
    a = _Matrices(A, Atype, m, k, lda, strideA, transa)
    b = _Matrices(B, Btype, k, n, ldb, strideB, transb)
    _multiply(
        handle, alpha, a, b, beta, _Matrices(C, Ctype, m, n, ldc, strideC), batchCount, computeType
    )


def dgemmBatched(handle, transa, transb, m, n, k, alpha, A, lda, B, ldb, beta, C, ldc, batchCount):
    a = _Matrices(A, F64, m, k, lda, None, transa)
    b = _Matrices(B, F64, k, n, ldb, None, transb)
    _multiply(handle, alpha, a, b, beta, _Matrices(C, F64, m, n, ldc, None), batchCount, F64)


def _multiply(
    handle: int,
    alpha_at: int,
    a: _Matrices,
    b: _Matrices,
    beta_at: int,
    c: _Matrices,
    count: int,
    compute: int,
) -> None:
    """Queue c = alpha a b + beta c. alpha and beta are read now, and c is not read if beta is 0."""
    if compute in (F32, F64, C64, C128):
        # cuBLAS still takes a data type in the place of a compute type
        compute = CUBLAS_COMPUTE_32F if compute in (F32, C64) else CUBLAS_COMPUTE_64F
    calls.note("gemm", f"a={a.type} b={b.type} c={c.type} compute={compute}")
    if machine.DRY:
        return
    for matrices in (a, b, c):
        matrices.check()
    if count < 0:
        raise CUBLASError(INVALID_VALUE)
    if a.type != b.type or (a.type, c.type) not in SUPPORTED.get(compute, ()):
        raise CUBLASError(NOT_SUPPORTED)
    if a.type == BF16 and int(sys.modules["cupy"].cuda.Device().compute_capability) < 80:
        raise CUBLASError(NOT_SUPPORTED)
    if any(matrices.address % np.dtype(DTYPES[matrices.type]).itemsize for matrices in (a, b, c)):
        raise CUBLASError(INVALID_VALUE)
    rounds_parts = (
        c.type in (F16, BF16)
        and not getMathMode(handle) & CUBLAS_MATH_DISALLOW_REDUCED_PRECISION_REDUCTION
    )
    dtype = np.float32 if c.type in (F16, BF16) else DTYPES[c.type]
    alpha, beta = (
        memory.host_bytes(at, np.dtype(dtype).itemsize).view(dtype)[0] for at in (alpha_at, beta_at)
    )

    def multiply(a: _Matrices, b: _Matrices, c: _Matrices, count: int) -> None:
        with np.errstate(all="ignore"):
            left = a.values(count, dtype, compute)
            right = b.values(count, dtype, compute)
            if rounds_parts:  # cuBLAS may split a sum, and keep its parts in the result's type
                halves = slice(a.columns // 2), slice(a.columns // 2, None)
                result = alpha * sum(
                    (left[..., k] @ right[:, k]).astype(DTYPES[c.type]).astype(dtype)
                    for k in halves
                )
            else:
                result = alpha * (left @ right)
            if beta != 0:
                result += beta * c.view(count).astype(dtype)
            c.view(count)[...] = result

    def work() -> None:
        for parts in zip(*(matrices.strided_parts(count) for matrices in (a, b, c)), strict=True):
            multiply(*parts, 1 if c.stride is None else count)

    if not calls.dry:
        machine.launch_queue().give(work)
