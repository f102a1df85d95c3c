"""The routines of cuSOLVER behind cupy's `cholesky` and `solve` of one matrix of float64, by numpy.

Matrices are column-major.
"""

from __future__ import annotations

from collections.abc import Callable

import numpy as np

from . import calls, cublas, machine
from .memory import array_at


def create() -> int:
    return 1


def destroy(handle: int) -> None:
    pass


def dpotrf_bufferSize(handle: int, uplo: int, n: int, A: int, lda: int) -> int:
    return 1


def dgetrf_bufferSize(handle: int, m: int, n: int, A: int, lda: int) -> int:
    return 1


def dpotrf(
    handle: int, uplo: int, n: int, A: int, lda: int, work: int, lwork: int, devInfo: int
) -> None:
    """Overwrite one triangle with its Cholesky factor.

    A matrix that is not positive definite gives NaN.
    """

    def factor() -> int:
        a = _matrix(A, n, n, lda)
        lower = a.T if uplo == cublas.CUBLAS_FILL_MODE_UPPER else a
        for j in range(n):
            lower[j:, j] -= lower[j:, :j] @ lower[j, :j]
            lower[j:, j] /= np.sqrt(lower[j, j])
        return _first(~(a.diagonal() > 0))

    _launch("potrf", factor, devInfo)


def dgetrf(
    handle: int, m: int, n: int, A: int, lda: int, work: int, devIpiv: int, devInfo: int
) -> None:
    """Overwrite a square matrix with its LU factors, with partial pivoting. Pivots count from 1."""

    def factor() -> int:
        a = _matrix(A, m, n, lda)
        pivots = array_at(devIpiv, np.int32, (n,))
        for j in range(n):
            pivot = j + int(np.abs(a[j:, j]).argmax())
            pivots[j] = pivot + 1
            a[[j, pivot]] = a[[pivot, j]]
            a[j + 1 :, j] /= a[j, j]
            a[j + 1 :, j + 1 :] -= np.outer(a[j + 1 :, j], a[j, j + 1 :])
        return _first(a.diagonal() == 0)

    _launch("getrf", factor, devInfo)


def dgetrs(
    handle: int,
    trans: int,
    n: int,
    nrhs: int,
    A: int,
    lda: int,
    devIpiv: int,
    B: int,
    ldb: int,
    devInfo: int,
) -> None:
    """Overwrite B with the solution, from the factors of `dgetrf`."""
    if trans != cublas.CUBLAS_OP_N:
        raise NotImplementedError(
            "the simulated cuSOLVER solves only with a matrix that is not transposed"
        )

    def solve() -> int:
        a = _matrix(A, n, n, lda)
        b = _matrix(B, n, nrhs, ldb)
        for j, pivot in enumerate(array_at(devIpiv, np.int32, (n,)) - 1):
            b[[j, pivot]] = b[[pivot, j]]
        for j in range(n):
            b[j] -= a[j, :j] @ b[:j]
        for j in reversed(range(n)):
            b[j] = (b[j] - a[j, j + 1 :] @ b[j + 1 :]) / a[j, j]
        return 0

    _launch("getrs", solve, devInfo)


def _matrix(address: int, rows: int, columns: int, lead: int) -> np.ndarray:
    return array_at(address, np.float64, (rows, columns), (1, lead))


def _first(is_bad: np.ndarray) -> int:
    """Return LAPACK's `info`: the place of the first bad element, from 1, or 0."""
    return int(is_bad.argmax()) + 1 if is_bad.any() else 0


def _launch(name: str, routine: Callable[[], int], info_at: int) -> None:
    def work() -> None:
        with np.errstate(all="ignore"):
            array_at(info_at, np.int32, (1,))[0] = routine()

    calls.note("kernel", f"cusolver_{name}")
    if not calls.dry:
        machine.launch_queue().give(work)
