"""The TLS connections between two processes.

Each carries messages one way, and its sender dials it at the first message.

OpenSSL does the handshake, and refuses every record that was changed, cut, replayed or reordered.
Within TLS a message is a header and its bytes. The receiver answers with numbers: WELCOME once it
has accepted the sender's certificate, and a long message's number once a receive has taken that
message. A long send completes only then, which bounds the receiver's memory.

A connection that has carried a message is never replaced, since messages could get lost unnoticed.
The exception is an orderly renewal, which limits the bytes under one key. No call here blocks.
"""

from __future__ import annotations

import contextlib
import errno
import os
import select
import socket
import ssl
import struct
import time
from collections import deque
from collections.abc import Callable, Sequence
from typing import NoReturn, Protocol, cast

from hpcai.comm.launch import identity
from hpcai.comm.transport.tls.matching import InboundMessage, Matcher, Parcel

HEADER, ANSWER = struct.Struct("<16sqqq"), struct.Struct("<q")
"""A message's context, tag, length and number; a receiver's answer."""

WELCOME, RENEW = -1, -2
"""The first answer on a connection; the number of the last header on a connection, and the answer
to that header.
"""

EAGER_BYTES = 64 << 10
"""A message up to this length is complete when it is sent."""

RECORD_BYTES, TURN_BYTES = 16 << 10, 256 << 10
"""The payload of a TLS record; the bytes that a connection moves before other connections have
their turn.
"""

RENEWAL_BYTES, MESSAGE_OVERHEAD = 1 << 37, 1 << 10
"""A connection is renewed after this many bytes, counting each message longer by MESSAGE_OVERHEAD.

RFC 8446, section 5.5, allows AES-GCM 2**24.5 full records under one key, which is 2**38.5 bytes.
"""

CONNECT_S, ROUNDS, KEPT_ALIVE_S = 2.5, 3, 60
"""The timeout of a connect; how often each address is tried; the idle time before keep-alive
packets, for firewalls.
"""

BLOCKED = (ssl.SSLWantReadError, ssl.SSLWantWriteError)
ENDED = (ssl.SSLEOFError, ssl.SSLZeroReturnError, ssl.SSLSyscallError)


class ConnectionOwner(Protocol):
    """The part of network.py that connections use."""

    own: identity.Identity
    matcher: Matcher
    answers: dict[str, bytearray]
    incoming: dict[str, Incoming]

    def watch(self, connection: TlsConnection, events: int) -> None:
        """Have `connection.advance` called at these events of its socket; 0: no longer."""

    def lose(self, peer: str, reason: str) -> None:
        """Record that a connection with a peer has ended."""

    def refuse(self, peer: str, error: ssl.SSLError) -> None:
        """Record that a record of a peer, or to a peer, was not authentic."""


class TlsConnection:
    """A socket of the network. events: the events for which the socket is watched."""

    def __init__(self, owner: ConnectionOwner):
        self.owner = owner
        self.events = 0
        self.peer = ""
        self.socket: socket.socket | None = None

    def advance(self, events: int) -> None:
        """Move the bytes that can move without waiting. events: those that the socket has."""
        raise NotImplementedError

    def close(self) -> None:
        """Close the socket."""
        if self.socket is not None:
            self.owner.watch(self, 0)
            self.socket.close()
            self.socket = None

    def _shake_hands(self, tls: ssl.SSLSocket) -> bool:
        """Continue the handshake, and return whether it is complete. Raises: OSError."""
        try:
            tls.do_handshake()
        except BLOCKED as blocked:
            self.owner.watch(
                self,
                select.EPOLLIN if isinstance(blocked, ssl.SSLWantReadError) else select.EPOLLOUT,
            )
            return False
        return True

    def _fail(self, error: OSError) -> None:
        """Report the error of a connection that has carried messages."""
        if isinstance(error, ssl.SSLError) and not isinstance(error, ENDED):
            # the socket stays open, so that the peer gets OpenSSL's alert and not a reset
            self.owner.watch(self, 0)
            self.owner.refuse(self.peer, error)
        else:
            self.close()
            self.owner.lose(self.peer, f"the connection has ended ({_reason(error)})")


class Outgoing(TlsConnection):
    """The connection that carries this process's messages to a peer.

    queue: the sends that have not begun. pieces: the unsent bytes of `sending`. unanswered: long
    sends by their numbers.
    """

    def __init__(self, owner: ConnectionOwner, peer: str, addresses: Sequence[tuple[str, int]]):
        super().__init__(owner)
        self.peer = peer
        self.addresses = addresses
        self.queue = deque[Parcel]()
        self.pieces = deque[memoryview]()
        self.unanswered = dict[int, Parcel]()
        self.sending: Parcel | None = None
        self.number = self.sending_number = 0
        self._begin()

    def _begin(self) -> None:
        self.untried = deque([*self.addresses] * ROUNDS)
        self.carried = 0
        self.renewing = False
        self._dial("it has no IPv4 address that this host lacks")

    def _dial(self, problem: str) -> None:
        """Try the next address. problem: why the last one failed."""
        self.close()
        self.welcomed = False
        self.shaken = False
        self.heard = b""
        self.deadline = 0.0
        while self.untried:
            self.address = self.untried.popleft()
            try:
                self.socket = socket.socket()
                _configure(self.socket)
                if (code := self.socket.connect_ex(self.address)) not in (0, errno.EINPROGRESS):
                    raise OSError(code, os.strerror(code))
            except OSError as error:
                self.close()
                if error.errno in (errno.EMFILE, errno.ENFILE):
                    self.owner.lose(
                        self.peer,
                        "encryption needs two open files for each peer; raise the limit with "
                        "ulimit -n",
                    )
                    return
                problem = self._at_address(error)
                continue
            self.deadline = time.monotonic() + CONNECT_S
            self.owner.watch(self, select.EPOLLOUT)
            return
        self.owner.lose(
            self.peer,
            f"there is no connection ({problem}); ranks must reach each other's TCP ports",
        )

    def _at_address(self, error: OSError) -> str:
        return f"{self.address[0]}:{self.address[1]}: {_reason(error)}"

    def expire(self, now: float) -> None:
        """Give up an address that has not answered in time."""
        if 0 < self.deadline < now:
            self._dial(self._at_address(TimeoutError("timed out")))

    def send(self, parcel: Parcel) -> None:
        """Queue a message, and begin to send it if the connection is idle."""
        self.queue.append(parcel)
        if self.welcomed and self.events == select.EPOLLIN:
            self.advance(select.EPOLLOUT)

    def cancel(self, context: bytes) -> None:
        """Stop reading the arrays of a context's sends.

        A message that has begun is completed from a copy.
        """
        self.queue = deque(parcel for parcel in self.queue if parcel.label[0] != context)
        self.unanswered = {
            number: parcel
            for number, parcel in self.unanswered.items()
            if parcel.label[0] != context
        }
        if self.sending is not None and self.sending.label[0] == context:
            self.sending, self.pieces = (
                None,
                deque(memoryview(bytes(piece)) for piece in self.pieces),
            )

    def advance(self, events: int) -> None:
        """Continue to connect, or read answers and write messages."""
        try:
            if not self.shaken and not self._connect():
                return
            tls = self.socket
            assert isinstance(tls, ssl.SSLSocket)
            if events != select.EPOLLOUT or not self.welcomed:
                self._read_answers(tls)
            if self.socket is tls:  # else the connection was renewed
                self.owner.watch(
                    self, select.EPOLLIN | select.EPOLLOUT * (self.welcomed and self._write(tls))
                )
        except OSError as error:
            if self.welcomed:
                self._fail(error)
            else:
                self._dial(self._at_address(error))

    def _connect(self) -> bool:
        """Return whether the peer has proved its name. Raises: OSError."""
        assert self.socket is not None
        if not isinstance(self.socket, ssl.SSLSocket):
            if code := self.socket.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
                raise OSError(code, os.strerror(code))
            self.owner.watch(self, 0)
            self.socket = self.owner.own.client.wrap_socket(
                self.socket, do_handshake_on_connect=False
            )
            self.deadline = 0.0
        if not self._shake_hands(self.socket):
            return False
        if identity.peer_name(self.socket) != self.peer:
            raise ConnectionError("another process answers")
        self.shaken = True
        return True

    def _read_answers(self, tls: ssl.SSLSocket) -> None:
        with contextlib.suppress(*BLOCKED):
            while piece := tls.read(RECORD_BYTES):
                self.heard += piece
                whole = len(self.heard) - len(self.heard) % ANSWER.size
                answers, self.heard = self.heard[:whole], self.heard[whole:]
                for (number,) in ANSWER.iter_unpack(answers):
                    if number == RENEW:
                        self._begin()
                        return
                    self.welcomed = True
                    if (
                        parcel := self.unanswered.pop(number, None)
                    ) is not None and parcel is not self.sending:
                        parcel.finish()
            _raise_closed()

    def _write(self, tls: ssl.SSLSocket) -> bool:
        """Write about TURN_BYTES, and return whether more bytes are to be written."""
        budget = TURN_BYTES
        while self.pieces or self._next_message():
            if budget <= 0:
                return True
            try:
                # after BLOCKED, OpenSSL needs the same bytes again
                count = _write_corked(tls, self.pieces[0][:TURN_BYTES])
            except BLOCKED:
                return True
            budget -= count
            self.pieces[0] = self.pieces[0][count:]
            if not self.pieces[0]:
                self.pieces.popleft()
            if not self.pieces and self.sending is not None:
                if self.sending_number not in self.unanswered:
                    self.sending.finish()
                self.sending = None
        return False

    def _next_message(self) -> bool:
        """Put the next message into `pieces`, and return whether there is one."""
        if not self.queue or self.renewing:
            return False
        if self.carried >= RENEWAL_BYTES:
            self.renewing = True
            self.pieces.append(memoryview(HEADER.pack(b"", 0, 0, RENEW)))
            return True
        parcel = self.sending = self.queue.popleft()
        self.carried += parcel.nbytes + MESSAGE_OVERHEAD
        self.sending_number = 0
        if parcel.nbytes > EAGER_BYTES:
            self.number = self.sending_number = self.number + 1
            self.unanswered[self.number] = parcel
        inline = RECORD_BYTES - HEADER.size
        self.pieces.append(
            memoryview(
                HEADER.pack(*parcel.label, parcel.nbytes, self.sending_number)
                + parcel.memory[:inline]
            )
        )
        if parcel.nbytes > inline:
            self.pieces.append(parcel.memory[inline:])
        return True


class Incoming(TlsConnection):
    """A connection that another process has dialed.

    `peer` is empty until that process has proved its name.

    unsent: the answers that this connection has begun to write. carries: whether its end may have
    cost a message.
    """

    def __init__(self, owner: ConnectionOwner, accepted: socket.socket):
        """Raises: OSError."""
        super().__init__(owner)
        _configure(accepted)
        self.socket = owner.own.server.wrap_socket(
            accepted, server_side=True, do_handshake_on_connect=False
        )
        self.header = memoryview(bytearray(HEADER.size))
        self.filled = 0
        self.unsent = ANSWER.pack(WELCOME)
        self.carries = False
        self.message: InboundMessage | None = None
        owner.watch(self, select.EPOLLIN)

    def advance(self, events: int) -> None:
        """Continue the handshake, or read messages and write answers."""
        tls = self.socket
        assert isinstance(tls, ssl.SSLSocket)
        try:
            if not self.peer:
                if not self._shake_hands(tls):
                    return
                self.peer = identity.peer_name(tls)
            if events != select.EPOLLOUT:
                self._read(tls)
            self.owner.watch(self, select.EPOLLIN | select.EPOLLOUT * self._answer(tls))
        except OSError as error:
            if self.carries or (
                self.peer and isinstance(error, ssl.SSLError) and not isinstance(error, ENDED)
            ):
                self._fail(error)
            else:  # a stranger, a renewal, or a peer that dials again
                self.close()

    def cancel(self, context: bytes) -> None:
        """Stop writing into the array of a context's receive."""
        if self.message is not None and self.message.label[0] == context:
            self.message.divert()

    def _read(self, tls: ssl.SSLSocket) -> None:
        """Read about TURN_BYTES, and all that OpenSSL has decrypted, since the socket reports no
        event for those bytes.
        """
        budget = TURN_BYTES
        read = cast("Callable[[int, memoryview], int]", tls.read)
        with contextlib.suppress(*BLOCKED):
            while budget > 0 or tls.pending():
                if self.message is None:
                    self._after_header(
                        read(HEADER.size - self.filled, self.header[self.filled :])
                        or _raise_closed()
                    )
                    budget -= RECORD_BYTES
                if (message := self.message) is not None:
                    begin, memory, nbytes = message.filled, message.memory, message.nbytes
                    stop = min(nbytes, begin + max(budget, 1))
                    while (at := message.filled) < stop:  # a record at a time
                        message.filled += (
                            read(min(RECORD_BYTES, nbytes - at), memory[at:]) or _raise_closed()
                        )
                    budget -= at - begin
                    if message.finish_if_whole():
                        self.message = None

    def _after_header(self, count: int) -> None:
        self.filled += count
        if self.filled < HEADER.size:
            return
        context, tag, nbytes, number = HEADER.unpack(self.header)
        self.filled = 0
        self.carries = number != RENEW
        if number == RENEW:
            self.unsent += ANSWER.pack(RENEW)
            return
        self.owner.incoming[self.peer] = self
        self.message = InboundMessage(self.peer, (context, tag), nbytes, number)
        self.owner.matcher.announce(self.message)

    def _answer(self, tls: ssl.SSLSocket) -> bool:
        """Write answers, and return whether some are left.

        During a renewal new answers wait for the next connection.
        """
        if self.carries and self.peer in self.owner.answers:
            self.unsent += self.owner.answers.pop(self.peer)
        if self.unsent:
            with contextlib.suppress(*BLOCKED):
                self.unsent = self.unsent[tls.write(self.unsent) :]
        return bool(self.unsent)


def _configure(connection: socket.socket) -> None:
    connection.setblocking(False)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, KEPT_ALIVE_S)
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)


def _write_corked(tls: ssl.SSLSocket, piece: memoryview) -> int:
    """Write a piece, and return the count.

    OpenSSL writes record by record; the cork lets TCP send them in large packets.
    """
    if len(piece) <= RECORD_BYTES:
        return tls.write(piece)
    tls.setsockopt(socket.IPPROTO_TCP, socket.TCP_CORK, 1)
    try:
        return tls.write(piece)
    finally:
        tls.setsockopt(socket.IPPROTO_TCP, socket.TCP_CORK, 0)


def _raise_closed() -> NoReturn:
    raise ConnectionError("closed by the other side")


def _reason(error: OSError) -> str:
    return str(getattr(error, "reason", None) or error.strerror or error).lower().replace("_", " ")
