"""Matches cells as cells.py does, for a run with the rule CELLS_BY_DIM (see axis_rules.py).

A file has one coordinate for each name of a dim, and dims are paired by parts of their names.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import Mapping
from typing import Any

import numpy as np

from hpcai.common.xp import Array
from hpcai.data.encoding.channels import kind_of
from hpcai.data.loading.columns import MissingValues
from hpcai.data.loading.formats.array_files import FileVariable
from hpcai.data.loading.formats.array_layout import NamedArray
from hpcai.data.loading.formats.cells import note_mismatch


def derived(
    variables: dict[str, FileVariable], paths: set[str], axes: Mapping[str, Any]
) -> dict[str, Any]:
    """Return by dim the mean latitudes and longitudes of a curvilinear grid, if the run has one."""
    coordinates: dict[str, Any] = {}
    if not any("is_derived" in known for known in axes["coordinates"].values()):
        return coordinates
    for path in sorted(paths, key=lambda path: (len(path), path)):
        variable = variables[path]
        kind = re.search("lat|lon", path.rpartition("/")[2].lower())
        if not kind or variable.array.ndim != 2 or not variable.dims[1:]:
            continue
        if variable.array.dtype.kind not in "iuf" or path.endswith(("_bnds", "_bounds")):
            continue
        is_northward = bool(re.match("n?[yj]|eta|south|[rn]?lat", variable.dims[1].lower()))
        axis = int(is_northward == (kind[0] == "lat"))
        with contextlib.suppress(MissingValues):
            means = variable.read(...).mean(1 - axis, float)
            if len(np.unique(means[np.isfinite(means)])) == len(means):
                own = {"values": means.tolist(), "attributes": {}, "is_derived": True}
                coordinates.setdefault(variable.dims[axis], own)
    return coordinates


def paired_dims(known: list[str], array: NamedArray, axes: Mapping[str, Any]) -> dict[str, str]:
    """Return the array's dim for each known one if all begin alike; else none."""
    ours, theirs = (
        sorted((dim.lower()[:3], dim) for dim in names) for names in (known, array.dims)
    )
    if [start for start, _ in ours] != [start for start, _ in theirs]:
        return {}
    return {dim: own for (_, dim), (_, own) in zip(ours, theirs, strict=True)}


def matched(
    array: NamedArray, axis: int, dim: str, axes: dict[str, Any], warnings: dict[str, str]
) -> tuple[Any, dict[str, Any]]:
    """As `cells.matched`."""
    own = array.coordinates.get(array.dims[axis])
    if not own:
        return slice(None), {dim: axes["coordinates"][dim]} if dim in axes["coordinates"] else {}
    known = axes["coordinates"].setdefault(dim, own)
    if own["values"] == known["values"]:
        return slice(None), {dim: known}
    cells = _matching_cells(own["values"], known["values"], is_periodic="lon" in dim.lower())
    if cells is not None:
        return cells, {dim: known}
    if len(own["values"]) == len(known["values"]) and kind_of(dim, array.coordinates) != "time":
        problem = f"{array.file.path}: expected the {dim} of training's first file, got others"
        note_mismatch([dim], problem, axes, warnings)
    rises = {values[0] < values[-1] for values in (own["values"], known["values"])}
    flip = slice(None, None, -1 if len(rises) > 1 else 1)
    return flip, {dim: own | {"values": own["values"][flip]}}


def _matching_cells(values: Any, expected: Any, is_periodic: bool) -> Array | None:
    """Return where each expected value lies in a coordinate; None unless both have the same."""
    if len(values) != len(expected):
        return None
    both = np.array([values, expected])
    are_numbers = both.dtype.kind != "U"
    if are_numbers and is_periodic and np.ptp(expected) < 360:
        both %= 360
    cells = both[0].argsort()[both[1].argsort().argsort()]
    if are_numbers:
        are_equal = np.abs(both[0, cells] - both[1]) <= 0.01 * np.ptp(expected) / len(cells)
    else:
        are_equal = both[0, cells] == both[1]
    return cells if are_equal.all() else None
