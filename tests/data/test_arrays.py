from contextlib import nullcontext
from types import SimpleNamespace

import numpy as np
import pytest

from hpcai.data.in_memory import arrays
from hpcai.data.in_memory.arrays import require_scale
from hpcai.data.options import DataOptions
from hpcai.data.source import batch_into
from hpcai.errors import DataError
from tests.support.data.frame import Frame

RNG = np.random.default_rng(0)
X = RNG.normal(size=(12, 2, 3))
Y = np.arange(12) % 3


def load(x_train=X, y_train=Y, x_test=X[:6], y_test=Y[:6], task=None):
    parts = {"x_train": x_train, "y_train": y_train, "x_test": x_test, "y_test": y_test}
    parts = {name: np.asarray(part) for name, part in parts.items()}
    return arrays.as_f32(arrays.raw_dataset("here", parts, DataOptions(task=task)))


def seen(data, rows):
    """What a model sees of these rows."""
    return batch_into(np.empty((len(rows), rows.shape[1])), rows, np.arange(len(rows)), data)


FORMS = {
    "f16": X.astype(np.float16),
    "f32": X.astype(np.float32),
    "f64": X,
    "long double": X.astype(np.longdouble),
    "big-endian": X.astype(">f8"),
    "i8": np.round(X * 10).astype(np.int8),
    "big-endian integers": np.round(X * 100).astype(">i4"),
    "u64": np.round(np.abs(X) * 100).astype(np.uint64),
    "booleans": X > 0,
    "columns first": np.asfortranarray(X),
    "every second": np.repeat(X, 2, axis=0)[::2],
    "backwards": X[::-1],
    "turned": X.transpose(0, 2, 1),
    "a number a row": X[:, 0, 0],
    "read-only": np.frombuffer(X.tobytes()).reshape(X.shape),
}


@pytest.mark.parametrize("form", FORMS)
def test_numbers_of_every_form_are_seen_as_they_are(form):
    x = FORMS[form]
    data = load(x_train=x, x_test=x[:6])
    assert data.shape == (x.shape[1:] or (1,))
    for rows, original in ((data.x_train, x), (data.x_test, x[:6])):
        assert rows.flags.c_contiguous
        assert rows.dtype.isnative
        np.testing.assert_array_equal(
            seen(data, rows), original.astype(np.float32).reshape(len(original), *data.shape)
        )


def test_bytes_are_scaled():
    x = np.arange(256, dtype=np.uint8).reshape(128, 2)
    data = load(x_train=x, y_train=np.arange(128) % 2, x_test=x[:2], y_test=[0, 1])
    np.testing.assert_allclose(
        seen(data, data.x_train).ravel(), np.arange(256) / 127.5 - 1, atol=1e-6
    )


@pytest.mark.parametrize("top, scaled_by", [(1, 1), (16, 16), (127, 127), (128, 255), (250, 255)])
def test_the_scale_of_bytes_depends_on_their_range(top, scaled_by):
    x = np.arange(24, dtype=np.uint8).reshape(12, 2) % 2 * top
    data = load(x_train=x, x_test=x[:6])
    np.testing.assert_allclose(seen(data, data.x_train), x * (2 / scaled_by) - 1, atol=1e-6)
    assert data.notes[0] == f"x: bytes are scaled to [-1, 1] from 0 to {scaled_by}"
    assert not data.warnings


def test_flags_beside_large_bytes_are_warned_of():
    x = np.array([[i % 2, 20 * i] for i in range(12)], np.uint8)
    assert (
        "x has features that hardly differ beside others (1 of 2)"
        in load(x_train=x, x_test=x[:6]).warnings[0]
    )


BYTES = (2 / 255, {})
NUMBERS = (1.0, {"largest": 1.0})
PIXELS = (1.0, {"largest": 255.0, "pixels": True})
DIGITS = (1 / 8, {})
COUNTS = (2 / 30, {})
UNITS = {  # samples to be predicted, what the model was trained on, whether they fit
    "bytes": ([0, 7, 255], "u1", BYTES, True),
    "the same as floats": ([0, 7, 255], "f4", BYTES, True),
    "blurred": ([0.5, 7, 254.5], "f8", BYTES, True),
    "black": ([0, 0, 0], "f8", BYTES, True),
    "nearly black": ([0, 1, 0], "u1", BYTES, True),
    "no rows": ([], "f8", BYTES, True),
    "from 0 to 1": ([0, 0.2, 1], "f4", BYTES, False),
    "black and white from 0 to 1": ([0, 1, 1], "f4", BYTES, False),
    "booleans": ([0, 1, 1], "?", BYTES, False),
    "standardized": ([-1.2, 0, 2], "f8", BYTES, False),
    "black and white as integers": ([0, 1, 1], "i8", BYTES, False),
    "enlarged": ([-9.5, 7, 3, 90.5, 20.5, 254.5], "f8", BYTES, True),
    "standardized digits": ([-0.8, -0.8, 1.8], "f4", DIGITS, False),
    "digits from 0 to 1": ([0, 0.2, 1], "f4", DIGITS, False),
    "pixels from 0 to 1": ([0, 0.2, 1], "f4", PIXELS, False),
    "the same pixels as bytes": ([0, 7, 255], "u1", PIXELS, True),
    "few counts": ([0, 1, 1], "f8", COUNTS, True),
    "flags": ([0, 1, 1], "?", (2.0, {}), True),
    "numbers": ([0, 0.2, 1], "f8", NUMBERS, True),
    "far from others": ([0, 0.2, 1, 300], "f8", NUMBERS, True),
    "bytes for numbers from 0 to 1": ([0, 7, 255], "u1", NUMBERS, False),
    "the same as floats for numbers from 0 to 1": ([0, 7, 255], "f2", NUMBERS, False),
    "few bytes for fractions": ([0, 7, 9], "u1", (1.0, {"largest": 30.0, "whole": False}), False),
    "few bytes for integers": ([0, 7, 9], "u1", (1.0, {"largest": 30.0, "whole": True}), True),
    "counts of which one is large": (
        [0, 1, 0, 2, 1, 130],
        "f4",
        (1.0, {"largest": 5.0, "whole": True}),
        True,
    ),
    "of a checkpoint without fields": ([0, 7, 255], "f4", (1.0, {}), True),
}


@pytest.mark.parametrize("case", UNITS)
def test_samples_in_another_unit_than_those_of_training_are_refused(case):
    x, dtype, trained, fits = UNITS[case]
    with (
        nullcontext()
        if fits
        else pytest.raises(DataError, match="x has .* give numbers of the same scale")
    ):
        require_scale("x", np.tile(np.array(x, dtype), (3, 6)), *trained)


def test_test_rows_in_another_unit_are_refused():
    x = np.arange(192.0).reshape(12, 4, 4)
    data = load(x_train=x, x_test=x[:6])
    assert data.warnings == (
        "x are integers up to 191, from which models learn badly; as uint8 hpcai scales them",
    )
    for train, test in ((x, x[:6] / 1000), (x / 191, x[6:])):
        with pytest.raises(DataError, match="here: x_test has .* give numbers of the same scale"):
            load(x_train=train, x_test=test)


def test_numbers_of_different_kinds_in_training_and_test_are_of_one_scale():
    data = load(x_train=np.arange(12), x_test=np.arange(6.0))
    np.testing.assert_array_equal(data.x_train[:6], data.x_test)
    data = load(x_train=np.arange(12) > 5, x_test=np.arange(6.0))
    np.testing.assert_array_equal(seen(data, data.x_test).ravel(), np.arange(6))
    assert set(seen(data, data.x_train).ravel()) == {0, 1}
    assert data.x_train.dtype == np.uint8


LABELS = {
    "i64": Y,
    "u8": Y.astype(np.uint8),
    "f16": Y.astype(np.float16),
    "booleans": Y > 1,
    "big-endian": Y.astype(">i2"),
    "big-endian floats": Y.astype(">f4"),
    "a column": Y[:, None],
    "texts": np.array(["barolo", "grignolino", "barbera"])[Y],
    "bytes": np.array([b"barolo", "Grüner".encode(), b"barbera"])[Y],
    "backwards": Y[::-1],
}


@pytest.mark.parametrize("form", LABELS)
def test_labels_of_every_form_are_classes(form):
    y = LABELS[form]
    data = load(y_train=y, y_test=y[:6])
    values = data.encoding["label"]["values"]
    assert data.classes == len(values) == len(np.unique(y))
    plain = [value.decode() if isinstance(value, bytes) else value for value in y.ravel().tolist()]
    assert [values[i] for i in data.y_train] == plain
    assert [values[i] for i in data.y_test] == plain[:6]


def test_targets_in_16_bits_do_not_overflow():
    y = np.append(np.linspace(-60000, 65504, 11), 0.5).astype(np.float16)
    data = load(y_train=y, y_test=y[:6])
    assert data.classes == 0
    assert data.target_unit == pytest.approx(y.astype(float).std())
    np.testing.assert_allclose(data.y_train.std(), 1)


STRUCTURED = np.zeros(12, [("a", "f4"), ("b", "i4")])
REFUSED = {
    "test rows of another width": (
        {"x_test": X[:6, :, :2]},
        r"x_train has rows of shape \(2, 3\), x_test of \(2, 2\)",
    ),
    "test rows of another shape": (
        {"x_test": X[:6].reshape(6, 6)},
        r"rows of shape \(2, 3\), x_test of \(6,\)",
    ),
    "test rows turned": ({"x_test": X[:6].transpose(0, 2, 1)}, r"x_test of \(3, 2\)"),
    "bytes for training": ({"x_train": X.astype(np.uint8)}, "x_train is uint8, x_test float64"),
    "bytes for testing": ({"x_test": X[:6].astype(np.uint8)}, "x_train is float64, x_test uint8"),
    "bytes and booleans": (
        {"x_train": X.astype(np.uint8), "x_test": X[:6] > 0},
        "x_train is uint8, x_test bool",
    ),
    "fewer labels": (
        {"y_train": Y[:-1]},
        r"x_train of shape \(12, 2, 3\) and y_train of shape \(11,\) do not belong",
    ),
    "more test labels": ({"y_test": Y}, r"x_test of shape \(6, 2, 3\) and y_test of shape \(12,\)"),
    "one-hot": (
        {"y_train": np.eye(3)[Y], "y_test": np.eye(3)[Y[:6]]},
        r"if rows are one-hot, give y_train.argmax\(1\)",
    ),
    "a test row alone": (
        {"x_test": X[:1], "y_test": Y[:1]},
        "x_test has 1 row; expected at least 2",
    ),
    "a training row alone": (
        {"x_train": X[:1], "y_train": Y[:1]},
        "x_train has 1 row; expected at least 2",
    ),
    "no rows": ({"x_test": X[:0], "y_test": Y[:0]}, "x_test has 0 rows"),
    "no features": (
        {"x_train": X[:, :0], "x_test": X[:6, :0]},
        r"x_train of shape \(12, 0, 3\) has no features",
    ),
    "x is a number": ({"x_train": np.float64(1)}, r"x_train of shape \(\)"),
    "y is a number": ({"y_train": np.int64(1)}, r"y_train of shape \(\)"),
    "objects": ({"x_train": X.astype(object)}, "x_train is object; expected numbers"),
    "objects as labels": (
        {"y_train": Y.astype(object)},
        "y_train is object; expected numbers or texts",
    ),
    "structured": ({"x_train": STRUCTURED}, "x_train is .*; expected numbers"),
    "complex": ({"x_test": X[:6] + 1j}, "x_test is complex128; expected numbers"),
    "times": ({"x_train": Y.astype("M8[s]")}, r"x_train is datetime64\[s\]; expected numbers"),
    "durations as labels": ({"y_train": Y.astype("m8[s]")}, r"y_train is timedelta64\[s\]"),
    "texts as features": ({"x_train": Y.astype(str)}, "x_train is <U21; expected numbers"),
    "bf16 as npz keeps it": (
        {"x_train": X.astype(np.float16).view("V2")},
        r"x_train is \|V2; expected numbers",
    ),
    "nan": ({"x_test": np.where(X > 2, X, np.nan)[:6]}, r"x_test has nan in row 0 \(from 0\)"),
    "infinity": (
        {"x_train": np.where(np.arange(12)[:, None, None] == 7, np.inf, X)},
        "x_train has inf in row 7",
    ),
    "nan as label": ({"y_train": np.where(Y == 2, np.nan, Y)}, "y_train has nan in row 2"),
    "f16 that overflowed": (
        {"x_train": np.full((12, 2, 3), np.inf, np.float16)},
        "x_train has inf in row 0",
    ),
    "beyond 32 bits": (
        {"x_test": np.where(np.arange(6)[:, None, None] == 4, 1e39, X[:6])},
        "x_test has 1e.39 in row 4.*32 bits",
    ),
    "other classes": ({"y_test": Y[:6] + 3}, "y_test has none of y_train's classes"),
    "texts and numbers": (
        {"y_test": Y[:6].astype(str)},
        "y_train is int64, y_test <U21; texts are classes",
    ),
    "texts as a quantity": (
        {"y_train": Y.astype(str), "y_test": Y[:6].astype(str), "task": "regression"},
        "texts are classes",
    ),
    "bytes that are no text": (
        {"y_train": np.array([b"\xff", b"a"])[Y % 2], "y_test": np.array([b"a", b"b"] * 3)},
        "a text that is not Unicode",
    ),
    "beyond Unicode": (
        {
            "y_train": np.array([65, 0x110000] * 6, np.uint32).view("<U1")[:12],
            "y_test": Y[:6].astype("U1"),
        },
        "a text that is not Unicode",
    ),
    "half a character": (
        {"y_train": Y.astype("U1"), "y_test": np.array([65, 0xD800] * 3, ">u4").view(">U1")[:6]},
        "a text that is not Unicode",
    ),
    "fractions in the test alone": ({"y_test": Y[:6] + 0.5}, "regression target; give --task"),
    "many values in the test alone": (
        {"x_test": np.ones((60, 2, 3)), "y_test": np.arange(60) * 2},
        "regression target; give --task",
    ),
}


@pytest.mark.parametrize("case", REFUSED)
def test_arrays_that_do_not_belong_together_are_named(case):
    parts, words = REFUSED[case]
    with pytest.raises(DataError, match=words) as caught:
        load(**parts)
    assert str(caught.value).startswith("here: ")
    assert "\n" not in str(caught.value)


def test_a_class_that_only_the_test_has_is_named():
    data = load(y_test=[0, 1, 2, 7, 8, 0])
    assert data.classes == 5
    assert "only rows for testing have 7, 8" in data.warnings[0]


def test_names_of_classes_are_printed_in_a_line():
    data = load(
        y_train=np.array(["a\n", "\x1b[31m", "c"])[Y], y_test=np.array(["a\n", "d\r", "c"])[Y[:6]]
    )
    assert data.encoding["label"]["values"][1] == "a\n"
    assert all(line.isprintable() for line in (*data.notes, *data.warnings))


def test_the_task_regression_overrides_the_guess():
    assert load(y_test=Y[:6] + 0.5, task="regression").classes == 0


@pytest.mark.parametrize(
    "x",
    [
        1.7e9 + np.arange(12.0),
        np.arange(12) + 2**40,
        1000 + 1e-6 * np.arange(12),
        np.arange(12) + 2**30,
    ],
)
def test_features_that_32_bits_do_not_tell_apart_are_named(x):
    data = load(x_train=np.stack([x, x - x[0]], 1), x_test=np.zeros((6, 2)))
    assert "in 1 of 2 features 32 bits round differences away" in data.warnings[0]
    for fine in (
        RNG.integers(0, 2**50, 12),
        np.full(12, 0.1),
        np.arange(12, dtype=np.int32) + 2**20,
        1000 + 1e-2 * np.arange(12),
    ):
        assert "32 bits" not in str(load(x_train=fine, x_test=np.zeros(6)).warnings)


@pytest.mark.parametrize(
    "scale, shift, far",
    [(1, 0, 0), (1, 3, 0), (300, 0, 1), (1, 2000, 1), (1e-9, 0, 1), (0, 0, 0), (0, 1, 0)],
)
def test_features_from_which_models_learn_badly_are_counted(scale, shift, far):
    x = RNG.normal(size=(3000, 3)) * [1, 1, scale] + [0, 0, shift]
    messages = load(x_train=x, y_train=np.arange(3000) % 3, x_test=x[:6]).warnings
    assert [f"({far} of 3)" in line for line in messages] == [True] * far


def test_integer_training_labels_with_fractional_test_labels_need_a_task():
    parts = {"y_train": np.arange(12) % 3, "y_test": np.arange(6) / 2}
    with pytest.raises(
        DataError,
        match=(
            "y_train alone would be classes, but with y_test it is a regression target; give --task"
        ),
    ):
        load(**parts)
    assert load(**parts, task="regression").classes == 0


def test_a_frame_of_numbers_is_a_table_only_if_its_cells_labels_or_options_need_one():
    frame = Frame(a=X[:, 0, 0], b=X[:, 0, 1])
    assert not arrays.is_table((frame, Y), DataOptions())
    assert arrays.is_table((frame, Y), DataOptions(impute="mean"))
    assert arrays.is_table((frame, X[:, 1]), DataOptions())
    assert arrays.is_table((Frame(a=np.where(Y, Y, np.nan)), Y), DataOptions())
    assert arrays.is_table((Frame(a=np.array(["u", "v"] * 6, object)), Y), DataOptions())


def test_a_frame_is_read_as_the_earlier_run_read_it():
    frame = Frame(id=np.arange(12), b=X[:, 0, 1])
    assert not arrays.is_table((frame, Y), DataOptions(like={"label": None}))
    assert arrays.is_table((frame[["b"]], Y), DataOptions(like={"columns": []}))


def test_a_lazy_frame_is_answered_with_collect():
    with pytest.raises(DataError, match=r"call its collect\(\) first"):
        arrays.is_table((SimpleNamespace(collect=None), "y"), DataOptions())
