"""Column types, and the stored form of their values: flat buffers that ranks can share and send.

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

from hpcai.common.integers import round_up
from hpcai.common.text import name_list, one_line
from hpcai.common.xp import Array
from hpcai.data.encoding.spec import LABELS
from hpcai.data.loading import lazy_arrow as pa
from hpcai.data.transforms import as_column as as_column
from hpcai.data.transforms import is_exact
from hpcai.errors import DataError, HpcaiError

Kind = Literal["numbers", "nullable", "list", "text", "bytes", "image", "sound", "object", "null"]
"""The kind of a column's cells.

A cell of "numbers" has a fixed shape, a "nullable" is an integer, a boolean or None, and a "list"
has any number of numbers. Images and sounds are stored as their files' bytes. An "object" is any
other value, such as a dict. A "null" column has no value, so its kind is unknown.
"""

Rows = dict[str, Any]
"""The values of some samples by column, in the stored form."""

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

_JSON_LIST_MARK = bytes.fromhex("f59c1e6ab3d74708c2e95b10a48d3f76")
"""A magic prefix that marks a stored list of integers or booleans with nulls; JSON follows it.

The mark is on the cell and not on the column, since Parquet's footer does not tell a missing
element from an empty list.
"""

_CELL_OVERHEAD = 9
"""The bytes of a cell's i64 offset and its null flag."""


class FileColumn(NamedTuple):
    """A column of a source.

    Attributes:
        dtype: of its numbers, also within lists.
        shape: of a cell of numbers.
        classes: the names of labels.
        arrow_type: of objects, if all files state the same.
        has_large_integers: whether a scan has seen integers that floats would round.
        has_zone: whether the cells are timestamps with a time zone.
    """

    name: str
    kind: Kind
    dtype: Any = None
    shape: tuple[int, ...] = ()
    classes: tuple[str, ...] = ()
    arrow_type: Any = None
    has_large_integers: bool = False
    has_zone: bool = False

    @property
    def width(self) -> int:
        """The fixed bytes per cell: its values for numbers, else its offset and null flag."""
        if self.kind == "numbers":
            return int(self.dtype.itemsize * math.prod(self.shape))
        if self.kind == "nullable":
            return _CELL_OVERHEAD + int(self.dtype.itemsize)
        return _CELL_OVERHEAD

    def __str__(self) -> str:
        """Describe the cells, as in "float32 (28, 28)" or "list of int64"."""
        if self.kind == "nullable":
            return f"{self.dtype} or None"
        if self.kind == "list":
            return f"list of {self.dtype}"
        if self.kind != "numbers":
            return self.kind
        text = f"{self.dtype} {self.shape}" if self.shape else str(self.dtype)
        if self.classes:
            text += f", {len(self.classes)} classes ({name_list(self.classes)})"
        return text


def from_schema(schema: pa.Schema) -> tuple[FileColumn, ...]:
    """Return the columns of an Arrow schema. Raises: ValueError if two have the same name."""
    if len(set(schema.names)) < len(schema.names):
        duplicate = next(name for name in schema.names if schema.names.count(name) > 1)
        raise ValueError(f"two columns have the name {duplicate!r}")
    features = _features(schema)
    classes = class_names(schema)
    columns = []
    for field in schema:
        if field.metadata == OBJECTS:
            column = FileColumn(field.name, "object")
        else:
            column = from_arrow_type(field.name, field.type)
        feature_type = str(features.get(field.name, {}).get("_type"))
        if pa.types.is_struct(field.type) and feature_type in _FEATURES:
            column = FileColumn(field.name, _FEATURES[feature_type])
        columns.append(column._replace(classes=classes.get(field.name, ())))
    return tuple(columns)


def class_names(schema: pa.Schema) -> dict[str, tuple[str, ...]]:
    """Return the class names of each column that Hugging Face's `datasets` marks as ClassLabel."""
    return {
        name: tuple(feature.get("names", ()))
        for name, feature in _features(schema).items()
        if feature.get("_type") == "ClassLabel"
    }


def label_classes(columns: Sequence[FileColumn]) -> list[str]:
    """Return the class names of the label; without a column of such a name, the first ones."""
    classes = {column.name.lower(): column.classes for column in columns}
    names = ["label"] if "label" in classes else [*LABELS, *classes]
    return [*next(filter(None, map(classes.get, names)), ())]


def _features(schema: pa.Schema) -> dict[str, dict[str, Any]]:
    """Return, by column, the features that Hugging Face's `datasets` stored in a schema."""
    metadata = json.loads((schema.metadata or {}).get(b"huggingface", b"{}"))
    features = metadata.get("info", {}).get("features") or {}
    return {name: feature for name, feature in features.items() if isinstance(feature, dict)}


def from_arrow_type(name: str, arrow_type: pa.DataType) -> FileColumn:
    """Return the column for values of an Arrow type."""
    types = pa.types
    if isinstance(arrow_type, pa.FixedShapeTensorType):
        shape = tuple(arrow_type.shape[axis] for axis in _axes(arrow_type))
        return from_arrow_type(name, arrow_type.value_type)._replace(shape=shape)
    if isinstance(arrow_type, pa.BaseExtensionType):
        return from_arrow_type(name, arrow_type.storage_type)
    if types.is_dictionary(arrow_type):
        return from_arrow_type(name, arrow_type.value_type)
    numeric = (types.is_integer, types.is_floating, types.is_boolean)
    temporal = (types.is_timestamp, types.is_date, types.is_duration)
    if any(check(arrow_type) for check in numeric + temporal):
        dtype = pa.array([], arrow_type).to_numpy(zero_copy_only=False).dtype
        return FileColumn(name, "numbers", dtype, has_zone=bool(getattr(arrow_type, "tz", None)))
    if is_list(arrow_type):
        inner = from_arrow_type(name, arrow_type.value_type)._replace(has_zone=False)
        if inner.kind == "numbers" and types.is_fixed_size_list(arrow_type):
            return inner._replace(shape=(arrow_type.list_size, *inner.shape))
        if inner.kind == "numbers" and not inner.shape:
            return inner._replace(kind="list")
        return FileColumn(name, "object", inner.dtype, arrow_type=arrow_type)
    if arrow_type in (pa.string(), pa.large_string(), pa.string_view()):
        return FileColumn(name, "text")
    binary = (pa.binary(), pa.large_binary(), pa.binary_view())
    if arrow_type in binary or types.is_fixed_size_binary(arrow_type):
        return FileColumn(name, "bytes")
    if types.is_null(arrow_type):
        return FileColumn(name, "null")
    return FileColumn(name, "object", arrow_type=arrow_type)


def _axes(tensor: pa.FixedShapeTensorType) -> Sequence[int]:
    """Return the order in which a tensor type's stored axes are to be read."""
    return list(tensor.permutation or range(len(tensor.shape)))


def is_list(arrow_type: pa.DataType) -> bool:
    """Return whether a type is one of Arrow's lists."""
    return bool(
        pa.types.is_list(arrow_type)
        or pa.types.is_large_list(arrow_type)
        or pa.types.is_fixed_size_list(arrow_type)
    )


def times_as_in_tables(values: Any) -> Any:
    """Return Arrow's timestamps with a zone, and its times of day, as texts.

    numpy has a type for neither. Other values stay as they are.
    """
    arrow_type = getattr(values, "type", None)
    if arrow_type is not None and (pa.types.is_time(arrow_type) or getattr(arrow_type, "tz", None)):
        return values.cast(pa.string())
    return values


def as_nullable(column: FileColumn) -> FileColumn:
    """Return the nullable version of a column.

    Floats stay as they are, since they have NaN. Integers do not become floats, which would round.
    """
    if column.kind != "numbers" or column.dtype.kind in "fmM":
        return column
    return column._replace(kind="object" if column.shape else "nullable")


def has_nulls(values: Any) -> bool:
    """Return whether an Arrow array of numbers has nulls at any depth."""
    values = _unwrap(values)
    return bool(values.null_count) or (is_list(values.type) and has_nulls(values.flatten()))


def common_column(first: FileColumn, second: FileColumn) -> FileColumn | None:
    """Return the column that holds the values of both; None if there is none."""
    if first == second:
        return first
    for one, other in ((first, second), (second, first)):
        if one.kind == "null" or (_has_empty_lists(one) and other.kind in ("list", "object")):
            return as_nullable(other)
        if one.kind == "nullable" or (one.kind == "object" and one.shape):
            complete = common_column(one._replace(kind="numbers"), other)
            return complete and as_nullable(complete)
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
    """Return whether a column has lists without values, whose element type is thus unknown."""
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
    """Replaces a cell that cannot be read, so that only one sample is lost and not its block."""

    reason: str


def try_decode(decode: Callable[[Any], Any], content: Any) -> Any:
    """Return decode(content), or a BrokenCell if the content makes that fail, or is one."""
    if isinstance(content, BrokenCell):
        return content
    try:
        return decode(content)
    except (HpcaiError, MemoryError):
        raise
    except Exception as error:  # each decoder has its own classes
        return BrokenCell(one_line(error) or type(error).__name__)


def to_stored_rows(columns: Sequence[FileColumn], values: Mapping[str, Any], count: int) -> Rows:
    """Convert `count` samples to the stored form.

    Broken cells become blank, and the rows then have a REASONS column too.

    Args:
        values: by column, as `to_stored` takes them. An absent column counts as all missing.

    Raises: MissingValues.
    """
    reasons: dict[int, str] = {}

    def convert(column: FileColumn, cells: Any, start: int) -> Rows:
        """Convert the cells from row `start` on; on failure, bisect to isolate the broken ones."""
        result = try_decode(lambda part: to_stored(column, part), cells)
        if not isinstance(result, BrokenCell):
            return {column.name: result}
        half = len(cells) // 2
        if half:
            left = convert(column, cells[:half], start)
            right = convert(column, cells[half:], start + half)
            return concat_rows([left, right])
        reasons.setdefault(start, f"column {column.name!r}: {result.reason}")
        return blank_rows([column], 1)

    rows: Rows = {}
    for column in columns:
        cells = values[column.name] if column.name in values else [None] * count
        rows |= convert(column, cells, 0)
    if reasons:
        rows[REASONS] = np.array([reasons.get(row) for row in range(count)], object)
    return rows


def to_stored(column: FileColumn, values: Any) -> Any:
    """Convert a column's values to the stored form.

    Args:
        values: a numpy array, an Arrow array, or a list of cells.

    Raises: MissingValues, and any error of a library for a broken cell.
    """
    if isinstance(values, np.ndarray):
        return _cast_exactly(column, values)
    if isinstance(values, list):
        return _store_cells(column, values)
    values = _unwrap(values)
    if column.kind in ("object", "null"):
        return _store_cells(column._replace(dtype=None), objects_of(column, values))
    if column.kind == "numbers":
        if column.dtype.kind in "biu" and has_nulls(values):
            raise MissingValues(
                f"column {column.name!r}: expected {column} in each row, as the file states, got "
                "missing values"
            )
        return _flat_numbers(column, values).reshape(len(values), *column.shape)
    if pa.types.is_null(values.type):
        return pa.nulls(len(values), pa.large_binary())
    if column.kind == "nullable":
        offsets = np.arange(len(values) + 1) * column.dtype.itemsize
        return from_buffers(
            offsets, _flat_numbers(column, values).view(np.uint8), null_mask(values)
        )
    if column.kind == "list":
        return _store_lists(column, values)
    if pa.types.is_struct(values.type):
        content = values.flatten()[values.type.get_field_index("bytes")]
        if content.null_count > values.null_count:
            raise MissingValues(
                f"column {column.name!r}: expected each {column.kind} in the file, got only its "
                "path"
            )
        values = content
    values = values.cast(_large_type(values.type))
    values.validate(full=column.kind == "text")  # Parquet's reader does not check UTF-8
    return values.view(pa.large_binary())


def _store_cells(column: FileColumn, cells: list[Any]) -> Any:
    """Convert a column's Python values to the form in which the loader stores them."""
    if BrokenCell in map(type, cells):
        raise ValueError(next(cell.reason for cell in cells if isinstance(cell, BrokenCell)))
    if column.kind in ("object", "null"):
        pickles = [pickle.dumps(_as_array(cell, column), protocol=5) for cell in cells]
        return pa.array(pickles, pa.large_binary())
    if column.kind == "numbers":
        return np.array(cells, column.dtype)
    if column.kind in ("nullable", "list"):
        number_type = pa.from_numpy_dtype(column.dtype)
        cell_type = pa.large_list(number_type) if column.kind == "list" else number_type
        return to_stored(column, pa.array(cells, cell_type))
    cell_type = pa.large_string() if column.kind == "text" else pa.large_binary()
    return pa.array(cells, cell_type).view(pa.large_binary())


def objects_of(column: FileColumn, values: pa.Array) -> list[Any]:
    """Return Arrow's values as the cells of a column of objects."""
    values = _unwrap(values)
    if pa.types.is_struct(values.type) and tuple(field.name for field in values.type) == ENCODED:
        texts, arrays = (field.to_pylist() for field in values.flatten())
        return [
            from_npy(array) if text is None else json.loads(text)
            for text, array in zip(texts, arrays, strict=True)
        ]
    if column.dtype is None:
        column = column._replace(dtype=from_arrow_type("", values.type).dtype)
    return [_as_array(cell, column) for cell in values.to_pylist()]


def _store_lists(column: FileColumn, values: pa.Array) -> pa.Array:
    """Store each list as its bytes. A list of integers with nulls is stored as JSON."""
    elements = _unwrap(values.flatten())
    lengths = values.value_lengths().fill_null(0).to_numpy()
    element_offsets = np.concatenate([[0], np.cumsum(lengths, dtype=np.int64)])
    content = _flat_numbers(column, elements).view(np.uint8)
    lists = from_buffers(element_offsets * column.dtype.itemsize, content, null_mask(values))
    if not elements.null_count or column.dtype.kind in "fmM":  # floats have NaN, and times NaT
        return lists

    # Integers and booleans have no NaN, so a list with a null is stored as JSON.
    cells = lists.to_pylist()
    rows_of_nulls = (
        np.searchsorted(element_offsets, np.flatnonzero(null_mask(elements)), "right") - 1
    )
    for row in np.unique(rows_of_nulls).tolist():
        text = json.dumps(values[row].as_py()).encode()
        cells[row] = _JSON_LIST_MARK + text.ljust(round_up(len(text), column.dtype.itemsize))
    return pa.array(cells, pa.large_binary())


def _unwrap(values: Any) -> pa.Array:
    """Return Arrow's values as one array, without an extension type or a dictionary."""
    if isinstance(values, pa.ChunkedArray):
        values = values.chunk(0) if values.num_chunks == 1 else values.combine_chunks()
    if isinstance(values.type, pa.FixedShapeTensorType):
        axes = _axes(values.type)
        if axes != sorted(axes):
            return _transposed_tensors(values, axes)
    if isinstance(values, pa.ExtensionArray):
        values = values.storage
    if isinstance(values, pa.DictionaryArray):
        large_type = pa.dictionary(pa.int64(), _large_type(values.type.value_type))
        values = values.cast(large_type).dictionary_decode()
    return values


def _transposed_tensors(values: Any, axes: Sequence[int]) -> pa.Array:
    """Return tensors with permuted axes as flat lists in their logical order."""
    storage = values.storage
    size = storage.type.list_size
    logical_order = np.arange(size).reshape(values.type.shape).transpose(axes).ravel()
    starts = (storage.offset + np.arange(len(storage))) * size
    elements = storage.values.take(np.add.outer(starts, logical_order).ravel())
    return pa.FixedSizeListArray.from_arrays(elements, size, mask=storage.is_null())


def _large_type(arrow_type: pa.DataType) -> pa.DataType:
    """Return the variant of a string or binary type with 64-bit offsets; other types unchanged."""
    kind = from_arrow_type("", arrow_type).kind
    if kind == "text":
        return pa.large_string()
    if kind == "bytes":
        return pa.large_binary()
    return arrow_type


def _flat_numbers(column: FileColumn, values: pa.Array) -> Array:
    """Flatten an Arrow array of numbers or of fixed-size lists. Nulls become NaN, NaT or 0."""
    is_nested = pa.types.is_fixed_size_list(values.type)
    is_untyped = pa.types.is_null(values.type)
    if is_untyped or (values.null_count and not pa.types.is_floating(values.type)):
        shape = column.shape if is_untyped else from_arrow_type("", values.type).shape
        size = math.prod(shape)
        filler = np.array(None if column.dtype.kind in "fmM" else 0, column.dtype)
        numbers = np.full((len(values), size), filler)
        if values.null_count < len(values):
            numbers[~null_mask(values)] = _flat_numbers(column, values.drop_null()).reshape(
                -1, size
            )
        return numbers.reshape(-1)
    if is_nested:
        return _flat_numbers(column, _unwrap(values.flatten()))
    return _cast_exactly(column, values.to_numpy(zero_copy_only=False))


def _cast_exactly(column: FileColumn, numbers: Array) -> Array:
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
    return array.tolist() if array.dtype == object else _cast_exactly(column, array)


def from_npy(content: bytes) -> Array:
    """Return the array of an .npy file, in the machine's byte order."""
    array = np.load(io.BytesIO(content), allow_pickle=False)
    return array.astype(array.dtype.newbyteorder("="), copy=False)


def require_valid(values: Any) -> None:
    """Raise ArrowInvalid for damaged offsets in an Arrow array.

    Text that is not UTF-8 is left to `to_stored_rows`.
    """
    for chunk in getattr(values, "chunks", [values]):
        try:
            chunk.validate(full=True)
        except pa.ArrowInvalid:
            chunk.validate()  # the quick check, since a view of a damaged array is not safe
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


def null_mask(values: pa.Array) -> Array:
    """Return whether each cell is missing."""
    return values.is_null().to_numpy(zero_copy_only=False)


def from_buffers(offsets: Array, content: Array, missing: Array) -> pa.Array:
    """Return a binary Arrow array over these buffers, without a copy.

    Args:
        offsets: (n + 1,) i64.
        content: u8.
        missing: (n,) bool.
    """
    valid = pa.py_buffer(np.packbits(~missing, bitorder="little")) if missing.any() else None
    return pa.Array.from_buffers(
        pa.large_binary(), len(missing), [valid, pa.py_buffer(offsets), pa.py_buffer(content)]
    )


def buffers(cells: pa.Array) -> tuple[Array, Array]:
    """Return (offsets, content) of a binary array: (n + 1,) i64 that start at 0, and u8."""
    if not len(cells):
        return np.zeros(1, np.int64), np.zeros(0, np.uint8)
    _validity, offsets_buffer, content = cells.buffers()
    offsets = np.frombuffer(offsets_buffer, np.int64, count=len(cells) + 1, offset=8 * cells.offset)
    return offsets - offsets[0], np.frombuffer(content or b"", np.uint8)[offsets[0] : offsets[-1]]


def blank_rows(columns: Sequence[FileColumn], count: int) -> Rows:
    """Return rows of zeros and missing cells."""
    rows = {}
    for column in columns:
        if column.kind == "numbers":
            rows[column.name] = np.zeros((count, *column.shape), column.dtype)
        else:
            rows[column.name] = pa.nulls(count, pa.large_binary())
    return rows


def take_rows(rows: Rows, index: Array) -> Rows:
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


def concat_rows(parts: Sequence[Rows]) -> Rows:
    """Return the rows of all parts, of which there is at least one."""
    if len(parts) == 1:
        return parts[0]
    rows = {}
    for name, values in parts[0].items():
        concatenate = np.concatenate if isinstance(values, np.ndarray) else pa.concat_arrays
        rows[name] = concatenate([part[name] for part in parts])
    return rows


def nbytes_of(rows: Mapping[str, Any]) -> int:
    """Return the bytes of rows."""
    return sum(values.nbytes for values in rows.values())


def from_stored(column: FileColumn, values: Any) -> Array:
    """Convert stored values to what a user gets.

    That is one array if the cells are numbers of one shape, else a 1-d object array. Images and
    sounds stay bytes.
    """
    if column.kind == "numbers":
        return values
    if column.kind == "nullable":
        cells = np.full(len(values), None)
        offsets, content = buffers(values)
        present = ~null_mask(values)
        cells[present] = content.view(column.dtype)[offsets[:-1][present] // column.dtype.itemsize]
        return cells
    if column.kind == "list":
        return _load_lists(column, values)
    if column.kind in ("object", "null"):
        # `to_stored` made these bytes, not the file
        return as_column([pickle.loads(cell) for cell in values.to_pylist()])
    if column.kind == "text":
        values = values.view(pa.large_string())
    return values.to_numpy(zero_copy_only=False)


def _load_lists(column: FileColumn, values: pa.Array) -> Array:
    """Return stored lists as a 2-d array if they all have one length, else as an object array."""
    offsets, content = buffers(values)
    numbers = content.view(column.dtype).copy()
    element_offsets = offsets // column.dtype.itemsize
    json_rows = []
    # Find the lists that have nulls, and so are stored as JSON. The first byte rules out most.
    if column.dtype.kind in "biu" and len(content):
        candidates = (
            (content.take(offsets[:-1], mode="clip") == _JSON_LIST_MARK[0]).nonzero()[0].tolist()
        )
        json_rows = [
            row
            for row in candidates
            if content[offsets[row] : offsets[row + 1]].tobytes().startswith(_JSON_LIST_MARK)
        ]
    is_complete = not values.null_count and not json_rows
    if (
        len(values)
        and is_complete
        and (element_offsets[1:] - element_offsets[:-1] == element_offsets[1]).all()
    ):
        return numbers.reshape(len(values), element_offsets[1])
    lists = [numbers[start:stop] for start, stop in itertools.pairwise(element_offsets.tolist())]
    for row in json_rows:
        lists[row] = json.loads(values[row].as_py().removeprefix(_JSON_LIST_MARK))
    if values.null_count:
        for row in np.flatnonzero(null_mask(values)):
            lists[row] = None
    return np.fromiter(lists, object, len(lists))
