"""Reports of real runs, of long ones, and of what is no run: one clear line."""

import json
import math
import os
import shutil
import sys

import numpy as np
import pytest

from hpcai.comm import threads
from hpcai.tools.report import figures, reading
from hpcai.tools.report.chart import downsample
from hpcai.tools.report.cli import main
from hpcai.train.loop import fit
from hpcai.train.options import parser
from tests.support.report.report import HOSTILE, Page


@pytest.fixture(scope="module")
def runs(tmp_path_factory):
    """A folder like that of a sweep: runs of 12 steps on two ranks each."""
    folder = tmp_path_factory.mktemp("sweep")
    for rate in ("0.1", "0.001"):
        flags = f"--optimizer sgd --hidden 16 --epochs 1 --lr {rate} --run-dir".split()
        chosen = parser.parse([*flags, str(folder / f"lr={rate}")])
        threads.run(2, lambda comm, chosen=chosen: fit(chosen, comm))
    return folder


def test_the_page_needs_nothing_else_and_runs_nothing_of_a_run(runs, tmp_path, capsys):
    shutil.copytree(runs / "lr=0.1", tmp_path / HOSTILE)
    assert main([str(tmp_path / HOSTILE)]) == 0
    text = (tmp_path / HOSTILE / "report.html").read_text()
    page = Page(text)
    assert (page.wrong, page.open) == ([], [])
    assert "&lt;script&gt;" in text
    assert "http" not in text.replace("https://", "")
    for heading in (
        "Loss",
        "Test accuracy",
        "Samples a second",
        "not measured",
        "checkpoints",
        "16",
    ):
        assert heading in text, heading


def test_only_the_page_needs_matplotlib(runs, capsys, monkeypatch):
    monkeypatch.setitem(sys.modules, "matplotlib", None)
    assert main([str(runs), "--text"]) == 0
    assert main([str(runs)]) == 2
    assert "pip install matplotlib, or pass --text" in capsys.readouterr().err


def test_a_folder_whose_name_is_no_text_has_a_report(runs, tmp_path, capsys):
    folder = tmp_path / os.fsdecode(b"run\xff")
    shutil.copytree(runs / "lr=0.1", folder)
    assert main([str(folder)]) == 0
    assert "run?</h1>" in (folder / "report.html").read_text()


def test_names_cannot_control_the_terminal(runs, tmp_path, capsys):
    for name in ("a\x1b[2J\nb", "c"):
        shutil.copytree(runs / "lr=0.1", tmp_path / name)
    for paths in ([tmp_path / "a\x1b[2J\nb"], [tmp_path]):
        assert main([*map(str, paths), "--text"]) == 0
        text = capsys.readouterr().out
        assert r"a\x1b[2J\nb" in text
        assert "\x1b" not in text


def test_a_sweep_is_a_table_with_the_best_run_first(runs, capsys):
    assert main([str(runs), "--text"]) == 0
    head, first, second, by = capsys.readouterr().out.splitlines()
    assert head.split()[:3] == ["run", "test", "accuracy"]
    assert head.split()[-1] == "lr"
    assert ["lr=0.1" in first, "lr=0.001" in second, by] == [True, True, "sorted by test accuracy"]
    assert main([str(runs)]) == 0
    text = (runs / "report.html").read_text()
    assert 0 < text.index("lr=0.1<") < text.index("lr=0.001<")


def test_figures_are_those_of_the_run(runs):
    folder = runs / "lr=0.1"
    run = reading.read(folder)
    summary = json.loads((folder / "summary.json").read_text())
    results = figures.result(run)
    assert results["test_loss"] == summary["test_loss"]
    assert results["samples_per_s"] == pytest.approx(summary["samples_per_s"])
    assert (results["steps"], results["ranks"], results["state"]) == (12, 2, "ended")
    assert sum(figures.budget(run)) == pytest.approx(summary["wall_s"], rel=0.2, abs=0.2)
    assert figures.changed(run).keys() == {"model", "optimizer", "hidden", "lr", "epochs"}


@pytest.mark.smoke
def test_a_run_that_goes_on_or_failed_has_a_report(runs, tmp_path, capsys):
    folder = tmp_path / "run"
    shutil.copytree(runs / "lr=0.1", folder)
    (folder / "summary.json").unlink()
    events = (folder / "events.jsonl").read_text().splitlines(keepends=True)
    (folder / "events.jsonl").write_text("".join(events[:-1]) + '{"kind": "epo')
    with (folder / "metrics.jsonl").open("a") as file:
        file.write('{"step": 13, "lo')
    assert reading.read(folder).state == "not ended"
    assert reading.read(folder).steps["step"].count == 12
    failure = {
        "kind": "failure",
        "at": 2e9,
        "step": 12,
        "error": "NonFiniteError",
        "message": "the loss became nan <b>",
    }
    (folder / "events.jsonl").write_text("".join(events[:-1]) + json.dumps(failure) + "\n")
    assert main([str(folder), "--text"]) == 0
    assert "the loss became nan" in capsys.readouterr().out
    assert main([str(folder)]) == 0
    assert "has failed: the loss became nan &lt;b&gt;" in (folder / "report.html").read_text()


def nothing(folder):
    folder.rmdir()


def events(folder, line):
    (folder / "metrics.jsonl").write_text("")
    (folder / "events.jsonl").write_text(f"{line}\n")


WRONG = {
    "no folder": (nothing, "does not exist"),
    "a file": (lambda folder: (folder.rmdir(), folder.write_text("")), "is not a folder"),
    "an empty folder": (lambda folder: None, "is not a run's folder"),
    "no metrics": (lambda folder: (folder / "events.jsonl").write_text(""), "has no metrics.jsonl"),
    "no JSON": (
        lambda folder: (folder / "metrics.jsonl").write_text(
            '{"step": 1}\nnonsense\n{"step": 2}\n'
        ),
        "line 2",
    ),
    "no objects": (lambda folder: (folder / "metrics.jsonl").write_text("[1]\n"), "line 1"),
    "no text": (lambda folder: (folder / "metrics.jsonl").write_bytes(b"\xff\xfe\n"), "line 1"),
    "nested too deeply": (
        lambda folder: (folder / "metrics.jsonl").write_text("[" * 100_000 + "\n"),
        "line 1",
    ),
    "a step that is none": (
        lambda folder: (folder / "metrics.jsonl").write_text('{"step": null}\n'),
        "are damaged",
    ),
    "a begin without options": (
        lambda folder: events(folder, '{"kind": "begin", "at": 1, "step": 0}'),
        "has no options",
    ),
    "an epoch without a number": (
        lambda folder: events(folder, '{"kind": "epoch", "at": 1, "step": 0}'),
        "are damaged",
    ),
    "a time that is none": (
        lambda folder: events(folder, '{"kind": "end", "at": "noon", "step": 0}'),
        "are damaged",
    ),
    "a damaged summary": (
        lambda folder: (
            (folder / "metrics.jsonl").write_text(""),
            (folder / "summary.json").write_text("{"),
        ),
        "summary.json is damaged",
    ),
}


@pytest.mark.parametrize("case", WRONG)
def test_an_invalid_run_folder_is_refused_in_one_line(tmp_path, capsys, case):
    make, text = WRONG[case]
    folder = tmp_path / "run"
    folder.mkdir()
    make(folder)
    assert main([str(folder)]) != 0
    out, error = capsys.readouterr()
    assert (out, error.count("\n")) == ("", 1)
    assert text in error
    assert not (tmp_path / "run" / "report.html").exists()


def test_a_run_without_a_step_has_a_report(tmp_path, capsys):
    (tmp_path / "metrics.jsonl").write_text("")
    assert main([str(tmp_path)]) == 0
    assert main([str(tmp_path), "--text"]) == 0


def test_a_page_that_cannot_be_written_is_refused(runs, tmp_path, capsys):
    assert main([str(runs), "--output", str(tmp_path / "no" / "page.html")]) == 2
    assert "give another --output" in capsys.readouterr().err
    assert main([str(runs), "--output", str(tmp_path / ("x" * 256))]) == 2
    assert "give another --output" in capsys.readouterr().err


def test_a_page_takes_the_place_of_no_pipe_and_no_link(runs, tmp_path, capsys):
    pipe, link, page = (tmp_path / name for name in ("pipe", "link", "page.html"))
    os.mkfifo(pipe)
    assert main([str(runs), "--output", str(pipe)]) == 2
    assert (pipe.is_fifo(), "not a regular file" in capsys.readouterr().err) == (True, True)
    page.write_text("an earlier one")
    link.symlink_to(page)
    assert main([str(runs), "--output", str(link)]) == 0
    assert (link.is_symlink(), page.read_text()[:15]) == (True, "<!doctype html>")


def test_a_long_run_keeps_its_peaks_on_a_small_page(runs, tmp_path):
    folder = tmp_path / "run"
    shutil.copytree(runs / "lr=0.1", folder)
    with (folder / "metrics.jsonl").open("w") as file:
        for step in range(1, 30_001):
            file.write(
                f'{{"step": {step}, "loss": '
                f"{50.0 if step == 20_000 else 1 + math.sin(step) / 9}}}\n"
            )
    assert main([str(folder)]) == 0
    assert (folder / "report.html").stat().st_size < 300_000
    x, mean, low, high = downsample(
        np.arange(30_000.0), reading.read(folder).steps["loss"].bins.mean
    )
    assert len(x) == len(mean) <= 400
    assert (high.max(), low.min()) == (50.0, pytest.approx(1 - 1 / 9, abs=1e-3))


def test_another_program_s_page_is_replaced_only_if_output_names_it(
    runs, tmp_path, monkeypatch, capsys
):
    monkeypatch.chdir(tmp_path)
    folders = [str(runs / "lr=0.1"), str(runs / "lr=0.001")]
    own = '<!DOCTYPE html>\n<html>\n<head>\n<meta name="generator" content="pandoc" />'
    (tmp_path / "report.html").write_text(own)
    assert main(folders) == 2
    assert "--output" in capsys.readouterr().err
    assert (tmp_path / "report.html").read_text() == own
    assert main([*folders, "--output", "report.html"]) == 0
    assert main(folders) == 0
