"""The metrics at the end of a run agree with sklearn.metrics, on any ranks."""

import json
import math

import numpy as np
import pytest

import hpcai
from hpcai import nn
from hpcai.comm import threads
from hpcai.data.dataset import Dataset
from hpcai.nn import metrics
from hpcai.train import loop
from hpcai.train.reporting import curve
from tests.support.collectives import in_place
from tests.train import mine

pytestmark = pytest.mark.usefixtures("clean_environment")


def trained(tmp_path, ranks=2, model="softmax", data=mine.points, run="run", **options):
    chosen = {"run_dir": tmp_path / run, "steps": 12, "batch": 50, "lr": 0.05} | options
    return threads.run(ranks, lambda comm: hpcai.fit(model, data, comm, **chosen))[0]


def quantities():
    x, _ = mine.points()
    return x, 2000 + 300 * x[:, 0] - 100 * x[:, 1]


def counted(ranks, y, target, classes):
    """The summary's part of these predictions, shared out between ranks."""
    dataset = Dataset("made", *[np.zeros((0, 1))] * 4, (1,), classes)
    model = nn.softmax((1,), classes, nn.softmax_cross_entropy())

    def program(comm):
        accumulator = metrics.MetricAccumulator(model, classes)
        for part in np.array_split(np.arange(len(y)), 3 * comm.size)[comm.rank :: comm.size]:
            accumulator.add(y[part], target[part])
        return metrics.class_metrics(
            in_place(comm.allreduce, accumulator.counts.copy()), dataset.class_names
        )

    return threads.run(ranks, program)


@pytest.mark.parametrize(
    "classes", [2, 7, metrics.MAX_CONFUSION_CLASSES, metrics.MAX_CONFUSION_CLASSES + 1, 300]
)
def test_metrics_of_classes_are_those_of_sklearn(classes):
    sklearn = pytest.importorskip("sklearn.metrics")
    rng = np.random.default_rng(classes)
    target = rng.integers(0, classes - 1, 400)  # the last class never comes
    y = rng.normal(size=(400, classes)) + 2 * np.eye(classes)[target]
    first, *others = counted(3, y, target, classes)
    assert all(other_summary == first for other_summary in others)
    labels = np.arange(classes)
    predicted = y.argmax(1)
    expected = sklearn.precision_recall_fscore_support(
        target, predicted, labels=labels, zero_division=0
    )
    for key, values in zip(("precision", "recall", "f1", "support"), expected, strict=True):
        np.testing.assert_allclose([entry[key] for entry in first["classes"]], values, rtol=1e-15)
    if classes <= metrics.MAX_CONFUSION_CLASSES:
        np.testing.assert_array_equal(
            first["confusion"], sklearn.confusion_matrix(target, predicted, labels=labels)
        )
    else:
        assert "confusion" not in first


def test_of_thousands_of_classes_the_summary_has_the_worst():
    target = np.arange(3000)
    y = np.eye(3000, dtype=np.float32)[np.where(target % 50, target, (target + 1) % 3000)]
    (summary,) = counted(1, y, target, 3000)
    assert summary.keys() == {"classes"}
    assert len(summary["classes"]) == metrics.MAX_LISTED
    assert [entry["f1"] for entry in summary["classes"][:61]] == pytest.approx([0.0] * 60 + [2 / 3])
    lines = metrics.format_class_table(summary, 3000).splitlines()
    assert lines[0] == "  the 5 worst classes of 3,000, by f1:"
    assert len(lines) == 2 + metrics.WORST_SHOWN


@pytest.mark.parametrize(
    "ranks, options",
    [
        (1, {}),
        (3, {}),
        (2, {"mesh": "pp=2"}),
        (4, {"mesh": "dp=2,pp=2", "zero": 1}),
        (2, {"zero": 3, "steps": 11}),
    ],
)
@pytest.mark.parametrize("data", [mine.points, mine.rows])
def test_any_ranks_count_every_test_sample_once(tmp_path, ranks, options, data):
    finished = trained(tmp_path, ranks, "mlp", data, hidden=[8], **options)
    test = hpcai.data.from_arrays(*mine.points())
    predicted = finished.scores(test.x_test).argmax(1)
    expected = np.zeros((3, 3), int)
    np.add.at(expected, (test.y_test, predicted), 1)
    np.testing.assert_array_equal(finished.confusion, expected)
    assert [entry["name"] for entry in finished.summary["classes"]] == ["0", "1", "2"]
    assert [entry["support"] for entry in finished.summary["classes"]] == expected.sum(1).tolist()
    assert finished.confusion.trace() / expected.sum() == pytest.approx(
        finished.summary["test_accuracy"]
    )


def test_programs_of_ones_own_are_counted_where_they_predict(tmp_path):
    plain = trained(tmp_path, model=mine.model, run="plain", dtype="f64")
    finished = trained(tmp_path, model=mine.Program, run="own", dtype="f64")
    np.testing.assert_array_equal(finished.confusion, plain.confusion)
    silent = trained(tmp_path, model=mine.Silent, run="silent")
    assert silent.confusion is None
    assert "classes" not in silent.summary


def test_a_run_ends_with_a_line_for_each_class_by_its_name(tmp_path, capsys):
    x, y = mine.points()
    finished = trained(
        tmp_path,
        data=(x, np.array(["red", "green\x1b[2J", "a very long name of a class indeed"])[y]),
    )
    lines = capsys.readouterr().out.splitlines()
    at = next(i for i, line in enumerate(lines) if line.startswith("  class "))
    assert lines[at].split() == [
        "class",
        "precision",
        "recall",
        "f1",
        "support",
        "most",
        "confused",
        "with",
    ]
    assert [line[2:26].strip() for line in lines[at + 1 : at + 4]] == [
        "a very long name of a...",
        "green\\x1b[2J",
        "red",
    ]
    first = finished.summary["classes"][0]
    assert f"{first['precision']:.4f}" in lines[at + 1]
    assert (
        json.loads((tmp_path / "run" / "summary.json").read_text())["confusion"]
        == finished.confusion.tolist()
    )


def test_a_finished_run_whose_summary_is_gone_is_evaluated_again(tmp_path):
    first = trained(tmp_path)
    (tmp_path / "run" / "summary.json").unlink()
    again = trained(tmp_path, 3, resume="auto")
    np.testing.assert_array_equal(again.confusion, first.confusion)
    assert again.summary["classes"] == first.summary["classes"]


def test_counts_of_lost_ranks_are_computed_again(tmp_path, monkeypatch):
    first = trained(tmp_path, run="first")
    finish = loop.finish

    def after_others_failed(run):
        run.last_evaluation.counts[:] = 0  # what others had is not here
        run.last_evaluation = None
        return finish(run)

    monkeypatch.setattr(loop, "finish", after_others_failed)
    np.testing.assert_array_equal(trained(tmp_path).confusion, first.confusion)


def test_texts_have_no_metrics_of_bytes(tmp_path):
    (tmp_path / "t.txt").write_bytes(b"what follows a byte is no class " * 40)
    options = {"layers": 1, "width": 8, "heads": 2, "context": 8, "steps": 2, "mesh": "tp=2"}
    finished = trained(tmp_path, model=None, data=f"text:{tmp_path / 't.txt'}", **options)
    assert not {"classes", "confusion", "test_mae"} & finished.summary.keys()


@pytest.mark.parametrize(
    "ranks, options", [(1, {}), (3, {}), (2, {"mesh": "pp=2"}), (2, {"zero": 2, "steps": 11})]
)
def test_errors_are_in_the_targets_unit_as_sklearn_has_them(tmp_path, ranks, options):
    sklearn = pytest.importorskip("sklearn.metrics")
    x, y = quantities()
    finished = trained(tmp_path, ranks, "mlp", (x, y), hidden=[8], dtype="f64", **options)
    _, test = hpcai.data.dataset.hold_out(len(x))
    predicted = finished.predict(x[test])
    last = finished.history[-1]
    assert last["test_mae"] == pytest.approx(
        sklearn.mean_absolute_error(y[test], predicted), rel=1e-6
    )
    assert last["test_rmse"] == pytest.approx(
        sklearn.root_mean_squared_error(y[test], predicted), rel=1e-6
    )
    assert last["test_r2"] == pytest.approx(sklearn.r2_score(y[test], predicted), rel=1e-6)
    assert {key: finished.summary[key] for key in ("test_mae", "test_rmse", "test_r2")} == {
        key: last[key] for key in ("test_mae", "test_rmse", "test_r2")
    }
    assert last["test_accuracy"] is None


class Several:
    """Three quantities of a point, far from 0 compared with how they vary."""

    def __init__(self, x):
        self.x = x
        self.y = 1e6 + x[:, :3] * [1.0, 2.0, 30.0]

    def __len__(self):
        return len(self.x)

    def take(self, index):
        return self.x[index], self.y[index]


@pytest.mark.parametrize("ranks", [1, 3])
def test_several_outputs_come_to_the_means_of_each(tmp_path, ranks):
    sklearn = pytest.importorskip("sklearn.metrics")
    x, _ = mine.points()

    def model(data):
        return nn.sequential(
            "m", nn.flatten(data.shape), nn.linear("l", 5, 3), loss=nn.mean_squared_error()
        )

    finished = trained(
        tmp_path,
        ranks,
        model,
        (Several(x[:200]), Several(x[200:])),
        dtype="f64",
        optimizer="sgd",
        lr=0.2,
        steps=200,
    )
    target = Several(x[200:]).y
    predicted = finished.scores(x[200:])
    last = finished.history[-1]
    assert last["test_mae"] == pytest.approx(
        sklearn.mean_absolute_error(target, predicted), rel=1e-9
    )
    assert last["test_rmse"] == pytest.approx(
        sklearn.root_mean_squared_error(target, predicted), rel=1e-9
    )
    assert last["test_r2"] == pytest.approx(sklearn.r2_score(target, predicted), rel=1e-9)
    each = sklearn.r2_score(target, predicted, multioutput="raw_values")
    assert [entry["test_r2"] for entry in finished.summary["outputs"]] == pytest.approx(
        each, rel=1e-9
    )


def of(y, target, unit=1.0, parts=1):
    model = nn.softmax((1,), 1, nn.mean_squared_error())
    moments = []
    for i in range(parts):
        accumulator = metrics.MetricAccumulator(model, 0)
        accumulator.add(y[i::parts], target[i::parts])
        moments.append(accumulator.moments)
    return metrics.regression_metrics([None, *moments, None], unit)[0]


def test_r2_of_equal_targets_and_of_one_sample():
    ones = np.ones((4, 1))
    assert of(ones, ones)["test_r2"] == 1.0
    assert of(ones + 1, ones)["test_r2"] == 0.0
    assert of(ones[:1], ones[:1])["test_r2"] is None
    assert of(ones[:0], ones[:0]) == {}


def test_targets_of_one_dim_are_those_of_one_output():
    y = np.array([[1.0], [2.0], [4.0]])
    target = np.array([1, 2, 3])
    assert of(y, target) == of(y.reshape(-1), target) == of(y, target.reshape(-1, 1) * 1.0)
    assert of(y, np.ones((3, 2))) == {}


def test_r2_of_targets_far_from_zero_keeps_its_digits():
    rng = np.random.default_rng(0)
    target = rng.normal(size=(1000, 1))
    y = target + 0.1 * rng.normal(size=target.shape)
    near = of(y, target, parts=7)
    far = of(y + 2.0**30, target + 2.0**30, parts=7)
    assert far["test_r2"] == pytest.approx(near["test_r2"], rel=1e-6)
    assert near == pytest.approx(of(y, target), rel=1e-12)
    assert of(y, target, unit=50.0)["test_mae"] == pytest.approx(50 * near["test_mae"])


def test_an_epochs_line_has_errors_by_the_targets_name(tmp_path, capsys):
    x, y = quantities()
    rows = [
        f"{','.join(map(str, row))},{value}"
        for row, value in zip(x.tolist(), y.tolist(), strict=True)
    ]
    (tmp_path / "d.csv").write_text("\n".join(["a,b,c,d,e,price", *rows]))
    finished = trained(tmp_path, data=f"csv:{tmp_path / 'd.csv'}", label_column="price")
    out, err = capsys.readouterr()
    last = finished.history[-1]
    assert f"test price: MAE {metrics.format_amount(last['test_mae'])}, RMSE" in err
    assert "(in the unit of price)" in out


def test_metrics_that_are_not_finite_are_formatted():
    text = metrics.format_regression(
        {"test_mae": math.inf, "test_rmse": math.nan, "test_r2": math.nan}, ""
    )
    assert text == "test: MAE not finite, RMSE not finite, R2 not finite"
    assert metrics.format_regression({"test_loss": 1.0}, "price") == ""


def test_metrics_survive_a_checkpoint(tmp_path):
    whole = trained(tmp_path, data=quantities, run="whole", steps=24, dtype="f64")
    trained(tmp_path, data=quantities, steps=10, dtype="f64")
    then = trained(tmp_path, 3, data=quantities, steps=24, resume="auto", dtype="f64")
    keys = ("test_mae", "test_rmse", "test_r2")
    for record, other in zip(then.history, whole.history, strict=True):
        assert [record[key] for key in keys] == pytest.approx(
            [other[key] for key in keys], rel=1e-9
        )


@pytest.mark.parametrize("data", [mine.points, quantities])
def test_the_plot_has_a_panel_for_the_test_metric_with_units(tmp_path, monkeypatch, data):
    figures = pytest.importorskip("matplotlib.figure")

    drawn = []
    monkeypatch.setattr(figures.Figure, "savefig", lambda figure, *_, **__: drawn.append(figure))
    trained(tmp_path, data=data, plot=True)
    top, below = drawn[0].axes
    assert [line.get_label() for line in top.lines] == ["step", "mean of epoch", "test"]
    assert below.get_xlabel() == "step"
    if data is quantities:
        assert top.get_ylabel() == "loss (squared deviations of the target)"
        assert below.get_ylabel() == "test error (unit of the target)"
        assert [line.get_label() for line in below.lines] == ["mean absolute", "root mean square"]
    else:
        assert top.get_ylabel() == "loss (nats a sample)"
        assert below.get_ylabel() == "test accuracy (fraction)"


def test_a_loss_of_ones_own_has_no_unit():
    dataset = Dataset("made", *[np.zeros((0, 1))] * 4, (1,), 0)
    assert curve.loss_unit("mine", dataset) == curve.loss_unit("mean_squared_error", dataset) == ""
