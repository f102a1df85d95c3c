"""Post-training quantization of weights and activations to int8, or of weights to int4.

Activations are calibrated with histograms over some training samples. Each rank counts different
samples, and the summed histograms do not depend on the number of ranks.
"""

from __future__ import annotations

import numpy as np

from hpcai.checkpoint.weights import Weights
from hpcai.common.text import counted
from hpcai.common.xp import Array
from hpcai.errors import NonFiniteError
from hpcai.nn import models, quantized
from hpcai.nn.layers import Layer
from hpcai.nn.quantized import scale_and_zero
from hpcai.tools.inference.model import Restored
from hpcai.tools.shrink.importance import with_input_hook
from hpcai.tools.shrink.shrunken import ShrinkContext, Shrunken, restore_model, samples

CALIBRATION_SAMPLES = 512

CALIBRATION_TOKENS = 16384
"""For text, the number of calibration tokens instead."""

PERCENTILE_TAIL = 1e-4
"""The fraction of values that "percentile" clips at each end."""

CLIP_FRACTIONS = np.arange(100, 19, -1) / 100
"""The fractions of the full range among which "mse" chooses."""


def quantize(model: Weights, form: str, ctx: ShrinkContext) -> Shrunken:
    """Return the model quantized to int8, or with int4 weights (see nn.quantized). Collective.

    A model that was trained with --quantize keeps the scales of its training, unless the options
    override them.
    """
    network = restore_model(model, ctx)
    trained_form = model.described.trained_quantized
    _, default_group = quantized.form_and_group(
        trained_form if trained_form.startswith(form) else form
    )
    group = (ctx.options["group"] or default_group) if form == "int4" else 0
    as_trained = quantized.form_and_group(trained_form) == (form, group)
    forms = quantized.forms(network.model, form, group)
    matrices = quantized.matrices(network.model)

    input_params: dict[str, Array] = {}
    if form == "int8":
        input_params, description = _input_params(network, matrices, model, ctx)
    else:
        description = f"a scale for {group} inputs"
        if as_trained:
            description += ", as trained"

    arrays = dict(model.arrays)
    for name, spec in forms.items():
        rows = model.arrays[name].reshape(models.parameters(network.model)[name].shape)
        levels, scale = quantized.quantize(rows, *spec, search_clip=not as_trained)
        arrays[name] = levels.reshape(model.arrays[name].shape)
        arrays[f"{name}.scale"] = scale
    arrays |= {f"{name}.inputs": params for name, params in input_params.items()}

    identity = model.identity | {"quantized": form, "dtype": "f32"}
    if group:
        identity["group"] = group
    note = f"{form} in {counted(len(matrices), 'matrix', 'matrices')}, {description}"
    return Shrunken(model._replace(arrays=arrays, identity=identity), (note,))


def _input_params(
    network: Restored, matrices: dict[str, Layer], model: Weights, ctx: ShrinkContext
) -> tuple[dict[str, Array], str]:
    """Return [scale, zero point] for the input of each matrix by name, and a note on their origin.

    Collective.
    Raises: UsageError.
    """
    method = ctx.options["calibration"]
    if model.ranges and not method:
        params = {
            name: np.array(scale_and_zero(-below, above), np.float32)
            for name, (below, above) in model.ranges.items()
        }
        return params, "inputs as trained"
    method = method or "mse"
    return _calibrate(network, matrices, method, ctx), f"inputs by {method}"


def _calibrate(
    model: Restored, matrices: dict[str, Layer], method: str, ctx: ShrinkContext
) -> dict[str, Array]:
    """Return [scale, zero point] for each matrix's input, from training samples. Collective.

    Raises: UsageError.
    """
    names = {layer.name: name for name, layer in matrices.items()}
    histograms = {name: np.zeros(1 << 16, np.int64) for name in matrices}

    def count(layer: str, x: Array) -> None:
        """Count values by the top 16 of their 32 bits, which resolves 1 part in 128."""
        bits = np.ascontiguousarray(x, np.float32).reshape(-1).view(np.uint32) >> 16
        histograms[names[layer]] += np.bincount(bits, minlength=1 << 16)

    hooked = with_input_hook(model, names, count)
    context = model.encoding["context"]
    limit = max(1, CALIBRATION_TOKENS // context) if context else CALIBRATION_SAMPLES
    for x, target in samples(model, ctx, limit):
        hooked.predictor.forward([(x, target)])  # the hook fills the histograms
    return {
        name: _params_from_histogram(name, ctx.comm.allreduce(counts, out=counts), method)
        for name, counts in histograms.items()
    }


def _params_from_histogram(name: str, counts: Array, method: str) -> Array:
    """Return [scale, zero point] for a histogram of values by their top 16 bits."""
    bin_values = (np.arange(1 << 16, dtype=np.uint32) << 16).view(np.float32)
    values = bin_values[counts > 0]
    counts = counts[counts > 0]
    if not len(values) or not np.isfinite(values).all():
        raise NonFiniteError(
            f"{name} multiplies NaN or infinity on samples of --data, so it is not quantized"
        )
    order = np.argsort(values)
    values = values[order].astype(np.float64)
    counts = counts[order]
    low = values[0]
    high = values[-1] * (1 + 2**-7)  # a bin's value is rounded towards 0
    if method == "percentile":
        cdf = counts.cumsum() / counts.sum()
        low = values[np.searchsorted(cdf, PERCENTILE_TAIL)]
        high = values[np.searchsorted(cdf, 1 - PERCENTILE_TAIL)]
    if method == "mse":
        errors = []
        for fraction in CLIP_FRACTIONS:
            scale, zero = scale_and_zero(low * fraction, high * fraction)
            errors.append(counts @ (values - _round_trip(values, scale, zero)) ** 2)
        best_fraction = CLIP_FRACTIONS[np.argmin(errors)]
        low *= best_fraction
        high *= best_fraction
    return np.array(scale_and_zero(low, high), np.float32)


def _round_trip(values: Array, scale: float, zero: float) -> Array:
    """Return the values after quantizing them to uint8 and back."""
    return (np.clip(np.rint(values / scale) + zero, 0, 255) - zero) * scale
