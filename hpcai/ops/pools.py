"""Fits the thread pools of BLAS, OpenMP and PyTorch to a rank's share of the cores.

The process belongs to the program. So a count changes only if the library has chosen it by itself:
a thread for each processor that it sees, or too few because of the launch.
"""

from __future__ import annotations

import ctypes
import os
import sys
from collections.abc import Callable, Collection
from typing import Any, NamedTuple

from hpcai.common import importing
from hpcai.common.text import counted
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

SOFT_PAUSE = 1
"""OpenMP's omp_pause_soft: the team ends, and starts again when it is needed."""


class CoreShare(NamedTuple):
    """A rank's share of the cores.

    Attributes:
        threads: the threads that each library should have.
        defaults: the numbers of threads that a library may have chosen by itself.
        notify: gets the notice about a count that is raised.
    """

    threads: int
    defaults: Collection[int]
    notify: Callable[[str], object] = lambda text: None

    def is_default_above(self, count: int) -> bool:
        """Return whether a count exceeds the share, and is one that libraries choose."""
        is_capped = count == MOST_BLAS_THREADS < max(self.defaults)
        return count > self.threads and (count in self.defaults or is_capped)


def asked_threads(variable: str = "OMP_NUM_THREADS") -> int:
    """Return the threads that a variable asks for, or 0."""
    outermost = os.environ.get(variable, "").partition(",")[0].strip().removeprefix("+")
    return int(outermost) if outermost.isdecimal() else 0


def _binds_threads() -> bool:
    return any(map(os.environ.get, BINDING_VARIABLES))


def bound_cpus() -> frozenset[int]:
    """Return the processors of OpenMP's places; none unless a loaded runtime binds its threads."""
    if not _binds_threads():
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


def fit(share: CoreShare) -> None:
    """Set the threads of the kernels, of all loaded libraries, and of PyTorch once it is loaded."""
    import numpy  # noqa: F401 (loads BLAS)

    if _binds_threads():  # also for an OpenMP that is loaded later
        threads.cpus = bound_cpus() | os.sched_getaffinity(0)
    torch = threads.torch_library()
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
    if not asked_threads() and any(_asked_of(pool["internal_api"]) for pool in pools):
        count = min(count, blas.threads)
    blas.limit_kernels(count)


def _asked_of(library: str) -> int:
    """Return the threads that a variable sets for "openblas", "mkl", "blis" or "openmp", or 0."""
    return asked_threads(f"{library.upper()}_NUM_THREADS") or asked_threads()


def _fit_pool(pool: Any, share: CoreShare, saw_one_place: bool) -> None:
    count = pool.num_threads
    asked = _asked_of(pool.internal_api)
    own_cpus = os.sched_getaffinity(0)
    wanted = min(asked or share.threads, share.threads)
    if saw_one_place and count == len(own_cpus) < wanted:  # which also caps a variable
        threads.use_all_cpus()  # for the threads that BLAS starts now
        pool.set_num_threads(wanted)
        os.sched_setaffinity(0, own_cpus)
        if not asked:
            share.notify(_raised("BLAS", wanted, "where OpenMP has bound the main thread"))
    elif count is None or asked:
        return
    elif share.is_default_above(count):
        pool.set_num_threads(wanted)
    elif count == 1 < wanted and pool.internal_api == "mkl" and _is_mkl_launched():
        pool.set_num_threads(wanted)
        share.notify(_raised("MKL", wanted, "under a launcher"))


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
        f"{library} takes one core {where}; raised it to {counted(count, 'thread')}, one for each "
        "core of this rank. To choose another number, set OMP_NUM_THREADS"
    )


def _is_openmp_of(library: ctypes.CDLL | None, openmp: ctypes.CDLL) -> bool:
    name = "omp_get_max_threads"
    return library is not None and threads.address(library, name) == threads.address(openmp, name)


def _fit_torch(share: CoreShare) -> None:
    library = threads.torch_library()
    if library is None:
        return
    threads.limit(threads.team.threads)  # which finds PyTorch's OpenMP
    has_mkl = hasattr(library, "MKL_Set_Num_Threads_Local")
    if asked_threads() or (has_mkl and (_asked_of("mkl") or blas.torch_mkl_threads())):
        return
    torch = sys.modules["torch"]
    count = torch.get_num_threads()
    # An OpenMP that is loaded after another one has bound the main thread has only that place.
    most = min(share.threads, len(_places_of(library)) or share.threads)
    if share.is_default_above(count):
        torch.set_num_threads(share.threads)
    elif count == 1 < most and has_mkl and _is_mkl_launched():
        torch.set_num_threads(most)
        _protect_forks(torch, library, most)
        share.notify(_raised("PyTorch", most, "under a launcher"))


def _protect_forks(torch: Any, library: ctypes.CDLL, raised_to: int) -> None:
    """Keep forked workers as they were with one thread. GNU OpenMP would wait for the parent's."""

    def end_team() -> None:
        if torch.get_num_threads() == raised_to and hasattr(library, "omp_pause_resource_all"):
            library.omp_pause_resource_all(SOFT_PAUSE)

    def lower_count() -> None:
        if torch.get_num_threads() == raised_to:
            torch.set_num_threads(1)

    os.register_at_fork(before=end_team, after_in_child=lower_count)
