"""Checks of a table's cells. What a cell cannot be is said with its line, its column, and what to do."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import NamedTuple, NoReturn

import numpy as np

from hpcai.core.text import counted, quoted
from hpcai.data.table.plan import CODE, WHOLE, OtherLabel, Plan, is_number, is_spelt, whole
from hpcai.data.targets import MOST_NAMED_CLASSES
from hpcai.errors import DataError

_SHOWN = 60
"""How many characters of a cell a message has at most; _NAME is the limit for those of a class or category."""

_NAME = 200

UNREAD = "leave labels unread (--no-labels, in Python labels=False)"
"""What to do where rows to be predicted have no labels, or others than the model's."""


def short(cell: str) -> str:
    """Return a cell for a message, cut if it is long."""
    return repr(cell) if len(cell) <= _SHOWN else f"{cell[:_SHOWN]!r}... ({len(cell):,} characters)"


class Checks(NamedTuple):
    """Checks of single cells and rows. They raise DataError, or OtherLabel if the table can be read in another way."""

    path: Path
    plan: Plan

    def number(self, line: int, place: int, cell: str, number: float) -> None:
        """Refuse numbers that are not finite, and whole numbers that f64 does not hold: those are names, not quantities."""
        if not np.isfinite(number):
            raise DataError(f"{self._cell(line, place)}: {short(cell)} is not a finite number; correct it{self._advice(place)}")
        if place == self.plan.label and not is_spelt(cell, number):
            if whole(cell) is not None or WHOLE.fullmatch(cell):
                raise OtherLabel("whole")
            if self.plan.classes:
                raise OtherLabel("any")
        elif WHOLE.fullmatch(cell) and whole(cell) != int(number):
            raise DataError(
                f"{self._cell(line, place)}: {short(cell)} is a whole number beyond 2^53, which as a feature would be rounded"
                + (f"; if it is a name, give its column to --categorical-columns{self._advice(place)}" if self._decides else "")
            )

    def no_number(self, line: int, place: int, row: list[str], first: bool) -> NoReturn:
        """Refuse a cell that is not a number in a column of numbers. first: whether its row is the first, which tells columns of
        names from those of numbers.
        """
        cell = row[place]
        if place == self.plan.label and self.plan.classes:
            raise OtherLabel("any")
        said = f"{self._cell(line, place)}: {short(cell)} is not a number"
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
            raise DataError(f"{self._cell(line, place)}: {short(cell)} is too long for a name{self._advice(place)}")
        if kind == "text" and is_number(value):
            raise DataError(
                f"{self._cell(line, place)}: {short(value)} is a number, but the labels before it are not; "
                "--task classification takes all as classes"
            )
        if kind == "whole":
            exact = whole(value)
            if (exact is None and self.plan.classes) or CODE.fullmatch(value):
                raise OtherLabel("any")
            if exact is None:
                raise DataError(
                    f"{self._cell(line, place)}: {short(value)} is beside whole numbers beyond 2^53, which can only be classes; "
                    "--task classification takes all as classes"
                )
            value = str(exact)
        return value

    def too_many(self, place: int) -> NoReturn:
        """Refuse a column of texts that has more different ones than it may have."""
        name, most = self.plan.names[place], self.plan.most[place]
        said = f"{self.path} column {name!r} has more than {most:,} different values, too many to be"
        if place == self.plan.label:
            raise DataError(f"{said} classes; is it a name? --task classification takes up to {MOST_NAMED_CLASSES:,}")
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
            return f"fill it, or {UNREAD}"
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
