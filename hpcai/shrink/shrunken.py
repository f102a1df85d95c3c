"""A model on its way to a smaller one, and what the methods that make it so may use."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from hpcai.comm.communicator import Communicator
from hpcai.core.xp import Array
from hpcai.errors import DataError, NonFiniteError, UsageError
from hpcai.inference.model import Restored, restore
from hpcai.inference.rows import RowSelection, open_data
from hpcai.parallel import mesh as meshes

SAMPLES, TOKENS = 1024, 1 << 16
"""On how many samples units are judged, and layers learn to do without them; for text, samples with about so many tokens."""


class Shrunken(NamedTuple):
    """A model between two methods.

    arrays, identity, inputs, encoding: see checkpoint.weights.Weights. path: a checkpoint that has it in the same state. said:
    lines about the last method. parents: models besides the first from which something was learned. ranges: how far the input of
    each matrix reaches below 0 and above, by its name, as found in training with --quantize int8; else empty.
    """

    arrays: dict[str, Array]
    identity: dict[str, Any]
    inputs: dict[str, Any]
    encoding: dict[str, Any] | None
    path: str
    said: tuple[str, ...] = ()
    parents: tuple[dict[str, str], ...] = ()
    ranges: Mapping[str, tuple[float, float]] = {}


class Setting(NamedTuple):
    """What a method may use.

    comm: all ranks; data: as --data of training takes it, empty if there is none; folder: of data files; options: the values of
    all methods' options by name. place: a folder for files that do not last, which may not exist yet.
    """

    comm: Communicator
    data: str
    folder: str | None
    options: Mapping[str, Any]
    place: Path


def require_finite(arrays: Mapping[str, Array], path: str) -> None:
    """Raise NonFiniteError for a model with NaN or infinity."""
    for name, array in arrays.items():
        if not np.isfinite(array).all():
            raise NonFiniteError(f"{path} has NaN or infinity in {name}, so it is not made smaller; take an earlier checkpoint")


def restored(model: Shrunken, setting: Setting) -> Restored:
    """Return the model, ready to compute, whole on each rank."""
    return restore(model.path, meshes.mesh(setting.comm, meshes.sizes("", setting.comm.size)))


def amounts(model: Restored) -> tuple[int, int]:
    """Return how many samples tell what units do, and how many of them are computed together."""
    context = model.encoding["context"]
    return (max(1, TOKENS // context), max(1, 2048 // context)) if context else (SAMPLES, 64)


def samples(model: Restored, setting: Setting, most: int, together: int = 64) -> Iterator[tuple[Array, Array | None]]:
    """Yield this rank's share of up to `most` samples that training learned from: pairs (x, target) as the model takes them.

    All ranks together yield the first samples of the data, in parts of `together` that do not depend on the number of ranks.
    Raises: UsageError without data; DataError, also if nothing is left for training.
    """
    if not setting.data:
        raise UsageError("this method measures the model on samples; give --data, as in training")
    found = setting.comm.on_all(lambda: open_data(setting.data, model, RowSelection("train", True, setting.folder)))
    number, left = 0, most
    for read in found.parts():
        part = read()
        for begin in range(0, min(part.rows, left), together):
            if number % setting.comm.size == setting.comm.rank:
                x, target = part.take(np.arange(begin, min(begin + together, part.rows, left)))
                yield (x.astype(model.dtype, copy=False) if x.dtype.kind == "f" else x), target
            number += 1
        left -= part.rows
        if left <= 0:
            return
    if left == most:
        raise DataError(f"{setting.data} has no training rows, from which this method learns; give the data of the training")


Shrink = Callable[[Shrunken, Any, Setting], Shrunken]
"""shrink(model, value, setting) returns the smaller model, the same on all ranks. Collective."""
