"""Mixed precision on a GPU: activations, their gradients and the parameters are f16 or bf16 arrays.

Layers and losses whose kernels take such arrays say so (layers.supports_16_bits). All others,
users' own among them, get f32 copies, and their results are rounded. rounding.py is the CPU's
counterpart, in which all arrays are f32.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np

from hpcai import ops
from hpcai.common.xp import DTYPES, Array
from hpcai.nn.layers import (
    Cache,
    Layer,
    Params,
    buffer,
    has_16_bit_support,
    takes_16_bits,
    to_16_bits,
    to_f32,
)
from hpcai.nn.losses import Loss
from hpcai.nn.models import Model
from hpcai.nn.sequence import Pass
from hpcai.ops.shapes import HALVES

F32 = DTYPES["f32"]


def in_16_bits(model: Model, dtype: np.dtype) -> Model:
    """Return the model for parameters and activations of `dtype` on a GPU.

    Samples and the parameters' gradients stay f32.
    """
    # Layers that share a cache read each other's arrays, so they get the same dtype.
    f32_caches = {_cache_name(layer) for layer in model.layers if not has_16_bit_support(layer)}
    layers = [
        _in_f32(layer, dtype) if _cache_name(layer) in f32_caches else layer
        for layer in model.layers
    ]
    if layers and layers[0] is model.layers[0]:
        layers[0] = _with_input_cast(layers[0], dtype)
    return model._replace(layers=tuple(layers), loss=_loss_in_16_bits(model.loss))


def _cache_name(layer: Layer) -> str:
    return layer.shares_cache_with or layer.name


def _with_input_cast(layer: Layer, dtype: np.dtype) -> Layer:
    """Return the model's first layer, which casts the f32 samples to `dtype`."""

    def forward(params: Params, cache: Cache, x: Array) -> Array:
        return layer.forward(params, cache, to_16_bits(x, dtype))

    return layer._replace(forward=forward)


def _in_f32(layer: Layer, dtype: np.dtype) -> Layer:
    """Return a layer that computes in f32, with casts of its inputs and results."""

    def between_casts(compute: Pass) -> Pass:
        def compute_in_f32(params: Params, cache: Cache, x: Array) -> Array:
            return to_16_bits(compute(_params_in_f32(params), cache, to_f32(x)), dtype)

        return compute_in_f32

    def gradients(params: Params, grads: Params, cache: Cache, dy: Array) -> None:
        assert layer.gradients is not None
        layer.gradients(_params_in_f32(params), grads, cache, to_f32(dy))

    return layer._replace(
        forward=between_casts(layer.forward),
        backward=between_casts(layer.backward),
        gradients=None if layer.gradients is None else gradients,
    )


def _params_in_f32(params: Params) -> Params:
    return {key: to_f32(value) for key, value in params.items()}


def _loss_in_16_bits(loss: Loss) -> Loss:
    taught = None if loss.taught is None else _with_16_bit_support(loss.taught)
    return loss._replace(evaluate=_with_16_bit_support(loss.evaluate), taught=taught)


def _with_16_bit_support(
    evaluate: Callable[..., tuple[float, int]],
) -> Callable[..., tuple[float, int]]:
    """Wrap a loss that lacks 16-bit support, so that it computes in f32."""
    if takes_16_bits(evaluate):
        return evaluate

    def in_f32(dy: Array, y: Array, *args: Any) -> tuple[float, int]:
        if y.dtype not in HALVES:
            return evaluate(dy, y, *args)
        dy_f32 = buffer(dy.shape, dy, F32)
        sums = evaluate(dy_f32, to_f32(y), *args)
        ops.cast_into(dy, dy_f32)
        return sums

    return in_f32
