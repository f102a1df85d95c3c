"""Post-training quantization of weights and activations to int8, or of weights to int4.

Activations are calibrated with histograms over some training samples. Each rank counts different
samples, and the summed histograms do not depend on the number of ranks.
"""

from __future__ import annotations

import numpy as np

from hpcai.core.text import counted
from hpcai.core.xp import Array
from hpcai.errors import NonFiniteError
from hpcai.inference.model import Restored
from hpcai.nn import models, quantised
from hpcai.nn.layers import Layer
from hpcai.nn.quantised import scale_and_zero
from hpcai.shrink.importance import with_input_hook
from hpcai.shrink.shrunken import ShrinkContext, Shrunken, restored, samples

SAMPLES, BYTES = 512, 16384
"""The number of calibration samples; for text, the number of bytes."""

CUT = 1e-4
"""The fraction of values that "percentile" clips at each end."""

CLIP_FRACTIONS = np.arange(100, 19, -1) / 100
"""The fractions of the full range among which "mse" chooses."""


def quantized(model: Shrunken, form: str, setting: ShrinkContext) -> Shrunken:
    """Return the model quantized to int8, or with int4 weights (see nn.quantised). Collective.

    A model that was trained with --quantize keeps the scales of its training, unless the options
    override them.
    """
    network = restored(model, setting)
    trained = model.described.trained_quantized
    _, group = quantised.form_and_group(trained if trained.startswith(form) else form)
    group = (setting.options["group"] or group) if form == "int4" else 0
    as_trained = quantised.form_and_group(trained) == (form, group)
    forms = quantised.forms(network.model, form, group)
    matrices = quantised.matrices(network.model)
    arrays = dict(model.arrays)
    if form == "int8":
        inputs, description = _inputs(network, matrices, model, setting)
    else:
        inputs = {}
        description = f"a scale for {group} inputs{', as trained' * as_trained}"
    for name, spec in forms.items():
        rows = model.arrays[name].reshape(models.parameters(network.model)[name].shape)
        levels, arrays[f"{name}.scale"] = quantised.rounded(rows, *spec, narrows=not as_trained)
        arrays[name] = levels.reshape(model.arrays[name].shape)
    arrays |= {f"{name}.inputs": rounding for name, rounding in inputs.items()}
    identity = (
        model.identity | {"quantized": form, "dtype": "f32"} | ({"group": group} if group else {})
    )
    note = f"{form} in {counted(len(matrices), 'matrix', 'matrices')}, {description}"
    return model._replace(arrays=arrays, identity=identity, notes=(note,))


def _inputs(
    network: Restored, matrices: dict[str, Layer], model: Shrunken, setting: ShrinkContext
) -> tuple[dict[str, Array], str]:
    """Return [scale, zero] for the input of each matrix by name, and a note on their origin.

    Collective.
    Raises: UsageError.
    """
    method = setting.options["calibration"]
    if model.ranges and not method:
        roundings = {
            name: scale_and_zero(-below, above) for name, (below, above) in model.ranges.items()
        }
        return {
            name: np.array(rounding, np.float32) for name, rounding in roundings.items()
        }, "inputs as trained"
    return _calibrated(network, matrices, method or "mse", setting), f"inputs by {method or 'mse'}"


def _calibrated(
    model: Restored, matrices: dict[str, Layer], method: str, setting: ShrinkContext
) -> dict[str, Array]:
    """Return [scale, zero] for the input of each matrix by name, from training samples. Collective.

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
    for x, target in samples(model, setting, max(1, BYTES // context) if context else SAMPLES):
        hooked.predictor.forward([(x, target)])
    return {
        name: _rounding(name, setting.comm.allreduce(counts), method)
        for name, counts in histograms.items()
    }


def _rounding(name: str, counts: Array, method: str) -> Array:
    """Return [scale, zero] for a histogram of values by their top 16 bits."""
    values = (np.arange(1 << 16, dtype=np.uint32) << 16).view(np.float32)[counts > 0]
    counts = counts[counts > 0]
    if not len(values) or not np.isfinite(values).all():
        raise NonFiniteError(
            f"{name} multiplies NaN or infinity on samples of --data, so it is not quantized"
        )
    order = np.argsort(values)
    values = values[order].astype(np.float64)
    counts = counts[order]
    low, high = values[0], values[-1] * (1 + 2**-7)  # the first bits are rounded towards 0
    if method == "percentile":
        upto = counts.cumsum() / counts.sum()
        low = values[np.searchsorted(upto, CUT)]
        high = values[np.searchsorted(upto, 1 - CUT)]
    if method == "mse":
        errors = [
            counts
            @ (values - _round_trip(values, *scale_and_zero(low * fraction, high * fraction))) ** 2
            for fraction in CLIP_FRACTIONS
        ]
        low, high = (bound * CLIP_FRACTIONS[np.argmin(errors)] for bound in (low, high))
    return np.array(scale_and_zero(low, high), np.float32)


def _round_trip(values: Array, scale: float, zero: float) -> Array:
    return (np.clip(np.rint(values / scale) + zero, 0, 255) - zero) * scale
