"""Settings of BLAS: the threads and the chosen kernel of numpy's, and TF32 for cuBLAS."""

from __future__ import annotations

import contextlib
import os
import subprocess
from collections.abc import Iterator
from contextvars import ContextVar
from typing import Any

from hpcai.common import commands
from hpcai.ops import threads as kernel_threads

CORETYPE = "OPENBLAS_CORETYPE"
"""The environment variable that overrides OpenBLAS's choice of a kernel."""

THREADS = ("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", "MKL_NUM_THREADS", "BLIS_NUM_THREADS")
"""The environment variables that set the number of BLAS threads."""

THREADED_LIBRARIES = ("blas", "blis", "lapack", "mkl", "omp")
"""Parts of the file names of the libraries that threadpoolctl can limit."""

USE_TF32 = ContextVar("use_tf32", default=False)
"""Whether this thread's f32 matmuls on a GPU round their operands to TF32, for tensor cores.

CUPY_TF32=1 chooses that too.
"""

threads: int | None = None
"""The number of BLAS threads, known after a function below was called."""

_limits = 0
"""The calls of `limit_threads` that have not been undone."""


def limit_threads(count: int) -> None:
    """Let numpy's BLAS and hpcai's kernels use at most `count` threads."""
    global threads, _limits
    libraries().limit(limits=count)
    torch_mkl_threads(count)
    _limits += 1
    threads = count
    limit_kernels(count)


@contextlib.contextmanager
def restoring_threads() -> Iterator[None]:
    """At the end of this context, give all libraries and the kernels their present threads back."""
    global threads, _limits
    before = threads
    limits_before = _limits
    kernels_before = kernel_threads.team.threads
    follows_torch = kernel_threads.follows_torch
    counts = [(pool, pool.num_threads) for pool in libraries().lib_controllers]
    of_torch_mkl = torch_mkl_threads()
    try:
        yield
    finally:
        if _limits != limits_before:  # else the program itself has changed them, if anyone
            for pool, count in counts:
                pool.set_num_threads(count)
            torch_mkl_threads(of_torch_mkl)
        threads = before
        _limits = limits_before
        kernel_threads.follows_torch = follows_torch
        kernel_threads.limit(kernels_before)


@contextlib.contextmanager
def one_thread() -> Iterator[None]:
    """Limit BLAS and kernels to one thread within this context, so that sums have a fixed order."""
    with restoring_threads():
        limit_threads(1)
        yield


def torch_mkl_threads(count: int | None = None) -> int:
    """Return the threads of the MKL within PyTorch, and set them if a count is given.

    threadpoolctl does not see that MKL. 0: nobody has set them, as torch.set_num_threads does.
    """
    exchange = getattr(kernel_threads.torch_library(), "MKL_Set_Num_Threads_Local", None)
    if exchange is None:
        return 0
    before: int = exchange(count or 0)
    if count is None:
        exchange(before)
    return before


def limit_kernels(count: int) -> None:
    """Let hpcai's kernels use at most `count` threads, which are BLAS's if it uses OpenMP."""
    loaded = libraries().info() if count > 1 else []
    if any(pool.get("threading_layer") in ("openmp", "intel", "gnu") for pool in loaded):
        runtimes = (pool["filepath"] for pool in loaded if pool["user_api"] == "openmp")
        kernel_threads.blas_openmp = next(runtimes, None)
    kernel_threads.limit(count)


def describe() -> str:
    """Return the library, version and kernel of numpy's BLAS: "openblas 0.3.30 SkylakeX"."""
    names = [
        f"{pool['internal_api']} {pool['version']} {pool.get('architecture', '')}".strip()
        for pool in pools()
    ]
    return "; ".join(names) or "unknown"


def architecture() -> str:
    """Return the chosen kernel, such as "SkylakeX".

    The result does not depend on how many copies of a BLAS are loaded, or in which order.
    """
    names = {pool["architecture"] for pool in pools() if pool.get("architecture")}
    return ", ".join(sorted(names)) or "unknown"


def describe_unpinned() -> str:
    """Return `describe()` as it would be without OPENBLAS_CORETYPE.

    Cost: 0.2 s, to start another Python.
    """
    program = f"from {__name__} import describe; print(describe())"
    environment = {name: value for name, value in os.environ.items() if name != CORETYPE}
    process = subprocess.run(
        [*commands.python(), "-c", program],
        env=environment,
        capture_output=True,
        text=True,
        timeout=60,
    )
    return process.stdout.strip()


def pools() -> list[dict[str, Any]]:
    """Return threadpoolctl's description of each loaded BLAS."""
    import numpy  # noqa: F401 (loads the library)

    return [pool for pool in libraries().info() if pool["user_api"] == "blas"]


def libraries() -> Any:
    """Return threadpoolctl's controller of the loaded libraries that have threads.

    threadpoolctl resolves the links in the path of every loaded library, 300 file calls. Here it
    gets only those that may matter.
    """
    import threadpoolctl

    class Controller(threadpoolctl.ThreadpoolController):
        def _make_controller_from_path(self, filepath: str) -> None:
            if any(part in os.path.basename(filepath).lower() for part in THREADED_LIBRARIES):
                super()._make_controller_from_path(filepath)

    return Controller()
