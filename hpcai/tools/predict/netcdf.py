"""Predictions as NetCDF, which xarray writes with the targets' dims, coordinates and units."""

from __future__ import annotations

import shutil
import tempfile
from collections.abc import Mapping, Sequence
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from typing import Any, BinaryIO

import numpy as np

from hpcai.data.encoding.spec import DataSpec
from hpcai.errors import UsageError
from hpcai.tools.inference.rows import PartedData
from hpcai.tools.predict.formats import OutputColumn, OutputFormat, Stream, array_streams
from hpcai.train.reporting.field_scores import target_variables


def output_format(spec: DataSpec, data: PartedData) -> OutputFormat:
    """Return the format for this model and these data. Raises: UsageError."""
    if not (find_spec("xarray") and find_spec("netCDF4")):
        raise UsageError("--output FILE.nc needs xarray and netCDF4: pip install xarray netCDF4")
    return OutputFormat(array_streams, partial(_join, spec, data))


def _join(
    spec: DataSpec,
    data: PartedData,
    file: BinaryIO,
    columns: Sequence[OutputColumn],
    rows: int,
    streams: Sequence[Stream],
) -> None:
    """Write the file from memory maps of the columns, which need not fit into memory."""
    import xarray

    along = data.sample_coordinates()
    *members, sample_dim = along or ["sample"]
    dataset = xarray.Dataset(
        coords={dim: _variable(own, [sample_dim]) for dim, own in along.items()}
    )
    grids = target_grids(spec, data)
    targets = iter({}.items() if spec.classes else target_variables(spec).items())
    every_dim = {dim for variable in target_variables(spec).values() for dim in variable["dims"]}
    coordinates: dict[str, Any] = {}
    with tempfile.TemporaryDirectory(dir=Path(file.name).parent) as folder:
        for number, (column, stream) in enumerate(zip(columns, streams, strict=True)):
            with Path(folder, str(number)).open("w+b") as raw:
                stream(raw)
                raw.flush()
                shape = rows, *column.values.shape[1:]
                values = (
                    np.memmap(raw, column.array.dtype, "r", shape=shape) if rows else column.array
                )
            name, variable = column.name, dict[str, Any]()
            if name.startswith("prediction"):
                name, variable = next(targets, (name, variable))
            grid = grids.get(name, {}) if variable else {}
            if name in {sample_dim, *along, *every_dim}:  # as `row` may be
                name += "_number"
            dims = variable.get("dims", [])
            if len({sample_dim, *dims}) != len(shape):  # as with a user's own number of outputs
                dims = [f"dim_{axis}" for axis in range(1, len(shape))]
            name = name.replace("/", "_")
            dims = _add_grid(coordinates, grid, dict(zip(dims, shape[1:], strict=True)), name)
            dataset[name] = (sample_dim, *dims), values, variable.get("attributes")
        auxiliary = data.sample_coordinates(auxiliary=True)
        auxiliary = {name: own for name, own in auxiliary.items() if name not in dataset.variables}
        coordinates |= {name: _variable(own, [sample_dim]) for name, own in auxiliary.items()}
        dataset = dataset.assign_coords(
            {name: own for name, own in coordinates.items() if name not in dataset.variables}
        )
        if members:
            dataset = _by_member(dataset, [*along], auxiliary)
        path = Path(folder, "whole.nc")
        dataset.to_netcdf(path, engine="netcdf4")
        with path.open("rb") as whole:
            shutil.copyfileobj(whole, file)


def target_grids(spec: DataSpec, data: PartedData) -> dict[str, Any]:
    """Return the coordinates of each target's cells: those of the files, or else of training."""
    # Imported here, since other outputs need none of the loader's modules.
    from hpcai.data.loading.formats.cells import grids

    if data.grid:
        return {name: data.grid(name) for name in target_variables(spec)}
    return grids(spec.encoding["axes"], {}) if "axes" in spec.encoding else {}


def _variable(coordinate: Mapping[str, Any], dims: Sequence[str]) -> Any:
    import xarray

    from hpcai.data.loading.formats.cells import values_of
    from hpcai.data.loading.formats.coordinates import BYTES

    values = values_of(coordinate)
    attributes = dict(coordinate["attributes"] or {})
    if attributes.get("dtype") == BYTES:
        del attributes["dtype"]
        values = np.char.encode(values.astype(str), "utf-8", "surrogateescape")
    return xarray.Variable(dims, values, attributes)


def _add_grid(
    coordinates: dict[str, Any], grid: Mapping[str, Any], lengths: dict[str, int], target: str
) -> list[str]:
    """Add a target's coordinates to those of the output, and return its dims.

    Where an earlier target has other values, the names end in this target's.
    """
    own = {
        name: _variable(each, each["dims"])
        for name, each in grid.items()
        if np.shape(each["values"]) == tuple(map(lengths.get, each["dims"]))
    }
    differing = [name for name in own if not own[name].equals(coordinates.get(name, own[name]))]
    apart = {dim for name in differing for dim in own[name].dims}
    apart |= {name for name in own if apart & {*own[name].dims}}
    names = {name: f"{name}_{target}" if name in apart else name for name in (*lengths, *own)}
    for name, variable in own.items():
        dims = [names[dim] for dim in variable.dims]
        coordinates.setdefault(names[name], _variable(grid[name], dims))
    return [names[dim] for dim in lengths]


def _by_member(dataset: Any, dims: list[str], auxiliary: Mapping[str, Any]) -> Any:
    """Return predictions with each of these dims as an axis, unless two have the same place."""
    rows = dataset.drop_indexes(dims[-1]).rename_dims({dims[-1]: "_rows"}).set_index(_rows=dims)
    if not rows.indexes["_rows"].is_unique:
        return dataset
    unstacked = rows.unstack("_rows").transpose(*dims, ...)
    for dim in dims:
        unstacked[dim].attrs = dataset[dim].attrs
    for name, (dim, *others) in ((name, own["dims"]) for name, own in auxiliary.items()):
        places = unstacked.indexes[dim].get_indexer(dataset[dim].values)
        values = dataset[name].values
        once = values[np.unique(places, return_index=True)[1]]
        if not others and np.array_equal(once[places], values, equal_nan=values.dtype.kind == "f"):
            unstacked.coords[name] = dim, once, dataset[name].attrs
    return unstacked
