"""The outputs of the tools replace no input, and keep the permissions of what they replace."""

from pathlib import Path

import pytest

import hpcai
from hpcai.comm import threads
from hpcai.errors import UsageError
from hpcai.tools.report import cli as report

TABLE = "a,label\n" + "".join(f"{i % 7}.5,{'xy'[i % 2]}\n" for i in range(40))


@pytest.fixture(autouse=True)
def run(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("tables").mkdir()
    Path("tables/a.csv").write_text(TABLE)
    Path("hard.csv").hardlink_to("tables/a.csv")
    hpcai.fit("softmax", "hard.csv", comm=threads.alone(), steps=1, batch=8, run_dir="run")


def predict(**outputs):
    return hpcai.predictions("run", "tables", threads.alone(), **outputs)


@pytest.mark.parametrize(
    ("outputs", "words"),
    [
        ({"summary": "hard.csv"}, "is the file of --data"),
        ({"plot": "tables/a.csv"}, "is the file of --data"),
        ({"output": "tables/new.csv"}, "among the files of the data"),
        ({"summary": "run/summary.json"}, "is the file of run"),
        ({"summary": "run/checkpoints/step-000000001/manifest.json"}, "is the file of run"),
        ({"output": "p.csv", "summary": "./p.csv"}, "is the file of --summary"),
    ],
)
def test_predictions_replace_no_input(outputs, words):
    with pytest.raises(UsageError, match=words):
        predict(**outputs)
    assert Path("tables/a.csv").read_text() == TABLE


@pytest.mark.promise
def test_private_predictions_stay_private():
    outputs = {"output": "run/patients.csv", "summary": "summary.json"}
    predict(**outputs)
    for name in outputs.values():
        Path(name).chmod(0o600)
    predict(**outputs)
    assert [Path(name).stat().st_mode & 0o777 for name in outputs.values()] == [0o600, 0o600]


def test_a_plot_gets_no_suffix_that_the_user_has_not_named():
    pytest.importorskip("matplotlib")
    Path("figure.png").write_text("the user's")
    predict(plot="figure")
    assert Path("figure").read_bytes().startswith(b"\x89PNG")
    assert Path("figure.png").read_text() == "the user's"


def test_a_report_replaces_no_record_of_its_run(capsys):
    pytest.importorskip("matplotlib")
    assert report.main(["run", "--output", "run/metrics.jsonl"]) == 2
    assert "is the file of the run" in capsys.readouterr().err
