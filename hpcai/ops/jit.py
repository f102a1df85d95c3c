"""Compiles functions with Numba and caches them on disk. If the cache cannot be written, as in a full home, each start compiles
them again.
"""

from __future__ import annotations

import contextlib
from typing import Any

import numba


class _OptionalCache:
    """Numba's cache of one function, with I/O errors ignored."""

    def __init__(self, cache: Any):
        self._cache = cache

    def __getattr__(self, name: str) -> Any:
        return getattr(self._cache, name)

    def load_overload(self, *args: Any) -> Any:
        """Return the cached code for these types; None if it cannot be read."""
        with contextlib.suppress(OSError):
            return self._cache.load_overload(*args)
        return None

    def save_overload(self, *args: Any) -> None:
        """Cache the compiled code, if possible."""
        with contextlib.suppress(OSError):
            self._cache.save_overload(*args)


def compiled(function: Any) -> Any:
    """Return the function, compiled by Numba at its first call, without fast-math and without the GIL."""
    dispatcher = numba.njit(nogil=True, error_model="numpy", boundscheck=False)(function)
    with contextlib.suppress(RuntimeError):  # neither the package's folder nor the user's may be written to
        dispatcher.enable_caching()
        dispatcher._cache = _OptionalCache(dispatcher._cache)
    return dispatcher
