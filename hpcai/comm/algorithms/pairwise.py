"""All-to-all: at step s every rank sends to the rank s places to its right and receives from the rank s places to its left."""

from __future__ import annotations

import threading
from collections.abc import Iterable, Iterator

import numpy as np

from hpcai.comm.algorithms import ring
from hpcai.comm.protocols import Pending, Transport
from hpcai.core.xp import Array

LANE = 2
"""The lane of `alltoall_each`. Meanwhile the ring can carry other arrays in lanes 0 and 1."""

_kept = threading.local()
"""Each thread's receive buffers. They are kept between calls of `alltoall_each`, to reuse their pages and persistent requests."""


def alltoall(x: Array, transport: Transport) -> Array:
    """Send row r of `x` (P, k) to rank r, and replace it in place by the row that rank r sends to this rank.

    Any dtype. Cost: (P-1)k elements sent per rank, in messages of `ring.SEGMENT_BYTES`; scratch: one more `x`.
    """
    rows = x.reshape(transport.size, -1).view(np.uint8)
    received = np.empty_like(rows)
    received[transport.rank] = rows[transport.rank]
    for step in range(1, transport.size):
        for request in _start_step(rows, received, transport, step, lane=0):
            request.wait()
    rows[...] = received
    return x


def alltoall_each(arrays: Iterable[Array], transport: Transport) -> Iterator[Array]:
    """Run `alltoall` on several arrays (P, ...) in turn, not in place, and yield the received arrays.

    The next array's messages start before a result is yielded. A result stays valid until two more arrays have been taken.
    """
    buffers = _kept.__dict__.pop("buffers", None)  # taken out, since another call may run between two of these arrays
    buffers = buffers or [np.empty(0, np.uint8) for _ in range(2)]
    previous: tuple[Array, list[Pending]] | None = None
    for i, x in enumerate(arrays):
        rows = x.reshape(transport.size, -1).view(np.uint8)
        if buffers[i % 2].size < x.nbytes:
            buffers[i % 2] = np.empty(x.nbytes, np.uint8)
        received = buffers[i % 2][: x.nbytes].reshape(rows.shape)
        received[transport.rank] = rows[transport.rank]
        pending = [request for step in range(1, transport.size) for request in _start_step(rows, received, transport, step, LANE)]
        if previous is not None:
            yield _wait_for(*previous)
        previous = received.view(x.dtype).reshape(x.shape), pending
    if previous is not None:
        yield _wait_for(*previous)
    _kept.buffers = buffers


def _start_step(rows: Array, received: Array, transport: Transport, step: int, lane: int) -> list[Pending]:
    to, source = (transport.rank + step) % transport.size, (transport.rank - step) % transport.size
    pending = [transport.receive(piece, source, lane) for piece in _messages(received[source])]
    return pending + [transport.send(piece, to, lane) for piece in _messages(rows[to])]


def _wait_for(received: Array, pending: list[Pending]) -> Array:
    for request in pending:
        request.wait()
    return received


def _messages(row: Array) -> list[Array]:
    return ring.segments(row, max(1, -(-row.nbytes // ring.SEGMENT_BYTES)))
