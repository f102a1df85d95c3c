"""Training with quantised numbers: layers compute with the values that levels of 8 or 4 bits will stand for.

Parameters themselves are not rounded, so that small updates add up. Gradients pass through the rounding as if it were not there,
but for inputs that lie beyond the levels, which have none. Source: Jacob et al., arXiv:1712.05877.

Weights are rounded anew in each pass, by their present magnitudes. The inputs of matrices need a range that is known before: a
running mean of what all ranks have seen in earlier steps (strategies/wrappers/calibrated.py).
"""

from __future__ import annotations

from dataclasses import dataclass
from math import prod
from typing import Any

import numpy as np

from hpcai.core.xp import Array, namespace
from hpcai.errors import UsageError
from hpcai.nn import quantised
from hpcai.nn.layers import Cache, Layer, Params, buffer
from hpcai.nn.models import Model
from hpcai.nn.quantised import Form

NEWS = np.float32(0.1)
"""The weight of a step in the running ranges."""


@dataclass
class Ranges:
    """The ranges of the inputs of a model's matrices, (matrices, 2): how far they reach below 0, and how far above.

    names: of the matrices in checkpoints. known: to which inputs are rounded, the same on all ranks; 0 before the first step, in
    which inputs are not rounded. seen: by this rank in the step under way.
    """

    names: tuple[str, ...]
    known: Array
    seen: Array

    def watch(self, i: int, x: Array) -> None:
        """Widen what was seen of matrix i's input. Repeated passes over the same samples change nothing."""
        if x.size:
            self.seen[i] = np.maximum(self.seen[i], (-float(x.min()), float(x.max())))

    def follow(self, seen: Array) -> None:
        """Move the known ranges towards those that all ranks together have seen in a step."""
        self.known[...] = np.where(self.known.any(1, keepdims=True), self.known + NEWS * (seen - self.known), seen)


def quantising(model: Model, name: str | None) -> tuple[Model, Ranges | None]:
    """Return the model as it computes after rounding, and the ranges of its inputs; None with int4, which rounds no inputs.

    name: as of --quantize, "int8", "int4" or "int4:32"; None: the model stays as it is.

    Raises: UsageError if the model cannot be quantised, or ranks divide the inputs of a matrix that have a scale together.
    Cost:   two passes over weights and inputs in forward, and one over weights in backward.
    """
    if name is None:
        return model, None
    form, group = quantised.form_and_group(name)
    forms = quantised.forms(model, form, group)
    names = tuple(quantised.matrices(model))
    ranges = Ranges(names, np.zeros((len(names), 2), np.float32), np.zeros((len(names), 2), np.float32))
    watched = ranges if form == "int8" else None
    return model._replace(layers=tuple(_quantising(layer, forms, watched) for layer in model.layers)), watched


def _quantising(layer: Layer, forms: dict[str, Form], ranges: Ranges | None) -> Layer:
    owner = layer.shares_parameters_with or layer.name
    own = {key: forms[f"{owner}.{key}"] for key in layer.parameters if f"{owner}.{key}" in forms}
    if not own:
        return layer
    if layer.matrix:
        _require_whole_scales(layer, f"{owner}.{layer.matrix}", own[layer.matrix])
    i = ranges.names.index(f"{owner}.{layer.matrix}") if ranges is not None and layer.matrix else -1

    def rounded(params: Params) -> Params:
        return params | {key: rounded_weight(params[key], one) for key, one in own.items()}

    def forward(params: Params, cache: Cache, x: Array) -> Array:
        if ranges is not None and i >= 0:
            if cache.get("moment") is not None:
                ranges.watch(i, x)
            x, cache["inside"] = rounded_inputs(x, *ranges.known[i])
        return layer.forward(rounded(params), cache, x)

    def backward(params: Params, cache: Cache, dy: Array) -> Array:
        dx, inside = layer.backward(rounded(params), cache, dy), cache.get("inside")
        return dx if inside is None else namespace(dx).multiply(dx, inside, out=dx)

    return layer._replace(forward=forward, backward=backward)


def _require_whole_scales(layer: Layer, name: str, form: Form) -> None:
    parameter = layer.parameters[layer.matrix]
    whole = parameter.whole or parameter.shape
    inputs, mine = prod(whole[-1:] if layer.transposed else whole[:-1]), parameter.shape[form.axis]
    if mine != inputs and (not form.group or mine % form.group):
        some = f"each {form.group}" if form.group else "all"
        raise UsageError(
            f"--quantize: {some} inputs of {name} have a scale together, but tensor-parallel ranks divide {inputs} inputs into "
            f"parts of {mine}; take dp and pp{'' if form.group else ', or --quantize int4'}"
        )


def rounded_weight(weight: Array, form: Form) -> Array:
    """Return the values of a weight of two dims after rounding: the same as of `quantised.rounded` at its full range."""
    xp, largest = namespace(weight), np.float32(quantised.LARGEST[form.dtype])
    found = buffer(weight.shape, weight, np.float32)
    x, into = (one.T if form.axis else one for one in (weight.astype(np.float32, copy=False), found))
    group = form.group or len(x)
    even = len(x) - len(x) % group
    for run, together in ((slice(0, even), group), (slice(even, None), len(x) - even)):
        if together:
            some, out = (one[run].reshape(-1, together, x.shape[1]) for one in (x, into))  # views
            scale = quantised.scale_of(xp.maximum(some.max(1, keepdims=True), -some.min(1, keepdims=True)), largest)
            xp.rint(xp.divide(some, scale, out=out), out=out)
            xp.multiply(out, scale, out=out)
    return found.astype(weight.dtype, copy=False)


def rounded_inputs(x: Array, below: Any, above: Any) -> tuple[Array, Array | None]:
    """Return inputs rounded to 8 bits, and which of them lie within the levels. Both ranges are 0 where none is known."""
    if not below and not above:
        return x, None
    scale, zero = quantised.scale_and_zero(-float(below), float(above))
    xp, step = namespace(x), x.dtype.type(scale)
    levels = xp.divide(x, step, out=buffer(x.shape, x))
    xp.rint(levels, out=levels)
    found = xp.clip(levels, -zero, 255 - zero, out=buffer(x.shape, x))
    inside = found == levels
    return xp.multiply(found, step, out=found), inside
