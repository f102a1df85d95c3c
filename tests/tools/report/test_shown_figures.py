"""All that reports show is what the records say: figures, units, order, places in charts.

Expected values are counted by hand.
"""

import math
import re

import numpy as np
import pytest

from hpcai.tools.report import chart, figures, page, reading
from hpcai.tools.report.cli import main
from tests.support.report.shown_figures import TRAINING, epoch, of_text, record, step
from tests.tools.report.charts import path_of, ticks

HOUR = 3600


def energy(at, done, processors, memory):
    return {
        "kind": "ranks",
        "at": at,
        "step": done,
        "energy": {"joules": {"processors": processors, "memory": memory}},
    }


@pytest.fixture
def twice(tmp_path):
    """A run of two starts, an hour apart: 20 s on four ranks, and 40 s on two.

    Each start counts its energy from 0.
    """
    begin = {"kind": "begin", "machine": "a machine", "mpi": "an MPI"}
    steps = [
        step(1, 2.0, 9.0, 1.0),
        *(step(i, 2 / i, 1.0, 0.5) for i in range(2, 7)),
        step(7, 0.3, 2.0, 0.5),
        step(8, 0.25, 3.0),
    ]
    return record(
        tmp_path / "twice",
        steps,
        [
            begin
            | {
                "at": 1000.0,
                "step": 0,
                "ranks": 4,
                "options": TRAINING | {"lr": 0.1, "carbon_intensity": 100.0},
            },
            epoch(1, 1008.0, 4, 0.9, 0.5),
            {"kind": "checkpoint", "at": 1009.0, "step": 5, "saved": 4},
            energy(1010.0, 4, 100.0, 20.0),
            energy(1020.0, 5, 200.0, 40.0),
            begin
            | {
                "at": 1000.0 + HOUR,
                "step": 4,
                "ranks": 2,
                "options": TRAINING | {"lr": 0.1, "carbon_intensity": 500.0},
            },
            epoch(1, 1005.0 + HOUR, 4, 0.8, 0.625),
            {
                "kind": "recovery",
                "at": 1006.0 + HOUR,
                "step": 6,
                "lost": [1],
                "of": 3,
                "ranks": 2,
                "seconds": 0.25,
            },
            epoch(2, 1030.0 + HOUR, 8, 0.7, 0.75),
            {"kind": "checkpoint", "at": 1031.0 + HOUR, "step": 8, "saved": 8},
            energy(1032.0 + HOUR, 8, 3000.0, 300.0),
            {"kind": "end", "at": 1040.0 + HOUR, "step": 8},
        ],
    )


SHOWN = {
    "test accuracy": "75.00 %",
    "test loss": "0.7",
    "last loss": "0.25",
    "steps done": "8",
    "samples/s": "70",  # 700 samples in 10 s: the first step, which loads kernels, does not count
    "time": "1 min 0 s",  # 20 s + 40 s, without the hour between
}


def test_a_run_of_two_starts_in_a_terminal(twice, capsys):
    assert main([twice, "--text"]) == 0
    rows = of_text(capsys.readouterr().out)
    for entry in SHOWN.items():
        assert entry in rows
    assert ("ranks", "2") in rows
    assert ("state", "ended") in rows
    # 19 s of steps, 4 s of which are communication; the rest of 60 s is between steps
    assert ("time went to", "computing 25%, communication 7%, between steps 68%") in rows
    assert [row for row in rows if row[0] in ("recoveries", "checkpoints")] == [
        ("recoveries", "1"),
        ("checkpoints", "2"),
    ]
    # 200 + 3000 J and 40 + 300 J, of 8 steps with 100 samples each; 500 g for 3.6 MJ
    assert (
        "energy",
        "3,540 J (processors 3,200 J, memory 340 J); 442 J a step, 4.42 J a sample; 0.492 g of "
        "carbon dioxide",
    ) in rows
    assert rows[[name for name, _ in rows].index("speed")][1].endswith("11.11 to 33.33")


def test_a_page_shows_the_same(twice, tmp_path, capsys):
    assert main([twice, "--output", str(tmp_path / "page.html")]) == 0
    assert capsys.readouterr().out == f"written: {tmp_path / 'page.html'}\n"
    page = (tmp_path / "page.html").read_text()
    assert {
        name: value
        for value, name in re.findall(r"<div><b>(.*?)</b><span>(.*?)</span></div>", page)
    } == SHOWN
    facts = dict(re.findall(r"<tr><th>(.*?)</th><td>(.*?)</td></tr>", page))
    assert (facts["ranks"], facts["machine of rank 0"], facts["MPI"]) == (
        "2",
        "a machine",
        "an MPI",
    )
    assert facts["energy"].startswith("3,540 J (processors 3,200 J, memory 340 J); 442 J a step")
    for phrase in (
        "computing: 15 s (25%)",
        "communication, with waiting: 4 s (7%)",
        "checkpoints: 41 s (68%)",
    ):
        assert phrase in page
    marks = re.findall(r'cx="([\d.]+)" cy="[\d.]+" r="4"><title>(.*?)</title>', page)
    assert [words for _, words in marks] == [
        "after 0 s, step 0: the run begins",
        "after 1 h 0 min, step 4: the run goes on",
        "after 8 s, step 4: epoch 1 ends",
        "after 1 h 0 min, step 4: epoch 1 ends",
        "after 1 h 0 min, step 8: epoch 2 ends",
        "after 9 s, step 5: the checkpoint of step 4 is complete",
        "after 1 h 0 min, step 8: the checkpoint of step 8 is complete",
        "after 1 h 0 min, step 6: 1 of 3 ranks failed; 2 went on 0.25 s later",
    ]
    places = np.array([float(x) for x, _ in marks])
    at = np.array([0, HOUR, 8, HOUR + 5, HOUR + 30, 9, HOUR + 31, HOUR + 6])
    line = np.polyfit(at, places, 1)
    assert line[0] > 0
    assert np.allclose(np.polyval(line, at), places, atol=0.1)


def test_energy_that_one_start_did_not_measure_is_not_measured(tmp_path, capsys):
    begin = {"kind": "begin", "step": 0, "ranks": 1, "options": TRAINING}
    unknown = {"kind": "ranks", "at": 2.0, "step": 1, "energy": {"not_measured": "no counters"}}
    run = record(
        tmp_path / "a",
        [step(1, 1.0, 1.0)],
        [begin | {"at": 1.0}, unknown, begin | {"at": 3.0}, energy(4.0, 1, 5.0, 5.0)],
    )
    assert main([run, "--text"]) == 0
    assert ("energy", "not measured: no counters") in of_text(capsys.readouterr().out)


def several(folder, figure):
    """Runs whose names are in another order than their figures; one has no epoch yet, one is an
    earlier run set aside.
    """
    for name, value in (("a", 0.2), ("b", 0.9), ("c", None), ("d", 0.5), ("previous-1", 0.99)):
        epochs = [epoch(1, 2.0, 1, value, None) | {figure: value}] if value else []
        options = TRAINING | {
            "lr": 1.0 if value is None else value,
            "hidden": [8, 4],
            "run_dir": name,
        }
        begin = {"kind": "begin", "at": 1.0, "step": 0, "ranks": 1, "options": options}
        record(folder / name, [step(1, 1.0, 1.0)], [begin, *epochs])
    return str(folder)


@pytest.mark.parametrize(("figure", "order"), [("test_accuracy", "bdac"), ("test_loss", "adbc")])
def test_the_best_run_comes_first_and_one_without_figures_last(
    tmp_path, capsys, monkeypatch, figure, order
):
    folder = several(tmp_path / "sweep", figure)
    assert main([folder, "--text"]) == 0
    head, *rows, by = capsys.readouterr().out.splitlines()
    assert by == f"sorted by {figure.replace('_', ' ')}"
    assert re.split(r"\s{2,}", head)[-1] == "lr"
    assert [row.split()[0][-1] for row in rows] == [*order]
    assert [row.split()[-1] for row in rows] == [
        {"a": "0.2", "b": "0.9", "c": "1.0", "d": "0.5"}[name] for name in order
    ]
    monkeypatch.chdir(tmp_path)
    assert main([f"{folder}/{name}" for name in "abcd"]) == 0
    page = (tmp_path / "report.html").read_text()
    assert f"The best {figure.replace('_', ' ')} comes first" in page
    assert [name[-1] for name in re.findall(r"<tr><td>(.*?)</td>", page)] == [*order]


def test_metrics_that_lie_elsewhere_are_read(tmp_path):
    begin = {
        "kind": "begin",
        "at": 1.0,
        "step": 0,
        "ranks": 1,
        "options": {"metrics_file": str(tmp_path / "far.jsonl")},
    }
    folder = tmp_path / "run"
    record(folder, [step(1, 1.0, 1.0)], [begin])
    (folder / "metrics.jsonl").rename(tmp_path / "far.jsonl")
    assert reading.read(folder).steps["loss"].bins.mean.tolist() == [1.0]


def test_options_are_listed_if_they_are_not_the_default(tmp_path):
    options = {
        "lr": 0.5,
        "hidden": [512, 256],
        "channels": [8],
        "seed": 0,
        "batch": 64,
        "run_dir": "x",
        "plot": True,
    }
    run = reading.RunRecord("a", {}, [{"kind": "begin", "options": TRAINING | options}], {})
    assert figures.changed(run) == {"lr": 0.5, "channels": (8,), "batch": 64}
    other = reading.RunRecord(
        "b",
        {},
        [{"kind": "begin", "options": TRAINING | options | {"seed": 1, "run_dir": "y"}}],
        {},
    )
    assert figures.differing([run, other]) == ["seed"]


def values_in(picture, curve):
    """The points of a curve, read off the picture's axes as a person does."""
    axes = {}
    for axis in "xy":
        labels = ticks(picture, axis)
        named = [float(label.replace("k", "e3")) for label in labels.values()]
        # A label's baseline lies 4 points below its grid line.
        axes[axis] = np.array([*labels]) - (4.2 if axis == "y" else 0), np.array(named)
        # larger ones to the right, and above
        assert (np.diff(axes[axis][0]) * (1 if axis == "x" else -1) > 0).all()
    points = re.findall(r"[\d.]+", path_of(picture, curve))
    leaves = []
    for (places, values), some in zip(axes.values(), (points[::2], points[1::2]), strict=True):
        steps = np.diff(values)
        scale, back = (np.asarray, np.asarray) if np.allclose(steps, steps[0]) else (np.log, np.exp)
        leaves.append(back(np.polyval(np.polyfit(places, scale(values), 1), np.array(some, float))))
    return leaves


@pytest.mark.parametrize(
    "y", [(3.0, 2.5, 2.75, 2.0), (2000.0, 35.0, 1.5, 7.0)], ids=["linear", "logarithmic"]
)
def test_curves_lie_where_the_axes_say(y):
    x = np.array([10.0, 20.0, 30.0, 40.0])
    other = np.array(y)[::-1]
    picture = chart.chart(
        "Loss", [chart.Series("one", x, np.array(y)), chart.Series("two", x, other)]
    )
    assert re.findall(r'<i class="(c\d)"></i>(\w+)', picture) == [("c0", "one"), ("c1", "two")]
    for curve, expected in enumerate((np.array(y), other)):
        at, points = values_in(picture, curve)
        assert np.allclose(at, x, atol=0.2)
        assert np.allclose(points, expected, rtol=0.01)


def test_of_many_steps_parts_have_their_mean_and_range():
    x = np.arange(1000.0)
    y = np.where(np.arange(1000) % 10 == 3, 11.0, 1.0)
    y[:10] = math.nan
    at, mean, low, high = chart.downsample(x, y, 100)
    assert at.tolist() == x[::10].tolist()
    assert (mean[1:].tolist(), low[1:].tolist(), high[1:].tolist()) == (
        [2.0] * 99,
        [1.0] * 99,
        [11.0] * 99,
    )
    assert np.isnan([mean[0], low[0], high[0]]).all()


def test_a_repeated_epoch_has_its_later_figures_and_0_is_a_value():
    run = reading.RunRecord(
        "a",
        {},
        [epoch(1, 1, 10, 0.5, 0.25), epoch(2, 2, 20, 0.4, 0.5), epoch(2, 9, 20, 0.3, 0.0)],
        {},
    )
    assert [entry["test_loss"] for entry in run.epochs] == [0.5, 0.3]
    assert page._of_events("a", run.epochs, "test_accuracy").y.tolist() == [0.25, 0.0]
    assert math.isnan(page._of_events("a", run.epochs, "absent").y[0])


def test_each_chart_shows_the_figure_of_its_title(tmp_path, monkeypatch):
    def run(name, scale):
        ranks = {
            "kind": "ranks",
            "at": 1.0,
            "step": 1,
            "waiting_share": 0.125 * scale,
            "residual": 7.0 * scale,
        }
        events = [ranks, epoch(1, 2.0, 2, 3.0 * scale, 0.25 * scale)]
        steps = [step(1, 5.0 * scale, 1 / scale), step(2, 4.0 * scale, 2 / scale)]
        record(tmp_path / name, steps, events)
        return reading.read(tmp_path / name)._replace(name=name)

    def charts(*runs):
        shown = {}

        def note(title, curves, *unit, **options):
            shown[title] = {
                curve.name: dict(zip(curve.x, curve.y, strict=True)) for curve in curves
            }
            return ""

        monkeypatch.setattr(page, "chart", note)
        page.page(runs)
        return shown

    a = run("a", 1)
    b = run("b", 2)
    assert charts(a, b) == {
        "Loss": {"a": {1: 5, 2: 4}, "b": {1: 10, 2: 8}},
        "Test accuracy": {"a": {2: 0.25}, "b": {2: 0.5}},
        "Test loss": {"a": {2: 3}, "b": {2: 6}},
        "Samples a second": {"a": {1: 100, 2: 50}, "b": {1: 200, 2: 100}},
        "Waiting for the latest rank": {"a": {1: 0.125}, "b": {1: 0.25}},
        "Residual of compression": {"a": {1: 7}, "b": {1: 14}},
    }
    assert charts(a) == {
        "Loss": {"training": {1: 5, 2: 4}, "test": {2: 3}},
        "Test accuracy": {"test": {2: 0.25}},
        "Samples a second": {"speed": {1: 100, 2: 50}},
        "Waiting for the latest rank": {"a": {1: 0.125}},
        "Residual of compression": {"a": {1: 7}},
    }


@pytest.mark.parametrize(("values", "top"), [([1.0, 1.0], "1"), ([0.5, 3.0], "3")])
def test_an_axis_ends_at_its_ceiling_unless_values_exceed_it(values, top):
    series = chart.Series("test", np.array([1.0, 2.0]), np.array(values))
    svg = chart.chart("Test accuracy", [series], ceiling=1.0)
    assert [*ticks(svg, "y").values()][-1] == top


def test_the_accuracy_axis_of_a_perfect_run_ends_at_1():
    epoch = {"kind": "epoch", "at": 1.0, "step": 5, "epoch": 1, "test_accuracy": 1.0}
    run = reading.RunRecord("perfect", {}, [epoch], {})
    (svg,) = [figure for figure in page._curves([run]) if "Test accuracy" in figure]
    assert [*ticks(svg, "y").values()][-1] == "1"
