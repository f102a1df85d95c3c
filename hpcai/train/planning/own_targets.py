"""Whether a user's own model gets its targets standardized.

It does, unless it is built to predict in their units, as `x + net(x)` or `mean + net(x)` is. That
is asked of the model with all parameters at 0, so that its random start cannot decide. Parameters
that a user has set or trained count only if they already come near each target.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from typing import Any, NamedTuple

import numpy as np

from hpcai.comm import Communicator
from hpcai.common import log
from hpcai.common.log import advisory
from hpcai.common.xp import Array, to_library
from hpcai.data.dataset import Dataset
from hpcai.data.encoding.channels import channels_in, outputs_in
from hpcai.data.encoding.preprocessing import UNSCALED, array_scale, label_columns
from hpcai.data.encoding.spec import DataSpec, scale_fields
from hpcai.nn import models
from hpcai.nn.external_model import is_external
from hpcai.nn.models import Model
from hpcai.parallel.predictor import Predictor
from hpcai.train.builders import device, parts
from hpcai.train.settings import TrainingSettings
from hpcai.train.setup.activations import evaluation_batch

SAMPLES = 8

MAX_PARAMETERS = 1 << 24
"""A larger model of hpcai's layers is not asked, since no rank may have to hold all of it."""

BUILT_IN_RATIO = 0.8
"""Outputs follow the targets if their loss is below this fraction of that on the negatives."""

TRAINED_RATIO = 0.1
"""The same for a model with its initial parameters, which may follow them by chance."""

DEVIATIONS = 5
"""Outputs are near the targets within this many of their standard deviations."""


class _Trial(NamedTuple):
    """How an untrained model's outputs compare with some targets. Less is better.

    Attributes:
        ratio: the loss, divided by that on the negative targets.
        miss: the loss, divided by that on targets that are moved by DEVIATIONS. For squared errors
            it is 0.5 if the outputs are that far off.
    """

    ratio: float = np.nan
    miss: float = np.nan


def _is_scaled(spec: DataSpec) -> bool:
    scales = spec.label.get("scales") or map(scale_fields, label_columns(spec.label))
    return any(scale != UNSCALED for scale in scales)


def _trials(model: Model, flat: Array, dataset: Dataset) -> tuple[_Trial, _Trial]:
    """Return the trials of some parameters on the raw and on the standardized targets."""
    spec = DataSpec.of(dataset)
    count = min(SAMPLES, dataset.train_samples, evaluation_batch(dataset))
    x, scaled = dataset.source().gather(np.arange(count), flat.dtype.type)
    restore = array_scale(spec.label).restore
    predictor = Predictor.local(model, flat)
    xp = predictor.pipeline.xp

    def loss(target: Array) -> Any:
        y = target.reshape(scaled.shape).astype(scaled.dtype)
        total, _ = predictor.forward([(to_library(x.copy(), xp), to_library(y, xp))])
        return np.float64(float(total))

    def trial(convert: Callable[[Array], Array]) -> _Trial:
        z = scaled.reshape(count, *spec.label["shape"])
        own = loss(convert(z))
        moved = (loss(convert(z + DEVIATIONS)) + loss(convert(z - DEVIATIONS))) / 2
        return _Trial(own / loss(-convert(z)), own / moved)

    with contextlib.suppress(Exception):  # later checks report the model's errors
        return trial(restore), trial(np.asarray)
    return _Trial(), _Trial()


def are_predicted_raw(settings: TrainingSettings, dataset: Dataset, comm: Communicator) -> bool:
    """Return whether a new model of the user predicts in the targets' units. Collective."""
    spec = DataSpec.of(dataset)
    is_open = settings.own_model and not (settings.target_scale or settings.private)
    if not (is_open and spec.label.get("kind") == "array" and _is_scaled(spec)):
        return False
    origins = settings.origins
    if comm.on_root(
        lambda: bool(origins.readable_resumed_meta() or origins.readable_parent_meta())
    ):
        return False
    is_raw = is_doubtful = False
    # All ranks ask, since the model may call collectives. Later checks report its errors.
    with contextlib.suppress(Exception), np.errstate(all="ignore"):
        model = parts.build_model(settings, dataset)
        if is_external(model) or model.layout.size <= MAX_PARAMETERS:
            dtype = np.float64 if settings.dtype == "f64" else np.float32
            xp = device.library_of("cuda" if settings.device == "cuda" else "cpu")
            flat = to_library(models.initialize(model, settings.seed, dtype), xp)
            raw, scaled = _trials(model, flat, dataset)
            is_trained = raw.ratio < min(TRAINED_RATIO, scaled.ratio) and raw.miss < 0.5
            is_doubtful = raw.ratio < min(BUILT_IN_RATIO, scaled.ratio)
            flat[...] = 0
            raw, scaled = _trials(model, flat, dataset)
            follows = raw.ratio < min(BUILT_IN_RATIO, scaled.ratio)
            is_raw = is_trained or (follows and raw.miss < max(0.5, scaled.miss))
    if is_doubtful and not is_raw and comm.rank == 0:
        log.warn(
            "your model gets standardized targets, but its first outputs suggest that it predicts "
            "in the targets' original units. If you built it that way, as with x + net(x), pass "
            "--target-scale none, or it will learn poorly. If not, no action is needed."
        )
    return bool(comm.broadcast_object(is_raw))


@advisory(str)
def note(settings: TrainingSettings, dataset: Dataset) -> str:
    """Say how targets are scaled, if the user may choose or has tried to; else return ""."""
    spec = DataSpec.of(dataset)
    is_scaled = not spec.classes and _is_scaled(spec)
    state = "standardized" if is_scaled else "not scaled"
    if settings.target_scale and is_scaled != (settings.target_scale == "standard"):
        reason = _why_ignored(settings, dataset)
        return f"--target-scale {settings.target_scale} is ignored and y is {state}: {reason}"
    is_array = spec.label.get("kind") == "array" and dataset.outputs > 1
    advice = (
        "Predictions are in the original units, so no action is needed. To choose the scaling, "
        "pass --target-scale standard or none"
    )
    return f"the targets y are {state} for training. {advice}" if is_array else ""


def _why_ignored(settings: TrainingSettings, dataset: Dataset) -> str:
    """Say why --target-scale has no effect in this run, and what to do."""
    spec = DataSpec.of(dataset)
    if spec.classes or dataset.context:
        return "the option is only for regression. You can remove it."
    origins = settings.origins
    if origins.readable_resumed_meta() or origins.readable_parent_meta():
        return (
            "the run keeps the scaling of its checkpoint. No action is needed. To change the "
            "scaling, train a new model, without --resume, --weights or --teacher."
        )
    if settings.target_scale == "none":
        return (
            "in this data format, a single target column is always standardized. Predictions are "
            "still in the original units. To train on unscaled targets, store the data as HDF5."
        )
    return (
        "hpcai cannot scale this kind of target. If the values are far from 1 in size, scale them "
        "yourself before training."
    )


@advisory(list)
def order_warning(settings: TrainingSettings, dataset: Dataset) -> list[str]:
    """Return a warning if a user's model gets inputs and targets with dims in different orders."""
    spec = DataSpec.of(dataset)
    inputs, targets = channels_in(spec.encoding), outputs_in(spec.label)
    if not (settings.own_model and inputs and targets):
        return []
    if inputs.dims == targets.dims or {*inputs.dims} != {*targets.dims}:
        return []
    return [
        f"your model gets the dims as stored: x along {inputs.dims}, y along {targets.dims}. The "
        "orders differ, so the loss may compare the wrong cells. Transpose the output in your "
        "model, or store x and y in the same order."
    ]
