"""HDF5, NetCDF and Zarr: each array is a column, with the samples along its first axis.

h5py reads HDF5 and NetCDF-4, netCDF4 reads NetCDF-3, and zarr reads Zarr.
"""

from __future__ import annotations

import base64
import collections
import contextlib
import math
import re
import threading
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, NamedTuple

import numpy as np

from hpcai.data.loading.columns import FileColumn, MissingValues
from hpcai.data.loading.formats.format import FileFormat, FileShard, even_blocks
from hpcai.data.loading.splits import NAMED, SPLITS
from hpcai.data.loading.storage import ZARR, DataFile
from hpcai.errors import DataError, UsageError

_SPLIT_MARK = re.compile(r"^(train|test|val|validation)[/_]|_(train|test|val|validation)$")

_NETCDF_FILLS = {
    "i1": -127,
    "u1": 255,
    "i2": -32767,
    "u2": 65535,
    "i4": -2147483647,
    "u4": 4294967295,
    "i8": -9223372036854775806,
    "u8": 18446744073709551614,
}
"""NetCDF's default fill values. Most integers have one, so it does not make them floats."""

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
    """

    array: Any
    attributes: Any
    dimensions: Sequence[Any] | None
    fill: Any
    chunks: Sequence[int] | None = None

    def is_along(self, other: FileVariable) -> bool:
        """Return whether both have a first axis of one length and, if both name it, one name."""
        names = {item.dimensions[0] for item in (self, other) if item.dimensions} - {None}
        return len(names) < 2 and self.array.shape[0] == other.array.shape[0]

    def column(self, name: str) -> FileColumn:
        """Return the column of its decoded values."""
        if self.array.dtype.kind not in "buifc":
            return FileColumn(name, "text")
        return FileColumn(name, "numbers", self.read(0, 0).dtype, self.array.shape[1:])

    def read(self, start: int, stop: int) -> Any:
        """Return some rows, decoded by the CF conventions. Raises: MissingValues."""
        stored = self.array[start:stop]
        if stored.dtype.kind not in "buifc":
            return [cell.decode() if isinstance(cell, bytes) else cell for cell in stored.tolist()]
        attributes = self.attributes
        code = stored.dtype.str[1:]
        values = stored.astype(code, copy=False)  # in the machine's byte order
        if attributes.get("_Unsigned") in ("true", b"true"):
            values = values.view(code.replace("i", "u"))

        fills = [attributes[key] for key in ("_FillValue", "missing_value") if key in attributes]
        packing = [attributes[key] for key in ("scale_factor", "add_offset") if key in attributes]
        if self.fill and self.fill != _NETCDF_FILLS.get(code):
            fills.append(self.fill)
        elif self.fill and stored.itemsize > 1:  # as in NetCDF's tools, bytes have no default
            if fills or packing:
                fills.append(self.fill)
            elif self.fill in stored:
                raise MissingValues(
                    f"expected integers in {self.array.name}, got NetCDF's fill value {self.fill}; "
                    "state it as the attribute missing_value"
                )
        if fills or packing:
            values = values.astype(
                np.result_type(values, "f4", *map(np.ravel, packing)), copy=False
            )
        for fill in fills:
            for number in np.ravel(fill):
                if number == number:  # NaN needs no replacing
                    values[stored == number.astype(code)] = np.nan
        if packing:
            values *= attributes.get("scale_factor", 1)
            values += attributes.get("add_offset", 0)
        return values


class NamedArrays(FileFormat):
    """A shard is one split of a file. Its layout has the array's name for each column."""

    name = "HDF5/NetCDF/Zarr"
    suffixes = (".h5", ".hdf5", ".nc", ".nc4", ZARR)
    streams_blocks = True
    uses_arrow = False

    def _variables(self, file: DataFile) -> dict[str, FileVariable]:
        """Return a file's arrays by name. The caller holds `_lock`. Raises: UsageError."""
        key = (self.storage, file.path)
        if key not in _latest:
            _latest.clear()
            _closing.close()  # first, or HDF5 would reuse what it knows of a rewritten file
            if file.is_remote:
                raise UsageError(f"{file.path}: expected a local file, got a URL; download it")
            if file.path.endswith(ZARR):
                variables = _open_zarr(file)
            elif self.storage.read(file, 0, 3) == b"CDF":
                variables = _open_netcdf3(file)
            else:
                variables = _open_hdf5(file)
            try:
                _latest[key] = dict(sorted(variables))
            except ImportError as error:
                raise UsageError(
                    f"{file.path} needs the package {error.name}: pip install {error.name}"
                ) from None
        return _latest[key]

    def with_inner_splits(self, files: list[DataFile]) -> list[DataFile]:
        """Return each file once for each split that the names of its arrays mark."""
        found = {}
        for file in files:
            with _lock, contextlib.suppress(Exception):  # the scan reports it
                found[file] = _by_split(self._variables(file)).keys()
        of_any_file = set[str]().union(*found.values())
        marked = []
        for file in files:
            splits = [split for split in NAMED if split in found.get(file, of_any_file)]
            by_name = file.split if len(files) > 1 else ""  # a single test.h5 is a whole data set
            marked += [file._replace(split=split) for split in splits or [by_name]]
        return marked

    def scan(self, shard: FileShard) -> FileShard:
        """See FileFormat."""
        (file,) = shard.files
        wants = self.options.wants
        with _lock:
            variables = self._variables(file)
            splits = _by_split(variables)
            paths = splits.pop(file.split, None) or splits.pop("")
            coordinates = _coordinates(variables).difference(self.options.columns or ())
            candidates = {
                name: variables[path]
                for name, path in paths.items()
                if path not in coordinates and _has_rows(variables[path].array)
            }
            if not candidates:
                raise DataError(
                    f"{file.path}: expected arrays of samples, such as x and y, got none"
                )
            main = _main_variable(
                {name: candidates[name] for name in filter(wants, candidates)} or candidates
            )
            columns = {
                name: variable.column(name)
                for name, variable in candidates.items()
                if variable.is_along(main)
            }
            # Unwanted columns count too, so that predictions find the blocks of training.
            widest = candidates[max(columns, key=lambda name: columns[name].width)]
            rows = even_blocks(
                main.array.shape[0],
                sum(column.width for column in columns.values()),
                multiple=widest.chunks[0] if widest.chunks else 1,
            )
        width = sum(columns[name].width for name in filter(wants, columns))
        unused = [path for name, path in paths.items() if name not in columns]
        unused += splits.get("", ())
        for name in unused:
            if not wants(name):  # the options may name it
                columns.setdefault(name, FileColumn(name, "null"))
        sizes = [count * width for count in rows]
        return FileShard(
            shard.files, (*columns.values(),), rows, sizes, paths, unused=[*filter(wants, unused)]
        )

    def part_bytes(self, columns: Sequence[FileColumn]) -> int:
        """See FileFormat. Parts are as large as memory allows, since each unpacks whole chunks."""
        return self.options.block_limit // 4

    def read_parts(
        self, shard: FileShard, block: int, columns: Sequence[FileColumn]
    ) -> Iterator[dict[str, Any]]:
        """See FileFormat."""
        start = block * shard.rows[0]
        stop = start + shard.rows[block]
        step = math.ceil(self.part_bytes(columns) / sum(column.width for column in columns))
        for first in range(start, stop, step):
            last = min(first + step, stop)
            with _lock:
                part = {
                    name: self._variables(shard.files[0])[shard.layout[name]].read(first, last)
                    for name, *_ in columns
                }
            yield part


def _by_split(paths: Iterable[str]) -> dict[str, dict[str, str]]:
    """Return the arrays' names by split and column; those of no split are under "".

    >>> _by_split(["u", "u_test", "p_val"])
    {'test': {'u': 'u_test'}, 'train': {'u': 'u', 'p_val': 'p_val'}}
    """
    names = {path: _SPLIT_MARK.sub("", path) for path in paths}
    counts = collections.Counter(names.values())
    splits: dict[str, dict[str, str]] = {"": {}}
    for path, name in names.items():
        mark = _SPLIT_MARK.search(path)
        if mark and (counts[name] > 1 or name in ("x", "y")):
            splits.setdefault(SPLITS[mark[1] or mark[2]], {})[name] = path
        else:
            splits[""][path] = path
    if "train" not in splits and any(counts[name] > 1 for name in splits[""]):
        splits["train"] = splits.pop("")
    return splits


def _coordinates(variables: dict[str, FileVariable]) -> set[str]:
    """Return the arrays that the file declares as coordinates, or as their bounds."""
    names: set[str] = set()
    for variable in variables.values():
        names.update(variable.dimensions or ())
        for key in ("coordinates", "bounds"):
            names.update(str(np.asarray(variable.attributes.get(key, ""), str)).split())
    return {path for path in variables if path.rpartition("/")[2] in names}


def _has_rows(array: Any) -> bool:
    """Return whether an array has rows of numbers, or one text in each row."""
    return bool(array.shape) and array.dtype.kind in ("buifc" if array.ndim > 1 else "buifcOSTU")


def _main_variable(variables: dict[str, FileVariable]) -> FileVariable:
    """Return the array whose first axis is that of the samples: x, or else the largest."""
    largest = max(variables.values(), key=lambda item: (item.array.size, item.array.ndim))
    x = variables.get("x", largest)
    is_grid = {*x.array.shape} <= {*largest.array.shape[1:]}
    return largest if is_grid else x


def _open_hdf5(file: DataFile) -> Iterator[tuple[str, FileVariable]]:
    import h5py

    # Many shared file systems have no locks. With the default driver, HDF5 would refuse to open
    # a file both with and without locks, so the user's program could not open it too.
    root = _closing.enter_context(
        h5py.File(file.path, driver="stdio", locking=False, rdcc_nbytes=1 << 20)
    )
    paths: list[str] = []
    root.visit_links(paths.append)
    for path in paths:
        array = root[path]
        if isinstance(array, h5py.Dataset):
            attributes = dict(array.attrs)
            if "not a netCDF variable" in str(attributes.get("NAME")):
                continue  # a dimension without values
            scales = [[array]] if array.is_scale else array.dims
            dimensions = [axis[0].name.rpartition("/")[2] if axis else None for axis in scales]
            yield path, FileVariable(array, attributes, dimensions, array.fillvalue, array.chunks)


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
            if "_ARRAY_DIMENSIONS" in attributes and array.fill_value:  # xarray's, in Zarr 2
                attributes["_FillValue"] = array.fill_value
            names = getattr(array.metadata, "dimension_names", attributes.get("_ARRAY_DIMENSIONS"))
            yield path, FileVariable(array, attributes, names, array.fill_value, array.chunks)
