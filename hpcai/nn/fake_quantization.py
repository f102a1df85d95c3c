"""Quantization-aware training: layers compute with fake-quantized int8 or int4 values.

The parameters stay unrounded, so that small updates add up. Gradients pass straight through the
rounding, except that clipped inputs get no gradient.
Source: Jacob et al., arXiv:1712.05877.

Each pass rounds the weights again, by their present magnitudes. The input of a matrix needs a range
that is known in advance: a running mean of the ranges on all ranks in earlier steps
(strategies/wrappers/calibrated.py).
"""

from __future__ import annotations

from dataclasses import dataclass
from math import prod
from typing import Any

import numpy as np

from hpcai.common.xp import Array, namespace
from hpcai.errors import UsageError
from hpcai.nn import quantized
from hpcai.nn.layers import Cache, Layer, Params, buffer
from hpcai.nn.models import Model
from hpcai.nn.quantized import Form

RANGE_MOMENTUM = np.float32(0.1)
"""The weight of the latest step in the running ranges."""


@dataclass
class Ranges:
    """The input ranges of a model's matrices: how far each input reaches below and above 0.

    Attributes:
        names: of the matrices in checkpoints.
        known: (matrices, 2), the running ranges, to which inputs are rounded. They are equal on all
            ranks, and 0 before the first step, which does not round inputs.
        seen: (matrices, 2), the ranges on this rank in the current step.
    """

    names: tuple[str, ...]
    known: Array
    seen: Array

    def watch(self, i: int, x: Array) -> None:
        """Widen the observed range of matrix i's input.

        Repeated passes over the same samples change nothing.
        """
        if x.size:
            self.seen[i] = np.maximum(self.seen[i], (-float(x.min()), float(x.max())))

    def follow(self, seen: Array) -> None:
        """Move the running ranges toward the ranges that all ranks together observed in a step."""
        is_initialized = self.known.any(1, keepdims=True)
        moving_average = self.known + RANGE_MOMENTUM * (seen - self.known)
        self.known[...] = np.where(is_initialized, moving_average, seen)


def with_fake_quantization(model: Model, name: str | None) -> tuple[Model, Ranges | None]:
    """Return the model with fake quantization, and its input ranges (None: int4 rounds no inputs).

    name: the value of --quantize: "int8", "int4" or "int4:32"; None leaves the model unchanged.

    Raises: UsageError if the model cannot be quantized, or ranks split inputs of a matrix that
        share a scale.
    Cost: two passes over weights and inputs in forward, and one over weights in backward.
    """
    if name is None:
        return model, None
    form, group = quantized.form_and_group(name)
    forms = quantized.forms(model, form, group)
    names = tuple(quantized.matrices(model))
    ranges = None
    if form == "int8":
        zeros = np.zeros((len(names), 2), np.float32)
        ranges = Ranges(names, known=zeros, seen=zeros.copy())
    layers = tuple(_fake_quantize_layer(layer, forms, ranges) for layer in model.layers)
    return model._replace(layers=layers), ranges


def _fake_quantize_layer(layer: Layer, forms: dict[str, Form], ranges: Ranges | None) -> Layer:
    """Return the layer with its weights, and with `ranges` its inputs, fake-quantized."""
    layer_forms = {
        key: forms[layer.slot_name(key)]
        for key in layer.parameters
        if layer.slot_name(key) in forms
    }
    if not layer_forms:
        return layer
    range_row = -1  # the layer's row in `ranges`, if it has one
    if layer.matrix:
        name = layer.slot_name(layer.matrix)
        _require_unsplit_groups(layer, name, layer_forms[layer.matrix])
        if ranges is not None:
            range_row = ranges.names.index(name)

    def fake_quantize(params: Params) -> Params:
        return params | {
            key: fake_quantize_weight(params[key], form) for key, form in layer_forms.items()
        }

    def forward(params: Params, cache: Cache, x: Array) -> Array:
        if ranges is not None and range_row >= 0:
            if cache.get("moment") is not None:  # in training
                ranges.watch(range_row, x)
            x, cache["inside"] = fake_quantize_inputs(x, *ranges.known[range_row])
        return layer.forward(fake_quantize(params), cache, x)

    def backward(params: Params, cache: Cache, dy: Array) -> Array:
        """Pass the gradient straight through the rounding; clipped inputs get none."""
        dx = layer.backward(fake_quantize(params), cache, dy)
        inside = cache.get("inside")
        return dx if inside is None else namespace(dx).multiply(dx, inside, out=dx)

    return layer._replace(forward=forward, backward=backward)


def _require_unsplit_groups(layer: Layer, name: str, form: Form) -> None:
    """Raise UsageError if tensor-parallel ranks split inputs that share a scale."""
    parameter = layer.parameters[layer.matrix]
    full_shape = parameter.full_shape or parameter.shape
    inputs = prod(full_shape[-1:] if layer.transposed else full_shape[:-1])
    local_inputs = parameter.shape[form.axis]
    if local_inputs != inputs and (not form.group or local_inputs % form.group):
        which = f"each {form.group}" if form.group else "all"
        alternative = "" if form.group else ", or --quantize int4"
        raise UsageError(
            f"--quantize: {which} inputs of {name} share a scale, but tensor-parallel ranks "
            f"divide {inputs} inputs into parts of {local_inputs}; take dp and pp{alternative}"
        )


def fake_quantize_weight(weight: Array, form: Form) -> Array:
    """Return a fake-quantized 2-D weight: the values of `quantized.quantize` without clipping."""
    xp = namespace(weight)
    max_level = np.float32(quantized.MAX_LEVEL[form.dtype])
    result = buffer(weight.shape, weight, np.float32)
    x = weight.astype(np.float32, copy=False)
    y = result
    if form.axis:
        x = x.T
        y = y.T
    group = form.group or len(x)
    remainder = len(x) % group
    end = len(x) - remainder
    # First the full groups, then the shorter last one.
    for span, group_size in ((slice(0, end), group), (slice(end, None), remainder)):
        if not group_size:
            continue
        groups = x[span].reshape(-1, group_size, x.shape[1])
        out = y[span].reshape(-1, group_size, x.shape[1])  # a view of `result`
        absmax = xp.maximum(groups.max(1, keepdims=True), -groups.min(1, keepdims=True))
        scale = quantized.scale_of(absmax, max_level)
        xp.rint(xp.divide(groups, scale, out=out), out=out)
        xp.multiply(out, scale, out=out)
    return result.astype(weight.dtype, copy=False)


def fake_quantize_inputs(x: Array, below: Any, above: Any) -> tuple[Array, Array | None]:
    """Return inputs rounded to uint8 levels, and a mask of the unclipped inputs.

    The inputs' range is from -below to above. If both are 0, no range is known yet, and the result
    is x and None.
    """
    if not below and not above:
        return x, None
    scale, zero_point = quantized.scale_and_zero(-float(below), float(above))
    xp = namespace(x)
    step = x.dtype.type(scale)
    levels = xp.divide(x, step, out=buffer(x.shape, x))
    xp.rint(levels, out=levels)
    clipped = xp.clip(
        levels, -zero_point, quantized.MAX_INPUT_LEVEL - zero_point, out=buffer(x.shape, x)
    )
    inside = clipped == levels
    return xp.multiply(clipped, step, out=clipped), inside
