"""Quantised parameters: levels of 8 or 4 bits, and scales. weight = levels * scale.

arrays: of a checkpoint, by name. `NAME` has the levels in the weight's shape, and `NAME.scale` their scales, of two dims: one for
each output of a matrix, or for each row of an embedding; with 4 bits, one for each output and `group` inputs. (A weight of more
dims is a matrix whose rows they number, as the heads of a gpt.) `NAME.inputs` says
how a layer's input x is rounded to levels of 8 bits: [scale, zero], as in ONNX's QuantizeLinear.
"""

from __future__ import annotations

from collections.abc import Mapping
from math import prod
from typing import Any, NamedTuple

import numpy as np

from hpcai import ops
from hpcai.core.xp import Array, int4, namespace
from hpcai.errors import CheckpointError, UsageError
from hpcai.nn import memory, models
from hpcai.nn.layers import Layer, Multiply, Parameter, Params, buffer
from hpcai.nn.models import Model
from hpcai.ops.packed import GROUPS, MOST

LARGEST = {np.dtype(np.int8): 127, int4: 7}
"""The largest level of a weight; levels are symmetric, so that 0 is one of them."""

NARROWED = (np.arange(20, 10, -1) / 20).astype(np.float32)
"""Fractions of a group's largest weight that may become the largest level; the one with the smallest squared error does."""


GROUP = 64
"""How many weights of 4 bits have a scale together, if nothing else is said."""


class Form(NamedTuple):
    """How a parameter of two dims is rounded. dtype: of its levels; axis: the dim along which elements have a scale together;
    group: how many of them, 0 for all.
    """

    dtype: np.dtype
    axis: int
    group: int = 0


def matrices(model: Model) -> dict[str, Layer]:
    """Return the layers that multiply their input by a matrix, by its name. Raises: UsageError if there is none, or one is too
    large.
    """
    found = {f"{layer.shares_parameters_with or layer.name}.{layer.matrix}": layer for layer in model.layers if layer.matrix}
    if not found:
        raise UsageError(f"the model {model.name} has no matrix to quantise; take mlp, cnn, gpt or softmax")
    for name, layer in found.items():
        if (k := layer.parameters[layer.matrix].shape[int(layer.transposed)]) > MOST:
            raise UsageError(f"{name} has {k:,} inputs, whose products no sum of 32 bits holds; wanted are {MOST:,} at most")
    return found


def form_and_group(name: str) -> tuple[str, int]:
    """Return the form that --quantize of training names, and how many inputs have a scale together; 0 for all.

    >>> form_and_group("int4:32"), form_and_group("int8")
    (('int4', 32), ('int8', 0))
    """
    form, _, group = name.partition(":")
    return form, int(group or GROUP) if form == "int4" else 0


def forms(model: Model, form: str, group: int) -> dict[str, Form]:
    """Return how "int8" or "int4" rounds which parameters: matrices, and with 8 bits the rows of embeddings.

    group: see form_and_group. Raises: UsageError, as `matrices`.
    """
    rows = {
        name: Form(np.dtype(np.int8), 1) for name, one in models.parameters(model).items() if len(one.whole or one.shape) == 2
    }
    dtype = int4 if form == "int4" else np.dtype(np.int8)
    return rows | {name: Form(dtype, int(layer.transposed), group) for name, layer in matrices(model).items()}


def rounded(weight: Array, dtype: np.dtype, axis: int, group: int = 0, narrows: bool = True) -> tuple[Array, Array]:
    """Return levels and scales of a weight of two dims.

    axis: the dim of a matrix's inputs; group: how many inputs have a scale together, 0 for all; narrows: whether the largest
    weights may be cut off, if that makes the error smaller (see NARROWED).
    """
    x = np.asarray(weight, np.float32) if axis == 0 else np.asarray(weight, np.float32).T
    group, largest = group or max(1, len(x)), np.float32(LARGEST[dtype])
    x = np.concatenate([x, np.zeros((-len(x) % group, x.shape[1]), np.float32)]).reshape(-1, group, x.shape[1])
    top = np.abs(x).max(1, keepdims=True)
    best, least = np.ones_like(top), np.full_like(top, np.inf)
    for fraction in NARROWED if narrows else NARROWED[:1]:
        scale = scale_of(top * fraction, largest)
        error = ((x - _levels(x, scale, largest) * scale) ** 2).sum(1, keepdims=True)
        best, least = np.where(error < least, scale, best), np.minimum(error, least)
    levels = _levels(x, best, largest).reshape(-1, x.shape[2])[: weight.shape[axis]].astype(np.int8).astype(dtype)
    scales = best[:, 0]
    return (levels, scales) if axis == 0 else (np.ascontiguousarray(levels.T), np.ascontiguousarray(scales.T))


def scale_of(top: Array, largest: np.floating) -> Array:
    """Return the scales with which magnitudes up to `top` have levels up to `largest`; 1 where all are 0, or nearly."""
    scale = top / largest
    return namespace(top).where(scale > 0, scale, np.float32(1))


def scale_and_zero(low: float, high: float) -> tuple[float, float]:
    """Return scale and zero of the levels from 0 to 255 for a range, which is widened to have 0: so 0 is exact."""
    low, high = min(low, 0.0), max(high, 0.0)
    scale = float(np.float32((high - low) / 255)) or 1.0
    return scale, float(np.rint(-low / scale))


def _levels(x: Array, scale: Array, largest: np.floating) -> Array:
    return np.clip(np.rint(x / scale), -largest, largest)


def real(levels: Array, scale: Array, group: int = 0) -> Array:
    """Return the weight in f32, in the levels' shape."""
    rows = levels.reshape(-1, levels.shape[-1])
    for axis, (size, count) in enumerate(zip(rows.shape, scale.shape, strict=True)):
        if count != size:
            scale = np.repeat(scale, size if count == 1 else group, axis).take(range(size), axis)
    return (rows.astype(np.float32) * scale).reshape(levels.shape)


def real_arrays(arrays: Mapping[str, Array], group: int = 0) -> dict[str, Array]:
    """Return all parameters in f32 by name, without scales."""
    scales = {f"{name}.{key}" for name in arrays for key in ("scale", "inputs") if f"{name}.scale" in arrays}
    return {
        name: real(x, arrays[f"{name}.scale"], group) if f"{name}.scale" in scales else x
        for name, x in arrays.items()
        if name not in scales
    }


def per_layer(model: Model, whole: Model, arrays: Mapping[str, Array], group: int = 0) -> list[Params]:
    """Return for each layer its parameters by their names in the layer, ready for forward: matrices are functions.

    model: the part that a rank has of the whole model, or all of it; arrays: of the whole model. Raises: CheckpointError if these
    are not those of the model.
    """
    names = dict(zip(models.parameters(model), (name for name, *_ in models.pieces(model, whole)), strict=True))
    found: list[Params] = []
    for layer in model.layers:
        owner = layer.shares_parameters_with or layer.name
        found.append({key: _parameter(layer, key, names[f"{owner}.{key}"], arrays, group) for key in layer.parameters})
    return found


def _parameter(layer: Layer, key: str, name: str, arrays: Mapping[str, Array], group: int) -> Any:
    x, scale, inputs = (arrays.get(one) for one in (name, f"{name}.scale", f"{name}.inputs"))
    wanted = layer.parameters[key]
    fits = x is not None and x.shape == (wanted.whole or wanted.shape)
    if x is None or not fits or (x.dtype.kind != "f" if scale is None else not _scaled(x, scale, group)):
        raise CheckpointError(f"the checkpoint has no parameter {name} as its model has it")
    x, scale = _part(wanted, x, scale, group)
    if scale is None:
        return x
    levels, scales = (x.T, scale.T) if layer.transposed else (x, scale)
    if key == layer.matrix and inputs is not None:
        return multiplying(levels, scales.reshape(-1), inputs)
    if (
        key == layer.matrix
        and x.dtype == int4
        and group in GROUPS
        and scales.shape == (-(-len(levels) // group), levels.shape[1])
    ):
        return multiplying_int4(levels, scales, group)
    return real(x, scale, group)


def _part(wanted: Parameter, x: Array, scale: Array | None, group: int) -> tuple[Array, Array | None]:
    """Return the part of a parameter that a rank has, with its scales; without any in f32, if ranks divide inputs that have a
    scale together so that other inputs are beside them.
    """
    mine = x[wanted.part].reshape(wanted.shape)
    if scale is None or len(scale) == 1 or not wanted.part:
        return mine, scale
    rows = np.arange(prod(x.shape[:-1])).reshape(x.shape[:-1])[wanted.part].reshape(-1)  # that this rank has, as numbers
    if len(scale) == prod(x.shape[:-1]):
        return mine, scale[rows]
    first, last = rows[0] // group, rows[-1] // group
    if rows[0] % group and first != last:
        return real(x, scale, group)[wanted.part].reshape(wanted.shape), None
    return mine, scale[first : last + 1]


def _scaled(levels: Array, scale: Array, group: int) -> bool:
    """Return whether scales are good numbers, and as many as the levels need."""
    rows = levels.reshape(-1, levels.shape[-1])
    fits = levels.dtype in LARGEST and scale.ndim == 2 and np.isfinite(scale).all()
    return bool(fits) and all(c in (1, n, -(-n // (group or n))) for n, c in zip(rows.shape, scale.shape, strict=True))


def multiplying(levels: Array, scales: Array, inputs: Array) -> Multiply:
    """Return the function that multiplies rows with a matrix of 8 bits, (k, n), after it has rounded them to 8 bits."""
    k, n = levels.shape
    packed = ops.pack_levels_into(np.empty(ops.packed_levels(k, n), np.uint8), levels)
    scale, zero = float(inputs[0]), int(inputs[1])

    def multiply(x: Array, bias: Array | None) -> Array:
        return ops.level_product_into(buffer((len(x), n), x), np.ascontiguousarray(x), packed, scales, scale, zero, bias)

    return multiply


def multiplying_int4(levels: Array, scales: Array, group: int) -> Multiply:
    """Return the function that multiplies rows with a matrix of 4 bits, (k, n), whose scales are (groups of inputs, n)."""
    k, n = levels.shape
    packed = memory.empty(ops.packed_int4(k, n, group), np.uint8)
    ops.pack_int4_into(packed, levels.astype(np.int8), scales, group)

    def multiply(x: Array, bias: Array | None) -> Array:
        return ops.int4_product_into(buffer((len(x), n), x), np.ascontiguousarray(x), packed, group, bias)

    return multiply
