"""Verbs with which an mlp predicts quantities, by numpy. So a process that only predicts loads no Numba, which takes a second."""

from __future__ import annotations

import numpy as np

from hpcai.core.xp import Array
from hpcai.ops.signature import takes


@takes(y="T b k", bias="T k", writes="y")
def add_bias_into(y: Array, bias: Array) -> Array:
    """y += bias, row by row. Returns y."""
    return np.add(y, bias, out=y)


@takes(out="T *", x="T *", writes="out", same="out x")
def relu_into(out: Array, x: Array) -> Array:
    """out = max(x, 0); NaN stays NaN. out may be x. Returns out."""
    return x.clip(0, np.inf, out=out)  # a quarter of the time of np.maximum


@takes(dy="T b k", y="T b k", target="f32|f64 b k", writes="dy", where={"k": "at least one column"})
def mean_squared_error_into(dy: Array, y: Array, target: Array, scale: float) -> tuple[float, int]:
    """dy = scale * gradient of each row's mean of (y - target)**2. Returns (sum of these means, 0)."""
    difference = np.subtract(y, target, dtype=np.float64)
    np.multiply(difference, 2 / y.shape[1] * scale, out=dy, casting="same_kind")
    return float(np.square(difference, out=difference).sum()) / y.shape[1], 0
