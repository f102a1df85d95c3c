"""Homomorphic int8 quantization.

Ranks agree on scales first, so that any all-reduce can sum the integer levels. The sum is decoded
once.

Sources: Li et al., NSDI 2024, arXiv:2302.08545 (sums of compressed gradients); Mishchenko et al.,
    arXiv:2102.08374 (integer sums). Here each block of 256 elements has a scale, and four lanes of
    8 bits are summed as one i32 (see ops/integers.py).
"""

from __future__ import annotations

import numpy as np

from hpcai.comm.base.protocols import Collectives
from hpcai.common.integers import ceil_div
from hpcai.common.xp import Array, namespace
from hpcai.ops import integers
from hpcai.ops.blocks import block_count
from hpcai.ops.gpu import payload_launches
from hpcai.ops.signature import takes
from hpcai.reduce.reducers.lengths import with_length_check
from hpcai.reduce.reducers.reducer import Reduced, Reducer, State

SMALLEST_SCALE = 2.0**-126
"""The smallest normal f32. Smaller scales are set to 0."""

MAX_RANKS = 32767
"""More ranks would leave no level besides 0 in a lane of 16 bits."""


def integer_sum() -> Reducer:
    """Return a reducer that quantizes to the levels -limit..limit, where limit = 127 // P.

    A block's largest magnitude on any rank gets the level `limit`.

    The sum is exact, with the same bits for any topology: only each rank's own rounding is lost,
    and stays in its residual. From 32 ranks on, where 8 bits would leave at most 3 levels on either
    side, lanes have 16 bits.
    Cost: 2(P-1)/P (n + n/64) bytes sent per rank.
    """

    @takes(x="f32 n", writes="x")
    def reduce(x: Array, comm: Collectives, state: State) -> Reduced:
        return keep(x, np.zeros_like(x), comm, state)

    @takes(x="f32 n", residual="f32 n", writes="x residual")
    def keep(x: Array, residual: Array, comm: Collectives, state: State) -> Reduced:
        """Average x + residual into x, and leave this rank's rounding error in `residual`."""
        xp = namespace(x)
        limit, lane_dtype = lanes_for(comm.size)
        # This also adds x to the residual, which is then what gets encoded.
        scales = integers.block_absmax_into(xp.empty(block_count(x.size), np.float32), x, residual)
        comm.allreduce(scales, "max")
        if xp is np:
            scales /= np.float32(limit)
            scales[scales < SMALLEST_SCALE] = 0
        else:
            payload_launches.absmax_to_scales(scales, limit)
        # The all-reduce sums i32 words of several lanes; `limit` keeps each lane from overflowing.
        words = xp.zeros(ceil_div(x.size * lane_dtype.itemsize, 4), np.int32)
        lanes = words.view(lane_dtype)[: x.size]
        integers.encode_lanes_into(lanes, scales, residual, limit)
        comm.allreduce(words, "sum")
        mean = integers.decode_lanes_into(x, lanes, scales, limit, comm.size)
        return Reduced(mean, residual, state)

    return with_length_check(Reducer("int8sum", lambda x: None, reduce, keep))


def lanes_for(ranks: int) -> tuple[int, np.dtype]:
    """Return (limit, lane dtype): the sum of `ranks` levels of 0..2 limit fits the lane.

    Raises: ValueError above 32,767 ranks.

    >>> lanes_for(2), lanes_for(31), lanes_for(32)
    ((63, dtype('uint8')), (4, dtype('uint8')), (1023, dtype('uint16')))
    """
    if ranks < 32:
        return 127 // ranks, np.dtype(np.uint8)
    if ranks > MAX_RANKS:
        raise ValueError(f"int8sum supports up to 32,767 ranks, got {ranks}")
    return 32767 // ranks, np.dtype(np.uint16)
