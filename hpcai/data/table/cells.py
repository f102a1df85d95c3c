"""A table's cells, each of them checked: numbers as f64, texts as codes that number their values."""

from __future__ import annotations

import csv
import io
import re
import sys
from array import array
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Any, NamedTuple
from weakref import proxy

import numpy as np

from hpcai.core.text import counted
from hpcai.core.xp import Array
from hpcai.data.files import printable
from hpcai.data.preprocessing import MAX_EXACT
from hpcai.data.table.csv_text import BLOCK_CHARS, MAX_COLUMNS, TextBlock
from hpcai.data.table.schema import CODE, CellChecks, LabelKindMismatch, Schema, is_missing, is_number
from hpcai.errors import DataError

_OTHER_SPACE = re.compile(r"[^\S\x00-\x7f]")
"""Spaces beyond ASCII, which numpy takes around a number."""

_ROWS = 4096
_CELL_BYTES = 15
"""Bytes that a number takes, as measured: f64 here, f32 as a feature, and spare or temporary memory."""

_ROW_BYTES = 48
"""Bytes of a row beside its features: label, place, and whether it is for testing."""


class Cells(NamedTuple):
    """rows: their number; numbers: (rows, columns) f64, NaN where they are missing; codes: for each column of texts (rows,) i32,
    indices of its `values`. has_codes: whether the label is whole numbers of which some are written as codes (numerals.CODE).
    """

    rows: int
    numbers: Array
    codes: list[Array]
    values: list[list[str]]
    has_codes: bool = False


def read_cells(
    path: Path, plan: Schema, blocks: Iterable[TextBlock], room: int = sys.maxsize, share: Callable[[], float] = lambda: 1.0
) -> Cells:
    """Return all cells of the plan's columns. room: bytes of memory at hand; share(): the part of the table that has been read.

    Blocks go through numpy's parser. Those that it refuses, or that need closer checks, are read cell by cell.

    Raises: DataError that names line and column; OtherLabel.
    """
    reader, rest = _CellReader(path, plan, room), iter(blocks)
    for block in rest:
        reader.line, quoted = block.line, '"' in block.text
        if quoted and not reader.add_quoted(block.text):  # a cell may go on in the next block
            reader.add_rows(line for part in chain([block], rest) for line in io.StringIO(part.text, newline=""))
            break
        if not quoted:
            reader.add(block.text)
        reader.check_memory(share())
    return reader.cells()


class _Codes(dict[str, int]):
    """The codes of a column's texts, as they are spelt. new(text): adds one, and returns its code."""

    def __init__(self, new: Callable[[str], int]):
        super().__init__()
        self.new = new

    def __missing__(self, cell: str) -> int:
        return self.new(cell)


class _Labels(dict[str, float]):
    """The numbers of labels by their spelling, of which some are kept. has_codes: whether a label was written as a code, or a
    fraction in two ways, as versions 1.1 and 1.10.
    """

    def __init__(self) -> None:
        super().__init__()
        self.has_codes, self.fractions = False, dict[float, str]()

    def __missing__(self, cell: str) -> float:
        number, spelt = float(cell), cell.strip()
        self.has_codes = self.has_codes or CODE.fullmatch(cell) is not None
        if len(self) < _ROWS:
            self[cell] = number
            if number % 1:
                self.has_codes = self.has_codes or self.fractions.setdefault(number, spelt) != spelt
        return number


class _CellReader:
    """Collects cells. line: how many lines come before what is added next."""

    def __init__(self, path: Path, plan: Schema, room: int):
        self.path, self.plan, self.line, self.check = path, plan, 0, CellChecks(path, plan)
        self.number_places, self.text_places = plan.places(True), plan.places(False)
        self.numbers = array("d")
        self.codes = [array("i") for _ in self.text_places]
        itself = proxy(self)  # of a reference to itself the cells' memory would be kept for a while
        self.known = [_Codes(partial(_CellReader._new_value, itself, column)) for column in range(len(self.text_places))]
        self.values: list[dict[str, int]] = [{} for _ in self.text_places]
        self.quick, self.rows, self.taken, self.room = True, 0, 0, room
        self.may_have_codes, self.labels = plan.kinds.get(plan.label) == "number", _Labels()

    def cells(self) -> Cells:
        numbers = np.frombuffer(self.numbers, np.float64).reshape(self.rows, len(self.number_places))
        codes, values = [np.frombuffer(one, np.int32) for one in self.codes], [list(one) for one in self.values]
        return Cells(self.rows, numbers, codes, values, self.may_have_codes and self.labels.has_codes)

    def add(self, block: str) -> None:
        """Add a block of lines without quotes."""
        if not block.isspace() and not self._quickly(block):
            self.add_rows(iter(io.StringIO(block, newline="")))

    def add_quoted(self, block: str) -> bool:
        """Add a block with some cells in quotes, if all quotes are at the ends of cells. Else add nothing, and return False."""
        cut = self.plan.delimiter
        ends = sum(map(block.count, (cut + '"', '"' + cut, '\n"', '"\n', '"\r'))) + block.startswith('"') + block.endswith('"')
        return block.count('"') % 2 == 0 and block.count('"') == ends and self._quickly(block, '"')

    def _quickly(self, block: str, quote: str | None = None) -> bool:
        """Add a block by numpy's parser, to which a text is the number that is its code. Else add nothing, and return False."""
        if not self.quick or (not block.isascii() and _OTHER_SPACE.search(block)):
            return False
        codes: dict[int | str, Callable[[str], Any]] = dict.fromkeys(range(len(self.plan.names)), bool)  # for what is left out
        for place in self.number_places:
            del codes[place]
        if self.may_have_codes and not self.labels.has_codes:
            codes[self.plan.label] = self.labels.__getitem__
        codes |= {place: texts.__getitem__ for place, texts in zip(self.text_places, self.known, strict=True)}
        before = [(texts, len(texts)) for texts in chain(self.known, self.values)]
        try:
            found = np.loadtxt(
                io.StringIO(block, newline=""),
                delimiter=self.plan.delimiter,
                comments=None,
                converters=codes,
                ndmin=2,
                encoding=None,
                quotechar=quote,
            )
        except (ValueError, DataError, LabelKindMismatch):
            self.quick, found = False, np.empty((0, 0))
        if found.shape[1] != len(self.plan.names) or not (np.abs(found) < MAX_EXACT).all():
            for texts, count in before:
                while len(texts) > count:
                    texts.popitem()
            return False
        self.numbers.frombytes(found[:, self.number_places].tobytes())
        if self.may_have_codes:
            self.may_have_codes = self.plan.classes or bool((found[:, self.plan.label] % 1 == 0).all())
        for column, place in enumerate(self.text_places):
            self.codes[column].frombytes(found[:, place].astype(np.int32).tobytes())
        self.rows += len(found)
        return True

    def add_rows(self, lines: Iterator[str]) -> None:
        """Add lines, cell by cell. Raises: DataError, OtherLabel."""
        reader = csv.reader(map(self._bounded, lines), delimiter=self.plan.delimiter, strict=True)
        try:
            for batch in self._batches((self.line + reader.line_num, row) for row in reader if row):
                self._add(batch)
                self.check_memory()
        except csv.Error as error:
            hint = "; is a quote missing?" if "limit" in str(error) or "end of data" in str(error) else ""
            raise DataError(f"{self.path} line {self.line + reader.line_num}: {printable(str(error))}{hint}") from None

    def check_memory(self, share: float = 1.0) -> None:
        """Raise DataError if the table will not fit into memory. share: the part of the table that has been read."""
        a_row = _CELL_BYTES * len(self.number_places) + 4 * len(self.codes) + _ROW_BYTES
        rows = max(self.rows, self.rows / share / 2)  # half, as the first rows may be shorter than others
        if rows * a_row > self.room:
            raise DataError(
                f"{self.path} does not fit into memory: at least {counted(round(rows), 'row')} of {a_row} bytes are "
                f"{rows * a_row:,.0f} bytes, and {self.room:,} are at hand; leave rows out, or columns with --ignore-columns"
            )

    def _batches(self, rows: Iterator[tuple[int, list[str]]]) -> Iterator[list[tuple[int, list[str]]]]:
        """Yield some rows at a time, fewer if rows are long."""
        batch: list[tuple[int, list[str]]] = []
        for row in rows:
            batch.append(row)
            if len(batch) >= _ROWS or self.taken > BLOCK_CHARS:
                yield batch
                batch, self.taken = [], 0
        yield batch

    def _bounded(self, line: str) -> str:
        self.taken += len(line)
        if len(line) > MAX_COLUMNS and line.count(self.plan.delimiter) >= MAX_COLUMNS:
            raise DataError(f"{self.path} has a line of more than {MAX_COLUMNS:,} cells where the header has fewer")
        return line

    def _add(self, batch: list[tuple[int, list[str]]]) -> None:
        for line, row in batch:
            self.check.width(line, row)
        self._add_numbers(batch)
        for column, place in enumerate(self.text_places):
            known, codes = self.known[column], self.codes[column]
            for line, row in batch:
                code = known.get(row[place])
                codes.append(self._new_value(column, row[place], line) if code is None else code)
        self.rows += len(batch)

    def _add_numbers(self, batch: list[tuple[int, list[str]]]) -> None:
        cells = [row[place] for _, row in batch for place in self.number_places]
        if not cells:
            return
        if self.plan.imputes:
            cells = ["nan" if is_missing(cell) else cell for cell in cells]
        together = "".join(cells)
        try:
            numbers = np.array(list(map(float, cells)))
        except ValueError:
            numbers = None
        if numbers is None or not together.isascii() or "_" in together:
            for at, cell in enumerate(cells):
                if not is_number(cell):
                    row = at // len(self.number_places)
                    self.check.no_number(*self._at(batch, at), batch[row][1], first=self.rows + row == 0)
        assert numbers is not None
        doubtful = ~(np.abs(numbers) < MAX_EXACT) & ~(self.plan.imputes & np.isnan(numbers))
        for at in np.flatnonzero(doubtful).tolist():
            self.check.number(*self._at(batch, at), cells[at], numbers[at])
        self.numbers.frombytes(numbers.tobytes())
        if self.may_have_codes:
            for cell in {row[self.plan.label] for _, row in batch}:
                if not is_missing(cell):
                    self.labels[cell]

    def _at(self, batch: list[tuple[int, list[str]]], at: int) -> tuple[int, int]:
        """Return the line and the column's position of a number in the batch."""
        row, column = divmod(at, len(self.number_places))
        return batch[row][0], self.number_places[column]

    def _new_value(self, column: int, cell: str, line: int = 0) -> int:
        """Return the code of a text that is new in this spelling. Raises: DataError, OtherLabel."""
        place = self.text_places[column]
        value = self.check.text(line, place, cell)
        code = self.values[column].setdefault(value, len(self.values[column]))
        self.known[column][cell] = code
        if code >= self.plan.most[place] or len(self.known[column]) > 4 * self.plan.most[place]:
            self.check.too_many(place)
        return code
