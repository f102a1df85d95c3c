"""A pool for activations and their gradients, which reuses blocks while they are in the CPU cache.

A block is free as soon as nothing refers to its array. The next array of that size gets the most
recently freed block. So a backward pass writes to memory that its previous layers just used, not to
memory last touched a step ago, and a step allocates nothing.
"""

from __future__ import annotations

import contextlib
import mmap
import threading
from math import prod
from typing import Any, NamedTuple

import numpy as np

from hpcai.core.integers import round_up
from hpcai.core.xp import Array, bfloat16

SMALL = 1 << 14
"""Bytes; numpy's own allocation is faster below this size."""

HUGE_SIZES = range(1 << 18, 1 << 22)
"""Bytes of the blocks that are cut from slabs of huge pages.

numpy asks for huge pages for larger blocks itself.
"""

SLAB = 1 << 25
"""Bytes. A slab takes memory only as far as its blocks are used."""

HUGE_PAGE = 1 << 21

CACHE_LINE = 64

GAP = 17 * CACHE_LINE
"""Bytes between blocks, so that equal offsets in them fall into different cache sets."""


class _PoolBlock(NamedTuple):
    """Memory, the address of its first used byte, and the free list to which it returns."""

    memory: Array
    address: int
    free_list: list[Any]


_free: dict[int, list[_PoolBlock]] = {}

_STAND_INS = {bfloat16: np.dtype(np.uint16)}
"""Stand-ins for dtypes that numpy's array interface does not know."""


class _Lease:
    """Holds a block while arrays on it exist, and then returns it to the pool."""

    __slots__ = ("__array_interface__", "block")

    def __init__(self, block: _PoolBlock, shape: tuple[int, ...], dtype: np.dtype):
        self.block = block
        self.__array_interface__ = {
            "shape": shape,
            "typestr": dtype.str,
            "data": (block.address, False),
            "version": 3,
        }

    def __del__(self) -> None:
        self.block.free_list.append(self.block)


def empty(shape: tuple[int, ...], dtype: Any, xp: Any = np) -> Array:
    """Return an uninitialized array of the library `xp`.

    Other libraries than numpy have pools of their own.

    >>> first = empty((64, 128), np.float32)
    >>> address = first.ctypes.data
    >>> del first
    >>> empty((128, 64), np.float32).ctypes.data == address
    True
    """
    if xp is not np:
        array: Array = xp.ndarray(shape, dtype)
        return array
    dtype = np.dtype(dtype)
    nbytes = prod(shape) * dtype.itemsize
    if nbytes < SMALL:
        return np.empty(shape, dtype)
    # The size classes are the powers of two and three quarters of each.
    size = 1 << (nbytes - 1).bit_length()
    if nbytes <= size - size // 4:
        size -= size // 4
    free_list = _free.setdefault(size, [])
    block = free_list.pop() if free_list else _new_block(size, free_list)
    lease = _Lease(block, shape, _STAND_INS.get(dtype, dtype))
    return np.asarray(lease).view(dtype) if dtype in _STAND_INS else np.asarray(lease)


class _Slabs:
    """Cuts blocks from slabs of huge pages, which avoid most TLB misses."""

    def __init__(self) -> None:
        self.rest: Array = np.empty(0, np.uint8)
        self.lock = threading.Lock()

    def take(self, size: int) -> Array:
        """Return `size` bytes, aligned to a cache line.

        Raises: OSError if the system has no memory or no huge pages.
        """
        with self.lock:
            if len(self.rest) < size:
                mapped = mmap.mmap(-1, SLAB, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
                mapped.madvise(mmap.MADV_HUGEPAGE)
                slab = np.frombuffer(mapped, np.uint8)
                self.rest = slab[-slab.ctypes.data % HUGE_PAGE :]  # from the first huge page on
            block = self.rest[:size]
            self.rest = self.rest[size + GAP :]
            return block


_slabs = _Slabs()


def _new_block(size: int, free_list: list[_PoolBlock]) -> _PoolBlock:
    """Return a new block, aligned to a cache line."""
    if size in HUGE_SIZES and hasattr(mmap, "MADV_HUGEPAGE"):
        with contextlib.suppress(OSError):
            block = _slabs.take(size)
            return _PoolBlock(block, block.ctypes.data, free_list)
    memory = np.empty(size + CACHE_LINE, np.uint8)
    return _PoolBlock(memory, round_up(memory.ctypes.data, CACHE_LINE), free_list)
