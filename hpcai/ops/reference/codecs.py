"""References of the operations in blocks.py, groups.py and integers.py, on arrays of any library.

kernels/include/hpcai/blocks.hpp, integers.hpp and kernels/cpu/codecs/groups.cpp do the same in C++.
`memory` is the residual of error feedback.
"""

from __future__ import annotations

import numpy as np

from hpcai.common.integers import round_up
from hpcai.common.xp import namespace

BLOCK = 256
GROUPS = 16
PLANE_BYTES = 32
LARGEST = {"int8": 127.0, "int4": 7.0, "fp8": 448.0}
NOT_FINITE = {"int8": -128, "int4": -8, "fp8": 0x7F}
"""The levels that stand for NaN."""

SMALLEST_SCALE = 2.0**-126
"""A block with a smaller scale counts as zero."""


def encode_blocks_into(scales, packed, x, form, memory, key):
    """Quantize x (+ memory) by blocks, and return the number of non-finite blocks.

    A block's scale maps its absmax to the largest level; for sign, it is the mean magnitude.
    """
    xp = namespace(x)
    with np.errstate(all="ignore"):
        values = x if memory is None else x + memory
        rows = in_blocks(values)
        finite = xp.isfinite(rows)
        if form == "sign":
            lengths = _lengths(rows, x.size).astype(np.float32)
            # `_magnitude_sums` divides by 256, so the lengths are divided too.
            scale = _magnitude_sums(rows) / (lengths * np.float32(2.0**-8))
        else:
            absmax = xp.where(finite, abs(rows), np.float32(0)).max(1)
            scale = absmax / np.float32(LARGEST[form])
        scale[scale < np.float32(SMALLEST_SCALE)] = 0
        level = _levels(rows, scale, form, key)
        non_finite_blocks = ~finite.all(1)
        if form == "sign":
            scale[non_finite_blocks] = np.nan
        scales[...] = scale
        packed[...] = _pack(level.reshape(-1)[: x.size], finite.reshape(-1)[: x.size], form)
        if memory is not None:
            memory[...] = values - decode_blocks_into(xp.empty_like(x), scales, packed, form, 1.0)
    return non_finite_blocks.sum()


def decode_blocks_into(out, scales, packed, form, weight, add=False):
    """out = weight * scale * level, or out += that if `add`."""
    with np.errstate(all="ignore"):
        scale = namespace(out).repeat(scales, BLOCK)[: out.size]
        value = np.float32(weight) * (scale * _unpack(packed, out.size, form))
        out[...] = out + value if add else value
    return out


def add_blocks_into(acc, scales, packed, form, weight):
    """acc += weight * scale * level."""
    return decode_blocks_into(acc, scales, packed, form, weight, add=True)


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


def _lengths(rows, n):
    """Return the number of elements in each block."""
    xp = namespace(rows)
    return xp.minimum(BLOCK, n - BLOCK * xp.arange(len(rows)))


def _magnitude_sums(rows):
    """Return each row's sum of magnitudes divided by 256, which cannot overflow.

    16 partial sums fix the order of additions.
    """
    rows = abs(rows) * np.float32(2.0**-8)
    part = rows[:, :16]
    for start in range(16, BLOCK, 16):
        part = part + rows[:, start : start + 16]
    for half in (8, 4, 2, 1):
        part = part[:, :half] + part[:, half : 2 * half]
    return part[:, 0]


def _levels(rows, scales, form, key):
    """Return the levels of blocks as int8; with a key, rounded stochastically."""
    xp = namespace(rows)
    inverse = xp.where(scales > 0, np.float32(1) / scales, np.float32(0))
    y = rows * inverse[:, None].astype(np.float32)
    if form == "sign":
        return xp.where(xp.signbit(rows), np.int8(-1), np.int8(1))
    random = uniform = None
    if key is not None:
        random = random_bits(key, xp.arange(rows.size, dtype=np.uint32)).reshape(rows.shape)
        uniform = (random >> np.uint32(8)).astype(np.float32) * np.float32(2.0**-24)
    if form == "fp8":
        return _fp8(y, random, uniform)
    if uniform is None:
        y = xp.rint(y)
    else:
        max_level = np.float32(LARGEST[form])
        y = xp.clip(xp.floor(y + uniform), -max_level, max_level)
    return xp.nan_to_num(y, nan=0.0, posinf=0.0, neginf=0.0).astype(np.int8)


def _fp8(y, random, uniform):
    """Encode e4m3 with integer arithmetic, which every library has.

    Add random bits below the mantissa's last bit, or round to nearest even; then drop the low bits.
    `random` (u32) and `uniform` (0 to below 1) are for stochastic rounding, else None. Returns the
    codes as int8.
    """
    xp = namespace(y)
    bits = y.view(np.uint32)
    magnitude = bits & np.uint32(0x7FFFFFFF)
    is_subnormal = magnitude < np.uint32(121 << 23)  # below 2**-6, as f32's bias is 127
    scaled = abs(y) * np.float32(512)  # in units of the smallest subnormal number, 2**-9
    if uniform is None:
        increment = np.uint32((1 << 19) - 1) + (magnitude >> np.uint32(20) & np.uint32(1))
        subnormal = xp.rint(xp.where(is_subnormal, scaled, np.float32(0)))
    else:
        increment = random >> np.uint32(12)
        subnormal = xp.floor(xp.where(is_subnormal, scaled, np.float32(0)) + uniform)
    # Change the exponent's bias from 127 to 7, and keep 3 of the 23 bits of mantissa.
    # 0x7E is the code of the largest number, 448.
    normal = (magnitude - np.uint32(120 << 23) + increment) >> np.uint32(20)
    code = xp.minimum(xp.where(is_subnormal, subnormal.astype(np.uint32), normal), np.uint32(0x7E))
    sign = (bits >> np.uint32(24)) & np.uint32(0x80)
    return (code | sign).astype(np.uint8).view(np.int8)


def _pack(level, finite, form):
    """Return int8 levels as bytes: 1 bit each for sign, 4 for int4, else 8; low bits first.

    Where `finite` is False the format's code for NaN is stored; sign has none.
    """
    xp = namespace(level)
    if form == "sign":
        return xp.packbits(level < 0, bitorder="little")
    level = xp.where(finite, level, np.int8(NOT_FINITE[form]))
    if form != "int4":
        return level.view(np.uint8)
    padded = xp.concatenate([level, xp.zeros(level.size % 2, np.int8)])
    nibbles = padded.view(np.uint8) & np.uint8(15)
    return nibbles[::2] | nibbles[1::2] << np.uint8(4)


def _unpack(packed, n, form):
    """Return the first n levels that `_pack` stored, as f32, with NaN for its code."""
    xp = namespace(packed)
    if form == "sign":
        return 1 - 2 * xp.unpackbits(packed, bitorder="little")[:n].astype(np.float32)
    if form == "fp8":
        return _from_fp8(packed)
    if form == "int8":
        level = packed.view(np.int8)
    else:
        nibbles = xp.stack([packed & np.uint8(15), packed >> np.uint8(4)], 1).reshape(-1)[:n]
        level = (nibbles ^ np.uint8(8)).astype(np.int8) - np.int8(8)  # extends the sign of 4 bits
    return xp.where(level == NOT_FINITE[form], np.float32(np.nan), level.astype(np.float32))


def _from_fp8(code):
    """Return e4m3 codes (uint8) as f32: 1 bit of sign, 4 of exponent, 3 of mantissa."""
    xp = namespace(code)
    exponent = (code >> np.uint8(3) & np.uint8(15)).astype(np.int32)
    mantissa = (code & np.uint8(7)).astype(np.float32)
    # Normal numbers have an implicit leading 1, worth 8. 10 is the bias 7, plus 3 mantissa bits.
    value = xp.ldexp(mantissa + 8 * (exponent > 0), xp.maximum(exponent, 1) - 10)
    value = xp.where(code & np.uint8(0x7F) == 0x7F, np.float32(np.nan), value)
    return xp.where(code >= 128, -value, value).astype(np.float32)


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
