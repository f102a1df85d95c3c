"""The ABI of the MPI library that mpi4py has loaded, for kernels built without mpi.h.

A handle is an int in MPICH's ABI, which Intel MPI, Cray MPICH and MVAPICH share. It is a pointer in
Open MPI's ABI and in the standard ABI of MPI 5. The kernels need to know nothing else about a
library, since mpi4py gives them the handles' values.
"""

from __future__ import annotations

import ctypes
import functools
import os
from typing import Any

NAMES = ("MPI_Isend", "MPI_Irecv", "MPI_Test")


def handle_bytes(MPI: Any) -> int:
    """Return the size of a handle."""
    return int(MPI._sizeof(MPI.Comm))


@functools.cache
def functions(MPI: Any) -> list[int] | None:
    """Return the addresses of the functions of NAMES; None if the library's ABI is unknown."""
    sizes = {MPI._sizeof(kind) for kind in (MPI.Comm, MPI.Request, MPI.Datatype)}
    if sizes not in ({4}, {8}):
        return None
    found = [_function(MPI, name) for name in NAMES]
    if None in found:
        return None
    return [ctypes.cast(function, ctypes.c_void_p).value or 0 for function in found]


def says_cuda_aware(MPI: Any) -> bool:
    """Return whether the library says that it takes the addresses of NVIDIA's GPUs."""
    if "CRAY MPICH" in MPI.Get_library_version().upper():  # it does not start if this is untrue
        return os.environ.get("MPICH_GPU_SUPPORT_ENABLED") == "1"
    query = _function(MPI, "MPIX_Query_cuda_support")  # of Open MPI, MPICH and MVAPICH
    return query is not None and query() == 1


def _function(MPI: Any, name: str) -> Any:
    """Return a function of the library; None if it has none of this name."""
    # As the dynamic linker does for mpi4py: a profiler or a host program comes first, then the
    # module's own libraries.
    scopes = ctypes.CDLL(None), ctypes.CDLL(MPI.__file__)
    return next((getattr(scope, name) for scope in scopes if hasattr(scope, name)), None)
