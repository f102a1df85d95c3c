"""What is read of a table: which of its columns, and of what kind their cells are."""

from __future__ import annotations

import re
from decimal import Decimal
from typing import Literal, NamedTuple

Kind = Literal["number", "text", "any", "whole"]
"""The kind of a column's cells: finite numbers; texts that are not numbers; anything not empty; whole numbers of any size."""


class Plan(NamedTuple):
    """The selection from a table. names: of all columns; kinds: of the selected columns by position, in order, the label last;
    most: how many different values a column of texts may have; label: its position, or -1 where a trained model decides all of
    this, so that no option can change it; classes: whether the label must be classes; judged: the label's position where
    predictions of a trained model are compared with it, else -1; imputes: whether cells may be missing.
    """

    names: list[str]
    delimiter: str
    kinds: dict[int, Kind]
    most: dict[int, int]
    label: int
    classes: bool
    judged: int = -1
    imputes: bool = False

    def places(self, number: bool) -> list[int]:
        """Return the positions of the columns of numbers, or of texts."""
        return [place for place, kind in self.kinds.items() if (kind == "number") == number]


class OtherLabel(Exception):
    """The label is of another kind than the plan says: the table must be read again with this kind."""

    def __init__(self, kind: Kind):
        super().__init__(kind)
        self.kind = kind


# Numbers as people write them in tables, and whether f64 holds them.


_DIGITS = 1000
"""The limit for digits of a whole number; Python itself reads up to 4,300."""

MISSING = {"", "?", "na", "n/a", "#n/a", "<na>", "nan", "null", "none"}
"""What tables have in place of a number that is missing, in small letters."""

WHOLE = re.compile(r"\s*[+-]?[0-9]+\s*")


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


def whole(cell: str) -> int | None:
    """Return the whole number in a cell, in any spelling, exactly, not rounded to f64; None if there is none or it is very long.

    >>> whole("9007199254740993.0"), whole("9.007199254740993e15"), whole("0.5"), whole("1e5000")
    (9007199254740993, 9007199254740993, None, None)
    """
    if len(cell) > _DIGITS or not is_number(cell):
        return None
    exact = Decimal(cell.strip())
    if not exact.is_finite() or exact.adjusted() >= _DIGITS or exact != (found := int(exact)):
        return None
    return found


def is_spelt(cell: str, number: float) -> bool:
    """Return whether a cell spells the f64 that is read from it: a whole number exactly, another number to as many digits.

    >>> is_spelt("6.02e23", 6.02e23), is_spelt("9007199254740993.0", 9007199254740992.0)
    (True, False)
    """
    if WHOLE.fullmatch(cell):
        return whole(cell) == int(number)
    if len(cell) > _DIGITS:
        return False
    said = Decimal(cell.strip())
    return said in (Decimal(repr(float(number))), Decimal(f"{number:.{len(said.as_tuple().digits) - 1}e}"))
