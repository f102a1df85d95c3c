"""Parses and checks a table's cells in one pass: numbers become f64, and texts become integer codes."""

from __future__ import annotations

import csv
import io
import math
import re
import sys
from array import array
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from itertools import chain, islice
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from hpcai.core.text import counted, printable
from hpcai.core.xp import Array
from hpcai.data.preprocessing import MAX_EXACT
from hpcai.data.table.csv_text import BLOCK_CHARS, MAX_COLUMNS, TextBlock
from hpcai.data.table.schema import (
    CODE,
    MAX_NAME_CHARS,
    CellChecks,
    ColumnKind,
    LabelKindMismatch,
    Schema,
    is_missing,
    is_number,
    parse_integer,
)
from hpcai.errors import DataError

_UNICODE_SPACE = re.compile(r"[^\S\x00-\x7f]")
"""Spaces beyond ASCII. numpy accepts them around a number, but `is_number` does not."""

_BATCH_ROWS = 4096

_SPELLINGS_PER_VALUE = 4
"""A text column may have this many times as many different spellings as different values."""

_NUMBER_BYTES = 15
"""The measured memory of a number: f64 here, f32 as a feature, and spare or temporary memory."""

_ROW_BYTES = 48
"""The memory of a row beside its features: its label, its index, and whether it is for testing."""

Batch = list[tuple[int, list[str]]]
"""Rows of cells, each with its line number."""


class Cells(NamedTuple):
    """The columns of `Schema.kinds`, and the label in training.

    Attributes:
        numbers: (rows, numeric columns) f64, NaN where a number is missing.
        codes: for each text column (rows,) i32, indices into the column's list in `values`.
    """

    rows: int
    numbers: Array
    codes: list[Array]
    values: list[list[str]]
    label: LabelColumn | None = None


def read_cells(
    path: Path,
    schema: Schema,
    blocks: Iterable[TextBlock],
    free_bytes: int = sys.maxsize,
    fraction_read: Callable[[], float] = lambda: 1.0,
) -> Cells:
    """Return the cells of the schema's columns. fraction_read() returns how much of the file has been read.

    numpy's parser reads the blocks. A block that numpy rejects, or that needs closer checks, is read cell by cell.

    Raises: DataError that names line and column, or if the table will not fit into `free_bytes` of memory.
    """
    reader, remaining = _CellReader(CellChecks(path, schema), free_bytes), iter(blocks)
    for block in remaining:
        reader.add(block, remaining)
        reader.check_memory(fraction_read())
    return reader.cells()


class _Vocabulary(dict[str, int]):
    """Maps each spelling in a text column to the code of its value. `by_value` maps the values to their codes."""

    def __init__(self, checks: CellChecks, position: int, kind: ColumnKind):
        super().__init__()
        self.checks, self.position, self.kind, self.by_value = checks, position, kind, dict[str, int]()

    def add(self, cell: str, line: int = 0) -> int:
        """Check a new spelling, and return its code. Raises: DataError, LabelKindMismatch."""
        value = self.checks.normalize_text(line, self.position, cell, self.kind)
        code = self[cell] = self.by_value.setdefault(value, len(self.by_value))
        limit = self.checks.schema.max_values[self.position]
        if code >= limit or len(self) > _SPELLINGS_PER_VALUE * limit:
            self.checks.reject_too_many(self.position)
        return code

    __missing__ = add


class LabelColumn(dict[str, int]):
    """The label column, whose kind is a guess until the last row: `7` is a number, but becomes a name if `007` follows.

    The dict maps each spelling to an index, and each row stores that index. So `reinterpret` only has to go through the
    spellings, and the file is never read twice. Once the labels cannot be classes any more, rows store their numbers instead.
    """

    def __init__(self, checks: CellChecks):
        super().__init__()
        self.checks, self.kind, self.has_indices = checks, checks.schema.label_kind, True
        self.vocabulary = _Vocabulary(checks, checks.schema.label, self.kind)
        self._rows: array[Any] = array("i")
        self._meanings = array("d")  # by index: the number, or the code in the vocabulary
        self._flaws: dict[str, tuple[str, int]] = {}  # the first spelling with each flaw, and its line
        self._inspected, self._has_code = 0, False
        self._max_spellings = _SPELLINGS_PER_VALUE * checks.schema.max_values[checks.schema.label]

    def __missing__(self, cell: str) -> int:
        if self.kind == "number" and not is_number(cell):
            raise ValueError(cell)
        return self.add(cell)

    def add(self, cell: str, line: int = 0) -> int:
        """Return the index of a new spelling. Raises: DataError, LabelKindMismatch."""
        if self.kind == "number":
            self._meanings.append(math.nan if is_missing(cell) else float(cell))
        else:
            self._meanings.append(self.vocabulary.add(cell, line))
        if len(self) <= self._max_spellings:  # one too many is enough for `reinterpret` to fail
            self[cell] = len(self._meanings) - 1
        return len(self._meanings) - 1

    def meanings(self, stored: Array) -> Array:
        """Return the numbers, or the codes in the vocabulary, for entries as rows store them."""
        return np.asarray(self._meanings)[stored.astype(np.intp)] if self.has_indices else stored

    def extend(self, stored: Array, line_of: Callable[[int], int]) -> None:
        """Append rows: their indices if `has_indices`, else their numbers. line_of(i) returns the line of the i-th new row."""
        self._rows.frombytes(stored.astype(self._rows.typecode).tobytes())
        if self.kind == "number" and self.has_indices and not self._may_be_classes(stored, line_of):
            self._rows, self.has_indices = array("d", self.to_array().tobytes()), False
            self._meanings = self._meanings[: max(self.values()) + 1]

    def to_array(self) -> Array:
        """Return the labels, (rows,): f64 if the kind is "number", else i32 codes in the vocabulary."""
        labels = self.meanings(np.frombuffer(self._rows, self._rows.typecode))
        return labels if self.kind == "number" else labels.astype(np.int32)

    def is_ambiguous(self) -> bool:
        """Return whether numbers would lose what tells classes apart: codes such as 007, or versions such as 1.1 and 1.10."""
        if self.kind != "number":
            return False
        fractions = {cell.strip(): self._meanings[index] for cell, index in self.items() if self._meanings[index] % 1 > 0}
        return self._has_code or len(set(fractions.values())) < len(fractions)

    def reinterpret(self, kind: ColumnKind) -> None:
        """Change the column's kind. Raises: DataError for the first label so far that does not fit that kind."""
        self.kind, self.vocabulary = kind, _Vocabulary(self.checks, self.checks.schema.label, kind)
        lines = dict(self._flaws.values())
        try:
            for cell, index in self.items():
                self._meanings[index] = self.vocabulary.add(cell, lines.get(cell, 0))
        except LabelKindMismatch as mismatch:
            self.reinterpret(mismatch.kind)
        assert self.has_indices, "the spellings that ended the indices fit no other kind"

    def _may_be_classes(self, indices: Array, line_of: Callable[[int], int]) -> bool:
        """Inspect the new spellings, and note the lines that an error of `reinterpret` would name."""
        for cell, index in islice(self.items(), self._inspected, None):
            self._has_code = self._has_code or CODE.fullmatch(cell) is not None
            flaws = {"long": len(cell) > MAX_NAME_CHARS, "no integer": bool(cell.strip()) and parse_integer(cell) is None}
            for flaw, is_present in flaws.items():
                if is_present and flaw not in self._flaws:
                    self._flaws[flaw] = cell, line_of(int(np.argmax(indices == index)))
            if self._meanings[index] % 1 > 0 and not (self._has_code or self.checks.schema.force_classes):
                while self.popitem()[0] != cell:  # `reinterpret` would fail at this fraction, so later spellings can go
                    pass
                self[cell] = index
                return False
        self._inspected = len(self)
        return len(self) <= self._max_spellings


class _CellReader:
    """Collects the cells of blocks."""

    def __init__(self, checks: CellChecks, free_bytes: int):
        self.checks, self.free_bytes = checks, free_bytes
        self.path, self.schema = checks
        self.numeric = self.schema.positions(numeric=True)
        self.vocabularies = [_Vocabulary(checks, i, self.schema.kinds[i]) for i in self.schema.positions(numeric=False)]
        self.label = LabelColumn(checks) if self.schema.label >= 0 else None
        self.numbers, self.codes, self.rows = array("d"), [array("i") for _ in self.vocabularies], 0
        self.tries_numpy, self.batch_chars, self.inside_row = True, 0, False

    def cells(self) -> Cells:
        numbers = np.frombuffer(self.numbers, np.float64).reshape(self.rows, len(self.numeric))
        codes = [np.frombuffer(column, np.int32) for column in self.codes]
        return Cells(self.rows, numbers, codes, [list(vocabulary.by_value) for vocabulary in self.vocabularies], self.label)

    def add(self, block: TextBlock, remaining: Iterator[TextBlock]) -> None:
        """Add a block. If it has quotes and numpy cannot read it, also add remaining blocks."""
        if '"' in block.text:
            self.tries_numpy = _has_plain_quotes(block.text, self.schema.delimiter) and self._add_with_numpy(block, '"')
            if self.tries_numpy:
                return
        elif block.text.isspace() or self._add_with_numpy(block):
            return
        for batch in self._batches(block, remaining):
            while True:
                try:
                    self._add_batch(batch)
                    break
                except LabelKindMismatch as mismatch:
                    assert self.label is not None
                    self.label.reinterpret(mismatch.kind)
                    self.tries_numpy = True
            self.check_memory()

    def check_memory(self, fraction_read: float = 1.0) -> None:
        """Raise DataError if the table will not fit into memory."""
        label_bytes = 0 if self.label is None else _NUMBER_BYTES if self.label.kind == "number" else 4
        row_bytes = _NUMBER_BYTES * len(self.numeric) + 4 * len(self.codes) + label_bytes + _ROW_BYTES
        rows = max(self.rows, self.rows / fraction_read / 2)  # half, as the first rows may be shorter than the others
        if rows * row_bytes > self.free_bytes:
            raise DataError(
                f"{self.path} does not fit into memory: at least {counted(round(rows), 'row')} of {row_bytes} bytes are "
                f"{rows * row_bytes:,.0f} bytes, and {self.free_bytes:,} are available; leave rows out, or columns with "
                "--ignore-columns"
            )

    def _add_with_numpy(self, block: TextBlock, quote: str | None = None) -> bool:
        """Add a block with numpy's parser, whose converters turn texts into codes. On failure add nothing and return False."""
        if not self.tries_numpy or (not block.text.isascii() and _UNICODE_SPACE.search(block.text)):
            return False
        schema, label = self.schema, self.label
        ignored = [i for i in range(len(schema.names)) if i not in schema.kinds and i != schema.label]
        converters: dict[int | str, Callable[[str], Any]] = dict.fromkeys(ignored, bool)
        converters |= {vocabulary.position: vocabulary.__getitem__ for vocabulary in self.vocabularies}
        growing: list[dict[str, int]] = [*self.vocabularies, *(vocabulary.by_value for vocabulary in self.vocabularies)]
        if label is not None and label.has_indices:
            converters[schema.label] = label.__getitem__
            growing += [label, label.vocabulary, label.vocabulary.by_value]
        sizes = [len(mapping) for mapping in growing]
        try:
            parsed = np.loadtxt(
                io.StringIO(block.text, newline=""),
                delimiter=schema.delimiter,
                comments=None,
                converters=converters,
                ndmin=2,
                encoding=None,
                quotechar=quote,
            )
        except (ValueError, DataError, LabelKindMismatch):
            self.tries_numpy, parsed = False, np.empty((0, 0))
        is_plain = parsed.shape[1] == len(schema.names) and (np.abs(parsed) < MAX_EXACT).all()
        if not is_plain or (label is not None and not (np.abs(label.meanings(parsed[:, schema.label])) < MAX_EXACT).all()):
            for mapping, size in zip(growing, sizes, strict=True):
                while len(mapping) > size:
                    mapping.popitem()
            return False
        self.numbers.frombytes(parsed[:, self.numeric].tobytes())
        for codes, vocabulary in zip(self.codes, self.vocabularies, strict=True):
            codes.frombytes(parsed[:, vocabulary.position].astype(np.int32).tobytes())
        if label is not None:
            label.extend(parsed[:, schema.label], partial(_line_of_row, block, schema.delimiter))
        self.rows += len(parsed)
        return True

    def _batches(self, block: TextBlock, remaining: Iterator[TextBlock]) -> Iterator[Batch]:
        """Yield the rows of a block in batches, which are smaller if rows are long. Raises: DataError."""
        reader, batch = csv.reader(self._lines(block, remaining), delimiter=self.schema.delimiter, strict=True), Batch()
        try:
            for row in reader:
                self.inside_row = False
                if row:
                    batch.append((block.line + reader.line_num, row))
                    if len(batch) >= _BATCH_ROWS or self.batch_chars > BLOCK_CHARS:
                        yield batch
                        batch, self.batch_chars = [], 0
        except csv.Error as error:
            hint = "; is a quote missing?" if "limit" in str(error) or "end of data" in str(error) else ""
            raise DataError(f"{self.path} line {block.line + reader.line_num}: {printable(str(error))}{hint}") from None
        yield batch

    def _lines(self, block: TextBlock, remaining: Iterator[TextBlock]) -> Iterator[str]:
        """Yield the lines of a block. A quoted cell may continue in the next block, so after a block with quotes yield the
        following blocks too, until numpy can take over again at the end of a row.
        """
        for _, text in chain([block], remaining):
            for line in io.StringIO(text, newline=""):
                if len(line) > MAX_COLUMNS and line.count(self.schema.delimiter) >= MAX_COLUMNS:
                    raise DataError(f"{self.path} has a line of more than {MAX_COLUMNS:,} cells where the header has fewer")
                self.batch_chars += len(line)
                self.inside_row = True
                yield line
            if '"' not in block.text or (self.tries_numpy and not self.inside_row):
                return

    def _add_batch(self, batch: Batch) -> None:
        """Add all rows of a batch, cell by cell, or none. Raises: DataError, LabelKindMismatch."""
        for line, row in batch:
            self.checks.check_width(line, row)
        label, position = self.label, self.schema.label
        numbers = self._parse_numbers(batch, self.numeric + [position] * (label is not None and label.kind == "number"))
        columns = [_look_up(vocabulary, batch, vocabulary.position) for vocabulary in self.vocabularies]
        if label is not None:
            stored = np.array(_look_up(label, batch, position)) if label.has_indices else numbers[:, -1]
            label.extend(stored, lambda row: batch[row][0])
        self.numbers.frombytes(numbers[:, : len(self.numeric)].tobytes())
        for codes, column in zip(self.codes, columns, strict=True):
            codes.extend(column)
        self.rows += len(batch)

    def _parse_numbers(self, batch: Batch, positions: list[int]) -> Array:
        """Return the numbers in these columns, (rows, positions) f64. Raises: DataError, LabelKindMismatch."""
        cells = [row[position] for _, row in batch for position in positions]
        if self.schema.imputes:
            cells = ["nan" if is_missing(cell) else cell for cell in cells]
        joined = "".join(cells)
        try:
            numbers = np.array(list(map(float, cells)))
        except ValueError:
            numbers = None
        if numbers is None or not joined.isascii() or "_" in joined:
            row, column = divmod(next(i for i, cell in enumerate(cells) if not is_number(cell)), len(positions))
            self.checks.reject_non_number(batch[row][0], positions[column], batch[row][1], is_first_row=self.rows + row == 0)
        doubtful = ~(np.abs(numbers) < MAX_EXACT) & ~(self.schema.imputes & np.isnan(numbers))
        for i in np.flatnonzero(doubtful).tolist():
            row, column = divmod(i, len(positions))
            self.checks.check_number(batch[row][0], positions[column], cells[i], numbers[i])
        return numbers.reshape(len(batch), len(positions))


def _look_up(spellings: _Vocabulary | LabelColumn, batch: Batch, position: int) -> list[int]:
    """Return the entries for one column of a batch. New spellings are added with their line, which an error needs."""
    return [spellings[row[position]] if row[position] in spellings else spellings.add(row[position], line) for line, row in batch]


def _has_plain_quotes(text: str, delimiter: str) -> bool:
    """Return whether the quotes come in pairs and stand only at the ends of cells."""
    ends = sum(map(text.count, (delimiter + '"', '"' + delimiter, '\n"', '"\n', '"\r')))
    return text.count('"') % 2 == 0 and text.count('"') == ends + text.startswith('"') + text.endswith('"')


def _line_of_row(block: TextBlock, delimiter: str, row: int) -> int:
    """Return the line on which a row of a block ends."""
    reader = csv.reader(io.StringIO(block.text, newline=""), delimiter=delimiter)
    try:
        return block.line + next(islice((reader.line_num for cells in reader if cells), row, None), row + 1)
    except csv.Error:  # a cell is longer than the csv module allows; numpy has no such limit
        return block.line + row + 1
