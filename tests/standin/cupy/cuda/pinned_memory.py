"""Host memory that the device reads and writes late."""

from __future__ import annotations

import ctypes

from . import runtime


class PinnedMemory:
    """An allocation by cudaHostAlloc."""

    def __init__(self, size: int, flags: int = 0):
        self.size, self.ptr = size, 0
        self.ptr = runtime.hostAlloc(max(1, size), flags)

    def __del__(self) -> None:
        if self.ptr and runtime is not None:
            runtime.forget(self.ptr)


class PinnedMemoryPointer:
    """A place in it. Instances have Python's buffer, so that numpy.frombuffer takes them."""

    mem: PinnedMemory
    ptr: int

    def __new__(cls, mem: PinnedMemory, offset: int):
        buffer = type("PinnedMemoryPointer", (ctypes.c_ubyte * (mem.size - offset),), {})
        pointer = buffer.from_address(mem.ptr + offset)
        pointer.mem, pointer.ptr = mem, mem.ptr + offset
        return pointer


def alloc_pinned_memory(size: int) -> PinnedMemoryPointer:
    """New pinned memory."""
    return PinnedMemoryPointer(PinnedMemory(size), 0)
