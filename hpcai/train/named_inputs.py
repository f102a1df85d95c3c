"""Turns the arrays that a program gives into the inputs of a model that was trained on files."""

from __future__ import annotations

import copy
import sys
import warnings
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

import numpy as np

from hpcai.comm import WorkGroup
from hpcai.common.text import name_list
from hpcai.data.encoding.channels import channels_in
from hpcai.data.encoding.spec import DataSpec, match_columns
from hpcai.data.in_memory.arrays import as_array, as_frame, is_frame
from hpcai.data.in_memory.labeled_cells import require_cells
from hpcai.errors import DataError
from hpcai.train.reporting.field_scores import target_variables

if TYPE_CHECKING:
    from hpcai.data.loading.index import SourceIndex


def is_xarray(data: Any, encoding: Mapping[str, Any], names: Sequence[str] = ()) -> bool:
    """Return whether data are objects of xarray, and the model knows its inputs' dims.

    names: of the variables, by default the model's inputs. A DataArray stands for a single one.
    """
    xarray = sys.modules.get("xarray")
    if not (xarray and {"axes", "input_arrays"} <= encoding.keys()):
        return False
    if isinstance(data, dict):
        return all(isinstance(x, xarray.DataArray) for x in data.values())
    is_single = len(names or encoding["input_arrays"]) == 1
    return isinstance(data, xarray.Dataset) or (is_single and isinstance(data, xarray.DataArray))


def as_dataset(data: Any, encoding: Mapping[str, Any], names: Sequence[str] = ()) -> Any:
    """Return data that `is_xarray` accepts as a Dataset. Raises: DataError."""
    xarray = sys.modules["xarray"]
    if isinstance(data, xarray.DataArray):
        data = {(names or encoding["input_arrays"])[0]: data}
    if not isinstance(data, dict):
        return data
    dataset = xarray.Dataset()
    for name, array in data.items():
        array = _in_order_of(dataset, array.rename(name))
        try:
            dataset = dataset.merge(array.to_dataset(), compat="override", join="override")
        except ValueError as error:
            raise DataError(f"expected DataArrays whose dims have equal lengths: {error}") from None
    return dataset


def _in_order_of(dataset: Any, array: Any) -> Any:
    """Return a DataArray with its cells in a Dataset's order. Raises: DataError."""
    shared = [name for name in array.coords if name in dataset.coords and array[name].ndim]
    ordered = set()
    for name in sorted(shared, key=lambda name: name not in array.dims):
        own, known = array[name].variable, dataset[name].variable
        if own.ndim == 1 and own.sizes == known.sizes and own.dims not in ordered:
            ours, theirs = own.to_index(), known.to_index()
            if ours.is_unique and theirs.is_unique and ours.isin(theirs).all():
                ordered.add(own.dims)
                if not ours.equals(theirs):
                    array = array.isel({own.dims[0]: ours.get_indexer(theirs)})
    for name in shared:
        own, known = array[name].variable, dataset[name].variable
        if own.sizes == known.sizes and not own.broadcast_equals(known):
            raise DataError(
                f"expected {array.name} at the same values of {name} as {name_list([*dataset])}, "
                f"got others; select the same, or to go by position call drop_vars({name!r})"
            )
    return array


def with_place_rule(encoding: dict[str, Any], model: str | None) -> dict[str, Any]:
    """Return an encoding whose axes say whether the model fits a grid at another place.

    An fcn treats all cells alike, unless they have their own means or a mask.
    """
    if model != "fcn" or "axes" not in encoding or encoding["axes"].get("own_model"):
        return encoding
    by_cell = {*encoding, *DataSpec.parse(encoding).label} & {"cell_means", "mask"}
    return encoding | {"axes": encoding["axes"] | {"fits_any_place": not by_cell}}


def axes_to_predict(encoding: Mapping[str, Any], labeled: bool) -> dict[str, Any]:
    """Return the layout in which all samples of any files are read for a model (see axes.py)."""
    axes: dict[str, Any] = copy.deepcopy(encoding["axes"])
    if not labeled and not axes["lead"]:
        axes["ignored"] += target_variables(DataSpec.parse(encoding))
    return axes | {"predicts": True, "targets": axes["targets"] if labeled else []}


def with_identifiers(data: Any, encoding: Mapping[str, Any]) -> Any:
    """Return a Dataset with its stations' ids as coordinates, and other data as they are."""
    from hpcai.data.loading.xarray_storage import identifiers_in

    if not hasattr(data, "set_coords"):
        return data
    return data.set_coords(
        [x for x in identifiers_in(data) if x not in encoding["axes"]["variables"]]
    )


def _read(
    data: Any, encoding: Mapping[str, Any], names: Sequence[str]
) -> tuple[dict[str, Any], SourceIndex]:
    """Return xarray's variables as the model's files had them, and their index.

    The samples keep their order. Not collective. Raises: DataError.
    """
    # Imported here, since other data need none of these modules.
    from hpcai.data.loading import feed, file_source, index, loader
    from hpcai.data.loading.formats.format import ReadOptions
    from hpcai.data.loading.xarray_storage import PLACE, XarrayStorage

    if isinstance(data, Mapping):
        data = with_identifiers(data, encoding)
        given = [*data]
        is_any_input = not (given[1:] or names[1:]) and "x" in (*given, *names)
        chosen = given if is_any_input else match_columns(names, given, "the Dataset")
        data = {name: data[own] for name, own in zip(names, chosen, strict=True)}
    dataset = as_dataset(data, encoding, names)
    alone = WorkGroup()
    memory = loader.memory_limit(None, alone)
    axes = axes_to_predict(encoding, labeled=False)
    ignored = [name for name in axes["ignored"] if name not in names]
    axes |= {"ignored": ignored, "inputs": [], "keeps_order": True}
    options = ReadOptions(memory // 2, axes=axes)
    samples = index.build([PLACE], options, XarrayStorage.of(dataset), alone)
    for warning in samples.warnings:
        warnings.warn(warning, stacklevel=5)
    source = file_source.FileSource(feed.Feed(samples, alone, memory, cache=False))
    # The reader puts the members of an ensemble first.
    widest = max(dataset.values(), key=lambda variable: variable.ndim)
    along = [dim for dim in getattr(samples.shards[0].layout, "samples", ()) if dim in widest.dims]
    rows = np.arange(len(source))
    if along[1:]:
        rows = rows.reshape([widest.sizes[dim] for dim in along])
        rows = rows.transpose([along.index(dim) for dim in widest.dims if dim in along]).ravel()
    return source.values(rows), samples


def with_all_targets(y: Any, encoding: Mapping[str, Any]) -> Any:
    """Return targets that are objects of xarray as one array, and any other as they are."""
    spec = DataSpec.parse(encoding)
    channels = channels_in(spec.label)
    names = [*target_variables(spec)] if channels else []
    if not (channels and is_xarray(y, encoding, names)):
        return y
    columns, _ = _read(y, encoding, names)
    return channels.stack([columns[name] for name in names])


def with_all_inputs(x: Any, encoding: Mapping[str, Any]) -> tuple[Any, SourceIndex | None]:
    """Return named arrays as one, in the model's order. Raises: DataError.

    An object of xarray is read as its file would be, and comes with the index of that file.
    """
    if not is_xarray(x, encoding):
        require_cells("x", x, encoding)
        return _stacked_by_name(x, encoding), None
    from hpcai.data.loading.encoders import stacked

    names = encoding["input_arrays"]
    columns, index = _read(x, encoding, names)
    return stacked(columns, names, channels_in(encoding)), index


def _stacked_by_name(x: Any, encoding: Mapping[str, Any]) -> Any:
    fields = encoding.get("input_arrays", ())
    if fields and isinstance(x, Mapping):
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
        raise DataError(
            f"x: expected the variables {name_list(names)} by name, got one array, whose order is "
            "unknown; pass a dict with an array for each"
        )
    return x
