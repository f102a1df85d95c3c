"""Weights and activations of a trained model become levels of 8 or 4 bits.

Activations are watched while the model computes some samples that it was trained on. Ranks watch different samples; the sum of
what they counted does not depend on how many ranks there are.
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
from hpcai.shrink.importance import watched
from hpcai.shrink.shrunken import Setting, Shrunken, restored, samples

SAMPLES, BYTES = 512, 16384
"""How many samples are watched; of a text, how many bytes."""

CUT = 1e-4
"""The fraction of values above, and of those below, that "percentile" leaves out."""

NARROWED = np.arange(100, 19, -1) / 100
"""The fractions of the range of all values among which "mse" chooses."""


def quantized(model: Shrunken, form: str, setting: Setting) -> Shrunken:
    """Return the model with levels of 8 bits, or with weights of 4 (see nn.quantised). Collective.

    A model that was trained with --quantize keeps the scales of its training, unless the options ask for others.
    """
    ready, trained = restored(model, setting), model.identity.get("quantize") or ""
    _, group = quantised.form_and_group(trained if trained.startswith(form) else form)
    group = (setting.options["group"] or group) if form == "int4" else 0
    as_trained = quantised.form_and_group(trained) == (form, group)
    forms, matrices, arrays = quantised.forms(ready.model, form, group), quantised.matrices(ready.model), dict(model.arrays)
    if form == "int8":
        inputs, how = _inputs(ready, matrices, model, setting)
    else:
        inputs, how = {}, f"a scale for {group} inputs{', as trained' * as_trained}"
    for name, one in forms.items():
        rows = model.arrays[name].reshape(models.parameters(ready.model)[name].shape)
        levels, arrays[f"{name}.scale"] = quantised.rounded(rows, *one, narrows=not as_trained)
        arrays[name] = levels.reshape(model.arrays[name].shape)
    arrays |= {f"{name}.inputs": one for name, one in inputs.items()}
    identity = model.identity | {"quantized": form, "dtype": "f32"} | ({"group": group} if group else {})
    said = f"{form} in {counted(len(matrices), 'matrix', 'matrices')}, {how}"
    return model._replace(arrays=arrays, identity=identity, said=(said,))


def _inputs(ready: Restored, matrices: dict[str, Layer], model: Shrunken, setting: Setting) -> tuple[dict[str, Array], str]:
    """Return [scale, zero] for the input of each matrix by name, and where they are from. Collective. Raises: UsageError."""
    by = setting.options["calibration"]
    if model.ranges and not by:
        found = {name: scale_and_zero(-below, above) for name, (below, above) in model.ranges.items()}
        return {name: np.array(one, np.float32) for name, one in found.items()}, "inputs as trained"
    return _calibrated(ready, matrices, by or "mse", setting), f"inputs by {by or 'mse'}"


def _calibrated(model: Restored, matrices: dict[str, Layer], by: str, setting: Setting) -> dict[str, Array]:
    """Return [scale, zero] for the input of each matrix by name, from training samples. Collective. Raises: UsageError."""
    names = {layer.name: name for name, layer in matrices.items()}
    found = {name: np.zeros(1 << 16, np.int64) for name in matrices}

    def seen(layer: str, x: Array) -> None:
        """Count values by the first 16 of their 32 bits: to 1 part in 128."""
        bits = np.ascontiguousarray(x, np.float32).reshape(-1).view(np.uint32) >> 16
        found[names[layer]] += np.bincount(bits, minlength=1 << 16)

    showing = watched(model, names, seen)
    context = model.encoding["context"]
    for x, target in samples(model, setting, max(1, BYTES // context) if context else SAMPLES):
        showing.predictor.forward([(x, target)])
    every = setting.comm.allgather_object([*found.values()])
    counts = (np.sum(some, axis=0) for some in zip(*every, strict=True))
    return {name: _rounding(name, one, by) for name, one in zip(found, counts, strict=True)}


def _rounding(name: str, counts: Array, by: str) -> Array:
    """Return [scale, zero] for values that were counted by their first bits."""
    values = (np.arange(1 << 16, dtype=np.uint32) << 16).view(np.float32)[counts > 0]
    counts = counts[counts > 0]
    if not len(values) or not np.isfinite(values).all():
        raise NonFiniteError(f"{name} multiplies NaN or infinity on samples of --data, so it is not quantised")
    order = np.argsort(values)
    values, counts = values[order].astype(np.float64), counts[order]
    low, high = values[0], values[-1] * (1 + 2**-7)  # the first bits are rounded towards 0
    if by == "percentile":
        upto = counts.cumsum() / counts.sum()
        low, high = values[np.searchsorted(upto, CUT)], values[np.searchsorted(upto, 1 - CUT)]
    if by == "mse":
        errors = [counts @ (values - _real(values, *scale_and_zero(low * one, high * one))) ** 2 for one in NARROWED]
        low, high = (bound * NARROWED[np.argmin(errors)] for bound in (low, high))
    return np.array(scale_and_zero(low, high), np.float32)


def _real(values: Array, scale: float, zero: float) -> Array:
    return (np.clip(np.rint(values / scale) + zero, 0, 255) - zero) * scale
