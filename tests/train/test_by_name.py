"""Columns and classes meet by name between any two kinds of source, in training, predictions,
serving and export.
"""

import functools
import itertools
import json

import numpy as np
import pyarrow as pa
import pytest

import hpcai
from hpcai.comm import threads
from hpcai.data import sources
from hpcai.data.dataset import Dataset, hold_out
from hpcai.errors import CheckpointError, DataError
from hpcai.tools.export.cli import main as export
from hpcai.tools.inference import columns, scores
from hpcai.tools.inference.model import restore

pytestmark = pytest.mark.slow

pd = pytest.importorskip("pandas")

NAMED = ("frame", "dataset", "table", "csv", "loaded", "files")
UNNAMED = ("arrays", "npz")
INPUTS = ["a", "b", "c"]


def rows(task, shift=0):
    z = np.random.default_rng(shift).normal(size=(60, 3))
    frame = pd.DataFrame((z + shift) * [50, 1, 5] + [200, 0, -30], columns=INPUTS)
    label = (
        np.array(["ant", "bee", "cat"])[z.argmax(1)]
        if task == "classes"
        else 40 + 9 * (z[:, 0] + shift)
    )
    return frame.assign(label=label)


def source(kind, frame, folder):
    """Return the arguments of fit for these rows."""
    x = frame.drop(columns="label")
    y = np.array(frame.label.tolist())
    if kind in ("csv", "loaded"):
        frame.to_csv(folder / "rows.csv", index=False)
        name = f"csv:{folder}/rows.csv"
        return (
            {"data": name, "label_column": "label"}
            if kind == "csv"
            else {"data": sources.load(name, label="label")}
        )
    if kind == "files":
        (folder / "files").mkdir()
        for split in ("train", "test"):
            frame.to_parquet(folder / f"files/{split}.parquet", index=False)
        return {"data": f"data-files:{folder}/files"}
    if kind == "npz":
        np.savez(folder / "rows.npz", x=x.to_numpy(), y=y[:, None])
        return {"data": f"npz:{folder}/rows.npz"}
    if kind == "dataset":
        return {"data": hpcai.data.from_arrays(x, y)}
    return {"data": {"frame": (x, y), "table": (frame, "label"), "arrays": (x.to_numpy(), y)}[kind]}


def fit(folder, data, model="mlp", **options):
    defaults = {"batch": 16, "steps": 1, "lr": 1e-12, "run_dir": str(folder)}
    if model == "mlp":
        defaults["hidden"] = (8,)
    return hpcai.fit(model, data, threads.alone(), **(defaults | options))


@pytest.fixture(scope="module")
def earlier(tmp_path_factory):
    @functools.cache
    def train(kind, task="classes"):
        folder = tmp_path_factory.mktemp(kind)
        return fit(folder / "run", **source(kind, rows(task), folder), steps=12, lr=0.03)

    return train


@pytest.mark.parametrize("task", ["classes", "number"])
@pytest.mark.parametrize(
    ("first", "second"), [*itertools.product(("frame", "csv", "files", "arrays"), NAMED + UNNAMED)]
)
def test_a_later_run_reads_its_data_like_the_earlier_model(earlier, tmp_path, first, second, task):
    before = earlier(first, task)
    frame = rows(task, shift=1).query("label != 'ant'")
    if first in NAMED and second in NAMED:
        frame = frame[["c", "label", "a", "b"]]
    options = source(second, frame, tmp_path) | {"weights": before.checkpoint}
    if task == "classes" and (first in NAMED) == (second in NAMED):
        options["teacher"] = before.checkpoint
    after = fit(tmp_path / "run", **options)
    x = frame[INPUTS]
    np.testing.assert_allclose(after.scores(x), before.scores(x), atol=1e-4)
    assert after.predict(x).tolist() == pytest.approx(before.predict(x).tolist(), abs=1e-3)
    tested = frame if second == "files" else frame.iloc[hold_out(len(frame))[1]]
    predicted = before.predict(tested[INPUTS])
    if task == "classes":  # the run itself saw what predictions see
        assert after.summary["test_accuracy"] == pytest.approx(np.mean(predicted == tested.label))
    else:
        assert after.summary["test_rmse"] == pytest.approx(
            np.mean((predicted - tested.label) ** 2) ** 0.5, rel=1e-3
        )
    fit(tmp_path / "run", **options, steps=2, resume=after.checkpoint)


@pytest.mark.parametrize("option", ["weights", "teacher"])
@pytest.mark.parametrize("second", NAMED)
def test_a_missing_column_is_refused_by_name(earlier, tmp_path, second, option):
    """With --weights, a column that is renamed in its place gets only a warning."""
    frame = rows("classes")
    frame.insert(0, "d", frame.pop("b"))
    options = source(second, frame, tmp_path)
    with pytest.raises((CheckpointError, DataError), match="without b|no column 'b'"):
        fit(tmp_path / "run", **options, **{option: earlier("frame").checkpoint})


@pytest.mark.parametrize("second", ["frame", "csv", "files"])
@pytest.mark.parametrize("classes", [["dog", "bee", "cat"], ["dog", "elk", "fox"]])
def test_weights_learn_new_classes_but_a_teacher_does_not(
    earlier, tmp_path, capfd, second, classes
):
    options = source(second, rows("classes").replace(["ant", "bee", "cat"], classes), tmp_path)
    assert (
        fit(tmp_path / "run", **options, weights=earlier("csv").checkpoint).data.class_names
        == classes
    )
    assert "has not learned dog" in capfd.readouterr().err
    with pytest.raises(CheckpointError, match="has not learned dog"):
        fit(tmp_path / "student", **options, teacher=earlier("csv").checkpoint)


@pytest.mark.parametrize("second", ["frame", "csv", "loaded", "files"])
def test_categories_keep_their_features(tmp_path, second):
    frame = rows("classes").assign(color=["red", "green", "blue"] * 20, size=["S", "M"] * 30)
    before = fit(tmp_path / "first", (frame, "label"), steps=12, lr=0.03)
    later = frame.query("color != 'green'").iloc[:, ::-1]
    after = fit(tmp_path / "second", **source(second, later, tmp_path), weights=before.checkpoint)
    tested = later if second == "files" else later.iloc[hold_out(len(later))[1]]
    logits = before.scores(tested)
    of_label = logits[
        np.arange(len(tested)), np.searchsorted(before.data.class_names, tested.label.tolist())
    ]
    assert after.summary["test_loss"] == pytest.approx(
        np.mean(np.log(np.exp(logits).sum(1)) - of_label), abs=1e-4
    )
    np.testing.assert_allclose(after.scores(frame), before.scores(frame), atol=1e-4)


def test_standardized_arrays_after_a_table_are_not_scaled_twice(earlier, tmp_path):
    frame = rows("classes")
    x = ((frame[INPUTS] - frame[INPUTS].mean()) / frame[INPUTS].std()).to_numpy(np.float32)
    after = fit(tmp_path, (x, frame.label), weights=earlier("csv").checkpoint)
    np.testing.assert_allclose(after.scores(x), earlier("csv").scores(x), atol=1e-5)


@pytest.mark.parametrize(
    ("first", "second"), [(np.uint8, np.float32), (np.float32, np.uint8), (np.uint8, np.uint8)]
)
def test_pixels_keep_the_models_scale_and_few_rows_its_classes(tmp_path, first, second):
    x = np.random.default_rng(0).integers(0, 256, (90, 4, 4))
    y = np.arange(90) % 40
    before = fit(tmp_path / "first", (x.astype(first), y), task="classification")
    later = {"data": ((x[5:38] // 3).astype(second), y[5:38]), "weights": before.checkpoint}
    after = fit(tmp_path / "second", **later)
    np.testing.assert_allclose(after.scores(x), before.scores(x), atol=1e-4)
    fit(tmp_path / "second", **later, steps=2, resume=after.checkpoint)


def test_digits_and_arrays_with_some_of_their_classes(tmp_path):
    digits = sources.digits()
    x = digits.x_test[digits.y_test > 4].reshape(-1, 8, 8)
    before = fit(tmp_path / "first", "digits")
    after = fit(
        tmp_path / "second",
        (x, digits.y_test[digits.y_test > 4]),
        weights=before.checkpoint,
        teacher=before.checkpoint,
    )
    again = fit(tmp_path / "third", "digits", weights=after.checkpoint, teacher=after.checkpoint)
    assert before.predict(x).tolist() == after.predict(x).tolist() == again.predict(x).tolist()


def test_sparse_rows_may_lack_a_class_and_the_last_feature(tmp_path):
    (tmp_path / "all.svm").write_text("1 3:1\n2 2:1\n" * 20)
    (tmp_path / "some.svm").write_text("2 2:1\n" * 20)
    before = fit(tmp_path / "first", f"svmlight:{tmp_path}/all.svm", None, steps=20, lr=0.3)
    after = fit(
        tmp_path / "second", f"svmlight:{tmp_path}/some.svm", None, weights=before.checkpoint
    )
    assert after.summary["test_accuracy"] == 1


def test_private_runs_take_the_models_order(earlier, tmp_path):
    train, test = (rows("classes", shift).query("label != 'ant'") for shift in (0, 1))
    data = (train[INPUTS[::-1]], train.label, test[["b", "a", "c"]], test.label)
    before = earlier("frame")
    after = fit(tmp_path, data, weights=before.checkpoint, private="noise_multiplier=1,delta=1e-5")
    assert after.summary["test_accuracy"] == pytest.approx(
        np.mean(before.predict(test) == test.label)
    )


@pytest.mark.parametrize("validation", [None, 0.2])
def test_a_data_set_may_have_its_labels_as_a_column(tmp_path, validation):
    x = np.random.default_rng(0).normal(size=(40, 2))
    labels = x.argmax(1)
    flat, column = (
        fit(tmp_path, Dataset("own", x, y, x, y, (2,), 2), validation=validation)
        for y in (labels, labels[:, None])
    )
    assert column.summary["test_loss"] == flat.summary["test_loss"]


CONTAINERS = {
    "pandas": lambda frame: frame,
    "capitals": lambda frame: frame.rename(columns=str.upper),
    "dict": lambda frame: frame.to_dict("list"),
    "structured": lambda frame: frame.to_records(index=False),
    "arrow": pa.Table.from_pandas,
    "batch": pa.RecordBatch.from_pandas,
}


@pytest.mark.parametrize("container", CONTAINERS)
@pytest.mark.parametrize("kind", ["frame", "csv", "files"])
def test_predictions_find_columns_by_name(earlier, kind, container):
    trained = earlier(kind)
    frame = rows("classes").assign(remark="text")
    expected = trained.predict(frame[INPUTS]).tolist()
    x = CONTAINERS[container](frame[["c", "remark", "a", "b"]])
    assert trained.predict(x).tolist() == expected
    assert (
        list(hpcai.predictions(trained.checkpoint, x, comm=threads.alone()).columns["prediction"])
        == expected
    )
    with pytest.raises(DataError, match="no column 'b'"):
        trained.predict(CONTAINERS[container](frame[INPUTS].rename(columns={"b": "d"})))


def test_a_repeated_name_does_not_switch_the_check_off(earlier):
    for names in (["a", "a", "c"], ["a", "b", "c", "a"]):
        with pytest.raises(DataError, match="no column 'b'|two columns 'a'"):
            earlier("frame").predict(rows("classes")[names])


def test_ranks_must_predict_the_same_dict(earlier):
    path = earlier("frame").checkpoint
    with pytest.raises(DataError, match="rank 1 has other arrays"):
        threads.run(
            2,
            lambda comm: hpcai.predictions(
                path, rows("classes", comm.rank).to_dict("list"), comm=comm
            ),
        )


@pytest.mark.parametrize("kind", ["frame", "csv", "files"])
def test_requests_name_their_columns(earlier, kind):
    x = rows("classes")[INPUTS]
    restored = restore(earlier(kind).checkpoint)
    read, _ = columns.input_reader(restored.encoding)
    request = {name.upper(): x[name].to_numpy() for name in "cab"}
    np.testing.assert_allclose(
        scores.scores(restored, read(request)), earlier(kind).scores(x), atol=1e-5
    )
    assert not columns.unseen_categories(restored.encoding, request)
    if kind != "csv":
        np.testing.assert_array_equal(read({"input": x.to_numpy()}), read(request))
    with pytest.raises(DataError, match="no column 'd'"):
        read(request | {"d": request["A"]})


@pytest.mark.parametrize("form", ["onnx", "safetensors"])
def test_exports_keep_the_names(earlier, tmp_path, form):
    library = pytest.importorskip(form)
    path = str(tmp_path / f"model.{form}")
    assert export([earlier("files").checkpoint, "--to", form, "--output", path]) == 0
    if form == "onnx":
        metadata = {entry.key: entry.value for entry in library.load(path).metadata_props}
    else:
        metadata = library.safe_open(path, "numpy").metadata()
    assert json.loads(metadata["columns"]) == INPUTS
    assert json.loads(metadata["labels"]) == ["ant", "bee", "cat"]


@pytest.mark.parametrize("kind", ["frame", "npz", "table", "files"])
def test_boolean_labels_come_back_as_booleans(tmp_path, kind):
    frame = rows("classes").eval("label = a > 200")
    trained = fit(tmp_path / "run", **source(kind, frame, tmp_path))
    assert trained.predict(frame[INPUTS]).dtype == bool
    assert (
        hpcai.predictions(trained.checkpoint, frame[INPUTS], comm=threads.alone())
        .columns["prediction"]
        .dtype
        == bool
    )
