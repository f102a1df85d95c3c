"""Distillation (--teacher): load another model, and add its soft targets to the student's loss."""

from __future__ import annotations

from typing import Any

import numpy as np

from hpcai.checkpoint import adapters, boxes, finding, privacy, weights
from hpcai.checkpoint.assembly import Readers
from hpcai.checkpoint.contents import FlatLayout
from hpcai.checkpoint.described import StoredModel
from hpcai.checkpoint.format import CheckpointReader
from hpcai.checkpoint.pretrained.config import full_box
from hpcai.checkpoint.redistribute import Redistribution
from hpcai.comm import Communicator, WorkGroup
from hpcai.common import arena
from hpcai.common.xp import Array, to_library
from hpcai.data import migration
from hpcai.data.dataset import Dataset
from hpcai.data.encoding.spec import DataSpec
from hpcai.data.language import text
from hpcai.errors import CheckpointError, UsageError
from hpcai.nn import models, table, teacher
from hpcai.nn.models import Model
from hpcai.train.checkpoints import source_model
from hpcai.train.settings import TrainingSettings
from hpcai.train.setup import data

LOSSES = ("softmax_cross_entropy", "token_cross_entropy")
"""The losses of models that output a logit for each class."""

READING = "reading the teacher"


def require(settings: TrainingSettings, dataset: Dataset, student: Model) -> None:
    """Raise CheckpointError or UsageError if the teacher cannot teach this model on this data.

    Reads no parameters.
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
    meta = migration.complete_manifest(checkpoint.meta, checkpoint.path)
    weights.require_unquantized(subject, meta, "a teacher")
    if meta["inputs"]["own_model"]:
        raise CheckpointError(
            f"{subject} has a model of your own; a teacher is one that --model names: "
            f"{', '.join(table.MODELS)}"
        )
    unknown = source_model.require_data(subject, meta, DataSpec.of(dataset))
    if settings.origins.readable_resumed_meta():
        return
    if unknown:  # a student cannot correct a teacher that gets its columns or classes mixed up
        raise CheckpointError(
            f"{unknown[0]}. In another order it would teach wrong answers. Give the data "
            "in the teacher's form: with its names, or as arrays if it has none"
        )
    if dataset.context:
        text.require_one_vocabulary(
            [finding.find_file(checkpoint.path, text.FILE), data.tokenizer(settings)]
        )


def with_teacher(
    student: Model, settings: TrainingSettings, comm: Communicator, xp: Any
) -> tuple[Model, dict[str, str]]:
    """Return the model with the teacher in its loss, and a record of the teacher's checkpoint.

    Collective.

    Each rank reads a portion of the teacher, and holds all of it.
    Raises: CheckpointError, on all ranks alike.
    """
    source = source_model.open_together(str(settings.teacher), comm)

    def describe() -> tuple[StoredModel, dict[str, str]]:
        """Return the teacher's description and its checkpoint's record."""
        meta = migration.complete_manifest(source.meta, source.path)
        identity = adapters.merged_identity(source) if source.base else meta["identity"]
        return StoredModel.parse(identity, meta["inputs"]), privacy.parent("distil", source)

    described, parent = WorkGroup(comm).on_root(describe, READING)
    model = described.build()
    flat = to_library(_read(source, model, settings.compute_dtype, comm), xp)
    params = models.per_layer(model, flat)

    def logits(x: Array) -> Array:
        return models.forward(model, params, models.caches(model), x, for_backward=False)

    loss = teacher.distillation_loss(
        student.loss, logits, settings.temperature, settings.teacher_weight
    )
    return student._replace(loss=loss._replace(teacher=flat)), parent


def _read(source: CheckpointReader, model: Model, dtype: np.dtype, comm: Communicator) -> Array:
    """Return the teacher's parameters in the flat layout of its model. Collective."""
    shapes = adapters.merged_model(source).shapes
    parts = tuple(
        boxes.part(name, shapes[name], full_box(shapes[name]), start)
        for name, _, start, _ in model.layout.slots
    )
    layout = FlatLayout(model.layout.size, parts)
    flat = np.zeros(layout.size, dtype)

    def read_on_first(ranks: int) -> None:
        readers = Readers(comm.rank, ranks)
        blocks = adapters.merged_blocks(source, layout, readers, source.dtypes["params"])
        redistribution = Redistribution(comm, comm, READING)
        redistribution.to_owners(blocks if comm.rank < ranks else (), layout, [(0, flat)])

    try:
        read_on_first(comm.size)
    except CheckpointError:  # the teacher may lie on a disk that only rank 0 sees
        read_on_first(1)
    return flat


def flat_parameters(model: Model, arrays: dict[str, Array], dtype: np.dtype) -> Array:
    """Return the arrays, by their names, in the flat layout of the model."""
    flat = np.zeros(model.layout.size, dtype)
    for name, view in arena.views(flat, model.layout).items():
        # The model gives some parameters extra dims, along which tensor parallelism splits.
        view[...] = arrays[name].reshape(view.shape)
    return flat
