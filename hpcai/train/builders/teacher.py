"""Distillation (--teacher): load another model, and add its soft targets to the student's loss."""

from __future__ import annotations

from typing import Any

import numpy as np

from hpcai.checkpoint import finding, privacy, weights
from hpcai.checkpoint.described import StoredModel
from hpcai.comm import Communicator
from hpcai.core import arena, log
from hpcai.core.xp import Array, to_library
from hpcai.data.dataset import Dataset
from hpcai.data.encoding import old_checkpoints
from hpcai.data.encoding.spec import DataSpec
from hpcai.errors import CheckpointError, UsageError
from hpcai.nn import models, table, teacher
from hpcai.nn.models import Model
from hpcai.train.checkpoints import source_model
from hpcai.train.settings import TrainingSettings

LOSSES = ("softmax_cross_entropy", "token_cross_entropy")
"""The losses of models that output a logit for each class."""


def require(settings: TrainingSettings, dataset: Dataset, student: Model) -> None:
    """Raise CheckpointError or UsageError if the teacher cannot teach this model on this data.

    Reads no parameters. In a resumed run a mismatch of the data is only a warning,
    since the version that began the run may have accepted it.
    """
    place = str(settings.teacher)
    subject = f"--teacher {place}"
    is_weighted = settings.class_weights or student.loss.is_weighted
    if not dataset.classes or dataset.features or student.loss.name not in LOSSES or is_weighted:
        raise UsageError(
            f"{subject}: a teacher is for models with a score for each class and the usual loss, "
            "without --class-weights"
        )
    checkpoint = finding.newest(place)
    meta = old_checkpoints.complete_manifest(checkpoint.meta, checkpoint.path)
    weights.require_unquantized(subject, meta, "a teacher")
    if meta["inputs"]["own_model"]:
        raise CheckpointError(
            f"{subject} has a model of your own; a teacher is one that --model names: "
            f"{', '.join(table.MODELS)}"
        )
    try:
        source_model.require_data(subject, meta, DataSpec.of(dataset))
    except CheckpointError as error:
        if not settings.origins.readable_resumed_meta():
            raise
        log.warn(str(error))


def with_teacher(
    student: Model, settings: TrainingSettings, comm: Communicator, xp: Any
) -> tuple[Model, dict[str, str]]:
    """Return the model with the teacher in its loss, and a record of the teacher's checkpoint.

    Collective.

    Rank 0 reads the teacher, and each rank holds all of it.
    Raises: CheckpointError, on all ranks alike.
    """
    path = str(settings.teacher)
    dtype = settings.compute_dtype
    read_on_root: list[Array] = []  # filled in place, since on_root would pickle a result

    def read() -> tuple[StoredModel, dict[str, str]]:
        """Read the teacher's parameters; return its description and its checkpoint's record."""
        checkpoint = weights.read(path, old_checkpoints.complete_manifest)
        read_on_root.append(flat_parameters(checkpoint.described.build(), checkpoint.arrays, dtype))
        return checkpoint.described, privacy.parent("distil", finding.newest(checkpoint.path))

    described, parent = comm.on_root(read)
    model = described.build()
    flat = read_on_root.pop() if comm.rank == 0 else np.empty(model.layout.size, dtype)
    flat = to_library(comm.broadcast(flat), xp)
    params = models.per_layer(model, flat)

    def logits(x: Array) -> Array:
        return models.forward(model, params, models.caches(model), x)

    loss = teacher.distillation_loss(
        student.loss, logits, settings.temperature, settings.teacher_weight
    )
    return student._replace(loss=loss._replace(teacher=flat)), parent


def flat_parameters(model: Model, arrays: dict[str, Array], dtype: np.dtype) -> Array:
    """Return the arrays, by their names, in the flat layout of the model."""
    flat = np.zeros(model.layout.size, dtype)
    for name, view in arena.views(flat, model.layout).items():
        # The model gives some parameters extra dims, along which tensor parallelism splits.
        view[...] = arrays[name].reshape(view.shape)
    return flat
