"""numpy's BLAS: how many threads it has, and which kernel it chose for this processor."""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
from collections.abc import Iterator
from typing import Any

CORETYPE = "OPENBLAS_CORETYPE"
"""The variable of the environment that makes OpenBLAS take another kernel than the processor's own."""

THREADS = ("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", "MKL_NUM_THREADS", "BLIS_NUM_THREADS")
"""The variables of the environment that say how many threads a BLAS has."""

threads: int | None = None
"""How many threads numpy's BLAS has, once one of the functions below was called. With one, products.py may do without BLAS."""


def limit_threads(count: int) -> None:
    """Let numpy's BLAS use at most `count` threads."""
    global threads
    import threadpoolctl

    threadpoolctl.threadpool_limits(count)
    threads = count


@contextlib.contextmanager
def one_thread() -> Iterator[None]:
    """Within this context numpy's BLAS has one thread, so that its sums have one order; afterwards as many as before."""
    global threads
    import threadpoolctl

    before = threads
    with threadpoolctl.threadpool_limits(1):
        threads = 1
        try:
            yield
        finally:
            threads = before


def default_threads(count: int) -> None:
    """The same, unless a variable of the environment says how many."""
    global threads
    if any(name in os.environ for name in THREADS):
        threads = max((pool["num_threads"] for pool in _pools()), default=None)
    else:
        limit_threads(count)


def describe() -> str:
    """Return numpy's BLAS in words: library, version and the kernel that it chose, such as "openblas 0.3.30 SkylakeX"."""
    names = [f"{pool['internal_api']} {pool['version']} {pool.get('architecture', '')}".strip() for pool in _pools()]
    return "; ".join(names) or "unknown"


def describe_unpinned() -> str:
    """Return `describe()` as it would be if no variable of the environment named a kernel. Cost: 0.2 s, for another Python."""
    program = f"from {__name__} import describe; print(describe())"
    environment = {name: value for name, value in os.environ.items() if name != CORETYPE}
    done = subprocess.run([sys.executable, "-c", program], env=environment, capture_output=True, text=True, timeout=60)
    return done.stdout.strip()


def _pools() -> list[dict[str, Any]]:
    """Return what threadpoolctl knows of each BLAS that is loaded."""
    import numpy  # noqa: F401 (loads the library)
    import threadpoolctl

    return [pool for pool in threadpoolctl.threadpool_info() if pool["user_api"] == "blas"]
