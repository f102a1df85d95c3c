"""Messages between two ranks. A header tells dtype and shape of the array, so that a receiver that expects others gets an error.

The array is received once its header is here: Open MPI 5 crashes where a long message comes to a shorter array. Messages are kept
until they have ended, also where nobody waits for them.
"""

from __future__ import annotations

import functools
import os
import struct
import time
import zlib
from typing import Protocol

import numpy as np

from hpcai.comm import checks
from hpcai.comm.guard import CallGuard
from hpcai.comm.pipelined import StagedReceive, StagedSend
from hpcai.comm.protocols import Pending, Transport, begin
from hpcai.comm.transport.mpi import requests
from hpcai.comm.transport.mpi.requests import NAP_S, YIELD_S
from hpcai.comm.watchdog import stacks, timeouts
from hpcai.core.text import counted
from hpcai.core.xp import Array, namespace, to_host
from hpcai.errors import RankMismatch

MESSAGE_BYTES = 1 << 30
"""The longest message, in bytes."""

ARRAYS, HEADERS = 3, 5
"""The first of the transport's lanes for the arrays and for the headers of messages; collectives use the lanes below."""

QUICK_POLLS = 20
"""`send` looks so often whether a message has gone before it leaves the rest to a thread."""

_HEADER = struct.Struct("<q56s")
"""The number of bytes; dtype and shape in words."""


class MessageComm(Protocol):
    """What a message needs of its communicator."""

    rank: int
    size: int
    transport: Transport
    guard: CallGuard


class SendRequest:
    """An array on its way to another rank; call `wait()` before you change it."""

    def __init__(self, comm: MessageComm, x: Array, to: int, lane: int):
        self._guard, self._told = comm.guard, np.frombuffer(header(x), np.uint8)
        self._x: Array | None = x  # kept while it is under way
        self._parts = comm.transport.send(self._told, to, HEADERS + lane), comm.transport.send(_bytes(x), to, ARRAYS + lane)

    def done(self) -> bool:
        """True if `wait` would return at once."""
        self._guard.check("done")
        return self.advance()

    def wait(self) -> None:
        """Return when the array may be changed."""
        self._guard.check("wait")
        for part in self._parts:
            part.wait()
        self._x = None

    def advance(self) -> bool:
        """`done`, without the check who calls."""
        if not all(part.done() for part in self._parts):
            return False
        self._x = None
        return True

    def move(self) -> None:
        """Have the message move also while this rank makes no calls, as far as MPI serves several threads at once."""
        if not any(self.advance() for _ in range(QUICK_POLLS)):
            requests.progress_in_background(self._parts[1])


class ReceiveRequest:
    """An array that comes from another rank; it is there after `wait()`."""

    def __init__(self, comm: MessageComm, x: Array, source: int, lane: int, as_bytes: bool = False):
        """as_bytes: take an array of another dtype or shape that has as many bytes."""
        self._comm, self._source, self._lane, self._as_bytes = comm, source, lane, as_bytes
        self._x: Array | None = x  # this and the next are kept while it is under way
        self._target: Array | None = None
        self._told = np.zeros(_HEADER.size, np.uint8)
        self.header_here = comm.transport.receive(self._told, source, HEADERS + lane)
        self._array: Pending | None = None
        self._problem: RankMismatch | None = None
        self._place = (id(comm.transport), source, lane)
        comm.transport.expected.setdefault(self._place, []).append(self)

    def done(self) -> bool:
        """True if `wait` would return at once. Raises: RankMismatch, as `wait`."""
        self._comm.guard.check("done")
        if not self.advance():
            return False
        if self._problem is not None:
            raise self._problem
        return True

    def wait(self) -> None:
        """Return when the array is there.

        Raises: RankMismatch if the sender's has another dtype or shape; StallError after the time limit.
        """
        self._comm.guard.check("wait")
        while self._array is None:
            self._comm.transport.expected[self._place][0].header_here.wait()
            begin(self._comm.transport.expected)
        self._array.wait()
        self._x = self._target = None
        if self._problem is not None:
            raise self._problem

    def advance(self) -> bool:
        """`done`, without the check who calls and without the error of a mismatch."""
        begin(self._comm.transport.expected)
        if self._array is None or not self._array.done():
            return False
        self._x = self._target = None
        return True

    def take_array(self) -> None:
        """Receive the array, once its header is here; one that does not match goes into another buffer."""
        assert self._x is not None
        target = _bytes(self._x)
        nbytes, text = _HEADER.unpack(self._told.tobytes())
        if self._told.tobytes() != header(self._x) and not (self._as_bytes and nbytes == self._x.nbytes):
            rank, source = (self._comm.transport.ranks[one] for one in (self._comm.rank, self._source))
            wanted = f"{counted(self._x.nbytes, 'byte')}, {self._x.dtype}{list(self._x.shape)}"
            self._problem = RankMismatch(
                f"rank {rank} receives {wanted}, from rank {source}, which sent {counted(nbytes, 'byte')}, "
                f"{text.rstrip(bytes(1)).decode(errors='replace')}: dtype and shape must be the same"
            )
            target = np.empty(nbytes, np.uint8)
        self._target = target
        self._array = self._comm.transport.receive(target, self._source, ARRAYS + self._lane)


Message = SendRequest | ReceiveRequest | StagedReceive


def header(x: Array) -> bytes:
    """The header of an array's message. Headers are cached, since training sends few kinds of arrays."""
    return _header(x.nbytes, x.dtype, x.shape)


@functools.lru_cache(maxsize=256)
def _header(nbytes: int, dtype: np.dtype, shape: tuple[int, ...]) -> bytes:
    words = f"{dtype}{list(shape)}"
    if len(words) > 56:
        words = f"{words[:40]}... {zlib.crc32(words.encode()):08x}"
    return _HEADER.pack(nbytes, words.encode())


def isend(comm: MessageComm, x: Array, to: int, lane: int) -> SendRequest:
    """See Communicator.isend."""
    _check("isend", comm, x, to, lane)
    return SendRequest(comm, to_host(x), int(to), int(lane))


def send(comm: MessageComm, x: Array, to: int, lane: int) -> SendRequest:
    """See Communicator.send."""
    _check("send", comm, x, to, lane)
    sent = SendRequest(comm, x.copy() if namespace(x) is np else to_host(x), int(to), int(lane))
    sent.move()
    return sent


def irecv(comm: MessageComm, x: Array, source: int, lane: int) -> Message:
    """See Communicator.irecv."""
    return _receive("irecv", comm, x, source, lane)


def receive(comm: MessageComm, x: Array, source: int, lane: int) -> Message:
    """See Communicator.receive."""
    return _receive("receive", comm, x, source, lane)


def _receive(kind: str, comm: MessageComm, x: Array, source: int, lane: int) -> Message:
    _check(kind, comm, x, source, lane)
    if namespace(x) is not np:
        return StagedReceive(lambda there: ReceiveRequest(comm, there, int(source), int(lane), kind == "receive"), x)
    if not x.flags.writeable:
        raise ValueError(f"{kind} wants a writeable array; this one is read-only")
    return ReceiveRequest(comm, x, int(source), int(lane), kind == "receive")


def send_bare(comm: MessageComm, x: Array, to: int, lane: int) -> Pending:
    """Start to send without a header, which costs some 0.1 ms. Both ranks must know dtype and shape, as a pipeline's stages do.

    The caller keeps x until `wait()`, and sends no messages with headers on the same lane of the communicator.
    """
    send = functools.partial(comm.transport.send, to=to, lane=ARRAYS + lane)
    return send(x) if namespace(x) is np else StagedSend(send, x)


def receive_bare(comm: MessageComm, x: Array, source: int, lane: int) -> Pending:
    """Start to receive an array that `send_bare` sends."""
    receive = functools.partial(comm.transport.receive, source=source, lane=ARRAYS + lane)
    return receive(x) if namespace(x) is np else StagedReceive(receive, x)


def _check(kind: str, comm: MessageComm, x: Array, peer: int, lane: int) -> None:
    problem = checks.peer_problem(kind, peer, lane, comm.rank, comm.size) or checks.memory_problem(kind, x)
    if problem is None and x.nbytes > MESSAGE_BYTES:
        problem = ValueError(f"{kind} carries 2**30 bytes at most, got {x.nbytes}: send slices")
    if problem is not None:
        raise problem


def _bytes(x: Array) -> Array:
    return x.reshape(-1).view(np.uint8)


# Messages of which any may come first, as for a rank that serves others.


class Inbox:
    """The next message of each of several ranks. Messages are bare: see message.send_bare."""

    key = None
    """No single rank is waited for; a message under way has its rank here, for the report of a stall."""

    def __init__(self, comm: MessageComm, what: str, lane: int):
        """what: the messages in words, for the report of a stall."""
        self.comm, self.transport, self.what, self.lane = comm, comm.transport, what, lane
        self.expected: dict[int, Pending] = {}

    def expect(self, x: Array, source: int) -> None:
        """Receive the next message of rank `source` into `x`, which is the inbox's until `wait` returns that rank."""
        self.expected[source] = receive_bare(self.comm, x, source, self.lane)

    @stacks.waits
    def wait(self) -> list[int]:
        """Return the ranks whose messages have come, one at least. They are not expected any more.

        Raises: StallError after the time limit; RankFailed.
        """
        for _ in range(requests.POLLS):
            if came := self.came():
                return came
        with timeouts.TimedWait(self.transport) as wait:
            while not (came := self.came()):
                waited = wait.seconds()
                if waited < YIELD_S:
                    os.sched_yield()
                else:
                    time.sleep(NAP_S)
                if waited > self.transport.timeout_s:
                    raise timeouts.stall_error(self.transport, self.what, lambda: list(self.expected))
            return came

    def came(self) -> list[int]:
        """Return the ranks whose messages are here, perhaps none. They are not expected any more."""
        came = [source for source, pending in self.expected.items() if pending.done()]
        for source in came:
            del self.expected[source]
        return came
