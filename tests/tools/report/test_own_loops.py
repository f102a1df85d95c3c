"""Reports of loops that log any names: alone, beside training, while they go on, and when they are
long.
"""

import json
import math
import re
import tracemalloc

import numpy as np
import pytest

import hpcai
from hpcai.comm import threads
from hpcai.common import strict_json
from hpcai.errors import DataError
from hpcai.tools.report import curve, figures, page, reading
from hpcai.tools.report.cli import main
from tests.support.report.report import HOSTILE, Page
from tests.support.report.shown_figures import TRAINING, epoch, of_text, record, step
from tests.tools.report.charts import ticks

pytestmark = pytest.mark.filterwarnings("error::RuntimeWarning")

BEGIN = {"kind": "begin", "at": 100.0, "step": 0, "ranks": 2, "options": {}}
END = {"kind": "end", "at": 110.0, "step": 4}


def own(folder, logged, events=(BEGIN,), summary=None):
    """Write a run whose steps take half a second and log these values."""
    record(folder, [], events, summary)
    lines = (
        strict_json.dumps({"step": number, **values, "step_ms": 500.0})
        for number, values in enumerate(logged, 1)
    )
    (folder / "metrics.jsonl").write_text("".join(f"{line}\n" for line in lines))
    return folder


def text_of(capsys, *folders):
    capsys.readouterr()
    assert main([*map(str, folders), "--text"]) == 0
    return capsys.readouterr().out


def page_of(*folders):
    html = page.page([reading.read(folder) for folder in folders])
    parsed = Page(html)
    assert (parsed.wrong, parsed.open) == ([], [])
    return html


def titles(html):
    return re.findall("<figcaption>(.*?)<small>", html)


def test_a_resumed_loop_has_each_step_once_and_all_its_names(tmp_path, capsys):
    for total in (4, 6, 9):
        with hpcai.Run(tmp_path, threads.alone(), resume="auto", quiet=True) as run:
            run.track(count=np.zeros(1))
            for number in run.steps(total):
                run.log(lr=number)
                if number in (1, 3):
                    run.log(**{"eval/recall@5": number / 4})
            run.log(score=total)
    read = reading.read(tmp_path)
    assert read.logged == {"lr": 8, "eval/recall@5": 0.75, "score": 9}
    assert read.steps["lr"].bins.step.tolist() == list(range(1, 10))
    assert read.steps["eval/recall@5"].bins.step.tolist() == [2, 4]
    html = page_of(tmp_path)
    assert titles(html) == ["lr", "eval/recall@5", "Time of a step"]
    assert "starts, 3" in html
    rows = dict(of_text(text_of(capsys, tmp_path)))
    assert (rows["steps done"], rows["state"], rows["score"]) == ("9", "ended", "last 9")


def test_nothing_is_shown_that_the_loop_did_not_tell(tmp_path, capsys):
    folder = own(tmp_path / "a", [{"reward": 1.0}, {}, {"reward": 3.0}, {}], [BEGIN, END])
    assert of_text(text_of(capsys, folder)) == [
        ("steps done", "4"),
        ("ranks", "2"),
        ("steps/s", "2"),
        ("time", "10 s"),
        ("state", "ended"),
        ("reward", "▁█  1 to 3; last 3"),
        ("time went to", "steps 20%, between steps 80%"),
        ("energy", "not measured: only hpcai.train measures it"),
    ]
    assert not re.search("Options|communication|[Ss]amples|[Ll]oss", page_of(folder))


def test_the_summary_of_an_earlier_start_is_not_the_result_of_a_run_that_goes_on(tmp_path):
    summary = {"metrics": {"loss": 5.0, "test_loss": 6.0}}
    folder = own(
        tmp_path / "a",
        [{"loss": 5.0}, {"loss": 4.0}],
        [BEGIN, END, BEGIN | {"at": 200.0, "step": 1}],
        summary,
    )
    result = figures.result(reading.read(folder))
    assert (result["state"], result["loss"], result["test_loss"]) == ("not ended", 4.0, None)


def test_an_event_that_a_killed_start_left_incomplete_is_skipped(tmp_path):
    folder = own(tmp_path / "a", [{}])
    with (folder / "events.jsonl").open("a") as file:
        file.write(f'{{"kind": "checkp\n{json.dumps(BEGIN)}\n')
    assert len(reading.read(folder).events) == 2
    with (folder / "events.jsonl").open("a") as file:
        file.write(f'{{"kind": "checkp\n{json.dumps(END)}\n')
    with pytest.raises(DataError, match="line 4 of"):
        reading.read(folder)


@pytest.mark.parametrize(
    "values, last",
    [
        ([1.0, 1e150, 1.7e308, math.inf], "inf"),
        ([-1.7e308, 1.7e308] * 300 + [-math.inf], "-inf"),
        ([math.nan, math.nan], "nan"),
        ([0.1, 0.1 + 2e-17, 0.1], "0.1"),
        ([5e-324, 0.0], "0"),
        ([1.0, 5e-324, 1.0], "1"),
    ],
)
def test_any_numbers_have_a_report_with_few_ticks_inside_its_charts(tmp_path, capsys, values, last):
    folder = own(tmp_path / "a", [{"loss": value} for value in values])
    rows = dict(of_text(text_of(capsys, folder)))
    assert rows["last loss"] == last
    assert ("not finite in" in rows["loss"]) == (not np.isfinite(values).all())
    assert len(rows["loss"]) < 120
    heights = ticks(page_of(folder), "y")
    assert 0 < len(heights) < 25
    assert all(0 <= height <= 230 for height in heights)


@pytest.mark.smoke
def test_names_stay_text(tmp_path, capsys):
    name = f"{HOSTILE}$\\frac{{$\x1b[2J\n"
    folders = [
        own(tmp_path / run, [{name: 1.0}, {name: 2.0}], [BEGIN | {"options": {name: run}}])
        for run in "ab"
    ]
    for shown in (folders[:1], folders):
        assert "&lt;script&gt;" in page_of(*shown)
        assert "\x1b" not in text_of(capsys, *shown)


def test_loops_are_compared_with_training_by_the_names_that_they_share(tmp_path, capsys):
    begin = BEGIN | {"options": TRAINING | {"lr": 0.1}}
    record(
        tmp_path / "trained",
        [step(1, 1.0, 1.0) | {"grad_norm": 2.0}],
        [begin, epoch(1, 101.0, 1, 0.5, None)],
    )
    own(tmp_path / "better", [{"test_loss": 0.25, "reward": 7.0}, {}])
    own(tmp_path / "diverged", [{"test_loss": math.nan}])
    head, *rows, by = [re.split(r"\s{2,}", line) for line in text_of(capsys, tmp_path).splitlines()]
    assert head[:3] == ["run", "last reward", "test loss"]
    assert [[row[0].rpartition("/")[2], *row[1:3]] for row in rows] == [
        ["better", "7", "0.25"],
        ["trained", "-", "0.5"],
        ["diverged", "-", "nan"],
    ]
    assert by == ["sorted by test loss"]
    html = page_of(*sorted(tmp_path.iterdir()))
    assert titles(html) == ["Loss", "Test loss", "reward", "Samples a second", "Time of a step"]
    colours = set(re.findall(r'<i class="(c\d)"></i>[^<]*/(\w+)</span>', html))
    assert colours == {("c0", "better"), ("c1", "trained"), ("c2", "diverged")}


def test_loops_without_a_loss_keep_their_order_and_show_their_own_options(tmp_path, capsys):
    for name, seed in (("b", 0), ("a", 1)):
        own(
            tmp_path / name, [{"reward": 1.0}], [BEGIN | {"options": {"seed": seed, "env": "pole"}}]
        )
    rows = [
        re.split(r"\s{2,}", line)
        for line in text_of(capsys, tmp_path / "b", tmp_path / "a").splitlines()
    ]
    assert [[*row[:2], row[-1]] for row in rows] == [
        ["run", "last reward", "seed"],
        [str(tmp_path / "b"), "1", "0"],
        [str(tmp_path / "a"), "1", "1"],
    ]
    assert figures.changed(reading.read(tmp_path / "b")) == {"seed": 0, "env": "pole"}


def test_a_speed_that_is_logged_now_and_then_is_the_mean_of_those_steps(tmp_path):
    folder = own(tmp_path / "a", [{}, {"samples_per_s": 100.0}, {}, {"samples_per_s": 300.0}])
    assert figures.result(reading.read(folder))["samples_per_s"] == 200


def test_a_name_for_each_step_is_refused(tmp_path, capsys):
    assert (
        main([str(own(tmp_path / "a", [{f"loss{i}": 1.0} for i in range(reading.MAX_NAMES)]))]) != 0
    )
    assert "expected at most 1,000 names" in capsys.readouterr().err


def test_memory_does_not_grow_with_the_steps_and_peaks_stay(tmp_path, monkeypatch):
    monkeypatch.setattr(curve, "MAX_BINS", 500)
    monkeypatch.setattr(reading, "CHUNK_BYTES", 5000)
    peaks = []
    for steps in (3000, 30_000):
        losses = np.random.default_rng(0).random(steps)
        losses[[1234, 2345]] = 50.0, math.nan
        folder = own(tmp_path / str(steps), [{"loss": loss} for loss in losses.tolist()])
        tracemalloc.start()
        read = reading.read(folder).steps["loss"]
        peaks.append(tracemalloc.get_traced_memory()[1])
        tracemalloc.stop()
        assert (read.count, read.finite, read.last) == (steps, steps - 1, losses[-1])
        assert read.extremes() == (np.nanmin(losses), 50.0)
        starts = read.bins.step.astype(int) - 1
        assert read.bins.total == pytest.approx(np.add.reduceat(np.nan_to_num(losses), starts))
        assert ">10</text>" in page_of(folder), "the axis reaches the peak, which no mean does"
    assert peaks[1] < 1.5 * peaks[0]


def test_a_damaged_line_has_its_number_in_any_chunk(tmp_path, monkeypatch):
    monkeypatch.setattr(reading, "CHUNK_BYTES", 100)
    folder = own(tmp_path / "a", [{}] * 20)
    with (folder / "metrics.jsonl").open("a") as file:
        file.write('{"step": 21}, {"step": 22}\n')
    with pytest.raises(DataError, match="line 21 of"):
        reading.read(folder)


def test_metrics_that_a_loop_writes_elsewhere_are_read(tmp_path):
    with hpcai.Run(
        tmp_path / "run", threads.alone(), metrics_file=tmp_path / "far.jsonl", quiet=True
    ) as run:
        run.track(count=np.zeros(1))
        for number in run.steps(2):
            run.log(reward=number)
    assert reading.read(tmp_path / "run").steps["reward"].count == 2
