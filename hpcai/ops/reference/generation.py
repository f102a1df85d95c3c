"""References of the operations in generation.py: products with weights of 16, 8 or 4 bits, and
cached grouped-query attention.
"""

from __future__ import annotations

import numpy as np

from hpcai.core.xp import bfloat16
from hpcai.ops.reference.packed import PAGE, SMALLEST

COLUMNS, BLOCK, GROUP = 32, 64, 32
"""The columns of a panel, the inputs of a block, and the inputs that share a scale."""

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
    return np.rint(
        np.clip(
            np.nan_to_num(groups * np.where(np.abs(scales) >= SMALLEST, 1 / scales, F32(0))),
            *LEVELS[bits],
        )
    )


def _scales(groups, bits):
    """Return for groups (groups, 32, n) the scales (groups, 1, n) with the smallest squared error;
    NaN for weights like NaN.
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
    """Return a matrix (k, n) as bytes (panels, blocks, lines, 32 columns, 4): a word has
    neighboring elements of a column.
    """
    words = x.reshape(len(x), -1, 4 // x.itemsize, panels, COLUMNS).transpose(3, 0, 1, 4, 2)
    return np.ascontiguousarray(words).view(np.uint8)


def _matrix(words, dtype):
    """Undo `_words`, and return (rows, n)."""
    return (
        np.ascontiguousarray(words)
        .view(dtype)
        .transpose(1, 2, 4, 0, 3)
        .reshape(-1, len(words) * COLUMNS)
    )


def pack_lowbit_into(packed, weight, bits):
    """packed = the matrix in panels of 32 columns and blocks of 64 inputs: see
    kernels/cpu/lowbit.hpp.
    """
    weight = _padded(weight, BLOCK, COLUMNS)
    (panels, blocks, _) = packed.shape
    lines = packed.reshape(panels, blocks, -1, COLUMNS, 4)
    if bits == 16:
        lines[...] = _words(weight.astype(bfloat16).reshape(blocks, BLOCK, -1), panels)
        return packed
    groups = weight.reshape(2 * blocks, GROUP, -1)
    with np.errstate(all="ignore"):
        scales = _scales(groups, bits)
        levels = (
            (_levels(groups, scales, bits) + (1 << bits - 1))
            .astype(np.uint8)
            .reshape(blocks, BLOCK // 8, 2, 4, -1)
        )
    stored = levels if bits == 8 else levels[:, :, 0] | levels[:, :, 1] << 4
    lines[:, :, :1] = _words(scales.astype(bfloat16).reshape(blocks, 2, -1), panels)
    lines[:, :, 1:] = _words(stored.reshape(blocks, 8 * bits, -1), panels)
    return packed


def unpacked(packed, bits):
    """Return the levels (groups, 32, columns) and scales (groups, 1, columns) of a packed matrix;
    for bf16, weights and ones.
    """
    lines = packed.reshape(*packed.shape[:2], -1, COLUMNS, 4)
    columns = len(packed) * COLUMNS
    if bits == 16:
        weights = _matrix(lines, bfloat16).astype(F32).reshape(-1, GROUP, columns)
        return weights, np.ones_like(weights[:, :1])
    stored = _matrix(lines[:, :, 1:], np.uint8).reshape(-1, 1, 4, columns)
    levels = stored if bits == 8 else np.concatenate([stored & 15, stored >> 4], 1)
    scales = _matrix(lines[:, :, :1], bfloat16).astype(F32)
    return levels.reshape(-1, GROUP, columns).astype(F32) - (1 << bits - 1), scales[:, None]


def lowbit_product_into(out, x, packed, bits, bias=None):
    """out = x weight + bias. x is rounded to bf16, or to int8 with a scale for each group."""
    groups = _padded(x, 1, BLOCK).reshape(len(x), -1, GROUP).transpose(1, 0, 2)
    total = np.zeros((len(x), len(packed) * COLUMNS), F32)
    with np.errstate(invalid="ignore"):
        for inputs, levels, scales in zip(groups, *unpacked(packed, bits), strict=True):
            if bits == 16:
                total += (_as_bf16(inputs)[:, :, None] * levels).sum(1)
                continue
            top = np.abs(inputs).max(1, keepdims=True)
            scale = np.where(np.isfinite(top), np.maximum(top / F32(127), SMALLEST), F32(np.nan))
            # sums of these integers are exact in f32
            total += np.rint(inputs * (1 / scale)) @ levels * (scale * scales)
    out[...] = total[:, : out.shape[1]]
    if bias is not None:
        out += bias
    return out


def grouped_attention_into(
    y, keys, values, x, slots, positions, tables, angles, norms, scale, window, cap, epsilon
):
    """Normalize and turn queries and keys, write keys and values into the cache, then y =
    softmax(scale q k^T) v.
    """
    width = x.shape[3]
    half = angles.shape[2]
    for out, row, slot, position, (cos, sin) in zip(y, x, slots, positions, angles, strict=True):
        turned = row[:, :-1].copy()
        if norms is not None:
            turned /= np.sqrt((turned * turned).mean(2, keepdims=True) + F32(epsilon))
            turned[:, :-1] *= norms[0]
            turned[:, -1] *= norms[1]
        first = turned[..., :half]
        second = turned[..., half : 2 * half]
        turned[..., : 2 * half] = np.concatenate(
            [first * cos - second * sin, second * cos + first * sin], 2
        )
        page, offset = np.divmod(
            np.arange(max(0, position + 1 - window) if window else 0, position + 1), PAGE
        )
        pages = tables[slot, page]
        keys[pages[-1], :, :, offset[-1]], values[pages[-1], :, offset[-1], :width] = (
            turned[:, -1],
            row[:, -1],
        )
        scores = (keys[pages, :, :, offset].astype(F32)[:, :, None] * turned[:, :-1]).sum(3) * F32(
            scale
        )
        scores = F32(cap) * np.tanh(scores / F32(cap)) if cap else scores
        p = np.exp(scores - scores.max(0))
        out[...] = (
            ((p / p.sum(0))[..., None] * values[pages, :, offset, :width].astype(F32)[:, :, None])
            .sum(0)
            .reshape(-1)
        )
    return y
