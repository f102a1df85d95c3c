"""HDF5, NetCDF and Zarr: each array is a column, with the samples along its first axis.

Training and predictions go by the names of the axes instead, if files have any (axes.py).
h5py reads HDF5 and NetCDF-4, netCDF4 reads NetCDF-3, and zarr reads Zarr.
"""

from __future__ import annotations

import base64
import collections
import contextlib
import importlib
import io
import itertools
import math
import re
import threading
from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import Any, NamedTuple

import numpy as np

from hpcai.core.text import name_list
from hpcai.data.encoding.spec import NEXT
from hpcai.data.loading.columns import FileColumn, MissingValues, common_column
from hpcai.data.loading.formats import axes as named
from hpcai.data.loading.formats.axes import NamedArray
from hpcai.data.loading.formats.format import BLOCK_BYTES, FileFormat, FileShard, even_blocks
from hpcai.data.loading.order import run_bounds
from hpcai.data.loading.partitions import folder_values
from hpcai.data.loading.splits import NAMED, SPLITS
from hpcai.data.loading.storage import ZARR, DataFile
from hpcai.data.loading.xarray_storage import XarrayStorage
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
    "f4": np.float32(9.969209968386869e36),
    "f8": 9.969209968386869e36,
}
"""NetCDF's default fill values. Most integers have one, so it does not make them floats."""

_LACKS_FILTER = "\0filter"

MAX_REREADS = 4
"""Chunks that make an epoch unpack a file more often get a warning."""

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
        keys = "units", "calendar", "long_name", "standard_name"
        return {key: _text(self.attributes[key]) for key in keys if key in self.attributes}

    def read(self, where: Any) -> Any:
        """Return a part, decoded by the CF conventions. Raises: MissingValues."""
        stored = np.atleast_1d(self.array[where])
        if stored.dtype.kind not in "buifc":
            return [cell.decode() if isinstance(cell, bytes) else cell for cell in stored.tolist()]
        attributes = self.attributes
        code = stored.dtype.str[1:]
        unsigned = code.replace("i", "u")
        values = stored.astype(code, copy=False)  # in the machine's byte order
        if attributes.get("_Unsigned") in ("true", b"true"):
            values = values.view(unsigned)

        fills = [attributes[key] for key in ("_FillValue", "missing_value") if key in attributes]
        packing = [attributes[key] for key in ("scale_factor", "add_offset") if key in attributes]
        has_names = any(self.dimensions or ())  # then, as in xarray, attributes say what is missing
        if self.fill != _NETCDF_FILLS.get(code):
            fills += [self.fill] if self.fill and not has_names else []
        elif self.fill and stored.itemsize > 1:  # as in NetCDF's tools, bytes have no default
            if stored.dtype.kind == "f" or ((fills or packing) and not has_names):
                fills.append(self.fill)
            elif not (fills or packing) and self.fill in stored:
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
                if isinstance(number, np.number) and number == number:  # not a text, or NaN
                    # Integers are cast only between signed and unsigned: 1e20 marks no short.
                    is_cast = stored.dtype.kind == "f" or number.dtype.str[1:] in (code, unsigned)
                    values[stored == (number.astype(code) if is_cast else number)] = np.nan
        if packing:
            values *= attributes.get("scale_factor", 1)
            values += attributes.get("add_offset", 0)
        return values


Pieces = list[tuple[NamedArray, range]]


class JoinedBlock(NamedTuple):
    """Samples that may lie in several files.

    Attributes:
        pieces: by column, the arrays and their rows.
        samples: by dim of the samples, its "values" here and its "attributes".
        grid: the coordinates of all blocks' cells, by dim.
    """

    pieces: dict[str, Pieces]
    samples: dict[str, dict[str, Any]]
    grid: dict[str, Any]


class NamedArrays(FileFormat):
    """A shard is one split of a file. Its layout has a `NamedArray` for each column.

    With named axes, `joined` makes a shard of each block, whose layout is a `JoinedBlock`.
    """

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
            if isinstance(self.storage, XarrayStorage):
                variables = _open_hdf5(io.BytesIO(self.storage.content))
            elif file.is_remote:
                raise UsageError(f"{file.path}: expected a local file, got a URL; download it")
            elif file.path.endswith(ZARR):
                variables = _open_zarr(file)
            elif self.storage.read(file, 0, 3) == b"CDF":
                variables = _open_netcdf3(file)
            else:
                variables = _open_hdf5(file.path)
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
            if self.options.axes:  # not every file links its bounds
                coordinates |= {path for path in variables if path.endswith(("_bnds", "_bounds"))}
            candidates = {
                name: variables[path]
                for name, path in paths.items()
                if path not in coordinates and _has_rows(variables[path].array)
            }
            if not candidates:
                raise DataError(
                    f"{file.path}: expected arrays of samples, such as x and y, got none"
                )
            wanted = [*filter(wants, candidates)]
            known = (self.options.axes or {}).get("variables", ())
            names = [name for name in wanted if name in known] or wanted or candidates
            used = {name: candidates[name] for name in names}
            arrays = self._arrays(file, paths, variables, coordinates, used)
        columns = {name: array.column for name, array in arrays.items()}
        # Unwanted columns count too, so that predictions find the blocks of training.
        rows = _blocks(arrays.values(), len(next(iter(arrays.values())).times))
        width = sum(columns[name].width for name in filter(wants, columns))
        unused = [path for name, path in paths.items() if name not in columns]
        unused += splits.get("", ())
        for name in unused:
            if not wants(name):  # the options may name it
                columns.setdefault(name, FileColumn(name, "null"))
        sizes = [count * width for count in rows]
        unused = [path for path in unused if wants(path) and path not in coordinates]
        return FileShard(shard.files, (*columns.values(),), rows, sizes, arrays, unused=unused)

    def _arrays(
        self,
        file: DataFile,
        paths: dict[str, str],
        variables: dict[str, FileVariable],
        coordinate_paths: set[str],
        used: dict[str, FileVariable],
    ) -> dict[str, NamedArray]:
        """Return by column the arrays that have the main array's samples. Raises: UsageError."""
        axes = self.options.axes
        main = _main_variable(used)
        dim = ""
        members = {}
        times: Any = range(main.array.shape[0])
        coordinates = {}
        if axes and (axes["lead"] or axes["sample_dim"] or any((main.dimensions or [])[1:])):
            coordinates = _read_coordinates(variables, coordinate_paths)
            *further, dim = _sample_dims(main, used, coordinates, axes)
            if dim not in (*main.dims, *variables, named.SNAPSHOTS) or {*further} - {*main.dims}:
                raise UsageError(
                    f"{file.path}: expected one of {name_list([*main.dims, named.SNAPSHOTS])} as "
                    f"--sample-dim, got {axes['sample_dim']}"
                )
            for member in further:
                count = main.array.shape[main.dims.index(member)]
                members[member] = coordinates.get(member, {}).get("values") or range(count)
            times = range(main.array.shape[main.dims.index(dim)] if dim in main.dims else 1)
            stated = np.array(coordinates.get(dim, {}).pop("values", ()))
            if stated.dtype.kind in "iuf" and len(stated) == len(times):
                times = named.since_epoch(stated, coordinates[dim]["attributes"])
            else:
                coordinates.pop(dim, None)
        arrays = {}
        for name, path in paths.items():
            variable = variables[path]
            dims = variable.dims
            axis = dims.index(dim) if dim in dims else None
            if dim and dim not in main.dims:
                belongs = variable.array.dtype.kind in "buif" and path != dim
            elif axis is None:
                axis = 0
                belongs = _has_rows(variable.array) and variable.is_along(main)
                belongs &= dim in ("", main.dims[0])
            else:
                belongs = _has_rows(variable.array) and variable.array.shape[axis] == len(times)
            if not belongs or path in coordinate_paths:
                continue
            if _LACKS_FILTER in variable.attributes and self.options.wants(name):
                raise UsageError(
                    f"{file.path}: {path} needs HDF5's filter {variable.attributes[_LACKS_FILTER]}"
                    ": pip install hdf5plugin, or set HDF5_PLUGIN_PATH"
                )
            chunk = variable.chunks[axis] if variable.chunks and axis is not None else 1
            own = {
                member: (dims.index(member) if member in dims else None, values)
                for member, values in members.items()
            }
            of_samples = axis, *(position for position, _ in own.values())
            arrays[name] = NamedArray(
                file,
                path,
                variable.column(name, of_samples),
                [other for i, other in enumerate(dims) if i not in of_samples],
                axis,
                chunk,
                variable.description,
                dim,
                times,
                coordinates,
                own,
            )
        return arrays

    def joined(self, shards: list[FileShard], warnings: dict[str, str]) -> list[FileShard]:
        """See FileFormat. Blocks of named axes do not depend on how files divide the samples."""
        path = shards[0].files[0].path
        unused = sorted({name for shard in shards for name in shard.unused})
        in_time = [
            shard
            for shard in shards
            if any(array.sample_dim != named.SNAPSHOTS for array in shard.layout.values())
        ]
        static = _names(shards) - _names(in_time or shards)  # as in CMIP's file of orography
        shards = [shard for shard in shards if shard.layout.keys() - static]
        if unused := unused + sorted(filter(self.options.wants, static)):
            warnings[str(unused)] = (
                f"{path}: left out arrays without numbers for each sample: {name_list(unused)}"
            )
        by_column = {
            name: [shard.layout[name] for shard in shards if name in shard.layout]
            for name in sorted(_names(shards))
            if self.options.wants(name)
        }
        firsts = [arrays[0] for arrays in by_column.values()]
        width = max(1, sum(array.column.width for array in firsts))
        at_once = min(shards[0].rows[0], math.ceil(self.part_bytes(()) / width))
        unpacked = sum(array.column.width * min(array.chunk, len(array.times)) for array in firsts)
        if unpacked > max(MAX_REREADS * at_once * width, BLOCK_BYTES):
            warnings["chunks"] = (
                f"{path}: its chunks span so many samples that each is unpacked about "
                f"{unpacked // (at_once * width)} times; write chunks of a few whole samples, as "
                "nccopy -c time/1 does"
            )
        axes = self.options.axes
        if not axes or not any(array.sample_dim for array in firsts):
            return shards

        columns = {column.name: column for shard in shards for column in shard.columns}
        columns = dict(sorted(columns.items()))
        grid: dict[str, Any] = {}
        for name, arrays in by_column.items():
            arrays[:] = [named.turned(array, axes, grid, warnings) for array in arrays]
            columns[name] = arrays[0].column
            for array in arrays:
                common = common_column(columns[name], array.column)
                if common is None:
                    raise DataError(
                        f"column {name!r}: expected {columns[name]} along {arrays[0].dims}, as in "
                        f"{arrays[0].file.path}, got {array.column} in {array.file.path}; leave "
                        "the column out"
                    )
                columns[name] = common
        if axes["targets"] is None:
            axes["targets"] = [name for name in by_column if columns[name].shape] or [*by_column]
        grid = {dim: own for dim, own in (axes["coordinates"] | grid).items() if own}
        by_column = {name: named.by_member(arrays) for name, arrays in by_column.items()}
        samples, times = named.joined(by_column, axes, warnings)
        for name in [name for name in samples if name not in by_column]:
            present = name.removesuffix(NEXT)
            by_column[name] = by_column[present]
            columns[name] = columns[present]._replace(name=name)
            width += columns[name].width
        return list(_joined_shards(by_column, samples, times, (*columns.values(),), width, grid))

    def describe(self, shard: FileShard, block: int, row: int | None = None) -> str:
        """See FileFormat."""
        if row is not None and isinstance(shard.layout, JoinedBlock):
            ((array, rows), *_) = _slice_of(next(iter(shard.layout.pieces.values())), row, row + 1)
            return f"{array.file.path}, sample {rows[0]:,}"
        return super().describe(shard, block, row)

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
            part: dict[str, Any] = {}
            for name, *_ in columns:
                if isinstance(shard.layout, JoinedBlock):
                    pieces = _slice_of(shard.layout.pieces[name], first, last)
                else:
                    pieces = [(shard.layout[name], range(first, last))]
                values = [self._read(*piece) for piece in pieces]
                if isinstance(values[0], list):
                    part[name] = [text for texts in values for text in texts]
                else:
                    part[name] = np.concatenate(values) if values[1:] else values[0]
            yield part

    def _read(self, array: NamedArray, rows: range) -> Any:
        """Return some samples of an array, in the run's layout."""
        parts: dict[Any, slice] = {array.axis: slice(rows.start, rows.stop)}
        for dim, position in array.member.items():
            parts[array.members[dim][0]] = slice(position, position + 1)
        parts.pop(None, None)
        with _lock:
            variable = self._variables(array.file)[array.path]
            lengths = variable.array.shape
            values = variable.read(tuple(parts.get(i, slice(None)) for i in range(len(lengths))))
        if isinstance(values, list):
            return values
        shape = [length for i, length in enumerate(lengths) if i not in parts]
        values = np.moveaxis(values, [*parts], range(len(parts))).reshape(len(rows), *shape)
        if not array.turn:
            return values
        for axis, cells in array.turn:
            values = values[:, *[slice(None)] * axis, cells]
        return np.ascontiguousarray(values.transpose(0, *(1 + axis for axis, _ in array.turn)))


def _sample_dims(
    main: FileVariable, used: dict[str, FileVariable], coordinates: Any, axes: dict[str, Any]
) -> list[str]:
    """Return the samples' dims: by the option, else as the run has them, else by their names."""
    name = next(name for name, variable in used.items() if variable is main)
    known = axes["variables"].get(name, {}).get("dims")
    has_known_dims = bool(known) and {*known} <= {*main.dims} and "dim_" not in "".join(known)
    if axes["sample_dim"] and not (has_known_dims and axes.get("predicts")):
        return [*axes["sample_dim"].split(",")]
    if has_known_dims:
        return named.stored_sample_dims(main.dims, known, coordinates)
    return named.sample_dims(main.dims, [each.dims for each in used.values()], coordinates, axes)


def _names(shards: list[FileShard]) -> set[str]:
    return {name for shard in shards for name in shard.layout}


def _blocks(arrays: Collection[NamedArray], samples: int) -> list[int]:
    """Return the rows of each block, which are whole chunks of the widest array."""
    widest = max(arrays, key=lambda array: array.column.width)
    return even_blocks(samples, sum(array.column.width for array in arrays), widest.chunk)


def _joined_shards(
    by_column: dict[str, list[NamedArray]],
    samples: dict[str, Any],
    times: Any,
    columns: tuple[FileColumn, ...],
    width: int,
    grid: dict[str, Any],
) -> Iterator[FileShard]:
    """Yield a shard for each block. samples, times: as `axes.joined` returns them."""
    first, *_ = firsts = [arrays[0] for arrays in by_column.values()]
    attributes = first.coordinates.get(first.sample_dim, {}).get("attributes")
    cuts = np.cumsum([0, *_blocks([array for array in firsts if array.dims] or firsts, len(times))])
    places = {}
    for name, arrays in by_column.items():
        starts = np.cumsum([0, *(len(array.times) for array in arrays)])
        numbers = np.searchsorted(starts, samples[name], "right") - 1
        places[name] = np.stack([numbers, samples[name] - starts[numbers]], 1)
        partitions = np.array([hash(str(folder_values(array.file))) for array in arrays])
        cuts = np.union1d(cuts, run_bounds(partitions[numbers]))  # a shard lies in one
    for start, stop in itertools.pairwise(cuts.tolist()):
        pieces = collections.defaultdict(list)
        for name, arrays in by_column.items():
            block = places[name][start:stop]
            jumps = (np.diff(block, axis=0) != (0, 1)).any(1)
            for run in np.split(block, 1 + np.flatnonzero(jumps)):
                number, row = run[0].tolist()
                array = arrays[number]._replace(times=(), coordinates={})
                pieces[name].append((array, range(row, row + len(run))))
        files = dict.fromkeys(array.file for runs in pieces.values() for array, _ in runs)
        labels = [array.labels for array, rows in next(iter(pieces.values())) for _ in rows]
        along = {
            dim: {"values": np.array(values), "attributes": None}
            for dim, values in zip(first.members, zip(*labels, strict=True), strict=True)
        }
        along[first.sample_dim] = {"values": times[start:stop], "attributes": attributes}
        layout = JoinedBlock(pieces, along, grid)
        yield FileShard((*files,), columns, [stop - start], [(stop - start) * width], layout)


def _slice_of(pieces: Pieces, start: int, stop: int) -> Pieces:
    """Return the pieces of some consecutive samples of a block."""
    chosen = []
    for array, rows in pieces:
        if inside := rows[max(0, start) : max(0, stop)]:
            chosen.append((array, inside))
        start -= len(rows)
        stop -= len(rows)
    return chosen


def _read_coordinates(variables: dict[str, FileVariable], paths: set[str]) -> dict[str, Any]:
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
            elif (
                variable.array.ndim == 2
                and (axis := named.map_axis(name, variable.dims)) is not None
            ):
                means = variable.read(...).mean(1 - axis, float)
                if len(np.unique(means[np.isfinite(means)])) == len(means):
                    derived = {"values": means.tolist(), "attributes": {}, "is_derived": True}
                    coordinates.setdefault(variable.dims[axis], derived)
    return coordinates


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
        for key in ("coordinates", "bounds", "climatology", "grid_mapping"):
            names.update(_text(variable.attributes.get(key, "")).split())
    return {path for path in variables if path.rpartition("/")[2] in names}


def _text(attribute: Any) -> str:
    texts = (text for text in np.ravel(attribute).tolist() if isinstance(text, str | bytes))
    return " ".join(
        text if isinstance(text, str) else text.decode(errors="replace") for text in texts
    )


def _has_rows(array: Any) -> bool:
    """Return whether an array has rows of numbers, or one text in each row."""
    return bool(array.shape) and array.dtype.kind in ("buifc" if array.ndim > 1 else "buifcOSTU")


def _main_variable(variables: dict[str, FileVariable]) -> FileVariable:
    """Return the array whose first axis is that of the samples: x, or else the largest."""
    largest = max(variables.values(), key=lambda item: (item.array.size, item.array.ndim))
    x = variables.get("x", largest)
    is_grid = {*x.array.shape} <= {*largest.array.shape[1:]}
    return largest if is_grid else x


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
                        attributes[_LACKS_FILTER] = number
            scales = [[array]] if array.is_scale else array.dims
            try:
                dimensions = [axis[0].name.rpartition("/")[2] if axis else None for axis in scales]
            except (RuntimeError, KeyError, ValueError, AttributeError):
                dimensions = None  # the array was copied without the dims that it links to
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
            if (
                "_ARRAY_DIMENSIONS" in attributes and array.fill_value is not None
            ):  # xarray's, in Zarr 2
                attributes["_FillValue"] = array.fill_value
            names = getattr(array.metadata, "dimension_names", attributes.get("_ARRAY_DIMENSIONS"))
            yield path, FileVariable(array, attributes, names, array.fill_value, array.chunks)
