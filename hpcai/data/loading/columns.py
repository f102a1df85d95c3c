"""Columns, and the form in which the loader holds their values: flat buffers, which ranks can
share, gather and send.

A column of numbers is a numpy array with a row for each sample. Every other column is an Arrow
array with the bytes of each cell.
"""

from __future__ import annotations

import io
import itertools
import json
import math
import pickle
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Literal, NamedTuple

import numpy as np

from hpcai.core.text import name_list, one_line
from hpcai.core.xp import Array
from hpcai.data.loading import lazy_arrow as pa
from hpcai.data.transforms import as_column as as_column
from hpcai.data.transforms import is_exact
from hpcai.errors import DataError, HpcaiError

Kind = Literal["numbers", "nullable", "list", "text", "bytes", "image", "sound", "object", "null"]
"""A cell of "numbers" has a fixed shape, a "nullable" is an integer, a boolean or None, and a
"list" has any number of numbers.

Images and sounds are held as their files' bytes. An "object" is any other value, such as a dict. A
"null" column has no value, so its kind is unknown.
"""

Rows = dict[str, Any]
"""The values of some samples by column, in the form that the loader holds."""

MEDIA: tuple[Kind, ...] = ("image", "sound")

_FEATURES: dict[str, Kind] = {"Image": "image", "Audio": "sound"}
"""The kinds of the features that Hugging Face's `datasets` names in a schema."""

REASONS = "\0reasons"
"""The column that says why a sample is broken; None for an intact one."""

OBJECTS = {b"hpcai": b"object"}
"""The metadata of a field that `shard` wrote from objects. Its type may differ from file to file.
"""

ENCODED = ("hpcai_json", "hpcai_npy")
"""The fields of a struct in which `shard` writes the cells that no Arrow type holds exactly.

Each cell uses one.
"""

_GAPS = bytes.fromhex("f59c1e6ab3d74708c2e95b10a48d3f76")
"""Random bytes that begin a held list of integers or booleans of which some are missing; the list
follows as JSON.

The mark is on the cell and not on the column, since Parquet's footer does not tell a missing
element from an empty list.
"""


class FileColumn(NamedTuple):
    """A column of a source.

    Attributes:
        dtype: of its numbers, also within lists.
        shape: of a cell of numbers.
        classes: the names of labels.
        arrow_type: of objects, if all files state the same.
        has_large_integers: whether a scan has seen integers that floats would round.
    """

    name: str
    kind: Kind
    dtype: Any = None
    shape: tuple[int, ...] = ()
    classes: tuple[str, ...] = ()
    arrow_type: Any = None
    has_large_integers: bool = False

    @property
    def width(self) -> int:
        """The bytes that each cell takes: all of them for numbers, else those of its offset."""
        if self.kind == "nullable":
            return 9 + int(self.dtype.itemsize)
        return int(self.dtype.itemsize * math.prod(self.shape)) if self.kind == "numbers" else 9

    def __str__(self) -> str:
        if self.kind == "nullable":
            return f"{self.dtype} or None"
        if self.kind != "numbers":
            return f"list of {self.dtype}" if self.kind == "list" else self.kind
        numbers = f"{self.dtype} {self.shape}" if self.shape else str(self.dtype)
        return (
            f"{numbers}, {len(self.classes)} classes ({name_list(self.classes)})"
            if self.classes
            else numbers
        )


def of_schema(schema: pa.Schema) -> tuple[FileColumn, ...]:
    """Return the columns of an Arrow schema. Raises: ValueError if two have one name."""
    if len(set(schema.names)) < len(schema.names):
        raise ValueError(
            "two columns have the name "
            f"{next(name for name in schema.names if schema.names.count(name) > 1)!r}"
        )
    features = _features(schema)
    classes = class_names(schema)
    columns = []
    for field in schema:
        column = (
            FileColumn(field.name, "object")
            if field.metadata == OBJECTS
            else of_type(field.name, field.type)
        )
        if pa.types.is_struct(field.type) and (
            kind := _FEATURES.get(str(features.get(field.name, {}).get("_type")))
        ):
            column = FileColumn(field.name, kind)
        columns.append(column._replace(classes=classes.get(field.name, ())))
    return tuple(columns)


def class_names(schema: pa.Schema) -> dict[str, tuple[str, ...]]:
    """Return the names of the classes of each column that Hugging Face's `datasets` marks as
    labels.
    """
    features = _features(schema).items()
    return {
        name: tuple(feature.get("names", ()))
        for name, feature in features
        if feature.get("_type") == "ClassLabel"
    }


def _features(schema: pa.Schema) -> dict[str, dict[str, Any]]:
    features = (
        json.loads((schema.metadata or {}).get(b"huggingface", b"{}"))
        .get("info", {})
        .get("features")
        or {}
    )
    return {name: feature for name, feature in features.items() if isinstance(feature, dict)}


def of_type(name: str, arrow_type: pa.DataType) -> FileColumn:
    """Return the column for values of an Arrow type."""
    types = pa.types
    if isinstance(arrow_type, pa.FixedShapeTensorType):
        shape = tuple(arrow_type.shape[axis] for axis in _axes(arrow_type))
        return of_type(name, arrow_type.value_type)._replace(shape=shape)
    if isinstance(arrow_type, pa.BaseExtensionType):
        return of_type(name, arrow_type.storage_type)
    if types.is_dictionary(arrow_type):
        return of_type(name, arrow_type.value_type)
    if (
        types.is_integer(arrow_type)
        or types.is_floating(arrow_type)
        or types.is_boolean(arrow_type)
        or _is_time(arrow_type)
    ):
        return FileColumn(
            name, "numbers", pa.array([], arrow_type).to_numpy(zero_copy_only=False).dtype
        )
    if is_list(arrow_type):
        inner = of_type(name, arrow_type.value_type)
        if inner.kind == "numbers" and types.is_fixed_size_list(arrow_type):
            return inner._replace(shape=(arrow_type.list_size, *inner.shape))
        if inner.kind == "numbers" and not inner.shape:
            return inner._replace(kind="list")
        return FileColumn(name, "object", inner.dtype, arrow_type=arrow_type)
    if (
        types.is_string(arrow_type)
        or types.is_large_string(arrow_type)
        or types.is_string_view(arrow_type)
    ):
        return FileColumn(name, "text")
    binary = (
        types.is_binary,
        types.is_large_binary,
        types.is_binary_view,
        types.is_fixed_size_binary,
    )
    if any(check(arrow_type) for check in binary):
        return FileColumn(name, "bytes")
    return (
        FileColumn(name, "null")
        if types.is_null(arrow_type)
        else FileColumn(name, "object", arrow_type=arrow_type)
    )


def _axes(tensor: pa.FixedShapeTensorType) -> Sequence[int]:
    return list(tensor.permutation or range(len(tensor.shape)))


def is_list(arrow_type: pa.DataType) -> bool:
    """Return whether a type is one of Arrow's lists."""
    return bool(
        pa.types.is_list(arrow_type)
        or pa.types.is_large_list(arrow_type)
        or pa.types.is_fixed_size_list(arrow_type)
    )


def _is_time(arrow_type: pa.DataType) -> bool:
    return bool(
        pa.types.is_timestamp(arrow_type)
        or pa.types.is_date(arrow_type)
        or pa.types.is_duration(arrow_type)
    )


def times_as_in_tables(values: Any) -> Any:
    """Return Arrow's timestamps with a zone in their local time, and its times of day as texts.

    Other values stay as they are.
    """
    arrow_type = getattr(values, "type", None)
    if arrow_type is None:
        return values
    if pa.types.is_timestamp(arrow_type) and arrow_type.tz:
        return pa.compute.local_timestamp(values)
    return values.cast(pa.string()) if pa.types.is_time(arrow_type) else values


def with_gaps(column: FileColumn) -> FileColumn:
    """Return the column that holds missing values too.

    Floats have NaN for them, but would round integers.
    """
    if column.kind != "numbers" or column.dtype.kind in "fmM":
        return column
    return column._replace(kind="object" if column.shape else "nullable")


def has_gaps(values: Any) -> bool:
    """Return whether an Arrow array of a column of numbers lacks any."""
    values = _plain(values)
    return bool(values.null_count) or (is_list(values.type) and has_gaps(values.flatten()))


def common(first: FileColumn, second: FileColumn) -> FileColumn | None:
    """Return the column that holds the values of both; None if there is none."""
    if first == second:
        return first
    for one, other in ((first, second), (second, first)):
        if one.kind == "null" or (_has_empty_lists(one) and other.kind in ("list", "object")):
            return with_gaps(other)
        if one.kind == "nullable" or (one.kind == "object" and one.shape):
            complete = common(one._replace(kind="numbers"), other)
            return complete and with_gaps(complete)
    if (first.kind, first.shape, first.classes) != (second.kind, second.shape, second.classes):
        return None
    if first.dtype is None or second.dtype is None:
        return FileColumn(first.name, first.kind)
    kinds = {first.dtype.kind, second.dtype.kind}
    if len(kinds) > 1 and not kinds <= set("uif"):
        return None
    dtype = np.result_type(first.dtype, second.dtype)
    is_large = first.has_large_integers or second.has_large_integers
    if dtype.kind == "f" and (is_large or "f" not in kinds):  # u64 with i64 gives floats too
        return None
    return first._replace(dtype=dtype, arrow_type=None, has_large_integers=is_large)


def _has_empty_lists(column: FileColumn) -> bool:
    return (
        column.arrow_type is not None
        and is_list(column.arrow_type)
        and pa.types.is_null(column.arrow_type.value_type)
    )


class MissingValues(DataError):
    """A column cannot give the values that were written.

    The file is intact, so `skip_broken` does not skip it.
    """


class BrokenCell(NamedTuple):
    """Takes the place of a cell that cannot be read, so that it costs one sample and not its block."""

    reason: str


def decoded(decode: Callable[[Any], Any], content: Any) -> Any:
    """Return decode(content), or a BrokenCell if the content makes that fail, or is one."""
    if isinstance(content, BrokenCell):
        return content
    try:
        return decode(content)
    except (HpcaiError, MemoryError):
        raise
    except Exception as error:  # each decoder has its own classes
        return BrokenCell(one_line(error) or type(error).__name__)


def held_rows(columns: Sequence[FileColumn], values: Mapping[str, Any], count: int) -> Rows:
    """Return `count` samples as the loader holds them.

    If cells are broken, they are blank, and the rows have REASONS too.

    values: by column, as `held` takes them; a column that is absent has missing cells.
    Raises: MissingValues.
    """
    reasons: dict[int, str] = {}

    def bisected(column: FileColumn, cells: Any, start: int) -> Rows:
        result = decoded(lambda part: held(column, part), cells)
        if not isinstance(result, BrokenCell):
            return {column.name: result}
        if half := len(cells) // 2:
            return joined(
                [
                    bisected(column, cells[:half], start),
                    bisected(column, cells[half:], start + half),
                ]
            )
        reasons.setdefault(start, f"column {column.name!r}: {result.reason}")
        return blank([column], 1)

    rows: Rows = {}
    for column in columns:
        cells = values[column.name] if column.name in values else [None] * count
        rows |= bisected(column, cells, 0)
    if reasons:
        rows[REASONS] = np.array([reasons.get(row) for row in range(count)], object)
    return rows


def held(column: FileColumn, values: Any) -> Any:
    """Return values in the form that the loader holds.

    values: a numpy array, an Arrow array, or a list of cells.

    Raises: MissingValues, and any error of a library for a broken cell.
    """
    if isinstance(values, np.ndarray):
        return _widened(column, values)
    if isinstance(values, list):
        return _held_cells(column, values)
    values = _plain(values)
    if column.kind in ("object", "null"):
        return _held_cells(column._replace(dtype=None), objects_of(column, values))
    if column.kind == "numbers":
        if column.dtype.kind in "biu" and has_gaps(values):
            raise MissingValues(
                f"column {column.name!r}: expected {column} in each row, as the file states, got "
                "missing values"
            )
        return _numbers(column, values).reshape(len(values), *column.shape)
    if pa.types.is_null(values.type):
        return pa.nulls(len(values), pa.large_binary())
    if column.kind == "nullable":
        offsets = np.arange(len(values) + 1) * column.dtype.itemsize
        return of_buffers(offsets, _numbers(column, values).view(np.uint8), missing_in(values))
    if column.kind == "list":
        return _held_lists(column, values)
    if pa.types.is_struct(values.type):
        content = values.flatten()[values.type.get_field_index("bytes")]
        if content.null_count > values.null_count:
            raise MissingValues(
                f"column {column.name!r}: expected each {column.kind} in the file, got only its "
                "path"
            )
        values = content
    values = values.cast(_large(values.type))
    values.validate(full=column.kind == "text")  # Parquet's reader does not check UTF-8
    return values.view(pa.large_binary())


def _held_cells(column: FileColumn, cells: list[Any]) -> Any:
    if BrokenCell in map(type, cells):
        raise ValueError(next(cell.reason for cell in cells if isinstance(cell, BrokenCell)))
    if column.kind in ("object", "null"):
        return pa.array(
            [pickle.dumps(_as_array(cell, column), 5) for cell in cells], pa.large_binary()
        )
    if column.kind == "numbers":
        return np.array(cells, column.dtype)
    if column.kind in ("nullable", "list"):
        numbers = pa.from_numpy_dtype(column.dtype)
        return held(
            column, pa.array(cells, pa.large_list(numbers) if column.kind == "list" else numbers)
        )
    return pa.array(cells, pa.large_string() if column.kind == "text" else pa.large_binary()).view(
        pa.large_binary()
    )


def objects_of(column: FileColumn, values: pa.Array) -> list[Any]:
    """Return Arrow's values as the cells of a column of objects."""
    values = _plain(values)
    if pa.types.is_struct(values.type) and tuple(field.name for field in values.type) == ENCODED:
        texts, arrays = (field.to_pylist() for field in values.flatten())
        return [
            of_npy(array) if text is None else json.loads(text)
            for text, array in zip(texts, arrays, strict=True)
        ]
    if column.dtype is None:
        column = column._replace(dtype=of_type("", values.type).dtype)
    return [_as_array(cell, column) for cell in values.to_pylist()]


def _held_lists(column: FileColumn, values: pa.Array) -> pa.Array:
    elements = _plain(values.flatten())
    ends = np.concatenate(
        [[0], np.cumsum(values.value_lengths().fill_null(0).to_numpy(), dtype=np.int64)]
    )
    lists = of_buffers(
        ends * column.dtype.itemsize, _numbers(column, elements).view(np.uint8), missing_in(values)
    )
    if not elements.null_count or column.dtype.kind in "fmM":
        return lists
    cells = lists.to_pylist()
    for row in np.unique(
        np.searchsorted(ends, np.flatnonzero(missing_in(elements)), "right") - 1
    ).tolist():
        text = json.dumps(values[row].as_py()).encode()
        cells[row] = _GAPS + text.ljust(len(text) + -len(text) % column.dtype.itemsize)
    return pa.array(cells, pa.large_binary())


def _plain(values: Any) -> pa.Array:
    """Return Arrow's values as one array, without an extension type or a dictionary."""
    if isinstance(values, pa.ChunkedArray):
        values = values.chunk(0) if values.num_chunks == 1 else values.combine_chunks()
    if isinstance(values.type, pa.FixedShapeTensorType) and _axes(values.type) != sorted(
        _axes(values.type)
    ):
        storage = values.storage
        size = storage.type.list_size
        within = np.arange(size).reshape(values.type.shape).transpose(_axes(values.type)).ravel()
        starts = (storage.offset + np.arange(len(storage))) * size
        elements = storage.values.take(np.add.outer(starts, within).ravel())
        return pa.FixedSizeListArray.from_arrays(elements, size, mask=storage.is_null())
    if isinstance(values, pa.ExtensionArray):
        values = values.storage
    if isinstance(values, pa.DictionaryArray):
        values = values.cast(
            pa.dictionary(pa.int64(), _large(values.type.value_type))
        ).dictionary_decode()
    return values


def _large(arrow_type: pa.DataType) -> pa.DataType:
    kind = of_type("", arrow_type).kind
    return (
        pa.large_string()
        if kind == "text"
        else pa.large_binary()
        if kind == "bytes"
        else arrow_type
    )


def _numbers(column: FileColumn, values: pa.Array) -> Array:
    """Return the flat values of an Arrow array of numbers, or of lists of a fixed size; NaN, NaT or
    0 for a missing number.
    """
    is_nested = pa.types.is_fixed_size_list(values.type)
    is_untyped = pa.types.is_null(values.type)
    if is_untyped or (values.null_count and not pa.types.is_floating(values.type)):
        size = math.prod(column.shape if is_untyped else of_type("", values.type).shape)
        numbers = np.full(
            (len(values), size), np.array(None if column.dtype.kind in "fmM" else 0, column.dtype)
        )
        if values.null_count < len(values):
            numbers[~missing_in(values)] = _numbers(column, values.drop_null()).reshape(-1, size)
        return numbers.reshape(-1)
    if is_nested:
        return _numbers(column, _plain(values.flatten()))
    return _widened(column, values.to_numpy(zero_copy_only=False))


def _widened(column: FileColumn, numbers: Array) -> Array:
    """Return a file's numbers in the dtype of all files.

    Raises: MissingValues if that changes any.
    """
    result = numbers.astype(column.dtype, copy=False)
    if result is not numbers and numbers.dtype.kind in "iumM" and not is_exact(numbers, result):
        raise MissingValues(
            f"column {column.name!r}: expected values that fit into the {column.dtype} of other "
            f"files, got larger ones of {numbers.dtype}; write all files with one type, or leave "
            "the column out"
        )
    return result


def _as_array(cell: Any, column: FileColumn) -> Any:
    """Return nested lists of numbers as an array, if they are complete and rectangular."""
    if column.dtype is None or not isinstance(cell, list):
        return cell
    try:
        array = np.array(cell)
    except ValueError:
        return cell
    if array.dtype.kind == "f" and column.dtype.kind == "u":
        # numpy has rounded integers on both sides of 2**63
        array = np.array(cell, column.dtype)
    if column.shape:
        array = array.reshape(column.shape)
    return array.tolist() if array.dtype == object else _widened(column, array)


def of_npy(content: bytes) -> Array:
    """Return the array of an .npy file, in the machine's byte order."""
    array = np.load(io.BytesIO(content), allow_pickle=False)
    return array.astype(array.dtype.newbyteorder("="), copy=False)


def require_valid(values: Any) -> None:
    """Raise ArrowInvalid for damaged offsets in an Arrow array.

    A text that is no UTF-8 is left to `held_rows`.
    """
    for chunk in getattr(values, "chunks", [values]):
        try:
            chunk.validate(full=True)
        except pa.ArrowInvalid:
            chunk.validate()
            chunk.view(_with_bytes(chunk.type)).validate(full=True)


def _with_bytes(arrow_type: pa.DataType) -> pa.DataType:
    """Return the type with bytes in place of texts."""
    if pa.types.is_struct(arrow_type):
        return pa.struct([field.with_type(_with_bytes(field.type)) for field in arrow_type])
    if pa.types.is_dictionary(arrow_type):
        return pa.dictionary(arrow_type.index_type, _with_bytes(arrow_type.value_type))
    if pa.types.is_large_list(arrow_type):
        return pa.large_list(_with_bytes(arrow_type.value_type))
    if is_list(arrow_type) or pa.types.is_map(arrow_type):
        return pa.list_(_with_bytes(arrow_type.field(0).type), getattr(arrow_type, "list_size", -1))
    binary = {
        "string": pa.binary(),
        "large_string": pa.large_binary(),
        "string_view": pa.binary_view(),
    }
    return binary.get(str(arrow_type), arrow_type)


def missing_in(values: pa.Array) -> Array:
    """Return whether each cell is missing."""
    return values.is_null().to_numpy(zero_copy_only=False)


def of_buffers(offsets: Array, content: Array, missing: Array) -> pa.Array:
    """Return cells of bytes without a copy. offsets: (n + 1,) i64; content: u8; missing: (n,) bool."""
    valid = pa.py_buffer(np.packbits(~missing, bitorder="little")) if missing.any() else None
    return pa.Array.from_buffers(
        pa.large_binary(), len(missing), [valid, pa.py_buffer(offsets), pa.py_buffer(content)]
    )


def buffers(cells: pa.Array) -> tuple[Array, Array]:
    """Return the offsets of cells, (n + 1,) i64 from 0, and their bytes."""
    if not len(cells):
        return np.zeros(1, np.int64), np.zeros(0, np.uint8)
    _, offsets_buffer, content = cells.buffers()
    offsets = np.frombuffer(offsets_buffer, np.int64, len(cells) + 1, 8 * cells.offset)
    return offsets - offsets[0], np.frombuffer(content or b"", np.uint8)[offsets[0] : offsets[-1]]


def blank(columns: Sequence[FileColumn], count: int) -> Rows:
    """Return rows of zeros and missing cells."""
    return {
        column.name: np.zeros((count, *column.shape), column.dtype)
        if column.kind == "numbers"
        else pa.nulls(count, pa.large_binary())
        for column in columns
    }


def taken(rows: Rows, index: Array) -> Rows:
    """Return a copy of these rows. index: i64, within the rows."""
    if all(isinstance(values, np.ndarray) for values in rows.values()):
        return {name: values.take(index, 0) for name, values in rows.items()}
    positions = pa.Array.from_buffers(
        pa.int64(), len(index), [None, pa.py_buffer(np.ascontiguousarray(index, np.int64))]
    )
    return {
        name: values.take(index, 0) if isinstance(values, np.ndarray) else values.take(positions)
        for name, values in rows.items()
    }


def joined(parts: Sequence[Rows]) -> Rows:
    """Return the rows of all parts, of which there is at least one."""
    if len(parts) == 1:
        return parts[0]
    return {
        name: (np.concatenate if isinstance(values, np.ndarray) else pa.concat_arrays)(
            [part[name] for part in parts]
        )
        for name, values in parts[0].items()
    }


def size_of(rows: Mapping[str, Any]) -> int:
    """Return the bytes of rows."""
    return sum(values.nbytes for values in rows.values())


def cells_of(column: FileColumn, values: Any) -> Array:
    """Return held values as a user gets them: one array if the cells are numbers of one shape, else
    a 1-d object array.

    Images and sounds stay bytes.
    """
    if column.kind == "numbers":
        return values
    if column.kind == "nullable":
        cells = np.full(len(values), None)
        offsets, content = buffers(values)
        present = ~missing_in(values)
        cells[present] = content.view(column.dtype)[offsets[:-1][present] // column.dtype.itemsize]
        return cells
    if column.kind == "list":
        return _lists(column, values)
    if column.kind in ("object", "null"):
        # `held` made these bytes, not the file
        return as_column([pickle.loads(cell) for cell in values.to_pylist()])
    return (values.view(pa.large_string()) if column.kind == "text" else values).to_numpy(
        zero_copy_only=False
    )


def _lists(column: FileColumn, values: pa.Array) -> Array:
    offsets, content = buffers(values)
    numbers = content.view(column.dtype).copy()
    ends = offsets // column.dtype.itemsize
    incomplete = []
    if column.dtype.kind in "biu" and len(content):
        candidates = (content.take(offsets[:-1], mode="clip") == _GAPS[0]).nonzero()[0].tolist()
        incomplete = [
            row
            for row in candidates
            if content[offsets[row] : offsets[row + 1]].tobytes().startswith(_GAPS)
        ]
    if (
        len(values)
        and not values.null_count
        and not incomplete
        and (ends[1:] - ends[:-1] == ends[1]).all()
    ):
        return numbers.reshape(len(values), ends[1])
    lists = [numbers[start:stop] for start, stop in itertools.pairwise(ends.tolist())]
    for row in incomplete:
        lists[row] = json.loads(values[row].as_py().removeprefix(_GAPS))
    for row in np.flatnonzero(missing_in(values)) if values.null_count else ():
        lists[row] = None
    return np.fromiter(lists, object, len(lists))
