"""Sparse samples in memory: rows of (feature, value) cells, as in ops/reference/sparse.py."""

from __future__ import annotations

import functools
from typing import NamedTuple

import numpy as np

from hpcai import ops
from hpcai.common.xp import Array
from hpcai.data.dataset import Dataset, empty_dataset
from hpcai.data.encoding.preprocessing import Targets
from hpcai.errors import DataError
from hpcai.ops.reference.sparse import SLOTS, frequent_features, unpacked

SAMPLED_CELLS = 1 << 19
"""The size of the random sample of cells from which the frequent features are estimated."""

MAX_CURVATURE = 1e30
"""The limit for curvatures: f32 holds it, and also its products with learning rates."""


class CsrMatrix(NamedTuple):
    """Rows in CSR form, with a label each. For cells and starts see ops/reference/sparse.py."""

    cells: Array
    starts: Array
    labels: Array

    @property
    def features(self) -> int:
        """The number of features: one more than the largest index."""
        # A cell has its feature in the high 32 bits.
        return int(self.cells.max() >> 32) + 1 if len(self.cells) else 0

    def require_features(self, name: str, known: int) -> None:
        """Raise DataError if the matrix has a feature beyond the `known` features of a model."""
        if self.features > known:
            raise DataError(
                f"{name} has feature {self.features - 1:,}; the model knows those below {known:,}"
            )


class FrequentFeatures(NamedTuple):
    """The features that occur in many samples. For features and heads see ops/reference/sparse.py.

    Attributes:
        features: (SLOTS,), as `frequent_features` returns them.
        heads: (rows of the matrix,).
        curvature: (SLOTS,), an estimate of the largest sum of second derivatives of a sample's
            logistic loss, in the Hessian's row for each feature's weight. Slot 0 is for the bias.
    """

    features: Array
    heads: Array
    curvature: Array


class SparseRows:
    """Selected rows of a matrix as `dataset.Samples`.

    x: (b, longest row) cells; shorter rows are padded with zeros.

    is_shared: whether other ranks read the same memory, so that the matrix must not change.
    """

    def __init__(self, matrix: CsrMatrix, index: Array):
        self.matrix = matrix
        self.index = index
        self.is_shared = False
        self.longest = max(1, int(np.diff(matrix.starts).max()))

    def __len__(self) -> int:
        return len(self.index)

    @functools.cached_property
    def frequent(self) -> FrequentFeatures:
        """The frequent features.

        Their cells move to the front of each row of the matrix, where order has no meaning.
        """
        if self.is_shared:
            self.matrix = self.matrix._replace(cells=self.matrix.cells.copy())
        cells, starts, _ = self.matrix
        sampled = np.random.default_rng(0).integers(0, len(cells), SAMPLED_CELLS)
        features, values = unpacked(cells[sampled])
        cells_per_row = len(cells) / (len(starts) - 1)
        sizes = np.abs(values).astype(np.float64) * cells_per_row
        kept = frequent_features(features, SLOTS)
        heads = np.empty(len(starts) - 1, np.int64)
        slots = features % SLOTS
        is_frequent = kept[slots] == features
        curvature = np.bincount(slots[is_frequent], sizes[is_frequent] / SAMPLED_CELLS, SLOTS)
        curvature[0] = 1.0
        ops.put_first_into(cells, heads, starts, kept)  # reorders `cells`, and fills `heads`
        # The second derivative of the logistic loss is at most 1/4.
        curvature = np.minimum(curvature * (1 + sizes.mean()) / 4, MAX_CURVATURE)
        return FrequentFeatures(kept, heads, curvature)

    def take(self, index: Array) -> tuple[Array, Array]:
        """Return (x, target) of these rows."""
        cells, starts, labels = self.matrix
        rows = self.index[index]
        lengths = starts[rows + 1] - starts[rows]
        positions = np.arange(max(1, lengths.max(initial=0)))
        x = np.zeros((len(rows), len(positions)), np.int64)
        filled = positions < lengths[:, None]
        x[filled] = cells[(starts[rows][:, None] + positions)[filled]]
        return x, labels[rows]


class RowSplit(NamedTuple):
    """The indices of a table's rows by split.

    Attributes:
        train: the training rows.
        others: the test rows, followed by the validation rows.
        held: the number of validation rows.
    """

    train: Array
    others: Array
    held: int


def sparse_dataset(
    name: str, matrix: CsrMatrix, y: Targets, rows: RowSplit, features: int
) -> Dataset:
    """Return the rows of a matrix as a data set. The targets `y` replace the matrix's labels."""
    labels = np.zeros((len(matrix.starts) - 1, *y.train.shape[1:]), y.train.dtype)
    labels[rows.train] = y.train
    labels[rows.others] = y.test
    matrix = matrix._replace(labels=labels)
    test, validation = np.split(rows.others, [len(rows.others) - rows.held])
    parts = tuple(SparseRows(matrix, index) for index in (rows.train, test, validation))
    return empty_dataset(name, (parts[0].longest,), y.classes)._replace(
        target_unit=y.unit,
        warnings=y.warnings,
        samples=parts if rows.held else parts[:2],
        features=features,
    )
