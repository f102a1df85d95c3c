"""Reductions by a library.

Floats go as integers of the same order, so that max and min propagate NaN and order signed zeros.

The bits of positive floats, read as integers, have the order of the floats; the bits of negative
floats have the reverse order.
"""

from __future__ import annotations

from collections.abc import Callable

import numpy as np

from hpcai import ops
from hpcai.common.xp import Array, accumulation_dtype, namespace


def reduce_by(reduce: Callable[[Array], object], x: Array, op: str, ranks: int) -> None:
    """Reduce `x` in place by a library's in-place `reduce`, converting the values as it needs.

    16-bit values go as f32 and are rounded once. For "max" and "min", floats go as integers of the
    same order: libraries leave the result for NaN and signed zeros undefined, and ranks got
    different results. For "mean" the library sums. Complex numbers are summed as pairs of real
    numbers. Short and unsigned integers go as i32 or i64, since libraries have saturated their sums
    or compared them as signed.
    """
    if x.dtype.kind == "c":
        reduce_by(reduce, x.view(x.real.dtype), op, ranks)
        return
    if x.dtype.kind in "iu" and x.itemsize < 4:
        as_i32 = x.astype(np.int32)
        reduce_by(reduce, as_i32, op, ranks)
        x[...] = as_i32
        return
    if x.dtype.kind == "u":
        # Flipping the top bit gives signed integers of the same order.
        top_bit = 1 << (8 * x.itemsize - 1)
        flip_mask = x.dtype.type(top_bit if op in ("max", "min") else 0)
        x ^= flip_mask
        reduce(x.view(f"i{x.itemsize}"))
        x ^= flip_mask
        if op == "mean":
            ops.divide_into.trusted(x, ranks)
        return
    wide_dtype = accumulation_dtype(x.dtype)
    acc = x
    if wide_dtype != x.dtype:
        acc = ops.cast_into.trusted(namespace(x).empty(x.shape, wide_dtype), x)
    goes_as_integers = op in ("max", "min") and wide_dtype.kind == "f"
    sent = of_floats(acc, op) if goes_as_integers else acc
    reduce(sent)
    if goes_as_integers:
        floats_into(acc, sent)
    if op == "mean":
        ops.divide_into.trusted(acc, ranks)
    if acc is not x:
        ops.cast_into.trusted(x, acc)


def of_floats(x: Array, op: str) -> Array:
    """Return integers that are ordered like the f32 or f64 values of `x`, with NaN winning `op`.

    >>> of_floats(np.array([0.0, -0.0, 1e-45, -np.inf], np.float32), "max").tolist()
    [0, -1, 1, -2139095041]
    """
    bits = x.view(f"i{x.itemsize}")
    order = np.where(bits < 0, bits ^ np.iinfo(bits.dtype).max, bits)
    limits = np.iinfo(bits.dtype)
    # An assignment by a mask would make the host wait for a GPU.
    return np.where(np.isnan(x), bits.dtype.type(limits.max if op == "max" else limits.min), order)


def floats_into(out: Array, order: Array) -> Array:
    """Convert these integers back to floats in `out`, with the same bits for every NaN."""
    limits = np.iinfo(order.dtype)
    bits = np.where(order < 0, order ^ limits.max, order)
    is_nan = (order == limits.max) | (order == limits.min)
    out.view(order.dtype)[...] = np.where(is_nan, out.dtype.type(np.nan).view(order.dtype), bits)
    return out
