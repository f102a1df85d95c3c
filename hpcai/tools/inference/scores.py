"""Scores and predictions of a restored model for samples in the form of the data set."""

from __future__ import annotations

import numpy as np

from hpcai.common.xp import Array
from hpcai.data.encoding.array_scales import Scaler
from hpcai.data.encoding.preprocessing import decode_labels, num_outputs, scale_of
from hpcai.errors import UsageError
from hpcai.tools.inference.model import Restored


def scores(restored: Restored, x: Array) -> Array:
    """Return the last layer's output, (n, outputs), on all ranks of a replica.

    Collective among them.

    x: (n, ...) numbers in the form of the data set: of `shape`, before any scaling. For a table
    these are the columns of numbers as they are, then 0 or 1 for each value of each column of
    categories.
    """
    rows = _preprocess(restored, np.asarray(x))
    batches = list(restored.predictor.scores(rows))
    comm = restored.mesh.pp
    outputs = num_outputs(restored.encoding)
    if batches:
        y = np.concatenate(batches)
    else:  # only the last stage has the scores
        y = np.zeros((len(rows) * (restored.encoding["context"] or 1), outputs), restored.dtype)
    return y if comm.size == 1 else comm.broadcast(np.ascontiguousarray(y), comm.size - 1)


def class_names(restored: Restored) -> list[str] | None:
    """Return the names of the classes in the order of the scores; None for regression."""
    classes = restored.encoding["classes"]
    if not classes:
        return None
    label = restored.encoding.get("label") or {}
    names = [str(value) for value in label.get("values", [])]
    return names + [str(i) for i in range(len(names), classes)]


def predictions(restored: Restored, y: Array) -> Array:
    """Return each row's label as in the data set, or its regression target in the data's unit."""
    return decode_labels(y, restored.encoding["classes"], restored.encoding.get("label"))


def _preprocess(restored: Restored, x: Array) -> Array:
    """Return samples as the model takes them.

    Raises: UsageError for another shape, or values that are not finite.
    """
    encoding = restored.encoding
    shape = tuple(encoding["shape"])
    columns = encoding.get("columns")
    if encoding["context"] or encoding["features"]:
        return np.ascontiguousarray(x, np.int64)
    if x.dtype.kind not in "buif" or x.shape[1:] != shape:
        expected = ", ".join(map(str, ("n", *shape)))
        raise UsageError(
            f"samples have shape {x.shape} and dtype {x.dtype}; expected numbers, ({expected})"
        )
    if np.isinf(x).any() or ("impute" not in encoding and np.isnan(x).any()):
        raise UsageError("samples have nan or infinity; expected finite numbers, as in training")
    if columns:
        numbers = [column for column in columns if column["kind"] == "number"]
        x = np.array(x, np.float64)
        x[:, : len(numbers)] = scale_of(numbers).apply(x[:, : len(numbers)])
    scaled = Scaler(encoding).inputs("x", x) * encoding["scale"] + encoding["shift"]
    return scaled.astype(restored.dtype)
