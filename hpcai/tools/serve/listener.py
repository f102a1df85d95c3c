"""HTTP on a thread of rank 0, by uvicorn."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import functools
import logging
import resource
import socket
import threading
import time
from collections.abc import Callable
from typing import Any

import uvicorn
from uvicorn.protocols.http.h11_impl import H11Protocol

from hpcai.errors import UsageError
from hpcai.tools.serve import local_clients

BACKLOG = 2048
"""The number of connections that may wait to be accepted."""

ACCEPT_BATCH = 8
"""How many are accepted before open connections are served again."""

HEADER_TIMEOUT_S = 10.0
"""How long the header of a request may take to arrive."""

SPARE_FILES = 4 * ACCEPT_BATCH
"""File descriptors that are reserved for checkpoints, and for connections just accepted."""

QUIET_S = 60.0
"""How long the log suppresses a repeated message."""

NO_PASSWORD = " "
"""The password that is tried if none is given.

Without a password OpenSSL would prompt on the terminal.
"""

FLUSH_S = 0.5
"""How long open connections may take to end after the computation has ended."""


def bind(host: str, port: int) -> socket.socket:
    """Bind the port; nobody can connect before `Listener.start`. Raises: UsageError."""
    try:
        addresses = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
        family, _, _, _, address = addresses[0]
        with contextlib.ExitStack() as on_error:
            # With this protocol asyncio turns Nagle's algorithm off.
            sock = on_error.enter_context(
                socket.socket(family, socket.SOCK_STREAM, socket.IPPROTO_TCP)
            )
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            sock.bind(address)
            on_error.pop_all()  # success: keep the socket open
        return sock
    except OSError as error:
        advice = error.strerror
        if error.errno == errno.EADDRINUSE:
            advice = "another program listens there; choose another --port, or 0 for any"
        raise UsageError(f"cannot listen on {host} port {port}: {advice}") from None


class Connection(H11Protocol):
    """A client's connection. It is closed if a header takes longer than HEADER_TIMEOUT_S.

    If too many connections are open, those that have waited longest for a request are closed, so
    that other clients are served.
    """

    _header_timer: asyncio.TimerHandle | None = None
    since = 0.0
    """The monotonic time at which the connection was made, or its last header arrived."""

    @property
    def awaits_header(self) -> bool:
        """Whether the header of the next request has not arrived yet."""
        return self.cycle is None or self.cycle.response_complete

    def connection_made(self, transport: Any) -> None:
        """Start the header's timer, and close other connections if file descriptors are short."""
        super().connection_made(transport)
        # uvicorn copies this into the scope of each request. One look-up serves them all.
        look_up = functools.partial(local_clients.user_of, self.client, self.server)
        self.app_state = {"client_user": functools.cache(look_up)}
        self.since = time.monotonic()
        self._update_timer()
        if transport.get_extra_info("socket").fileno() >= _descriptor_limit():
            self._close_oldest_waiting()

    def _close_oldest_waiting(self) -> None:
        """Close the connections that have waited longest for a request; this one if none waits."""
        waiting = []
        for other in self.connections:
            if not isinstance(other, Connection) or other is self:
                continue
            if other.awaits_header or other.cycle.more_body:
                waiting.append(other)
        waiting.sort(key=lambda connection: connection.since)
        # Two for each new connection, so that their number falls.
        for victim in waiting[:2] or [self]:
            self.connections.discard(victim)
            victim.transport.abort()

    def data_received(self, data: bytes) -> None:
        """Process the data, and update the header's timer."""
        super().data_received(data)
        self._update_timer()

    def connection_lost(self, exc: Exception | None) -> None:
        """Cancel the header's timer."""
        if self._header_timer:
            self._header_timer.cancel()
        super().connection_lost(exc)

    def _update_timer(self) -> None:
        """Start the header timeout when a header is awaited, and cancel it when it has arrived."""
        if self.awaits_header and not self._header_timer:
            self._header_timer = self.loop.call_later(HEADER_TIMEOUT_S, self.transport.abort)
        elif not self.awaits_header and self._header_timer:
            self._header_timer.cancel()
            self._header_timer = None
            self.since = time.monotonic()


class RepeatFilter(logging.Filter):
    """Keeps clients from filling the log.

    It passes each message once in QUIET_S, and no message about disconnected clients.
    """

    def __init__(self) -> None:
        super().__init__()
        self._last = dict[str, float]()

    def filter(self, record: logging.LogRecord) -> bool:
        """Return whether to log a record. An OSError is logged without its traceback."""
        message = str(record.msg).partition("\n")[0]
        now = time.monotonic()
        is_disconnect = message.startswith("socket.send() raised")
        is_repeat = now - self._last.get(message, -QUIET_S) < QUIET_S
        if is_disconnect or is_repeat:
            return False
        self._last[message] = now
        if not record.exc_info:
            return True
        _type, error, _traceback = record.exc_info
        if isinstance(error, OSError):
            record.msg = f"{message}: {error}"
            record.args = ()
            record.exc_info = None
        return True


def _descriptor_limit() -> float:
    """Return the file descriptor above which only SPARE_FILES are left.

    A new file gets the lowest free descriptor, so its number tells how many are open.
    """
    limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return float("inf") if limit == resource.RLIM_INFINITY else limit - SPARE_FILES


def _url(sock: socket.socket, is_tls: bool) -> str:
    """Return the URL at which clients reach a bound socket."""
    host, port, *_ = sock.getsockname()
    if host in ("0.0.0.0", "::"):
        host = socket.gethostname()
    if ":" in host:  # IPv6
        host = f"[{host}]"
    scheme = "https" if is_tls else "http"
    return f"{scheme}://{host}:{port}"


class Listener:
    """The HTTP server.

    Args:
        app: the ASGI application.
        host: the address to listen on.
        port: 0 for any.
        tls: uvicorn's options that begin with ssl_.
        on_failure: called with a message if the server crashes.
    Raises: UsageError.
    """

    def __init__(
        self, app: Any, host: str, port: int, tls: dict[str, Any], on_failure: Callable[[str], None]
    ):
        password = tls.get("ssl_keyfile_password")
        options: dict[str, Any] = tls | {"ssl_keyfile_password": password or NO_PASSWORD}
        config = uvicorn.Config(
            app,
            http=Connection,
            log_config=None,
            access_log=False,
            lifespan="off",
            ws="none",
            server_header=False,
            backlog=ACCEPT_BATCH,
            timeout_graceful_shutdown=1,
            **options,
        )
        try:
            config.load()
        except OSError as error:  # includes ssl.SSLError
            advice = "" if password else "; a key with a password needs --ssl-keyfile-password"
            raise UsageError(
                f"--ssl-certfile and --ssl-keyfile cannot be used: {error}{advice}"
            ) from None
        self.on_failure = on_failure
        self.server = uvicorn.Server(config)
        self.socket = bind(host, port)
        self.url = _url(self.socket, config.is_ssl)
        self.thread = threading.Thread(target=self._run, daemon=True, name="hpcai http")

    def start(self) -> None:
        """Accept connections from now on."""
        for name in ("asyncio", "uvicorn.error"):
            logging.getLogger(name).addFilter(RepeatFilter())
        self.thread.start()
        while not self.server.started and self.thread.is_alive():
            time.sleep(0.005)
        # asyncio uses its backlog also as the number to accept at a time, so it is raised here.
        self.socket.listen(BACKLOG)

    def _run(self) -> None:
        try:
            self.server.run(sockets=[self.socket])
        except BaseException as error:  # nobody would see an exception on this thread
            self.on_failure(f"HTTP ended: {type(error).__name__}: {error}")

    def close(self) -> None:
        """Stop accepting, and give open responses a moment to reach their clients."""
        self.server.should_exit = True
        self.thread.join(FLUSH_S + 1.0)
        with contextlib.suppress(OSError):
            self.socket.close()
