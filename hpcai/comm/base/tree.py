"""Python values over a transport's messages, along a binomial tree.

A rank has at most log2 P peers. Every subtree is a range of ranks, so values are combined in the
order of the ranks, whatever their nodes. These functions compare no calls. They serve the creation
of a communicator, and calls that the ranks have compared (objects.py).
"""

from __future__ import annotations

import operator
import pickle
from collections.abc import Callable
from functools import partial
from typing import Any, TypeVar

import numpy as np

from hpcai.comm.base import pickles
from hpcai.comm.base.protocols import Pending, Transport

T = TypeVar("T")

LANE = 31999
"""The transport's lane for the tree's messages."""

INLINE_BYTES = 1024
"""A value of up to this many bytes takes one message."""

LENGTH_BYTES = 8

MESSAGE_BYTES = 1 << 30
"""The longest message that a transport takes."""


def relatives(rank: int, size: int, root: int = 0) -> tuple[int | None, list[int]]:
    """Return a rank's parent (None for the root) and its children, the nearest first.

    >>> [relatives(rank, 6) for rank in (0, 2, 4, 5)]
    [(None, [1, 2, 4]), (0, [3]), (0, [5]), (4, [])]
    """
    position = (rank - root) % size
    subtree_size = position & -position or size  # the lowest set bit
    farthest = min(subtree_size, size - position) - 1
    children = [(rank + (1 << bit)) % size for bit in range(farthest.bit_length())]
    parent = (rank - subtree_size) % size if position else None
    return parent, children


def reduce_bytes(
    transport: Transport, raw: bytes, merge: Callable[[bytes, bytes], bytes], root: int = 0
) -> bytes:
    """Merge the ranks' bytes, starting with the root's. Only the root gets the full result."""
    parent, children = relatives(transport.rank, transport.size, root)
    for child in children:
        raw = merge(raw, _receive(transport, child))
    if parent is not None:
        _send(transport, raw, parent)
    return raw


def broadcast_bytes(transport: Transport, raw: bytes, root: int = 0) -> bytes:
    """Return the root's bytes on all ranks."""
    parent, children = relatives(transport.rank, transport.size, root)
    if parent is not None:
        raw = _receive(transport, parent)
    for child in reversed(children):
        _send(transport, raw, child)
    return raw


def gather_bytes(transport: Transport, raw: bytes, root: int = 0) -> list[memoryview] | None:
    """Return all ranks' bytes in rank order on the root, and None on the other ranks."""
    joined = reduce_bytes(transport, _length_prefix(raw) + raw, operator.add, root)
    if transport.rank != root:
        return None
    parts = _split_parts(joined)
    rank_0_index = transport.size - root
    return parts[rank_0_index:] + parts[:rank_0_index]


def broadcast_object(transport: Transport, value: T, root: int = 0) -> T:
    """Return the root's value on all ranks."""
    raw = pickle.dumps(value) if transport.rank == root else b""
    return pickle.loads(broadcast_bytes(transport, raw, root))


def allreduce_object(transport: Transport, value: T, combine: Callable[[T, T], T]) -> T:
    """Return the ranks' combined values on all ranks.

    Raises: the error of `combine`, on all ranks.
    """
    raw = reduce_bytes(transport, pickle.dumps(value), partial(pickles.combined, combine))
    result = pickle.loads(broadcast_bytes(transport, raw))
    if type(result) is pickles.Failure:
        raise result.error
    return result


def allgather_object(transport: Transport, value: Any) -> list[Any]:
    """Return all ranks' values in rank order, on all ranks."""
    raw = pickle.dumps(value)
    joined = reduce_bytes(transport, _length_prefix(raw) + raw, operator.add)
    return [pickle.loads(part) for part in _split_parts(broadcast_bytes(transport, joined))]


def shift(transport: Transport, value: Any, to: int, source: int) -> Any:
    """Send a value to one rank, and return the value of another, as ranks on a ring do."""
    sends = _start_sends(transport, pickle.dumps(value), to)
    raw = _receive(transport, source)
    for send in sends:
        send.wait()
    return pickle.loads(raw)


def _length_prefix(raw: bytes) -> bytes:
    return len(raw).to_bytes(LENGTH_BYTES, "little")


def _split_parts(joined: bytes) -> list[memoryview]:
    """Split a sequence of length-prefixed parts."""
    rest = memoryview(joined)
    parts = []
    while rest:
        stop = LENGTH_BYTES + int.from_bytes(rest[:LENGTH_BYTES], "little")
        parts.append(rest[LENGTH_BYTES:stop])
        rest = rest[stop:]
    return parts


def _send(transport: Transport, raw: bytes, to: int) -> None:
    for send in _start_sends(transport, raw, to):
        send.wait()


def _start_sends(transport: Transport, raw: bytes, to: int) -> list[Pending]:
    """Start to send the length with the first INLINE_BYTES bytes, and then any rest."""
    head = _length_prefix(raw) + raw[:INLINE_BYTES].ljust(INLINE_BYTES)
    sends = [transport.send(np.frombuffer(head, np.uint8), to, LANE)]
    for start in range(INLINE_BYTES, len(raw), MESSAGE_BYTES):
        piece = np.frombuffer(raw, np.uint8)[start : start + MESSAGE_BYTES]
        sends.append(transport.send(piece, to, LANE))
    return sends


def _receive(transport: Transport, source: int) -> bytes:
    """Receive and return the bytes that `_start_sends` sends: a head, and then any rest."""
    head = np.empty(LENGTH_BYTES + INLINE_BYTES, np.uint8)
    transport.receive(head, source, LANE).wait()
    length = int.from_bytes(head.data[:LENGTH_BYTES], "little")
    if length <= INLINE_BYTES:
        return head[LENGTH_BYTES : LENGTH_BYTES + length].tobytes()
    buffer = np.empty(length, np.uint8)
    buffer[:INLINE_BYTES] = head[LENGTH_BYTES:]
    for start in range(INLINE_BYTES, length, MESSAGE_BYTES):
        transport.receive(buffer[start : start + MESSAGE_BYTES], source, LANE).wait()
    return buffer.tobytes()
