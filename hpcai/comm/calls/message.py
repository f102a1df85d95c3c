"""Messages between two ranks.

A header has the array's dtype and shape, so a receiver that expects others gets an error.

A short array travels in its header's message. A long array's receive starts only after its header
has arrived: Open MPI 5 crashes if a long message meets a shorter array. The communicator keeps
messages until they have ended, even if nobody waits for them. A GPU array's header is followed by a
ticket, which says how its bytes will travel (see gpu/messages.py).

`isend` and `recv` of plain numpy arrays try the kernels first (network/mailbox.hpp). `send` cannot:
another thread may poll its request, which must therefore be a persistent one.
"""

from __future__ import annotations

import functools
import os
import struct
import time
import zlib
from collections.abc import Callable
from typing import Any, Protocol

import numpy as np

from hpcai.comm.base.protocols import Pending, Transport, start_channel, start_expected
from hpcai.comm.calls import operands, unreceived
from hpcai.comm.calls.borrowed import BorrowedRequest, BufferedReceive
from hpcai.comm.checking import checks
from hpcai.comm.executors import native as native_executor
from hpcai.comm.gpu import messages as gpu
from hpcai.comm.transport.mpi import requests
from hpcai.comm.transport.mpi.requests import NAP_S, YIELD_S
from hpcai.comm.watchdog import stacks, timeouts
from hpcai.comm.watchdog.guard import CallGuard
from hpcai.common import eager
from hpcai.common.text import counted
from hpcai.common.xp import Array, copy_into, gpu_of, namespace
from hpcai.errors import RankMismatch
from hpcai.ops import foreign, native

MESSAGE_BYTES = 1 << 30
"""The longest message, in bytes."""

INLINE_BYTES = 8192
"""An array up to this size is sent with its header: two copies cost less than a second message."""

CHECKED_PER_START = 2
"""How many earlier messages are tested when one starts.

With more than one, finished messages are dropped faster than new ones are added.
"""

ARRAYS = 3
"""The first of the transport's lanes for the arrays of messages; collectives use those below."""

HEADERS = ARRAYS + 2
"""The first of the transport's lanes for the headers of messages."""

QUICK_POLLS = 20
"""How often `send` polls a message before it leaves the message to a thread."""

FORTRAN = "Fortran-ordered "
"""How the text of a header begins if the array is in Fortran order."""

_TEXT_BYTES = 56

_HEADER = struct.Struct(f"<q{_TEXT_BYTES}s")
"""The number of bytes, negative for an array on a GPU; then dtype and shape as text."""

_BYTE = np.dtype(np.uint8)


class MessageComm(Protocol):
    """The part of a communicator that messages use."""

    rank: int
    size: int
    transport: Transport
    guard: CallGuard
    gpu_messages: gpu.GpuMessages
    messages: list[Message]
    mailbox: Any


@eager.methods()
class SendRequest:
    """An array in flight to another rank; call `wait()` before you change the array."""

    def __init__(self, comm: MessageComm, *parts: Pending, x: Array | None = None):
        """x: a long array, which is kept alive while in flight."""
        self._guard = comm.guard
        self._transport = comm.transport
        self._parts = parts
        self._x = x

    def done(self) -> bool:
        """Return whether `wait` would return at once."""
        self._guard.admit("done")
        start_expected(self._transport.expected)
        return self.advance()

    def wait(self) -> None:
        """Return when the array may be changed."""
        self._guard.admit("wait")
        for part in self._parts:
            part.wait()
        self._x = None

    def advance(self) -> bool:
        """Return whether the message has ended.

        Tests no other message, and does not check the calling thread.
        """
        for part in self._parts:
            if not part.done():
                return False
        self._x = None
        return True

    def move(self) -> None:
        """Keep the message progressing between this rank's calls, if MPI is fully thread-safe."""
        for _ in range(QUICK_POLLS):
            if self.advance():
                return
        requests.progress_in_background(self._parts[-1])


@eager.methods()
class NativeRequest:
    """An array in flight that the mailbox has started; call `wait()` before you use the array."""

    def __init__(self, comm: MessageComm, transfer: Any, peer: int, activity: str):
        self._guard = comm.guard
        self._transport = comm.transport
        self._transfer = transfer
        self._peer = peer
        self._activity = activity
        self._messages = comm.messages
        comm.messages.append(transfer)

    def done(self) -> bool:
        """Return whether `wait` would return at once."""
        self._guard.admit("done")
        start_expected(self._transport.expected)
        return _request_of(self._transport, self._transfer, self._peer, self._activity).done()

    def wait(self) -> None:
        """Return when the message has ended."""
        self._guard.admit("wait")
        if self._transport.expected or not self._transfer.spin():
            _request_of(self._transport, self._transfer, self._peer, self._activity).wait()
        if self._messages and self._messages[-1] is self._transfer:
            self._messages.pop()


def _request_of(transport: Any, transfer: Any, peer: int, activity: str) -> Pending:
    """Return a transfer of the mailbox with the timeout and the errors of any other request."""
    request = requests.MpiRequest(transfer, transport, activity)
    request.peer = peer
    return request


@eager.methods()
class GpuSendRequest:
    """A GPU array in flight to another rank; `wait()` before you queue work that changes it."""

    def __init__(
        self,
        comm: MessageComm,
        x: Array,
        to: int,
        lane: int,
        copies: bool = False,
        defers: bool = False,
    ):
        """Start the send.

        Args:
            copies: let the array be changed at once.
            defers: do not wait for the GPU now; this rank's later waits start the transfer when the
                GPU has written the array.
        """
        self._guard = comm.guard
        self._transport = comm.transport
        self._body = gpu.GpuTransfer(comm.gpu_messages, x, to, lane, copies)
        nbytes, text = _HEADER.unpack(header(x))
        packet = np.frombuffer(_HEADER.pack(-nbytes, text) + self._body.ticket, _BYTE)
        self._header = comm.transport.send(packet, to, HEADERS + lane)
        # As on the host, the wait for a short array does not need the receiver.
        self._is_buffered = nbytes <= INLINE_BYTES and self._body.way == gpu.OFFERED and not defers
        if not defers or comm.transport.in_flight is None:
            # the waits of threads start no transfers
            self._body.flush()

    def done(self) -> bool:
        """Return whether `wait` would return at once."""
        self._guard.admit("done")
        start_expected(self._transport.expected)
        return self._header.done() and (self._is_buffered or self._body.done())

    def wait(self) -> None:
        """Return when work on the stream on which the send began may change the array."""
        self._guard.admit("wait")
        self._header.wait()
        if not self._is_buffered:
            self._body.wait()

    def advance(self) -> bool:
        """As SendRequest.advance."""
        return self._header.done() and self._body.done()

    def move(self) -> None:
        """As SendRequest.move."""
        self._body.move()


@eager.methods()
class ReceiveRequest:
    """An array in flight from another rank; its values are valid after `wait()`."""

    def __init__(
        self,
        comm: MessageComm,
        x: Array,
        source: int,
        lane: int,
        as_bytes: bool = False,
        on_gpu: gpu.GpuDestination | None = None,
        started: tuple[Pending, Array] | None = None,
    ):
        """Start the receive.

        Args:
            as_bytes: accept an array of another dtype or shape that has as many bytes.
            on_gpu: writes `x` if it is a GPU array.
            started: the receive of the header and its packet, from the mailbox.
        """
        self._comm = comm
        self._source = source
        self._lane = lane
        self._as_bytes = as_bytes
        self._x: Array | None = x  # kept alive while in flight
        self._array: Pending | None = None
        self._problem: RankMismatch | None = None
        transport = comm.transport
        if started is None:
            packet = np.empty(_HEADER.size + INLINE_BYTES, _BYTE)
            started = transport.receive(packet, source, HEADERS + lane), packet
        self.header_here: Pending = started[0]
        self._packet: Array = started[1]
        self._on_gpu = on_gpu
        if on_gpu is not None:
            self.header_here = on_gpu.ready(self.header_here)
        self._channel = (id(transport), source, lane)
        transport.expected.setdefault(self._channel, []).append(self)

    def done(self) -> bool:
        """Return whether `wait` would return at once. Raises: RankMismatch, as `wait`."""
        self._comm.guard.admit("done")
        start_expected(self._comm.transport.expected)
        if not self._has_ended():
            return False
        if self._problem is not None:
            raise self._problem
        return True

    def wait(self) -> None:
        """Wait until the array has arrived.

        Raises: RankMismatch if the sender's array has another dtype or shape; StallError at the
            timeout.
        """
        self._comm.guard.admit("wait")
        expected = self._comm.transport.expected
        while self._array is None:
            expected[self._channel][0].header_here.wait()
            if self._array is None:  # the header's wait has usually started it
                start_channel(expected, self._channel)
        if self._array is not self.header_here:
            self._array.wait()
        self._x = None
        if self._problem is not None:
            raise self._problem

    def advance(self) -> bool:
        """Return whether the message has ended.

        Tests no other source or lane, checks no thread, and raises no mismatch.
        """
        if self._array is None:
            start_channel(self._comm.transport.expected, self._channel)
        return self._has_ended()

    def _has_ended(self) -> bool:
        if self._array is None or not self._array.done():
            return False
        self._x = None
        return True

    def take_array(self) -> None:
        """Copy a short array, or start to receive a long one, after the header has arrived.

        An array that does not match goes into a scratch buffer.
        """
        assert self._x is not None
        target = self._on_gpu or _bytes(self._x)
        self._on_gpu = None
        sender_header = self._packet[: _HEADER.size].tobytes()
        if sender_header != header(self._x):
            signed_nbytes, text = _HEADER.unpack(sender_header)
            nbytes = abs(signed_nbytes)
            is_same = _HEADER.pack(nbytes, text) == header(self._x)
            if not is_same and not (self._as_bytes and self._fits(nbytes, text)):
                self._problem = self._mismatch(nbytes, text)
                target = np.empty(nbytes, _BYTE)
            if signed_nbytes < 0:
                ticket = self._packet[_HEADER.size :].tobytes()
                self._array = gpu.receive(
                    self._comm.gpu_messages, target, ticket, self._source, self._lane
                )
                return
        if isinstance(target, gpu.GpuDestination):
            self._take_from_host(target)
        elif target.size <= INLINE_BYTES:
            target[...] = self._packet[_HEADER.size : _HEADER.size + target.size]
            self._array = self.header_here
        else:
            self._array = self._comm.transport.receive(target, self._source, ARRAYS + self._lane)

    def _take_from_host(self, target: gpu.GpuDestination) -> None:
        """As `take_array`, for a host array that goes to a GPU."""
        if target.size <= INLINE_BYTES:
            target.fill(self._packet[_HEADER.size : _HEADER.size + target.size])
            self._array = self.header_here
        else:
            self._array = gpu.receive_pieces(
                self._comm.transport, target, target.size, self._source, ARRAYS + self._lane
            )

    def _mismatch(self, nbytes: int, text: bytes) -> RankMismatch:
        """Return the error for an array whose header has this length and text."""
        assert self._x is not None
        world_ranks = self._comm.transport.ranks
        rank = world_ranks[self._comm.rank]
        source = world_ranks[self._source]
        order = FORTRAN if checks.is_fortran(self._x) else ""
        expected = f"{counted(self._x.nbytes, 'byte')}, {order}{self._x.dtype}{list(self._x.shape)}"
        sent_text = text.rstrip(b"\0").decode(errors="replace")
        sent = f"{counted(nbytes, 'byte')}, {sent_text}"
        rule = "dtype and shape must be the same"
        if order or text.startswith(FORTRAN.encode()):
            rule += ", and the order"
        return RankMismatch(
            f"rank {rank} receives {expected}, from rank {source}, which sent {sent}: {rule}"
        )

    def _fits(self, nbytes: int, text: bytes) -> bool:
        """Return whether the array can take these bytes.

        In another order they would arrive transposed.
        """
        assert self._x is not None
        sent_in_fortran = text.startswith(FORTRAN.encode())
        return nbytes == self._x.nbytes and sent_in_fortran == checks.is_fortran(self._x)


@eager.methods()
class GpuReceiveRequest:
    """An array in flight to a GPU.

    After `wait()` its values are valid for the work that follows on the current stream.
    """

    def __init__(self, comm: MessageComm, x: Array, source: int, lane: int, as_bytes: bool):
        self._destination = gpu.GpuDestination(comm.gpu_messages, x, source, lane)
        self._request = ReceiveRequest(comm, x, source, lane, as_bytes, self._destination)

    def done(self) -> bool:
        """Return whether the message has ended; if so, act as `wait`."""
        has_ended = self._request.done()
        if has_ended:
            self._destination.join()
        return has_ended

    def wait(self) -> None:
        """As ReceiveRequest.wait, but the host does not wait for copies on the GPU."""
        self._request.wait()
        self._destination.join()

    def advance(self) -> bool:
        """As ReceiveRequest.advance."""
        return self._request.advance()


Message = SendRequest | ReceiveRequest | GpuSendRequest | GpuReceiveRequest | BufferedReceive


def begin(
    comm: MessageComm, start: Callable[..., Message], x: Array, peer: int, lane: int
) -> Pending:
    """Start a message, and keep it until it ends: nothing else may keep its array alive."""
    if type(x) is not np.ndarray:
        is_receive = start in (irecv, receive)
        borrowed = foreign.borrow(x, writable=is_receive)
        if borrowed:
            on_view = begin(comm, start, borrowed.view, peer, lane)
            if not is_receive:
                # a copy may be queued, and the caller may drop the array
                borrowed.give_back()
            return BorrowedRequest(on_view, borrowed)
        if foreign.is_jax(x):
            copy = operands.readable(start.__name__, x).copy()
            on_copy = begin(comm, start, copy, peer, lane)
            if is_receive:
                return BufferedReceive(on_copy, functools.partial(operands.like, copy, x))
            return on_copy
    comm.guard.admit(start.__name__)
    if comm.mailbox is None:
        comm.mailbox = mailbox(comm.transport)
    drop_ended(comm.messages)
    if type(x) is np.ndarray:
        started = start(comm, x, peer, lane)
    else:
        with gpu_of(x):
            started = start(comm, x, peer, lane)
    comm.messages.append(started)
    return started


def mailbox(transport: Any) -> Any:
    """Return the kernels' fast path for a transport's messages; False if they have none."""
    if native_executor.why_not(transport):
        return False
    binding = native_executor.binding(transport, ARRAYS)
    counter = transport.in_flight.buffer_info()[0], transport.in_flight
    return native.kernels().Mailbox(
        *binding, *counter, transport.MPI.Exception, transport.rank, INLINE_BYTES, header
    )


def continue_receive(comm: MessageComm, transfer: Any, x: Array, source: int, lane: int) -> Pending:
    """Continue a receive that the mailbox has not completed, or begin one that it has not taken."""
    if not transfer:
        return begin(comm, irecv, x, source, lane)
    if transfer.packet is None:
        return NativeRequest(comm, transfer, source, "a receive")
    header_here = _request_of(comm.transport, transfer, source, "a receive")
    packet = np.frombuffer(transfer.packet, _BYTE)
    request = ReceiveRequest(comm, x, source, lane, started=(header_here, packet))
    drop_ended(comm.messages)
    comm.messages.append(request)
    return request


def drop_ended(messages: list[Message]) -> None:
    """Test the first few of a communicator's messages.

    Those that have ended are dropped, and the others go to the end.
    """
    for _ in range(min(CHECKED_PER_START, len(messages))):
        if not messages[0].advance():
            messages.append(messages[0])
        del messages[0]


def header(x: Array) -> bytes:
    """Return the header of an array's message.

    Headers are cached, since training sends few kinds of arrays.
    """
    return _header(x.nbytes, x.dtype, x.shape, x.ndim > 1 and checks.is_fortran(x))


@functools.lru_cache(maxsize=256)
def _header(
    nbytes: int, dtype: np.dtype, shape: tuple[int, ...], is_fortran: bool = False
) -> bytes:
    """Return a header. A text that is too long is cut, and ends with a checksum of all of it."""
    order = FORTRAN if is_fortran else ""
    text = f"{order}{dtype}{list(shape)}"
    if len(text) > _TEXT_BYTES:
        text = f"{text[:40]}... {zlib.crc32(text.encode()):08x}"
    return _HEADER.pack(nbytes, text.encode())


def isend(comm: MessageComm, x: Array, to: int, lane: int) -> Message:
    """See Communicator.isend."""
    x = _checked("isend", comm, x, to, lane)
    if namespace(x) is not np:
        return _send_from_gpu(comm, x, int(to), int(lane))
    return _send_from_host(comm, x, int(to), int(lane))


def send(comm: MessageComm, x: Array, to: int, lane: int) -> Message:
    """See Communicator.send."""
    x = _checked("send", comm, x, to, lane)
    if namespace(x) is not np:
        sent = _send_from_gpu(comm, x, int(to), int(lane), copies=True)
    elif x.nbytes > INLINE_BYTES:
        sent = _send_from_host(comm, x.copy("A"), int(to), int(lane))
    else:  # a short array is copied into its header's message
        sent = _send_from_host(comm, x, int(to), int(lane))
    if not sent.advance():
        sent.move()
        unreceived.count(comm, sent, int(to), x.nbytes)
    return sent


def _send_from_host(comm: MessageComm, x: Array, to: int, lane: int) -> SendRequest:
    transport = comm.transport
    if x.nbytes <= INLINE_BYTES:
        packet = np.frombuffer(header(x) + x.tobytes("A"), _BYTE)
        return SendRequest(comm, transport.send(packet, to, HEADERS + lane))
    header_sent = transport.send(np.frombuffer(header(x), _BYTE), to, HEADERS + lane)
    return SendRequest(comm, header_sent, transport.send(_bytes(x), to, ARRAYS + lane), x=x)


def _send_from_gpu(
    comm: MessageComm, x: Array, to: int, lane: int, copies: bool = False, defers: bool = False
) -> SendRequest | GpuSendRequest:
    if not x.nbytes:
        return _send_from_host(comm, np.empty(x.shape, x.dtype), to, lane)
    return GpuSendRequest(comm, x, to, lane, copies, defers)


def irecv(comm: MessageComm, x: Array, source: int, lane: int) -> Message:
    """See Communicator.irecv."""
    return _receive("irecv", comm, x, source, lane)


def receive(comm: MessageComm, x: Array, source: int, lane: int) -> Message:
    """See Communicator.receive."""
    return _receive("receive", comm, x, source, lane)


def _receive(kind: str, comm: MessageComm, x: Array, source: int, lane: int) -> Message:
    """Check the arguments and start a receive. kind: "irecv", or "receive" for any dtype."""
    buffer = _checked(kind, comm, x, source, lane)
    if buffer is not x:
        request = _receive(kind, comm, buffer, source, lane)
        return BufferedReceive(request, functools.partial(copy_into, x, buffer))
    if namespace(x) is not np:
        return GpuReceiveRequest(comm, x, int(source), int(lane), kind == "receive")
    if not x.flags.writeable:
        raise ValueError(f"{kind} expected a writeable array, got a read-only one")
    return ReceiveRequest(comm, x, int(source), int(lane), kind == "receive")


def send_bare(comm: MessageComm, x: Array, to: int, lane: int) -> Pending:
    """Start to send without a header and without checks.

    Both ranks must know dtype and shape, as a pipeline's stages do. The caller keeps x until
    `wait()`, and sends no messages with headers on the same lane of the communicator.

    A GPU array does have a header, so the receiver's must be on a GPU too. The host does not wait
    for the GPU before `wait()`.
    """
    if namespace(x) is np:
        return comm.transport.send(x, to, ARRAYS + lane)
    return _send_from_gpu(comm, x, to, lane, defers=True)


def receive_bare(comm: MessageComm, x: Array, source: int, lane: int) -> Pending:
    """Start to receive an array that `send_bare` sends."""
    if namespace(x) is np:
        return comm.transport.receive(x, source, ARRAYS + lane)
    return GpuReceiveRequest(comm, x, source, lane, as_bytes=True)


def _checked(kind: str, comm: MessageComm, x: Array, peer: int, lane: int) -> Array:
    """Return `x`, or a contiguous copy of a strided view. Raise the error of an invalid argument.

    The usual arguments are recognized without a call.
    """
    usual_peer = type(peer) is int and 0 <= peer < comm.size and peer != comm.rank
    usual_lane = type(lane) is int and 0 <= lane <= 1
    usual_array = (
        type(x) is np.ndarray
        and x.flags.forc
        and not x.dtype.hasobject
        and x.dtype.names is None
        and x.nbytes <= MESSAGE_BYTES
    )
    if usual_peer and usual_lane and usual_array:
        return x
    if problem := checks.type_problem(kind, x):
        raise problem
    is_strided = not (x.flags.c_contiguous or x.flags.f_contiguous)
    needs_copy = is_strided if kind in ("send", "isend") else checks.needs_c_order(kind, x)
    if needs_copy:
        x = x.copy("A")
    problem = checks.peer_problem(kind, peer, lane, comm.rank, comm.size)
    if is_strided:
        problem = problem or checks.memory_problem(kind, x)
    if problem is None and x.nbytes > MESSAGE_BYTES:
        problem = ValueError(f"{kind} transfers 2**30 bytes at most, got {x.nbytes}: send slices")
    if problem is not None:
        raise problem
    return x


def _bytes(x: Array) -> Array:
    return x.ravel("A").view(_BYTE)


class Inbox:
    """The next message from each of several ranks, in any order, as a server needs them.

    They have no header: see `send_bare`.
    """

    key = None
    """The watchdog reads the peer from a request's `key`. An inbox waits for no single peer."""

    def __init__(self, comm: MessageComm, activity: str, lane: int):
        """activity: describes the messages in the report of a stall."""
        self.comm = comm
        self.transport = comm.transport
        self.activity = activity
        self.lane = lane
        self.expected: dict[int, Pending] = {}

    def expect(self, x: Array, source: int) -> None:
        """Receive the next message of rank `source` into `x`.

        `x` belongs to the inbox until `wait` returns that rank.
        """
        self.expected[source] = receive_bare(self.comm, x, source, self.lane)

    @stacks.waits
    def wait(self) -> list[int]:
        """Wait for at least one message, and return the ranks whose messages have arrived.

        They are no longer expected.

        Raises: StallError at the timeout; RankFailed.
        """
        for _ in range(requests.POLLS):
            if arrived := self.poll():
                return arrived
        with timeouts.TimedWait(self.transport) as wait:
            while not (arrived := self.poll()):
                waited_s = wait.seconds()
                if waited_s < YIELD_S:
                    os.sched_yield()
                else:
                    time.sleep(NAP_S)
                if waited_s > self.transport.timeout_s:
                    raise timeouts.stall_error(
                        self.transport, self.activity, lambda: list(self.expected)
                    )
            return arrived

    def poll(self) -> list[int]:
        """Return the ranks whose messages have arrived, if any. They are no longer expected."""
        arrived = [source for source, pending in self.expected.items() if pending.done()]
        for source in arrived:
            del self.expected[source]
        return arrived
