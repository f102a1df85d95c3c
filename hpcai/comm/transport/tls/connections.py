"""The TLS connections between two processes.

Each sends messages one way, and its sender dials it at the first message.

OpenSSL does the handshake, and refuses every record that was changed, cut, replayed or reordered.
Within TLS a message is a header and its bytes. The receiver answers with numbers: WELCOME once it
has accepted the sender's certificate, and a long message's number once a receive has taken that
message. A long send completes only then, which bounds the receiver's memory.

A connection that has sent a message is never replaced, since messages could get lost unnoticed.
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
from typing import NoReturn, Protocol, TypeGuard, cast

from hpcai.comm.launch import identity, keyed
from hpcai.comm.transport.tls.matching import InboundMessage, Matcher, Transfer

HEADER = struct.Struct("<16sqqq")
"""A message's context, tag, length and number."""

ANSWER = struct.Struct("<q")
"""A receiver's answer: WELCOME, RENEW or the number of a message."""

WELCOME = -1
"""The first answer on a connection."""

RENEW = -2
"""The number of the last header on a connection, and the answer to that header."""

EAGER_BYTES = 64 << 10
"""A message up to this length is complete when it is sent."""

RECORD_BYTES = 16 << 10
"""The payload of a TLS record."""

TURN_BYTES = 256 << 10
"""The bytes that a connection moves before other connections have their turn."""

RENEWAL_BYTES = 1 << 37
"""A connection is renewed after this many bytes.

RFC 8446, section 5.5, allows AES-GCM 2**24.5 full records under one key, which is 2**38.5 bytes.
"""

MESSAGE_OVERHEAD = 1 << 10
"""The bytes that each message counts toward RENEWAL_BYTES besides its own."""

CONNECT_S = 2.5
"""The timeout of a connect."""

ROUNDS = 3
"""How often each address is tried."""

BLOCKED = (ssl.SSLWantReadError, ssl.SSLWantWriteError)
ENDED = (ssl.SSLEOFError, ssl.SSLZeroReturnError, ssl.SSLSyscallError)

_READ_OR_WRITE = select.EPOLLIN | select.EPOLLOUT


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

    def _continue_handshake(self, tls: ssl.SSLSocket) -> bool:
        """Continue the handshake, and return whether it is complete. Raises: OSError."""
        try:
            tls.do_handshake()
        except BLOCKED as blocked:
            wants_read = isinstance(blocked, ssl.SSLWantReadError)
            self.owner.watch(self, select.EPOLLIN if wants_read else select.EPOLLOUT)
            return False
        return True

    def _fail(self, error: OSError) -> None:
        """Report the error of a connection that has been used for messages."""
        if _is_tls_alert(error):
            # the socket stays open, so that the peer gets OpenSSL's alert and not a reset
            self.owner.watch(self, 0)
            self.owner.refuse(self.peer, error)
        else:
            self.close()
            self.owner.lose(self.peer, f"the connection has ended ({_reason(error)})")


class Outgoing(TlsConnection):
    """The connection by which this process sends messages to a peer.

    Attributes:
        queue: the sends that have not begun.
        sending: the send whose bytes are being written.
        pieces: the unsent bytes of `sending`.
        unanswered: the long sends that no receive has taken yet, by their numbers.
        handshake_done: whether the peer has proved its name.
        accepted: whether the peer has accepted this process's certificate.
        ack_buffer: the bytes of an incomplete answer.
        sent_bytes: the bytes under the present key.
    """

    def __init__(self, owner: ConnectionOwner, peer: str, addresses: Sequence[tuple[str, int]]):
        super().__init__(owner)
        self.peer = peer
        self.addresses = addresses
        self.queue = deque[Transfer]()
        self.pieces = deque[memoryview]()
        self.unanswered = dict[int, Transfer]()
        self.sending: Transfer | None = None
        self.number = 0
        self.sending_number = 0
        self._begin()

    def _begin(self) -> None:
        """Start over with all addresses, for the first connection or for a renewal."""
        self.untried = deque([*self.addresses] * ROUNDS)
        self.sent_bytes = 0
        self.renewing = False
        self._dial("it has no IPv4 address that this host lacks")

    def _dial(self, problem: str) -> None:
        """Try the next address. problem: why the last one failed."""
        self.close()
        self.accepted = False
        self.handshake_done = False
        self.ack_buffer = b""
        self.deadline = 0.0
        while self.untried:
            self.address = self.untried.popleft()
            try:
                self.socket = socket.socket()
                keyed.configure(self.socket)
                code = self.socket.connect_ex(self.address)
                if code not in (0, errno.EINPROGRESS):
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
        address, port = self.address
        return f"{address}:{port}: {_reason(error)}"

    def expire(self, now: float) -> None:
        """Give up an address that has not answered in time."""
        if 0 < self.deadline < now:
            self._dial(self._at_address(TimeoutError("timed out")))

    def send(self, transfer: Transfer) -> None:
        """Queue a message, and begin to send it if the connection is idle."""
        self.queue.append(transfer)
        if self.accepted and self.events == select.EPOLLIN:
            self.advance(select.EPOLLOUT)

    def cancel(self, context: bytes) -> None:
        """Stop reading the arrays of a context's sends.

        A message that has begun is completed from a copy.
        """
        self.queue = deque(transfer for transfer in self.queue if transfer.context != context)
        self.unanswered = {
            number: transfer
            for number, transfer in self.unanswered.items()
            if transfer.context != context
        }
        if self.sending is not None and self.sending.context == context:
            self.pieces = deque(memoryview(bytes(piece)) for piece in self.pieces)
            self.sending = None

    def advance(self, events: int) -> None:
        """Continue to connect, or read answers and write messages."""
        try:
            if not self.handshake_done and not self._connect():
                return
            tls = self.socket
            assert isinstance(tls, ssl.SSLSocket)
            if events != select.EPOLLOUT or not self.accepted:
                self._read_answers(tls)
            if self.socket is tls:  # else the connection was renewed
                has_more = self.accepted and self._write(tls)
                self.owner.watch(self, _READ_OR_WRITE if has_more else select.EPOLLIN)
        except OSError as error:
            if self.accepted:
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
        if not self._continue_handshake(self.socket):
            return False
        if identity.peer_name(self.socket) != self.peer:
            raise ConnectionError("another process answers")
        self.handshake_done = True
        return True

    def _read_answers(self, tls: ssl.SSLSocket) -> None:
        """Read the peer's acknowledgments, and finish the transfers that they confirm."""
        with contextlib.suppress(*BLOCKED):
            while piece := tls.read(RECORD_BYTES):
                self.ack_buffer += piece
                complete_bytes = len(self.ack_buffer) - len(self.ack_buffer) % ANSWER.size
                answers = self.ack_buffer[:complete_bytes]
                self.ack_buffer = self.ack_buffer[complete_bytes:]
                for (number,) in ANSWER.iter_unpack(answers):
                    if number == RENEW:
                        self._begin()
                        return
                    self.accepted = True
                    transfer = self.unanswered.pop(number, None)
                    if transfer is not None and transfer is not self.sending:
                        transfer.finish()
            _raise_closed()

    def _write(self, tls: ssl.SSLSocket) -> bool:
        """Write about TURN_BYTES, and return whether more bytes are to be written."""
        budget_bytes = TURN_BYTES
        while self.pieces or self._next_message():
            if budget_bytes <= 0:
                return True
            try:
                # after BLOCKED, OpenSSL needs the same bytes again
                count = _write_corked(tls, self.pieces[0][:TURN_BYTES])
            except BLOCKED:
                return True
            budget_bytes -= count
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
        if self.sent_bytes >= RENEWAL_BYTES:
            self.renewing = True
            self.pieces.append(memoryview(HEADER.pack(b"", 0, 0, RENEW)))
            return True
        transfer = self.queue.popleft()
        self.sending = transfer
        self.sent_bytes += transfer.nbytes + MESSAGE_OVERHEAD
        self.sending_number = 0
        if transfer.nbytes > EAGER_BYTES:
            self.number += 1
            self.sending_number = self.number
            self.unanswered[self.number] = transfer
        # The header shares its record with the start of the message.
        inline_bytes = RECORD_BYTES - HEADER.size
        header = HEADER.pack(*transfer.label, transfer.nbytes, self.sending_number)
        self.pieces.append(memoryview(header + transfer.memory[:inline_bytes]))
        if transfer.nbytes > inline_bytes:
            self.pieces.append(transfer.memory[inline_bytes:])
        return True


class Incoming(TlsConnection):
    """A connection that another process has dialed.

    Attributes:
        peer: empty until that process has proved its name.
        unsent: the answers that this connection has begun to write.
        has_messages: whether it is in use for messages, so that its end may have lost one.
    """

    def __init__(self, owner: ConnectionOwner, accepted: socket.socket):
        """Raises: OSError."""
        super().__init__(owner)
        keyed.configure(accepted)
        self.socket = owner.own.server.wrap_socket(
            accepted, server_side=True, do_handshake_on_connect=False
        )
        self.header = memoryview(bytearray(HEADER.size))
        self.filled = 0
        self.unsent = ANSWER.pack(WELCOME)
        self.has_messages = False
        self.message: InboundMessage | None = None
        owner.watch(self, select.EPOLLIN)

    def advance(self, events: int) -> None:
        """Continue the handshake, or read messages and write answers."""
        tls = self.socket
        assert isinstance(tls, ssl.SSLSocket)
        try:
            if not self.peer:
                if not self._continue_handshake(tls):
                    return
                self.peer = identity.peer_name(tls)
            if events != select.EPOLLOUT:
                self._read(tls)
            has_more = self._answer(tls)
            self.owner.watch(self, _READ_OR_WRITE if has_more else select.EPOLLIN)
        except OSError as error:
            if self.has_messages or (self.peer and _is_tls_alert(error)):
                self._fail(error)
            else:  # a stranger, a renewal, or a peer that dials again
                self.close()

    def cancel(self, context: bytes) -> None:
        """Stop writing into the array of a context's receive."""
        if self.message is not None and self.message.context == context:
            self.message.divert()

    def _read(self, tls: ssl.SSLSocket) -> None:
        """Read about TURN_BYTES, and all that OpenSSL has already decrypted.

        The socket would report no event for the latter.
        """
        budget_bytes = TURN_BYTES
        read = cast("Callable[[int, memoryview], int]", tls.read)
        with contextlib.suppress(*BLOCKED):
            while budget_bytes > 0 or tls.pending():
                if self.message is None:
                    count = read(HEADER.size - self.filled, self.header[self.filled :])
                    if not count:
                        _raise_closed()
                    self._after_header(count)
                    budget_bytes -= RECORD_BYTES
                message = self.message
                if message is None:
                    continue
                begin = message.filled
                stop = min(message.nbytes, begin + max(budget_bytes, 1))
                while message.filled < stop:  # a record at a time
                    wanted = min(RECORD_BYTES, message.nbytes - message.filled)
                    count = read(wanted, message.memory[message.filled :])
                    if not count:
                        _raise_closed()
                    message.filled += count
                budget_bytes -= message.filled - begin
                if message.finish_if_complete():
                    self.message = None

    def _after_header(self, count: int) -> None:
        """Count newly read bytes of a header. Once it is complete, announce its message."""
        self.filled += count
        if self.filled < HEADER.size:
            return
        context, tag, nbytes, number = HEADER.unpack(self.header)
        self.filled = 0
        self.has_messages = number != RENEW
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
        if self.has_messages and self.peer in self.owner.answers:
            self.unsent += self.owner.answers.pop(self.peer)
        if self.unsent:
            with contextlib.suppress(*BLOCKED):
                self.unsent = self.unsent[tls.write(self.unsent) :]
        return bool(self.unsent)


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


def _is_tls_alert(error: OSError) -> TypeGuard[ssl.SSLError]:
    """Return whether OpenSSL has refused a record, as opposed to the connection having ended."""
    return isinstance(error, ssl.SSLError) and not isinstance(error, ENDED)


def _raise_closed() -> NoReturn:
    raise ConnectionError("closed by the other side")


def _reason(error: OSError) -> str:
    return str(getattr(error, "reason", None) or error.strerror or error).lower().replace("_", " ")
