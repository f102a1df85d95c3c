"""Sparse samples, and the specification of what sparse.py computes on them.

A *cell* is the number of a feature, in the upper 32 bits, and its value as f32 in the lower ones. So the cells of a sample are
integers in an array like any other; a cell of zeros changes nothing. Rows are those of a matrix in CSR form: row r has the cells
from starts[r] to starts[r + 1].
"""

from __future__ import annotations

import numpy as np

from hpcai.core.xp import Array

MAX_FEATURES = 1 << 31

SLOTS = 1 << 13
"""Places for the parameters of frequent features: as many as the caches near a core have room for."""


def packed(features: Array, values: Array) -> Array:
    """Return cells, i64, of features below MAX_FEATURES and values.

    >>> [array.tolist() for array in unpacked(packed(np.array([7, 0]), np.array([0.5, -1.0])))]
    [[7, 0], [0.5, -1.0]]
    """
    cells = np.empty((*np.shape(features), 2), np.uint32)
    cells[..., 0] = np.asarray(values, np.float32).view(np.uint32)
    cells[..., 1] = features
    return cells.view(np.int64)[..., 0]


def unpacked(cells: Array) -> tuple[Array, Array]:
    """Return the features, i64, and the values, f32, of cells."""
    return cells >> 32, (cells & 0xFFFFFFFF).astype(np.uint32).view(np.float32)


def features_of(cells: Array) -> Array:
    """Return the features of cells, each once, in order.

    >>> features_of(packed(np.array([[7, 3], [7, 0]]), np.array([[0.5, 1.0], [2.0, 0.0]])))  # the last cell is of zeros
    array([3, 7])
    """
    return np.unique(cells[cells != 0] >> 32)


def frequent_features(features: Array, places: int) -> Array:
    """Return a table (places,) that has the most frequent of these features, each at its number modulo `places`; else -1.

    Half as many features as places are tried, so that few meet. The first place is left free. places: a power of two.

    >>> frequent_features(np.array([5, 5, 9, 9, 9, 6, 8, 8]), 4)  # 5 and 9 meet, and 9 is more frequent; 8 has the first place
    array([-1,  9, -1, -1])
    """
    found, counts = np.unique(features, return_counts=True)
    frequent = found[np.argsort(-counts, kind="stable")][: places // 2][::-1]  # the most frequent last, which takes the place
    kept = np.full(places, -1)
    kept[frequent % places] = frequent
    kept[0] = -1
    return kept


def put_first_into(cells: Array, heads: Array, starts: Array, kept: Array) -> None:
    """Put the cells of kept features first in each row, the order being as before otherwise; heads: how many these are."""
    features = cells >> 32
    others = kept[features % len(kept)] != features
    rows = np.repeat(np.arange(len(heads)), np.diff(starts))
    cells[:] = cells[np.argsort(2 * rows + others, kind="stable")]
    heads[:] = np.bincount(rows[~others], minlength=len(heads))


def sparse_steps_into(
    weight: Array,
    shared: Array,
    curvature: Array,
    cells: Array,
    starts: Array,
    heads: Array,
    labels: Array,
    rows: Array,
    ends: Array,
    rates: Array,
    losses: Array,
    taken: Array,
    ranks: int,
    share: int,
    factors: Array | None = None,
) -> None:
    """For each row of `rows` make a step of SGD by itself on log(1 + exp(-z)) for the label 1, log(1 + exp(z)) for 0.

    z = bias + sum of weight[feature] * value; with `factors` (f, k), those of a factorisation machine, also + the products of all
    pairs of values, weighed by those of their features' factors. rates: of the rows up to each of `ends`; losses: to which those
    before each step are added.

    shared (places, 1 + k) has the parameters of frequent features side by side: those of a row's first `heads` cells, each at its
    feature's number modulo `places`, and first of all the bias. Each rank changes copies of its own. Whenever it has made `share`
    steps, it adds its changes to `shared` and copies that anew. taken (1,): how many rows ranks have taken so far.

    What `ranks` ranks have each learned of a rare feature adds up. Of a frequent one each has learned the same, so that a part of
    the changes is enough, and the sum would go too far. `curvature` tells these apart: rate * share * curvature is how far a
    rank goes towards a parameter's optimum.
    """
    count = ends[-1] if len(ends) else 0
    while (first := int(taken[0])) < count:
        taken += share
        own, last = shared.copy(), min(first + share, count)
        parts = np.searchsorted(ends, np.arange(first, last), "right")
        for row, part in zip(rows[first:last], parts, strict=True):
            sample = cells[starts[row] : starts[row + 1]], heads[row], labels[row]
            losses[part] += _step(weight, factors, own, *sample, rates[part])
        pull = rates[parts[-1]] * share * curvature[:, None]
        shared += (1 + pull) / (1 + ranks * pull) * (own - shared)


def _step(weight: Array, factors: Array | None, own: Array, cells: Array, head: int, label: int, rate: float) -> float:
    """Make the step of one sample, and return its loss before."""
    features, values = unpacked(cells)
    copied, others = features[:head] % len(own), features[head:]
    z = own[0, 0] + (np.concatenate([own[copied, 0], weight[others]]) * values).sum()
    if factors is not None:
        parts = np.concatenate([own[copied, 1:], factors[others]]) * values[:, None]
        sums = parts.sum(0)
        z += (sums**2 - (parts**2).sum(0)).sum() / 2
    change = rate * (label - 1 / (1 + np.exp(-z)))
    changes = change * values
    own[0, 0] += change
    np.add.at(own[:, 0], copied, changes[:head])
    np.add.at(weight, others, changes[head:])
    if factors is not None:
        steps = changes[:, None] * (sums - parts)
        np.add.at(own[:, 1:], copied, steps[:head])
        np.add.at(factors, others, steps[head:])
    return float(np.logaddexp(0, -z if label else z))
