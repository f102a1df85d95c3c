"""HTTP on a thread of rank 0, by uvicorn."""

from __future__ import annotations

import asyncio
import contextlib
import errno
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

BACKLOG, ACCEPT_BATCH = 2048, 8
"""Connections that may wait to be accepted, and how many are accepted before others are served."""

HEADER_TIMEOUT_S = 10.0
"""How long the header of a request may take to arrive."""

SPARE_FILES = 4 * ACCEPT_BATCH
"""Files that may be opened while as many connections are open as allowed: checkpoints, and connections that are just accepted."""

QUIET_S = 60.0
"""How long the log says nothing that it has just said."""

NO_PASSWORD = " "
"""What is tried where no password is given: without one OpenSSL would ask the terminal."""

FLUSH_S = 0.5
"""How long open connections may take to end once nothing is computed any more."""


def bind(host: str, port: int) -> socket.socket:
    """Take the port; nobody can connect before `Listener.start`. Raises: UsageError."""
    try:
        family, _, _, _, address = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)[0]
        with contextlib.ExitStack() as if_refused:
            # With this protocol asyncio turns Nagle's algorithm off.
            made = if_refused.enter_context(socket.socket(family, socket.SOCK_STREAM, socket.IPPROTO_TCP))
            made.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            made.bind(address)
            if_refused.pop_all()
        return made
    except OSError as error:
        taken = error.errno == errno.EADDRINUSE
        advice = "another program listens there; choose another --port, or 0 for any" if taken else f"{error.strerror}"
        raise UsageError(f"cannot listen on {host} port {port}: {advice}") from None


class Connection(H11Protocol):
    """A client's connection. It ends if a header takes longer than HEADER_TIMEOUT_S; and where too many are open, if it is the
    one whose
    request has been awaited for the longest time, so that others are served.
    """

    _header: asyncio.TimerHandle | None = None
    since = 0.0

    @property
    def unasked(self) -> bool:
        """Whether the header of the next request has yet to come."""
        return self.cycle is None or self.cycle.response_complete

    def connection_made(self, transport: Any) -> None:
        """Watch the client, and make room for it."""
        super().connection_made(transport)
        self.since = time.monotonic()
        self._watch()
        if transport.get_extra_info("socket").fileno() >= _descriptor_limit():
            waiting = [one for one in self.connections if isinstance(one, Connection) and (one.unasked or one.cycle.more_body)]
            others = sorted((one for one in waiting if one is not self), key=lambda one: one.since)
            for one in others[:2] or [self]:  # two for one, so that they become fewer
                self.connections.discard(one)
                one.transport.abort()

    def data_received(self, data: bytes) -> None:
        """Take what the client sends."""
        super().data_received(data)
        self._watch()

    def connection_lost(self, exc: Exception | None) -> None:
        """Forget the client."""
        if self._header:
            self._header.cancel()
        super().connection_lost(exc)

    def _watch(self) -> None:
        if self.unasked and not self._header:
            self._header = self.loop.call_later(HEADER_TIMEOUT_S, self.transport.abort)
        elif not self.unasked and self._header:
            self._header.cancel()
            self._header, self.since = None, time.monotonic()


class RepeatFilter(logging.Filter):
    """Keeps clients from filling the log: a message is passed on once in QUIET_S, and none about those who left."""

    def __init__(self) -> None:
        super().__init__()
        self._last = dict[str, float]()

    def filter(self, record: logging.LogRecord) -> bool:
        """Return whether to pass a message on. What the system refuses is said without a traceback."""
        said, now = str(record.msg).partition("\n")[0], time.monotonic()
        if said.startswith("socket.send() raised") or now - self._last.get(said, -QUIET_S) < QUIET_S:
            return False
        self._last[said] = now
        if record.exc_info and isinstance(record.exc_info[1], OSError):
            record.msg, record.args, record.exc_info = f"{said}: {record.exc_info[1]}", (), None
        return True


def _descriptor_limit() -> float:
    """Return the number of a file that leaves room for SPARE_FILES others. (A new file gets the lowest number that is free.)"""
    limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return float("inf") if limit == resource.RLIM_INFINITY else limit - SPARE_FILES


class Listener:
    """The server. tls: uvicorn's options that begin with ssl_. failed: called if it ends by itself. Raises: UsageError."""

    def __init__(self, app: Any, host: str, port: int, tls: dict[str, Any], failed: Callable[[str], None]):
        options: dict[str, Any] = tls | {"ssl_keyfile_password": tls.get("ssl_keyfile_password") or NO_PASSWORD}
        config = uvicorn.Config(
            app, http=Connection, log_config=None, access_log=False, lifespan="off", ws="none", server_header=False,
            backlog=ACCEPT_BATCH, timeout_graceful_shutdown=1, **options,
        )  # fmt: skip
        try:
            config.load()
        except OSError as error:  # ssl.SSLError is one
            advice = "" if tls.get("ssl_keyfile_password") else "; a key with a password wants --ssl-keyfile-password"
            raise UsageError(f"--ssl-certfile and --ssl-keyfile cannot be used: {error}{advice}") from None
        self.failed, self.server, self.port = failed, uvicorn.Server(config), bind(host, port)
        address = self.port.getsockname()
        name = socket.gethostname() if address[0] in ("0.0.0.0", "::") else address[0]
        self.url = f"http{'s' if config.is_ssl else ''}://{f'[{name}]' if ':' in name else name}:{address[1]}"
        self.thread = threading.Thread(target=self._run, daemon=True, name="hpcai http")

    def start(self) -> None:
        """Accept connections from now on."""
        for name in ("asyncio", "uvicorn.error"):
            logging.getLogger(name).addFilter(RepeatFilter())
        self.thread.start()
        while not self.server.started and self.thread.is_alive():
            time.sleep(0.005)
        self.port.listen(BACKLOG)  # asyncio takes as many at a time as it lets wait

    def _run(self) -> None:
        try:
            self.server.run(sockets=[self.port])
        except BaseException as error:  # on a thread nobody else would hear of it
            self.failed(f"HTTP ended: {type(error).__name__}: {error}")

    def close(self) -> None:
        """Accept no more, and give open answers a moment to reach their clients."""
        self.server.should_exit = True
        self.thread.join(FLUSH_S + 1.0)
        with contextlib.suppress(OSError):
            self.port.close()
