"""Divides a table's rows into training, test and validation rows: at random, by groups, or by time."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Literal, NamedTuple

import numpy as np

from hpcai.core.xp import Array
from hpcai.data.dataset import hold_out
from hpcai.data.sparse import RowSplit
from hpcai.data.table.cells import CodedTexts, meaning
from hpcai.data.table.guess import Guess
from hpcai.data.validation import STREAM, Validation, validation_split
from hpcai.errors import DataError
from hpcai.ops import random

TEST_FRACTION = 0.2


class SplitKeys(NamedTuple):
    """Rows with the same key stay on one side.

    keys: (rows,) numbers of groups, or times. guess: of the column of times.
    """

    by: Literal["group", "time"]
    column: str
    keys: Array
    guess: Guess = Guess("category")

    @property
    def fields(self) -> dict[str, str]:
        """The fields by which an encoding records the split."""
        return {
            "by": self.by,
            "name": self.column,
            "kind": self.guess.kind,
        } | self.guess.notation.fields


def group_keys(column: str, groups: CodedTexts) -> SplitKeys:
    """Return the keys of groups, which depend neither on the order of the rows nor on the file's
    format.
    """
    names = [meaning(value) for value in groups.values]
    number_of = {name: number for number, name in enumerate(sorted(set(names)))}
    return SplitKeys(
        "group", column, np.array([number_of[name] for name in names], np.int64)[groups.codes]
    )


def split_for_testing(rows: int, keys: SplitKeys | None) -> tuple[Array, Array]:
    """Return the rows for training and for testing: a fixed fifth of the rows or groups, or the
    latest fifth, is for testing.
    """
    if keys is None:
        return hold_out(rows, TEST_FRACTION)
    return _split_by_keys(keys, np.arange(rows), TEST_FRACTION, random.generator(0, STREAM + 1))


def split_rows(
    present: Array,
    keys: SplitKeys | None,
    validation: Validation | None,
    strata: Array | None,
    given: Sequence[int] = (),
) -> RowSplit:
    """Split the rows that are `present`, (rows,) bool. Raises: DataError for an empty part.

    strata: see `validation_split`.
    given: if the data bring their own split, the rows at which the test rows and the validation
    rows begin.
    """
    rows = len(present)
    sides = (
        np.split(np.arange(rows), given)
        if given
        else [*split_for_testing(rows, keys), np.arange(0)]
    )
    train, test, held = sides if present.all() else (side[present[side]] for side in sides)
    if not len(train) or not len(test):
        raise DataError(
            f"{np.count_nonzero(present):,} of {len(present):,} rows have a label, too few to "
            "learn from and to test"
        )
    if validation is None:
        return RowSplit(train, np.concatenate([test, held]), len(held))
    if keys is None:
        kept, held = (
            train[part]
            for part in validation_split(
                len(train), validation, None if strata is None else strata[train]
            )
        )
    else:
        kept, held = _split_by_keys(
            keys, train, validation.fraction, random.generator(validation.seed, STREAM)
        )
    return RowSplit(kept, np.concatenate([test, held]), len(held))


def _split_by_keys(
    keys: SplitKeys, rows: Array, fraction: float, rng: np.random.Generator
) -> tuple[Array, Array]:
    """Return the rows that stay and the rows that are held out, as near to `fraction` as whole keys
    allow.
    """
    values, rank, counts = np.unique(keys.keys[rows], return_inverse=True, return_counts=True)
    if len(values) < 2:
        raise DataError(
            f"column {keys.column!r} has too few different values to hold some out; expected one "
            "each for training, testing and any validation"
        )
    order = rng.permutation(len(values)) if keys.by == "group" else np.arange(len(values))[::-1]
    count = 1 + int(np.abs(np.cumsum(counts[order])[:-1] - fraction * len(rows)).argmin())
    is_held = np.isin(rank, order[:count])
    return rows[~is_held], rows[is_held]
