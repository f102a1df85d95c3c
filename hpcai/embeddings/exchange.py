"""An all-to-all of rows, with a separate count for each table and pair of ranks."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise
from math import prod

import numpy as np

from hpcai.comm import Communicator, message
from hpcai.common.xp import Array


def exchange_rows(
    comm: Communicator, arrays: Sequence[Array], sent: Array, received: Array
) -> list[Array]:
    """Send rows of each array to each rank; return each array's received rows, in rank order.

    Collective.

    Args:
        comm: must not be used for other messages.
        arrays: of one dtype; each has the rows for rank 0 first, then those for rank 1, and so on.
        sent, received: (ranks, arrays) numbers of rows; `received` is the result of `alltoall` on
            `sent`.
    Cost: one message to each rank that gets rows, for all arrays together.
    """
    if comm.size == 1:
        return list(arrays)
    widths = np.array([prod(array.shape[1:]) for array in arrays])
    pieces = [_cut(array, counts) for array, counts in zip(arrays, sent.T, strict=True)]
    outgoing = [
        np.concatenate([piece.reshape(-1) for piece in for_rank])
        for for_rank in zip(*pieces, strict=True)
    ]
    incoming = [np.empty(length, arrays[0].dtype) for length in received @ widths]
    incoming[comm.rank] = outgoing[comm.rank]
    peers = [(comm.rank + distance) % comm.size for distance in range(1, comm.size)]
    requests = [
        message.receive_bare(comm, part, peer, 0)
        for peer in peers
        for part in _messages(incoming[peer])
    ]
    requests += [
        message.send_bare(comm, part, peer, 0)
        for peer in peers
        for part in _messages(outgoing[peer])
    ]
    for request in requests:
        request.wait()
    pieces = [
        _cut(values, counts * widths) for values, counts in zip(incoming, received, strict=True)
    ]
    joined = map(np.concatenate, zip(*pieces, strict=True))
    return [
        values.reshape(-1, *array.shape[1:]) for values, array in zip(joined, arrays, strict=True)
    ]


def _cut(array: Array, lengths: Array) -> list[Array]:
    return [array[start:stop] for start, stop in pairwise([0, *lengths.cumsum().tolist()])]


def _messages(values: Array) -> list[Array]:
    """Return an array's bytes as views that are each short enough for one message."""
    raw = values.view(np.uint8)
    return [
        raw[start : start + message.MESSAGE_BYTES]
        for start in range(0, len(raw), message.MESSAGE_BYTES)
    ]
