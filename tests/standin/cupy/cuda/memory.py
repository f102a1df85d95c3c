"""Device memory as cupy hands it out: from a pool that cuts arrays out of larger allocations."""

from __future__ import annotations

import threading
from collections import defaultdict
from collections.abc import Callable
from typing import Any

from . import machine, regions, runtime
from .device import Device
from .faults import CUDARuntimeError


class OutOfMemoryError(MemoryError):
    """As cupy's."""

    def __init__(self, size: int, total: int, limit: int = 0):
        super().__init__(f"Out of memory allocating {size:,} bytes (allocated so far: {total:,} bytes).")


class BaseMemory:
    """Memory at an address of a device."""

    ptr, size, device_id = 0, 0, 0

    @property
    def device(self) -> Device:
        """Where it lies."""
        return Device(self.device_id)


class Memory(BaseMemory):
    """An allocation by cudaMalloc."""

    def __init__(self, size: int):
        self.size, self.device_id = size, machine.device()
        self.ptr = runtime.malloc(size) if size else 0

    def __del__(self) -> None:
        if self.ptr and regions is not None and regions.doomed is not None:  # not so when Python ends
            regions.doomed.append(self.ptr)


class UnownedMemory(BaseMemory):
    """Memory that somebody else frees; `owner` is kept."""

    def __init__(self, ptr: int, size: int, owner: Any, device_id: int = -1):
        if device_id < 0:
            device_id = runtime.pointerGetAttributes(ptr).device
        self.ptr, self.size, self._owner, self.device_id = ptr, size, owner, device_id


class Piece(BaseMemory):
    """A part of an allocation, which goes back to the pool."""

    def __init__(self, slab: Memory, ptr: int, size: int, give_back: Callable[[Memory, int, int], None]):
        self.ptr, self.size, self.device_id, self._slab, self._back = ptr, size, slab.device_id, slab, give_back

    def __del__(self) -> None:
        self._back(self._slab, self.ptr, self.size)


class MemoryPointer:
    """A place in memory."""

    def __init__(self, mem: BaseMemory, offset: int):
        self.mem, self.ptr, self.device_id = mem, mem.ptr + offset, mem.device_id

    @property
    def device(self) -> Device:
        """Where it lies."""
        return Device(self.device_id)

    def __int__(self) -> int:
        return self.ptr

    def __add__(self, offset: int) -> MemoryPointer:
        return MemoryPointer(self.mem, self.ptr - self.mem.ptr + offset)

    def __sub__(self, offset: int) -> MemoryPointer:
        return self + -offset


class MemoryPool:
    """Memory that was freed is given again, on the stream that had it: what that stream still does with it comes first."""

    SLAB, UNIT = 2 << 20, 512

    def __init__(self, allocator: Callable[[int], MemoryPointer] | None = None):
        self._free: dict[tuple[int, int, int], list[tuple[Memory, int]]] = defaultdict(list)
        self._open: dict[int, tuple[Memory, int]] = {}
        self._lock = threading.RLock()
        self._used = 0

    def malloc(self, size: int) -> MemoryPointer:
        """Raises: OutOfMemoryError."""
        size = max(1, -(-size // self.UNIT)) * self.UNIT
        with self._lock:
            kept = self._free[machine.device(), machine.current(), size]
            slab, ptr = kept.pop() if kept else self._cut(size)
            self._used += size
        stream = machine.current()

        def back(slab: Memory, ptr: int, size: int) -> None:
            with self._lock:
                self._free[slab.device_id, stream, size].append((slab, ptr))
                self._used -= size

        return MemoryPointer(Piece(slab, ptr, size, back), 0)

    def _cut(self, size: int) -> tuple[Memory, int]:
        slab, at = self._open.get(machine.device(), (None, 0))
        if slab is None or at + size > slab.size:
            try:
                slab, at = Memory(max(size, self.SLAB)), 0
            except CUDARuntimeError as error:
                if error.status != 2:
                    raise
                raise OutOfMemoryError(size, self._used) from None
            self._open[machine.device()] = slab, 0
        self._open[machine.device()] = slab, at + size
        return slab, slab.ptr + at

    def free_all_blocks(self, stream: Any = None) -> None:
        """Give back allocations of which nothing is used. The stand-in keeps those with several arrays."""
        with self._lock:
            for key, kept in self._free.items():
                if key[2] >= self.SLAB:
                    kept.clear()

    def used_bytes(self) -> int:
        """Return the bytes of arrays that live."""
        return self._used

    def total_bytes(self) -> int:
        """Return the bytes taken from the device."""
        return regions.used_bytes(machine.device())


pool = MemoryPool()
_allocator: list[Callable[[int], MemoryPointer]] = [pool.malloc]


def alloc(size: int) -> MemoryPointer:
    """Memory by the current allocator."""
    return _allocator[0](size)


def set_allocator(allocator: Callable[[int], MemoryPointer] | None = None) -> None:
    """Allocate arrays with this function; None: with cudaMalloc."""
    _allocator[0] = allocator or (lambda size: MemoryPointer(Memory(size), 0))


def get_allocator() -> Callable[[int], MemoryPointer]:
    """Return the current allocator."""
    return _allocator[0]
