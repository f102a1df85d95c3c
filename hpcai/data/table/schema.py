"""What is read of a table: which of its columns, and of what kind their cells are."""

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

ColumnKind = Literal["number", "text", "any", "whole"]
"""The kind of a column's cells: finite numbers; texts that are not numbers; anything not empty; whole numbers of any size."""


class Schema(NamedTuple):
    """The selection from a table. names: of all columns; kinds: of the selected columns by position, in order, the label last;
    most: how many different values a column of texts may have; label: its position, or -1 where a trained model decides all of
    this, so that no option can change it; classes: whether the label must be classes; judged: the label's position where
    predictions of a trained model are compared with it, else -1; imputes: whether cells may be missing.
    """

    names: list[str]
    delimiter: str
    kinds: dict[int, ColumnKind]
    most: dict[int, int]
    label: int
    classes: bool
    judged: int = -1
    imputes: bool = False

    def places(self, number: bool) -> list[int]:
        """Return the positions of the columns of numbers, or of texts."""
        return [place for place, kind in self.kinds.items() if (kind == "number") == number]


class LabelKindMismatch(Exception):
    """The label is of another kind than the plan says: the table must be read again with this kind."""

    def __init__(self, kind: ColumnKind):
        super().__init__(kind)
        self.kind = kind


# Numbers as people write them in tables, and whether f64 holds them.


_DIGITS = 1000
"""The limit for digits of a whole number; Python itself reads up to 4,300."""

MISSING = {"", "?", "na", "n/a", "#n/a", "<na>", "nan", "null", "none"}
"""What tables have in place of a number that is missing, in small letters."""

INTEGER = re.compile(r"\s*[+-]?[0-9]+\s*")


CODE = re.compile(r"\s*[+-]?(?:0[0-9]+|[0-9]+E[0-9]+)\s*")
"""Digits that are a code rather than a number if they name classes: 007 is not 7, and 12E4 is not 120000. (Programs that write
numbers put a sign into such an exponent.)
"""


def is_number(cell: str) -> bool:
    """Return whether a cell is a number in ASCII, as people write it; `1_2`, which Python accepts, is not."""
    try:
        float(cell)
    except ValueError:
        return False
    return cell.isascii() and "_" not in cell


def is_missing(cell: str) -> bool:
    """Return whether a cell of a column of numbers says that there is none."""
    return cell.strip().lower() in MISSING


def parse_integer(cell: str) -> int | None:
    """Return the whole number in a cell, in any spelling, exactly, not rounded to f64; None if there is none or it is very long.

    >>> parse_integer("9007199254740993.0"), parse_integer("9.007199254740993e15"), parse_integer("0.5"), parse_integer("1e5000")
    (9007199254740993, 9007199254740993, None, None)
    """
    if len(cell) > _DIGITS or not is_number(cell):
        return None
    exact = Decimal(cell.strip())
    if not exact.is_finite() or exact.adjusted() >= _DIGITS or exact != (found := int(exact)):
        return None
    return found


def round_trips(cell: str, number: float) -> bool:
    """Return whether a cell spells the f64 that is read from it: a whole number exactly, another number to as many digits.

    >>> round_trips("6.02e23", 6.02e23), round_trips("9007199254740993.0", 9007199254740992.0)
    (True, False)
    """
    if INTEGER.fullmatch(cell):
        return parse_integer(cell) == int(number)
    if len(cell) > _DIGITS:
        return False
    said = Decimal(cell.strip())
    return said in (Decimal(repr(float(number))), Decimal(f"{number:.{len(said.as_tuple().digits) - 1}e}"))


# Checks of a table's cells. What a cell cannot be is said with its line, its column, and what to do.


_SHOWN = 60
"""How many characters of a cell a message has at most; _NAME is the limit for those of a class or category."""

_NAME = 200

SKIP_LABELS = "leave labels unread (--no-labels, in Python labels=False)"
"""What to do where rows to be predicted have no labels, or others than the model's."""


def quote_cell(cell: str) -> str:
    """Return a cell for a message, cut if it is long."""
    return repr(cell) if len(cell) <= _SHOWN else f"{cell[:_SHOWN]!r}... ({len(cell):,} characters)"


class CellChecks(NamedTuple):
    """Checks of single cells and rows. They raise DataError, or OtherLabel if the table can be read in another way."""

    path: Path
    plan: Schema

    def number(self, line: int, place: int, cell: str, number: float) -> None:
        """Refuse numbers that are not finite, and whole numbers that f64 does not hold: those are names, not quantities."""
        if not np.isfinite(number):
            raise DataError(
                f"{self._cell(line, place)}: {quote_cell(cell)} is not a finite number; correct it{self._advice(place)}"
            )
        if place == self.plan.label and not round_trips(cell, number):
            if parse_integer(cell) is not None or INTEGER.fullmatch(cell):
                raise LabelKindMismatch("whole")
            if self.plan.classes:
                raise LabelKindMismatch("any")
        elif INTEGER.fullmatch(cell) and parse_integer(cell) != int(number):
            raise DataError(
                f"{self._cell(line, place)}: {quote_cell(cell)} is a whole number beyond 2^53, which as a feature would be rounded"
                + (f"; if it is a name, give its column to --categorical-columns{self._advice(place)}" if self._decides else "")
            )

    def no_number(self, line: int, place: int, row: list[str], first: bool) -> NoReturn:
        """Refuse a cell that is not a number in a column of numbers. first: whether its row is the first, which tells columns of
        names from those of numbers.
        """
        cell = row[place]
        if place == self.plan.label and self.plan.classes:
            raise LabelKindMismatch("any")
        said = f"{self._cell(line, place)}: {quote_cell(cell)} is not a number"
        if not cell.strip():
            raise DataError(f"{said}; {self._to_fill(place)}")
        if _has_decimal_comma(cell):
            raise DataError(f"{said}; decimals want a point, as in {cell.replace(',', '.').strip()}")
        if not cell.isascii() or "_" in cell:
            with suppress(ValueError):
                raise DataError(f"{said} in plain digits; write {float(cell)}")
        if not self._decides:
            raise DataError(f"{said}, as it was in training")
        if place == self.plan.label:
            raise DataError(f"{said}, but other labels are, or --task regression wants them; --task classification takes all")
        if not first:
            raise DataError(
                f"{said}, but the cells above it are; correct it, or leave its row out{self._advice(place)}; if the column has "
                f"names, --categorical-columns {quoted(self.plan.names[place])} takes them"
            )
        others = [one for one in self.plan.places(True) if one != self.plan.label and row[one].strip()]
        texts = [self.plan.names[one] for one in others if not is_number(row[one]) and not _has_decimal_comma(row[one])]
        given = quoted(*texts)
        raise DataError(
            f"{said}; --categorical-columns {given} takes such values as categories, --ignore-columns {given} leaves them out"
        )

    def text(self, line: int, place: int, cell: str) -> str:
        """Return a text in the spelling in which its column counts it."""
        value, kind = cell.strip(), self.plan.kinds[place]
        if not value and self.plan.imputes:
            return value
        if not value:
            raise DataError(f"{self._cell(line, place)} is empty; {self._to_fill(place)}")
        if len(cell) > _NAME:
            raise DataError(f"{self._cell(line, place)}: {quote_cell(cell)} is too long for a name{self._advice(place)}")
        if kind == "text" and is_number(value):
            raise DataError(
                f"{self._cell(line, place)}: {quote_cell(value)} is a number, but the labels before it are not; "
                "--task classification takes all as classes"
            )
        if kind == "whole":
            exact = parse_integer(value)
            if (exact is None and self.plan.classes) or CODE.fullmatch(value):
                raise LabelKindMismatch("any")
            if exact is None:
                raise DataError(
                    f"{self._cell(line, place)}: {quote_cell(value)} is beside whole numbers beyond 2^53, which can only be classes; "
                    "--task classification takes all as classes"
                )
            value = str(exact)
        return value

    def too_many(self, place: int) -> NoReturn:
        """Refuse a column of texts that has more different ones than it may have."""
        name, most = self.plan.names[place], self.plan.most[place]
        said = f"{self.path} column {name!r} has more than {most:,} different values, too many to be"
        if place == self.plan.label:
            raise DataError(f"{said} classes; is it a name? --task classification takes up to {MAX_REQUESTED_CLASSES:,}")
        raise DataError(
            f"{said} categories; --model fm or logistic takes them, or leave the column out with --ignore-columns {quoted(name)}"
        )

    def width(self, line: int, row: list[str]) -> None:
        """Refuse a row that has more or fewer cells than the header."""
        width = len(self.plan.names)
        if len(row) != width:
            hint = "; a cell that holds the delimiter wants quotes" if len(row) > width else ""
            raise DataError(f"{self.path} line {line}: {counted(len(row), 'cell')} where the header has {width}{hint}")

    def _cell(self, line: int, place: int) -> str:
        return f"{self.path} line {line}, column {self.plan.names[place]!r}"

    def _to_fill(self, place: int) -> str:
        """Return what to do about an empty cell."""
        if place == self.plan.judged:
            return f"fill it, or {SKIP_LABELS}"
        more = "; --impute mean sees to missing cells" if self._decides else ""
        return f"fill it, or leave its row out{self._advice(place)}{more}"

    @property
    def _decides(self) -> bool:
        """Whether options still decide which columns there are."""
        return self.plan.label >= 0

    def _advice(self, place: int) -> str:
        if place == self.plan.label or not self._decides:
            return ""
        return f", or leave the column out with --ignore-columns {quoted(self.plan.names[place])}"


def _has_decimal_comma(cell: str) -> bool:
    return cell.count(",") == 1 and is_number(cell.replace(",", "."))
