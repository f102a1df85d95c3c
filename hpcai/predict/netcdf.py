"""Predictions as NetCDF, which xarray writes with the dims, coordinates and units of training."""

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
from hpcai.inference.rows import PartedData
from hpcai.predict.formats import OutputColumn, OutputFormat, Stream, array_streams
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
        coords={dim: (sample_dim, own["values"], own["attributes"]) for dim, own in along.items()}
    )
    targets = iter({}.items() if spec.classes else target_variables(spec).items())
    every_dim = {dim for variable in target_variables(spec).values() for dim in variable["dims"]}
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
            if name in {sample_dim, *along, *every_dim}:  # as `row` may be
                name += "_number"
            dims = variable.get("dims", [])
            if len({sample_dim, *dims}) != len(shape):  # as with a user's own number of outputs
                dims = [f"dim_{axis}" for axis in range(1, len(shape))]
            dataset[name.replace("/", "_")] = (
                (sample_dim, *dims),
                values,
                variable.get("attributes"),
            )
        for dim, coordinate in grid_of(spec, data).items():
            fits = dim != sample_dim and dataset.sizes.get(dim) == len(coordinate["values"])
            if fits and "is_derived" not in coordinate:
                dataset.coords[dim] = dim, coordinate["values"], coordinate["attributes"]
        if members:
            dataset = _by_member(dataset, [*along])
        path = Path(folder, "whole.nc")
        dataset.to_netcdf(path, engine="netcdf4")
        with path.open("rb") as whole:
            shutil.copyfileobj(whole, file)


def grid_of(spec: DataSpec, data: PartedData) -> Mapping[str, Any]:
    """Return the coordinates of the predicted cells: those of the files, or else of training."""
    return spec.encoding.get("axes", {}).get("coordinates", {}) if data.grid is None else data.grid


def _by_member(dataset: Any, dims: list[str]) -> Any:
    """Return predictions with each of these dims as an axis, unless two have the same place."""
    rows = dataset.drop_indexes(dims[-1]).rename_dims({dims[-1]: "_rows"}).set_index(_rows=dims)
    if not rows.indexes["_rows"].is_unique:
        return dataset
    unstacked = rows.unstack("_rows").transpose(*dims, ...)
    unstacked[dims[-1]].attrs = dataset[dims[-1]].attrs
    return unstacked
