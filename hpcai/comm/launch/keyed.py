"""Helpers for TCP connections between a job's processes, which authenticate by a shared key."""

from __future__ import annotations

import hmac
import socket
import time

DIGEST_BYTES = 32


def listener(backlog: int) -> socket.socket | None:
    """Return a socket that listens on any free port; None if listening is forbidden."""
    try:
        return socket.create_server(("", 0), backlog=backlog)
    except OSError:
        return None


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
