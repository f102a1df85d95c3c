"""Records how training split a table, so that predictions find the same rows or report failure."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from hpcai.common.xp import Array
from hpcai.data.table.splits import SplitKeys, split_rows
from hpcai.data.validation import Validation
from hpcai.ops.reference.sparse import unpacked

ROWS = "rows"
"""The field of an encoding that holds a SplitRecord."""

TEST_FRACTION_FIELD = "test_fraction"
"""The field of an encoding that holds a run's --test-fraction."""

_TOLERANCE = 1e-4
"""How far a row's signature may move when a program saves the table again with fewer digits."""

_CELLS = 1 << 18
"""Sparse cells are unpacked in pieces of this size."""


class SplitRecord(NamedTuple):
    """The arguments of `split_rows` that are not in the table, and checksums of its result.

    Attributes:
        train, test: the `checksum` of these rows; empty if it is unknown.
        given: see `split_rows`.
        validation: the fields of the Validation that drew some training rows; empty if none did.
        strata: the stratum of each class in that draw; empty if the targets were the strata; None
            without strata.
    """

    train: Sequence[float] = ()
    test: Sequence[float] = ()
    given: Sequence[int] = ()
    validation: Sequence[float] = ()
    strata: Sequence[int] | None = None

    def strata_of(self, targets: Array) -> Array | None:
        """Return the stratum of each row."""
        if self.strata is None:
            return None
        return np.array(self.strata)[targets] if self.strata else targets.reshape(-1)

    def select(
        self,
        subset: str,
        present: Array,
        keys: SplitKeys | None,
        targets: Array | None,
        test_fraction: float | None,
    ) -> Array:
        """Return the sorted rows for "train" or "test".

        If the files gave the split, the table may hold only the requested part.

        Args:
            present: whether each row has a label.
            test_fraction: the field TEST_FRACTION_FIELD of the encoding.

        Raises: DataError if the table is too small to be split.
        """
        if self.given:
            test_start, validation_start = self.given
            if len(present) < validation_start:  # the table has only a part of the files
                if subset == "test" or len(present) != test_start:
                    return np.flatnonzero(present)
                present = np.append(present, True)  # stands for the test rows
        if subset == "test":
            rows = split_rows(present, keys, None, None, self.given, test_fraction)
            return np.sort(rows.others[: len(rows.others) - rows.held])
        validation = None
        if self.validation:
            fraction, seed = self.validation[:2]
            validation = Validation(fraction, int(seed))
        strata = None if targets is None else self.strata_of(targets)
        rows = split_rows(present, keys, validation, strata, self.given, test_fraction)
        return np.sort(rows.train)


def signatures(x: Array) -> Array:
    """Return a number from -1 to 1 for each row of features or of sparse cells.

    Unlike a hash it changes little under rounding.
    """
    if x.dtype.kind == "f":
        # A fixed pseudo-random projection, which needs no random number generator.
        weights = np.sin(np.arange(1.0, x.shape[1] + 1) ** 2) / math.sqrt(x.shape[1])
        return np.sin(np.einsum("ij,j->i", x, weights.astype(x.dtype)) + 1)
    pieces = []
    for cells in np.array_split(x, 1 + x.size // _CELLS):
        features, values = unpacked(cells)
        # Weight each value by the low 16 bits of its feature, scaled to [0, 4).
        pieces.append(signatures(values * ((features & 0xFFFF).astype(np.float32) / 0x4000)))
    return np.concatenate(pieces)


def checksum(row_signatures: Array) -> list[float]:
    """Return the number of some rows, and a sum that does not depend on their order."""
    return [len(row_signatures), round(float(row_signatures.sum(dtype=np.float64)), 4)]


def are_same_rows(expected: Sequence[float], actual: Sequence[float]) -> bool:
    """Return whether two checksums agree.

    The sums of different rows differ by about the square root of their number.
    """
    expected_rows, expected_sum = expected[:2]
    actual_rows, actual_sum = actual[:2]
    if expected_rows != actual_rows:
        return False
    return abs(expected_sum - actual_sum) <= _TOLERANCE * (1 + math.sqrt(expected_rows))
