import json

import numpy as np
import pytest

from hpcai.data.encoding import preprocessing
from hpcai.data.encoding.preprocessing import decode_labels, encoded, make_targets
from hpcai.errors import DataError

BIG = 2**53

CLASSES = {
    "two": ([0, 1, 1, 0], [1], [0, 1]),
    "as floats": ([3.0, 5.0, 3.0], [5.0], [3, 5]),
    "booleans": (np.array([True, False, True]), np.array([False]), [0, 1]),
    "twenty": (np.arange(20) * 3 - 7, [2], (np.arange(20) * 3 - 7).tolist()),
    "from 0 without a gap": (np.arange(100), [7], list(range(100))),
    "the most": (np.arange(1000), [7], list(range(1000))),
    "beyond 2^53": ([BIG, BIG + 1, BIG], [BIG + 1], [BIG, BIG + 1]),
    "beyond 2^53 below 0": ([-BIG - 1, -BIG, -BIG], [-BIG], [-BIG - 1, -BIG]),
    "u64 beside i64": (
        np.array([2**64 - 1, 2**64 - 2, 5], np.uint64),
        np.array([-1, 5]),
        [-1, 5, 2**64 - 2, 2**64 - 1],
    ),
    "the first beyond i64": (np.array([2**63, 5], np.uint64), np.array([5], np.uint64), [5, 2**63]),
    "the first beyond i64 beside i64": (np.array([2**63, 5], np.uint64), np.array([5]), [5, 2**63]),
    "u64": (
        np.array([2**64 - 1, 2**64 - 2], np.uint64),
        np.array([2**64 - 1], np.uint64),
        [2**64 - 2, 2**64 - 1],
    ),
    "small u64 beside i64": (np.array([7, 5], np.uint64), np.array([5]), [5, 7]),
    "i32 beside f64": (np.array([7, 5], np.int32), np.array([5.0]), [5, 7]),
    "f16": (np.array([60000, 65504], np.float16), np.array([65504], np.float16), [60000, 65504]),
}


@pytest.mark.parametrize("name", CLASSES)
def test_few_whole_numbers_are_classes_by_their_exact_value(name):
    train, test, values = CLASSES[name]
    train = np.tile(train, 2)  # each comes twice
    targets = make_targets(train, np.asarray(test))
    assert targets.encoding == {"kind": "classes", "values": values}
    assert targets.classes == len(values)
    assert [values[i] for i in targets.train] == train.tolist()
    assert [values[i] for i in targets.test] == np.asarray(test).tolist()
    assert targets.train.dtype == np.int64
    assert targets.description.startswith(f"classification with {len(values):,} classes")
    json.dumps(targets.encoding)


REGRESSION_TARGETS = {
    "ages": np.tile(np.arange(18, 90), 9),
    "counted from 1": np.tile(np.arange(1, 30), 9),
    "each once": np.arange(10),
    "not from 0": np.tile(np.r_[-5, 1:25], 9),
    "a gap": np.tile(np.delete(np.arange(50), 30), 9),
    "21 with gaps": np.tile(np.arange(21) * 3 - 7, 9),
    "too many": np.tile(np.arange(1001), 3),
    "fractions": np.array([0.5, 1, 1.5]),
    "f16": np.array([60000, 65504, 0.5], np.float16),
    "huge": np.array([1e300, -1e300, 0.5]),
    "tiny": np.array([1e-320, 2e-320, 0]),
    "u64": np.arange(30, dtype=np.uint64) * 2**59,
}


@pytest.mark.parametrize("name", REGRESSION_TARGETS)
def test_other_numbers_are_standardized_regression_targets(name):
    values = REGRESSION_TARGETS[name]
    targets = make_targets(values, values[:2])
    assert targets.classes == 0
    assert targets.train.shape == (len(values), 1)
    exact = values.astype(np.longdouble)
    deviation = np.sqrt(((exact - exact.mean()) ** 2).mean())
    np.testing.assert_allclose(
        targets.train[:, 0],
        ((exact - exact.mean()) / deviation).astype(float),
        rtol=1e-12,
        atol=1e-12,
    )
    np.testing.assert_array_equal(targets.test, targets.train[:2])
    assert targets.unit == pytest.approx(float(deviation), rel=1e-3 if name == "tiny" else 1e-12)
    assert targets.description.startswith("regression")
    assert ("--task classification" in targets.description) == (
        values.dtype.kind in "iu" and name != "u64"
    )
    assert json.loads(json.dumps(targets.encoding))["kind"] == "number"


def test_the_task_may_be_given():
    ages = np.arange(18, 90)
    targets = make_targets(ages, ages[:3], "classification")
    assert targets.classes == len(ages)
    assert "--task" not in targets.description
    assert make_targets(np.array([0.5, 1.5]), np.array([0.5]), "classification").encoding[
        "values"
    ] == [0.5, 1.5]
    assert make_targets(np.array([0, 1]), np.array([1]), "regression").classes == 0
    assert "--task regression" in make_targets(np.arange(6), np.arange(6)).description


@pytest.mark.parametrize(
    "train, test, task, words",
    [
        (np.arange(200_000), [0], "classification", "200,000 different values, too many"),
        (
            BIG + np.arange(3),
            [BIG],
            "regression",
            f"label {BIG + 1} is beyond what f64 holds.*--task classification",
        ),
        (BIG + np.arange(3), [0.5], None, f"label {BIG + 1} is beyond"),
        (BIG + 3 * np.arange(30), [BIG], None, f"label {BIG + 3} is beyond"),
        (
            np.array([2**64 - 1, 5] * 30, np.uint64),
            np.arange(-30, 0),
            None,
            f"label {2**64 - 1} is beyond",
        ),
        (np.array(["1e4000", "0.5"], np.longdouble), [1], None, "label inf is beyond"),
        (np.array([1.5, 2, 4]), [1e300], None, "label 1e.300 of a row for testing is too far"),
        (
            np.array([1e-320, 2e-320, 0]),
            [-1e300],
            None,
            "label -1e.300 of a row for testing is too far",
        ),
    ],
)
def test_labels_that_fit_neither_task_are_refused(train, test, task, words):
    with pytest.raises(DataError, match=words):
        make_targets(np.asarray(train), np.asarray(test), task)


def test_unlearnable_labels_give_a_warning():
    assert (
        "only rows for testing have 7"
        in make_targets(np.array([1, 2, 1, 2, 1]), np.array([7])).warnings[0]
    )
    alone = make_targets(np.full(5, 3), np.full(2, 3))
    assert alone.classes == 2
    assert "all rows for training have the label 3: there is nothing to learn" in alone.warnings[0]
    constant = make_targets(np.full(5, 0.1), np.array([0.1, 0.35]))
    assert "nothing to learn" in constant.warnings[0]
    np.testing.assert_allclose(constant.test[:, 0], [0, 0.25])
    assert constant.unit == 1


def test_classes_keep_their_numbers_where_their_order_is_not_the_sorted_one():
    numbers = [2, 0, 1, 1]
    for values in (["2", "3", "10"], ["oak", "ash", "elm"], [7, -1, 3]):
        label = {"kind": "classes", "values": values}
        labels = [values[i] for i in numbers]
        assert encoded(np.array(labels), label).tolist() == numbers
        assert decode_labels(np.eye(3)[numbers], 3, label).tolist() == labels


N = 1000
TURN = np.arange(N)
COLUMNS = {
    "ordinary": np.random.default_rng(0).normal(9, 3, N),
    "huge": np.random.default_rng(1).normal(size=N) * 1e307,
    "the whole range": np.where(TURN % 2, 1.7e308, -1.7e308),
    "tiny": np.random.default_rng(2).normal(size=N) * 1e-310,
    "the smallest": 5e-324 * (TURN % 7),
    "one that is huge": np.where(TURN == 5, 1e300, TURN % 3),
    "nearly constant": 1e15 + TURN % 3,
    "two neighbors": np.where(TURN % 2, 1.0, np.nextafter(1, 2)),
    "rounds": 0.1 * (TURN % 2) + 0.1,
    "f16 at its end": np.where(TURN % 2, 65504, 60000).astype(np.float16),
    "whole": (TURN % 5).astype(np.int64),
    "negative": -np.random.default_rng(3).uniform(1e5, 2e5, N),
}


@pytest.mark.parametrize("name", COLUMNS)
def test_columns_of_any_size_and_spread_are_right_to_their_last_digits(name):
    """The oracle is numpy's long double, which has 11 bits more, and a far larger range."""
    column = COLUMNS[name]
    exact = column.astype(np.longdouble)
    mean = exact.mean()
    deviation = np.sqrt(((exact - mean) ** 2).mean())
    scaled = preprocessing.fit_scale(column[:, None]).apply(column[:, None])[:, 0]
    # a mean is known to its last bit
    digits = 1e-14 + np.spacing(np.abs(column.astype(np.float64)).max()) / float(deviation)
    assert np.abs(scaled - (exact - mean) / deviation).max() <= digits
    assert np.isfinite(scaled).all()
    if "neighbours" not in name:
        assert abs(scaled.std() - 1) < 1e-9


@pytest.mark.parametrize("value", [0, 0.1, 1 / 3, -1e300, 1e-320, 5e-324, 1.7e308, 2**53])
def test_a_column_of_one_value_becomes_zero_whatever_its_sum_rounds_to(value):
    scale = preprocessing.fit_scale(np.full((N, 1), value))
    assert scale.deviation[0] == 0
    assert not scale.apply(np.full((3, 1), value)).any()
    assert not scale.apply(np.array([[1e300], [-5], [0.0]])).any()


def test_other_rows_are_measured_by_the_same_scale():
    scale = preprocessing.fit_scale(np.array([[0.0, 1e-320, 1], [2, 3e-320, 1]]))
    z = scale.apply(np.array([[5, 2e-320, 7], [1e300, 1e300, 7], [-1e300, -1e300, 7]]))
    np.testing.assert_allclose(z[0], [4, 0, 0], atol=1e-3)
    assert z[1, 0] == 1e300
    assert z[1, 1] == np.inf
    assert z[2, 1] == -np.inf


def test_columns_do_not_disturb_each_other_and_are_described():
    both = np.stack([COLUMNS["ordinary"], COLUMNS["tiny"]], axis=1)
    scale = preprocessing.fit_scale(both)
    assert scale.described(0) == {"mean": scale.mean[0], "deviation": scale.deviation[0]}
    assert scale.described(1)["exponent"] < -1000
    alone = preprocessing.fit_scale(both[:, :1]).apply(both[:, :1])
    np.testing.assert_allclose(scale.apply(both)[:, :1], alone, rtol=1e-12)


def test_labels_of_another_kind_or_number_than_in_training_are_refused():
    with pytest.raises(DataError, match="labels are <U1, but those of training were int64"):
        encoded(np.array(["1"]), {"kind": "classes", "values": [0, 1]})
    column = {"kind": "number", "mean": 0.0, "deviation": 1.0}
    with pytest.raises(DataError, match=r"expected targets of the shape \(2,\), got \(\)"):
        encoded(np.zeros(3), {"kind": "numbers", "columns": [column, column]})


def test_regression_without_an_encoding_gives_the_scores():
    assert decode_labels(np.array([[0.5, -2.0]]), 0, None).tolist() == [[0.5, -2.0]]
