"""Causal self-attention: a C++ kernel for f32; for f64 numpy, with the whole matrix of probabilities.

x: (rows, 3 * width), the queries, keys and values of each row, heads side by side. y: (rows, width). norms: (sequences, heads,
context), the log-sum-exp of each query's scores, from which backward recomputes the probabilities.
"""

from __future__ import annotations

from math import sqrt

import numpy as np

from hpcai.core.xp import Array
from hpcai.ops import native
from hpcai.ops.reference import rows
from hpcai.ops.signature import takes

_FIT = {
    "rows == sequences * context": "as many rows as sequences times context",
    "min(heads, context) >= 1 and width >= heads and width % heads == 0": "heads and context from 1, a width divisible by heads",
}


@takes(y="T rows width", norms="T sequences heads context", x="T rows 3*width", writes="y norms", where=_FIT)
def attention_into(y: Array, norms: Array, x: Array, heads: int) -> Array:
    """y = softmax(q k^T / sqrt(width / heads)) v for each head; a query sees only keys up to its own position. Returns y."""
    context, width = norms.shape[2], x.shape[1] // (3 * heads)
    if _by_kernel(x):
        native.kernels().attention(*map(native.address, (y, norms, x)), len(norms), context, heads, width, 1 / sqrt(width))
        return y
    return rows.attention_into(y, norms, x, heads)


@takes(
    dx="T rows 3*width",
    dy="T rows width",
    y="T rows width",
    norms="T sequences heads context",
    x="T rows 3*width",
    writes="dx",
    where=_FIT,
)
def attention_backward_into(dx: Array, dy: Array, y: Array, norms: Array, x: Array, heads: int) -> Array:
    """dx = the gradient of x, from dy = the gradient of y and the arrays of attention_into. Returns dx."""
    context, width = norms.shape[2], x.shape[1] // (3 * heads)
    if _by_kernel(x):
        arrays = map(native.address, (dx, dy, y, norms, x))
        native.kernels().attention_backward(*arrays, len(norms), context, heads, width, 1 / sqrt(width))
        return dx
    return rows.attention_backward_into(dx, dy, y, norms, x, heads)


def _by_kernel(x: Array) -> bool:
    return native.is_native() and x.dtype == np.float32
