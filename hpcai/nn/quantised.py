"""Quantized parameters: int8 or int4 levels, and scales. weight = levels * scale.

`arrays` are a checkpoint's arrays by name. `NAME` holds the levels in the weight's shape.
`NAME.scale` holds their scales in two dims: one scale per output of a matrix, or per row of an
embedding; for int4 one per output and group of `group` inputs. A weight of more than two dims, such
as a gpt's heads, counts as a matrix whose rows are its leading dims. `NAME.inputs` holds the
[scale, zero point] that round the layer's input to uint8, as in ONNX's QuantizeLinear.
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
"""The largest level of a weight. Levels are symmetric around 0."""

CLIP_FRACTIONS = (np.arange(20, 10, -1) / 20).astype(np.float32)
"""Candidate clipping thresholds, as fractions of a group's largest weight.

The smallest squared error wins.
"""


GROUP = 64
"""The default number of int4 weights that share a scale."""


class Form(NamedTuple):
    """How a 2-D parameter is quantized.

    dtype: of its levels. axis: the dim along which elements share a scale. group: how many elements
    share a scale; 0 for all.
    """

    dtype: np.dtype
    axis: int
    group: int = 0


def matrices(model: Model) -> dict[str, Layer]:
    """Return the layers that multiply their input by a matrix, by the matrix's name.

    Raises: UsageError if the model has no matrix, or a matrix has too many inputs.
    """
    by_name = {
        f"{layer.shares_parameters_with or layer.name}.{layer.matrix}": layer
        for layer in model.layers
        if layer.matrix
    }
    if not by_name:
        raise UsageError(
            f"the model {model.name} has no matrix to quantize; expected linear layers or "
            "convolutions"
        )
    for name, layer in by_name.items():
        if (k := layer.parameters[layer.matrix].shape[int(layer.transposed)]) > MOST:
            raise UsageError(
                f"{name} has {k:,} inputs, whose sum could overflow int32; expected {MOST:,} at "
                "most"
            )
    return by_name


def form_and_group(name: str) -> tuple[str, int]:
    """Parse training's --quantize into the format and the number of inputs that share a scale (0:
    all).

    >>> form_and_group("int4:32"), form_and_group("int8")
    (('int4', 32), ('int8', 0))
    """
    form, _, group = name.partition(":")
    return form, int(group or GROUP) if form == "int4" else 0


def forms(model: Model, form: str, group: int) -> dict[str, Form]:
    """Return by name how "int8" or "int4" quantizes each parameter: matrices in that format, rows
    of embeddings always as int8.

    group: see form_and_group.
    Raises: UsageError, as `matrices`.
    """
    rows = {
        name: Form(np.dtype(np.int8), 1)
        for name, parameter in models.parameters(model).items()
        if len(parameter.whole or parameter.shape) == 2
    }
    dtype = int4 if form == "int4" else np.dtype(np.int8)
    return rows | {
        name: Form(dtype, int(layer.transposed), group) for name, layer in matrices(model).items()
    }


def rounded(
    weight: Array, dtype: np.dtype, axis: int, group: int = 0, narrows: bool = True
) -> tuple[Array, Array]:
    """Return the levels and scales of a 2-D weight.

    axis: the dim of a matrix's inputs. group: how many inputs share a scale; 0 for all. narrows:
    clip the largest weights if that reduces the error (see CLIP_FRACTIONS).
    """
    x = np.asarray(weight, np.float32) if axis == 0 else np.asarray(weight, np.float32).T
    group = group or max(1, len(x))
    largest = np.float32(LARGEST[dtype])
    x = np.concatenate([x, np.zeros((-len(x) % group, x.shape[1]), np.float32)]).reshape(
        -1, group, x.shape[1]
    )
    peak = np.abs(x).max(1, keepdims=True)
    best = np.ones_like(peak)
    best_error = np.full_like(peak, np.inf)
    for fraction in CLIP_FRACTIONS if narrows else CLIP_FRACTIONS[:1]:
        scale = scale_of(peak * fraction, largest)
        error = ((x - _levels(x, scale, largest) * scale) ** 2).sum(1, keepdims=True)
        best = np.where(error < best_error, scale, best)
        best_error = np.minimum(error, best_error)
    levels = (
        _levels(x, best, largest)
        .reshape(-1, x.shape[2])[: weight.shape[axis]]
        .astype(np.int8)
        .astype(dtype)
    )
    scales = best[:, 0]
    return (
        (levels, scales)
        if axis == 0
        else (np.ascontiguousarray(levels.T), np.ascontiguousarray(scales.T))
    )


def scale_of(top: Array, largest: np.floating) -> Array:
    """Return the scales that map magnitudes up to `top` to levels up to `largest`; 1 where `top` is
    0 or the scale underflows.
    """
    scale = top / largest
    return namespace(top).where(scale > 0, scale, np.float32(1))


def scale_and_zero(low: float, high: float) -> tuple[float, float]:
    """Return the scale and zero point of uint8 levels for a range.

    The range is widened to include 0, so that 0 is exact.
    """
    low = min(low, 0.0)
    high = max(high, 0.0)
    scale = float(np.float32((high - low) / 255)) or 1.0
    return scale, float(np.rint(-low / scale))


def _levels(x: Array, scale: Array, largest: np.floating) -> Array:
    return np.clip(np.rint(x / scale), -largest, largest)


def dequantise(levels: Array, scale: Array, group: int = 0) -> Array:
    """Return the dequantized weight in f32, in the levels' shape."""
    rows = levels.reshape(-1, levels.shape[-1])
    for axis, (size, count) in enumerate(zip(rows.shape, scale.shape, strict=True)):
        if count != size:
            scale = np.repeat(scale, size if count == 1 else group, axis).take(range(size), axis)
    return (rows.astype(np.float32) * scale).reshape(levels.shape)


def dequantise_all(arrays: Mapping[str, Array], group: int = 0) -> dict[str, Array]:
    """Return all parameters by name, dequantized to f32, without their scales."""
    scales = {
        f"{name}.{key}"
        for name in arrays
        for key in ("scale", "inputs")
        if f"{name}.scale" in arrays
    }
    return {
        name: dequantise(x, arrays[f"{name}.scale"], group) if f"{name}.scale" in scales else x
        for name, x in arrays.items()
        if name not in scales
    }


def per_layer(
    model: Model, whole: Model, arrays: Mapping[str, Array], group: int = 0
) -> list[Params]:
    """Return each layer's parameters by their names in the layer, ready for forward.

    Quantized matrices are functions.

    model: the whole model, or this rank's part of it. arrays: of the whole model.
    Raises: CheckpointError if the arrays do not fit the model.
    """
    names = dict(
        zip(
            models.parameters(model),
            (name for name, *_ in models.pieces(model, whole)),
            strict=True,
        )
    )
    params: list[Params] = []
    for layer in model.layers:
        owner = layer.shares_parameters_with or layer.name
        params.append(
            {
                key: _parameter(layer, key, names[f"{owner}.{key}"], arrays, group)
                for key in layer.parameters
            }
        )
    return params


def _parameter(layer: Layer, key: str, name: str, arrays: Mapping[str, Array], group: int) -> Any:
    x, scale, inputs = (arrays.get(entry) for entry in (name, f"{name}.scale", f"{name}.inputs"))
    parameter = layer.parameters[key]
    fits = x is not None and x.shape == (parameter.whole or parameter.shape)
    if (
        x is None
        or not fits
        or (x.dtype.kind != "f" if scale is None else not _scales_fit(x, scale, group))
    ):
        raise CheckpointError(f"the checkpoint has no parameter {name} as its model has it")
    x, scale = _part(parameter, x, scale, group)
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
    return dequantise(x, scale, group)


def _part(
    parameter: Parameter, x: Array, scale: Array | None, group: int
) -> tuple[Array, Array | None]:
    """Return this rank's part of a parameter, with its scales.

    If the part cuts through a group of inputs that share a scale and reaches into the next group,
    return f32 and no scales.
    """
    shard = x[parameter.part].reshape(parameter.shape)
    if scale is None or len(scale) == 1 or not parameter.part:
        return shard, scale
    # the indices of this rank's rows
    rows = np.arange(prod(x.shape[:-1])).reshape(x.shape[:-1])[parameter.part].reshape(-1)
    if len(scale) == prod(x.shape[:-1]):
        return shard, scale[rows]
    first = rows[0] // group
    last = rows[-1] // group
    if rows[0] % group and first != last:
        return dequantise(x, scale, group)[parameter.part].reshape(parameter.shape), None
    return shard, scale[first : last + 1]


def _scales_fit(levels: Array, scale: Array, group: int) -> bool:
    """Return whether the scales are finite and their shape fits the levels."""
    rows = levels.reshape(-1, levels.shape[-1])
    fits = levels.dtype in LARGEST and scale.ndim == 2 and np.isfinite(scale).all()
    return bool(fits) and all(
        c in (1, n, -(-n // (group or n))) for n, c in zip(rows.shape, scale.shape, strict=True)
    )


def multiplying(levels: Array, scales: Array, inputs: Array) -> Multiply:
    """Return a function that rounds its input rows to uint8 and multiplies them by an int8 matrix,
    (k, n).
    """
    k, n = levels.shape
    packed = ops.pack_levels_into(np.empty(ops.packed_levels(k, n), np.uint8), levels)
    scale = float(inputs[0])
    zero = int(inputs[1])

    def multiply(x: Array, bias: Array | None) -> Array:
        return ops.level_product_into(
            buffer((len(x), n), x), np.ascontiguousarray(x), packed, scales, scale, zero, bias
        )

    return multiply


def multiplying_int4(levels: Array, scales: Array, group: int) -> Multiply:
    """Return a function that multiplies rows by an int4 matrix, (k, n), whose scales are (groups of
    inputs, n).
    """
    k, n = levels.shape
    packed = memory.empty(ops.packed_int4(k, n, group), np.uint8)
    ops.pack_int4_into(packed, levels.astype(np.int8), scales, group)

    def multiply(x: Array, bias: Array | None) -> Array:
        return ops.int4_product_into(
            buffer((len(x), n), x), np.ascontiguousarray(x), packed, group, bias
        )

    return multiply
