"""cupy.cuda of the stand-in: devices, memory, streams and events that are as strict as CUDA's, and fail on request (faults.py)."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Any

from . import compiler, device, memory, nvrtc, pinned_memory, regions, runtime, stream
from . import machine as _machine
from .device import Device, get_device_id
from .memory import (
    BaseMemory,
    Memory,
    MemoryPointer,
    MemoryPool,
    UnownedMemory,
    alloc,
    get_allocator,
    set_allocator,
)
from .pinned_memory import PinnedMemory, PinnedMemoryPointer, alloc_pinned_memory
from .stream import Event, ExternalStream, Stream, get_current_stream, get_elapsed_time

_machine.bytes_at = regions.bytes_at  # where arrays of the stand-in look for it


def is_available() -> bool:
    """Return whether there is a device."""
    return _machine.device_count() > 0


@contextlib.contextmanager
def using_allocator(allocator: Any = None) -> Iterator[None]:
    """Use another allocator in the body."""
    before = get_allocator()
    set_allocator(allocator)
    try:
        yield
    finally:
        set_allocator(before)


__all__ = [
    "BaseMemory", "Device", "Event", "ExternalStream", "Memory", "MemoryPointer", "MemoryPool", "PinnedMemory", "PinnedMemoryPointer",
    "Stream", "UnownedMemory", "alloc", "alloc_pinned_memory", "compiler", "device", "get_allocator", "get_current_stream", "get_device_id",
    "get_elapsed_time", "is_available", "memory", "nvrtc", "pinned_memory", "runtime", "set_allocator", "stream", "using_allocator",
]  # fmt: skip
