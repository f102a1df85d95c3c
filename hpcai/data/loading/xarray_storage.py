"""An object of xarray as a NetCDF file in memory, so that it is read as its file would be."""

from __future__ import annotations

import tempfile
from collections.abc import Collection
from pathlib import Path
from typing import Any

import numpy as np

from hpcai.data.loading.formats.axis_rules import NO_AXIS_ATTRIBUTES
from hpcai.data.loading.storage import DataFile, FoundFile, Storage
from hpcai.errors import DataError

PLACE = "xarray://data.nc"

_ATTRIBUTES = (
    "units calendar long_name standard_name bounds coordinates "
    "_FillValue missing_value scale_factor add_offset _Unsigned axis positive"
)
"""Those that the reader uses. Others may be of types that NetCDF does not have."""

_UNWRITABLE = TypeError, ValueError, NotImplementedError, RuntimeError


class XarrayStorage(Storage):
    """Has one file, at PLACE."""

    def __init__(self, content: bytes, identifiers: tuple[str, ...] = ()):
        super().__init__()
        self.content = content
        self.identifiers = identifiers

    def __reduce__(self) -> tuple[Any, ...]:
        return XarrayStorage, (self.content, self.identifiers)

    @classmethod
    def of(cls, dataset: Any, rules: Collection[str] = ()) -> XarrayStorage:
        """Return the storage of a Dataset's file.

        rules: those of the run's axes, since the run knows the file by its bytes.
        Raises: DataError.
        """
        kept = {*_ATTRIBUTES.split()}
        if NO_AXIS_ATTRIBUTES in rules:
            kept -= {"axis", "positive"}
        plain = dataset.drop_encoding().copy()
        plain.attrs = {}
        for variable in plain.variables.values():
            variable.attrs = {k: v for k, v in variable.attrs.items() if k in kept}
        with tempfile.TemporaryDirectory() as folder:
            path = Path(folder, "data.nc")
            try:
                try:
                    plain.to_netcdf(path, engine="netcdf4")
                except _UNWRITABLE:  # only then, so that other files keep their bytes
                    _write_converted(plain, path)
            except (*_UNWRITABLE, ImportError) as error:
                raise DataError(f"expected a Dataset that to_netcdf can write: {error}") from None
            return cls(path.read_bytes(), (*identifiers_in(dataset),))

    def find(self, place: str) -> list[FoundFile]:
        """See Storage."""
        return [FoundFile(PLACE, len(self.content))]

    def read(self, file: DataFile, start: int = 0, stop: int | None = None) -> bytes:
        """See Storage."""
        return self.content[start:stop]

    def if_modified(self, file: DataFile, force: bool) -> None:
        """See Storage."""


def identifiers_in(dataset: Any) -> list[str]:
    """Return the variables that name stations, profiles or trajectories, as CF marks them."""
    return [name for name in dataset if str(dataset[name].attrs.get("cf_role")).endswith("_id")]


def _write_converted(dataset: Any, path: Path) -> None:
    """Write what NetCDF has no type for as numbers or texts, and names with slashes as groups."""
    stacked = [dim for dim in dataset.dims if getattr(dataset.indexes.get(dim), "nlevels", 1) > 1]
    dataset = dataset.reset_index(stacked)
    for name, variable in [*dataset.variables.items()]:
        has_zone = hasattr(variable.dtype, "tz")
        values = np.asarray(variable.to_index().tz_convert(None) if has_zone else variable)
        attributes = {key: value for key, value in variable.attrs.items() if value is not None}
        if values.dtype == object and not hasattr(next(values.flat, None), "calendar"):
            values = np.array(values.tolist())
            values = values.astype(str) if values.dtype == object else values
        if values.dtype.kind in "MmO":  # xarray chooses their units
            attributes = {k: v for k, v in attributes.items() if k not in ("units", "calendar")}
        values = values.astype("f4") if values.dtype == "f2" else values
        dataset[name] = variable.dims, values, attributes
    in_groups = [name for name in dataset if "/" in str(name)]
    dataset.drop_vars(in_groups).to_netcdf(path, engine="netcdf4")
    for name in in_groups:
        group, _, inner = name.rpartition("/")
        dataset[name].rename(inner).to_netcdf(path, "a", group=group, engine="netcdf4")
