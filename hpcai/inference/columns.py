"""Converts the named arrays of a request into the rows of numbers that `scores` takes."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any

import numpy as np

from hpcai.core.xp import Array
from hpcai.data.arrays import require_scale
from hpcai.data.spec import DataSpec, match_columns
from hpcai.data.table.names import source_name
from hpcai.errors import DataError
from hpcai.inference.row_engine import tensor_metadata

InputReader = Callable[[Mapping[str, Array]], Array]


def input_reader(encoding: Mapping[str, Any]) -> tuple[InputReader, list[dict[str, Any]]]:
    """Return the function that reads a request's arrays, and the metadata of these arrays.

    A table has one array for each column; other data has one array, `input`, with whole rows. If
    its columns have names, an array for each may replace it.
    """
    if columns := encoding.get("columns"):
        kinds = {
            source_name(column): "FP64"
            if column["kind"] == "number" and "date" not in column
            else "BYTES"
            for column in columns
        }
        return partial(_read_columns, encoding, [*kinds]), [
            tensor_metadata(name, kind, -1) for name, kind in kinds.items()
        ]
    spec = DataSpec.parse(encoding)
    return partial(_read_rows, spec), [tensor_metadata("input", "FP32", -1, *spec.shape)]


def unseen_categories(
    encoding: Mapping[str, Any], inputs: Mapping[str, Array]
) -> dict[str, list[str]]:
    """Return, for each categorical column, the values that the training data did not have."""
    if not encoding.get("columns"):
        return {}
    from hpcai.data.table import apply  # here, since it imports Arrow

    return apply.request_rows(
        encoding, _by_name(DataSpec.parse(encoding).inputs, inputs), only_unseen=True
    )[1]


def _read_rows(spec: DataSpec, inputs: Mapping[str, Array]) -> Array:
    """Return the rows.

    Raises: DataError unless they are finite numbers of the model's shape, scaled as in training.
    """
    shape = spec.shape
    if [*inputs] == ["input"]:
        x = inputs["input"]
    elif table := spec.table_encoding():
        x = _read_columns(table, spec.inputs, inputs)
    else:
        raise DataError(
            f"expected one input, called input, got {', '.join(inputs)[:200] or 'none'}"
        )
    if x.dtype == object or x.ndim != len(shape) + 1 or x.shape[1:] != shape or not len(x):
        expected, actual = (" x ".join(map(str, dims)) for dims in (("rows", *shape), x.shape))
        raise DataError(
            f"input: expected numbers, {expected}; got "
            f"{'texts' if x.dtype == object else 'numbers'}, {actual}"
        )
    require_scale("input", _require_finite("input", x), spec.scale, spec.encoding)
    return x


def _read_columns(
    encoding: Mapping[str, Any], names: Sequence[str], inputs: Mapping[str, Array]
) -> Array:
    """Return the rows, with categories one-hot encoded; an unseen category is all zeros.

    Cells are read as those of a file are, so a number may also come as a text.
    Raises: DataError, which names the column.
    """
    from hpcai.data.table import apply

    return apply.request_rows(encoding, _by_name(names, inputs))[0]


def _by_name(names: Sequence[str], inputs: Mapping[str, Array]) -> dict[str, Array]:
    """Return a request's arrays by the model's names.

    Raises: DataError for other columns, or ones of different lengths.
    """
    matched = match_columns(names, [*inputs], "the request")
    if unknown := set(inputs) - set(matched):
        raise DataError(f"there is no column {min(unknown)[:80]!r} in the model's data")
    rows = inputs[matched[0]].size
    if wrong := [name for name in matched if inputs[name].size != rows or not rows]:
        raise DataError(
            f"column {wrong[0]!r}: expected at least one value, and as many as {matched[0]!r} has"
        )
    return {name: inputs[given] for name, given in zip(names, matched, strict=True)}


def _require_finite(name: str, x: Array) -> Array:
    if not np.isfinite(x).all():
        raise DataError(f"{name} has nan or infinity; expected finite numbers")
    return x
