"""Sparse samples in memory: rows of cells, of which each has a feature's number and its value (see ops/reference/sparse.py)."""

from __future__ import annotations

import functools
from typing import NamedTuple

import numpy as np

from hpcai import ops
from hpcai.core.xp import Array
from hpcai.data.dataset import Dataset
from hpcai.data.preprocessing import Targets
from hpcai.ops.reference.sparse import SLOTS, frequent_features, unpacked

SAMPLED_CELLS = 1 << 19
"""Cells by which frequent features are found."""

MAX_CURVATURE = 1e30
"""The limit for curvatures: f32 holds it, and also its products with learning rates."""


class CsrMatrix(NamedTuple):
    """Rows in CSR form, with a label each. For cells and starts see ops/reference/sparse.py."""

    cells: Array
    starts: Array
    labels: Array


class FrequentFeatures(NamedTuple):
    """The features that many samples have, by a sample of the cells. For features and heads see ops/reference/sparse.py.

    features: (places,), as kept_places returns them; heads: (rows of the matrix,); curvature: (places,), about the largest sum of
    the second derivatives of a sample's logistic loss, in the row of each feature's weight; first of the bias.
    """

    features: Array
    heads: Array
    curvature: Array


class SparseRows:
    """Some rows of a matrix, as samples: see samples.Samples. x: (b, longest of them) cells, with zeros behind shorter rows."""

    def __init__(self, matrix: CsrMatrix, index: Array):
        self.matrix, self.index = matrix, index
        self.longest = max(1, int(np.diff(matrix.starts).max()))

    def __len__(self) -> int:
        return len(self.index)

    @functools.cached_property
    def frequent(self) -> FrequentFeatures:
        """The frequent features. Their cells are put first in each row of the matrix, where order means nothing."""
        cells, starts, _ = self.matrix
        features, values = unpacked(cells[np.random.default_rng(0).integers(0, len(cells), SAMPLED_CELLS)])
        a_sample = len(cells) / (len(starts) - 1)
        sizes = np.abs(values).astype(np.float64) * a_sample
        kept, heads = frequent_features(features, SLOTS), np.empty(len(starts) - 1, np.int64)
        places = features % SLOTS
        here = kept[places] == features
        curvature = np.bincount(places[here], sizes[here] / SAMPLED_CELLS, SLOTS)
        curvature[0] = 1.0
        ops.put_first_into(cells, heads, starts, kept)
        return FrequentFeatures(kept, heads, np.minimum(curvature * (1 + sizes.mean()) / 4, MAX_CURVATURE))

    def take(self, index: Array) -> tuple[Array, Array]:
        """Return (x, target) of these rows."""
        cells, starts, labels = self.matrix
        rows = self.index[index]
        lengths = starts[rows + 1] - starts[rows]
        places = np.arange(max(1, lengths.max(initial=0)))
        x, there = np.zeros((len(rows), len(places)), np.int64), places < lengths[:, None]
        x[there] = cells[(starts[rows][:, None] + places)[there]]
        return x, labels[rows]


class RowSplit(NamedTuple):
    """The numbers of a table's rows. others: those for testing, followed by `held` rows for validation."""

    train: Array
    others: Array
    held: int


def sparse_dataset(name: str, matrix: CsrMatrix, y: Targets, rows: RowSplit, features: int) -> Dataset:
    """Return the rows of a matrix as samples with these targets, in place of the matrix's labels."""
    labels = np.zeros((len(matrix.starts) - 1, *y.train.shape[1:]), y.train.dtype)
    labels[rows.train], labels[rows.others] = y.train, y.test
    matrix, cut = matrix._replace(labels=labels), len(rows.others) - rows.held
    parts = [SparseRows(matrix, one) for one in (rows.train, rows.others[:cut], rows.others[cut:])]
    shape, none = (parts[0].longest,), np.zeros(0, np.int64)
    empty, samples = np.zeros((0, *shape)), tuple(parts if rows.held else parts[:2])
    made = Dataset(name, empty, none, empty, none, shape, y.classes, target_unit=y.unit, warnings=y.warnings)
    return made._replace(samples=samples, features=features)
