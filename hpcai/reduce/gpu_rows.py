"""The exchanges of `by_gather` and `by_scatter` on GPUs.

They send the whole array in one piece, with the same few calls on any number of ranks. The host
never waits for the GPU.

Rows come from cupy's pool at each call. The pool keeps the memory of each stream apart, so
reductions on different streams and devices share none, and a repeated reduction asks the driver for
none.
"""

from __future__ import annotations

import numpy as np

from hpcai.comm.protocols import Collectives
from hpcai.compress.row_coder import RowCoder
from hpcai.core.integers import ceil_div
from hpcai.core.xp import Array, namespace
from hpcai.ops.blocks import BLOCK, block_count


def gather(
    coder: RowCoder, x: Array, residual: Array, comm: Collectives, feedback: bool, scale: float
) -> int:
    """Replace x by the mean of all ranks' payloads, and return the bytes of the rows.

    Arguments as for `RowCoder.encode`.
    """
    rows = _empty_rows(x, comm.size, coder.payload_bytes(x.size))
    coder.encode(rows[comm.rank : comm.rank + 1], x, residual, feedback, scale)
    for received in comm.allgather_each([rows]):  # a stream of one array
        coder.average(x, received)
    return rows.nbytes


def scatter(
    coder: RowCoder,
    x: Array,
    residual: Array,
    owner_residual: Array,
    owned: slice,
    comm: Collectives,
    scale: float,
) -> int:
    """Replace x by the mean of scale * (x + residual), and return the bytes of both collectives.

    `owned` is the chunk that this rank averages. `owner_residual`, shaped like x, keeps the error
    of encoding that chunk's mean.
    """
    assert coder.decode is not None
    longest = min(x.size, ceil_div(block_count(x.size), comm.size) * BLOCK)
    sent = _empty_rows(x, comm.size, coder.payload_bytes(longest))
    coder.encode(sent, x, residual, True, scale)

    def average_owned(received: Array) -> Array:
        """Average all ranks' rows of this rank's chunk; return the encoded mean in its own row."""
        mean = x[owned]
        coder.average(mean, received)
        means = namespace(x).empty_like(sent)
        coder.encode(means[comm.rank : comm.rank + 1], mean, owner_residual[owned], True, 1.0)
        return means

    for gathered in comm.exchange_each([sent], average_owned):
        coder.decode(x, gathered)
    return 2 * sent.nbytes


def _empty_rows(like: Array, ranks: int, nbytes: int) -> Array:
    """Return uninitialized rows of 64-bit words.

    A rank whose array is on its CPU sends bytes, split differently, and so gets a RankMismatch.
    """
    return namespace(like).empty((ranks, ceil_div(nbytes, 8)), np.uint64)
