"""Numba with a cache per node: one process compiles a function, and the others load its code.

The cache is in $NUMBA_CACHE_DIR, else on the node's own disk, and never beside the source. If it
cannot be written, each process compiles for itself.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from typing import Any

import numba
from numba.core import caching
from numba.core.compiler_lock import global_compiler_lock
from numba.core.registry import CPUDispatcher
from numba.extending import overload

from hpcai.common import node_disk


class _InConfiguredFolder(caching.CompileResultCacheImpl):
    """Uses only numba.config.CACHE_DIR.

    Numba's other choices are the package's folder and the user's home.
    """

    _locator_classes = getattr(caching.CompileResultCacheImpl, "_locator_classes", [])[:1]


class _NodeCache(caching.FunctionCache):
    """The cache of one function.

    A process that misses it takes the node's compile lock, and holds it until `held_lock` is
    closed. The node's other processes wait, and then load the code.
    """

    _impl_class = _InConfiguredFolder

    def __init__(self, function: Any):
        super().__init__(function)
        self.held_lock = contextlib.ExitStack()
        self._lock_name = f"{function.__module__}.{function.__name__}"

    def load_overload(self, *arguments: Any) -> Any:
        """Return the cached code for these types; None if this process must compile it."""
        code = self._load(*arguments)
        if code is None:
            self.held_lock.enter_context(node_disk.compile_lock(self._lock_name))
            code = self._load(*arguments)  # another process may have compiled it meanwhile
        return code

    def _load(self, *arguments: Any) -> Any:
        try:
            return super().load_overload(*arguments)
        except Exception:  # unpickling a damaged file may raise anything
            with contextlib.suppress(OSError):
                self.flush()  # empties the cache's index
            return None

    def save_overload(self, *arguments: Any) -> None:
        """Cache the compiled code, if possible."""
        # a full disk, or a damaged index that could not be replaced
        with contextlib.suppress(Exception):
            super().save_overload(*arguments)


class _NodeDispatcher(CPUDispatcher):
    """A compiled function whose cache is a `_NodeCache`."""

    _cache: Any

    def enable_caching(self) -> None:
        """Use the cache, if there is a folder for one."""
        self._cache = _open_cache(self.py_func) or self._cache

    def compile(self, signature: Any) -> Any:
        """Load or compile the code for these types."""
        # Leaving the block releases the node's lock, if a cache miss has taken it.
        held_lock = getattr(self._cache, "held_lock", contextlib.nullcontext())
        with global_compiler_lock, held_lock:
            return super().compile(signature)


def cached(function: Any) -> Any:
    """Return Numba's dispatcher of a function, with a cache if there is a folder for one."""
    if numba.config.DISABLE_JIT:
        return function
    options = {"nopython": True, "nogil": True, "error_model": "numpy", "boundscheck": False}
    dispatcher = _NodeDispatcher(function, locals={}, targetoptions=options)
    dispatcher.enable_caching()
    return dispatcher


def _open_cache(function: Any) -> _NodeCache | None:
    """Return the function's cache, in $NUMBA_CACHE_DIR or on the node's disk; None if unusable."""
    configured_dir = numba.config.CACHE_DIR
    if not configured_dir and (scratch := node_disk.scratch_folder()):
        numba.config.CACHE_DIR = str(scratch / "numba")
    try:
        return _NodeCache(function)
    except RuntimeError:  # there is no folder, or it cannot be written to
        return None
    finally:
        numba.config.CACHE_DIR = configured_dir  # for the program's own functions


def inlined(function: Any) -> Any:
    """Return Numba's dispatcher of a function that is always inlined."""
    return numba.njit(inline="always", error_model="numpy")(function)


def by_dtype(f32: Any, other: Callable[[float], float]) -> Any:
    """Return a function that compiled code can call: `f32` for an f32, else `other`."""

    def chosen(x: Any) -> Any:
        return other(x)

    @overload(chosen, inline="always")
    def choose(x: Any) -> Any:
        implementation = f32 if x == numba.types.float32 else other

        def call(x: Any) -> Any:
            return implementation(x)

        return call

    return chosen
