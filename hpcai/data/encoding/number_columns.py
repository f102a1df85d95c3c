"""Turns the arrays that a program gives into the inputs of a model that was trained on files."""

from __future__ import annotations

import warnings
from collections.abc import Mapping
from typing import Any

import numpy as np

from hpcai.core.text import name_list
from hpcai.data.encoding.channels import channels_in
from hpcai.data.encoding.preprocessing import scale_of
from hpcai.data.encoding.spec import DataSpec, column_positions, match_columns
from hpcai.data.in_memory.arrays import as_array, as_frame, is_frame
from hpcai.errors import DataError


def with_all_inputs(x: Any, encoding: Mapping[str, Any]) -> Any:
    """Return named arrays as one, in the model's order. Warn if that order may be a surprise."""
    if encoding.get("number_columns"):
        return _from_numbers(x, encoding["number_columns"], encoding)
    fields = encoding.get("input_arrays", ())
    if fields and isinstance(x, Mapping):  # as a Dataset of xarray is
        names = match_columns(fields, [*x], "x")
        parts = [as_array("x", name, x[name], impute=encoding.get("impute")) for name in names]
        if channels := channels_in(encoding):
            return channels.stack(parts)
        if len({part.shape for part in parts}) > 1:
            raise DataError(f"x: expected one shape in {name_list(names)}, got several")
        return np.stack(parts, -1) if parts[1:] else parts[0]
    # The files of arrays, unlike tables, have no order of their own.
    names = DataSpec.parse(encoding).inputs if encoding.get("files", {}).get("sorted") else []
    names = fields or names
    if names[1:] and not is_frame(as_frame(x)):
        warnings.warn(
            f"the last dim of x is taken for {name_list(names)}, in this order; a dict of arrays "
            "is matched by name",
            stacklevel=4,
        )
    return x


def _from_numbers(x: Any, names: list[str], encoding: Mapping[str, Any]) -> Any:
    """Return an array of the files' columns of numbers, the inputs of version 0.1, as the model's.

    The model's other inputs count as unknown, with a warning. Any other `x` is returned as it is.
    """
    has_names = is_frame(as_frame(x))
    if has_names and [*map(str, getattr(x, "columns", ()))] != names:
        return x
    numbers = as_array("data", "x", x)
    if numbers.shape[1:] != (len(names),):
        return x
    spec = DataSpec.parse(encoding)
    if not has_names and len(names) == len(spec.scales or spec.inputs):
        message = f"x is taken for {name_list(spec.inputs)}, not for {name_list(names)}"
        warnings.warn(f"{message}; a DataFrame is matched by name", stacklevel=5)
        return x
    positions = dict(zip(spec.inputs, column_positions(spec.inputs, names), strict=True))
    given = {name: numbers[:, position] for name, position in positions.items() if position >= 0}
    if absent := [name for name in spec.inputs if name not in given]:
        warnings.warn(
            f"x lacks the model's columns {name_list(absent)}, so predictions may be worse; give "
            f"a DataFrame with them, or train with --ignore-columns {','.join(absent)}",
            stacklevel=5,
        )
    if "columns" in encoding:
        from hpcai.data.table.apply import feature_encoder  # here, since it imports Arrow

        encode = feature_encoder({**encoding, "impute": "mean"})
        features, _ = encode(given | dict.fromkeys(absent, np.full(len(numbers), None)))
        return features
    mean, _, exponent = scale_of(spec.columns)
    rows = np.tile(np.ldexp(mean, exponent), (len(numbers), 1))
    for i, name in enumerate(spec.inputs):
        if name in given:
            rows[:, i] = given[name]
    return rows
