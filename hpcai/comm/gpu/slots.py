"""Slots: GPU memory in which a message waits for a receiver on the same node.

A slot comes from cudaMalloc, since an IPC handle names a whole allocation, and cupy's pool may free
its allocations while another process maps them. Slots and mappings belong to the process and are
never freed: a receiver may open a slot after the sender has dropped the communicator, and no rank
has to wait for another rank to unmap anything.
"""

from __future__ import annotations

import struct
import threading
from collections import defaultdict, deque
from typing import Any, NamedTuple

from hpcai.comm.gpu import memory

SMALLEST_BYTES = 1 << 14
"""A slot's size is a power of two from this size on."""

BLOCK_BYTES = 2 << 20
"""Small slots share an allocation of this size, the driver's page."""

HANDLE_BYTES = 64
"""The length of CUDA's IPC handles."""

_OFFER = struct.Struct(f"<{HANDLE_BYTES}sq{HANDLE_BYTES}s")
"""The handle of a slot's allocation, its offset there, and the event after which it is filled."""


class OpenedEvent(NamedTuple):
    """Another process's event. As with cupy's events, `ptr` is its address."""

    ptr: int


class SharedEvent:
    """An event of this process, for which other processes can wait."""

    def __init__(self, xp: Any):
        self.event = xp.cuda.Event(disable_timing=True, interprocess=True)
        self.handle: bytes = xp.cuda.runtime.ipcGetEventHandle(self.event.ptr)

    def record(self, stream: Any) -> bytes:
        """Record the event behind the work on the stream, and return its handle."""
        self.event.record(stream)
        return self.handle


class MessageSlot:
    """Memory for one message.

    last_use: the event after which no GPU reads or writes it; None if it is new.
    """

    def __init__(self, allocation: int, offset: int, free_list: deque[MessageSlot]):
        self.address = allocation + offset
        self.last_use: Any = None
        self._allocation = allocation
        self._free_list = free_list
        self._filled: SharedEvent | None = None
        self._memory_handle = b""

    def offer(self, xp: Any, stream: Any) -> bytes:
        """Return what another process needs to read the slot after the work on the stream.

        Raises: CUDARuntimeError.
        """
        if self._filled is None:
            self._memory_handle = xp.cuda.runtime.ipcGetMemHandle(self._allocation)
            self._filled = SharedEvent(xp)
        offset = self.address - self._allocation
        return _OFFER.pack(self._memory_handle, offset, self._filled.record(stream))

    def release(self, last_use: Any) -> None:
        """Let a later message fill the slot after this event."""
        self.last_use = last_use
        self._free_list.append(self)


class OpenedSlot(NamedTuple):
    """Another process's slot.

    filled: the sender's event. emptied: this process's event, which it records after reading.
    """

    address: int
    filled: OpenedEvent
    emptied: SharedEvent


_lock = threading.RLock()  # ranks may be threads
_free: defaultdict[tuple[int, int], deque[MessageSlot]] = defaultdict(deque)
_by_address: dict[int, MessageSlot] = {}
_opened_slots: dict[tuple[int, bytes], OpenedSlot] = {}
_opened_memory: dict[tuple[int, bytes], int] = {}
_opened_events: dict[tuple[int, bytes], OpenedEvent] = {}


def take(xp: Any, nbytes: int) -> MessageSlot:
    """Return the slot of the current GPU that has been free the longest.

    Raises: CUDARuntimeError if the GPU has no memory.
    """
    size = max(SMALLEST_BYTES, 1 << (nbytes - 1).bit_length())
    with _lock:
        free_list = _free[xp.cuda.get_device_id(), size]
        if not free_list:
            allocated_bytes = max(size, BLOCK_BYTES)
            allocation = memory.allocate(xp, allocated_bytes)
            for offset in range(0, allocated_bytes, size):
                slot = MessageSlot(allocation, offset, free_list)
                _by_address[slot.address] = slot
                free_list.append(slot)
        return free_list.popleft()


def at(address: int) -> MessageSlot:
    """Return this process's slot at an address."""
    return _by_address[address]


def open_slot(xp: Any, offer: bytes) -> OpenedSlot:
    """Map an offered slot for the current GPU, once. offer: may have trailing bytes.

    Raises: CUDARuntimeError.
    """
    device = xp.cuda.get_device_id()
    key = (device, offer[: _OFFER.size])
    with _lock:
        if key not in _opened_slots:
            memory_handle, offset, event_handle = _OFFER.unpack_from(offer)
            memory_key = (device, memory_handle)
            if memory_key not in _opened_memory:
                _opened_memory[memory_key] = xp.cuda.runtime.ipcOpenMemHandle(memory_handle)
            address = _opened_memory[memory_key] + offset
            _opened_slots[key] = OpenedSlot(address, open_event(xp, event_handle), SharedEvent(xp))
        return _opened_slots[key]


def open_event(xp: Any, handle: bytes) -> OpenedEvent:
    """Open another process's event for the current GPU, once. Raises: CUDARuntimeError."""
    key = (xp.cuda.get_device_id(), handle)
    with _lock:
        if key not in _opened_events:
            _opened_events[key] = OpenedEvent(xp.cuda.runtime.ipcOpenEventHandle(handle))
        return _opened_events[key]
