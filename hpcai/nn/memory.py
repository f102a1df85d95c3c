"""A pool for activations and their gradients, which reuses blocks while they are in the CPU cache.

A block is free as soon as nothing refers to its array. The next array of that size gets the most
recently freed block. So a backward pass writes to memory that its previous layers just used, not to
memory last touched a step ago, and a step allocates nothing.

If no block of its size is free, an array gets the first hole that is long enough. Once free blocks
of other sizes add up, they are merged into holes. So the pool stays near the most bytes that were
in use at once, however the sizes vary, as those of packed conversations do.
"""

from __future__ import annotations

import contextlib
import mmap
import threading
from math import prod
from typing import Any, NamedTuple

import numpy as np

from hpcai.common.integers import round_up
from hpcai.common.text import format_size
from hpcai.common.xp import Array, bfloat16

SMALL = 1 << 14
"""Bytes; numpy's own allocation is faster below this size."""

SIZE_BITS = 5
"""The significant bits of a block's size, so that at most 1/16 of it is padding."""

MAX_IDLE_BYTES = 1 << 23
MAX_IDLE_FRACTION = 1 / 32
"""Free blocks are merged if they exceed both these bytes and this fraction of the pool."""

SLAB = 1 << 25
"""The bytes of the smallest slab. A slab takes memory only as far as its blocks are used."""

HUGE_PAGE = 1 << 21

CACHE_LINE = 64

GAP = 17 * CACHE_LINE
"""Bytes between blocks, so that equal offsets in them fall into different cache sets."""


class _PoolBlock(NamedTuple):
    """A slab's number and memory, the block's address, and the free list to which it returns."""

    slab: int
    memory: Array
    address: int
    free_list: list[Any]


class _Hole(NamedTuple):
    """The addresses in a slab that belong to no block."""

    slab: int
    start: int
    stop: int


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
    size = round_up(nbytes, 1 << (nbytes.bit_length() - SIZE_BITS))
    try:
        block = _pool.free[size].pop()
    except LookupError:
        block = _pool.new_block(size)
    lease = _Lease(block, shape, _STAND_INS.get(dtype, dtype))
    return np.asarray(lease).view(dtype) if dtype in _STAND_INS else np.asarray(lease)


class _SlabPool:
    """Cuts blocks from slabs. Any thread may push and pop the free lists without the lock."""

    def __init__(self) -> None:
        self.free: dict[int, list[_PoolBlock]] = {}  # by size
        self.nbytes = 0
        self._slabs: dict[int, Array] = {}  # by number
        self._holes: list[_Hole] = []  # sorted, so that untouched memory comes last
        self._lock = threading.Lock()

    def new_block(self, size: int) -> _PoolBlock:
        """Return a block that is aligned to a cache line. Raises: MemoryError."""
        with self._lock:
            idle_bytes = sum(nbytes * len(blocks) for nbytes, blocks in self.free.items())
            if idle_bytes > max(MAX_IDLE_BYTES, MAX_IDLE_FRACTION * self.nbytes):
                self._merge_free_blocks()
            while (block := self._cut(size)) is None:
                if any(self.free.values()):
                    self._merge_free_blocks()
                else:
                    self._grow(size + GAP)
            return block

    def _cut(self, size: int) -> _PoolBlock | None:
        """Return a block from the first hole that is long enough, if there is one."""
        for i, (slab, start, stop) in enumerate(self._holes):
            if start + size + GAP <= stop:
                self._holes[i] = _Hole(slab, start + size + GAP, stop)
                return _PoolBlock(slab, self._slabs[slab], start, self.free.setdefault(size, []))
        return None

    def _merge_free_blocks(self) -> None:
        """Turn all free blocks into holes, and join the holes that touch."""
        holes = [hole for hole in self._holes if hole.start < hole.stop]
        for size, blocks in self.free.items():
            while blocks:
                try:
                    block = blocks.pop()
                except IndexError:  # another thread took it
                    break
                holes.append(_Hole(block.slab, block.address, block.address + size + GAP))
        merged: list[_Hole] = []
        for slab, start, stop in sorted(holes):
            if merged and merged[-1].slab == slab and merged[-1].stop == start:
                start = merged.pop().start
            merged.append(_Hole(slab, start, stop))
        self._holes = merged

    def _grow(self, nbytes: int) -> None:
        """Replace the empty slabs, which are too short, by one of at least `nbytes`.

        It is as long as they were together, so repeated steps soon map no memory any more.
        """
        released = 0
        for hole in list(self._holes):
            if hole.stop - hole.start == len(self._slabs[hole.slab]):
                self._holes.remove(hole)
                released += len(self._slabs.pop(hole.slab))
        self.nbytes -= released
        slab = _new_slab(max(nbytes, released, SLAB, self.nbytes // 8))
        number = max(self._slabs, default=0) + 1
        self._slabs[number] = slab
        self._holes.append(_Hole(number, slab.ctypes.data, slab.ctypes.data + len(slab)))
        self.nbytes += len(slab)


_pool = _SlabPool()


def _new_slab(nbytes: int) -> Array:
    """Return at least so many bytes, in huge pages if possible, which avoid most TLB misses."""
    try:
        mapped = mmap.mmap(-1, nbytes + HUGE_PAGE, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
    except OSError as error:
        raise MemoryError(f"Unable to allocate {format_size(nbytes)}") from error
    with contextlib.suppress(OSError, AttributeError):  # a system without huge pages
        mapped.madvise(mmap.MADV_HUGEPAGE)
    slab = np.frombuffer(mapped, np.uint8)
    return slab[-slab.ctypes.data % HUGE_PAGE :]
