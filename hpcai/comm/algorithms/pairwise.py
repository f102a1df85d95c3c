"""All-to-all: at step s every rank sends to the rank s places to its right and receives from the rank s places to its left."""

from __future__ import annotations

import threading
from collections.abc import Iterable, Iterator

import numpy as np

from hpcai.comm.algorithms import ring
from hpcai.comm.protocols import Pending, Transport
from hpcai.core.xp import Array

LANE = 2
"""The lane of `alltoall_each`, beside which the ring carries other arrays in lanes 0 and 1."""

_kept = threading.local()
"""Each thread keeps the memory for what comes, with its pages and the requests on it, from one `alltoall_each` to the next."""


def alltoall(x: Array, transport: Transport) -> Array:
    """Row r of `x` (P, k) goes to rank r and is replaced by what rank r sent here, in place.

    Any dtype. Cost: (P-1)k elements sent per rank, in messages of `ring.SEGMENT_BYTES`; scratch: one more `x`.
    """
    rows = x.reshape(transport.size, -1).view(np.uint8)
    came = np.empty_like(rows)
    came[transport.rank] = rows[transport.rank]
    for step in range(1, transport.size):
        for one in _start_step(rows, came, transport, step, lane=0):
            one.wait()
    rows[...] = came
    return x


def alltoall_each(arrays: Iterable[Array], transport: Transport) -> Iterator[Array]:
    """`alltoall` of several arrays (P, ...) in turn, not in place. The next array is taken and its messages are started before
    what came for an array is yielded. What came stays until the next but one is taken.
    """
    rooms = _kept.__dict__.pop("rooms", None)  # which nobody else may use now: another may run between our arrays
    rooms = rooms or [np.empty(0, np.uint8) for _ in range(2)]
    before: tuple[Array, list[Pending]] | None = None
    for i, x in enumerate(arrays):
        rows = x.reshape(transport.size, -1).view(np.uint8)
        if rooms[i % 2].size < x.nbytes:
            rooms[i % 2] = np.empty(x.nbytes, np.uint8)
        came = rooms[i % 2][: x.nbytes].reshape(rows.shape)
        came[transport.rank] = rows[transport.rank]
        pending = [one for step in range(1, transport.size) for one in _start_step(rows, came, transport, step, LANE)]
        if before is not None:
            yield _wait_for(*before)
        before = came.view(x.dtype).reshape(x.shape), pending
    if before is not None:
        yield _wait_for(*before)
    _kept.rooms = rooms


def _start_step(rows: Array, came: Array, transport: Transport, step: int, lane: int) -> list[Pending]:
    to, source = (transport.rank + step) % transport.size, (transport.rank - step) % transport.size
    pending = [transport.receive(piece, source, lane) for piece in _messages(came[source])]
    return pending + [transport.send(piece, to, lane) for piece in _messages(rows[to])]


def _wait_for(came: Array, pending: list[Pending]) -> Array:
    for one in pending:
        one.wait()
    return came


def _messages(row: Array) -> list[Array]:
    return ring.segments(row, max(1, -(-row.nbytes // ring.SEGMENT_BYTES)))
