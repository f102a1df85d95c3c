"""Encodes f32 values as integers, whose sums are exact in any order: as lanes or in fixed point.

*Lanes* are levels -limit..limit, stored as level + limit in u8 or u16. Each block of 256 elements
has one scale, the same on all P ranks. If P * 2 * limit fits into a lane, one addition of i32 adds
four u8 lanes (two u16 lanes), and no lane overflows into its neighbor. A *fixed-point* number is an
integer of units in i64.
"""

from __future__ import annotations

import numpy as np

from hpcai.common.xp import Array
from hpcai.ops import native
from hpcai.ops.blocks import block_count  # noqa: F401  declarations name it
from hpcai.ops.native import address
from hpcai.ops.reference import codecs
from hpcai.ops.signature import takes


@takes(tops="f32 block_count(n)", x="f32 n", memory="f32 n", writes="tops memory")
def block_absmax_into(tops: Array, x: Array, memory: Array) -> Array:
    """memory += x; tops = each block's absmax of memory, NaN if not finite. Returns tops."""
    kernels = native.kernels()
    if kernels is not None:
        kernels.block_tops(address(tops), address(x), address(memory), x.size)
        return tops
    return codecs.block_absmax_into(tops, x, memory)


@takes(
    lanes="L n",
    scales="f32 block_count(n)",
    memory="f32 n",
    writes="lanes memory",
    where={"0 < 2 * limit < 256**L.itemsize": "a positive 2 * limit that fits into a lane"},
)
def encode_lanes_into(lanes: Array, scales: Array, memory: Array, limit: int) -> Array:
    """lanes = limit + round(memory / scale), clipped to 0..2 limit. Returns lanes.

    The memory keeps the quantization error.
    """
    kernels = native.kernels()
    if kernels is not None:
        kernels.encode_lanes(
            lanes.itemsize, address(lanes), address(scales), address(memory), memory.size, limit
        )
        return lanes
    return codecs.encode_lanes_into(lanes, scales, memory, limit)


@takes(
    out="f32 n",
    lanes="L n",
    scales="f32 block_count(n)",
    writes="out",
    where={
        "min(limit, ranks) > 0 and 2 * limit * ranks < 256**L.itemsize": (
            "a positive 2 * limit * ranks that fits into a lane"
        )
    },
)
def decode_lanes_into(out: Array, lanes: Array, scales: Array, limit: int, ranks: int) -> Array:
    """out = the mean over `ranks` ranks, decoded from lanes that are summed over these ranks.

    Returns out.
    """
    kernels = native.kernels()
    if kernels is not None:
        offset = ranks * limit
        factor = float(np.float32(1) / np.float32(ranks))
        kernels.decode_lanes(
            lanes.itemsize, address(out), address(lanes), address(scales), out.size, offset, factor
        )
        return out
    return codecs.decode_lanes_into(out, lanes, scales, limit, ranks)


_UNIT = {"-1000 <= exponent <= 1000": "an exponent from -1000 to 1000"}


@takes(sums="i64 n", x="f32 n", writes="sums", where=_UNIT)
def add_fixed_into(sums: Array, x: Array, exponent: int) -> Array:
    """sums += x in units of 2**exponent, rounded to nearest even. Returns sums.

    |x| must be below 2**(exponent + 62).
    """
    kernels = native.kernels()
    if kernels is None:
        return codecs.add_fixed_into(sums, x, exponent)
    kernels.add_fixed(address(sums), address(x), x.size, 2.0**-exponent)
    return sums


@takes(out="f32 n", sums="i64 n", writes="out", where=_UNIT)
def from_fixed_into(out: Array, sums: Array, exponent: int) -> Array:
    """out = sums * 2**exponent, rounded to f32. Returns out."""
    kernels = native.kernels()
    if kernels is None:
        return codecs.from_fixed_into(out, sums, exponent)
    kernels.from_fixed(address(out), address(sums), out.size, 2.0**exponent)
    return out
