"""Whether a user's own model gets its targets standardized.

Version 0.3 gave it those of files as they are, and 0.4 scaled. Models for both must learn, so this
is an exception to the rule that no guess decides a result: the untrained model is asked.
"""

from __future__ import annotations

import contextlib
import functools

import numpy as np

from hpcai.comm import Communicator
from hpcai.core.xp import Array, to_library
from hpcai.data.dataset import Dataset
from hpcai.data.encoding.channels import channels_in, outputs_in
from hpcai.data.encoding.preprocessing import UNSCALED, array_scale, label_columns
from hpcai.data.encoding.spec import DataSpec, scale_fields
from hpcai.nn import models
from hpcai.nn.external import is_external
from hpcai.parallel.predictor import Predictor
from hpcai.train.builders import device, parts
from hpcai.train.settings import TrainingSettings
from hpcai.train.setup.activations import evaluation_batch

SAMPLES = 8

MAX_PARAMETERS = 1 << 24
"""A larger model of hpcai's layers is not asked, since no rank may have to hold all of it."""

LOSS_RATIO = 0.8
"""A model predicts targets if its loss is below this fraction of that on their negatives."""


def _is_scaled(spec: DataSpec) -> bool:
    scales = spec.label.get("scales") or map(scale_fields, label_columns(spec.label))
    return any(scale != UNSCALED for scale in scales)


def _loss(predictor: Predictor, x: Array, like: Array, target: Array) -> float:
    """Return the loss of samples with these targets, in the shape and dtype of `like`."""
    xp = predictor.pipeline.xp
    y = target.reshape(like.shape).astype(like.dtype)
    loss, _ = predictor.forward([(to_library(x.copy(), xp), to_library(y, xp))])
    return float(loss)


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
    is_raw = False
    # All ranks ask, since the model may call collectives. Later checks report its errors.
    with contextlib.suppress(Exception), np.errstate(all="ignore"):
        model = parts.build_model(settings, dataset)
        if is_external(model) or model.layout.size <= MAX_PARAMETERS:
            dtype = np.float64 if settings.dtype == "f64" else np.float32
            xp = device.library_of("cuda" if settings.device == "cuda" else "cpu")
            flat = to_library(models.initialize(model, settings.seed, dtype), xp)
            count = min(SAMPLES, dataset.train_samples, evaluation_batch(dataset))
            x, scaled = dataset.source().gather(np.arange(count), dtype)
            raw = array_scale(spec.label).restore(scaled.reshape(count, *spec.label["shape"]))
            loss = functools.partial(_loss, Predictor.local(model, flat), x, scaled)
            ratio = loss(raw) / loss(-raw)
            is_raw = ratio < LOSS_RATIO and ratio < loss(scaled) / loss(-scaled)
    return bool(comm.broadcast_object(is_raw))


def note(settings: TrainingSettings, dataset: Dataset) -> str:
    """Say how targets are scaled, if the user may choose or has tried to; else return ""."""
    spec = DataSpec.of(dataset)
    is_scaled = not spec.classes and _is_scaled(spec)
    state = "standardized" if is_scaled else "not scaled"
    if settings.target_scale and is_scaled != (settings.target_scale == "standard"):
        return (
            f"y is {state} although --target-scale is {settings.target_scale}: the option is for a "
            "new model's arrays of targets"
        )
    is_array = spec.label.get("kind") == "array" and dataset.outputs > 1
    return f"y: {state} (--target-scale)" if is_array else ""


def order_warning(settings: TrainingSettings, dataset: Dataset) -> list[str]:
    """Return a warning if a user's model gets inputs and targets with dims in different orders."""
    spec = DataSpec.of(dataset)
    inputs, targets = channels_in(spec.encoding), outputs_in(spec.label)
    if not (settings.own_model and inputs and targets):
        return []
    if inputs.dims == targets.dims or {*inputs.dims} != {*targets.dims}:
        return []
    return [f"your model gets the dims as stored: x along {inputs.dims}, y along {targets.dims}"]
