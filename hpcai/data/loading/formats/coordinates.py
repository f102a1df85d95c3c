"""The coordinates that a file declares for its arrays."""

from __future__ import annotations

import collections
import contextlib
import functools
import math
from collections.abc import Collection, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

from hpcai.common.xp import Array
from hpcai.data.encoding.channels import GRID_KINDS, kind_of
from hpcai.data.loading.columns import MissingValues
from hpcai.data.loading.formats import cells_by_dim
from hpcai.data.loading.formats.array_files import UNREADABLE, FileVariable, attribute_text
from hpcai.data.loading.formats.array_layout import FileCoordinate
from hpcai.data.loading.formats.axis_rules import CELLS_BY_DIM
from hpcai.data.loading.formats.times import in_seconds, since_epoch

MAX_AUXILIARY = 1 << 14
"""Of a longer auxiliary coordinate of cells, so many values are kept and compared."""

BYTES = "bytes"
"""The attribute "dtype" of texts that xarray reads as bytes."""


class SampleAxes(NamedTuple):
    """The coordinates of one array; see the attributes of NamedArray."""

    times: Any
    coordinates: dict[str, Any] = {}
    members: Mapping[str, Sequence[Any]] = {}
    own: Sequence[FileCoordinate] = ()


def coordinate_paths(variables: dict[str, FileVariable]) -> set[str]:
    """Return the arrays that the file declares as coordinates, or as their bounds."""
    names: set[str] = set()
    for variable in variables.values():
        names.update(variable.dimensions or ())
        for key in ("coordinates", "bounds", "climatology", "grid_mapping"):
            names.update(attribute_text(variable.attributes.get(key, "")).split())
    return {path for path in variables if _name(path) in names}


class FileCoordinates:
    """Finds the coordinates of each array of an open file, and reads each once.

    declared: as `coordinate_paths` returns them.
    """

    def __init__(self, variables: dict[str, FileVariable], declared: set[str], axes: Any):
        self.variables = variables
        self.declared = declared
        self.axes = axes
        self._by_dim = functools.cache(self._by_dim_among)
        self._along = functools.cache(self._along_among)
        self._read = functools.cache(
            lambda path, dims: read_coordinate(variables[path], path, dims)
        )

    def by_dim(self, path: str) -> dict[str, Any]:
        """Return the "values" and "attributes" of an array's dims and scalar coordinates."""
        return self._by_dim(self._paths(path, {}))

    def of_cells(self, path: str) -> list[FileCoordinate]:
        """Return the coordinates that lie along one of an array's dims other than the first."""
        dims = self.variables[path].dims
        paths = [
            other
            for other in self._paths(path, {})
            if _own_dims(self.variables[other]) in ([dim] for dim in dims[1:])
        ]
        return [*filter(None, (self._read(other, (dims[0],)) for other in paths))]

    def located_dims(self) -> set[str]:
        """Return the dims whose cells have two coordinates, such as a latitude and a longitude."""
        counts = collections.Counter(
            variable.dims[0]
            for path, variable in self.variables.items()
            if variable.array.ndim == 1 and _is_position(_name(path), variable)
        )
        return {dim for dim, count in counts.items() if count > 1}

    def along(self, path: str, samples: Mapping[str, int]) -> SampleAxes:
        """Return an array's coordinates, given the length of each dim of the samples."""
        paths = self._paths(path, samples)
        coordinates, times = self._along(paths, *[*samples.items()][-1])
        *members, dim = samples
        dims = {*self.variables[path].dims, *samples}
        read = (
            self._read(other, (*samples,))
            for other in paths
            if {*_own_dims(self.variables[other])} <= dims
            and not (_name(other) == dim and dim in coordinates)
        )
        own = [each for each in read if each]
        ids = {member: coordinates.get(member, {}).get("values") for member in members}
        for each in () if CELLS_BY_DIM in self.axes["rules"] else own:
            if each.name in ids and each.dims == [each.name]:
                ids[each.name] = in_seconds(each.values, each.attributes).tolist()
        numbered = {member: ids[member] or range(samples[member]) for member in members}
        return SampleAxes(times, coordinates, numbered, own)

    def _paths(self, path: str, samples: Mapping[str, int]) -> tuple[str, ...]:
        """Return an array's coordinates: of each name, that of its group or of the nearest above.

        One that lies elsewhere counts if the array names it, and no other fits.
        """
        variable = self.variables[path]
        lengths = dict(zip(variable.dims, variable.array.shape, strict=False)) | dict(samples)
        named = {*lengths, *attribute_text(variable.attributes.get("coordinates", "")).split()}
        above = {}
        elsewhere = collections.defaultdict(list)
        for other in sorted(self.declared, key=len):
            is_above = path.startswith(other.removesuffix(name := _name(other)))
            if is_above or name in named:
                sides = zip(
                    self.variables[other].dims, self.variables[other].array.shape, strict=False
                )
                if any(lengths.get(dim, length) != length for dim, length in sides):
                    continue
                if is_above:
                    above[name] = other
                else:
                    elsewhere[name].append(other)
        only = {name: paths[0] for name, paths in elsewhere.items() if not paths[1:]}
        return (*sorted((only | above).values()),)

    def _by_dim_among(self, paths: tuple[str, ...]) -> dict[str, Any]:
        if CELLS_BY_DIM in self.axes["rules"]:
            derived = cells_by_dim.derived(self.variables, self.declared, self.axes)
            return derived | _dim_coordinates(self.variables, self.declared)
        by_name = {_name(path): self.variables[path] for path in paths}
        return _dim_coordinates(by_name, by_name)

    def _along_among(self, paths: tuple[str, ...], dim: str, count: int) -> tuple[Any, Any]:
        """Return the coordinates by dim without the values of this one, and its times."""
        coordinates = dict(self._by_dim(paths))
        own = coordinates.pop(dim, {})
        stated = np.array(own.get("values", ()))
        if stated.dtype.kind not in "iuf" or len(stated) != count or not count:
            return coordinates, range(count)
        attributes = dict(own["attributes"])
        times = since_epoch(stated, attributes)
        return self._by_dim(paths) | {dim: {"attributes": attributes}}, times


def _name(path: str) -> str:
    return path.rpartition("/")[2]


def _is_position(name: str, variable: FileVariable) -> bool:
    return kind_of(name, {name: {"attributes": variable.description}}) in GRID_KINDS


def _dim_coordinates(variables: dict[str, FileVariable], paths: Collection[str]) -> dict[str, Any]:
    """Return the "values" and "attributes" of the dims' own coordinates, and of the scalar ones."""
    coordinates = {}
    for path in sorted(paths, key=lambda path: (len(path), path)):  # time before reference_time
        variable = variables[path]
        name = _name(path)
        with contextlib.suppress(MissingValues):
            is_clock = variable.array.ndim == 1 and " since " in str(variable.description)
            if is_clock and variable.dims[0] not in variables:  # as WRF's XTIME is for Time
                (name,) = variable.dims
            if variable.dims in ([], [name]):
                values = np.array(variable.read(...))
                if values.size and values.dtype.kind in "iufU" and (values == values).all():
                    attributes = _attributes(variable)
                    coordinates[name] = {"values": values.tolist(), "attributes": attributes}
    return coordinates


def read_coordinate(
    variable: FileVariable, path: str, sample_dims: Collection[str] | None = None
) -> FileCoordinate | None:
    """Return a coordinate; None if it is not of numbers or texts, or no dim's cells have it.

    sample_dims: if given, large coordinates of other dims are summarized.
    """
    name = _name(path)
    dims = _own_dims(variable)
    of_cells = [dim for dim in dims if dim not in (dims if sample_dims is None else sample_dims)]
    changes = 0 < len(of_cells) < len(dims)
    if UNREADABLE in variable.attributes or not variable.array.size or not dims:
        return None
    if changes and not of_cells[1:]:
        return None
    where = tuple(0 if changes and dim not in of_cells else slice(None) for dim in dims)
    try:
        is_text = variable.array.dtype.kind not in "buifc"
        values = _texts(variable, len(dims)) if is_text else variable.read(where)
    except MissingValues:
        return None
    if values.dtype.kind not in "buifU" or (is_text and of_cells[1:]):
        return None
    attributes = _attributes(variable)
    if of_cells[1:]:
        known = np.isfinite(values)
        means = {}
        for axis, dim in enumerate(of_cells):
            others = tuple(other for other in range(values.ndim) if other != axis)
            sums = values.sum(others, float, where=known)
            # Rounded, since the order of the cells changes the last digits.
            means[dim] = (sums / known.sum(others).clip(1)).astype("f4")
        return FileCoordinate(name, "" if changes else path, of_cells, attributes, None, means)
    if of_cells and dims != [name] and len(values) > MAX_AUXILIARY:
        some = values[:: math.ceil(len(values) / MAX_AUXILIARY)].copy()
        return FileCoordinate(name, path, dims, attributes, None, {dims[0]: some})
    if " since " in attributes.get("units", ""):
        values = since_epoch(values, attributes)
    return FileCoordinate(name, path, dims, attributes, values)


def _own_dims(variable: FileVariable) -> list[str]:
    """Return the dims of a coordinate, without that of its characters; none if they are unknown."""
    count = variable.array.ndim - (variable.array.dtype == "S1" and variable.array.ndim > 1)
    return variable.dims[:count] if len(variable.dims) >= count else []


def _texts(variable: FileVariable, ndim: int) -> Array:
    """Return an array's texts, with the characters of each joined; objects if it has others."""
    stored = np.asarray(variable.array[...])
    if stored.ndim > ndim:
        stored = np.ascontiguousarray(stored).view(f"S{stored.shape[-1]}")[..., 0]
    cells = stored.ravel().tolist()
    if not all(isinstance(cell, str | bytes) for cell in cells):
        return np.array(None)
    encoding = attribute_text(variable.attributes.get("_Encoding", "")) or "utf-8"
    # Names in an unknown encoding must stay distinct. Predictions write bytes back as they were.
    errors = "surrogateescape" if _is_bytes(variable) else "backslashreplace"
    texts = [cell.decode(encoding, errors) if isinstance(cell, bytes) else cell for cell in cells]
    return np.reshape(texts, stored.shape)


def _is_bytes(variable: FileVariable) -> bool:
    return variable.array.dtype.kind == "S" and "_Encoding" not in variable.attributes


def _attributes(variable: FileVariable) -> dict[str, str]:
    """Return the attributes with which xarray reads a coordinate as it reads this one."""
    dtype = BYTES if _is_bytes(variable) else attribute_text(variable.attributes.get("dtype", ""))
    return variable.description | ({"dtype": dtype} if dtype else {})
