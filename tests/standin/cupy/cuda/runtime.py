"""Functions of the CUDA runtime, as cupy.cuda.runtime has them."""

from __future__ import annotations

import ctypes
import os
import struct
from collections.abc import Callable
from typing import Any

import numpy as np

from .. import copies
from . import faults, machine, regions
from .faults import CUDARuntimeError
from .machine import Mark, Queue

memcpyHostToHost, memcpyHostToDevice, memcpyDeviceToHost, memcpyDeviceToDevice, memcpyDefault = range(5)
streamDefault, streamNonBlocking, streamLegacy, streamPerThread = 0, 1, 1, 2
eventDefault, eventBlockingSync, eventDisableTiming, eventInterprocess = 0, 1, 2, 4
hostAllocDefault, hostAllocPortable, hostAllocMapped, hostAllocWriteCombined = 0, 1, 2, 4
cudaIpcMemLazyEnablePeerAccess = 1
memoryTypeUnregistered, memoryTypeHost, memoryTypeDevice, memoryTypeManaged = range(4)
is_hip = False

_pinned: dict[int, tuple[int, Any]] = {}
_marks: dict[int, Mark] = {}
_files: dict[int, int] = {}
_invalid: set[int] = set()
_numbers = iter(range(0x5000, 1 << 62, 16))
_EVENT = struct.Struct("<qq48x")


def check_status(status: int) -> None:
    if status:
        raise CUDARuntimeError(status)


def _status(is_done: Callable[[], bool]) -> int:
    """Return the status of a query. Queries never raise CUDA's errors, not even those of earlier kernels."""
    try:
        if machine.errors:
            raise machine.errors[0]  # a fault that the emulator found is no CUDA error, and gets through with its message
        return 0 if is_done() else 600
    except CUDARuntimeError as error:
        return error.status


def getDeviceCount() -> int:
    if not machine.device_count():
        raise CUDARuntimeError(100)
    return machine.device_count()


def getDevice() -> int:
    return machine.device()


def setDevice(device: int) -> None:
    machine.use_device(device)


def getDeviceProperties(device: int) -> dict[str, Any]:
    machine.use_device(machine.device())
    return {
        "name": b"stand-in of a GPU",
        "major": 9,
        "minor": 0,
        "totalGlobalMem": regions.total_bytes(),
        "multiProcessorCount": 4,
        "l2CacheSize": 1 << 20,
        "pciBusID": device + 1,
        "pciDeviceID": 0,
        "pciDomainID": 0,
        "warpSize": 32,
        "sharedMemPerBlock": 49152,
    }


def deviceGetPCIBusId(device: int) -> str:
    return f"0000:{device + 1:02X}:00.0"


def deviceCanAccessPeer(device: int, peerDevice: int) -> int:
    machine.device()
    return int(device != peerDevice and faults.asked("no_peer") is None)


def deviceEnablePeerAccess(peerDevice: int) -> None:
    pair = machine.device(), peerDevice
    if peerDevice == pair[0] or not 0 <= peerDevice < machine.device_count():
        raise CUDARuntimeError(101)
    faults.refuse("no_peer", 217)
    if pair in machine.peer_access:
        raise CUDARuntimeError(704)
    machine.peer_access.add(pair)


def deviceSynchronize() -> None:
    machine.synchronize()


def driverGetVersion() -> int:
    return int(os.environ.get("STANDIN_DRIVER", "13000"))


def runtimeGetVersion() -> int:
    return 13000


def memGetInfo() -> tuple[int, int]:
    return regions.total_bytes() - regions.used_bytes(machine.device()), regions.total_bytes()


def malloc(size: int) -> int:
    return regions.malloc(size)


def free(ptr: int) -> None:
    machine.device()
    regions.free(ptr)


def hostAlloc(size: int, flags: int) -> int:
    machine.device()
    held = np.full(size + 4096, 0xAB, np.uint8)
    address = held.ctypes.data + -held.ctypes.data % 4096
    _pinned[address] = size, held
    return address


def freeHost(ptr: int) -> None:
    if ptr not in _pinned or _pinned[ptr][1] is None:
        raise CUDARuntimeError(1)
    machine.synchronize()
    del _pinned[ptr]


def forget(ptr: int) -> None:
    """Free host memory whose owner was collected, when what the device does with it is done."""
    held = _pinned.pop(ptr)
    for queue in (*machine.default.values(), *machine.queues.values()):
        if queue.work:
            queue.give(lambda: held and None)


def hostRegister(ptr: int, size: int, flags: int) -> None:
    machine.device()
    faults.refuse("host_register", 801)
    if any(at < ptr + size and ptr < at + n for at, (n, _) in _pinned.items()):
        raise CUDARuntimeError(712)
    _pinned[ptr] = size, None


def hostUnregister(ptr: int) -> None:
    machine.device()
    if ptr not in _pinned or _pinned[ptr][1] is not None:
        raise CUDARuntimeError(713)
    machine.synchronize()
    del _pinned[ptr]


def _is_pinned(ptr: int, size: int) -> bool:
    return any(at <= ptr and ptr + size <= at + n for at, (n, _) in _pinned.items())


def _host(ptr: int, size: int) -> np.ndarray:
    return np.frombuffer((ctypes.c_ubyte * size).from_address(ptr), np.uint8)


def memcpyAsync(dst: int, src: int, size: int, kind: int, stream: int) -> None:
    """Pinned memory is read and written late. Other host memory is read before this returns, or written by then."""
    to_device, from_device = regions.region(dst) is not None, regions.region(src) is not None
    if kind != memcpyDefault and (to_device, from_device) != (kind in (1, 3), kind in (2, 3)):
        raise CUDARuntimeError(1)
    if size == 0:
        return
    if to_device != from_device:
        copies.note("to device" if to_device else "to host", size)
    late = (to_device or _is_pinned(dst, size)) and (from_device or _is_pinned(src, size))
    source = None if from_device else _host(src, size) if late else _host(src, size).copy()

    def copy() -> None:
        came = regions.bytes_at(src, size) if source is None else source
        (regions.bytes_at(dst, size) if to_device else _host(dst, size))[:] = came

    if late and from_device and not to_device and faults.asked("copy_lost") is not None:
        machine.queue_of(stream).give(lambda: False)
    machine.launch(copy, stream)
    if not late and not to_device:
        streamSynchronize(stream)


def memcpy(dst: int, src: int, size: int, kind: int) -> None:
    memcpyAsync(dst, src, size, kind, 0)
    if kind != memcpyDeviceToDevice:
        streamSynchronize(0)


def memsetAsync(ptr: int, value: int, size: int, stream: int) -> None:
    machine.launch(lambda: regions.bytes_at(ptr, size).fill(value), stream)


def memset(ptr: int, value: int, size: int) -> None:
    memsetAsync(ptr, value, size, 0)


def streamCreateWithFlags(flags: int) -> int:
    number = next(_numbers)
    machine.queues[number] = Queue(machine.device(), not flags & streamNonBlocking)
    return number


def streamCreate() -> int:
    return streamCreateWithFlags(streamDefault)


def streamDestroy(stream: int) -> None:
    queue = machine.queues.pop(stream, None)
    if queue is None:
        raise CUDARuntimeError(400)
    machine.left.append(queue)  # its work goes on


def streamSynchronize(stream: int) -> None:
    queue = machine.queue_of(stream)
    queue.reach(queue.given)


def streamQuery(stream: int) -> int:
    return _status(lambda: not machine.queue_of(stream).work)


def streamWaitEvent(stream: int, event: int, flags: int = 0) -> None:
    _mark(event).hold(machine.queue_of(stream))


def _mark(event: int) -> Mark:
    if event not in _marks:
        machine.device()
        raise CUDARuntimeError(400)
    return _marks[event]


def eventCreateWithFlags(flags: int) -> int:
    machine.device()
    if flags & eventInterprocess and not flags & eventDisableTiming:
        raise CUDARuntimeError(1)
    number = next(_numbers)
    if flags & eventInterprocess:
        _files[number] = os.memfd_create("standin-event", os.MFD_CLOEXEC)
        os.ftruncate(_files[number], 4096)
        _marks[number] = Mark(_shared(_files[number]))
        if (lost := faults.asked("event_lost")) is not None:
            _marks[number].lost_from = int(lost or 3)
    else:
        _marks[number] = Mark()
    return number


def _shared(file: int) -> np.ndarray:
    import mmap

    return np.frombuffer(mmap.mmap(file, 4096), np.int64)[:3]


def eventCreate() -> int:
    return eventCreateWithFlags(eventDefault)


def eventDestroy(event: int) -> None:
    _mark(event)
    _marks.pop(event, None)
    if event in _files:
        os.close(_files.pop(event))


def eventRecord(event: int, stream: int) -> None:
    _mark(event).record(machine.queue_of(stream))


def eventQuery(event: int) -> int:
    return 400 if event in _invalid else _status(lambda: _mark(event).here())


def eventSynchronize(event: int) -> None:
    _mark(event).wait()
    if machine.errors:
        raise machine.errors[0]


def eventElapsedTime(start: int, end: int) -> float:
    return float(_mark(end).counts[2] - _mark(start).counts[2]) / 1e6


def ipcGetMemHandle(devPtr: int) -> bytes:
    machine.device()
    return regions.handle(devPtr)


def ipcOpenMemHandle(handle: bytes, flags: int = cudaIpcMemLazyEnablePeerAccess) -> int:
    machine.device()
    return regions.opened(handle)


def ipcCloseMemHandle(devPtr: int) -> None:
    machine.device()
    regions.closed(devPtr)


def ipcGetEventHandle(event: int) -> bytes:
    machine.device()
    if event not in _files:
        raise CUDARuntimeError(400)
    return _EVENT.pack(os.getpid(), _files[event])


def ipcOpenEventHandle(handle: bytes) -> int:
    machine.device()
    pid, number = _EVENT.unpack(handle)
    if pid == os.getpid():
        raise CUDARuntimeError(201)
    faults.refuse("ipc_event", 205)
    file = os.open(f"/proc/{pid}/fd/{number}", os.O_RDWR)
    opened = next(_numbers)
    _marks[opened] = Mark(_shared(file))
    os.close(file)
    if faults.asked("event_invalid") is not None:
        _invalid.add(opened)
    return opened


class PointerAttributes:
    """What CUDA knows of an address."""

    def __init__(self, device: int, devicePointer: int, hostPointer: int, type: int = -1):
        self.device, self.devicePointer, self.hostPointer, self.type = device, devicePointer, hostPointer, type


def pointerGetAttributes(ptr: int) -> PointerAttributes:
    owner = regions.region(ptr)
    if owner is not None:
        return PointerAttributes(owner.device, ptr, 0, memoryTypeDevice)
    return PointerAttributes(-2, 0, ptr, memoryTypeHost if _is_pinned(ptr, 1) else memoryTypeUnregistered)
