"""Converts the named arrays of a request into the rows of numbers that `scores` takes."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any

import numpy as np

from hpcai.common.xp import Array
from hpcai.data.encoding.preprocessing import array_scale
from hpcai.data.encoding.spec import DataSpec, match_columns
from hpcai.data.in_memory.arrays import require_scale
from hpcai.data.table.names import source_name
from hpcai.errors import DataError
from hpcai.tools.inference.row_engine import tensor_metadata

InputReader = Callable[[Mapping[str, Array]], Array]


def input_reader(encoding: Mapping[str, Any]) -> tuple[InputReader, list[dict[str, Any]]]:
    """Return the function that reads a request's arrays, and the metadata of these arrays.

    A table has one array for each column; other data has one array, `input`, with entire rows. If
    its columns have names, an array for each may replace it.
    """
    columns = encoding.get("columns")
    if columns:
        datatypes = {}
        for column in columns:
            is_number = column["kind"] == "number" and "date" not in column
            datatypes[source_name(column)] = "FP64" if is_number else "BYTES"
        metadata = [tensor_metadata(name, datatype, -1) for name, datatype in datatypes.items()]
        return partial(_read_columns, encoding, [*datatypes]), metadata
    spec = DataSpec.parse(encoding)
    datatype = "FP64" if input_dtype(encoding) is np.float64 else "FP32"
    return partial(_read_rows, spec), [tensor_metadata("input", datatype, -1, *spec.shape)]


def input_dtype(encoding: Mapping[str, Any]) -> Any:
    """Return the dtype of the input `input`: f64 if f32 would lose its differences."""
    if "scale_shape" in encoding:
        scale = array_scale(encoding)
        with np.errstate(all="ignore"):
            steps = np.spacing((np.abs(scale.restore(0)) + 10 * scale.unit).astype(np.float32))
        if not (steps < scale.unit / 100).all(where=scale.unit > 0):
            return np.float64
    return np.float32 if encoding.get("scale", 1) == 1 else np.uint8


def unseen_categories(
    encoding: Mapping[str, Any], inputs: Mapping[str, Array]
) -> dict[str, list[str]]:
    """Return, for each categorical column, the values that the training data did not have."""
    if not encoding.get("columns"):
        return {}
    from hpcai.data.table import apply  # here, since it imports Arrow

    columns = _by_name(DataSpec.parse(encoding).inputs, inputs)
    _, unseen = apply.request_rows(encoding, columns, only_unseen=True)
    return unseen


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
        names = ", ".join(inputs)[:200] or "none"
        raise DataError(f"expected one input, called input, got {names}")
    if x.dtype == object or x.ndim != len(shape) + 1 or x.shape[1:] != shape or not len(x):
        expected = " x ".join(map(str, ("rows", *shape)))
        actual = " x ".join(map(str, x.shape))
        kind = "texts" if x.dtype == object else "numbers"
        raise DataError(f"input: expected numbers, {expected}; got {kind}, {actual}")
    if np.isinf(x).any() or ("impute" not in spec.encoding and np.isnan(x).any()):
        raise DataError("input has nan or infinity; expected finite numbers")
    require_scale("input", x, spec.scale, spec.encoding)
    return x


def _read_columns(
    encoding: Mapping[str, Any], names: Sequence[str], inputs: Mapping[str, Array]
) -> Array:
    """Return the rows, with categories one-hot encoded; an unseen category is all zeros.

    Cells are read as those of a file are, so a number may also come as a text.
    Raises: DataError, which names the column.
    """
    from hpcai.data.table import apply

    rows, _ = apply.request_rows(encoding, _by_name(names, inputs))
    return rows


def _by_name(names: Sequence[str], inputs: Mapping[str, Array]) -> dict[str, Array]:
    """Return a request's arrays by the model's names.

    Raises: DataError for other columns, or ones of different lengths.
    """
    request_names = match_columns(names, [*inputs], "the request")
    unknown = set(inputs) - set(request_names)
    if unknown:
        raise DataError(f"there is no column {min(unknown)[:80]!r} in the model's data")
    row_count = inputs[request_names[0]].size
    for name in request_names:
        if not row_count or inputs[name].size != row_count:
            raise DataError(
                f"column {name!r}: expected at least one value, and as many as "
                f"{request_names[0]!r} has"
            )
    return {
        name: inputs[request_name] for name, request_name in zip(names, request_names, strict=True)
    }
