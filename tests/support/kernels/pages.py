"""Memory between guard pages, which nothing may read or write."""

from __future__ import annotations

import ctypes
import fcntl
import mmap
import os
from collections.abc import Iterator
from contextlib import contextmanager

CLOSED = 0
OPEN = mmap.PROT_READ | mmap.PROT_WRITE
GUARD_BYTES = 16 * mmap.PAGESIZE
MAP_FIXED = 0x10

_libc = ctypes.CDLL(None, use_errno=True)
_libc.mmap.restype = ctypes.c_ssize_t
_libc.mmap.argtypes = (
    ctypes.c_void_p,
    ctypes.c_size_t,
    ctypes.c_int,
    ctypes.c_int,
    ctypes.c_int,
    ctypes.c_long,
)
_libc.mprotect.argtypes = ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int
_libc.munmap.argtypes = ctypes.c_void_p, ctypes.c_size_t


def rounded_up(size: int, unit: int) -> int:
    return size + -size % unit


def map_guarded(size: int, protection: int, file: int | None = None) -> int:
    """Return the address of a mapping of whole pages: of a file, or of new memory."""
    anonymous = mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS
    address = (
        _checked(_libc.mmap(None, size + 2 * GUARD_BYTES, CLOSED, anonymous, -1, 0)) + GUARD_BYTES
    )
    if file is None:
        protect(address, size, protection)
    else:
        _checked(_libc.mmap(address, size, protection, mmap.MAP_SHARED | MAP_FIXED, file, 0))
    return address


def unmap_guarded(address: int, size: int) -> None:
    _checked(_libc.munmap(address - GUARD_BYTES, size + 2 * GUARD_BYTES))


def protect(address: int, size: int, protection: int) -> None:
    _checked(_libc.mprotect(address, size, protection))


@contextmanager
def locked(file: int) -> Iterator[None]:
    """Hold a file's lock against other processes and other descriptors."""
    fcntl.flock(file, fcntl.LOCK_EX)
    try:
        yield
    finally:
        fcntl.flock(file, fcntl.LOCK_UN)


def _checked(result: int) -> int:
    if result == -1:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return result
