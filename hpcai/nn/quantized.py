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
from hpcai.common.integers import ceil_div
from hpcai.common.xp import Array, int4, namespace
from hpcai.errors import CheckpointError, UsageError
from hpcai.nn import memory, models
from hpcai.nn.layers import Layer, Multiply, Parameter, Params, buffer
from hpcai.nn.models import Model
from hpcai.ops.packed import GROUPS, MAX_INT8_TERMS

MAX_LEVEL = {np.dtype(np.int8): 127, int4: 7}
"""The largest level of a weight. Levels are symmetric around 0."""

MAX_INPUT_LEVEL = 255
"""The largest level of a matrix's input, which is rounded to uint8."""

CLIP_FRACTIONS = (np.arange(20, 10, -1) / 20).astype(np.float32)
"""Candidate clipping thresholds, as fractions of a group's largest weight.

The smallest squared error wins.
"""


GROUP = 64
"""The default number of int4 weights that share a scale."""


class Form(NamedTuple):
    """How a 2-D parameter is quantized.

    Attributes:
        dtype: of its levels.
        axis: the dim along which elements share a scale.
        group: how many elements share a scale; 0 for all.
    """

    dtype: np.dtype
    axis: int
    group: int = 0


def matrices(model: Model) -> dict[str, Layer]:
    """Return the layers that multiply their input by a matrix, by the matrix's name.

    Raises: UsageError if the model has no matrix, or a matrix has too many inputs.
    """
    by_name = {layer.slot_name(layer.matrix): layer for layer in model.layers if layer.matrix}
    if not by_name:
        raise UsageError(
            f"the model {model.name} has no matrix to quantize; expected linear layers or "
            "convolutions"
        )
    for name, layer in by_name.items():
        inputs = layer.parameters[layer.matrix].shape[1 if layer.transposed else 0]
        if inputs > MAX_INT8_TERMS:
            raise UsageError(
                f"{name} has {inputs:,} inputs, whose sum could overflow int32; expected "
                f"{MAX_INT8_TERMS:,} at most"
            )
    return by_name


def form_and_group(name: str) -> tuple[str, int]:
    """Parse training's --quantize into the format and the inputs that share a scale (0: all).

    >>> form_and_group("int4:32"), form_and_group("int8")
    (('int4', 32), ('int8', 0))
    """
    form, _, group = name.partition(":")
    if form != "int4":
        return form, 0
    return form, int(group or GROUP)


def forms(model: Model, form: str, group: int) -> dict[str, Form]:
    """Return how each parameter is quantized, by name.

    Args:
        form: "int8" or "int4", for matrices. The rows of embeddings are always int8.
        group: see `form_and_group`.
    Raises: UsageError, as `matrices`.
    """
    row_wise_forms = {
        name: Form(np.dtype(np.int8), 1)
        for name, parameter in models.parameters(model).items()
        if len(parameter.full_shape or parameter.shape) == 2
    }
    dtype = int4 if form == "int4" else np.dtype(np.int8)
    return row_wise_forms | {
        name: Form(dtype, int(layer.transposed), group) for name, layer in matrices(model).items()
    }


def quantize(
    weight: Array, dtype: np.dtype, axis: int, group: int = 0, search_clip: bool = True
) -> tuple[Array, Array]:
    """Return the levels and scales of a 2-D weight.

    Args:
        axis: the dim of a matrix's inputs.
        group: how many inputs share a scale; 0 for all.
        search_clip: search for the clipping threshold with the least error (see CLIP_FRACTIONS).
    """
    x = np.asarray(weight, np.float32)
    if axis != 0:
        x = x.T
    inputs, outputs = x.shape
    group = group or max(1, inputs)
    max_level = np.float32(MAX_LEVEL[dtype])
    padding = np.zeros((-inputs % group, outputs), np.float32)
    x = np.concatenate([x, padding]).reshape(-1, group, outputs)
    absmax = np.abs(x).max(1, keepdims=True)
    best_scale = np.ones_like(absmax)
    best_error = np.full_like(absmax, np.inf)
    fractions = CLIP_FRACTIONS if search_clip else CLIP_FRACTIONS[:1]
    for fraction in fractions:
        scale = scale_of(absmax * fraction, max_level)
        error = ((x - _levels(x, scale, max_level) * scale) ** 2).sum(1, keepdims=True)
        best_scale = np.where(error < best_error, scale, best_scale)
        best_error = np.minimum(error, best_error)
    levels = _levels(x, best_scale, max_level).reshape(-1, outputs)[:inputs]
    levels = levels.astype(np.int8).astype(dtype)
    scales = best_scale[:, 0]
    if axis == 0:
        return levels, scales
    return np.ascontiguousarray(levels.T), np.ascontiguousarray(scales.T)


def scale_of(absmax: Array, max_level: np.floating) -> Array:
    """Return the scales that map `absmax` to `max_level`; 1 where that is 0 or underflows."""
    scale = absmax / max_level
    return namespace(absmax).where(scale > 0, scale, np.float32(1))


def scale_and_zero(low: float, high: float) -> tuple[float, float]:
    """Return the scale and zero point of uint8 levels for a range.

    The range is widened to include 0, so that 0 is exact.
    """
    low = min(low, 0.0)
    high = max(high, 0.0)
    scale = float(np.float32((high - low) / MAX_INPUT_LEVEL)) or 1.0
    return scale, float(np.rint(-low / scale))


def _levels(x: Array, scale: Array, max_level: np.floating) -> Array:
    return np.clip(np.rint(x / scale), -max_level, max_level)


def dequantize(levels: Array, scale: Array, group: int = 0) -> Array:
    """Return the dequantized weight in f32, in the levels' shape."""
    rows = levels.reshape(-1, levels.shape[-1])
    for axis, (size, count) in enumerate(zip(rows.shape, scale.shape, strict=True)):
        if count != size:
            repeats = size if count == 1 else group
            scale = np.repeat(scale, repeats, axis).take(range(size), axis)
    return (rows.astype(np.float32) * scale).reshape(levels.shape)


def dequantize_all(arrays: Mapping[str, Array], group: int = 0) -> dict[str, Array]:
    """Return all parameters by name, dequantized to f32, without their scales."""
    quantized = {name for name in arrays if f"{name}.scale" in arrays}
    scale_names = {f"{name}.{key}" for name in quantized for key in ("scale", "inputs")}
    return {
        name: dequantize(x, arrays[f"{name}.scale"], group) if name in quantized else x
        for name, x in arrays.items()
        if name not in scale_names
    }


def per_layer(
    model: Model, full_model: Model, arrays: Mapping[str, Array], group: int = 0
) -> list[Params]:
    """Return each layer's parameters by their names in the layer, ready for forward.

    Quantized matrices are functions.

    Args:
        model: the full model, or this rank's part of it.
        arrays: of the full model.
    Raises: CheckpointError if the arrays do not fit the model.
    """
    stored_names = [name for name, *_ in models.pieces(model, full_model)]
    names = dict(zip(models.parameters(model), stored_names, strict=True))
    return [
        {
            key: _load_parameter(layer, key, names[layer.slot_name(key)], arrays, group)
            for key in layer.parameters
        }
        for layer in model.layers
    ]


def _load_parameter(
    layer: Layer, key: str, name: str, arrays: Mapping[str, Array], group: int
) -> Any:
    """Return a layer's parameter from the stored arrays: an array, or a Multiply function."""
    x, scale, inputs = (arrays.get(entry) for entry in (name, f"{name}.scale", f"{name}.inputs"))
    parameter = layer.parameters[key]
    if x is None or not _fits(parameter, x, scale, group):
        raise CheckpointError(f"the checkpoint has no parameter {name} as its model has it")
    x, scale = _local_shard(parameter, x, scale, group)
    if scale is None:
        return x
    levels, scales = (x.T, scale.T) if layer.transposed else (x, scale)
    if key == layer.matrix:
        if inputs is not None:
            return int8_matmul(levels, scales.reshape(-1), inputs)
        if x.dtype == int4 and group in GROUPS:
            k, n = levels.shape
            if scales.shape == (ceil_div(k, group), n):
                return int4_matmul(levels, scales, group)
    return dequantize(x, scale, group)


def _fits(parameter: Parameter, x: Array, scale: Array | None, group: int) -> bool:
    """Return whether a stored array, with its scales if it is quantized, can be this parameter."""
    if x.shape != (parameter.full_shape or parameter.shape):
        return False
    if scale is None:
        return x.dtype.kind == "f"
    rows = x.reshape(-1, x.shape[-1])
    if x.dtype not in MAX_LEVEL or scale.ndim != 2 or not np.isfinite(scale).all():
        return False
    return all(
        count in (1, size, ceil_div(size, group or size))
        for size, count in zip(rows.shape, scale.shape, strict=True)
    )


def _local_shard(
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
    first_group = rows[0] // group
    last_group = rows[-1] // group
    if rows[0] % group and first_group != last_group:
        return dequantize(x, scale, group)[parameter.part].reshape(parameter.shape), None
    return shard, scale[first_group : last_group + 1]


def int8_matmul(levels: Array, scales: Array, inputs: Array) -> Multiply:
    """Return a function that quantizes rows to uint8 and multiplies them by an int8 matrix (k, n).

    inputs: the scale and the zero point of the rows.
    """
    k, n = levels.shape
    packed = ops.pack_int8_into(np.empty(ops.packed_int8(k, n), np.uint8), levels)
    scale = float(inputs[0])
    zero_point = int(inputs[1])

    def multiply(x: Array, bias: Array | None) -> Array:
        return ops.int8_matmul_into(
            buffer((len(x), n), x), np.ascontiguousarray(x), packed, scales, scale, zero_point, bias
        )

    return multiply


def int4_matmul(levels: Array, scales: Array, group: int) -> Multiply:
    """Return a function that multiplies rows by an int4 matrix (k, n) with scales (groups, n)."""
    k, n = levels.shape
    packed = memory.empty(ops.packed_int4(k, n, group), np.uint8)
    ops.pack_int4_into(packed, levels.astype(np.int8), scales, group)

    def multiply(x: Array, bias: Array | None) -> Array:
        return ops.int4_matmul_into(
            buffer((len(x), n), x), np.ascontiguousarray(x), packed, group, bias
        )

    return multiply
