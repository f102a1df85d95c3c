"""An object of xarray as a NetCDF file in memory, so that it is read as its file would be."""

from __future__ import annotations

import tempfile
from pathlib import Path
from typing import Any

from hpcai.data.loading.storage import DataFile, FoundFile, Storage
from hpcai.errors import DataError

PLACE = "xarray://data.nc"

_ATTRIBUTES = (
    "units calendar long_name standard_name bounds coordinates "
    "_FillValue missing_value scale_factor add_offset _Unsigned axis positive"
)
"""Those that the reader uses. Others may be of types that NetCDF does not have."""


class XarrayStorage(Storage):
    """Has one file, at PLACE."""

    def __init__(self, content: bytes):
        super().__init__()
        self.content = content

    def __reduce__(self) -> tuple[Any, ...]:
        return XarrayStorage, (self.content,)

    @classmethod
    def of(cls, dataset: Any, is_as_0_5: bool = False) -> XarrayStorage:
        """Return the storage of a Dataset's file.

        is_as_0_5: whether it gets the bytes that a run of that version knows it by.
        Raises: DataError.
        """
        kept = {*_ATTRIBUTES.split()} - ({"axis", "positive"} if is_as_0_5 else set())
        plain = dataset.drop_encoding().copy()
        plain.attrs = {}
        for variable in plain.variables.values():
            variable.attrs = {k: v for k, v in variable.attrs.items() if k in kept}
        with tempfile.TemporaryDirectory() as folder:
            path = Path(folder, "data.nc")
            try:
                plain.to_netcdf(path, engine="netcdf4")
            except (TypeError, ValueError, NotImplementedError, RuntimeError, ImportError) as error:
                raise DataError(f"expected a Dataset that to_netcdf can write: {error}") from None
            return cls(path.read_bytes())

    def find(self, place: str) -> list[FoundFile]:
        """See Storage."""
        return [FoundFile(PLACE, len(self.content))]

    def read(self, file: DataFile, start: int = 0, stop: int | None = None) -> bytes:
        """See Storage."""
        return self.content[start:stop]

    def if_modified(self, file: DataFile, force: bool) -> None:
        """See Storage."""
