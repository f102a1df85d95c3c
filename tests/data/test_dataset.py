"""What samples are taken from, and what is refused there."""

import numpy as np
import pytest

from hpcai.data import dataset
from hpcai.data.dataset import Dataset, take
from hpcai.data.source import batch_into, check_batch, windows
from hpcai.errors import DataError
from tests.support.guarded import assert_checked

X = np.arange(40, dtype=np.uint8).reshape(10, 4)
Y = np.arange(10) % 3
TABLE = Dataset("table", X, Y, X[:2], Y[:2], shape=(2, 2), classes=3, scale=0.5, shift=1.0)
TEXT = Dataset(
    "text",
    np.arange(50, dtype=np.uint8),
    Y[:0],
    np.arange(50, dtype=np.uint8),
    Y[:0],
    shape=(4,),
    classes=256,
    context=4,
)
INDEX = np.array([0, 9, 3])


def test_a_batch_has_the_rows_of_the_index():
    rows = np.empty((5, 4), np.float32)
    x, y = take(TABLE, INDEX, rows)
    np.testing.assert_array_equal(x, (X[INDEX] * 0.5 + 1).reshape(3, 2, 2))
    np.testing.assert_array_equal(y, Y[INDEX])


def test_bools_are_rows_of_0_and_1():
    rows = np.array([[True, False], [False, True]])
    out = batch_into(
        np.empty((2, 2), np.float32),
        rows,
        np.array([1, 0]),
        TABLE._replace(shape=(2,), scale=1.0, shift=0.0),
    )
    np.testing.assert_array_equal(out, [[0, 1], [1, 0]])


def test_batch_into_refuses_what_does_not_fit():
    def call(out, rows, index):
        batch_into(out, rows, index, TABLE)

    right = {
        ("rows", "first dim long"),
        ("rows", "NaN"),
        ("out", "first dim long"),
        ("out", "other dtype"),
        ("index", "first dim short"),
        ("rows", "other dtype"),
        *((key, flaw) for key in ("rows", "index") for flaw in ("not contiguous", "not aligned")),
        ("index", "list"),
    }
    arrays = {"out": np.empty((3, 4), np.float32), "rows": X, "index": INDEX}
    assert_checked(
        call, arrays, writes=["out"], limits={"index": 10}, right=right | {("index", "empty")}
    )


def test_take_refuses_an_index_beyond_the_data_and_labels_that_are_too_few():
    rows = np.empty((3, 4), np.float32)
    for index in (INDEX + 1, INDEX - 1, INDEX.astype(float)):
        with pytest.raises((TypeError, ValueError), match="index"):
            take(TABLE, index, rows)
    with pytest.raises(ValueError, match="a label for each row, got 9 for 10"):
        take(TABLE._replace(y_train=Y[:9]), INDEX, rows)


def test_windows_refuse_what_is_outside_the_text():
    content = TEXT.x_train
    index = np.array([0, 11, 3])
    right = {
        (key, flaw) for key in ("content", "index") for flaw in ("not contiguous", "not aligned")
    } | {("index", "list")}
    right |= {
        ("content", "first dim long"),
        ("index", "first dim short"),
        ("index", "first dim long"),
        ("index", "empty"),
    }
    assert_checked(
        lambda content, index: windows(content, index, 4),
        {"content": content[:49], "index": index},
        limits={"index": 12},
        right=right,
    )
    for index, context, phase in (
        ([12], 4, 2),
        ([0], 0, 0),
        ([0], -1, 0),
        ([0], 4, -1),
        ([0], 60, 0),
        ([2**62], 4, 0),
    ):
        with pytest.raises(ValueError, match="windows: expected"):
            windows(content, np.array(index), context, phase)
    for train in (True, False):
        with pytest.raises(
            ValueError, match="windows: expected every index from 0 to below 12, got 12"
        ):
            take(TEXT, np.array([12]), np.empty((0, 4)), train, 1)


def test_the_score_of_a_constant_predictor():
    none = np.zeros(0, np.int64)
    x = np.zeros((4, 1), np.float32)
    text = dataset.Dataset(
        "t",
        np.frombuffer(b"aabbb", np.uint8),
        none,
        np.frombuffer(b"abbb", np.uint8),
        none,
        (2,),
        256,
        context=2,
    )
    assert dataset.constant_score(text) == 0.75
    classes = dataset.Dataset("c", x, np.array([1, 1, 0, 2]), x, np.array([1, 0, 0, 0]), (1,), 3)
    assert dataset.constant_score(classes) == 0.25
    numbers = dataset.Dataset(
        "r", x, np.array([[0.0], [1], [2], [3]]), x[:2], np.array([[1.5], [3.5]]), (1,), 0
    )
    assert dataset.constant_score(numbers) == 2.0


@pytest.mark.parametrize(
    "target, classes, words",
    [
        (np.zeros(2, np.int64), 0, "returned integer targets"),
        (
            np.zeros(2),
            3,
            r"targets of float64 of shape \(2,\); expected integers from 0 to below the 3 classes",
        ),
        (np.eye(2, 3, dtype=np.int64), 3, r"targets of int64 of shape \(2, 3\)"),
    ],
)
def test_targets_of_objects_must_suit_their_classes(target, classes, words):
    with pytest.raises(DataError, match=words):
        check_batch(np.zeros((2, 4)), target, (4,), classes)
