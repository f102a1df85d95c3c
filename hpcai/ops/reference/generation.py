"""References of the operations in generation.py: low-bit matmuls and cached attention."""

from __future__ import annotations

import numpy as np

from hpcai.common.xp import bfloat16
from hpcai.ops.reference.packed import PAGE, SMALLEST

COLUMNS = 32
"""The columns of a panel."""

BLOCK = 64
"""The inputs of a block."""

GROUP = 32
"""The inputs that share a scale."""

PEAK_LEVELS = {8: (127,), 4: (-7, -7.4, -7.7, -8, -8.3, -8.6, -9, -9.5)}
"""Candidates for the level of a group's largest weight.

With 4 bits that level is negative, since -8 exists and 8 does not.
"""

LEVELS = {8: (-127, 127), 4: (-8, 7)}
F32 = np.float32


def _as_bf16(x):
    return x.astype(bfloat16).astype(F32)


def _padded(x, rows, columns):
    return np.pad(x, ((0, -len(x) % rows), (0, -x.shape[1] % columns)))


def _levels(groups, scales, bits):
    inverse = np.where(np.abs(scales) >= SMALLEST, 1 / scales, F32(0))
    min_level, max_level = LEVELS[bits]
    return np.rint(np.clip(np.nan_to_num(groups * inverse), min_level, max_level))


def _scales(groups, bits):
    """Return the scales (groups, 1, n) with the smallest squared error for groups (groups, 32, n).

    A group with a non-finite weight has the scale NaN.
    """
    peak = np.take_along_axis(groups, np.abs(groups).argmax(1)[:, None], 1)
    candidates = np.stack([_as_bf16(peak / F32(level)) for level in PEAK_LEVELS[bits]])
    errors = [
        ((groups - _levels(groups, scales, bits) * scales) ** 2).sum(1, keepdims=True)
        for scales in candidates
    ]
    best = np.take_along_axis(candidates, np.argmin(errors, 0)[None], 0)[0]
    return np.where(np.isfinite(groups).all(1, keepdims=True), best, F32(np.nan))


def _words(x, panels):
    """Return a (k, n) matrix as bytes of shape (panels, blocks, lines, 32 columns, 4).

    A word of 4 bytes holds neighboring elements of a column.
    """
    words = x.reshape(len(x), -1, 4 // x.itemsize, panels, COLUMNS).transpose(3, 0, 1, 4, 2)
    return np.ascontiguousarray(words).view(np.uint8)


def _matrix(words, dtype):
    """Undo `_words`, and return (rows, n)."""
    elements = np.ascontiguousarray(words).view(dtype)
    return elements.transpose(1, 2, 4, 0, 3).reshape(-1, len(words) * COLUMNS)


def pack_lowbit_into(packed, weight, bits):
    """packed = weight in panels of 32 columns and blocks of 64 inputs.

    See kernels/cpu/inference/lowbit.hpp.
    """
    weight = _padded(weight, BLOCK, COLUMNS)
    panels, blocks, _ = packed.shape
    lines = packed.reshape(panels, blocks, -1, COLUMNS, 4)
    if bits == 16:
        lines[...] = _words(weight.astype(bfloat16).reshape(blocks, BLOCK, -1), panels)
        return packed
    groups = weight.reshape(2 * blocks, GROUP, -1)
    with np.errstate(all="ignore"):
        scales = _scales(groups, bits)
        zero_point = 1 << (bits - 1)
        levels = (_levels(groups, scales, bits) + zero_point).astype(np.uint8)
    levels = levels.reshape(blocks, BLOCK // 8, 2, 4, -1)
    # With 4 bits, two levels share a byte. A block's first line holds its scales.
    stored = levels if bits == 8 else levels[:, :, 0] | levels[:, :, 1] << 4
    lines[:, :, :1] = _words(scales.astype(bfloat16).reshape(blocks, 2, -1), panels)
    lines[:, :, 1:] = _words(stored.reshape(blocks, 8 * bits, -1), panels)
    return packed


def unpacked(packed, bits):
    """Return the levels (groups, 32, columns) and scales (groups, 1, columns) of a packed matrix.

    For bf16 the levels are the weights, and the scales are 1.
    """
    lines = packed.reshape(*packed.shape[:2], -1, COLUMNS, 4)
    columns = len(packed) * COLUMNS
    if bits == 16:
        weights = _matrix(lines, bfloat16).astype(F32).reshape(-1, GROUP, columns)
        return weights, np.ones_like(weights[:, :1])
    stored = _matrix(lines[:, :, 1:], np.uint8).reshape(-1, 1, 4, columns)
    levels = stored if bits == 8 else np.concatenate([stored & 15, stored >> 4], 1)
    scales = _matrix(lines[:, :, :1], bfloat16).astype(F32)
    zero_point = 1 << (bits - 1)
    return levels.reshape(-1, GROUP, columns).astype(F32) - zero_point, scales[:, None]


def lowbit_matmul_into(out, x, packed, bits, bias=None):
    """out = x weight + bias. x is rounded to bf16, or to int8 with a scale for each group."""
    groups = _padded(x, 1, BLOCK).reshape(len(x), -1, GROUP).transpose(1, 0, 2)
    total = np.zeros((len(x), len(packed) * COLUMNS), F32)
    with np.errstate(invalid="ignore"):
        for inputs, levels, scales in zip(groups, *unpacked(packed, bits), strict=True):
            if bits == 16:
                total += (_as_bf16(inputs)[:, :, None] * levels).sum(1)
                continue
            absmax = np.abs(inputs).max(1, keepdims=True)
            scale = np.maximum(absmax / F32(127), SMALLEST)
            scale = np.where(np.isfinite(absmax), scale, F32(np.nan))
            # sums of these integers are exact in f32
            total += np.rint(inputs * (1 / scale)) @ levels * (scale * scales)
    out[...] = total[:, : out.shape[1]]
    if bias is not None:
        out += bias
    return out


def grouped_attention_into(
    y, keys, values, x, slots, positions, tables, angles, norms, scale, window, cap, epsilon
):
    """Normalize and rotate queries and keys, fill the cache, then y = softmax(scale q k^T) v."""
    width = x.shape[3]
    half = angles.shape[2]
    for out, row, slot, position, (cos, sin) in zip(y, x, slots, positions, angles, strict=True):
        queries_and_key = row[:, :-1].copy()
        if norms is not None:
            queries_and_key /= np.sqrt(
                (queries_and_key * queries_and_key).mean(2, keepdims=True) + F32(epsilon)
            )
            query_weight, key_weight = norms
            queries_and_key[:, :-1] *= query_weight
            queries_and_key[:, -1] *= key_weight
        first_half = queries_and_key[..., :half]
        second_half = queries_and_key[..., half : 2 * half]
        queries_and_key[..., : 2 * half] = np.concatenate(
            [first_half * cos - second_half * sin, second_half * cos + first_half * sin], 2
        )
        queries = queries_and_key[:, :-1]
        first_visible = max(0, position + 1 - window) if window else 0
        page, offset = np.divmod(np.arange(first_visible, position + 1), PAGE)
        pages = tables[slot, page]
        keys[pages[-1], :, :, offset[-1]] = queries_and_key[:, -1]
        values[pages[-1], :, offset[-1], :width] = row[:, -1]

        visible_keys = keys[pages, :, :, offset].astype(F32)
        scores = (visible_keys[:, :, None] * queries).sum(3) * F32(scale)
        if cap:
            scores = F32(cap) * np.tanh(scores / F32(cap))
        exponentials = np.exp(scores - scores.max(0))
        probabilities = exponentials / exponentials.sum(0)
        visible_values = values[pages, :, offset, :width].astype(F32)
        out[...] = (probabilities[..., None] * visible_values[:, :, None]).sum(0).reshape(-1)
    return y
