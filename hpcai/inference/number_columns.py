"""Lets a model of data files predict from their columns of numbers, the inputs of version 0.1."""

from __future__ import annotations

import warnings
from collections.abc import Mapping
from typing import Any

import numpy as np

from hpcai.core.text import name_list
from hpcai.data.arrays import as_array, as_frame, is_frame
from hpcai.data.preprocessing import scale_of
from hpcai.data.spec import DataSpec, column_positions


def with_all_inputs(x: Any, encoding: Mapping[str, Any]) -> Any:
    """Return an array of the files' columns of numbers as the array that the model takes.

    The model's other inputs count as unknown, with a warning. Any other `x` is returned as it is.
    """
    names = encoding.get("number_columns")
    if not names:
        return x
    has_names = is_frame(as_frame(x))
    if has_names and [*map(str, getattr(x, "columns", ()))] != names:
        return x
    numbers = as_array("data", "x", x)
    if numbers.shape[1:] != (len(names),):
        return x
    spec = DataSpec.parse(encoding)
    if not has_names and len(names) == len(spec.scales or spec.inputs):
        message = f"x is taken for {name_list(spec.inputs)}, not for {name_list(names)}"
        warnings.warn(f"{message}; a DataFrame is matched by name", stacklevel=4)
        return x
    positions = dict(zip(spec.inputs, column_positions(spec.inputs, names), strict=True))
    given = {name: numbers[:, position] for name, position in positions.items() if position >= 0}
    if absent := [name for name in spec.inputs if name not in given]:
        warnings.warn(
            f"x lacks the model's columns {name_list(absent)}, so predictions may be worse; give "
            f"a DataFrame with them, or train with --ignore-columns {','.join(absent)}",
            stacklevel=4,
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
