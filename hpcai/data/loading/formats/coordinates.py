"""The coordinates that a file declares for its arrays."""

from __future__ import annotations

import contextlib
import re
from typing import Any

import numpy as np

from hpcai.data.encoding.channels import GRID_KINDS, NORTHWARD, kinds_of
from hpcai.data.loading.columns import MissingValues
from hpcai.data.loading.formats.array_files import FileVariable, attribute_text


def coordinate_paths(variables: dict[str, FileVariable]) -> set[str]:
    """Return the arrays that the file declares as coordinates, or as their bounds."""
    names: set[str] = set()
    for variable in variables.values():
        names.update(variable.dimensions or ())
        for key in ("coordinates", "bounds", "climatology", "grid_mapping"):
            names.update(attribute_text(variable.attributes.get(key, "")).split())
    return {path for path in variables if path.rpartition("/")[2] in names}


def read_coordinates(variables: dict[str, FileVariable], paths: set[str]) -> dict[str, Any]:
    """Return the coordinates of dims, and the scalar ones, as the run's "axes" have them."""
    coordinates = {}
    for path in sorted(paths, key=lambda path: (len(path), path)):  # time before reference_time
        variable = variables[path]
        name = path.rpartition("/")[2]
        with contextlib.suppress(MissingValues):
            is_clock = variable.array.ndim == 1 and " since " in str(variable.description)
            if is_clock and variable.dims[0] not in variables:  # as WRF's XTIME is for Time
                (name,) = variable.dims
            if variable.dims in ([], [name]):
                values = np.array(variable.read(...))
                if values.size and values.dtype.kind in "iufU" and (values == values).all():
                    coordinates[name] = {
                        "values": values.tolist(),
                        "attributes": variable.description,
                    }
            elif variable.array.ndim == 2 and (axis := _map_axis(name, variable.dims)) is not None:
                means = variable.read(...).mean(1 - axis, float)
                if len(np.unique(means[np.isfinite(means)])) == len(means):
                    derived = {"values": means.tolist(), "attributes": {}, "is_derived": True}
                    coordinates.setdefault(variable.dims[axis], derived)
    return coordinates


def _map_axis(name: str, dims: list[str]) -> int | None:
    """Return the axis along which a curvilinear grid's latitude or longitude tells a flip."""
    kind = re.search("lat|lon", name.lower())
    if not kind or {*kinds_of(dims, {}).values()} - {*GRID_KINDS}:
        return None
    northward = bool(NORTHWARD.match(dims[1].lower()))
    return int(northward == (kind[0] == "lat"))
