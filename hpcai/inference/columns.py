"""Converts the named arrays of a request into the rows of numbers that `scores` takes."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any

import numpy as np

from hpcai.core.xp import Array
from hpcai.data.arrays import require_scale
from hpcai.errors import DataError
from hpcai.inference.row_engine import tensor_metadata

InputReader = Callable[[Mapping[str, Array]], Array]


def input_reader(encoding: Mapping[str, Any]) -> tuple[InputReader, list[dict[str, Any]]]:
    """Return the function that reads a request's arrays, and the metadata of these arrays.

    A table has one array for each column; other data has one array, `input`, with whole rows.
    """
    columns = encoding.get("columns")
    if columns:
        kinds = {column["name"]: "FP64" if column["kind"] == "number" else "BYTES" for column in columns}
        return partial(_read_columns, columns, "impute" in encoding), [
            tensor_metadata(name, kind, -1) for name, kind in kinds.items()
        ]
    shape = tuple(encoding["shape"])
    return partial(_read_rows, shape, encoding), [tensor_metadata("input", "FP32", -1, *shape)]


def unseen_categories(encoding: Mapping[str, Any], inputs: Mapping[str, Array]) -> dict[str, list[str]]:
    """Return, for each categorical column, the values that the training data did not have."""
    columns = [column for column in encoding.get("columns") or () if column["kind"] != "number"]
    unseen = {column["name"]: sorted({*inputs[column["name"]].flat} - {*column["values"]}) for column in columns}
    return {name: texts for name, texts in unseen.items() if texts}


def _read_rows(shape: tuple[int, ...], encoding: Mapping[str, Any], inputs: Mapping[str, Array]) -> Array:
    """Return the array `input`. Raises: DataError unless it has finite numbers of this shape, scaled as in training."""
    if [*inputs] != ["input"]:
        raise DataError(f"expected one input, called input, got {', '.join(inputs)[:200] or 'none'}")
    x = inputs["input"]
    if x.dtype == object or x.ndim != len(shape) + 1 or x.shape[1:] != shape or not len(x):
        expected, actual = (" x ".join(map(str, dims)) for dims in (("rows", *shape), x.shape))
        raise DataError(f"input: expected numbers, {expected}; got {'texts' if x.dtype == object else 'numbers'}, {actual}")
    require_scale("input", _require_finite("input", x), encoding.get("scale", 1.0), encoding)
    return x


def _read_columns(columns: Sequence[Mapping[str, Any]], imputes: bool, inputs: Mapping[str, Array]) -> Array:
    """Return the rows, with categories one-hot encoded; an unseen category is all zeros.

    imputes: whether numbers may be NaN. Raises: DataError, which names the column.
    """
    names = [column["name"] for column in columns]
    if missing := [name for name in names if name not in inputs]:
        raise DataError(f"the column {missing[0]!r} is missing")
    if unknown := [name for name in inputs if name not in names]:
        raise DataError(f"there is no column {unknown[0][:80]!r} in the model's data")
    parts, rows = list[Array](), inputs[names[0]].size
    for column in columns:
        name, x = column["name"], inputs[column["name"]]
        texts = column["kind"] != "number"
        if (x.dtype == object) != texts or x.size != rows or not rows:
            raise DataError(f"column {name!r}: expected {'texts' if texts else 'numbers'}, as many as {names[0]!r} has")
        x = x.reshape(-1, 1)
        parts.append(x == np.array(column["values"], object) if texts else _require_finite(name, x, imputes))
    return np.concatenate(parts, 1, dtype=np.float64)


def _require_finite(name: str, x: Array, or_nan: bool = False) -> Array:
    if not (np.isfinite(x) | (or_nan & np.isnan(x))).all():
        raise DataError(f"{name} has nan or infinity; expected finite numbers")
    return x
