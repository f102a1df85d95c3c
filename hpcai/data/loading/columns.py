"""Columns, and the form in which the loader holds their values: flat buffers, which ranks can share, gather and send.

A column of numbers is a numpy array with a row for each sample. Every other column is an Arrow array with the bytes of each cell.
"""

from __future__ import annotations

import json
import math
import pickle
from collections.abc import Mapping, Sequence
from typing import Any, Literal, NamedTuple

import numpy as np

from hpcai.core.xp import Array
from hpcai.data.loading import lazy_arrow as pa
from hpcai.data.transforms import stack
from hpcai.errors import DataError

Kind = Literal["numbers", "list", "text", "bytes", "image", "sound", "object", "null"]
"""A cell of "numbers" has a fixed shape, and a "list" has any number of numbers. Images and sounds are held as their files'
bytes. An "object" is any other value, such as a dict. A "null" column has no value, so its kind is unknown.
"""

Rows = dict[str, Any]
"""The values of some samples by column, in the form that the loader holds."""

MEDIA: tuple[Kind, ...] = ("image", "sound")

_FEATURES: dict[str, Kind] = {"Image": "image", "Audio": "sound"}
"""The kinds of the features that Hugging Face's `datasets` names in a schema."""


class FileColumn(NamedTuple):
    """A column of a source. dtype: of numbers and lists; shape: of a cell of numbers; classes: the names of labels."""

    name: str
    kind: Kind
    dtype: Any = None
    shape: tuple[int, ...] = ()
    classes: tuple[str, ...] = ()

    @property
    def width(self) -> int:
        """The bytes that each cell takes: all of them for numbers, else those of its offset."""
        return int(self.dtype.itemsize * math.prod(self.shape)) if self.kind == "numbers" else 9

    def __str__(self) -> str:
        if self.kind != "numbers":
            return f"list of {self.dtype}" if self.kind == "list" else self.kind
        return f"{self.dtype}{f' {self.shape}' * bool(self.shape)}{f', {len(self.classes)} classes' * bool(self.classes)}"


def of_schema(schema: pa.Schema) -> tuple[FileColumn, ...]:
    """Return the columns of an Arrow schema. Raises: ValueError if two have one name."""
    if len(set(schema.names)) < len(schema.names):
        raise ValueError(f"two columns have the name {next(name for name in schema.names if schema.names.count(name) > 1)!r}")
    features = json.loads((schema.metadata or {}).get(b"huggingface", b"{}")).get("info", {}).get("features") or {}
    columns = []
    for field in schema:
        feature = features[field.name] if isinstance(features.get(field.name), dict) else {}
        column = of_type(field.name, field.type)
        if pa.types.is_struct(field.type) and (kind := _FEATURES.get(str(feature.get("_type")))):
            column = column._replace(kind=kind)
        columns.append(column._replace(classes=tuple(feature.get("names", ())) if feature.get("_type") == "ClassLabel" else ()))
    return tuple(columns)


def of_type(name: str, arrow_type: pa.DataType) -> FileColumn:
    """Return the column for values of an Arrow type."""
    types = pa.types
    if isinstance(arrow_type, pa.FixedShapeTensorType) and not _is_permuted(arrow_type):
        return of_type(name, arrow_type.value_type)._replace(shape=tuple(arrow_type.shape))
    if isinstance(arrow_type, pa.BaseExtensionType):
        return of_type(name, arrow_type.storage_type)
    if types.is_dictionary(arrow_type):
        return of_type(name, arrow_type.value_type)
    if types.is_integer(arrow_type) or types.is_floating(arrow_type) or types.is_boolean(arrow_type) or _is_time(arrow_type):
        return FileColumn(name, "numbers", pa.array([], arrow_type).to_numpy(zero_copy_only=False).dtype)
    if types.is_fixed_size_list(arrow_type) or types.is_list(arrow_type) or types.is_large_list(arrow_type):
        inner = of_type(name, arrow_type.value_type)
        if inner.kind == "numbers" and types.is_fixed_size_list(arrow_type):
            return inner._replace(shape=(arrow_type.list_size, *inner.shape))
        if inner.kind == "numbers" and not inner.shape:
            return inner._replace(kind="list")
        return FileColumn(name, "object", inner.dtype)
    if types.is_string(arrow_type) or types.is_large_string(arrow_type) or types.is_string_view(arrow_type):
        return FileColumn(name, "text")
    binary = (types.is_binary, types.is_large_binary, types.is_binary_view, types.is_fixed_size_binary)
    if any(check(arrow_type) for check in binary):
        return FileColumn(name, "bytes")
    return FileColumn(name, "null" if types.is_null(arrow_type) else "object")


def _is_permuted(tensor: pa.FixedShapeTensorType) -> bool:
    return bool(tensor.permutation) and tensor.permutation != sorted(tensor.permutation)


def _is_time(arrow_type: pa.DataType) -> bool:
    return bool(pa.types.is_timestamp(arrow_type) or pa.types.is_date(arrow_type) or pa.types.is_duration(arrow_type))


def common(first: FileColumn, second: FileColumn) -> FileColumn | None:
    """Return the column that holds the values of both; None if there is none."""
    if first == second or second.kind == "null":
        return first
    if first.kind == "null":
        return second
    if (first.kind, first.shape, first.classes) != (second.kind, second.shape, second.classes):
        return None
    if first.dtype is None or second.dtype is None:
        return first._replace(dtype=None)
    kinds = {first.dtype.kind, second.dtype.kind}
    if len(kinds) > 1 and not kinds <= set("uif"):
        return None
    dtype = np.result_type(first.dtype, second.dtype)
    return None if dtype.kind == "f" and "f" not in kinds else first._replace(dtype=dtype)  # u64 with i64


class MissingValues(DataError):
    """A column lacks values, and cannot mark them as missing. The file is intact, so `skip_broken` does not skip it."""


def held(column: FileColumn, values: Any) -> Any:
    """Return values in the form that the loader holds. values: a numpy array, an Arrow array, or a list of cells.

    Raises: MissingValues.
    """
    if isinstance(values, np.ndarray):
        return values.astype(column.dtype, copy=False)
    if isinstance(values, pa.ChunkedArray):
        values = values.chunk(0) if values.num_chunks == 1 else values.combine_chunks()
    if isinstance(values, list):
        if column.kind in ("object", "null"):
            return pa.array([pickle.dumps(_as_array(cell, column.dtype), 5) for cell in values], pa.large_binary())
        if column.kind in ("numbers", "list"):
            numbers = pa.from_numpy_dtype(column.dtype)
            return held(column, pa.array(values, pa.large_list(numbers) if column.kind == "list" else numbers))
        return pa.array(values, pa.large_string() if column.kind == "text" else pa.large_binary()).view(pa.large_binary())
    if isinstance(values, pa.ExtensionArray):
        values = values.storage
    if isinstance(values, pa.DictionaryArray):
        values = values.cast(pa.dictionary(pa.int64(), _large(values.type.value_type))).dictionary_decode()
    if column.kind in ("object", "null"):
        return held(column, values.to_pylist())
    if column.kind == "numbers":
        return _numbers(column, values).reshape(len(values), *column.shape)
    if column.kind == "list" and not pa.types.is_null(values.type):
        lengths = values.value_lengths().fill_null(0).to_numpy()
        offsets = np.concatenate([[0], np.cumsum(lengths, dtype=np.int64) * column.dtype.itemsize])
        missing = values.is_null().to_numpy(zero_copy_only=False)
        return of_buffers(offsets, _numbers(column, values.flatten()).view(np.uint8), missing)
    if pa.types.is_struct(values.type):
        content = values.flatten()[values.type.get_field_index("bytes")]
        if content.null_count > values.null_count:
            raise MissingValues(f"column {column.name!r}: expected each {column.kind} in the file, got only its path")
        values = content
    return values.cast(_large(values.type)).view(pa.large_binary())


def _large(arrow_type: pa.DataType) -> pa.DataType:
    kind = of_type("", arrow_type).kind
    return pa.large_string() if kind == "text" else pa.large_binary() if kind in ("bytes", "null") else arrow_type


def _numbers(column: FileColumn, values: pa.Array) -> Array:
    """Return the flat values of an Arrow array of numbers, or of lists of a fixed size; NaN or NaT for a missing number."""
    while pa.types.is_fixed_size_list(values.type) and not values.null_count:
        values = values.flatten()
    if values.null_count and (column.dtype.kind not in "fmM" or pa.types.is_fixed_size_list(values.type)):
        raise MissingValues(
            f"column {column.name!r}: expected {column} in each row, got {values.null_count:,} missing; "
            "leave the column out, or store it as floats"
        )
    if pa.types.is_null(values.type):
        return np.full(len(values) * math.prod(column.shape), "NaN" if column.dtype.kind == "f" else "NaT", column.dtype)
    return values.to_numpy(zero_copy_only=False).astype(column.dtype, copy=False)


def _as_array(cell: Any, dtype: Any) -> Any:
    """Return nested lists of numbers as an array, if they are complete and rectangular."""
    if dtype is None or not isinstance(cell, list):
        return cell
    try:
        array = np.array(cell)
    except ValueError:
        return cell
    return cell if array.dtype == object else array.astype(dtype)


def of_buffers(offsets: Array, content: Array, missing: Array) -> pa.Array:
    """Return cells of bytes without a copy. offsets: (n + 1,) i64; content: u8; missing: (n,) bool."""
    valid = pa.py_buffer(np.packbits(~missing, bitorder="little")) if missing.any() else None
    return pa.Array.from_buffers(pa.large_binary(), len(missing), [valid, pa.py_buffer(offsets), pa.py_buffer(content)])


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
    positions = pa.Array.from_buffers(pa.int64(), len(index), [None, pa.py_buffer(np.ascontiguousarray(index, np.int64))])
    return {
        name: values.take(index, 0) if isinstance(values, np.ndarray) else values.take(positions) for name, values in rows.items()
    }


def joined(parts: Sequence[Rows]) -> Rows:
    """Return the rows of all parts, of which there is at least one."""
    if len(parts) == 1:
        return parts[0]
    return {
        name: (np.concatenate if isinstance(values, np.ndarray) else pa.concat_arrays)([part[name] for part in parts])
        for name, values in parts[0].items()
    }


def size_of(rows: Mapping[str, Any]) -> int:
    """Return the bytes of rows."""
    return sum(values.nbytes for values in rows.values())


def cells_of(column: FileColumn, values: Any) -> Array:
    """Return held values as a user gets them: one array if the cells are numbers of one shape, else a 1-d object array.

    Images and sounds stay bytes.
    """
    if column.kind == "numbers":
        return values
    if column.kind == "list":
        offsets, content = buffers(values)
        numbers, ends = content.view(column.dtype).copy(), offsets // column.dtype.itemsize
        if len(values) and not values.null_count and (np.diff(ends) == ends[1]).all():
            return numbers.reshape(len(values), ends[1])
        lists = [numbers[start:stop] for start, stop in zip(ends[:-1].tolist(), ends[1:].tolist(), strict=True)]
        for i in np.flatnonzero(values.is_null().to_numpy(zero_copy_only=False)) if values.null_count else ():
            lists[i] = None
        return as_column(lists)
    if column.kind in ("object", "null"):
        return as_column([pickle.loads(cell) for cell in values.to_pylist()])  # `held` made these bytes, not the file
    return (values.view(pa.large_string()) if column.kind == "text" else values).to_numpy(zero_copy_only=False)


def as_column(cells: Sequence[Any]) -> Array:
    """Return cells as one array if they are arrays of one shape and dtype, else as a 1-d object array."""
    if cells and all(isinstance(cell, np.ndarray) and cell.dtype == cells[0].dtype for cell in cells):
        return stack(cells)
    return np.fromiter(cells, object, len(cells))
