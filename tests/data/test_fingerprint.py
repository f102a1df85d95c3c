import numpy as np
import pytest

from hpcai.data.encoding.adapting import read_like
from hpcai.data.encoding.spec import DataSpec
from hpcai.data.fingerprint import contents, describe_change
from hpcai.data.migration import with_stored_classes
from hpcai.data.sources import digits

DIGITS = digits()


def other(name, change):
    array = getattr(DIGITS, name).copy()
    change(array)
    return DIGITS._replace(**{name: array})


def one_more(place):
    def change(array):
        array.flat[place] += 1

    return change


@pytest.mark.parametrize(
    "dataset, words",
    [
        (DIGITS._replace(name="elsewhere", warnings=("so",)), ""),
        (other("x_train", one_more(0)), "other training inputs"),
        (other("x_test", one_more(-1)), "other test inputs"),
        (other("y_train", one_more(7)), "other training targets"),
        (other("y_test", one_more(-1)), "other test targets"),
        (DIGITS._replace(x_train=DIGITS.x_train.view(np.int8)), "other training inputs"),
        (DIGITS._replace(shift=0.0), "other training inputs and other test inputs"),
        (DIGITS._replace(target_unit=2.0), "other training targets and other test targets"),
        (DIGITS._replace(x_train=DIGITS.x_train.astype(np.float32)), "other training inputs"),
        (
            DIGITS._replace(x_train=DIGITS.x_train[1:], y_train=DIGITS.y_train[1:]),
            "1,438 training samples (now 1,437)",
        ),
        (DIGITS._replace(shape=(64,)), "8 x 8 values a sample (now 64)"),
        (DIGITS._replace(classes=11), "10 classes (now 11)"),
        (DIGITS._replace(encoding={"label": {"values": [1.0, 2.0]}}), ""),
        (DIGITS._replace(encoding={"label": {"values": ["a", "b"]}}), "other names of classes"),
    ],
)
def test_changes_are_named(dataset, words):
    assert describe_change(contents(DIGITS), contents(dataset)) == words


def test_lost_class_names_are_a_change():
    named = DIGITS._replace(encoding={"label": {"values": ["a", "b"]}})
    assert describe_change(contents(named), contents(DIGITS)) == "other names of classes"


def test_the_context_is_not_part_of_a_texts_fingerprint():
    text = np.arange(200, dtype=np.uint8)
    none = np.zeros(0, np.int64)
    data = DIGITS._replace(
        x_train=text, y_train=none, x_test=text, y_test=none, shape=(8,), classes=256, context=8
    )
    assert describe_change(contents(data), contents(data._replace(shape=(4,), context=4))) == ""
    assert (
        describe_change(contents(data), contents(data._replace(x_test=text[1:])))
        == "200 test bytes (now 199)"
    )


def test_a_forged_fingerprint_counts_as_changed():
    assert describe_change({}, contents(DIGITS)).startswith("no training samples (now 1,438)")
    assert describe_change(
        {**contents(DIGITS), "values a sample": "?", "classes": None}, contents(DIGITS)
    ) == ("no classes (now 10), no values a sample (now 8 x 8)")


def test_other_sample_weights_are_a_change():
    weights = np.linspace(0.5, 1.5, len(DIGITS.x_train))
    weighted = contents(DIGITS._replace(sample_weights=weights))
    assert describe_change(weighted, contents(DIGITS._replace(sample_weights=weights.copy()))) == ""
    assert (
        describe_change(weighted, contents(DIGITS._replace(sample_weights=2 - weights)))
        == "other sample weights"
    )
    assert describe_change(weighted, contents(DIGITS)) == "other sample weights"


def test_classes_that_a_checkpoint_read_as_numbers_keep_its_order():
    y = np.arange(4)
    data = DIGITS._replace(
        y_train=y, y_test=y[::-1], classes=4, encoding={"label": {"values": ["01", "1", "10", "2"]}}
    )
    read = with_stored_classes(data, {"encoding": {"label": {"values": [1, 2, 10]}}})
    assert (read.y_train.tolist(), read.y_test.tolist()) == ([0, 0, 2, 1], [1, 2, 0, 0])
    assert (read.classes, read.encoding["label"]["values"]) == (3, [1, 2, 10])
    assert with_stored_classes(data, {"encoding": {"label": {"values": [1, 2, 11]}}}) is data


def test_bytes_keep_the_scale_of_a_checkpoint():
    read = read_like(DIGITS, DataSpec.of(DIGITS._replace(scale=2 / 255)))
    assert read.scale == 2 / 255
    assert read.notes[-1].endswith("from 0 to 255, as in the checkpoint")
