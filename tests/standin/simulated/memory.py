"""Device memory: files without names that processes can share, each mapped twice.

The host cannot read the addresses that programs get. One that does, like an MPI library that knows
nothing of CUDA, ends by SIGSEGV, as on a real machine. The emulator opens them for the time of a
kernel; copies and libraries use the other mapping.
"""

from __future__ import annotations

import bisect
import ctypes
import mmap
import os
import signal
import struct
from collections.abc import Callable
from functools import partial

import numpy as np

from hpcai.common import linux
from tests.cuda.emulator import Span
from tests.support.kernels import pages

from . import calls, faults, machine
from .faults import Status, error

GRANULE = 2 << 20
"""Smaller allocations share a region of this size, and so its IPC handle."""

ALIGNMENT = 512

GARBAGE, GARBAGE_BYTES = 0xFF, 4 << 20
"""The first bytes of new memory are NaN as floats, and -1 as integers."""

HANDLE = struct.Struct("<qqqq32x")
"""What a handle holds: process, file descriptor, bytes, device."""


class Region:
    """One mapping of device memory between two guard pages.

    A page behind its file lists the processes that have it open.
    """

    def __init__(self, size: int, device: int, borrowed_file: int | None = None):
        self.size = pages.rounded_up(size, mmap.PAGESIZE)
        self.device = device
        self.is_borrowed = borrowed_file is not None
        self.file = borrowed_file
        if self.file is None:
            self.file = linux.memfd_create("simulated-memory")
            os.ftruncate(self.file, self.size + mmap.PAGESIZE)
        self._own_address = pages.map_guarded(self.size + mmap.PAGESIZE, pages.OPEN, self.file)
        whole = host_bytes(self._own_address, self.size + mmap.PAGESIZE)
        self.bytes = whole[: self.size]
        self.openers = whole[self.size :].view(np.int64)
        if not self.is_borrowed and not calls.dry:
            self.bytes[:GARBAGE_BYTES] = GARBAGE
        self.used_bytes = 0
        self.allocations: set[int] = set()
        with machine.turn:
            self.address = pages.map_guarded(
                self.size, pages.OPEN if _host_may_read else pages.CLOSED, self.file
            )
            _set_regions([*_table[1], self])

    def close_file(self) -> None:
        if self.file is not None:
            os.close(self.file)
            self.file = None

    def unmap(self) -> None:
        with machine.turn:
            _set_regions([other for other in _table[1] if other is not self])
            pages.unmap_guarded(self.address, self.size)
            pages.unmap_guarded(self._own_address, self.size + mmap.PAGESIZE)
            self.close_file()


# sorted, and replaced as a whole, so that readers need no lock
_table: tuple[list[int], list[Region]] = [], []
_spans: dict[tuple[int, frozenset[tuple[int, int]]], ctypes.Array[Span]] = {}
_granules: dict[int, Region] = {}  # of each device the one that small allocations come from
_retired: list[tuple[list[machine.Position], Callable[[], None]]] = []
_host_may_read = False


def _set_regions(regions: list[Region]) -> None:
    global _table
    regions.sort(key=lambda one: one.address)
    _table = [one.address for one in regions], regions
    _spans.clear()


def region(address: int) -> Region | None:
    """Return the region that holds an address, or None."""
    addresses, regions = _table
    at = bisect.bisect_right(addresses, address) - 1
    return regions[at] if at >= 0 and address < addresses[at] + regions[at].size else None


def host_bytes(address: int, nbytes: int) -> np.ndarray:
    return np.frombuffer((ctypes.c_char * nbytes).from_address(address), np.uint8)


def bytes_at(address: int, nbytes: int) -> np.ndarray:
    """Return device memory as it is now. Raises: CUDARuntimeError outside of it."""
    if nbytes == 0:
        return np.empty(0, np.uint8)
    owner = region(address)
    if owner is None or address + nbytes > owner.address + owner.size:
        raise error(Status.ILLEGAL_ADDRESS)
    start = address - owner.address
    return owner.bytes[start : start + nbytes]


def array_at(
    address: int, dtype: np.dtype, shape: tuple[int, ...], steps: tuple[int, ...] | None = None
) -> np.ndarray:
    """Return a view of device memory. steps: the strides in elements, by default those of C order."""
    itemsize = np.dtype(dtype).itemsize
    if steps is None or 0 in shape:
        return bytes_at(address, int(np.prod(shape)) * itemsize).view(dtype).reshape(shape)
    last = sum((length - 1) * step for length, step in zip(shape, steps, strict=True))
    return np.ndarray(
        shape,
        dtype,
        bytes_at(address, (last + 1) * itemsize),
        0,
        [step * itemsize for step in steps],
    )


def spans(device: int) -> ctypes.Array[Span]:
    """Return the closed memory that a kernel on this device may open. Call it with `machine.turn`."""
    key = device, frozenset(machine.peer_access)
    if key not in _spans:
        reachable = [
            Span(one.address, one.size)
            for one in _table[1]
            if one.device == device
            or one.is_borrowed
            or (device, one.device) in machine.peer_access
        ]
        _spans[key] = (Span * len(reachable))(*reachable)
    return _spans[key]


def follow_awareness() -> None:
    """Open or close all memory for the host if the fault `aware` has changed, which a test may do
    while cupy's pool lives on.
    """
    global _host_may_read
    if _host_may_read != (faults.asked("aware") is not None):
        with machine.turn:
            _host_may_read = faults.asked("aware") is not None
            for one in _table[1]:
                pages.protect(one.address, one.size, pages.OPEN if _host_may_read else pages.CLOSED)


def total_bytes() -> int:
    return int(os.environ.get("STANDIN_MEMORY", 80 << 30))


def used_bytes(device: int) -> int:
    return sum(one.size for one in _table[1] if one.device == device and not one.is_borrowed)


def allocate(size: int) -> int:
    """Return the address of new memory on the current device."""
    release_retired()
    follow_awareness()
    device = machine.device()
    limit = faults.asked("malloc")
    if (limit is not None and size >= int(limit or 0)) or used_bytes(device) + size > total_bytes():
        raise error(Status.OUT_OF_MEMORY)
    size = pages.rounded_up(size, ALIGNMENT)
    with machine.turn:
        if size > GRANULE - ALIGNMENT:
            owner = Region(size, device)
        else:
            owner = _granules.get(device)
            if owner is None or owner.used_bytes + size > GRANULE:
                owner = _granules[device] = Region(GRANULE, device)
                owner.used_bytes = ALIGNMENT  # so that no array lies where its handle points
        address = owner.address + owner.used_bytes
        owner.used_bytes += size
        owner.allocations.add(address)
        return address


def free(address: int) -> None:
    """Give memory back when the device has done all its work. No other process may have it open."""
    owner = region(address)
    if owner is None or address not in owner.allocations:
        raise error(Status.INVALID_VALUE)
    _when_idle(partial(_release, owner, address))


def _release(owner: Region, address: int) -> None:
    with machine.turn:
        owner.allocations.remove(address)
        if owner.allocations:
            return
        if open_in := [
            int(process)
            for process in owner.openers
            if process and os.path.exists(f"/proc/{process}")
        ]:
            raise RuntimeError(f"simulated GPU: memory is freed that processes {open_in} have open")
        if _granules.get(owner.device) is owner:
            del _granules[owner.device]
        owner.unmap()


def _when_idle(release: Callable[[], None]) -> None:
    if machine.is_working():
        retire(release)
    else:
        machine.synchronize()
        release()


def retire(release: Callable[[], None]) -> None:
    """Have `release` called some time after the work that has been given so far, without waiting
    for it.
    """
    _retired.append((machine.ends(), release))


def release_retired() -> None:
    with machine.turn:
        while _retired and all(end.is_reached() for end in _retired[0][0]):
            _retired.pop(0)[1]()


def handle(address: int) -> bytes:
    """Return the IPC handle that opens the whole region of an address in another process."""
    owner = region(address)
    if owner is None or owner.is_borrowed or owner.file is None:
        raise error(Status.INVALID_VALUE)
    return HANDLE.pack(os.getpid(), owner.file, owner.size, owner.device)


def open_handle(raw: bytes) -> int:
    """Return the address here of another process's region."""
    process, file, size, device = HANDLE.unpack(raw)
    if process == os.getpid():
        raise error(Status.INVALID_CONTEXT)
    faults.refuse("ipc_open", Status.MAPPING_FAILED)
    if faults.asked("crash") is not None:
        os.kill(os.getpid(), signal.SIGSEGV)
    try:
        borrowed = Region(size, device, os.open(f"/proc/{process}/fd/{file}", os.O_RDWR))
    except OSError:
        raise error(Status.INVALID_VALUE) from None
    with pages.locked(borrowed.file):
        borrowed.openers[np.flatnonzero(borrowed.openers == 0)[0]] = os.getpid()
    borrowed.close_file()
    return borrowed.address


def close_handle(address: int) -> None:
    borrowed = region(address)
    if borrowed is None or not borrowed.is_borrowed:
        raise error(Status.INVALID_VALUE)

    def release() -> None:
        borrowed.openers[np.flatnonzero(borrowed.openers == os.getpid())[0]] = 0
        borrowed.unmap()

    _when_idle(release)
