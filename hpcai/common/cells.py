"""Arrays with a value for each cell of a field, within an encoding that is otherwise JSON."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from typing import Any

import numpy as np
import xxhash

from hpcai.common.xp import Array

PREFIX = "array "
"""Begins the text of such an array."""


class CellArray(str):
    """A text that stands for an array, and is equal for equal values. JSON keeps only the text."""

    source: Array | Callable[[], Array]
    """The flat values, or the function that reads them."""

    @classmethod
    def of(cls, values: Array) -> CellArray:
        """Return the text for values of f32 or int8."""
        flat = np.ascontiguousarray(values).reshape(-1)
        text = cls(PREFIX + xxhash.xxh3_128_hexdigest(flat.data))
        text.source = flat
        return text

    @property
    def values(self) -> Array:
        """The flat array. Raises: CheckpointError if it cannot be read."""
        if callable(self.source):
            self.source = self.source()
        return self.source


def places(encoding: Mapping[str, Any] | None) -> Iterator[tuple[str, Any, str]]:
    """Yield for each such array its name in a checkpoint, the dict that holds it, and its key."""
    inputs = encoding or {}
    label = inputs.get("label") or {}
    for name, fields, key in (
        ("cells.input_means", inputs, "cell_means"),
        ("cells.target_means", label, "cell_means"),
        ("cells.mask", label, "mask"),
    ):
        if key in fields:
            yield name, fields, key


def arrays(encoding: Mapping[str, Any] | None) -> dict[str, Array]:
    """Return an encoding's arrays by their names in a checkpoint. Raises: CheckpointError.

    Afterwards the encoding no longer needs the checkpoint that it came from.
    """
    return {name: fields[key].values for name, fields, key in places(encoding)}
