"""NVIDIA's C libraries, for the functions that cupy does not offer or that native code calls."""

from __future__ import annotations

import contextlib
import ctypes
import functools
import os
from collections.abc import Iterable
from typing import Any

DRIVER = "libcuda.so.1"
NCCL = "libnccl.so.2"


@functools.cache
def driver() -> Any:
    """Return CUDA's driver; None without one."""
    with contextlib.suppress(OSError):
        return ctypes.CDLL(DRIVER)
    return None


def nccl() -> Any:
    """Return the NCCL that cupy has loaded, and no other. Raises: OSError."""
    return ctypes.CDLL(NCCL, os.RTLD_NOLOAD)


def addresses(library: Any, names: Iterable[str]) -> list[int]:
    """Return the addresses of a library's functions."""
    return [ctypes.cast(getattr(library, name), ctypes.c_void_p).value or 0 for name in names]
