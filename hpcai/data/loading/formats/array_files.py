"""Opens HDF5, NetCDF and Zarr files, and decodes their arrays by the CF conventions.

h5py reads HDF5 and NetCDF-4, netCDF4 reads NetCDF-3, and zarr reads Zarr.
"""

from __future__ import annotations

import atexit
import base64
import contextlib
import importlib
import io
import os
import threading
from collections.abc import Collection, Iterator, Sequence
from itertools import product
from typing import Any, NamedTuple

import numpy as np

from hpcai.data.loading.columns import FileColumn, MissingValues
from hpcai.data.loading.formats.fills import PACKING, Fills
from hpcai.data.loading.formats.format import DEFAULT_FILLS
from hpcai.data.loading.storage import ZARR, DataFile, Storage
from hpcai.data.loading.xarray_storage import XarrayStorage
from hpcai.errors import UsageError

UNREADABLE = "\0unreadable"
"""The attribute that says what an array needs to be read."""

_lock = threading.Lock()
"""Guards `_latest` and all calls of the libraries, since netCDF4 is not thread-safe."""

_latest: dict[Any, dict[str, FileVariable]] = {}
"""The arrays of the one file that stays open, since opening costs as much as reading a block."""

_closing = contextlib.ExitStack()
"""Closes that file."""


class FileVariable(NamedTuple):
    """An array of an open file.

    Attributes:
        array: the library's object, whose slices have the stored values.
        dimensions: the names of its axes, if the file has any.
        fill: the value of cells that were never written.
        fill_rule: see fills.py.
    """

    array: Any
    attributes: Any
    dimensions: Sequence[Any] | None
    fill: Any
    chunks: Sequence[int] | None = None
    fill_rule: str = DEFAULT_FILLS

    def is_along(self, other: FileVariable) -> bool:
        """Return whether both have a first axis of one length and, if both name it, one name."""
        names = {item.dimensions[0] for item in (self, other) if item.dimensions} - {None}
        return len(names) < 2 and self.array.shape[0] == other.array.shape[0]

    def column(self, name: str, axes: Collection[int | None]) -> FileColumn:
        """Return the column of its decoded values, with the samples along these axes."""
        shape = [length for i, length in enumerate(self.array.shape) if i not in axes]
        if self.array.dtype.kind not in "buifc":
            return FileColumn(name, "text")
        return FileColumn(
            name, "numbers", self.read((slice(0),) * self.array.ndim).dtype, tuple(shape)
        )

    @property
    def dims(self) -> list[str]:
        """The names of its axes, such as dim_1 for one that has none."""
        return [
            dim or f"dim_{i}" for i, dim in enumerate(self.dimensions or [""] * self.array.ndim)
        ]

    @property
    def description(self) -> dict[str, str]:
        """The attributes that predictions keep."""
        keys = "units", "calendar", "long_name", "standard_name", "axis", "positive"
        return {key: attribute_text(self.attributes[key]) for key in keys if key in self.attributes}

    @property
    def _fills(self) -> Fills:
        has_dims = any(self.dimensions or ())
        return Fills(self.array.dtype, self.attributes, self.fill, has_dims, self.fill_rule)

    def fill_warning(self) -> str:
        """Return a warning if its fill value may mean something else; else ""."""
        return self._fills.warning()

    def read(self, where: Any) -> Any:
        """Return a part, decoded by the CF conventions. Raises: MissingValues."""
        stored = np.atleast_1d(self.array[where])
        if stored.dtype.kind not in "buifc":
            return [cell.decode() if isinstance(cell, bytes) else cell for cell in stored.tolist()]
        attributes = self.attributes
        code = stored.dtype.str[1:]
        values = stored.astype(code, copy=False)  # in the machine's byte order
        if attributes.get("_Unsigned") in ("true", b"true"):
            values = values.view(code.replace("i", "u"))

        fills = self._fills
        if fills.is_refused and self.fill in stored:
            raise MissingValues(
                f"expected integers in {self.array.name}, got NetCDF's fill value {self.fill}; "
                "state it as the attribute missing_value"
            )
        marks = fills.marks()
        packing = [attributes[key] for key in PACKING if key in attributes]
        if marks or packing:
            values = values.astype(
                np.result_type(values, "f4", *map(np.ravel, packing)), copy=False
            )
        for mark in marks:
            for number in np.ravel(mark):
                if isinstance(number, np.number) and number == number:  # not a text, or NaN
                    values[fills.are_missing(stored, number)] = np.nan
        if packing:
            values *= attributes.get("scale_factor", 1)
            values += attributes.get("add_offset", 0)
        return values


def attribute_text(attribute: Any) -> str:
    """Return the texts of an attribute as one; "" if it has none."""
    texts = (text for text in np.ravel(attribute).tolist() if isinstance(text, str | bytes))
    return " ".join(
        text if isinstance(text, str) else text.decode(errors="replace") for text in texts
    )


@contextlib.contextmanager
def opened(storage: Storage, file: DataFile, fill_rule: str) -> Iterator[dict[str, FileVariable]]:
    """Lend a file's arrays by name. Afterwards another thread may close them.

    Raises: UsageError.
    """
    key = (storage, file.path, fill_rule)
    with _lock:
        if key not in _latest:
            _latest.clear()
            _closing.close()  # first, or HDF5 would reuse what it knows of a rewritten file
            try:
                variables = sorted(_open(storage, file))
                _latest[key] = {path: v._replace(fill_rule=fill_rule) for path, v in variables}
            except ImportError as error:
                raise UsageError(
                    f"{file.path} needs the package {error.name}: pip install {error.name}"
                ) from None
        yield _latest[key]


@atexit.register
def _close_latest() -> None:
    """Close the open file. HDF5 would do so after Python has ended, and crash on one in memory."""
    if _lock.acquire(timeout=10):
        try:
            _latest.clear()
            _closing.close()
        finally:
            _lock.release()


def _open(storage: Storage, file: DataFile) -> Iterator[tuple[str, FileVariable]]:
    if isinstance(storage, XarrayStorage):
        return _open_hdf5(io.BytesIO(storage.content))
    if file.is_remote:
        raise UsageError(f"{file.path}: expected a local file, got a URL; download it")
    if file.path.endswith(ZARR):
        return _open_zarr(file)
    if storage.read(file, 0, 3) == b"CDF":
        return _open_netcdf3(file)
    return _open_hdf5(file.path)


def _open_hdf5(file: str | io.BytesIO) -> Iterator[tuple[str, FileVariable]]:
    import h5py

    # Many shared file systems have no locks. With the default driver, HDF5 would refuse to open
    # a file both with and without locks, so the user's program could not open it too.
    driver = "stdio" if isinstance(file, str) else "fileobj"
    root = _closing.enter_context(
        h5py.File(file, driver=driver, locking=False, rdcc_nbytes=1 << 20)
    )
    paths: list[str] = []
    root.visit_links(paths.append)
    for path in paths:
        array = root.get(path)
        if array is None:  # a link whose target is absent; as a scalar it is named and left out
            yield path, FileVariable(np.empty((), object), {}, None, None)
        if isinstance(array, h5py.Dataset):
            attributes = dict(array.attrs)
            if "not a netCDF variable" in str(attributes.get("NAME")):
                continue  # a dimension without values
            filters = array.id.get_create_plist()
            for number in (filters.get_filter(i)[0] for i in range(filters.get_nfilters())):
                if not h5py.h5z.filter_avail(number):
                    with contextlib.suppress(ImportError):  # only reading this array needs it
                        importlib.import_module("hdf5plugin")
                    if not h5py.h5z.filter_avail(number):
                        attributes[UNREADABLE] = (
                            f"HDF5's filter {number}: pip install hdf5plugin, or set "
                            "HDF5_PLUGIN_PATH"
                        )
            for source in array.virtual_sources() if array.is_virtual else ():
                if _is_absent(source.file_name, array.file.filename):  # HDF5 would read fill values
                    attributes[UNREADABLE] = f"the file {source.file_name}; restore it"
            scales = [[array]] if array.is_scale else array.dims
            try:
                dimensions = [axis[0].name.rpartition("/")[2] if axis else None for axis in scales]
            except (RuntimeError, KeyError, ValueError, AttributeError):
                dimensions = None  # the array was copied without the dims that it links to
            yield path, FileVariable(array, attributes, dimensions, array.fillvalue, array.chunks)


def _is_absent(source: str, file: str) -> bool:
    """Return whether a virtual data set's source is in none of the places where HDF5 looks."""
    if "%" in source or "HDF5_VDS_PREFIX" in os.environ:  # a pattern, or further places
        return False
    folders = "", os.path.dirname(file), os.path.dirname(os.path.realpath(file))
    names = source, os.path.basename(source)
    return not any(os.path.exists(os.path.join(*path)) for path in product(folders, names))


def _open_netcdf3(file: DataFile) -> Iterator[tuple[str, FileVariable]]:
    import netCDF4

    try:
        root = _closing.enter_context(netCDF4.Dataset(file.path))
    except OSError as error:  # its errno would pass for a failure of storage
        raise ValueError(error.strerror) from None
    root.set_auto_maskandscale(False)
    size = 0
    for name, array in root.variables.items():
        size += array.size * array.dtype.itemsize
        yield name, FileVariable(array, vars(array), array.dimensions, array.get_fill_value())
    if file.size < size:  # the library would read zeros
        raise ValueError(f"expected more than {size:,} bytes, got {file.size:,}")


def _open_zarr(file: DataFile) -> Iterator[tuple[str, FileVariable]]:
    import zarr

    class BloscStore(zarr.storage.LocalStore):
        """Checks the length that a chunk states, since Blosc would read beyond a cut one."""

        async def get(self, key: str, *arguments: Any, **options: Any) -> Any:
            chunk = await super().get(key, *arguments, **options)
            if chunk and key[-1].isdigit():
                size = max(16, int.from_bytes(chunk[12:16].to_bytes(), "little"))
                if len(chunk) < size:
                    raise ValueError(f"expected {size:,} bytes in {key}, got {len(chunk):,}")
            return chunk

    root = zarr.open(file.path, mode="r")
    members = root.members(max_depth=None) if isinstance(root, zarr.Group) else [("x", root)]
    for path, array in members:
        if isinstance(array, zarr.Array):
            if "Blosc" in str(array.compressors[-1:]) and not array.shards:
                array = zarr.open_array(
                    BloscStore(file.path, read_only=True), path=array.path, mode="r"
                )
            attributes = dict(array.attrs)
            fill = attributes.get("_FillValue")
            if isinstance(fill, str) and array.dtype.kind == "f":  # as xarray writes it
                attributes["_FillValue"] = np.frombuffer(base64.b64decode(fill), "<f8")
            names = getattr(array.metadata, "dimension_names", attributes.get("_ARRAY_DIMENSIONS"))
            yield path, FileVariable(array, attributes, names, array.fill_value, array.chunks)
