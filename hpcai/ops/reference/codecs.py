"""References of the operations in blocks.py, groups.py and integers.py, on arrays of any library.

kernels/include/hpcai/integers.hpp and kernels/cpu/codecs/ do the same in C++.
`memory` is the residual of error feedback.
"""

from __future__ import annotations

import numpy as np

from hpcai.common.integers import round_up
from hpcai.common.xp import namespace

BLOCK = 256
GROUPS = 16
PLANE_BYTES = 32

SMALLEST_SCALE = 2.0**-126
"""A block with a smaller scale counts as zero."""


def group_scales_into(tops, shares, x, memory):
    """tops = each block's absmax; shares = each group's absmax in 255ths of that, rounded up."""
    xp = namespace(x)
    with np.errstate(all="ignore"):
        if memory is not None:
            memory += x
            x = memory
        group_absmax = abs(in_blocks(x)).reshape(len(tops), GROUPS, BLOCK // GROUPS).max(2)
        absmax = group_absmax.max(1)
        flushed = xp.where(absmax < np.float32(SMALLEST_SCALE), np.float32(0), absmax)
        tops[...] = xp.where(xp.isfinite(absmax), flushed, np.float32(np.nan))
        group_scales = xp.ceil(group_absmax / tops[:, None] * np.float32(255))
        shares[...] = xp.where(tops[:, None] > 0, group_scales, 0).astype(np.uint8)


def encode_groups_into(planes, tops, shares, widths, x, keep):
    """Quantize x with each block's width, and write the levels as bit planes.

    Bit k of byte j of a block's plane p is bit p of level + L of its element 32 k + j, where L is
    the block's largest level. `tops` has each block's absmax, and `shares` each group's scale in
    255ths of that. With `keep`, x becomes the quantization error.
    """
    xp = namespace(x)
    with np.errstate(all="ignore"):
        limits, steps = _group_steps(tops, shares, widths)
        scaled = xp.where(steps > 0, in_blocks(x) * (np.float32(1) / steps), np.float32(0))
        levels = xp.rint(xp.minimum(xp.maximum(scaled, -limits), limits))
        stored = (levels + limits).astype(np.uint8)
        if keep:
            x -= (steps * (stored - limits)).reshape(-1)[: x.size]
    bit_index = xp.arange(8, dtype=np.uint8)
    # (blocks, plane p, bit k, byte j)
    bits = (stored.reshape(len(tops), 1, 8, PLANE_BYTES) >> bit_index[:, None, None]) & 1
    all_planes = (bits << bit_index[:, None]).sum(2).astype(np.uint8)
    used_planes = all_planes[bit_index < widths[:, None]]
    planes[: len(used_planes)] = used_planes


def decode_groups_into(out, planes, tops, shares, widths, weight, add):
    """out = weight * step * level, or out += that if `add`.

    The levels are in bit planes, `widths` of them for each block. `tops` has each block's absmax,
    and `shares` each group's scale in 255ths of that.
    """
    xp = namespace(out)
    bit_index = xp.arange(8, dtype=np.uint8)
    all_planes = xp.zeros((len(tops), 8, PLANE_BYTES), np.uint8)
    all_planes[bit_index < widths[:, None]] = planes[: int(widths.sum())]
    # (blocks, plane p, bit k, byte j)
    bits = (all_planes[:, :, None] >> bit_index[:, None]) & 1
    stored = (bits << bit_index[:, None, None]).sum(1).astype(np.float32)
    with np.errstate(all="ignore"):
        limits, steps = _group_steps(tops, shares, widths)
        levels = stored.reshape(len(tops), BLOCK) - limits
        value = (np.float32(weight) * (steps * levels)).reshape(-1)[: out.size]
        out[...] = out + value if add else value
    return out


def _group_steps(tops, shares, widths):
    """Return each block's largest level, (blocks, 1), and each element's step, (blocks, BLOCK)."""
    xp = namespace(tops)
    level_counts = 1 << widths.astype(np.int32)
    limits = xp.maximum(level_counts // 2 - 1, 0).astype(np.float32)[:, None]
    block_steps = tops[:, None] / xp.maximum(limits, np.float32(1))
    steps = block_steps * (shares.astype(np.float32) / np.float32(255))
    steps = xp.where(steps < np.float32(SMALLEST_SCALE), np.float32(0), steps)
    return limits, xp.repeat(steps, BLOCK // GROUPS, axis=1)


def select_above(x, threshold, room, memory):
    """Return the indices, values and number of the elements with |x| >= threshold."""
    if memory is not None:
        memory += x
        x = memory
    # "Not below" selects NaN too.
    index = namespace(x).flatnonzero(~(abs(x) < np.float32(threshold))).astype(np.uint32)
    return index[:room], x[index[:room]], len(index)


def largest(x, k, memory):
    """Return the k elements of largest magnitude, by ascending index.

    NaN counts as largest; ties go to the lowest index.
    """
    xp = namespace(x)
    if memory is not None:
        memory += x
        x = memory
    magnitude = abs(x)
    magnitude = xp.where(xp.isnan(magnitude), np.float32(np.inf), magnitude)
    index = xp.sort(xp.argsort(-magnitude, kind="stable")[:k])
    return index.astype(np.uint32), x[index]


def scatter_add_into(acc, index, value, weight):
    """acc[index] += weight * value; each index occurs once."""
    acc[index] = acc[index] + np.float32(weight) * value
    return acc


def scatter_zero_into(out, index):
    """out[index] = 0."""
    out[index] = 0
    return out


def gather_rows_into(rows, x, index):
    """rows[i] = row index[i] of x, with zeros past the end of x."""
    flat = rows.reshape(-1)
    positions = _elements(index, rows.shape[1], x.size)
    flat[: positions.size] = x[positions]
    flat[positions.size :] = 0
    return rows


def scatter_add_rows_into(x, rows, index, weight):
    """Row index[i] of x += weight * rows[i]."""
    positions = _elements(index, rows.shape[1], x.size)
    x[positions] += np.float32(weight) * rows.reshape(-1)[: positions.size]
    return x


def scatter_zero_rows_into(x, index, width):
    """Row index[i] of x = 0."""
    x[_elements(index, width, x.size)] = 0
    return x


def _elements(index, width, n):
    """Return the positions of the elements of ascending rows, without those from n on."""
    row_starts = index[:, None].astype(np.int64) * width
    positions = (row_starts + namespace(index).arange(width)).reshape(-1)
    return positions[positions < n]


def random_bits(key, counter):
    """Return 32 random bits for each counter (a u32 array), as a function of key and counter."""
    h = counter ^ np.uint32(key)
    h = (h ^ h >> np.uint32(16)) * np.uint32(0x7FEB352D)
    h = (h ^ h >> np.uint32(15)) * np.uint32(0x846CA68B)
    return h ^ h >> np.uint32(16)


def in_blocks(t):
    """Return the elements as rows of BLOCK, the last padded with zeros."""
    padded = namespace(t).zeros(round_up(t.size, BLOCK), np.float32)
    padded[: t.size] = t
    return padded.reshape(-1, BLOCK)


# Integer sums.


def block_absmax_into(tops, x, memory):
    """memory += x; tops = each block's absmax of memory, NaN if not finite."""
    xp = namespace(x)
    with np.errstate(all="ignore"):
        memory += x
        absmax = abs(in_blocks(memory)).max(1)
    tops[...] = xp.where(xp.isfinite(absmax), absmax, np.float32(np.nan))
    return tops


def encode_lanes_into(lanes, scales, memory, limit):
    """lanes = limit + round(memory / scale), clipped to 0..2 limit; memory keeps the error."""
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
