"""The coordinates of a DataArray that trains as a plain array, by which others are checked."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from typing import Any

import numpy as np

from hpcai.common.xp import Array
from hpcai.data.encoding.channels import kind_of
from hpcai.data.fingerprint import digest_of
from hpcai.errors import DataError

FIELD = "labeled_cells"
"""The field of an encoding that has the result of `described`."""


def described(x: Any) -> dict[str, dict[str, Any]]:
    """Return by name the axis and the digests of the coordinates of a DataArray's samples."""
    xarray = sys.modules.get("xarray")
    if not (xarray and isinstance(x, xarray.DataArray)):
        return {}
    return {
        str(name): {
            "axis": x.dims.index(each.dims[0]),
            "in_order": _digest(each.values),
            "sorted": _digest(
                np.sort(each.values.astype(str) if each.dtype == object else each.values)
            ),
        }
        for name, each in x.coords.items()
        if each.ndim == 1 and each.dims[0] != x.dims[0] and each.dtype.kind not in "Mm"
    }


def _digest(values: Array) -> str:
    """Return a hash that does not depend on the width of the numbers or the texts."""
    if values.dtype.kind == "f":
        values = values.astype("f4")
    comparable = values.astype("f8") if values.dtype.kind in "iuf" else values
    return digest_of(ascii([*map(str, comparable.tolist())]).encode()).hex()


def require_cells(name: str, x: Any, encoding: Mapping[str, Any]) -> None:
    """Raise DataError if a DataArray has other stations than training's, or another order.

    A grid or a series may lie elsewhere.
    """
    known = encoding.get(FIELD, {})
    for label, own in described(x).items() if known else ():
        expected = known.get(label, own)
        dim = str(x[label].dims[0])
        is_movable = kind_of(dim, {dim: {"attributes": x[dim].attrs}}) not in (
            "",
            "level",
            "channel",
        )
        if own != expected and (own["sorted"] == expected["sorted"] or not is_movable):
            raise DataError(
                f"{name}: expected the {label} of training, in its order and on axis "
                f"{expected['axis']}, got others; select the same, or to go by position "
                "pass .values"
            )
