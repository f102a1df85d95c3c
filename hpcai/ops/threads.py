"""The team of threads on which kernels run (kernels/cpu/parallel.hpp).

Idle threads of OpenMP spin for milliseconds, and a second pool would fight them for the cores. So
kernels borrow the threads of PyTorch, or of a BLAS with OpenMP. Without these they have their own.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import sys
import threading
from typing import NamedTuple

from hpcai.core.text import counted

OPENMP_FUNCTIONS = ("GOMP_parallel", "omp_get_thread_num", "omp_get_num_threads")
"""Intel's and LLVM's runtimes have GNU's names too."""


class Team(NamedTuple):
    """How many threads kernels take, and the addresses of OPENMP_FUNCTIONS if they are borrowed."""

    threads: int = 1
    openmp: tuple[int, ...] = ()

    def __str__(self) -> str:
        return counted(self.threads, "thread") + (" of OpenMP" if self.openmp else "")


team = Team()

blas_openmp: str | None = None
"""The path of the OpenMP runtime of numpy's BLAS, if it has one."""

_computes_with_torch: bool | None = None
_importing_process = os.getpid()


def limit(count: int) -> None:
    """Let kernels take up to `count` threads."""
    is_forked = os.getpid() != _importing_process  # then OpenMP may wait for its parent's threads
    use(Team(count, () if count == 1 or is_forked else _find_openmp()))


def follow_torch(computes_with_torch: bool = True) -> None:
    """Say whether the program now computes with PyTorch. Until then it does if it has loaded it."""
    global _computes_with_torch
    computes_with_torch &= "torch._C" in sys.modules
    if computes_with_torch != _computes_with_torch:
        _computes_with_torch = computes_with_torch
        limit(team.threads)


def use(chosen: Team) -> None:
    """Hand a team to the kernels, if they are built."""
    global team
    with contextlib.suppress(ImportError):
        from hpcai._native import use_team  # not by native.py, whose imports lead back here

        team = chosen
        functions = team.openmp or [0] * len(OPENMP_FUNCTIONS)
        use_team(team.threads, functions, threading.main_thread().ident)


def _find_openmp() -> tuple[int, ...]:
    path = blas_openmp
    if _computes_with_torch is not False and "torch._C" in sys.modules:
        path = sys.modules["torch._C"].__file__
    if path is not None:
        with contextlib.suppress(AttributeError, OSError):
            library = ctypes.CDLL(path)  # a name is searched in its dependencies too
            pointers = [ctypes.cast(library[name], ctypes.c_void_p) for name in OPENMP_FUNCTIONS]
            return tuple(pointer.value or 0 for pointer in pointers)
    return ()


def _forget_team() -> None:
    """In a forked child, where the kernels have done so too."""
    global team
    team = Team()


os.register_at_fork(after_in_child=_forget_team)
