"""The times that a run reports, by a simulated clock."""

from types import SimpleNamespace

import pytest

import hpcai
from hpcai.comm import threads
from hpcai.run import progress_line, step_log
from hpcai.run.saving import Saver
from tests.support.run.run import count, lines


@pytest.fixture
def clock(monkeypatch):
    clock = SimpleNamespace(now=1000.0)
    for module in (step_log, progress_line):
        monkeypatch.setattr(module, "perf_counter", lambda: clock.now)
    return clock


def test_times_leave_out_checkpoints_and_pauses(tmp_path, monkeypatch, capsys, clock):
    save = Saver.save

    def slow_save(*arguments):
        clock.now += 100
        save(*arguments)

    monkeypatch.setattr(Saver, "save", slow_save)
    with hpcai.Run(tmp_path, threads.alone(), checkpoint_steps=3) as run:
        for total in (1, 4):
            for step in run.steps(total):
                clock.now += [10, 5, 9, 16][step]
            if not run.is_catching_up:
                clock.now += 50
    step_ms = [line["step_ms"] for line in lines(tmp_path / "metrics.jsonl")]
    assert step_ms == pytest.approx([10_000, 5000, 9000, 16_000])
    summary = step_log.read_summary(tmp_path / "summary.json")
    assert (summary["step_ms"], summary["wall_s"]) == (10_000, 40 + 3 * 100 + 2 * 50)
    assert capsys.readouterr().err.splitlines() == [
        "step 1/1, ? left, 0.1 steps/s",
        "step 2/4, 05:10 left, 0.13 steps/s",
        "step 4/4, 00:00 left, 0.1 steps/s",
    ]


def test_the_line_is_erased_for_other_output_and_at_the_end(monkeypatch, capsys, clock):
    monkeypatch.setattr(progress_line, "terminal", lambda: 2)
    monkeypatch.setattr(progress_line, "columns", lambda terminal: 17)
    with hpcai.Run(None, threads.alone()) as run:
        for step in run.steps(3):
            clock.now += 0.125
            if step == 1:
                run.print("a", 1)
            if step == 2:
                run._job.events.warn("b")
    out, err = capsys.readouterr()
    frames = err.replace("\x1b[K", "").split("\r")[1:]
    assert frames == [
        " 33%|.| step 1/3",
        "",
        " 67%|.| step 2/3",
        "hpcai: warning: b\n",
        "100%|#| step 3/3",
        "",
    ]
    assert out == "a 1\n"


def test_a_start_without_steps_adds_its_values_to_the_summary(tmp_path, clock):
    for name in ("first", "second"):
        with hpcai.Run(tmp_path, threads.alone()) as run:
            for _ in run.steps(1):
                clock.now += 2
            run.log(**{name: 1})
    summary = step_log.read_summary(tmp_path / "summary.json")
    assert (summary["step_ms"], summary["metrics"]) == (2000, {"first": 1, "second": 1})


@pytest.mark.parametrize("text", ["[]", "{", '{"steps": 2}', '{"steps": 1, "metrics": {}}'])
def test_a_summary_that_does_not_fit_is_replaced(tmp_path, text):
    count(tmp_path, 1, 2)
    (tmp_path / "summary.json").write_text(text)
    count(tmp_path, 1, 2)
    summary = step_log.read_summary(tmp_path / "summary.json")
    assert (summary["steps"], summary["step_ms"]) == (2, 0)
