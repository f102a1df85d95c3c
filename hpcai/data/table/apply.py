"""Tables as a trained model takes them: the columns, scales and categories of training, applied to other rows.

A table is read in parts of some thousand rows, so that any number of rows takes little memory.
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

from hpcai.core.text import name_list
from hpcai.core.xp import Array
from hpcai.data.files import opened, printable
from hpcai.data.preprocessing import MAX_DEVIATIONS, MAX_EXACT, encoded, scale_of
from hpcai.data.table import cells as table_cells
from hpcai.data.table import featurize
from hpcai.data.table.cells import Cells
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
"""A checkpoint's description of columns and label (see columns.described)."""

UNLIMITED = 1 << 40
"""Of different values in a column of categories: those that training had not are none of its categories."""


_NO_CELL = {"None", "nan", "NaT", "<NA>"}
"""What DataFrames have in place of a value that is missing, as texts."""

_EMPTY_LINE = re.compile(r'"[^"]*"|(?:\A|(?<=\n)|(?<=\r)(?!\n))[ \t]*(?=[\r\n])')
"""A text in quotes, which stays, or an empty line."""


class Chunk(NamedTuple):
    """Some rows of a data set, in its order. take(index) returns (x, target) of rows of this part, x as the model takes it; the
    target is None without labels. unseen: values of categories that training had not, by column. numbers: of the rows in the
    data, if these are only some.
    """

    rows: int
    take: Callable[[Array], tuple[Array, Array | None]]
    unseen: dict[str, list[str]] = {}
    numbers: Array | None = None


ReadChunk = Callable[[], Chunk]
"""Reads a part. Parts of other ranks are not read."""


class Table:
    """A table of a file, for a model that was trained on one like it."""

    def __init__(self, path: Path, encoding: Encoding, labelled: bool = True):
        """labelled: whether to read the label, if its column is there. Raises: DataError that names a missing column."""
        self.path, self.encoding = path, encoding
        with opened(path) as content, open_text(path, content) as (file, _):
            self.head = read_header(path, file, [column["name"] for column in encoding["columns"]])
        self.label = encoding["label"] if labelled and encoding["label"]["name"] in self.head.names else None
        self.plan = _plan(path, self.head, encoding["columns"], self.label)._replace(imputes="impute" in encoding)

    def parts(self) -> Iterator[ReadChunk]:
        """Yield all parts; they depend on the file alone. Raises: DataError."""
        for block in self._texts():
            yield partial(self._read, block)

    def lengths(self) -> list[int]:
        """Return the number of rows of each part."""
        return [_rows_in(text, self.head.delimiter) for _, text in self._texts()]

    def _texts(self) -> Iterator[TextBlock]:
        """Yield blocks of whole rows."""
        return self._rows() if len(self.head.names) > 1 else _with_empty_cells(self._rows())

    def _rows(self) -> Iterator[TextBlock]:
        """Yield blocks of whole rows. A row in quotes may have several lines."""
        with opened(self.path) as content, open_text(self.path, content) as (file, _):
            read_header(self.path, file, [])
            first, texts, is_quoted = self.head.lines, list[str](), False
            for line, text in read_blocks(self.path, file, self.head.lines):
                first = first if texts else line
                texts.append(text)
                is_quoted ^= '"' in text and text.count('"') % 2 == 1
                if not is_quoted:
                    yield TextBlock(first, "".join(texts))
                    texts = []
            if texts:
                yield TextBlock(first, "".join(texts))

    def _read(self, block: TextBlock) -> Chunk:
        cells = table_cells.read_cells(self.path, self.plan, [block])
        return _applied(self.path, self.plan, cells, self.encoding, self.label)


def frame_chunk(name: str, frame: Any, encoding: Encoding, labelled: bool = True, first: int = 0) -> Chunk:
    """Return the rows of a DataFrame for a model that was trained on a table, as if they were read from a file.

    labelled: whether to read the label, if its column is there; first: how many rows come before. Raises: DataError that names
    the column that does not fit.
    """
    found, path = {normalize_name(str(one)): one for one in frame.columns}, Path(name)
    label = encoding["label"] if labelled and encoding["label"]["name"] in found else None
    _plan(path, Header([*found], ",", 0, ()), encoding["columns"], label)
    names = [one["name"] for one in (*encoding["columns"], *([] if label is None else [label]))]
    plan = _plan(path, Header(names, ",", 0, ()), encoding["columns"], label)._replace(imputes="impute" in encoding)
    text = io.StringIO(newline="")
    columns = [np.asarray(frame[found[one]]).tolist() for one in names]
    csv.writer(text).writerows(["" if str(cell) in _NO_CELL else cell for cell in row] for row in zip(*columns, strict=True))
    cells = table_cells.read_cells(path, plan, [TextBlock(first, text.getvalue())])
    return _applied(path, plan, cells, encoding, label)


def _with_empty_cells(blocks: Iterator[TextBlock]) -> Iterator[TextBlock]:
    """Yield the blocks of a table of one column, in which an empty line is a row whose value is missing, as pandas, R and Excel
    write it. Such lines become empty cells, except behind the last row.
    """
    held = TextBlock(0, "")
    for line, text in blocks:
        first, text = (held.line, held.text + text) if held.text else (line, text)
        rows = text.rstrip("\r\n")
        end = len(rows) + (2 if text.startswith("\r\n", len(rows)) else 1)
        if not rows:
            held = TextBlock(first, text)
            continue
        held = TextBlock(first + count_lines(text[:end]), text[end:])
        yield TextBlock(first, _EMPTY_LINE.sub(lambda found: found[0].strip(" \t") or '""', text[:end]))


def _plan(path: Path, head: Header, columns: list[Encoding], label: Encoding | None) -> Schema:
    """Return the plan to read the columns of training, and the label last. Raises: DataError."""
    kinds: dict[int, ColumnKind] = {}
    for column in [*columns, *([] if label is None else [label])]:
        name = column["name"]
        if name not in head.names:
            raise DataError(
                f"{path} has no column {printable(name)!r}, which the model was trained on; its columns are {list_columns(head.names)}"
            )
        if head.names.count(name) > 1:
            raise DataError(f"{path} has two columns {printable(name)!r}; rename the one that training did not have")
        kinds[head.names.index(name)] = (
            "any" if column["kind"] != "number" and (column is not label or _named(label)) else "number"
        )
    judged = -1 if label is None else head.names.index(label["name"])
    return Schema(head.names, head.delimiter, kinds, dict.fromkeys(kinds, UNLIMITED), -1, False, judged)


def _applied(path: Path, plan: Schema, cells: Cells, encoding: Encoding, label: Encoding | None) -> Chunk:
    numbers = [column for column in encoding["columns"] if column["kind"] == "number"]
    texts = [column for column in encoding["columns"] if column["kind"] != "number"]
    with np.errstate(invalid="ignore"):
        z = scale_of(numbers).apply(cells.numbers[:, : len(numbers)])
    if len(far := np.argwhere(~(np.abs(z) < MAX_DEVIATIONS))):
        row, column = far[0]
        raise DataError(
            f"{path} column {numbers[column]['name']!r}: {cells.numbers[row, column]} is beyond any scale of the training rows"
        )
    target = None if label is None else _target(path, cells, label)
    if bits := encoding.get("hash_bits"):
        names = [[column["name"] for column in some] for some in (numbers, texts)]
        sparse = featurize.hashed_cells(z, names[0], cells.codes, cells.values, names[1], bits)
        return Chunk(cells.rows, lambda index: (sparse[index], None if target is None else target[index]))
    unseen, places, width = dict[str, list[str]](), list[Array](), len(numbers)
    for column, codes, values in zip(texts, cells.codes, cells.values, strict=False):
        known = {value: width + i for i, value in enumerate(column["values"])}
        places.append(np.array([known.get(value, -1) for value in values], np.int64)[codes])
        if others := [value for value in values if value not in known]:
            unseen[column["name"]] = others
        width += len(known)

    def take(index: Array) -> tuple[Array, Array | None]:
        x = np.zeros((len(index), width), np.float32)
        x[:, : len(numbers)] = z[index]
        for column in places:
            at = column[index]
            x[np.flatnonzero(at >= 0), at[at >= 0]] = 1
        return x, None if target is None else target[index]

    return Chunk(cells.rows, take, unseen)


def _named(label: Encoding) -> bool:
    """Return whether classes are told apart by their text: names, or numbers that f64 does not hold."""
    return any(isinstance(one, str) or abs(one) >= MAX_EXACT for one in label["values"])


def _target(path: Path, cells: Cells, label: Encoding) -> Array:
    values = cells.numbers[:, -1:].reshape(-1)
    if (label["kind"] == "number" or not _named(label)) and np.isnan(values).any():
        raise DataError(f"{path} column {label['name']!r}: a row has no label; leave it out, or {SKIP_LABELS}")
    if label["kind"] != "number" and _named(label):
        label = label | {"values": [str(one) for one in label["values"]]}
        values = np.array([*cells.values[-1], ""], np.str_)[cells.codes[-1]]
    try:
        return encoded(values, label)
    except DataError as error:
        raise DataError(f"{path} column {label['name']!r}: {error}; correct it, or {SKIP_LABELS}") from None


def _rows_in(text: str, delimiter: str) -> int:
    """Count the rows in a text: its lines, but for empty ones, and lines within quotes."""
    if '"' in text or "\n\n" in text or "\r" in text or text[:1] == "\n":
        return sum(1 for row in csv.reader(io.StringIO(text, newline=""), delimiter=delimiter) if row)
    return text.count("\n") + (not text.endswith("\n"))


def unseen_warnings(unseen: dict[str, list[str]]) -> list[str]:
    """Return a line for each column with values that training had not."""
    return [
        f"column {name!r} has {name_list([one or 'an empty one' for one in sorted(values)])}, which training did not have: "
        "none of its categories"
        for name, values in sorted(unseen.items())
    ]
