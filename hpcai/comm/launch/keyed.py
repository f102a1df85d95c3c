"""Helpers for TCP connections between a job's processes, which authenticate by a shared key."""

from __future__ import annotations

import hmac
import socket
import time

DIGEST_BYTES = 32

LOOPBACK = "127.0.0.1"

KEPT_ALIVE_S = 60
"""The idle time before a keep-alive packet, since firewalls forget silent connections."""


def listener(backlog: int, is_local: bool) -> socket.socket | None:
    """Return a socket that listens on any free port; None if listening is forbidden.

    is_local: whether all peers reach this process by loopback, so that no other host needs to.
    """
    try:
        return socket.create_server((LOOPBACK if is_local else "", 0), backlog=backlog)
    except OSError:
        return None


def configure(connection: socket.socket) -> None:
    """Prepare a lasting connection: it never blocks, sends at once, and is kept alive."""
    connection.setblocking(False)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, KEPT_ALIVE_S)
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)


def digest(key: bytes, text: bytes) -> bytes:
    """Return the HMAC of the text, which only a holder of the key can compute."""
    return hmac.digest(key, text, "sha256")


def receive(peer: socket.socket, count: int, limit_s: float, exact: bool = True) -> bytes:
    """Receive `count` bytes, or fewer if `limit_s` passes first.

    Args:
        exact: whether it is an error if the peer closes before it has sent them all.
    Raises: OSError.
    """
    deadline = time.monotonic() + limit_s
    received = b""
    while len(received) < count:
        piece = peer.recv(min(4096, count - len(received)))
        if not piece and exact:
            raise ConnectionError("the other side ended")
        if not piece or time.monotonic() > deadline:
            break
        received += piece
    return received
