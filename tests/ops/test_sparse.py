"""Steps on sparse samples equal their reference, which the gradients of the dense models confirm."""

import numpy as np
import pytest

from hpcai.nn import losses, models, sparse
from hpcai.ops import sparse as fast
from hpcai.ops.reference import sparse as reference
from hpcai.ops.reference.sparse import packed

FEATURES = 40
ROWS = 90
WIDTH = 3
NONE = np.full(1, -1)
"""No feature is frequent."""


def drawn(seed=0):
    """A matrix of rows of 0 to 7 cells, labels, and parameters: weights, the bias, factors."""
    rng = np.random.default_rng(seed)
    lengths = rng.integers(0, 8, ROWS)
    starts = np.concatenate([[0], np.cumsum(lengths)])
    features = np.concatenate([np.sort(rng.choice(FEATURES, n, replace=False)) for n in lengths])
    cells = packed(features, rng.normal(size=len(features)))
    parameters = [
        rng.normal(size=FEATURES),
        rng.normal(size=1),
        0.3 * rng.normal(size=(FEATURES, WIDTH)),
    ]
    return cells, starts, rng.integers(0, 2, ROWS), parameters


def steps(module, matrix, parameters, work, kept=NONE, ranks=1, share=64):
    """Make steps on copies of weights, bias and, if given, factors.

    Returns: all parameters, and the sums of losses.
    """
    (cells, starts, labels), (weight, bias, *more) = matrix, [one.copy() for one in parameters]
    cells = cells.copy()
    heads = np.empty(ROWS, np.int64)[: len(labels)]
    factors = more[0] if more else None
    module.put_first_into(cells, heads, starts, kept)
    shared = np.zeros((len(kept), 1 if factors is None else 1 + WIDTH), weight.dtype)
    places = np.flatnonzero(kept >= 0)
    tables = [(weight, shared[:, 0])] + ([] if factors is None else [(factors, shared[:, 1:])])
    for table, column in tables:
        column[places] = table[kept[places]]
    shared[0, 0] = bias[0]
    curvature, (rows, ends, rates), losses = (
        np.linspace(2, 0, len(kept)).astype(weight.dtype),
        work,
        np.zeros(len(work[1])),
    )
    passed = weight, shared, curvature, cells, starts, heads, labels, rows, ends, rates, losses
    module.sparse_steps_into(*passed, np.zeros(1, np.int64), ranks, share, factors)
    for table, column in tables:
        table[kept[places]] = column[places]
    return [weight, shared[:1, 0], *([] if factors is None else [factors]), losses]


@pytest.mark.slow
@pytest.mark.parametrize("dtype, close", [(np.float64, 1e-12), (np.float32, 1e-4)])
@pytest.mark.parametrize("count", [2, 3], ids=["logistic", "fm"])
@pytest.mark.parametrize(
    "kept",
    [NONE, np.array([-1, 33, 2, -1]), np.array([-1, 33, 34, 35])],
    ids=["none", "two", "three"],
)
@pytest.mark.parametrize("ranks, share", [(1, 5000), (4, 100)])
def test_each_fast_step_is_that_of_the_reference(count, dtype, close, kept, ranks, share):
    *matrix, parameters = drawn()
    work = (
        np.random.default_rng(1).integers(0, ROWS, 2500),
        np.array([70, 70, 2500]),
        np.array([0.1, 9.0, 0.02]),
    )
    passed = matrix, [one.astype(dtype) for one in parameters[:count]], work, kept, ranks, share
    for one, other in zip(steps(fast, *passed), steps(reference, *passed), strict=True):
        np.testing.assert_allclose(one, other, rtol=close, atol=close)


def test_a_single_rank_learns_the_same_with_copies_of_frequent_features():
    *matrix, parameters = drawn()
    work = np.arange(ROWS), np.array([ROWS]), np.array([0.1])
    plain = steps(fast, matrix, parameters, work)
    for one, other in zip(
        plain, steps(fast, matrix, parameters, work, np.array([-1, 33, 2, 35])), strict=True
    ):
        np.testing.assert_allclose(one, other, rtol=1e-12, atol=1e-12)


@pytest.mark.parametrize(
    "score, label, loss",
    [
        (1e35, 1, 0),
        (-1e35, 0, 0),
        (-1e35, 1, 1e35),
        (1e35, 0, 1e35),
        (-800, 1, 800),
        (0, 1, np.log(2)),
    ],
)
def test_losses_of_extreme_scores_are_right(score, label, loss):
    matrix = packed(np.zeros(1, int), np.ones(1)), np.array([0, 1]), np.array([label])
    work = np.zeros(3, int), np.array([3]), np.zeros(1)
    weight, bias, actual = steps(fast, matrix, [np.array([score], float), np.zeros(1)], work)
    assert (weight[0], bias[0]) == (score, 0)
    assert actual[0] == pytest.approx(3 * loss, rel=1e-12)


def test_non_finite_values_show_in_the_loss():
    matrix = packed(np.zeros(1, int), np.ones(1)), np.array([0, 1]), np.array([1])
    assert np.isnan(
        steps(
            fast,
            matrix,
            [np.array([np.nan]), np.zeros(1)],
            (np.zeros(2, int), np.array([2]), np.ones(1)),
        )[-1][0]
    )


def lockstep(ranks, told, share=64, features=64, count=16384):
    """The mean loss at the end, where each rank makes `share` steps before any knows what the
    others have learned.

    told: the number of ranks by which the steps weigh their changes.
    """
    rng = np.random.default_rng(0)
    # feature f in about 1 / f of the samples
    drawn = (features ** rng.random((count, 8))).astype(int)
    labels = (
        rng.random(count) < 1 / (1 + np.exp(-rng.normal(0, 1, features)[drawn].sum(1)))
    ).astype(int)
    cells = packed(drawn.reshape(-1), np.ones(drawn.size))
    starts = np.arange(0, drawn.size + 1, 8)
    heads = np.full(count, 8)
    shared = np.zeros((features, 1))
    curvature = 9 / 4 * np.bincount(drawn.reshape(-1), minlength=features) / count
    curvature[0] = 9 / 4
    for at in range(0, 3 * count, ranks * share):
        losses = np.zeros(1)
        before = shared.copy()
        for rank in range(ranks):
            own = before.copy()
            rows = (at + rank * share + np.arange(share)) % count
            samples = (cells, starts, heads, labels)
            work = (rows, np.array([share]), np.full(1, 0.1), losses)
            fast.sparse_steps_into(
                np.zeros(features), own, curvature, *samples, *work, np.zeros(1, int), told, share
            )
            shared += own - before
    return losses[0] / ranks / share


def test_many_ranks_learn_as_much_as_one():
    alone = lockstep(1, 1)
    for ranks in (4, 16, 64):
        assert lockstep(ranks, ranks) < 1.05 * alone
    assert lockstep(64, 1) > 3 * alone, "the sum of all changes would do too"


@pytest.mark.parametrize("name", ["logistic", "fm"])
def test_a_step_is_that_of_the_dense_gradient(name):
    """One sample: the change of the parameters is -rate times the model's gradient, which finite
    differences confirm.
    """
    loss = losses.softmax_cross_entropy()
    model = (
        sparse.logistic(FEATURES, 2, loss)
        if name == "logistic"
        else sparse.fm(FEATURES, 2, loss, WIDTH)
    )
    cells, starts, labels, parameters = drawn(3)
    own = dict(zip(("weight", "bias", "factors"), parameters, strict=False))
    own = {key: own[key] for key in model.layers[0].parameters}
    row = int(np.diff(starts).argmax())
    x = cells[None, starts[row] : starts[row + 1]]

    def evaluated(params):
        caches = models.caches(model)
        y = models.forward(model, [params], caches, x)
        dy = np.empty_like(y)
        return loss.evaluate(dy, y, labels[row : row + 1], 1.0)[0], dy, caches

    _, dy, caches = evaluated(own)
    grads = {key: np.empty_like(value) for key, value in own.items()}
    models.backward(model, [own], [grads], caches, dy)
    for key, value in own.items():
        for at in np.ndindex(value.shape):
            ends = []
            for step in (1e-6, -1e-6):
                moved = {name: array.copy() for name, array in own.items()}
                moved[key][at] += step
                ends.append(evaluated(moved)[0])
            assert grads[key][at] == pytest.approx((ends[0] - ends[1]) / 2e-6, abs=1e-7)
    *after, _ = steps(
        fast,
        (cells, starts, labels),
        list(own.values()),
        (np.array([row]), np.array([1]), np.array([0.5])),
    )
    for (key, before), value in zip(own.items(), after, strict=True):
        np.testing.assert_allclose(before - value, 0.5 * grads[key], atol=1e-12)
