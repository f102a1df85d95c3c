"""What is read of a table: which of its columns, and of what kind their cells are."""

from __future__ import annotations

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
