"""Applies the encoding of training (columns, scales, categories) to new rows of a table, for predictions.

A table is read in chunks of some thousand rows, so that any number of rows takes little memory.
"""

from __future__ import annotations

import csv
import io
import re
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from hpcai.core.text import name_list, printable
from hpcai.core.xp import Array
from hpcai.data.files import opened
from hpcai.data.preprocessing import MAX_DEVIATIONS, MAX_EXACT, encoded, scale_of
from hpcai.data.table import featurize
from hpcai.data.table.cells import Cells, read_cells
from hpcai.data.table.csv_text import (
    Header,
    TextBlock,
    count_lines,
    list_columns,
    normalize_name,
    open_text,
    read_blocks,
    read_header,
)
from hpcai.data.table.schema import SKIP_LABELS, ColumnKind, Schema
from hpcai.errors import DataError

Encoding = dict[str, Any]
"""A checkpoint's description of columns and label (see featurize.table_encoding)."""

UNLIMITED = 1 << 40
"""The limit for different values in a column. A value that training did not see belongs to no category."""


_MISSING_IN_FRAMES = {"None", "nan", "NaT", "<NA>"}
"""The missing values of DataFrames, as strings."""

_EMPTY_LINE = re.compile(r'"[^"]*"|(?:\A|(?<=\n)|(?<=\r)(?!\n))[ \t]*(?=[\r\n])')
"""Matches an empty line, or a quoted text, which must stay unchanged."""


class Chunk(NamedTuple):
    """Some rows of a data set, in order.

    Attributes:
        take: take(index) returns (x, target) for rows of this chunk, x as the model takes it; target is None without labels.
        unseen: by column, the categories that training did not see.
        numbers: the rows' numbers in the data, if only some rows were selected.
    """

    rows: int
    take: Callable[[Array], tuple[Array, Array | None]]
    unseen: dict[str, list[str]] = {}
    numbers: Array | None = None


ReadChunk = Callable[[], Chunk]
"""Reads a chunk. A rank does not read the chunks of other ranks."""


class Table:
    """A CSV file, read for a model that was trained on a table with the same columns."""

    def __init__(self, path: Path, encoding: Encoding, labelled: bool = True):
        """labelled: whether to read the label, if the file has that column. Raises: DataError that names a missing column."""
        self.path, self.encoding = path, encoding
        with opened(path) as content, open_text(path, content) as (file, _):
            self.header = read_header(path, file, [column["name"] for column in encoding["columns"]])
        self.label = encoding["label"] if labelled and encoding["label"]["name"] in self.header.names else None
        self.schema = _schema(path, self.header, encoding["columns"], self.label)._replace(imputes="impute" in encoding)

    def parts(self) -> Iterator[ReadChunk]:
        """Yield a reader for each chunk; the chunks depend only on the file. Raises: DataError."""
        for block in self._blocks():
            yield partial(self._read, block)

    def lengths(self) -> list[int]:
        """Return the number of rows in each chunk."""
        return [_count_rows(text, self.header.delimiter) for _, text in self._blocks()]

    def _blocks(self) -> Iterator[TextBlock]:
        """Yield blocks of whole rows."""
        return self._row_aligned_blocks() if len(self.header.names) > 1 else _with_empty_cells(self._row_aligned_blocks())

    def _row_aligned_blocks(self) -> Iterator[TextBlock]:
        """Yield blocks that end with a row. A row with quoted cells may span several lines."""
        with opened(self.path) as content, open_text(self.path, content) as (file, _):
            read_header(self.path, file, [])
            first, texts, is_quoted = self.header.lines, list[str](), False
            for line, text in read_blocks(self.path, file, self.header.lines):
                first = first if texts else line
                texts.append(text)
                is_quoted ^= '"' in text and text.count('"') % 2 == 1
                if not is_quoted:
                    yield TextBlock(first, "".join(texts))
                    texts = []
            if texts:
                yield TextBlock(first, "".join(texts))

    def _read(self, block: TextBlock) -> Chunk:
        cells = read_cells(self.path, self.schema, [block])
        return _encode_chunk(self.path, cells, self.encoding, self.label)


def frame_chunk(name: str, frame: Any, encoding: Encoding, labelled: bool = True, first: int = 0) -> Chunk:
    """Return the rows of a DataFrame for a model that was trained on a table, as if they were read from a file.

    labelled: whether to read the label, if the frame has that column; first: the number of rows before these.
    Raises: DataError that names the column that does not fit.
    """
    columns_by_name, path = {normalize_name(str(column)): column for column in frame.columns}, Path(name)
    label = encoding["label"] if labelled and encoding["label"]["name"] in columns_by_name else None
    _schema(path, Header([*columns_by_name], ",", 0, ()), encoding["columns"], label)
    names = [column["name"] for column in (*encoding["columns"], *([] if label is None else [label]))]
    schema = _schema(path, Header(names, ",", 0, ()), encoding["columns"], label)._replace(imputes="impute" in encoding)
    text = io.StringIO(newline="")
    columns = [np.asarray(frame[columns_by_name[name_in_table]]).tolist() for name_in_table in names]
    csv.writer(text).writerows(
        ["" if str(cell) in _MISSING_IN_FRAMES else cell for cell in row] for row in zip(*columns, strict=True)
    )
    cells = read_cells(path, schema, [TextBlock(first, text.getvalue())])
    return _encode_chunk(path, cells, encoding, label)


def _with_empty_cells(blocks: Iterator[TextBlock]) -> Iterator[TextBlock]:
    """Yield the blocks of a table with one column. There an empty line is a row with a missing value, as pandas, R and Excel
    write it. Such lines become empty cells, except after the last row.
    """
    trailing = TextBlock(0, "")
    for line, text in blocks:
        first, text = (trailing.line, trailing.text + text) if trailing.text else (line, text)
        rows = text.rstrip("\r\n")
        end = len(rows) + (2 if text.startswith("\r\n", len(rows)) else 1)
        if not rows:
            trailing = TextBlock(first, text)
            continue
        trailing = TextBlock(first + count_lines(text[:end]), text[end:])
        yield TextBlock(first, _EMPTY_LINE.sub(lambda match: match[0].strip(" \t") or '""', text[:end]))


def _schema(path: Path, header: Header, columns: list[Encoding], label: Encoding | None) -> Schema:
    """Return the schema for the columns of training, followed by the label. Raises: DataError."""
    kinds: dict[int, ColumnKind] = {}
    for column in [*columns, *([] if label is None else [label])]:
        name = column["name"]
        if name not in header.names:
            raise DataError(
                f"{path} has no column {printable(name)!r}, which the model was trained on; "
                f"its columns are {list_columns(header.names)}"
            )
        if header.names.count(name) > 1:
            raise DataError(f"{path} has two columns {printable(name)!r}; rename the one that training did not have")
        kinds[header.names.index(name)] = (
            "any" if column["kind"] != "number" and (column is not label or _has_text_classes(label)) else "number"
        )
    scored_label = -1 if label is None else header.names.index(label["name"])
    return Schema(header.names, header.delimiter, kinds, dict.fromkeys(kinds, UNLIMITED), scored_label=scored_label)


def _encode_chunk(path: Path, cells: Cells, encoding: Encoding, label: Encoding | None) -> Chunk:
    numeric = [column for column in encoding["columns"] if column["kind"] == "number"]
    categorical = [column for column in encoding["columns"] if column["kind"] != "number"]
    with np.errstate(invalid="ignore"):
        z = scale_of(numeric).apply(cells.numbers[:, : len(numeric)])
    if len(far := np.argwhere(~(np.abs(z) < MAX_DEVIATIONS))):
        row, column = far[0]
        raise DataError(
            f"{path} column {numeric[column]['name']!r}: {cells.numbers[row, column]} is beyond any scale of the training rows"
        )
    target = None if label is None else _encode_labels(path, cells, label)
    if bits := encoding.get("hash_bits"):
        names = [[column["name"] for column in group] for group in (numeric, categorical)]
        sparse = featurize.hashed_cells(z, names[0], cells.codes, cells.values, names[1], bits)
        return Chunk(cells.rows, lambda index: (sparse[index], None if target is None else target[index]))
    unseen, features, width = dict[str, list[str]](), list[Array](), len(numeric)
    for column, codes, values in zip(categorical, cells.codes, cells.values, strict=False):
        known = {value: width + i for i, value in enumerate(column["values"])}
        features.append(np.array([known.get(value, -1) for value in values], np.int64)[codes])
        if new_values := [value for value in values if value not in known]:
            unseen[column["name"]] = new_values
        width += len(known)

    def take(index: Array) -> tuple[Array, Array | None]:
        x = np.zeros((len(index), width), np.float32)
        x[:, : len(numeric)] = z[index]
        for column in features:
            feature = column[index]
            x[np.flatnonzero(feature >= 0), feature[feature >= 0]] = 1
        return x, None if target is None else target[index]

    return Chunk(cells.rows, take, unseen)


def _has_text_classes(label: Encoding) -> bool:
    """Return whether classes differ by their text: names, or numbers that f64 cannot represent."""
    return any(isinstance(value, str) or abs(value) >= MAX_EXACT for value in label["values"])


def _encode_labels(path: Path, cells: Cells, label: Encoding) -> Array:
    values = cells.numbers[:, -1:].reshape(-1)
    if (label["kind"] == "number" or not _has_text_classes(label)) and np.isnan(values).any():
        raise DataError(f"{path} column {label['name']!r}: a row has no label; leave it out, or {SKIP_LABELS}")
    if label["kind"] != "number" and _has_text_classes(label):
        label = label | {"values": [str(value) for value in label["values"]]}
        values = np.array([*cells.values[-1], ""], np.str_)[cells.codes[-1]]
    try:
        return encoded(values, label)
    except DataError as error:
        raise DataError(f"{path} column {label['name']!r}: {error}; correct it, or {SKIP_LABELS}") from None


def _count_rows(text: str, delimiter: str) -> int:
    """Count the rows in a text: its lines, except empty lines and line breaks within quotes."""
    if '"' in text or "\n\n" in text or "\r" in text or text[:1] == "\n":
        return sum(1 for row in csv.reader(io.StringIO(text, newline=""), delimiter=delimiter) if row)
    return text.count("\n") + (not text.endswith("\n"))


def unseen_warnings(unseen: dict[str, list[str]]) -> list[str]:
    """Return a warning for each column with values that training did not see."""
    return [
        f"column {name!r} has {name_list([value or 'an empty cell' for value in sorted(values)])}, which training did not have: "
        "none of its categories"
        for name, values in sorted(unseen.items())
    ]
