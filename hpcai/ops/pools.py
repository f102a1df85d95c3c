"""Fits the thread pools of BLAS, OpenMP and PyTorch to a rank's share of the cores.

The process belongs to the program. So a count changes only if the library has chosen it by itself:
a thread for each processor that it sees, or too few because of the launch.
"""

from __future__ import annotations

import ctypes
import os
import sys
from collections.abc import Callable
from typing import Any, NamedTuple

from hpcai.core import importing
from hpcai.core.text import counted
from hpcai.ops import blas, threads

BINDING_VARIABLES = ("OMP_PROC_BIND", "OMP_PLACES", "GOMP_CPU_AFFINITY", "KMP_AFFINITY")
"""With these, OpenMP binds the main thread to its first place, which new threads inherit."""

SEEN_BY_MKL = (
    "MPI_LOCALNRANKS",
    "OMPI_COMM_WORLD_LOCAL_SIZE",
    "I_MPI_NUMBER_OF_MPI_PROCESSES_PER_NODE",
)
"""Variables of launchers under which MKL, and with it PyTorch, chooses one thread."""

MOST_BLAS_THREADS = 64
"""The OpenBLAS of numpy's wheels takes no more threads."""


class Share(NamedTuple):
    """A rank's share of the cores.

    Attributes:
        threads: the threads that each library should have.
        cpus, cores: the numbers of logical processors and physical cores that libraries see.
        notify: gets the notice about a count that is raised.
    """

    threads: int
    cpus: int
    cores: int
    notify: Callable[[str], object] = lambda text: None

    def is_default_above(self, count: int) -> bool:
        """Return whether a count exceeds the share, and is one that libraries choose."""
        return count > self.threads and min(self.cores, MOST_BLAS_THREADS) <= count <= self.cpus


def asked_threads() -> int:
    """Return the threads of OMP_NUM_THREADS, or 0."""
    outermost = os.environ.get("OMP_NUM_THREADS", "").partition(",")[0].strip()
    return int(outermost) if outermost.isdecimal() else 0


def bound_cpus() -> frozenset[int]:
    """Return the processors of OpenMP's places; none unless a loaded runtime binds its threads."""
    if not any(map(os.environ.get, BINDING_VARIABLES)):
        return frozenset()
    runtimes = blas.libraries().select(user_api="openmp").lib_controllers
    return frozenset[int]().union(*(_places_of(runtime.dynlib) for runtime in runtimes))


def _places_of(openmp: ctypes.CDLL) -> set[int]:
    cpus = set[int]()
    for place in range(openmp.omp_get_num_places() if hasattr(openmp, "omp_get_num_places") else 0):
        ids = (ctypes.c_int * openmp.omp_get_place_num_procs(place))()
        openmp.omp_get_place_proc_ids(place, ids)
        cpus.update(ids)
    return cpus


def default_threads(count: int) -> None:
    """As `fit`, for a process that may run on all processors of its present binding."""
    cpus = len(os.sched_getaffinity(0))
    fit(Share(count, cpus, cpus))


def fit(share: Share) -> None:
    """Set the threads of the kernels, of all loaded libraries, and of PyTorch once it is loaded."""
    import numpy  # noqa: F401 (loads BLAS)

    threads.cpus = bound_cpus()
    torch = _torch_library()
    loaded = blas.libraries().lib_controllers
    runtimes = [pool for pool in loaded if pool.user_api == "openmp"]
    for pool in loaded:
        if pool not in runtimes:
            is_bound = any(_is_loaded_after(pool.dynlib, openmp.dynlib) for openmp in runtimes)
            _fit_pool(pool, share, saw_one_place=bool(threads.cpus) and is_bound)
        elif not _is_openmp_of(torch, pool.dynlib):
            _fit_pool(pool, share, saw_one_place=False)
    if torch is None:
        importing.after_import("torch", lambda: _fit_torch(share))
    else:
        _fit_torch(share)

    count = share.threads
    pools = blas.pools()
    blas.threads = max((pool["num_threads"] for pool in pools), default=count)
    if not asked_threads() and any(_has_variable(pool["internal_api"]) for pool in pools):
        count = min(count, blas.threads)
    blas.limit_kernels(count)


def _has_variable(library: str) -> bool:
    """Return whether a variable sets the threads of "openblas", "mkl" or "blis"."""
    return bool(asked_threads() or os.environ.get(f"{library.upper()}_NUM_THREADS"))


def _fit_pool(pool: Any, share: Share, saw_one_place: bool) -> None:
    count = pool.num_threads
    if count is None or _has_variable(pool.internal_api):
        return
    own_cpus = os.sched_getaffinity(0)
    if share.is_default_above(count):
        pool.set_num_threads(share.threads)
    elif count == 1 < share.threads and pool.internal_api == "mkl" and _is_mkl_launched():
        pool.set_num_threads(share.threads)
        share.notify(_raised("MKL", share.threads, "under a launcher"))
    elif saw_one_place and count == len(own_cpus) < share.threads:
        threads.use_all_cpus()  # for the threads that BLAS starts now
        pool.set_num_threads(share.threads)
        os.sched_setaffinity(0, own_cpus)
        share.notify(_raised("BLAS", share.threads, "where OpenMP has bound the main thread"))


class _LinkMap(ctypes.Structure):
    """An entry of the loader's list of libraries (link.h), to which a library's handle points."""

    _fields_ = [(name, ctypes.c_void_p) for name in ("address", "name", "dynamic", "next")]


def _is_loaded_after(library: ctypes.CDLL, earlier: ctypes.CDLL) -> bool:
    entry = earlier._handle
    while entry and entry != library._handle:
        entry = _LinkMap.from_address(entry).next
    return bool(entry)


def _is_mkl_launched() -> bool:
    return any(name in os.environ for name in SEEN_BY_MKL)


def _raised(library: str, count: int, where: str) -> str:
    return (
        f"{library} takes one core {where}; it now has {counted(count, 'thread')}, this rank's "
        "share. To choose another number, set OMP_NUM_THREADS"
    )


def _torch_library() -> ctypes.CDLL | None:
    """Return PyTorch's library, in which a name is searched in its dependencies too."""
    path = getattr(sys.modules.get("torch._C"), "__file__", None)
    return None if path is None else ctypes.CDLL(path)


def _is_openmp_of(library: ctypes.CDLL | None, openmp: ctypes.CDLL) -> bool:
    name = "omp_get_max_threads"
    return library is not None and threads.address(library, name) == threads.address(openmp, name)


def _fit_torch(share: Share) -> None:
    library = _torch_library()
    if library is None:
        return
    threads.cpus = bound_cpus()
    threads.limit(threads.team.threads)  # which finds PyTorch's OpenMP
    has_mkl = hasattr(library, "MKL_Set_Num_Threads_Local")
    if asked_threads() or (has_mkl and (_has_variable("mkl") or _has_own_count(library))):
        return
    torch = sys.modules["torch"]
    count = torch.get_num_threads()
    # An OpenMP that is loaded after another one has bound the main thread has only that place.
    most = min(share.threads, len(_places_of(library)) or share.threads)
    if share.is_default_above(count):
        torch.set_num_threads(share.threads)
    elif count == 1 < most and has_mkl and _is_mkl_launched():
        torch.set_num_threads(most)
        os.register_at_fork(after_in_child=lambda: _undo_in_child(torch, most))
        share.notify(_raised("PyTorch", most, "under a launcher"))


def _undo_in_child(torch: Any, raised_to: int) -> None:
    """Give a forked child one thread again, since GNU OpenMP would wait for its parent's."""
    if torch.get_num_threads() == raised_to:
        torch.set_num_threads(1)


def _has_own_count(library: ctypes.CDLL) -> bool:
    """Return whether the program has called torch.set_num_threads, which tells MKL too."""
    count = library.MKL_Set_Num_Threads_Local(0)
    library.MKL_Set_Num_Threads_Local(count)
    return bool(count)
