"""CUDA's runtime: each public function takes the place of the one in cupy.cuda.runtime."""

from __future__ import annotations

import itertools
import os
import threading
from collections.abc import Callable
from typing import Any

from cupy_backends.cuda.api import runtime as real

from . import calls, capture, faults, machine, memory, transfers, waits
from .events import Event, SharedEvent
from .faults import Status, error
from .machine import Goal, Queue
from .transfers import Rows

PRIVATE = "_ensure_context", "_deviceEnsurePeerAccess"

MULTIPROCESSORS = 132 if machine.DRY else 1
"""Few, so that the threads of kernels loop and launches are cheap to emulate; those of an H100 in a
dry process.
"""

ATTRIBUTES = {
    real.cudaDevAttrMaxThreadsPerBlock: 1024,
    real.cudaDevAttrMaxSharedMemoryPerBlock: 48 << 10,
    real.cudaDevAttrWarpSize: 32,
    real.cudaDevAttrMultiProcessorCount: MULTIPROCESSORS,
    real.cudaDevAttrMaxThreadsPerMultiProcessor: 2048,
    real.cudaDevAttrL2CacheSize: 1 << 20,
    75: 9,  # the compute capability, for which cupy has no public constants
    76: 0,
}
"""All other attributes are 1."""

POLLS_OF_A_WAIT = 4
"""A thread that has polled the same work so often waits for it, and so does that work."""


class _Thread(threading.local):
    def __init__(self) -> None:
        self.polls: dict[Goal, int] = {}


_thread = _Thread()
_handles = itertools.count(0x5000, 16)
_events: dict[int, Event] = {}
_invalid_events: set[int] = set()


# Devices


def driverGetVersion() -> int:
    return int(os.environ.get("STANDIN_DRIVER", "13000"))


def getDeviceCount() -> int:
    machine.device()
    return machine.devices


def getDevice() -> int:
    return machine.device()


def setDevice(device: int) -> None:
    machine.use_device(device)
    machine.touch()  # since CUDA 12


def _ensure_context() -> None:
    machine.touch()


def deviceGetAttribute(attrib: int, device: int) -> int:
    return ATTRIBUTES.get(attrib, 1)


def getDeviceProperties(device: int) -> dict[str, Any]:
    machine.device()
    return {
        "name": b"stand-in of a GPU",
        "major": 9,
        "minor": 0,
        "totalGlobalMem": memory.total_bytes(),
        "multiProcessorCount": MULTIPROCESSORS,
        "l2CacheSize": ATTRIBUTES[real.cudaDevAttrL2CacheSize],
        "sharedMemPerBlock": ATTRIBUTES[real.cudaDevAttrMaxSharedMemoryPerBlock],
        "warpSize": 32,
        "pciDomainID": 0,
        "pciBusID": device + 1,
        "pciDeviceID": 0,
    }


def deviceGetPCIBusId(device: int) -> str:
    return f"0000:{device + 1:02X}:00.0"


def deviceCanAccessPeer(device: int, peerDevice: int) -> int:
    return int(device != peerDevice and faults.asked("no_peer") is None)


def deviceEnablePeerAccess(peerDevice: int) -> None:
    if (machine.device(), peerDevice) in machine.peer_access:
        raise error(Status.PEER_ACCESS_ALREADY_ENABLED)
    _deviceEnsurePeerAccess(peerDevice)


def _deviceEnsurePeerAccess(peerDevice: int) -> None:
    if peerDevice == machine.device() or not 0 <= peerDevice < machine.devices:
        raise error(Status.INVALID_DEVICE)
    faults.refuse("no_peer", Status.PEER_ACCESS_UNSUPPORTED)
    machine.peer_access.add((machine.device(), peerDevice))


def deviceSynchronize() -> None:
    if waits.is_dropped("deviceSynchronize"):
        return
    machine.touch()
    calls.note("wait", "device")
    memory.follow_awareness()
    machine.synchronize()


# Memory


def memGetInfo() -> tuple[int, int]:
    machine.touch()
    return memory.total_bytes() - memory.used_bytes(machine.device()), memory.total_bytes()


def malloc(size: int) -> int:
    machine.touch()
    capture.refuse_unsafe_call()
    calls.note("allocation", "device", size)
    return memory.allocate(size) if size else 0


def free(ptr: int) -> None:
    if ptr:
        calls.note("wait", "device")
        memory.free(ptr)


def hostAlloc(size: int, flags: int) -> int:
    machine.touch()
    calls.note("allocation", "pinned", size)
    return transfers.allocate_pinned(size)


def freeHost(ptr: int) -> None:
    transfers.unpin(ptr, was_registered=False)


def hostRegister(ptr: int, size: int, flags: int) -> None:
    machine.touch()
    transfers.register(ptr, size)


def hostUnregister(ptr: int) -> None:
    transfers.unpin(ptr, was_registered=True)


def pointerGetAttributes(ptr: int) -> Any:
    if owner := memory.region(ptr):
        return real.PointerAttributes(owner.device, ptr, 0, real.memoryTypeDevice)
    if transfers.pinned_at(ptr):
        return real.PointerAttributes(machine.device(), ptr, ptr, real.memoryTypeHost)
    return real.PointerAttributes(real.cudaInvalidDeviceId, 0, ptr, real.memoryTypeUnregistered)


def pointerGetMemoryType(ptr: int) -> int:
    return pointerGetAttributes(ptr).type


def ipcGetMemHandle(devPtr: int) -> bytes:
    return memory.handle(devPtr)


def ipcOpenMemHandle(handle: bytes, flags: int = 1) -> int:
    machine.touch()
    return memory.open_handle(handle)


def ipcCloseMemHandle(devPtr: int) -> None:
    memory.close_handle(devPtr)


# Copies


def memcpy(dst: int, src: int, size: int, kind: int) -> None:
    transfers.copy(Rows(dst, size), Rows(src, size), kind, 0, is_async=False)


def memcpyAsync(dst: int, src: int, size: int, kind: int, stream: int) -> None:
    transfers.copy(Rows(dst, size), Rows(src, size), kind, stream, is_async=True)


def memcpyPeer(dst: int, dstDevice: int, src: int, srcDevice: int, size: int) -> None:
    memcpy(dst, src, size, transfers.DEVICE_TO_DEVICE)


def memcpyPeerAsync(
    dst: int, dstDevice: int, src: int, srcDevice: int, size: int, stream: int
) -> None:
    memcpyAsync(dst, src, size, transfers.DEVICE_TO_DEVICE, stream)


def memcpy2DAsync(
    dst: int, dpitch: int, src: int, spitch: int, width: int, height: int, kind: int, stream: int
) -> None:
    if width > min(dpitch, spitch):
        raise error(Status.INVALID_VALUE)
    transfers.copy(
        Rows(dst, width, height, dpitch),
        Rows(src, width, height, spitch),
        kind,
        stream,
        is_async=True,
    )


def memset(ptr: int, value: int, size: int) -> None:
    transfers.fill(ptr, value, size, 0)


def memsetAsync(ptr: int, value: int, size: int, stream: int) -> None:
    transfers.fill(ptr, value, size, stream)


# Streams


def streamCreate() -> int:
    return streamCreateWithPriority(0, 0)


def streamCreateWithFlags(flags: int) -> int:
    return streamCreateWithPriority(flags, 0)


def streamCreateWithPriority(flags: int, priority: int) -> int:
    machine.touch()
    handle = next(_handles)
    machine.queues[handle] = Queue(machine.device(), not flags & real.streamNonBlocking, priority)
    return handle


def streamDestroy(stream: int) -> None:
    """The stream's work goes on."""
    if machine.queues.pop(stream, None) is None:
        raise error(Status.INVALID_HANDLE)


def streamGetFlags(stream: int) -> int:
    return 0 if machine.queue_of(stream).blocking else real.streamNonBlocking


def streamGetPriority(stream: int) -> int:
    return machine.queue_of(stream).priority


def streamIsCapturing(stream: int) -> int:
    return 0


def streamSynchronize(stream: int) -> None:
    if waits.is_dropped("streamSynchronize"):
        return
    queue = machine.queue_of(stream)
    capture.refuse_unsafe_call()
    calls.note("wait", "stream")
    memory.follow_awareness()
    machine.wait(queue.give(None) if stream in machine.DEFAULT_STREAMS else queue.end())


def streamQuery(stream: int) -> int:
    calls.note_poll("stream")
    return _status(lambda: machine.queue_of(stream).end())


def streamWaitEvent(stream: int, event: int, flags: int = 0) -> None:
    if (record := _event(event).latest()) is None:
        return
    if waits.is_dropped("streamWaitEvent"):
        _overtake(stream, event)
    else:
        machine.queue_of(stream).give(None, after=[record])


def _overtake(stream: int, event: int, flags: int = 0) -> None:
    """In place of a wait, let the stream go before the work that the event follows."""
    if isinstance(record := _event(event).latest(), machine.Position):
        record.queue.overtakers[machine.queue_of(stream)] = record


def launchHostFunc(stream: int, callback: Callable[[Any], Any], arg: int) -> None:
    def call() -> None:
        callback(arg)

    machine.queue_of(stream).give(call)


def _status(find_goal: Callable[[], Goal | None]) -> int:
    """Return the status of a query.

    Queries return CUDA's errors, also those of earlier kernels, and do not raise them.
    """
    memory.follow_awareness()
    try:
        capture.refuse_unsafe_call()
        goal = find_goal()
        is_reached = goal is None or _poll(goal)
        if machine.errors:
            # what the emulator found is no CUDA error, and gets through with its message
            raise machine.errors[0]
    except real.CUDARuntimeError as failure:
        return failure.status
    return int(Status.SUCCESS if is_reached else Status.NOT_READY)


def _poll(goal: Goal) -> bool:
    if goal.is_reached():
        return True
    polls = _thread.polls
    if goal not in polls:
        polls = _thread.polls = {
            other: count for other, count in polls.items() if not other.is_reached()
        }
    polls[goal] = polls.get(goal, 0) + 1
    if polls[goal] < POLLS_OF_A_WAIT:
        return False
    with machine.turn:
        return goal.hurry()


# Events


def _event(handle: int) -> Event:
    if handle not in _events or handle in _invalid_events:
        machine.device()
        raise error(Status.INVALID_HANDLE)
    return _events[handle]


def _handle_of(event: Event) -> int:
    machine.touch()
    handle = next(_handles)
    _events[handle] = event
    return handle


def eventCreate() -> int:
    return eventCreateWithFlags(0)


def eventCreateWithFlags(flags: int) -> int:
    is_timed = not flags & real.eventDisableTiming
    if not flags & real.eventInterprocess:
        return _handle_of(Event(is_timed))
    if is_timed:
        raise error(Status.INVALID_VALUE)
    return _handle_of(SharedEvent())


def eventDestroy(event: int) -> None:
    if event not in _events:
        raise error(Status.INVALID_HANDLE)
    _events.pop(event).destroy()


def eventRecord(event: int, stream: int) -> None:
    queue = machine.queue_of(stream)
    if queue.device != _event(event).device:
        raise error(Status.INVALID_HANDLE)
    _event(event).record(queue)


def eventQuery(event: int) -> int:
    calls.note_poll("event")
    return _status(lambda: _event(event).latest())


def eventSynchronize(event: int) -> None:
    if waits.is_dropped("eventSynchronize"):
        return
    capture.refuse_unsafe_call()
    calls.note("wait", "event")
    memory.follow_awareness()
    if (record := _event(event).latest()) is not None:
        machine.wait(record)


def eventElapsedTime(start: int, end: int) -> float:
    first = _event(start)
    last = _event(end)
    if not all(event.is_timed and event.latest() is not None for event in (first, last)):
        raise error(Status.INVALID_HANDLE)
    if not all(event.latest().is_reached() for event in (first, last)):
        raise error(Status.NOT_READY)
    return 1e3 * (last.time_s - first.time_s)


def ipcGetEventHandle(event: int) -> bytes:
    shared = _event(event)
    if not isinstance(shared, SharedEvent):
        raise error(Status.INVALID_HANDLE)
    return shared.handle()


def ipcOpenEventHandle(handle: bytes) -> int:
    opened = _handle_of(SharedEvent.opened(handle))
    if faults.asked("event_invalid") is not None:
        _invalid_events.add(opened)
    return opened
