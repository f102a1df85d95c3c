"""All-to-all: at step s every rank sends to the rank s places to its right and receives from the rank s places to its left."""

from __future__ import annotations

import threading
from collections.abc import Iterable, Iterator

import numpy as np

from hpcai.comm.algorithms import ring
from hpcai.comm.protocols import Pending, Wire
from hpcai.core.xp import Array

LANE = 2
"""The lane of `alltoall_each`, beside which the ring carries other arrays in lanes 0 and 1."""

_kept = threading.local()
"""Each thread keeps the memory for what comes, with its pages and the requests on it, from one `alltoall_each` to the next."""


def alltoall(x: Array, wire: Wire) -> Array:
    """Row r of `x` (P, k) goes to rank r and is replaced by what rank r sent here, in place.

    Any dtype. Cost: (P-1)k elements sent per rank, in messages of `ring.SEGMENT_BYTES`; scratch: one more `x`.
    """
    rows = x.reshape(wire.size, -1).view(np.uint8)
    came = np.empty_like(rows)
    came[wire.rank] = rows[wire.rank]
    for step in range(1, wire.size):
        for one in _started(rows, came, wire, step, lane=0):
            one.wait()
    rows[...] = came
    return x


def alltoall_each(arrays: Iterable[Array], wire: Wire) -> Iterator[Array]:
    """`alltoall` of several arrays (P, ...) in turn, not in place. The next array is taken and its messages are started before
    what came for an array is yielded. What came stays until the next but one is taken.
    """
    rooms = _kept.__dict__.pop("rooms", None)  # which nobody else may use now: another may run between our arrays
    rooms = rooms or [np.empty(0, np.uint8) for _ in range(2)]
    before: tuple[Array, list[Pending]] | None = None
    for i, x in enumerate(arrays):
        rows = x.reshape(wire.size, -1).view(np.uint8)
        if rooms[i % 2].size < x.nbytes:
            rooms[i % 2] = np.empty(x.nbytes, np.uint8)
        came = rooms[i % 2][: x.nbytes].reshape(rows.shape)
        came[wire.rank] = rows[wire.rank]
        pending = [one for step in range(1, wire.size) for one in _started(rows, came, wire, step, LANE)]
        if before is not None:
            yield _waited(*before)
        before = came.view(x.dtype).reshape(x.shape), pending
    if before is not None:
        yield _waited(*before)
    _kept.rooms = rooms


def _started(rows: Array, came: Array, wire: Wire, step: int, lane: int) -> list[Pending]:
    to, source = (wire.rank + step) % wire.size, (wire.rank - step) % wire.size
    pending = [wire.receive(piece, source, lane) for piece in _messages(came[source])]
    return pending + [wire.send(piece, to, lane) for piece in _messages(rows[to])]


def _waited(came: Array, pending: list[Pending]) -> Array:
    for one in pending:
        one.wait()
    return came


def _messages(row: Array) -> list[Array]:
    return ring.segments(row, max(1, -(-row.nbytes // ring.SEGMENT_BYTES)))
