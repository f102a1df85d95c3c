"""Reference implementations of the verbs of integers.py, on arrays of any library; see reference.py."""

from __future__ import annotations

import numpy as np

from hpcai.core.xp import namespace
from hpcai.ops.reference.codecs import BLOCK, in_blocks


def block_tops_into(tops, x, memory):
    """memory += x; tops = the largest magnitude of memory in each block, NaN if a value is not finite."""
    xp = namespace(x)
    with np.errstate(all="ignore"):
        memory += x
        largest = abs(in_blocks(memory)).max(1)
    tops[...] = xp.where(xp.isfinite(largest), largest, np.float32(np.nan))
    return tops


def encode_lanes_into(lanes, scales, memory, limit):
    """lanes = limit + round(memory / scale), clipped to 0..2 limit; the memory keeps the difference."""
    xp = namespace(memory)
    with np.errstate(all="ignore"):
        scale = xp.repeat(scales, BLOCK)[: memory.size]
        y = xp.rint(memory * xp.where(scale > 0, np.float32(1) / scale, np.float32(0)))
        level = xp.where(y > -limit, xp.minimum(y, np.float32(limit)), np.float32(-limit))
        lanes[...] = (level + np.float32(limit)).astype(lanes.dtype)
        memory -= scale * level
    return lanes


def decode_lanes_into(out, lanes, scales, limit, ranks):
    """out = the mean over `ranks` ranks, decoded from lanes that are summed over these ranks."""
    unit = namespace(out).repeat(scales * (np.float32(1) / np.float32(ranks)), BLOCK)[: out.size]
    out[...] = unit * (lanes.astype(np.int32) - ranks * limit).astype(np.float32)
    return out


def add_fixed_into(sums, x, exponent):
    """sums += x in units of 2**exponent, rounded to nearest even."""
    sums += namespace(x).rint(x * np.float64(2.0**-exponent)).astype(np.int64)
    return sums


def from_fixed_into(out, sums, exponent):
    """out = sums * 2**exponent, rounded to f32."""
    out[...] = sums * np.float64(2.0**exponent)
    return out
