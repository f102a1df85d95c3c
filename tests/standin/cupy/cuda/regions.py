"""Device memory of the stand-in: files without names that processes can share, each mapped twice.

The address that programs get cannot be read by the host: who does, like an MPI library that knows nothing of CUDA, ends by
SIGSEGV, as in life. The device's own work finds the bytes in the other mapping, by `bytes_at`.
"""

from __future__ import annotations

import bisect
import mmap
import os
import signal
import struct
import threading

import numpy as np

from . import faults, machine
from .faults import CUDARuntimeError

GRANULE = 2 << 20
"""Allocations of other sizes than multiples of this many bytes share a piece of memory with others."""

HANDLE = struct.Struct("<qqqq32x")
"""What a handle holds: process, descriptor, bytes, device."""

SLOTS = 512
"""How many processes can have a region open, which lie behind its bytes."""

lock = threading.RLock()


class Region:
    """One piece of device memory. `borrowed`: it is another process's."""

    def __init__(self, size: int, device: int, handle: int = -1):
        self.borrowed = handle >= 0
        self.size, self.device = size, device
        self.file = handle if self.borrowed else os.memfd_create("standin", os.MFD_CLOEXEC)
        if not self.borrowed:
            os.ftruncate(self.file, size + 8 * SLOTS)
        whole = np.frombuffer(mmap.mmap(self.file, size + 8 * SLOTS), np.uint8)
        self.bytes, self.openers = whole[:size], whole[size:].view(np.int64)
        readable = mmap.PROT_READ | mmap.PROT_WRITE if faults.asked("aware") is not None else 0
        self.seen = np.frombuffer(mmap.mmap(self.file, size, flags=mmap.MAP_SHARED, prot=readable), np.uint8)
        self.address = self.seen.ctypes.data
        self.small, self.live = 0, 0
        with lock:
            bisect.insort(_addresses, self.address)
            _regions[self.address] = self

    def end(self) -> None:
        """Unmap it."""
        with lock:
            _addresses.remove(self.address)
            del _regions[self.address]
        os.close(self.file)


_regions: dict[int, Region] = {}
_addresses: list[int] = []
_shared: list[Region] = []


def region(ptr: int) -> Region | None:
    """Return the region with this address in it, None if there is none."""
    with lock:
        at = bisect.bisect_right(_addresses, ptr) - 1
        owner = _regions[_addresses[at]] if at >= 0 else None
    return owner if owner is not None and ptr < owner.address + owner.size else None


def bytes_at(ptr: int, nbytes: int) -> np.ndarray:
    """Return the bytes of device memory from this address on, as the device sees them.

    Raises: CUDARuntimeError outside of it.
    """
    if nbytes == 0:
        return np.empty(0, np.uint8)
    owner = region(ptr)
    if owner is None or ptr + nbytes > owner.address + owner.size:
        raise CUDARuntimeError(700)
    return owner.bytes[ptr - owner.address : ptr - owner.address + nbytes]


def used_bytes(device: int) -> int:
    """Return the bytes that this process has allocated on a device."""
    with lock:
        return sum(candidate.size for candidate in _regions.values() if candidate.device == device and not candidate.borrowed)


doomed: list[int] = []
"""Memory whose owner was collected: to free it there and then could wait for work within which that happened."""


def malloc(size: int) -> int:
    """Return the address of new memory, full of garbage."""
    while doomed:
        free(doomed.pop())
    device, limit = machine.device(), faults.asked("malloc")
    if size <= 0:
        raise CUDARuntimeError(1)
    if (limit is not None and size >= int(limit or 0)) or used_bytes(device) + size > total_bytes():
        raise CUDARuntimeError(2)
    if size % GRANULE == 0 or size > GRANULE:
        allocated = Region(size, device)
        allocated.bytes[: 2 * GRANULE] = 0xAB
        return allocated.address
    with lock:
        size = -(-size // 512) * 512
        on_device = [candidate for candidate in _shared if candidate.device == device]
        if not on_device or on_device[-1].small + size > GRANULE:
            on_device = [Region(GRANULE, device)]
            on_device[0].bytes[:] = 0xAB
            on_device[0].small = 512  # so that no array lies where its handle points
            _shared.extend(on_device)
        place = on_device[-1]
        place.small, place.live = place.small + size, place.live + 1
        return place.address + place.small - size


def total_bytes() -> int:
    """Return the memory of a device: $STANDIN_MEMORY, else 8 GiB."""
    return int(os.environ.get("STANDIN_MEMORY", str(8 << 30)))


def free(ptr: int) -> None:
    """Give memory back, when the device has done all its work; no other process may have it open."""
    if ptr == 0:
        return
    machine.synchronize()
    owner = region(ptr)
    if owner is None or owner.borrowed:
        raise CUDARuntimeError(1)
    if owner in _shared:
        owner.live -= 1
        if owner.live or owner is _shared[-1]:
            return
        _shared.remove(owner)
    if open_by := [int(pid) for pid in owner.openers if pid and os.path.exists(f"/proc/{pid}")]:
        raise RuntimeError(f"stand-in: memory is freed that processes {open_by} have open")
    owner.end()


def handle(ptr: int) -> bytes:
    """Return the IPC handle that opens the whole region of an address in another process."""
    owner = region(ptr)
    if owner is None or owner.borrowed:
        raise CUDARuntimeError(1)
    return HANDLE.pack(os.getpid(), owner.file, owner.size, owner.device)


def opened(raw: bytes) -> int:
    """Return the address here of another process's region."""
    pid, number, size, device = HANDLE.unpack(raw)
    if pid == os.getpid():
        raise CUDARuntimeError(201)
    faults.refuse("ipc_open", 205)
    if faults.asked("crash") is not None:
        os.kill(os.getpid(), signal.SIGSEGV)
    try:
        file = os.open(f"/proc/{pid}/fd/{number}", os.O_RDWR)
    except OSError:
        raise CUDARuntimeError(1) from None
    allocated = Region(size, device, file)
    allocated.openers[int(np.flatnonzero(allocated.openers == 0)[0])] = os.getpid()
    return allocated.address


def closed(ptr: int) -> None:
    """Unmap another process's region."""
    machine.synchronize()
    owner = region(ptr)
    if owner is None or not owner.borrowed:
        raise CUDARuntimeError(1)
    owner.openers[int(np.flatnonzero(owner.openers == os.getpid())[0])] = 0
    owner.end()
