"""Pinned host memory, and copies as CUDA's "API synchronization behavior" describes them."""

from __future__ import annotations

import mmap
from typing import NamedTuple

import numpy as np

from . import calls, faults, machine, memory
from .faults import Status, error

HOST_TO_HOST, HOST_TO_DEVICE, DEVICE_TO_HOST, DEVICE_TO_DEVICE, ANY_WAY = range(5)
WAYS = "on host", "to device", "to host", "on device"

MAX_DRY_BYTES = 1 << 18
"""A dry run makes copies up to this size, since hosts act on small values."""


class _Pinned(NamedTuple):
    """allocated: the memory, if CUDA has allocated it; None if it was registered."""

    size: int
    allocated: np.ndarray | None


_pinned: dict[int, _Pinned] = {}


def allocate_pinned(size: int) -> int:
    allocated = np.frombuffer(mmap.mmap(-1, max(size, 1)), np.uint8)
    if not calls.dry:
        allocated[: memory.GARBAGE_BYTES] = memory.GARBAGE
    _pinned[allocated.ctypes.data] = _Pinned(size, allocated)
    return allocated.ctypes.data


def register(address: int, size: int) -> None:
    faults.refuse("host_register", Status.NOT_SUPPORTED)
    if any(
        start < address + size and address < start + other.size
        for start, other in _pinned.copy().items()
    ):
        raise error(Status.ALREADY_REGISTERED)
    _pinned[address] = _Pinned(size, None)


def unpin(address: int, was_registered: bool) -> None:
    """Free or unregister pinned memory, when the device has done its work."""
    if address not in _pinned or (_pinned[address].allocated is None) != was_registered:
        raise error(Status.NOT_REGISTERED if was_registered else Status.INVALID_VALUE)
    if not machine.is_working():
        machine.synchronize()
    machine.drain()  # the copies of other devices
    del _pinned[address]


def pinned_at(address: int, size: int = 1) -> _Pinned | None:
    for start, pinned in _pinned.copy().items():
        if start <= address and address + size <= start + pinned.size:
            return pinned
    return None


class Rows(NamedTuple):
    """One side of a copy: `height` rows of `width` bytes, `pitch` bytes apart."""

    address: int
    width: int
    height: int = 1
    pitch: int = 0

    @property
    def extent(self) -> int:
        return (self.height - 1) * self.pitch + self.width

    def is_on_device(self) -> bool:
        return memory.region(self.address) is not None

    def is_pageable(self) -> bool:
        return not self.is_on_device() and pinned_at(self.address, self.extent) is None

    def view(self) -> np.ndarray:
        find = memory.bytes_at if self.is_on_device() else memory.host_bytes
        return np.ndarray(
            (self.height, self.width), np.uint8, find(self.address, self.extent), 0, (self.pitch, 1)
        )


def copy(to: Rows, source: Rows, kind: int, stream: int, is_async: bool) -> None:
    """Queue a copy.

    Device memory and pinned memory are read and written late. Pageable memory is read before this
    returns, or written by then. A synchronous copy waits for the stream, except between devices;
    but from pageable memory its bytes still arrive late.
    """
    nbytes = to.width * to.height
    if nbytes == 0:
        return
    way = to.is_on_device() + 2 * source.is_on_device()
    if kind not in (way, ANY_WAY):
        raise error(Status.INVALID_VALUE)
    calls.note(WAYS[way], "", nbytes)
    queue = machine.queue_of(stream)
    is_staged = way == HOST_TO_DEVICE and source.is_pageable()
    waits = way == HOST_TO_HOST or to.is_pageable() or (not is_async and way != DEVICE_TO_DEVICE)
    if waits:
        calls.note("wait", "copy")
    if waits and is_staged:
        machine.wait(queue.give(None))
    if not calls.dry or nbytes <= MAX_DRY_BYTES:
        staged = source.view().copy() if is_staged else None
        if way == DEVICE_TO_HOST and _is_lost(to):
            queue.give(lambda: False)
        queue.give(lambda: np.copyto(to.view(), source.view() if staged is None else staged))
    if waits and not is_staged:
        machine.wait(queue.end())


def _is_lost(to: Rows) -> bool:
    if faults.asked("copy_lost") is None:
        return False
    pinned = pinned_at(to.address, to.extent)
    return pinned is not None and pinned.allocated is None


def fill(address: int, value: int, nbytes: int, stream: int) -> None:
    calls.note("memset", "", nbytes)
    if nbytes and (not calls.dry or nbytes <= MAX_DRY_BYTES):
        if Rows(address, nbytes).is_pageable():
            raise error(Status.INVALID_VALUE)
        machine.queue_of(stream).give(lambda: Rows(address, nbytes).view().fill(value & 0xFF))
