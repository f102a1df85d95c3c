"""Pruned weights: matrices that are mostly zero are multiplied by the sparse kernel."""

from __future__ import annotations

from typing import Any

import numpy as np

from hpcai import ops
from hpcai.core.xp import Array
from hpcai.inference.model import Restored
from hpcai.nn.layers import Layer, Multiply, buffer
from hpcai.ops.packed import STRIP, pack_pruned

DENSITY = 1 / 8
"""The largest fraction of non-zero weights for which the sparse kernel is used (bench/results/smaller.md). At this density it is
several times as fast as the dense kernel for one row, and equally fast for many rows.
"""

SMALLEST = 1 << 15
"""The smallest matrix for the sparse kernel. For smaller matrices the call costs more than it saves."""


def is_sparse(weight: Any) -> bool:
    """Return whether a matrix is multiplied by the sparse kernel."""
    return (
        not callable(weight)
        and weight.dtype == np.float32
        and min(weight.shape) >= STRIP
        and weight.size >= SMALLEST
        and np.count_nonzero(weight) <= DENSITY * weight.size
    )


def quick(restored: Restored) -> Restored:
    """Return the model for forward passes only, with the sparse kernel for the matrices where it pays."""
    return restored._replace(params=[_quick(*pair) for pair in zip(restored.model.layers, restored.params, strict=True)])


def _quick(layer: Layer, params: Any) -> Any:
    if not layer.matrix or not is_sparse(params[layer.matrix]):
        return params
    weight = params[layer.matrix]
    return params | {layer.matrix: multiplying(weight.T if layer.transposed else weight)}


def multiplying(weight: Array) -> Multiply:
    """Return a function that multiplies rows by a matrix (k, n) that is mostly zero."""
    packed, (k, n) = pack_pruned(weight), weight.shape

    def multiply(x: Array, bias: Array | None) -> Array:
        rows = np.ascontiguousarray(x).reshape(
            len(x), k
        )  # `unchecked`: the checked call would go through the packed matrix each time
        return ops.pruned_product_into.unchecked(buffer((len(x), n), x), rows, *packed, bias)

    return multiply
