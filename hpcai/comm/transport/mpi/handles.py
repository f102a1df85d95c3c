"""MPI objects that programs pass to hpcai: foreign communicators, and mpi4py's operations."""

from __future__ import annotations

import ctypes
from typing import Any

import numpy as np

from hpcai.comm.transport.mpi import library
from hpcai.errors import LaunchError, UsageError

EXPECTED = (
    "a communicator of mpi4py or petsc4py, a Fortran handle (int) or a C handle (ctypes.c_void_p)"
)

OPERATIONS = {
    name.upper(): name
    for name in ("sum", "prod", "max", "min", "band", "bor", "bxor", "land", "lor", "lxor")
}
"""hpcai's name for each of mpi4py's operations."""

LOGICAL_OPERATIONS = {"LOR": "max", "LAND": "min"}
"""The names that replace those for arrays of bool."""


def operation(op: Any, x: Any) -> str | None:
    """Return hpcai's name of an mpi4py operation on `x`; None for any other `op`."""
    MPI = library.imported()
    if MPI is None or not isinstance(op, MPI.Op):
        return None
    names = OPERATIONS
    if getattr(x, "dtype", None) == np.dtype(bool):
        names = OPERATIONS | LOGICAL_OPERATIONS
    return next((name for constant, name in names.items() if op == getattr(MPI, constant)), None)


def is_communicator(value: Any) -> bool:
    """Return whether the value has the type of an MPI communicator or handle; MPI need not run."""
    if isinstance(value, np.ndarray):  # f2py passes a scalar as an array without dimensions
        return value.ndim == 0 and value.dtype.kind == "i"
    if isinstance(value, bool):
        return False
    if isinstance(value, (int, np.integer, ctypes.c_int, ctypes.c_void_p)):
        return True
    MPI = library.imported()
    return hasattr(value, "tompi4py") or (MPI is not None and isinstance(value, MPI.Comm))


def intracommunicator(value: Any) -> Any:
    """Return the mpi4py communicator for a value that `is_communicator`.

    Raises: UsageError for MPI_COMM_NULL, an invalid handle or an intercommunicator; LaunchError
        after MPI_Finalize.
    """
    MPI = library.load()
    if MPI.Is_finalized():
        raise LaunchError(library.FINALIZED)
    try:
        comm = _to_mpi4py(MPI, value)
        if comm == MPI.COMM_NULL:
            raise UsageError(
                "expected a communicator of which this rank is a member, got MPI_COMM_NULL: it "
                "was freed, or a split left this rank out. Only the members call hpcai"
            )
        if comm.Is_inter():
            raise UsageError(
                "expected an intracommunicator, got an intercommunicator; pass comm.Merge() for "
                "both its groups"
            )
    except (MPI.Exception, OverflowError):
        raise UsageError(
            f"expected {EXPECTED}, got {value!r}, which is not a communicator in {library.name()}; "
            "for a C handle in an int, pass ctypes.c_void_p(handle)"
        ) from None
    return comm


def _to_mpi4py(MPI: Any, value: Any) -> Any:
    """Return the mpi4py communicator for an object of mpi4py or petsc4py, or for a handle.

    A ctypes.c_void_p is a C handle. Any integer is a Fortran handle, which MPI_Comm_f2c converts.
    """
    if isinstance(value, MPI.Comm):
        return value
    if hasattr(value, "tompi4py"):
        return value.tompi4py()
    if isinstance(value, ctypes.c_void_p):
        return MPI.Comm.fromhandle(value.value or 0)  # the value of a null pointer is None
    fortran_handle = value.value if isinstance(value, ctypes.c_int) else int(value)
    # A Fortran handle is a signed 32-bit integer. MPICH's may have the top bit set, so a program
    # that has read one as unsigned passes a value that is too large by 2**32.
    if 1 << 31 <= fortran_handle < 1 << 32:
        fortran_handle -= 1 << 32
    return MPI.Comm.f2py(fortran_handle)
