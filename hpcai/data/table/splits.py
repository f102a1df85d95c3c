"""Splits a table's rows for training, testing and validation: at random, by group, or by time."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Literal, NamedTuple

import numpy as np

from hpcai.common.xp import Array
from hpcai.data.dataset import hold_out
from hpcai.data.in_memory.sparse import RowSplit
from hpcai.data.table.cells import CodedTexts, canonical_form
from hpcai.data.table.guess import Guess
from hpcai.data.validation import STREAM, Validation, validation_split
from hpcai.errors import DataError
from hpcai.ops import random

TEST_FRACTION = 0.2


class SplitKeys(NamedTuple):
    """Rows with the same key stay on one side.

    Attributes:
        keys: (rows,) group numbers, or times.
        guess: of the column of times.
    """

    by: Literal["group", "time"]
    column: str
    keys: Array
    guess: Guess = Guess("category")

    @property
    def fields(self) -> dict[str, str]:
        """The fields by which an encoding records the split."""
        fields = {"by": self.by, "name": self.column, "kind": self.guess.kind}
        return fields | self.guess.notation.fields


def group_keys(column: str, groups: CodedTexts) -> SplitKeys:
    """Return the keys of groups, independent of the order of the rows and of the file's format."""
    names = [canonical_form(value) for value in groups.values]
    number_of = {name: number for number, name in enumerate(sorted(set(names)))}
    key_of_code = np.array([number_of[name] for name in names], np.int64)
    return SplitKeys("group", column, key_of_code[groups.codes])


def split_rows(
    present: Array,
    keys: SplitKeys | None,
    validation: Validation | None,
    strata: Array | None,
    given: Sequence[int] = (),
    test_fraction: float | None = None,
) -> RowSplit:
    """Split the rows that have a label. The test rows are a fixed part, or the latest.

    Args:
        present: (rows,) bool, whether a row has a label.
        keys: the groups or times to split by; None splits at random.
        validation: the part of the training rows to hold out, if any.
        strata: see `validation_split`.
        given: if the files give the split, where the test rows and the validation rows start.
        test_fraction: the part of the rows for testing; by default a fifth.

    Raises: DataError for an empty part.
    """
    rows = len(present)
    held = np.arange(0)
    if given:
        train, test, held = np.split(np.arange(rows), given)
    elif keys is None:
        train, test = hold_out(rows, test_fraction or TEST_FRACTION)
    else:
        rng = random.generator(0, STREAM + 1)
        train, test = _split_by_keys(keys, np.arange(rows), test_fraction or TEST_FRACTION, rng)
    if not present.all():  # keep only the rows that have a label
        train, test, held = (part[present[part]] for part in (train, test, held))
    if not len(train) or not len(test):
        raise DataError(
            f"{np.count_nonzero(present):,} of {len(present):,} rows have a label, too few to "
            "learn from and to test"
        )
    if validation is None:
        kept = train
    elif keys is None:
        train_strata = None if strata is None else strata[train]
        kept_positions, held_positions = validation_split(len(train), validation, train_strata)
        kept = train[kept_positions]
        held = train[held_positions]
    else:
        rng = random.generator(validation.seed, STREAM)
        kept, held = _split_by_keys(keys, train, validation.fraction, rng)
    return RowSplit(kept, np.concatenate([test, held]), len(held))


def _split_by_keys(
    keys: SplitKeys, rows: Array, fraction: float, rng: np.random.Generator
) -> tuple[Array, Array]:
    """Return (remaining, held-out) rows, as near to `fraction` as possible without cutting a key.

    Groups are held out in random order, and times from the latest backward.
    """
    values, key_index, counts = np.unique(keys.keys[rows], return_inverse=True, return_counts=True)
    if len(values) < 2:
        raise DataError(
            f"column {keys.column!r} has too few different values to hold some out; expected one "
            "each for training, testing and any validation"
        )
    order = rng.permutation(len(values)) if keys.by == "group" else np.arange(len(values))[::-1]
    held_keys = 1 + int(np.abs(np.cumsum(counts[order])[:-1] - fraction * len(rows)).argmin())
    is_held = np.isin(key_index, order[:held_keys])
    return rows[~is_held], rows[is_held]
