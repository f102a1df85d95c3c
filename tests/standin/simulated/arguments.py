"""Checks the arguments of a RawModule's kernels against their parameters.

The driver gets only bytes, and a GPU reads whatever lies there: a Python float given for a `float`
is a silent error.
"""

from __future__ import annotations

import threading
from collections.abc import Sequence
from typing import Any

from tests.cuda import emulator


class _Launch(threading.local):
    arguments: Sequence[Any] | None = None


_launch = _Launch()


class _Kernel:
    """A RawKernel, or its function for one device, that shows its arguments to `check`."""

    def __init__(self, kernel: Any):
        self._kernel = kernel

    def __getattr__(self, name: str) -> Any:
        return getattr(self._kernel, name)

    @property
    def kernel(self) -> _Kernel:
        return _Kernel(self._kernel.kernel)

    def __call__(self, grid: Any, block: Any, args: Sequence[Any], **named: Any) -> None:
        _launch.arguments = args
        try:
            self._kernel(grid, block, args, **named)
        finally:
            _launch.arguments = None


def checking(module: type) -> type:
    """Return a subclass of cupy's RawModule or Module whose kernels are checked."""

    class Module(module):
        def get_function(self, name: str) -> _Kernel:
            return _Kernel(super().get_function(name))

    return Module


def check(name: str, parameters: Sequence[tuple[str, int]]) -> None:
    """Raise TypeError if this thread is launching such a kernel with arguments of other types."""
    if _launch.arguments is not None:
        from cupy import ndarray

        emulator.packed(
            name,
            parameters,
            [x.data.ptr if isinstance(x, ndarray) else x for x in _launch.arguments],
        )
