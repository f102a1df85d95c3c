"""Data sets from what a program has."""

from contextlib import nullcontext

import numpy as np
import pytest

import hpcai
from hpcai import data
from hpcai.data.dataset import constant_score, take
from hpcai.data.in_memory.arrays import as_samples
from hpcai.data.in_memory.rank_rows import require_same
from hpcai.errors import DataError
from tests.support.data.frame import Frame

X = np.arange(60.0).reshape(20, 3)
Y = np.arange(20) % 2


def test_arrays_are_split_unless_test_rows_are_given():
    parted = data.from_arrays(X, Y)
    presplit = data.from_arrays(X[:12], Y[:12], X[12:], Y[12:], name="points")
    assert (
        parted.train_samples,
        parted.test_samples,
        presplit.train_samples,
        presplit.test_samples,
    ) == (16, 4, 12, 8)
    assert presplit.name == "points"
    both = np.concatenate([parted.x_train, parted.x_test])
    assert sorted(both[:, 0].tolist()) == X[:, 0].tolist()
    np.testing.assert_array_equal(
        both[:, 0] / 3 % 2, np.concatenate([parted.y_train, parted.y_test])
    )


def test_lists_texts_and_images_are_accepted():
    dataset = data.from_arrays(np.zeros((20, 4, 4), np.uint8).tolist(), ["yes", "no"] * 10)
    assert dataset.shape == (4, 4)
    assert dataset.encoding["label"]["values"] == ["no", "yes"]


@pytest.mark.parametrize(
    "arrays, words",
    [
        ((X, Y, X), "y_test is missing"),
        ((X[:3], Y[:3]), "x has 3 rows; expected at least 10"),
        ((X, Y[:9]), r"x of shape \(20, 3\) and y of shape \(9,\) do not belong together"),
        ((np.full((20, 3), np.nan), Y), "expected finite numbers"),
        ((X, [None] * 20), "y is object; expected numbers or texts"),
    ],
)
def test_arrays_that_are_no_data_are_refused(arrays, words):
    with pytest.raises(DataError, match=words):
        data.from_arrays(*arrays)


class Rows:
    def __init__(self, x=X, y=Y, length=20):
        self.x = x
        self.y = y
        self.length = length

    def __len__(self):
        return self.length

    def take(self, index):
        return self.x[index], self.y[index]


def test_objects_produce_the_samples_of_a_step():
    dataset = data.from_samples(Rows(), Rows(length=5), classes=2)
    assert (dataset.train_samples, dataset.test_samples, dataset.shape, dataset.outputs) == (
        20,
        5,
        (3,),
        2,
    )
    x, target = take(dataset, np.array([7, 2]), np.empty((9, 3), np.float32))
    assert x.tolist() == X[[7, 2]].tolist()
    assert (x.dtype, target.tolist(), target.dtype) == (np.float32, [1, 0], np.int64)
    none, _ = take(dataset, np.array([], np.int64), np.empty((9, 3), np.float32), train=False)
    assert none.shape == (0, 3)
    assert constant_score(dataset) is None


@pytest.mark.parametrize(
    "train, words",
    [
        (7, "train is int; expected an object with __len__"),
        (Rows(length=0), "train has no samples"),
        (Rows(X[:, 0]), r"take\(\) returned x of shape \(1,\)"),
        (Rows(X.astype(object)), r"take\(\) returned x of object"),
    ],
)
def test_objects_that_break_the_protocol_are_refused(train, words):
    with pytest.raises(DataError, match=words):
        data.from_samples(train, Rows())


@pytest.mark.parametrize(
    "values, kind",
    [(["a", "b"] * 10, "U"), ([1, 2.5] * 10, "f"), ([True, False] * 10, "b"), ([3, 4] * 10, "f")],
)
def test_object_arrays_take_the_type_of_their_elements(values, kind):
    plain = data.from_arrays(X, np.array(values))
    dataset = data.from_arrays(X, np.array(values, object))
    assert np.asarray(values).dtype.kind == kind or values[0] == 3
    np.testing.assert_array_equal(dataset.y_train, plain.y_train)
    assert dataset.encoding == plain.encoding


@pytest.mark.parametrize(
    "x, y, words",
    [
        (np.ma.masked_array(X, X > 50), Y, "x has masked values"),
        (X, np.ma.masked_array(Y, X[:, 0] > 50), "y has masked values"),
        ([[1, 2], [3]] * 10, Y, "x is list, not an array, nor rows of one length"),
        (X, np.array([None, 1] * 10, object), "y is object; expected"),
        (X, np.array(["a", 1] * 10, object), "y is object; expected"),
    ],
)
def test_masked_and_ragged_arrays_are_refused(x, y, words):
    with pytest.raises(DataError, match=words):
        data.from_arrays(x, y)


def test_columns_of_frames_are_found_by_their_names():
    frame = Frame(a=X[:, 0], b=X[:, 1])
    other = Frame(more=["text"] * len(X), b=X[:, 1], a=X[:, 0])
    dataset = data.from_arrays(frame, Y, other, Y, validation=(other, Y))
    assert dataset.encoding["names"] == ["a", "b"]
    np.testing.assert_array_equal(dataset.x_test, dataset.x_train)
    np.testing.assert_array_equal(dataset.x_validation, dataset.x_train)
    for names in (
        {"x_test": Frame(a=X[:, 0], c=X[:, 1]), "y_test": Y},
        {"validation": (Frame(a=X[:, 0], c=X[:, 1]), Y)},
    ):
        with pytest.raises(
            DataError,
            match="has no column 'b', which the model was trained on; its columns are a, c",
        ):
            data.from_arrays(frame, Y, **names)
    numbered = data.from_arrays(Frame(**{"0": X[:, 0], "1": X[:, 1]}), Y, frame, Y)
    assert "names" not in numbered.encoding
    back = Frame(**{"1": X[:, 1], "0": X[:, 0]})
    np.testing.assert_array_equal(as_samples("here", back, numbered.encoding), X[:, :2])


IMAGES = np.random.default_rng(0).normal(size=(300, 4, 4)).astype(np.float32)
# what rank 1 has beside (X, Y), or beside the first of two, and whether these are the same
RANKS = {
    "the same": ((X.copy(), Y.tolist()), True),
    "none": ((None, None), True),
    "no rows": ((X[:0], Y[:0]), True),
    "a frame": ((Frame(a=X[:, 0], b=X[:, 1], c=X[:, 2]), Y), True),
    "rounded otherwise": ((X * (1 + 1e-14), Y), True),
    "images that are rounded otherwise": ((IMAGES, Y), (IMAGES * np.float32(1.00001), Y), True),
    "texts": ((X, ["a", None]), (X, ["a", None]), True),
    "functions": (lambda: 1, lambda: 2, True),
    "by name": ({"x": X, "y": Y}, {"y": Y, "x": X}, True),
    "data sets": (data.from_arrays(X, Y), data.from_arrays(X + 1, Y), False),
    "other rows": ((X + 60, Y), False),
    "other order": ((X[::-1], Y), False),
    "other labels": ((X, 1 - Y), False),
    "other texts": ((X, ["a", "b"]), (X, ["a", "c"]), False),
    "fewer rows": ((X[:-1], Y[:-1]), False),
    "other images": ((IMAGES[:150], Y), (IMAGES[150:], Y), False),
    "times": ((1.7e9 + np.arange(30), Y), (1.7e9 + np.arange(30, 60), Y), False),
    "a part for testing": ((X, Y, X, Y), False),
}


@pytest.mark.parametrize("case", RANKS)
def test_ranks_with_different_arrays_all_raise(case):
    *arrays, same = RANKS[case]
    ranks = [(X, Y), *arrays][-2:]

    def program(comm):
        with (
            nullcontext()
            if same
            else pytest.raises(DataError, match="rank 1 has other arrays than rank 0; do this")
        ):
            require_same(comm, ranks[comm.rank], "do this")

    hpcai.run_threads(2, program)


def test_an_empty_mask_is_accepted():
    dataset = data.from_arrays(np.ma.masked_array(X, False), Y)
    np.testing.assert_array_equal(dataset.x_train, data.from_arrays(X, Y).x_train)
