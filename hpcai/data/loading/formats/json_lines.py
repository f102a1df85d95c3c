"""JSON lines: an object on each line. The files state neither counts nor types, so a scan parses all lines."""

from __future__ import annotations

import codecs
import json
from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np

from hpcai.core.text import in_bytes, one_line
from hpcai.data.loading import lazy_arrow as pa
from hpcai.data.loading.columns import FileColumn, common, of_type, with_gaps
from hpcai.data.loading.formats.format import BLOCK_BYTES, FileFormat, FileShard, codec_of, compressed
from hpcai.data.loading.storage import DataFile

MAX_SKIPPED = 1000
"""A file with more broken lines counts as broken as a whole."""

_OBJECT_BYTES = 16
"""About the bytes that a cell takes in memory beyond its text, at most."""


class JsonLines(FileFormat):
    """The layout is the offset of each block and the number of its first line. A compressed file is one block."""

    name, suffixes = "JSON lines", (*compressed(".jsonl", ".ndjson"), *compressed(".json")[1:])

    def scan(self, shard: FileShard) -> FileShard:
        """See FileFormat."""
        columns: dict[str, FileColumn] = {}
        filled: dict[str, int] = {}
        rows, sizes, starts, skipped = [], [], [(0, 1)], list[str]()
        for content in self._blocks(shard.files[0]):
            count, found = _types(content, starts[-1][1], skipped if self.options.skip_broken else None)
            for column, values in found:
                known = columns.setdefault(column.name, column)
                columns[column.name] = common(known, column) or self.common(known, column)
                filled[column.name] = filled.get(column.name, 0) + values
            rows.append(count)
            sizes.append(len(content) + count * len(found) * _OBJECT_BYTES)
            starts.append((starts[-1][0] + len(content), starts[-1][1] + content.count(b"\n")))
        complete = [column if filled[name] == sum(rows) else self.with_gaps(column) for name, column in columns.items()]
        return FileShard(shard.files, tuple(complete), rows, sizes, starts, skipped)

    def _blocks(self, file: DataFile) -> Iterator[bytes]:
        """Yield the file in pieces of whole lines."""
        if codec_of(file):
            yield self.unpacked(file)
            return
        rest = b""
        for start in range(0, file.size, BLOCK_BYTES):
            piece = self.storage.read(file, start, min(start + BLOCK_BYTES, file.size))
            end = piece.rfind(b"\n") + 1 if start + BLOCK_BYTES < file.size else len(piece)
            if end:
                yield rest + piece[:end]
            rest = piece[end:] if end else rest + piece
            if len(rest) > (limit := min(self.options.block_limit, 1 << 28)):
                raise ValueError(f"expected an object on each line, got a line of more than {in_bytes(limit)}")

    def common(self, first: FileColumn, second: FileColumn) -> FileColumn:
        """Return a column of objects, since JSON allows any value in each line."""
        return FileColumn(first.name, "object")

    def with_gaps(self, column: FileColumn) -> FileColumn:
        """See FileFormat."""
        return with_gaps(column)

    def read(self, shard: FileShard, block: int, columns: Sequence[FileColumn]) -> dict[str, Any]:
        """See FileFormat."""
        (file,), ((start, line), (stop, _)) = shard.files, shard.layout[block : block + 2]
        content = self.unpacked(file) if codec_of(file) else self.storage.read(file, start, stop)
        if not shard.skipped and all(column.kind in ("text", "numbers", "list") for column in columns):
            schema = pa.schema([(column.name, _arrow_type(column)) for column in columns])
            try:
                table = _parsed(content, pa.json.ParseOptions(explicit_schema=schema, unexpected_field_behavior="ignore"))
                return {column.name: table[column.name] for column in columns}
            except pa.ArrowInvalid:
                pass  # Python's parser names the line, and takes more
        objects = parse_lines(content, line, [] if shard.skipped else None)
        return {column.name: [row.get(column.name) for row in objects] for column in columns}


def _arrow_type(column: FileColumn) -> pa.DataType:
    if column.kind == "text":
        return pa.large_string()
    return pa.list_(pa.from_numpy_dtype(column.dtype)) if column.kind == "list" else pa.from_numpy_dtype(column.dtype)


def _parsed(content: bytes, options: Any = None) -> pa.Table:
    reading = pa.json.ReadOptions(use_threads=False, block_size=min(len(content) + 1, 1 << 30))
    table = pa.json.read_json(pa.BufferReader(content), reading, options)
    table.validate(full=True)  # the parser does not check UTF-8
    return table


def _types(content: bytes, first_line: int, skipped: list[str] | None) -> tuple[int, list[tuple[FileColumn, int]]]:
    """Return the number of objects in these lines, and each column with its number of values. Raises: ValueError."""
    try:
        table = _parsed(content)
        floats = (column.to_numpy() for column in table.columns if pa.types.is_floating(column.type))
        if not any((np.abs(values) >= 2.0**63).any() for values in floats):  # Arrow rounds whole numbers beyond 64 bits
            columns = zip(table.schema.names, table.columns, strict=True)
            return len(table), [(_column(name, column.type), len(table) - column.null_count) for name, column in columns]
    except pa.ArrowException:
        pass
    objects = parse_lines(content, first_line, skipped)
    found = []
    for name in dict.fromkeys(name for row in objects for name in row):
        values = [row[name] for row in objects if row.get(name) is not None]
        try:
            is_mixed = len({type(value) for value in values} - {float}) > 1
            column = FileColumn(name, "object") if is_mixed else _column(name, pa.array(values).type)
        except (pa.ArrowException, OverflowError):
            column = FileColumn(name, "object")
        found.append((column, len(values)))
    return len(objects), found


def _column(name: str, arrow_type: pa.DataType) -> FileColumn:
    """Return the column for a type that Arrow inferred. Arrow takes some texts for times; they stay texts."""
    column = of_type(name, arrow_type)
    if column.dtype is not None and column.dtype.kind == "M":
        return FileColumn(name, "text" if column.kind == "numbers" else "object")
    if pa.types.is_list(arrow_type) and pa.types.is_null(arrow_type.value_type):  # only empty lists, which fit any list
        return FileColumn(name, "list", np.dtype(np.int64))
    return column


def parse_lines(content: bytes, first_line: int, skipped: list[str] | None) -> list[dict[str, Any]]:
    """Return the object of each line that is not blank. For any other line add a reason to `skipped`, or raise ValueError."""
    objects = []
    for number, line in enumerate(content.removeprefix(codecs.BOM_UTF8).split(b"\n"), first_line):
        if line.strip():
            try:
                value = json.loads(line.decode())
                problem = "" if isinstance(value, dict) else f", got {type(value).__name__}"
            except (ValueError, RecursionError) as error:
                problem = f": {error.msg if isinstance(error, json.JSONDecodeError) else one_line(error)}"
            if not problem:
                objects.append(value)
            elif skipped is None or len(skipped) >= MAX_SKIPPED:
                raise ValueError(f"line {number:,}: expected a JSON object{problem}")
            else:
                skipped.append(f"line {number:,}: expected a JSON object{problem}")
    return objects
