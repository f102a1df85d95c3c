"""TF32 matmuls on a GPU: tensor cores round f32 inputs to 10 bits of mantissa, and sum in f32.

TF32 is enabled only while a layer computes. So codecs, optimizers and the user's program keep their
f32 matmuls.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from hpcai.nn.models import Model
from hpcai.ops.blas import USE_TF32


def with_tf32(model: Model) -> Model:
    """Return the model whose layers multiply f32 matrices in TF32."""
    layers = tuple(
        layer._replace(
            forward=_using_tf32(layer.forward),
            backward=_using_tf32(layer.backward),
            gradients=None if layer.gradients is None else _using_tf32(layer.gradients),
        )
        for layer in model.layers
    )
    return model._replace(layers=layers)


def _using_tf32(compute: Callable[..., Any]) -> Callable[..., Any]:
    """Return a function that calls `compute` with TF32 enabled, and then restores the setting."""

    def wrapper(*arguments: Any) -> Any:
        token = USE_TF32.set(True)
        try:
            return compute(*arguments)
        finally:
            USE_TF32.reset(token)

    return wrapper
