"""A process's listener and TLS connections, which all its communicators share.

A thread that waits for a message moves the bytes itself. While no thread waits, a background thread
does, so that peers can connect and messages move during a computation. Connections belong to
processes, so they outlast a renumbering of the ranks.
"""

from __future__ import annotations

import contextlib
import errno
import select
import socket
import ssl
import threading
import time
from collections.abc import Callable, Sequence
from typing import NamedTuple

from hpcai.comm.launch import identity, keyed
from hpcai.comm.transport.tls.connections import ANSWER, Incoming, Outgoing, TlsConnection
from hpcai.comm.transport.tls.matching import Matcher, Transfer
from hpcai.common.text import one_line
from hpcai.errors import HpcaiError, IntegrityError, LaunchError, UsageError

BACKLOG = 4096

STRANGERS = 256
"""The maximum number of connections whose peers have not proved their names yet.

A further one replaces the oldest, whose peer dials again.
"""

HANDOVER_S = 0.002
"""The background thread pauses this long after another thread has moved bytes."""

IDLE_S = 0.1
"""The longest time that the background thread sleeps."""

FLUSH_S = 5.0
"""How long an ending process tries to send its remaining messages."""

CLOSED = (
    UsageError,
    "a message in a forked child, or after the end of the program, which has no encrypted "
    "connections",
)


class PeerAddress(NamedTuple):
    """A process of the job: its description for errors, and the addresses and ports to try."""

    description: str
    endpoints: Sequence[tuple[str, int]]


class TlsNetwork:
    """The connections of one process.

    Attributes:
        listeners: by whether they listen on loopback only.
        peers: the known processes by name.
        lost: for each peer whose connection has ended, the time and the reason.
        failure: the class and text of the error that every later request raises.
        moved: a count of events, as a sign of progress.
    """

    def __init__(self, own: identity.Identity):
        self.own = own
        self.listeners: dict[bool, socket.socket] = {}
        self.peers: dict[str, PeerAddress] = {}
        self.lost: dict[str, tuple[float, str]] = {}
        self.failure: tuple[type[HpcaiError], str] | None = None
        self.matcher = Matcher(self._acknowledge)
        self.moved = 0
        self.outgoing: dict[str, Outgoing] = {}
        self.incoming: dict[str, Incoming] = {}
        self.answers: dict[str, bytearray] = {}
        self._watched: dict[int, TlsConnection] = {}
        self._strangers: list[Incoming] = []
        self._to_answer: set[str] = set()
        self._poller = select.epoll()
        self._lock = threading.RLock()
        self._inside = False
        self._polled_at = 0.0
        self._expire_at = 0.0
        self._closed = False
        self._thread = threading.Thread(
            target=self._serve, daemon=True, name="hpcai watch connections"
        )
        self._thread.start()

    def listen(self, is_local: bool) -> int:
        """Return the port for peers that are all on this host, or for any. Raises: LaunchError.

        A job on one host may later grow to others, so each kind is opened when it is first needed.
        """
        if is_local not in self.listeners:
            listener = keyed.listener(BACKLOG, is_local)
            if listener is None:
                raise LaunchError(
                    "encryption needs a TCP port on each rank, and this rank may not listen"
                )
            listener.setblocking(False)
            self.listeners[is_local] = listener
            self._poller.register(listener, select.EPOLLIN)
        return self.listeners[is_local].getsockname()[1]

    # For requests.

    def send(self, transfer: Transfer) -> None:
        """Start a send."""
        self._locked(self._send, transfer)

    def receive(self, transfer: Transfer) -> None:
        """Start a receive."""
        self._locked(self.matcher.post, transfer)

    def poll(self, wait_s: float = 0.0) -> None:
        """Wait at most `wait_s` until bytes can move, and move them."""
        self._polled_at = time.monotonic()
        if self.failure is not None:
            return
        if wait_s:
            # Only sleeps, without the lock; `_advance` then gets the events.
            self._poller.poll(wait_s, 1)
        self._locked(self._advance)
        self._polled_at = time.monotonic()

    def cancel(self, context: bytes) -> None:
        """End the messages of a context for good.

        Afterwards their arrays are neither read nor written.
        """

        def cancel_all() -> None:
            self.matcher.close(context)
            for outgoing in self.outgoing.values():
                outgoing.cancel(context)
            for incoming in self.incoming.values():
                incoming.cancel(context)

        self._locked(cancel_all)

    def describe(self, peer: str) -> str:
        """Return a process's description for an error message."""
        if peer in self.peers:
            return self.peers[peer].description
        return "a process that is not a rank of this job"

    def end(self) -> None:
        """Send the remaining messages, and end the background thread.

        The kernel closes the sockets when the process ends.
        """
        deadline = time.monotonic() + FLUSH_S
        while self.failure is None and time.monotonic() < deadline and self._has_unsent():
            self.poll(HANDOVER_S)
        if not self._closed:
            self._closed = True
            self.failure = self.failure or CLOSED
            for listener in self.listeners.values():
                with contextlib.suppress(OSError):
                    listener.shutdown(socket.SHUT_RDWR)  # wakes the thread
            self._thread.join(1.0)

    def abandon(self) -> None:
        """Close this process's descriptors in a forked child, which would hide its parent's end."""
        self._closed = True
        self.failure = self.failure or CLOSED
        connections = [*self._watched.values(), *self.outgoing.values(), *self.incoming.values()]
        for connection in connections:
            if connection.socket is not None:
                connection.socket.close()
        for listener in self.listeners.values():
            listener.close()
        self._poller.close()

    # For connections.

    def watch(self, connection: TlsConnection, events: int) -> None:
        """Have `connection.advance` called at these events of its socket; 0: no longer."""
        if events == connection.events:
            return
        assert connection.socket is not None
        descriptor = connection.socket.fileno()
        if not events:
            self._poller.unregister(descriptor)
            del self._watched[descriptor]
        elif connection.events:
            self._poller.modify(descriptor, events)
        else:
            self._poller.register(descriptor, events)
            self._watched[descriptor] = connection
        connection.events = events

    def lose(self, peer: str, reason: str) -> None:
        """Record that a connection with a peer has ended."""
        self.lost.setdefault(peer, (time.monotonic(), reason))

    def refuse(self, peer: str, error: ssl.SSLError) -> None:
        """Fail all requests from now on, since a record from or to a peer was not authentic."""
        reason = (error.reason or "no reason").lower().replace("_", " ")
        self.failure = self.failure or (
            IntegrityError,
            f"a message between {self.describe(self.own.name)} and {self.describe(peer)} was "
            f"refused: it was changed, cut, replayed or reordered on its way (TLS: {reason}); "
            "check the network between these hosts",
        )

    # The work.

    def _locked(self, work: Callable[..., None], *arguments: object) -> None:
        """Call `work` with the lock.

        An exception, as from a signal handler, may leave a stream half-way, so it is final.
        """
        with self._lock:
            if self._inside:
                raise UsageError(
                    "a message was started or awaited within another one, as from a signal handler"
                )
            if self.failure is not None:
                return
            try:
                self._inside = True
                work(*arguments)
                while self._to_answer:
                    connection = self.incoming[self._to_answer.pop()]
                    if connection.events:
                        connection.advance(select.EPOLLOUT)
            except BaseException as error:
                cause = f"{type(error).__name__}: {one_line(error)}"
                self.failure = (
                    HpcaiError,
                    f"the encrypted connections of this rank were interrupted half-way ({cause})",
                )
                raise
            finally:
                self._inside = False

    def _send(self, transfer: Transfer) -> None:
        """Queue a send on the connection to its peer, which the first send dials."""
        assert transfer.peer is not None
        if transfer.peer not in self.outgoing:
            endpoints = self.peers[transfer.peer].endpoints
            self.outgoing[transfer.peer] = Outgoing(self, transfer.peer, endpoints)
        self.outgoing[transfer.peer].send(transfer)

    def _acknowledge(self, peer: str, number: int) -> None:
        self.answers.setdefault(peer, bytearray()).extend(ANSWER.pack(number))
        self._to_answer.add(peer)

    def _has_unsent(self) -> bool:
        return any(
            (link.queue or link.pieces) and link.events for link in list(self.outgoing.values())
        )

    def _advance(self) -> None:
        """Serve the connections that are ready. If none is, expire idle ones."""
        ready = [
            (self._watched.get(descriptor), events)
            for descriptor, events in self._poller.poll(0, 64)
        ]
        for connection, events in ready:
            if connection is None:
                for listener in list(self.listeners.values()):
                    self._accept(listener)
            elif connection.events:
                connection.advance(events)
                if connection.peer:  # strangers must not keep a wait alive
                    self.moved += 1
        if ready:
            return
        now = time.monotonic()
        if now > self._expire_at:
            self._expire_at = now + IDLE_S
            for outgoing in self.outgoing.values():
                outgoing.expire(now)

    def _accept(self, listener: socket.socket) -> None:
        """Accept a connection. The oldest of those without a known peer makes room, if needed."""
        # Keep those that are still open, and so watched for events, and have proved no name.
        self._strangers = [
            stranger for stranger in self._strangers if not stranger.peer and stranger.events
        ]
        if len(self._strangers) >= STRANGERS:
            self._strangers.pop(0).close()
        try:
            accepted, _address = listener.accept()
            with accepted:  # TLS takes over the descriptor, so this closes it only after an error
                self._strangers.append(Incoming(self, accepted))
        except OSError as error:
            is_out_of_descriptors = error.errno in (errno.EMFILE, errno.ENFILE)
            if is_out_of_descriptors and self._strangers:
                self._strangers.pop(0).close()
            elif is_out_of_descriptors:
                self.failure = (
                    HpcaiError,
                    "encryption needs two open files for each peer; raise the limit with ulimit -n",
                )

    def _serve(self) -> None:
        """The background thread: move bytes whenever no other thread has polled for HANDOVER_S."""
        with contextlib.suppress(Exception):  # `failure` has the error
            while self.failure is None:
                if time.monotonic() - self._polled_at > HANDOVER_S:
                    self._poller.poll(IDLE_S, 1)  # only sleeps until a socket is ready
                if time.monotonic() - self._polled_at <= HANDOVER_S:
                    time.sleep(HANDOVER_S)
                else:
                    self._locked(self._advance)
