"""Mixed precision on a CPU: outputs and gradients are rounded to 16 bits. half.py is for GPUs."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np

from hpcai import ops
from hpcai.common.xp import Array
from hpcai.nn.layers import buffer
from hpcai.nn.models import Model


def with_rounding(model: Model, dtype: np.dtype) -> Model:
    """Return the model whose layers round their outputs and input gradients to a 16-bit dtype."""
    layers = tuple(
        layer._replace(
            forward=_with_rounding(layer.forward, dtype),
            backward=_with_rounding(layer.backward, dtype),
        )
        for layer in model.layers
    )
    return model._replace(layers=layers)


def _with_rounding(compute: Callable[..., Array], dtype: np.dtype) -> Callable[..., Array]:
    def rounded(params: Any, cache: Any, x: Array) -> Array:
        y = compute(params, cache, x)
        y_16_bits = ops.cast_into(buffer(y.shape, y, dtype), y)
        # in place: a layer may return its input, which is already rounded
        return ops.cast_into(y, y_16_bits)

    return rounded
