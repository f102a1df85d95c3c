"""The team of threads on which kernels run (kernels/cpu/base/parallel.hpp).

Idle threads of OpenMP spin for milliseconds, and a second pool would fight them for the cores. So
kernels borrow the threads of PyTorch, or of a BLAS with OpenMP, once the program has started them.
Otherwise they have their own.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import sys
import threading
from typing import NamedTuple

from hpcai.common.text import counted

OPENMP_FUNCTIONS = (
    "GOMP_parallel",
    "omp_get_thread_num",
    "omp_get_num_threads",
    "omp_get_max_threads",
    "omp_pause_resource_all",
)
"""Intel's and LLVM's runtimes have GNU's names too."""

SHORTEST_SHARED = 128 << 10
"""The bytes of the shortest array that threads share."""


class Team(NamedTuple):
    """How many threads kernels take, and the addresses of OPENMP_FUNCTIONS if they are borrowed."""

    threads: int = 1
    openmp: tuple[int, ...] = ()

    def __str__(self) -> str:
        return counted(self.threads, "thread") + (" of OpenMP" if self.openmp else "")


team = Team()

blas_openmp: str | None = None
"""The path of the OpenMP runtime of numpy's BLAS, if it has one."""

cpus: frozenset[int] = frozenset()
"""The rank's processors if OpenMP has bound the main thread to fewer; else none."""

follows_torch = True
"""Whether kernels take PyTorch's threads, and no more than it has, once it is loaded."""

_importing_process = os.getpid()


def limit(count: int) -> None:
    """Let kernels take up to `count` threads."""
    is_forked = os.getpid() != _importing_process  # then OpenMP may wait for its parent's threads
    use(Team(count, () if count == 1 or is_forked else _find_openmp()))


def follow_torch(computes_with_torch: bool) -> None:
    """Say whether the program now computes with PyTorch."""
    global follows_torch
    if computes_with_torch != follows_torch:
        follows_torch = computes_with_torch
        limit(team.threads)


def use(chosen: Team) -> None:
    """Hand a team to the kernels, if they are built."""
    global team
    with contextlib.suppress(ImportError):
        from hpcai._native import use_team  # not by native.py, whose imports lead back here

        team = chosen
        missing = [0] * (len(OPENMP_FUNCTIONS) - len(team.openmp))
        use_team(team.threads, [*team.openmp, *missing], threading.main_thread().ident, list(cpus))


def in_use() -> int:
    """Return the threads on which the program computes: PyTorch's, or those of the kernels."""
    if follows_torch and "torch._C" in sys.modules:
        return int(sys.modules["torch"].get_num_threads())
    return team.threads


def use_all_cpus() -> None:
    """Let a new thread run on all of the rank's processors, and not only on the main thread's."""
    if cpus:
        with contextlib.suppress(OSError):  # the job has lost them since
            os.sched_setaffinity(0, cpus)


def torch_library() -> ctypes.CDLL | None:
    """Return PyTorch's library, in which a name is searched in its dependencies too."""
    path = getattr(sys.modules.get("torch._C"), "__file__", None)
    return None if path is None else ctypes.CDLL(path)


def address(library: ctypes.CDLL, name: str) -> int:
    """Return the address of a function of the library or its dependencies; 0 without it."""
    return ctypes.cast(getattr(library, name, 0), ctypes.c_void_p).value or 0


def _find_openmp() -> tuple[int, ...]:
    library = torch_library() if follows_torch else None
    if library is None and blas_openmp is not None:
        library = ctypes.CDLL(blas_openmp)
    if library is None:
        return ()
    addresses = tuple(address(library, name) for name in OPENMP_FUNCTIONS)
    return addresses if all(addresses) else ()


def _forget_team() -> None:
    """In a forked child, where the kernels have done so too."""
    global team
    team = Team()


os.register_at_fork(after_in_child=_forget_team)
