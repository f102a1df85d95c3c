"""cupy.RawModule on the emulator of tests/cuda; cuda/compiler.py says what its files are."""

from __future__ import annotations

import ctypes
import itertools
import mmap
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import numpy as np

from tests.cuda.emulator import Module

from ._array import ndarray
from .cuda import machine, regions

_SEEDS = itertools.count()
_protect = ctypes.CDLL(None, use_errno=True).mprotect
_protect.argtypes = ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int


class RawModule:
    """A module of a file that `cuda.compiler` made. Of text it is none here: cupy would round subnormal numbers to zero."""

    def __init__(self, *, code: str | None = None, path: str | None = None):
        if code is not None or path is None:
            raise TypeError("expected a path and no code")
        self._module = Module(Path(Path(path).read_text()))

    def get_function(self, name: str) -> RawKernel:
        """Return a kernel by its name."""
        return RawKernel(self._module, name)


class RawKernel:
    """A single kernel."""

    def __init__(self, module: Module, name: str):
        assert name in module.kernels, f"no kernel {name}"
        self._module, self._name = module, name

    def __call__(self, grid: tuple[int, ...], block: tuple[int, ...], args: Sequence[Any], **kwargs: int) -> None:
        shared_mem = kwargs.pop("shared_mem", 0)
        if kwargs:
            raise TypeError(f"expected only shared_mem as a keyword, got {sorted(kwargs)}")
        for argument in args:
            if not isinstance(argument, (ndarray, int, float, np.generic)):
                raise TypeError(f"Unsupported type {type(argument)}")
        launch_args, seed = [argument.data.ptr if isinstance(argument, ndarray) else argument for argument in args], next(_SEEDS)
        device = machine.device()

        def work() -> None:
            with _readable(device):
                self._module.launch(self._name, grid, block, launch_args, shared_mem, seed)

        machine.launch(work)


@contextmanager
def _readable(device: int) -> Iterator[None]:
    """Let the host read device addresses while it plays the device. Meanwhile none is given back, and used for something else.

    Another device's memory stays unreadable without peer access, so a kernel that touches it crashes.
    """
    with regions.lock:
        places = [
            (region.address, region.size)
            for region in regions._regions.values()
            if region.device == device or region.borrowed or (device, region.device) in machine.peer_access
        ]
        for place in places:
            assert _protect(*place, mmap.PROT_READ | mmap.PROT_WRITE) == 0
        try:
            yield
        finally:
            if regions.faults.asked("aware") is None:
                for place in places:
                    _protect(*place, 0)
