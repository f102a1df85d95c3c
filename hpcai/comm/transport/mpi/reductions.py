"""Floats as integers of the same order, so that a maximum of any library propagates NaN and tells signed zeros apart.

The bits of positive floats, read as integers, have the order of the floats; the bits of negative floats have the reverse order.
"""

from __future__ import annotations

from collections.abc import Callable

import numpy as np

from hpcai import ops
from hpcai.core.xp import Array, accumulation_dtype, namespace


def reduce_by(reduce: Callable[[Array], object], x: Array, op: str, ranks: int) -> None:
    """Reduce `x` in place by a library, which does so with the numbers that `reduce` gets.

    Those of 16 bits are f32, and rounded once. For "max" and "min" floats are integers of the same order, since libraries do not
    define the result of NaN and signed zeros there, and ranks got different ones. The library sums for "mean".
    """
    wide = accumulation_dtype(x.dtype)
    acc = x if wide == x.dtype else ops.cast_into.trusted(namespace(x).empty(x.shape, wide), x)
    ordered = op in ("max", "min") and wide.kind == "f"
    sent = of_floats(acc, op) if ordered else acc
    reduce(sent)
    if ordered:
        floats_into(acc, sent)
    if op == "mean":
        ops.divide_into.trusted(acc, ranks)
    if acc is not x:
        ops.cast_into.trusted(x, acc)


def of_floats(x: Array, op: str) -> Array:
    """Integers whose "max" or "min" corresponds to that of `x` (f32 or f64); NaN wins against all other values.

    >>> of_floats(np.array([0.0, -0.0, 1e-45, -np.inf], np.float32), "max").tolist()
    [0, -1, 1, -2139095041]
    """
    bits = x.view(f"i{x.itemsize}")
    order = np.where(bits < 0, bits ^ np.iinfo(bits.dtype).max, bits)
    limits = np.iinfo(bits.dtype)
    order[np.isnan(x)] = limits.max if op == "max" else limits.min
    return order


def floats_into(out: Array, order: Array) -> Array:
    """out = the floats of these integers, with one and the same NaN for all NaNs."""
    limits = np.iinfo(order.dtype)
    out.view(order.dtype)[...] = np.where(order < 0, order ^ limits.max, order)
    out[(order == limits.max) | (order == limits.min)] = np.nan
    return out
