"""The schema of a table: which columns are read, which cells are valid in them, and the errors for invalid cells."""

from __future__ import annotations

import re
from contextlib import suppress
from decimal import Decimal
from pathlib import Path
from typing import Literal, NamedTuple, NoReturn

import numpy as np

from hpcai.core.text import counted, quoted
from hpcai.data.preprocessing import MAX_REQUESTED_CLASSES
from hpcai.errors import DataError

ColumnKind = Literal["number", "text", "any", "integer"]
"""The valid cells of a column: finite numbers; texts that are not numbers; any cell that is not empty; integers of any size."""

MISSING = {"", "?", "na", "n/a", "#n/a", "<na>", "nan", "null", "none"}
"""Spellings of a missing number, in lower case."""

INTEGER = re.compile(r"\s*[+-]?[0-9]+\s*")

CODE = re.compile(r"\s*[+-]?(?:0[0-9]+|[0-9]+E[0-9]+)\s*")
"""Digits that are a code rather than a number if they name classes: 007 is not 7, and 12E4 is not 120000. (Programs that write
numbers put a sign into such an exponent.)
"""

MAX_NAME_CHARS = 200
"""The longest name of a class or category."""

SKIP_LABELS = "leave labels unread (--no-labels, in Python labels=False)"
"""Advice for rows to be predicted whose labels are missing or unknown to the model."""

_MAX_DIGITS = 1000
"""The longest integer; Python itself parses up to 4,300 digits."""

_SHOWN_CHARS = 60


class Schema(NamedTuple):
    """The columns to read. A position is an index into `names`.

    Attributes:
        names, delimiter: from the header.
        kinds: the kind of each column to read, by position and in order, without `label`.
        max_values: the limit for different texts in a column, by position.
        label: the position of the label in training. It is -1 if a trained model fixes the schema, so no option can change it.
        label_kind: a guess from the first row; reading may correct it.
        force_classes: whether options demand that the labels are classes.
        scored_label: the position of the label that a trained model's predictions are compared with, else -1.
        imputes: whether cells may be missing.
    """

    names: list[str]
    delimiter: str
    kinds: dict[int, ColumnKind]
    max_values: dict[int, int]
    label: int = -1
    label_kind: ColumnKind = "number"
    force_classes: bool = False
    scored_label: int = -1
    imputes: bool = False

    def positions(self, numeric: bool) -> list[int]:
        """Return the positions of the numeric columns, or of the text columns."""
        return [position for position, kind in self.kinds.items() if (kind == "number") == numeric]


class LabelKindMismatch(Exception):
    """A label does not fit the kind that was assumed for its column, but fits `kind`."""

    def __init__(self, kind: ColumnKind):
        super().__init__(kind)
        self.kind = kind


def is_number(cell: str) -> bool:
    """Return whether a cell is a number in ASCII digits; `1_2`, which Python accepts, is not."""
    try:
        float(cell)
    except ValueError:
        return False
    return cell.isascii() and "_" not in cell


def is_missing(cell: str) -> bool:
    """Return whether a cell of a numeric column stands for a missing value."""
    return cell.strip().lower() in MISSING


def parse_integer(cell: str) -> int | None:
    """Return the exact integer in a cell, in any spelling; None if the cell is not an integer or is very long.

    >>> parse_integer("9007199254740993.0"), parse_integer("9.007199254740993e15"), parse_integer("0.5"), parse_integer("1e5000")
    (9007199254740993, 9007199254740993, None, None)
    """
    if len(cell) > _MAX_DIGITS or not is_number(cell):
        return None
    exact = Decimal(cell.strip())
    if not exact.is_finite() or exact.adjusted() >= _MAX_DIGITS or exact != (integer := int(exact)):
        return None
    return integer


def round_trips(cell: str, number: float) -> bool:
    """Return whether the f64 parsed from a cell keeps all of the cell's digits.

    >>> round_trips("6.02e23", 6.02e23), round_trips("9007199254740993.0", 9007199254740992.0)
    (True, False)
    """
    if INTEGER.fullmatch(cell):
        return parse_integer(cell) == int(number)
    if len(cell) > _MAX_DIGITS:
        return False
    exact = Decimal(cell.strip())
    return exact in (Decimal(repr(float(number))), Decimal(f"{number:.{len(exact.as_tuple().digits) - 1}e}"))


def quote_cell(cell: str) -> str:
    """Return a cell in quotes for a message, shortened if it is long."""
    return repr(cell) if len(cell) <= _SHOWN_CHARS else f"{cell[:_SHOWN_CHARS]!r}... ({len(cell):,} characters)"


class CellChecks(NamedTuple):
    """Checks of single cells and rows. They raise DataError with line, column and advice, or LabelKindMismatch."""

    path: Path
    schema: Schema

    def check_number(self, line: int, position: int, cell: str, number: float) -> None:
        """Reject numbers that are not finite, and integers that f64 cannot represent, which are identifiers."""
        if not np.isfinite(number):
            problem = f"{self._locate(line, position)}: {quote_cell(cell)} is not a finite number"
            raise DataError(f"{problem}; correct it{self._or_ignore(position)}")
        if position == self.schema.label and not round_trips(cell, number):
            if parse_integer(cell) is not None or INTEGER.fullmatch(cell):
                raise LabelKindMismatch("integer")
            if self.schema.force_classes:
                raise LabelKindMismatch("any")
        elif INTEGER.fullmatch(cell) and parse_integer(cell) != int(number):
            advice = f"; if it is a name, give its column to --categorical-columns{self._or_ignore(position)}"
            raise DataError(
                f"{self._locate(line, position)}: {quote_cell(cell)} is a whole number beyond 2^53, which as a feature would be "
                f"rounded{advice if self._is_training else ''}"
            )

    def reject_non_number(self, line: int, position: int, row: list[str], is_first_row: bool) -> NoReturn:
        """Reject a cell that is not a number in a numeric column. In the first row such a cell suggests a categorical column."""
        cell, schema = row[position], self.schema
        if position == schema.label and schema.force_classes:
            raise LabelKindMismatch("any")
        problem = f"{self._locate(line, position)}: {quote_cell(cell)} is not a number"
        if not cell.strip():
            raise DataError(f"{problem}; {self._fill_advice(position)}")
        if _has_decimal_comma(cell):
            raise DataError(f"{problem}; write decimals with a point, as in {cell.replace(',', '.').strip()}")
        if not cell.isascii() or "_" in cell:
            with suppress(ValueError):
                raise DataError(f"{problem} in plain digits; write {float(cell)}")
        if not self._is_training:
            raise DataError(f"{problem}, as it was in training")
        if position == schema.label:
            raise DataError(
                f"{problem}, but other labels are, or --task regression needs numbers; --task classification takes all"
            )
        if not is_first_row:
            raise DataError(
                f"{problem}, but the cells above it are; correct it, or leave its row out{self._or_ignore(position)}; if the "
                f"column has names, --categorical-columns {quoted(schema.names[position])} takes them"
            )
        filled = [i for i in schema.positions(numeric=True) if row[i].strip()]
        columns = quoted(*(schema.names[i] for i in filled if not is_number(row[i]) and not _has_decimal_comma(row[i])))
        raise DataError(
            f"{problem}; --categorical-columns {columns} takes such values as categories, --ignore-columns {columns} leaves "
            "them out"
        )

    def normalize_text(self, line: int, position: int, cell: str, kind: ColumnKind) -> str:
        """Check a cell of a text column, and return its value: all spellings of one class or category give the same value."""
        value = cell.strip()
        if not value and self.schema.imputes:
            return value
        where = self._locate(line, position)
        if not value:
            raise DataError(f"{where} is empty; {self._fill_advice(position)}")
        if len(cell) > MAX_NAME_CHARS:
            raise DataError(f"{where}: {quote_cell(cell)} is too long for a name{self._or_ignore(position)}")
        if kind == "text" and is_number(value):
            raise DataError(
                f"{where}: {quote_cell(value)} is a number, but the labels before it are not; "
                "--task classification takes all as classes"
            )
        if kind != "integer":
            return value
        integer = parse_integer(value)
        if (integer is None and self.schema.force_classes) or CODE.fullmatch(value):
            raise LabelKindMismatch("any")
        if integer is None:
            raise DataError(
                f"{where}: {quote_cell(value)} is beside whole numbers beyond 2^53, which can only be classes; "
                "--task classification takes all as classes"
            )
        return str(integer)

    def reject_too_many(self, position: int) -> NoReturn:
        """Reject a text column that has too many different values."""
        name, limit = self.schema.names[position], self.schema.max_values[position]
        problem = f"{self.path} column {name!r} has more than {limit:,} different values, too many to be"
        if position == self.schema.label:
            raise DataError(f"{problem} classes; is it a name? --task classification takes up to {MAX_REQUESTED_CLASSES:,}")
        raise DataError(
            f"{problem} categories; --model fm or logistic takes them, or leave the column out with --ignore-columns "
            f"{quoted(name)}"
        )

    def check_width(self, line: int, row: list[str]) -> None:
        """Reject a row that has more or fewer cells than the header."""
        width = len(self.schema.names)
        if len(row) != width:
            hint = "; a cell that contains the delimiter needs quotes" if len(row) > width else ""
            raise DataError(f"{self.path} line {line}: {counted(len(row), 'cell')} where the header has {width}{hint}")

    @property
    def _is_training(self) -> bool:
        """Whether options can still change the schema."""
        return self.schema.label >= 0

    def _locate(self, line: int, position: int) -> str:
        return f"{self.path} line {line}, column {self.schema.names[position]!r}"

    def _fill_advice(self, position: int) -> str:
        """Return the advice for an empty cell."""
        if position == self.schema.scored_label:
            return f"fill it, or {SKIP_LABELS}"
        impute = "; --impute mean accepts missing cells" if self._is_training else ""
        return f"fill it, or leave its row out{self._or_ignore(position)}{impute}"

    def _or_ignore(self, position: int) -> str:
        """Return the advice to ignore a column, if that is possible."""
        if position == self.schema.label or not self._is_training:
            return ""
        return f", or leave the column out with --ignore-columns {quoted(self.schema.names[position])}"


def _has_decimal_comma(cell: str) -> bool:
    return cell.count(",") == 1 and is_number(cell.replace(",", "."))
