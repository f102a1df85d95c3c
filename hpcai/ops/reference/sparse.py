"""The format of sparse samples, and the references of the operations in sparse.py.

A *cell* is an i64 with a feature's number in the upper 32 bits and its f32 value in the lower 32.
So a sample's cells are an ordinary integer array, and a cell of zeros has no effect. Rows are in
CSR form: row r has the cells starts[r] to starts[r + 1].
"""

from __future__ import annotations

import numpy as np

from hpcai.common.xp import Array

MAX_FEATURES = 1 << 31

SLOTS = 1 << 13
"""Slots for the parameters of frequent features: as many as fit into a core's own caches."""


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

    >>> cells = packed(np.array([[7, 3], [7, 0]]), np.array([[0.5, 1.0], [2.0, 0.0]]))
    >>> features_of(cells)  # the last cell is of zeros
    array([3, 7])
    """
    return np.unique(cells[cells != 0] >> 32)


def frequent_features(features: Array, slots: int) -> Array:
    """Return a hash table (slots,) of the most frequent features; -1 marks a free slot.

    A feature's slot is its number modulo `slots`, a power of two. Only half as many features as
    slots are tried, so that few collide. Slot 0 stays free.

    Here 5 and 9 collide and 9 wins, and 8 would be in slot 0:

    >>> frequent_features(np.array([5, 5, 9, 9, 9, 6, 8, 8]), 4)
    array([-1,  9, -1, -1])
    """
    distinct, counts = np.unique(features, return_counts=True)
    by_frequency = distinct[np.argsort(-counts, kind="stable")]
    frequent = by_frequency[: slots // 2][::-1]  # the most frequent last, so that it wins its slot
    table = np.full(slots, -1)
    table[frequent % slots] = frequent
    table[0] = -1
    return table


def put_first_into(cells: Array, heads: Array, starts: Array, kept: Array) -> None:
    """Move the cells of the features in `kept` to the front of each row, in stable order.

    `heads` receives their number in each row.
    """
    features = cells >> 32
    is_rare = kept[features % len(kept)] != features
    rows = np.repeat(np.arange(len(heads)), np.diff(starts))
    cells[:] = cells[np.argsort(2 * rows + is_rare, kind="stable")]  # by row, then frequent first
    heads[:] = np.bincount(rows[~is_rare], minlength=len(heads))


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
    """Make one SGD step on the logistic loss of z for each row in `rows`.

    z = bias + sum of weight[feature] * value. With `factors` (f, k), of a factorization machine, z
    also has the product of each pair of values times the dot product of their features' factors.
    The rows up to ends[i] use the learning rate rates[i], and add their losses before the step to
    losses[i].

    shared (slots, 1 + k) holds the bias, in slot 0, and the parameters of frequent features: those
    of a row's first `heads` cells, each at its feature's number modulo `slots`. Each rank updates
    its own copy. After every `share` steps it adds its changes to `shared` and copies the table
    again. taken (1,): the number of rows that all ranks have taken so far.

    For a rare feature, the updates of the `ranks` ranks add up. For a frequent feature all ranks
    have learned the same, so the sum would overshoot, and only a part of it is added. `curvature`
    tells the two cases apart: rate * share * curvature is how far one rank moves towards a
    parameter's optimum.
    """
    count = ends[-1] if len(ends) else 0
    while (first := int(taken[0])) < count:
        taken += share
        local = shared.copy()
        last = min(first + share, count)
        intervals = np.searchsorted(ends, np.arange(first, last), "right")
        for row, interval in zip(rows[first:last], intervals, strict=True):
            sample = cells[starts[row] : starts[row + 1]], heads[row], labels[row]
            losses[interval] += _step(weight, factors, local, *sample, rates[interval])
        pull = rates[intervals[-1]] * share * curvature[:, None]
        shared += (1 + pull) / (1 + ranks * pull) * (local - shared)


def _step(
    weight: Array,
    factors: Array | None,
    local: Array,
    cells: Array,
    head: int,
    label: int,
    rate: float,
) -> float:
    """Make the SGD step of one sample, and return its logistic loss before the step.

    The first `head` cells are frequent features, whose parameters are in `local`, this rank's copy
    of the shared table: the weight in column 0, then the factors. local[0, 0] is the bias. The
    other features use `weight` and `factors`.
    """
    features, values = unpacked(cells)
    frequent_slots = features[:head] % len(local)
    rare_features = features[head:]
    logit = (
        local[0, 0]
        + (np.concatenate([local[frequent_slots, 0], weight[rare_features]]) * values).sum()
    )
    if factors is not None:
        terms = (
            np.concatenate([local[frequent_slots, 1:], factors[rare_features]]) * values[:, None]
        )
        sums = terms.sum(0)
        logit += (sums**2 - (terms**2).sum(0)).sum() / 2
    change = rate * (label - 1 / (1 + np.exp(-logit)))
    changes = change * values
    local[0, 0] += change
    np.add.at(local[:, 0], frequent_slots, changes[:head])
    np.add.at(weight, rare_features, changes[head:])
    if factors is not None:
        steps = changes[:, None] * (sums - terms)
        np.add.at(local[:, 1:], frequent_slots, steps[:head])
        np.add.at(factors, rare_features, steps[head:])
    return float(np.logaddexp(0, -logit if label else logit))
