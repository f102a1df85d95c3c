"""HDF5, NetCDF and Zarr: each array is a column, with the samples along its first axis.

Training and predictions go by the names of the axes instead, if files have any (axes.py).
"""

from __future__ import annotations

import collections
import contextlib
import itertools
import math
import re
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager
from typing import Any, NamedTuple

import numpy as np

from hpcai.common.text import name_list, printable
from hpcai.data.encoding.spec import NEXT
from hpcai.data.loading.columns import FileColumn, common_column
from hpcai.data.loading.formats import axes as named
from hpcai.data.loading.formats import cells
from hpcai.data.loading.formats.array_files import UNREADABLE, FileVariable, attribute_text, opened
from hpcai.data.loading.formats.array_layout import NamedArray
from hpcai.data.loading.formats.coordinates import (
    FileCoordinates,
    SampleAxes,
    coordinate_paths,
    read_coordinate,
)
from hpcai.data.loading.formats.format import BLOCK_BYTES, FileFormat, FileShard, even_blocks
from hpcai.data.loading.formats.sample_dims import SNAPSHOTS, sample_dims, without_members
from hpcai.data.loading.formats.times import SampleCoordinate
from hpcai.data.loading.order import run_bounds
from hpcai.data.loading.partitions import folder_values
from hpcai.data.loading.splits import NAMED, SPLITS
from hpcai.data.loading.storage import ZARR, DataFile
from hpcai.errors import DataError, UsageError

_SPLIT_MARK = re.compile(r"^(train|test|val|validation)[/_]|_(train|test|val|validation)$")

MAX_REREADS = 4
"""Chunks that make an epoch unpack a file more often get a warning."""

Pieces = list[tuple[NamedArray, range]]


class JoinedBlock(NamedTuple):
    """Samples that may lie in several files.

    Attributes:
        pieces: by column, the arrays and their rows.
        samples: the coordinate of each dim of the samples.
        auxiliary: their other coordinates, by name.
        grid: in the first block, the coordinates of all blocks' cells; see `cells.grids`.
    """

    pieces: dict[str, Pieces]
    samples: dict[str, SampleCoordinate]
    auxiliary: dict[str, SampleCoordinate]
    grid: dict[str, Any]


class NamedArrays(FileFormat):
    """A shard is one split of a file. Its layout has a `NamedArray` for each column.

    With named axes, `joined` makes a shard of each block, whose layout is a `JoinedBlock`.
    """

    name = "HDF5/NetCDF/Zarr"
    suffixes = (".h5", ".hdf5", ".nc", ".nc4", ZARR)
    streams_blocks = True
    uses_arrow = False

    def _opened(self, file: DataFile) -> AbstractContextManager[dict[str, FileVariable]]:
        return opened(self.storage, file, self.options.fills)

    def with_inner_splits(self, files: list[DataFile]) -> list[DataFile]:
        """Return each file once for each split that the names of its arrays mark."""
        found = {}
        for file in files:
            # The scan reports a failure.
            with contextlib.suppress(Exception), self._opened(file) as variables:
                found[file] = _by_split(variables).keys()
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
        with self._opened(file) as variables:
            splits = _by_split(variables)
            paths = splits.pop(file.split, None) or splits.pop("")
            coordinates = coordinate_paths(variables).difference(self.options.columns or ())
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
            identifiers = self._identifiers(variables)
        columns = {name: array.column for name, array in arrays.items()}
        # Unwanted columns count too, so that predictions find the blocks of training.
        rows = _blocks(arrays.values(), len(next(iter(arrays.values())).times))
        width = sum(columns[name].width for name in filter(wants, columns))
        unused = [path for name, path in paths.items() if name not in columns]
        unused += splits.get("", ())
        # A coordinate is ignored by its name in any group, or by the name that the run has for it.
        labels = {path.rpartition("/")[2] for path in coordinates}
        labels |= {*(self.options.axes or {}).get("coordinates", ())}
        for name in (*unused, *sorted(labels & {*self.options.ignore})):
            if not wants(name):  # the options may name it
                columns.setdefault(name, FileColumn(name, "null"))
        sizes = [count * width for count in rows]
        unused = [path for path in unused if wants(path) and path not in coordinates | identifiers]
        return FileShard(shard.files, (*columns.values(),), rows, sizes, arrays, unused=unused)

    def _identifiers(self, variables: dict[str, FileVariable]) -> set[str]:
        """Return the arrays that name stations, profiles or trajectories, as coordinates do."""
        return {
            path
            for path, variable in variables.items()
            if attribute_text(variable.attributes.get("cf_role", "")).endswith("_id")
            or path in self.storage.identifiers
        }

    def _arrays(
        self,
        file: DataFile,
        paths: dict[str, str],
        variables: dict[str, FileVariable],
        declared: set[str],
        used: dict[str, FileVariable],
    ) -> dict[str, NamedArray]:
        """Return by column the arrays that have the main array's samples. Raises: UsageError."""
        axes = self.options.axes
        main = _main_variable(used)
        dim = ""
        samples: dict[str, int] = {}
        of_main = SampleAxes(range(main.array.shape[0]))
        in_file = FileCoordinates(variables, declared | self._identifiers(variables), axes)
        if axes and (axes["lead"] or axes["sample_dim"] or any((main.dimensions or [])[1:])):
            main_name = next(name for name, variable in used.items() if variable is main)
            coordinates = in_file.by_dim(paths[main_name])
            used_dims = {name: variable.dims for name, variable in used.items()}
            located = in_file.located_dims()
            *further, dim = sample_dims(main_name, used_dims, coordinates, located, axes)
            if dim not in (*main.dims, *variables, *coordinates, SNAPSHOTS) or {*further} - {
                *main.dims
            }:
                raise UsageError(
                    f"{file.path}: expected one of {name_list([*main.dims, SNAPSHOTS])} as "
                    f"--sample-dim, got {axes['sample_dim']}"
                )
            for each in (*further, dim):
                samples[each] = main.array.shape[main.dims.index(each)] if each in main.dims else 1
            of_main = in_file.along(paths[main_name], samples)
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
                belongs = _has_rows(variable.array) and variable.array.shape[axis] == samples[dim]
            if not belongs or path in declared:
                continue
            if UNREADABLE in variable.attributes and self.options.wants(name):
                raise UsageError(f"{file.path}: {path} needs {variable.attributes[UNREADABLE]}")
            chunk = variable.chunks[axis] if variable.chunks and axis is not None else 1
            stated = (
                in_file.along(path, samples) if samples and self.options.wants(name) else of_main
            )
            members = {
                member: (dims.index(member), ids)
                if member in dims
                else (None, of_main.members[member])
                for member, ids in stated.members.items()
            }
            if not axes and self.options.wants(name):
                stated = stated._replace(own=in_file.of_cells(path))
            of_samples = axis, *(position for position, _ in members.values())
            arrays[name] = NamedArray(
                file,
                path,
                variable.column(name, of_samples),
                [other for i, other in enumerate(dims) if i not in of_samples],
                axis,
                chunk,
                variable.description,
                dim,
                stated.times,
                stated.coordinates,
                members,
                own=stated.own,
                fill_warning=variable.fill_warning(),
            )
        return arrays

    def joined(self, shards: list[FileShard], warnings: dict[str, str]) -> list[FileShard]:
        """See FileFormat. Blocks of named axes do not depend on how files divide the samples."""
        path = shards[0].files[0].path
        unused = sorted({name for shard in shards for name in shard.unused})
        in_time = [
            shard
            for shard in shards
            if any(array.sample_dim != SNAPSHOTS for array in shard.layout.values())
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
        for text in dict.fromkeys(array.fill_warning for array in firsts if array.fill_warning):
            names = [array.path for array in firsts if array.fill_warning == text]
            warnings[text] = f"{path}: {name_list(names)}: {text}"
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
            for arrays in by_column.values():
                named.compare_stored(arrays, self.options.ignore, warnings)
            self._require_match(warnings)
            return [*map(_without_coordinates, shards)]

        columns = {column.name: column for shard in shards for column in shard.columns}
        columns = dict(sorted(columns.items()))
        if not all(array.members for array in firsts):  # as with observations in their own file
            by_column = {name: [*map(without_members, each)] for name, each in by_column.items()}
        for name, arrays in by_column.items():
            arrays[:] = [*named.turned(arrays, axes, warnings)]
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
        grid = cells.grids(axes, by_column)
        by_column = named.by_member(by_column, axes, warnings)
        samples, along = named.joined(by_column, axes, warnings)
        self._require_match(warnings)
        for name in [name for name in samples if name not in by_column]:
            present = name.removesuffix(NEXT)
            by_column[name] = by_column[present]
            columns[name] = columns[present]._replace(name=name)
            width += columns[name].width
        return list(_joined_shards(by_column, samples, along, (*columns.values(),), width, grid))

    def _require_match(self, warnings: dict[str, str]) -> None:
        """Raise DataError if the files name other cells than those that they would be taken for."""
        mismatch = warnings.pop(cells.MISMATCH, "")
        if mismatch and not self.options.resumes:
            raise DataError(printable(mismatch))

    def whole(self, coordinate: dict[str, Any]) -> dict[str, Any]:
        """Return a coordinate of a grid with its "values", which large ones leave in their file."""
        if "sources" not in coordinate:
            return coordinate
        (first, *_) = sources = coordinate["sources"]
        with self._opened(first.file) as variables:
            stored: Any = read_coordinate(variables[first.path], first.path)
        values = np.transpose(stored.values, [source.axis for source in sources])
        for axis, source in enumerate(sources):
            values = values[*[slice(None)] * axis, source.cells]
        return coordinate | {"values": values, "attributes": stored.attributes}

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
        with self._opened(array.file) as variables:
            variable = variables[array.path]
            lengths = variable.array.shape
            values = variable.read(tuple(parts.get(i, slice(None)) for i in range(len(lengths))))
        if isinstance(values, list):
            return values
        shape = [length for i, length in enumerate(lengths) if i not in parts]
        values = np.moveaxis(values, [*parts], range(len(parts))).reshape(len(rows), *shape)
        if not array.turn:
            return values
        for axis, chosen in array.turn:
            values = values[:, *[slice(None)] * axis, chosen]
        return np.ascontiguousarray(values.transpose(0, *(1 + axis for axis, _ in array.turn)))


def _without_coordinates(shard: FileShard) -> FileShard:
    return shard._replace(layout={name: a._replace(own=()) for name, a in shard.layout.items()})


def _names(shards: list[FileShard]) -> set[str]:
    return {name for shard in shards for name in shard.layout}


def _blocks(arrays: Collection[NamedArray], samples: int) -> list[int]:
    """Return the rows of each block, which are whole chunks of the widest array."""
    widest = max(arrays, key=lambda array: array.column.width)
    return even_blocks(samples, sum(array.column.width for array in arrays), widest.chunk)


def _joined_shards(
    by_column: dict[str, list[NamedArray]],
    samples: dict[str, Any],
    along: dict[str, SampleCoordinate],
    columns: tuple[FileColumn, ...],
    width: int,
    grid: dict[str, Any],
) -> Iterator[FileShard]:
    """Yield a shard for each block. samples, along: as `axes.joined` returns them."""
    first, *_ = firsts = [arrays[0] for arrays in by_column.values()]
    count = len(along[first.sample_dim].values)
    cuts = np.cumsum([0, *_blocks([array for array in firsts if array.dims] or firsts, count)])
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
                array = arrays[number]._replace(times=(), coordinates={}, own=(), located={})
                pieces[name].append((array, range(row, row + len(run))))
        files = dict.fromkeys(array.file for runs in pieces.values() for array, _ in runs)
        auxiliary = {name: each.take(slice(start, stop)) for name, each in along.items()}
        of_dims = {dim: auxiliary.pop(dim) for dim in (*first.members, first.sample_dim)}
        layout = JoinedBlock(pieces, of_dims, auxiliary, {} if start else grid)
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


def _has_rows(array: Any) -> bool:
    """Return whether an array has rows of numbers, or one text in each row."""
    return bool(array.shape) and array.dtype.kind in ("buifc" if array.ndim > 1 else "buifcOSTU")


def _main_variable(variables: dict[str, FileVariable]) -> FileVariable:
    """Return the array whose first axis is that of the samples: x, or else the largest."""
    largest = max(variables.values(), key=lambda item: (item.array.size, item.array.ndim))
    x = variables.get("x", largest)
    is_grid = {*x.array.shape} <= {*largest.array.shape[1:]}
    return largest if is_grid else x
