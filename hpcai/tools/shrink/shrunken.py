"""What shrinking methods share: their result, their context, and samples."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from hpcai.checkpoint.weights import Weights
from hpcai.comm import Communicator
from hpcai.common.xp import Array
from hpcai.errors import DataError, NonFiniteError, UsageError
from hpcai.parallel import mesh as meshes
from hpcai.tools.inference.model import Restored, restore
from hpcai.tools.inference.rows import RowSelection, open_on_all

SAMPLES = 1024
"""The number of samples on which units are ranked and layers are refitted."""

TOKENS = 1 << 16
"""For text, the approximate number of tokens instead."""


class Shrunken(NamedTuple):
    """A method's result, and lines about it."""

    model: Weights
    notes: tuple[str, ...] = ()


class ShrinkContext(NamedTuple):
    """The context of a method.

    Attributes:
        comm: all ranks.
        data: as training's --data; empty if there is no data.
        folder: of data files.
        encoding: of a table's text; None for that of training.
        options: the values of all methods' options by name.
        scratch: a folder for temporary files, which may not exist yet.
    """

    comm: Communicator
    data: str
    folder: str | None
    encoding: str | None
    options: Mapping[str, Any]
    scratch: Path


def require_finite(arrays: Mapping[str, Array], path: str) -> None:
    """Raise NonFiniteError for a model with NaN or infinity."""
    for name, array in arrays.items():
        if not np.isfinite(array).all():
            raise NonFiniteError(
                f"{path} has NaN or infinity in {name}, so it is not made smaller; take an "
                "earlier checkpoint"
            )


def restore_model(model: Weights, ctx: ShrinkContext) -> Restored:
    """Return the model ready to compute, with all of it on each rank."""
    return restore(model.path, meshes.mesh(ctx.comm, meshes.sizes("", ctx.comm.size)))


def sample_counts(model: Restored) -> tuple[int, int]:
    """Return the number of samples on which units are measured, and their batch size."""
    context = model.inputs.context
    if not context:
        return SAMPLES, 64
    return max(1, TOKENS // context), max(1, 2048 // context)


def samples(
    model: Restored, ctx: ShrinkContext, limit: int, batch_size: int = 64
) -> Iterator[tuple[Array, Array | None]]:
    """Yield this rank's batches (x, target) of the first `limit` training samples.

    The batches do not depend on the number of ranks.
    Raises: UsageError without data; DataError, also if there are no training rows.
    """
    if not ctx.data:
        raise UsageError("this method measures the model on samples; give --data, as in training")
    selection = RowSelection("train", labeled=True, folder=ctx.folder, encoding=ctx.encoding or "")
    source = open_on_all(ctx.comm, ctx.data, model, selection)
    batch_number = 0
    samples_left = limit
    for read in source.parts():
        part = read()
        rows = min(part.rows, samples_left)
        for begin in range(0, rows, batch_size):
            if batch_number % ctx.comm.size == ctx.comm.rank:
                x, target = part.take(np.arange(begin, min(begin + batch_size, rows)))
                if x.dtype.kind == "f":
                    x = x.astype(model.dtype, copy=False)
                yield x, target
            batch_number += 1
        samples_left -= part.rows
        if samples_left <= 0:
            return
    if samples_left == limit:
        raise DataError(
            f"{ctx.data} has no training rows, from which this method learns; give the data "
            "of the training"
        )


Shrink = Callable[[Weights, Any, ShrinkContext], Shrunken]
"""shrink(model, value, ctx) returns the smaller model, the same on all ranks. Collective.

`model.path` is a checkpoint with the same model, and `model.parents` begin with this command.
"""
