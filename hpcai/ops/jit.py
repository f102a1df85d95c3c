"""Loops that Numba compiles at their first call.

Only that call imports Numba, which costs a rank 1,300 file calls.
"""

from __future__ import annotations

import functools
import threading
import types
from collections.abc import Callable
from typing import Any

from hpcai.ops import native

_BUILDING = threading.RLock()


class NumbaLoop:
    """A function for Numba. Other loops may call it by its global name."""

    def __init__(self, function: Any, build: Callable[[], Any]):
        functools.update_wrapper(self, function)
        self._build = build
        self._dispatcher: Any = None

    def dispatcher(self) -> Any:
        """Return Numba's object for the function."""
        with _BUILDING:
            if self._dispatcher is None:
                self._dispatcher = self._build()
        return self._dispatcher

    def __call__(self, *arguments: Any) -> Any:
        """Run Numba's code."""
        return (self._dispatcher or self.dispatcher())(*arguments)


class NativeLoop(NumbaLoop):
    """A loop whose f32 twin in kernels/cpu/layers/fused.cpp has its name, arguments and bits."""

    def __init__(self, function: Any, build: Callable[[], Any]):
        super().__init__(function, build)
        self._native_name = function.__name__.removeprefix("_")

    def __call__(self, *arguments: Any) -> Any:
        """Run the C++ version if it takes these arrays, else Numba's code."""
        kernels = native.kernels()
        if kernels is not None:
            result = getattr(kernels.fused, self._native_name)(*arguments)
            if result is not NotImplemented:
                return result
        return super().__call__(*arguments)


def compiled(function: Any) -> Any:
    """Return the function, compiled by Numba at its first call, without fast-math or the GIL."""
    return NumbaLoop(function, lambda: _compiler().cached(_with_dispatchers(function)))


def native_or_compiled(function: Any) -> Any:
    """Like `compiled`, for a function that also has a C++ version in the native kernels."""
    return NativeLoop(function, lambda: _compiler().cached(_with_dispatchers(function)))


def inlined(function: Any) -> Any:
    """Return a function that Numba inlines into the loops that call it."""
    return NumbaLoop(function, lambda: _compiler().inlined(_with_dispatchers(function)))


def by_dtype(f32: NumbaLoop, other: Callable[[float], float]) -> Any:
    """Return a function of one number, for compiled code only: `f32` for an f32, else `other`."""
    return NumbaLoop(other, lambda: _compiler().by_dtype(f32.dispatcher(), other))


def _compiler() -> Any:
    from hpcai.ops import numba_compiler

    return numba_compiler


def _with_dispatchers(function: Any) -> Any:
    """Return a copy of the function whose globals hold Numba's dispatchers instead of loops."""
    names = dict(function.__globals__)
    for name in function.__code__.co_names:
        if isinstance(names.get(name), NumbaLoop):
            names[name] = names[name].dispatcher()
    return types.FunctionType(
        function.__code__, names, function.__name__, function.__defaults__, function.__closure__
    )
