"""References of the operations in packed.py, on numpy arrays.

The order of a row's sums does not depend on the other rows or on their number. So the f32 product
adds its terms one by one, whereas numpy's BLAS would choose an order by the shape. The int4 and
int8 products give the same bits as the kernels.
"""

from __future__ import annotations

from math import sqrt

import numpy as np

from hpcai.common.integers import round_up

PAGE = 16
"""Positions in a page of the key-value cache: as many as a vector in the kernels has floats."""

SMALLEST = np.finfo(np.float32).tiny
"""The smallest scale of the inputs of an int4 product."""

STRIP = 8
"""In pruned weights: the columns that take a step together, and the inputs among which each column
chooses one.
"""

BITS = np.arange(0, 3 * STRIP, 3, dtype=np.int32)
"""In pruned weights: the first bit of each column's input offset in an element of `places`."""


# f32 weights, and attention.


def pack_into(packed, weight):
    """packed = weight, row after row."""
    packed[: weight.size] = weight.reshape(-1)
    return packed


def packed_matmul_into(out, x, packed, bias=None):
    """out = x weight + bias."""
    weight = packed[: x.shape[1] * out.shape[1]].reshape(x.shape[1], out.shape[1])
    out[...] = 0 if bias is None else bias
    for column, row in zip(x.T, weight, strict=True):
        out += column[:, None] * row
    return out


def paged_attention_into(y, keys, values, x, slots, positions, tables):
    """Cache each row's key and value, then y = softmax(q k^T / sqrt(head_dim)) v, causally."""
    heads, head_dim = keys.shape[1:3]
    rows = x.reshape(len(x), 3, heads, head_dim)
    for out, (q, k, v), slot, position in zip(y, rows, slots, positions, strict=True):
        page, offset = divmod(position, PAGE)
        keys[tables[slot, page], :, :, offset] = k
        values[tables[slot, page], :, offset, :head_dim] = v

        pages = tables[slot, : page + 1]
        paged_keys = keys[pages].transpose(1, 2, 0, 3).reshape(heads, head_dim, -1)
        paged_values = values[pages].transpose(1, 0, 2, 3).reshape(heads, len(pages) * PAGE, -1)
        visible_keys = paged_keys[..., : position + 1]
        visible_values = paged_values[:, : position + 1, :head_dim]
        scores = (q[:, :, None] * visible_keys).sum(1) / np.float32(sqrt(head_dim))
        exponentials = np.exp(scores - scores.max(1, keepdims=True))
        probabilities = exponentials / exponentials.sum(1, keepdims=True)
        out[...] = (probabilities[..., None] * visible_values).sum(1).reshape(-1)
    return y


# int4 weights.


def pack_int4_into(packed, levels, scales, group):
    """packed = the matrix, in panels of 16 columns: of each group 16 scales, then the levels.

    Levels are stored plus 8, two in a byte. Each 8 inputs of a column are 4 bytes: inputs 0 and 2,
    4 and 6, 1 and 3, 5 and 7, the first of a pair in the low bits.
    """
    panels, groups, _ = packed.shape
    k, n = levels.shape
    padded_levels = np.full((groups * group, panels * 16), 8, np.uint8)
    padded_levels[:k, :n] += levels.view(np.uint8)
    parts = padded_levels.reshape(groups, group // 8, 2, 2, 2, panels, 16)
    pairs = parts.transpose(5, 0, 1, 6, 4, 2, 3)
    # A group's first 64 bytes are its 16 scales in f32.
    packed[:, :, 64:] = (pairs[..., 0] | pairs[..., 1] << 4).reshape(panels, groups, -1)
    padded_scales = np.zeros((groups, panels * 16), np.float32)
    padded_scales[:, :n] = scales
    panel_scales = padded_scales.reshape(groups, panels, 16).transpose(1, 0, 2)
    packed[:, :, :64] = np.ascontiguousarray(panel_scales).view(np.uint8)
    return packed


def _unpacked(packed, group):
    """Return the levels (groups, group, columns), as f64, and the scales (groups, columns)."""
    panels, groups, _ = packed.shape
    # A group's first 64 bytes are its 16 scales in f32. Levels follow, plus 8, two in a byte.
    pairs = packed[:, :, 64:].reshape(panels, groups, group // 8, 16, 2, 2)
    levels = np.stack([pairs & 15, pairs >> 4], -1)
    levels = levels.transpose(1, 2, 5, 6, 4, 0, 3).reshape(groups, group, -1)
    scales = np.ascontiguousarray(packed[:, :, :64]).view(np.float32)
    return levels.astype(np.float64) - 8, scales.transpose(1, 0, 2).reshape(groups, -1)


def int4_matmul_into(out, x, packed, group, bias=None):
    """out = x weight + bias.

    The inputs of a group are rounded to int16, so that its sums are exact.
    """
    levels, scales = _unpacked(packed, group)
    out[...] = 0
    for i in range(len(levels)):
        inputs = x[:, i * group : (i + 1) * group]
        absmax = np.abs(inputs).max(1, keepdims=True)
        finite = np.isfinite(absmax)
        scale = np.maximum(absmax / np.float32(32767), SMALLEST)
        scale = np.where(finite, scale, np.float32(np.nan))
        integers = np.rint(np.where(finite, inputs, 0) / np.where(finite, scale, np.float32(1)))
        sums = integers.astype(np.float64) @ levels[i, : inputs.shape[1], : out.shape[1]]
        out += sums.astype(np.float32) * (scale * scales[i, : out.shape[1]])
    if bias is not None:
        out += bias
    return out


# int8 weights and activations.


def quantize_uint8(x, scale, zero):
    """Quantize x to levels from 0 to 255, as ONNX's QuantizeLinear does.

    A level is x / scale, rounded to even, plus `zero`. NaN becomes 0.
    """
    with np.errstate(over="ignore"):
        levels = np.rint(x / np.float32(scale)) + np.float32(zero)
    return np.fmin(np.fmax(levels, 0), 255).astype(np.uint8)


def pack_int8_into(packed, weight):
    """packed = weight, row after row."""
    packed[: weight.size] = weight.reshape(-1).view(np.uint8)
    return packed


def int8_matmul_into(out, x, packed, scales, scale, zero, bias=None):
    """out = (levels of x - zero) weight, an exact sum of integers, times both scales, + bias."""
    weight = packed[: x.shape[1] * out.shape[1]].view(np.int8).reshape(x.shape[1], out.shape[1])
    sums = (quantize_uint8(x, scale, zero).astype(np.float64) - zero) @ weight
    out[...] = sums.astype(np.float32) * (np.float32(scale) * scales)
    if bias is not None:
        out += bias
    return out


# Pruned weights.


def pack_pruned(weight):
    """Return (ends, starts, places, values) of a matrix (k, n) that is mostly zero, k >= 8.

    ends: where each strip's steps end. For each step, starts has its first input, places the
    offsets of its 8 inputs from there (3 bits each), and values its 8 weights.

    All strips of 8 columns go down the rows at the same time. A step begins at the first input for
    which a column of its strip still has a weight. A column without a weight among the next 8
    inputs adds 0 times the first input.
    """
    k, n = weight.shape
    padded = np.zeros((k + 1, round_up(n, STRIP)), np.float32)
    padded[:k, :n] = weight
    columns, rows = np.nonzero(padded.T)
    rows = np.append(rows, k).astype(np.int32)
    column_starts = np.searchsorted(columns, np.arange(padded.shape[1] + 1))
    # For each column, by strips: the index in `rows` of its next weight, and of its end.
    cursor = column_starts[:-1].reshape(-1, STRIP)
    end = column_starts[1:].reshape(-1, STRIP)
    strip_columns = np.arange(padded.shape[1]).reshape(-1, STRIP)
    steps = []
    while True:
        row = np.where(cursor < end, rows[cursor], k)
        start = np.minimum(row.min(1), k - STRIP)[:, None]
        has_weight = row < np.minimum(start + STRIP, k)
        strips = np.flatnonzero(has_weight.any(1))
        if not len(strips):
            break
        offset = np.where(has_weight, row - start, 0)
        value = np.where(has_weight, padded[row, strip_columns], 0)
        steps.append((strips, start[strips, 0], offset[strips], value[strips]))
        cursor = cursor + has_weight
    if not steps:
        steps = [(np.zeros(0, int), np.zeros(0, int), np.zeros((0, STRIP)), np.zeros((0, STRIP)))]
    strips, starts, places, values = (np.concatenate(parts) for parts in zip(*steps, strict=True))
    order = np.argsort(strips, kind="stable")
    ends = np.bincount(strips, minlength=len(strip_columns)).cumsum()
    return (
        ends,
        starts[order].astype(np.int32),
        (places[order].astype(np.int32) << BITS).sum(1, dtype=np.int32),
        values[order].astype(np.float32),
    )


def pruned_matmul_into(out, x, ends, starts, places, values, bias=None):
    """out = x weight + bias, with the weight as `pack_pruned` returns it. Returns out."""
    out[...] = 0 if bias is None else bias
    for strip, (first_step, stop_step) in enumerate(zip([0, *ends[:-1]], ends, strict=True)):
        columns = slice(strip * STRIP, min((strip + 1) * STRIP, out.shape[1]))
        # A step has an input for each of its 8 columns, as a 3-bit offset from its start.
        offsets = (places[first_step:stop_step, None] >> BITS) & 7
        inputs = x[:, starts[first_step:stop_step, None] + offsets]
        out[:, columns] += (inputs * values[first_step:stop_step]).sum(1)[
            :, : columns.stop - columns.start
        ]
    return out
