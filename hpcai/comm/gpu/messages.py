"""How the bytes of a message leave and reach a GPU.

message.py makes the header, and the sender adds a ticket that names the way.

    way      between               the bytes
    LENT     threads of a process  wait in a slot (slots.py), from which the receiver copies them
    OFFERED  processes of a node   likewise, by CUDA IPC. The receiver answers with an event, or
                                   refuses and then gets PIECES
    PIECES   all others            go by the transport: from the GPU's address if MPI is
                                   CUDA-aware, else through pinned memory

Only the two ranks take part. Each side decides alone whether its MPI gets a GPU's address, so
either array may be on the host. With slots, only streams wait for events. MPI knows nothing of
streams, so there the host waits for an event.
"""

from __future__ import annotations

import contextlib
import os
import struct
import sys
import threading
from collections import deque
from collections.abc import Callable, Hashable, Iterator, Sequence
from contextlib import AbstractContextManager
from functools import cached_property, partial
from typing import Any, NamedTuple

import numpy as np

from hpcai.comm.base.layout import NodeLayout
from hpcai.comm.base.protocols import Pending, Transport, start_channel, start_expected
from hpcai.comm.gpu import memory, mpi_aware, slots
from hpcai.comm.transport.mpi import ulfm
from hpcai.comm.transport.mpi.requests import progress_in_background
from hpcai.comm.transport.threads import ThreadTransport
from hpcai.comm.watchdog import streams
from hpcai.common import log
from hpcai.common.text import one_line
from hpcai.common.xp import Array, namespace

PIECE_BYTES = 4 << 20
"""The bytes of a piece in pinned memory. While one piece is in flight, the next is copied."""

LENT, OFFERED, PIECES = range(3)
"""The ways of a message."""

# The first of the transport's lanes for pieces, for answers to offers, and for the pieces of
# refused offers. Each kind is in order by itself, but may be sent after messages that follow it.
PIECE_LANES = 10
ANSWER_LANES = 12
REFUSED_LANES = 14

_TICKET = struct.Struct("<qq")
"""The way; and the address of a lent slot, or the bytes of a piece. An offer follows it."""


class GpuMessages:
    """What a communicator keeps for its messages of GPU arrays.

    refusing: the ranks that cannot open this rank's slots.
    """

    def __init__(self, transport: Transport, layout: NodeLayout):
        self.transport = transport
        self._layout = layout
        self.refusing: set[int] = set()
        self._streams: dict[Hashable, CopyStream] = {}
        self._on_program_stream: dict[int, streams.WatchedWork] = {}

    def way_to(self, peer: int) -> int:
        """Return the way of the next message to a rank."""
        if peer == self.transport.rank:
            return LENT
        if not self._is_on_node(peer) or peer in self.refusing:
            return PIECES
        if os.environ.get("HPCAI_REACH") == "0":
            return PIECES
        if ulfm.enabled():  # nothing ends a stream's wait for an event whose process has died
            return PIECES
        return LENT if isinstance(self.transport, ThreadTransport) else OFFERED

    def takes_addresses(self, peer: int) -> bool:
        """Return whether MPI gets GPU addresses in messages with a rank.

        On a node it would need CUDA IPC, as slots do.
        """
        return len(self._layout.nodes) > 1 and self._is_cuda_aware() and not self._is_on_node(peer)

    def stream(self, xp: Any, lane: int, receives: bool) -> CopyStream:
        """Return the current GPU's stream for the copies of a lane and direction."""
        key = (xp.cuda.get_device_id(), lane, receives)
        if key not in self._streams:
            activity = "a receive" if receives else "a send"
            self._streams[key] = CopyStream(self.transport, xp, activity)
        return self._streams[key]

    def watching(self, xp: Any, activity: str) -> AbstractContextManager[None]:
        """Watch a message's work on the current stream, which shows whether the GPU reaches it."""
        gpu = xp.cuda.get_device_id()
        if gpu not in self._on_program_stream:
            event = xp.cuda.Event(disable_timing=True)
            self._on_program_stream[gpu] = streams.WatchedWork(self.transport, event)
        return self._on_program_stream[gpu].watching(activity, shows_begin=True)

    def _is_on_node(self, peer: int) -> bool:
        return self._layout.node_of(peer) == self._layout.node_of(self.transport.rank)

    def _is_cuda_aware(self) -> bool:
        """Two ranks cannot prove the library by themselves, but a later collective may."""
        return self._is_allowed or mpi_aware.has_proven(self.transport)

    @cached_property
    def _is_allowed(self) -> bool:
        is_allowed = mpi_aware.is_allowed(self.transport)
        if not is_allowed and self.transport.ranks[self.transport.rank] == 0:
            mpi_aware.announce_staging(self.transport)
        return is_allowed


class CopyStream:
    """A stream for copies, so that the program's stream waits for a message only if it needs it."""

    def __init__(self, transport: Transport, xp: Any, activity: str):
        self.stream = xp.cuda.Stream(non_blocking=True)
        self._xp = xp
        self._activity = activity
        self._device = xp.cuda.Device()
        self._watched = streams.WatchedWork(transport, xp.cuda.Event(disable_timing=True))

    def copy(self, to: int, source: int, nbytes: int, after: Sequence[Any]) -> Any:
        """Copy between addresses after some events, and return the copy's event.

        Any thread may call it.
        """
        with self._device, self._watched.watching(self._activity, self.stream):
            for event in after:
                self._xp.cuda.runtime.streamWaitEvent(self.stream.ptr, event.ptr)
            memory.copy(self._xp, to, source, nbytes, self.stream)
            return self.stream.record()


class _AfterEvent:
    """The GPU's work up to an event, as a pending message.

    A wait for it keeps other messages moving.
    """

    def __init__(self, event: Any, transport: Transport, activity: str):
        self._event = event
        self._transport = transport
        self._activity = activity
        self._is_done = False

    def done(self) -> bool:
        """Return whether the GPU has reached the event.

        Raises: CUDARuntimeError if it has failed.
        """
        self._is_done = self._is_done or streams.is_done(self._event)
        return self._is_done

    def wait(self) -> None:
        """Wait on the host until the GPU has reached the event.

        Raises: StallError at the timeout; CUDARuntimeError.
        """
        if not self.done():
            streams.synchronize(self._event, self._transport, self._activity)


class _InOrder:
    """Pending messages in order.

    Each may have an action, which runs once when the message has ended.
    """

    def __init__(self, *parts: Pending, gpu: Any = None):
        """gpu: the one whose addresses MPI may have."""
        self._gpu = gpu
        self._parts: deque[tuple[Pending, Callable[[], object] | None]] = deque(
            (part, None) for part in parts
        )

    def append(self, part: Pending, action: Callable[[], object] | None = None) -> None:
        """Add a message at the end."""
        self._parts.append((part, action))

    def done(self) -> bool:
        """Run the actions that are due, and return whether all messages have ended."""
        while self._parts:
            part, action = self._parts[0]
            with _in_context(self._gpu):
                if not part.done():
                    break
            _, action = self._parts.popleft()
            if action is not None:
                action()
        return not self._parts

    def wait(self) -> None:
        """Wait for all messages, and run their actions."""
        while not self.done():
            oldest, _ = self._parts[0]
            with _in_context(self._gpu):
                oldest.wait()


class _Step:
    """An action that another rank may be waiting for.

    So it lies in `transport.expected`, where every wait of this rank runs it as soon as it is due,
    after the earlier steps of its queue.
    """

    def __init__(
        self, transport: Transport, queue: Hashable, due: Pending, action: Callable[[], object]
    ):
        self.header_here = due
        self._transport = transport
        self._queue = (id(transport), queue)
        self._action: Callable[[], object] | None = action
        transport.expected.setdefault(self._queue, []).append(self)
        self._count(1)

    def take_array(self) -> None:
        """Run the action."""
        action = self._action
        self._action = None
        assert action is not None
        self._count(-1)
        action()

    def done(self) -> bool:
        """Return whether the action has run."""
        if self._action is not None:
            start_channel(self._transport.expected, self._queue)
        return self._action is None

    def wait(self) -> None:
        """Return when the action has run."""
        while not self.done():
            self._transport.expected[self._queue][0].header_here.wait()

    def _count(self, change: int) -> None:
        """Count this step as a message in flight, so that waits in shared memory advance it."""
        if self._transport.in_flight is not None:
            self._transport.in_flight[0] += change


class GpuTransfer:
    """A GPU array on its way to a rank.

    It is sent as it is after the work that is on the current stream now.

    Attributes:
        ticket: tells the receiver the way.
        way: may be PIECES where `way_to` said otherwise, if there is no slot.
    """

    def __init__(self, messages: GpuMessages, x: Any, to: int, lane: int, copies: bool):
        """copies: whether the caller may change `x` after `flush`, and not only after `wait`."""
        self._messages = messages
        self._transport = messages.transport
        self._xp = namespace(x)
        self._device = streams.latest_gpu = x.device
        self._nbytes = x.nbytes
        self._to = to
        self._lane = lane
        self._steps = _InOrder()
        self._requests = _InOrder(gpu=x.device)
        self._last_from_host: Pending | None = None
        start_expected(self._transport.expected)  # answers release slots
        with self._device, messages.watching(self._xp, "a send"):
            self.way = messages.way_to(to)
            ticket = None if self.way == PIECES else self._by_slot(x)
            if ticket is None:
                self.way = PIECES
                ticket = self._by_pieces(x, copies)
        self.ticket: bytes = ticket

    def flush(self) -> None:
        """Wait until the transport has all pieces, so that the message needs no further calls."""
        if self.way == PIECES:
            self._steps.wait()

    def move(self) -> None:
        """Have a thread move the pieces in host memory."""
        if self._last_from_host is not None and not self.done():
            progress_in_background(self._last_from_host)

    def done(self) -> bool:
        """Return whether the message has ended."""
        return self._steps.done() and self._requests.done()

    def wait(self) -> None:
        """Return when the message has ended."""
        self._steps.wait()
        self._requests.wait()

    def _by_slot(self, x: Any) -> bytes | None:
        """Copy `x` into a slot on the current stream; return the ticket, or None if refused."""
        cuda = self._xp.cuda.runtime
        stream = self._xp.cuda.get_current_stream()
        try:
            slot = slots.take(self._xp, self._nbytes)
        except cuda.CUDARuntimeError as error:
            _warn_through_host(error)
            return None
        if slot.last_use is not None:
            cuda.streamWaitEvent(stream.ptr, slot.last_use.ptr)
        memory.copy(self._xp, slot.address, x.data.ptr, self._nbytes, stream)
        slot.last_use = stream.record()
        if self.way == LENT:
            return _TICKET.pack(LENT, slot.address)
        try:
            offer = slot.offer(self._xp, stream)
        except cuda.CUDARuntimeError as error:
            _warn_through_host(error)
            self._messages.refusing.add(self._to)
            slot.release(slot.last_use)
            return None
        # The receiver answers with a byte, 1 if it has opened the slot, and an event's IPC handle.
        answer = np.empty(1 + slots.HANDLE_BYTES, np.uint8)
        answer_request = self._transport.receive(answer, self._to, ANSWER_LANES + self._lane)
        self._when(answer_request, ANSWER_LANES, partial(self._take_answer, slot, answer))
        return _TICKET.pack(OFFERED, PIECE_BYTES) + offer

    def _take_answer(self, slot: slots.MessageSlot, answer: Array) -> None:
        """Release the slot. If the receiver could not open it, send its bytes first."""
        with self._device:
            has_opened = answer[0]
            if not has_opened:
                self._messages.refusing.add(self._to)
                slot.release(self._download(slot.address, slot.last_use, REFUSED_LANES))
                return
            try:
                slot.release(slots.open_event(self._xp, answer[1:].tobytes()))
            except self._xp.cuda.runtime.CUDARuntimeError as error:
                # nothing tells when this slot is free, so it stays taken
                _warn_through_host(error)
                self._messages.refusing.add(self._to)

    def _by_pieces(self, x: Any, copies: bool) -> bytes:
        """Arrange to send `x` by the transport after the current stream's work; return the ticket.

        It goes in one piece from its GPU address if MPI takes that, else through pinned memory.

        copies: whether MPI gets a copy of `x`, so that the caller may change `x` early.
        """
        stream = self._xp.cuda.get_current_stream()
        if not self._messages.takes_addresses(self._to):
            self._download(x.data.ptr, stream.record(), PIECE_LANES, owner=x)
            return _TICKET.pack(PIECES, PIECE_BYTES)
        device_bytes = memory.DeviceBytes.of(x.copy("A") if copies else x)
        gpu_work = _AfterEvent(stream.record(), self._transport, "a send")
        self._when(gpu_work, PIECE_LANES, partial(self._send, device_bytes, PIECE_LANES))
        return _TICKET.pack(PIECES, self._nbytes)

    def _download(
        self, address: int, written_event: Any, first_lane: int, owner: object = None
    ) -> Any:
        """Copy the bytes to pinned memory after an event, and send each piece when it is there.

        Return the last copy's event.

        owner: of the memory at `address`, which is kept until the copies have ended.
        """
        staged = _pinned_bytes(self._xp, self._nbytes)
        stream = self._messages.stream(self._xp, self._lane, receives=False)
        for part in _pieces(self._nbytes, PIECE_BYTES):
            piece = staged[part]
            copy_event = stream.copy(
                piece.ctypes.data, address + part.start, piece.size, [written_event]
            )
            due = _AfterEvent(copy_event, self._transport, "a send")
            self._when(due, first_lane, partial(self._send, piece, first_lane, owner))
        streams.keep_until(copy_event, staged)
        return copy_event

    def _when(self, due: Pending, first_lane: int, action: Callable[[], object]) -> None:
        """Run `action` once `due` has ended, after the earlier actions for this rank and lane."""
        self._steps.append(_Step(self._transport, (self._to, first_lane + self._lane), due, action))

    def _send(self, piece: Any, first_lane: int, owner: object = None) -> None:
        """Give a piece to the transport. owner: only kept alive by the step that calls this."""
        with _in_context(self._device):
            request = self._transport.send(piece, self._to, first_lane + self._lane)
        self._requests.append(request)
        if type(piece) is np.ndarray:
            self._last_from_host = request


class GpuDestination:
    """A GPU array that receives a message.

    It is written after the work that is on the current stream now.
    """

    def __init__(self, messages: GpuMessages, x: Any, source: int, lane: int):
        self.xp = namespace(x)
        self.device = streams.latest_gpu = x.device
        self.size = x.nbytes
        self.mpi_takes_address = messages.takes_addresses(source)
        self._transport = messages.transport
        self._messages = messages
        self._held = [x]  # until `join`
        with self.device:
            self._stream = messages.stream(self.xp, lane, receives=True)
            self._earlier_work = self.xp.cuda.get_current_stream().record()
        self._written: Any = None

    def bytes_for_mpi(self, part: slice) -> Any:
        """Return a range of the array's bytes for a transport."""
        x = self._held[0]
        return memory.DeviceBytes(x.data.ptr + part.start, part.stop - part.start, x)

    def ready(self, header: Pending) -> Pending:
        """Return what the array's receive must wait for: the header, and for MPI the GPU's work."""
        if self.mpi_takes_address:
            return _Both(header, _AfterEvent(self._earlier_work, self._transport, "a receive"))
        return header

    def write(self, offset: int, source: int, nbytes: int, after: Sequence[Any] = ()) -> Any:
        """Copy from an address into the array after some events, and return the copy's event."""
        to = self._held[0].data.ptr + offset
        self._written = self._stream.copy(to, source, nbytes, [self._earlier_work, *after])
        streams.keep_until(self._written, self._held)
        return self._written

    def upload(self, offset: int, piece: Array) -> None:
        """Copy bytes from pinned memory into the array."""
        streams.keep_until(self.write(offset, piece.ctypes.data, piece.size), piece)

    def fill(self, values: Array) -> None:
        """Copy all of the array's bytes from the host."""
        if values.size:
            staged = _pinned_bytes(self.xp, values.size)
            staged[...] = values
            self.upload(0, staged)

    def join(self) -> None:
        """Make the current stream wait for the copies into the array, and release the array."""
        if self._written is not None:
            with self.device, self._messages.watching(self.xp, "a receive"):
                self.xp.cuda.get_current_stream().wait_event(self._written)
        self._held.clear()


class _Both(NamedTuple):
    """Two pending messages. Unlike `_InOrder`, the pair may be polled from within its own wait."""

    first: Pending
    second: Pending

    def done(self) -> bool:
        """Return whether both have ended."""
        return self.first.done() and self.second.done()

    def wait(self) -> None:
        """Wait for both."""
        self.first.wait()
        self.second.wait()


Target = GpuDestination | np.ndarray
"""Where a message's bytes go: into a GPU array, or into the flat bytes of a host array."""


def receive(
    messages: GpuMessages, target: Target, ticket: bytes, source: int, lane: int
) -> Pending:
    """Start to receive what a `GpuTransfer` with this ticket sends.

    When the result has ended, join a GpuDestination.
    """
    transport = messages.transport
    way, address_or_piece_bytes = _TICKET.unpack_from(ticket)
    if way == LENT:
        slot = slots.at(address_or_piece_bytes)
        emptied, pending = _read(messages, target, slot.address, slot.last_use, lane)
        slot.release(emptied)
        return pending
    piece_bytes = address_or_piece_bytes
    if way == PIECES:
        return receive_pieces(transport, target, piece_bytes, source, PIECE_LANES + lane)
    opened = _open(target, ticket[_TICKET.size :])
    # The answer to an offer is a byte, 1 if the slot was opened, and the IPC handle of an event.
    answer = np.zeros(1 + slots.HANDLE_BYTES, np.uint8)
    if opened is None:
        pending = receive_pieces(transport, target, piece_bytes, source, REFUSED_LANES + lane)
    else:
        _, pending = _read(messages, target, opened.address, opened.filled, lane)
        with _device_of(target):
            stream = messages.stream(sys.modules["cupy"], lane, receives=True).stream
            answer[...] = np.frombuffer(b"\1" + opened.emptied.record(stream), np.uint8)
    pending.append(transport.send(answer, source, ANSWER_LANES + lane))
    return pending


def receive_pieces(
    transport: Transport, target: Target, piece_bytes: int, source: int, lane: int
) -> _InOrder:
    """Start to receive pieces on a lane of the transport.

    Those for a GPU are copied there as they arrive, unless MPI does so.
    """
    parts = _pieces(target.size, piece_bytes)
    if not isinstance(target, GpuDestination):
        return _InOrder(*(transport.receive(target[part], source, lane) for part in parts))
    if target.mpi_takes_address:
        with _in_context(target.device):
            requests = [
                transport.receive(target.bytes_for_mpi(part), source, lane) for part in parts
            ]
        return _InOrder(*requests, gpu=target.device)
    staged = _pinned_bytes(target.xp, target.size)
    pending = _InOrder()
    for part in parts:
        request = transport.receive(staged[part], source, lane)
        pending.append(request, partial(target.upload, part.start, staged[part]))
    return pending


def _open(target: Target, offer: bytes) -> slots.OpenedSlot | None:
    """Return the offered slot; None if this process uses no GPU, or cannot open the slot."""
    xp = sys.modules.get("cupy")
    if xp is None:
        return None
    try:
        with _device_of(target):
            return slots.open_slot(xp, offer)
    except xp.cuda.runtime.CUDARuntimeError as error:
        _warn_through_host(error)
        return None


@contextlib.contextmanager
def _in_context(gpu: Any) -> Iterator[None]:
    """Make a GPU's context current, which MPI needs for its addresses. gpu: may be None."""
    with contextlib.nullcontext() if gpu is None else gpu:
        if gpu is not None:
            gpu.use()  # `with` alone gives a new thread no context on GPU 0
        yield


def _device_of(target: Target) -> Any:
    """Return a context in which the target's GPU is current.

    A header may arrive in a wait of any thread.
    """
    return target.device if isinstance(target, GpuDestination) else contextlib.nullcontext()


def _read(
    messages: GpuMessages, target: Target, address: int, filled: Any, lane: int
) -> tuple[Any, _InOrder]:
    """Copy a slot into the target after the event `filled`.

    Return the copy's event, and what the host must wait for.
    """
    pending = _InOrder()
    if isinstance(target, GpuDestination):
        return target.write(0, address, target.size, [filled]), pending
    xp = sys.modules["cupy"]
    staged = _pinned_bytes(xp, target.size)
    stream = messages.stream(xp, lane, receives=True)
    copy_event = stream.copy(staged.ctypes.data, address, staged.size, [filled])
    streams.keep_until(copy_event, staged)
    arrival = _AfterEvent(copy_event, messages.transport, "a receive")
    pending.append(arrival, partial(np.copyto, target, staged))
    return copy_event, pending


def _pieces(nbytes: int, piece_bytes: int) -> list[slice]:
    return [
        slice(start, min(start + piece_bytes, nbytes)) for start in range(0, nbytes, piece_bytes)
    ]


def _pinned_bytes(xp: Any, nbytes: int) -> Array:
    """Return host memory from cupy's pool of pinned memory.

    If the system refuses, return ordinary memory, whose copies block.
    """
    from hpcai.comm.gpu import pinned

    streams.run_cleanups()  # returns the memory of finished copies to the pool
    try:
        return pinned.empty(xp, nbytes)
    except (xp.cuda.runtime.CUDARuntimeError, MemoryError):
        return np.empty(nbytes, np.uint8)


_has_warned = threading.Event()


def _warn_through_host(error: Exception) -> None:
    """Print once per process why messages on a node go through the host."""
    if not _has_warned.is_set():
        _has_warned.set()
        text = (
            "messages between GPUs of this node go through the hosts, more slowly "
            f"({one_line(error)})"
        )
        log.notice(text)
