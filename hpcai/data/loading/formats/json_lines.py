"""JSON lines: an object on each line.

The files state neither counts nor types, so a scan parses all lines.
"""

from __future__ import annotations

import codecs
import contextlib
import json
import re
from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Any

from hpcai.common.text import format_bytes, one_line
from hpcai.data.loading import lazy_arrow as pa
from hpcai.data.loading.columns import (
    FileColumn,
    as_nullable,
    common_column,
    from_arrow_type,
    is_list,
)
from hpcai.data.loading.formats.format import (
    BLOCK_BYTES,
    FileFormat,
    FileShard,
    codec_of,
    compressed,
)
from hpcai.data.loading.storage import DataFile, RangeFile

MAX_SKIPPED = 1000
"""A file is broken if its broken lines outnumber both this and its intact lines."""

_FIRST_OBJECT = re.compile(rb"(?:\xef\xbb\xbf)?\s*\{")

_DECODER = json.JSONDecoder()

_OBJECT_BYTES = 16
"""About the bytes that a cell takes in memory beyond its text, at most."""


class JsonLines(FileFormat):
    """The layout is the offset of each block and the number of its first line.

    A compressed file is one block.
    """

    name = "JSON lines"
    suffixes = (*compressed(".jsonl", ".ndjson"), *compressed(".json")[1:])
    streams_blocks = True

    def scan(self, shard: FileShard) -> FileShard:
        """See FileFormat."""
        columns: dict[str, FileColumn] = {}
        value_counts = Counter[str]()
        rows = []
        sizes = []
        starts = [(0, 1)]  # each block's byte offset and first line number
        skipped: list[str] = []
        for content in self._pieces(shard.files[0]):
            offset, line = starts[-1]
            num_rows, found = _infer_columns(
                content, line, skipped if self.options.skip_broken else None
            )
            for column, num_values in found:
                known = columns.setdefault(column.name, column)
                columns[column.name] = common_column(known, column) or self.common(known, column)
                value_counts[column.name] += num_values
            rows.append(num_rows)
            sizes.append(len(content) + num_rows * len(found) * _OBJECT_BYTES)
            starts.append((offset + len(content), line + content.count(b"\n")))
            if len(skipped) > MAX_SKIPPED and len(skipped) > sum(rows):
                raise ValueError(f"{skipped[0]}; most other lines are broken too")
        final_columns = tuple(
            column if value_counts[name] == sum(rows) else as_nullable(column)
            for name, column in columns.items()
        )
        if codec_of(shard.files[0]):
            return FileShard(
                shard.files, final_columns, [sum(rows)], [sum(sizes)], layout=None, skipped=skipped
            )
        return FileShard(shard.files, final_columns, rows, sizes, starts, skipped)

    def _pieces(self, file: DataFile) -> Iterator[bytes]:
        """Yield the file in pieces that end at line ends. Raises: ValueError for a huge line."""
        with RangeFile(self.storage, file, BLOCK_BYTES) as source:
            codec = codec_of(file)
            stream = pa.CompressedInputStream(source, codec) if codec else source
            max_line_bytes = min(self.options.block_limit, 1 << 28)
            partial_line = b""
            next_piece = stream.read(BLOCK_BYTES)
            while next_piece:
                piece = next_piece
                next_piece = stream.read(BLOCK_BYTES)
                end = piece.rfind(b"\n") + 1 if next_piece else len(piece)
                if end:
                    yield partial_line + piece[:end]
                    partial_line = piece[end:]
                else:
                    partial_line += piece
                if len(partial_line) > max_line_bytes:
                    raise ValueError(
                        "expected an object on each line, got a line of more than "
                        f"{format_bytes(max_line_bytes)}"
                    )

    def common(self, first: FileColumn, second: FileColumn) -> FileColumn:
        """Return a column of objects, since JSON allows any value in each line."""
        return FileColumn(first.name, "object")

    def as_nullable(self, column: FileColumn) -> FileColumn:
        """See FileFormat."""
        return as_nullable(column)

    def read_parts(
        self, shard: FileShard, block: int, columns: Sequence[FileColumn]
    ) -> Iterator[dict[str, Any]]:
        """See FileFormat."""
        (file,) = shard.files
        if codec_of(file):
            line = 1
            for content in self._pieces(file):
                yield _parse_columns(content, line, columns, bool(shard.skipped))
                line += content.count(b"\n")
        else:
            (start, line), (stop, _) = shard.layout[block : block + 2]
            yield _parse_columns(
                self.storage.read(file, start, stop), line, columns, bool(shard.skipped)
            )


def _parse_columns(
    content: bytes, first_line: int, columns: Sequence[FileColumn], skips: bool
) -> dict[str, Any]:
    """Return the values of these lines by column.

    skips: whether the scan has left out lines of the file.
    """
    has_arrow_types = all(
        column.kind in ("text", "numbers", "nullable", "list") for column in columns
    )
    if has_arrow_types and not skips:
        schema = pa.schema([(column.name, _arrow_type(column)) for column in columns])
        # On failure fall back on Python's parser, which accepts more and names the line.
        with contextlib.suppress(ValueError):
            options = pa.json.ParseOptions(
                explicit_schema=schema, unexpected_field_behavior="ignore"
            )
            table = _parse_with_arrow(content, options)
            return {column.name: table[column.name] for column in columns}
    objects = parse_lines(content, first_line, [] if skips else None)
    return {column.name: [row.get(column.name) for row in objects] for column in columns}


def _arrow_type(column: FileColumn) -> pa.DataType:
    if column.kind == "text":
        return pa.large_string()
    number_type = pa.from_numpy_dtype(column.dtype)
    return pa.list_(number_type) if column.kind == "list" else number_type


def _parse_with_arrow(content: bytes, options: Any = None) -> pa.Table:
    """Parse lines with Arrow. options: its ParseOptions. Raises: ValueError."""
    if not _FIRST_OBJECT.match(content):  # Arrow crashes on a first line "null"
        raise ValueError("expected a JSON object")
    reading = pa.json.ReadOptions(use_threads=False, block_size=min(len(content) + 1, 1 << 30))
    table = pa.json.read_json(pa.BufferReader(content), reading, options)
    table.validate(full=True)  # the parser does not check UTF-8
    return table


def _infer_columns(
    content: bytes, first_line: int, skipped: list[str] | None
) -> tuple[int, list[tuple[FileColumn, int]]]:
    """Return the number of objects in these lines, and each column with its number of values.

    Args:
        first_line: the number of the first line in its file, for messages.
        skipped: collects the reasons for broken lines; with None such a line raises ValueError.

    Raises: ValueError.
    """
    with contextlib.suppress(pa.ArrowException, ValueError):
        table = _parse_with_arrow(content)
        columns = zip(table.schema.names, table.columns, strict=True)
        found = [
            (_column(name, values), len(table) - values.null_count) for name, values in columns
        ]
        is_rounded = any(
            column.has_large_integers and column.dtype.kind == "f" for column, _ in found
        )
        has_null_line = all(count < len(table) for _, count in found) and b"\nnull" in content
        if not is_rounded and not has_null_line:
            return len(table), found
    objects = parse_lines(content, first_line, skipped)
    found = []
    for name in dict.fromkeys(name for row in objects for name in row):
        values = [row[name] for row in objects if row.get(name) is not None]
        found.append((_column_of_cells(name, values), len(values)))
    return len(objects), found


def _column_of_cells(name: str, cells: list[Any]) -> FileColumn:
    """Return the column for values of Python's parser."""
    leaves = cells
    while (types := set(map(type, leaves))) == {list}:
        leaves = [element for cell in leaves for element in cell if element is not None]
    if types == {str} and leaves is cells:
        return FileColumn(name, "text")
    if types == {bool} or types <= {int, float}:
        # Arrow raises for integers that it would round.
        with contextlib.suppress(pa.ArrowException, OverflowError):
            column = _column(name, pa.array(cells))
            return column._replace(has_large_integers=False) if float in types else column
    return FileColumn(name, "object")


def _column(name: str, values: Any) -> FileColumn:
    """Return the column for values whose type Arrow has inferred.

    Arrow takes some texts for times; they stay texts.
    """
    column = from_arrow_type(name, values.type)
    while is_list(values.type):
        values = pa.compute.list_flatten(values)
    if pa.types.is_null(values.type):
        return column
    if column.dtype is None:
        return FileColumn(name, column.kind)
    if column.dtype.kind == "M":
        return FileColumn(name, "text" if column.kind == "numbers" else "object")
    largest = max(abs(bound or 0) for bound in pa.compute.min_max(values).as_py().values())
    # From 2**53 on, an f64 cannot hold every integer.
    return FileColumn(name, column.kind, column.dtype, has_large_integers=largest >= 2**53)


def parse_lines(content: bytes, first_line: int, skipped: list[str] | None) -> list[dict[str, Any]]:
    """Return the objects of these lines.

    For a line with anything else add a reason to `skipped`, or raise ValueError.
    """
    objects = []
    for number, line in enumerate(content.split(b"\n"), first_line):
        try:
            objects += _objects(line)
        except (ValueError, RecursionError) as error:
            problem = error.msg if isinstance(error, json.JSONDecodeError) else one_line(error)
            separator = ", " if problem.startswith("got ") else ": "
            reason = f"line {number:,}: expected a JSON object{separator}{problem}"
            if skipped is None:
                raise ValueError(reason) from None
            skipped.append(reason)
    return objects


def _objects(line: bytes) -> list[dict[str, Any]]:
    """Return a line's objects.

    Where files were joined there may be several, which Arrow's parser takes too.
    """
    objects = []
    for value in parse_values(line.removeprefix(codecs.BOM_UTF8).strip().decode()):
        if not isinstance(value, dict):
            raise ValueError(f"got {type(value).__name__}")
        objects.append(value)
    return objects


def parse_values(text: str) -> Iterator[Any]:
    """Yield the JSON values that follow each other in a text. Raises: ValueError."""
    start = 0
    while start < len(text):
        if text[start].isspace():
            start += 1
        else:
            value, start = _DECODER.raw_decode(text, start)
            yield value
