"""What released commits have stored opens whole: runs, models and a registry (see runs.py)."""

import json
import shutil

import pytest

import hpcai
from hpcai.comm import threads
from hpcai.data import migration
from hpcai.errors import CheckpointError
from hpcai.parallel.mesh import Sizes, mesh
from hpcai.tools.export.cli import main as export
from hpcai.tools.generate import main as generate
from hpcai.tools.predict.predictions import predictions
from hpcai.tools.registry import changes, verifying
from hpcai.tools.registry.folder import Registry
from hpcai.tools.registry.verifying import verified
from hpcai.tools.report.cli import main as report
from hpcai.tools.serve import loading
from hpcai.tools.shrink.shrinking import smaller
from hpcai.train.options import parser
from tests.released import runs
from tests.support.train.loop import train

pytestmark = pytest.mark.usefixtures("clean_environment")

STORED = [(commit, name) for commit, named in runs.RUNS.items() for name in named]
SPARSE = ("hashed", "codes")


@pytest.fixture
def folder(tmp_path, monkeypatch):
    """A copy of all runs beside their data, where they were made."""
    runs.data(tmp_path)
    shutil.copytree(runs.HERE, tmp_path / "runs")
    monkeypatch.chdir(tmp_path)
    return tmp_path / "runs"


def data_of(commit, name):
    words = runs.RUNS[commit][name][1].split()
    return words[words.index("--data") + 1] if "--data" in words else "digits"


@pytest.mark.promise
@pytest.mark.slow
def test_models_of_released_runs_predict_and_become_other_files(folder, capsys):
    for commit, name in STORED:
        run = folder / commit / name
        summary = json.loads((run / "summary.json").read_text())
        found = predictions(str(run), data_of(commit, name), rows="test").summary
        assert found["test_loss"] == pytest.approx(summary["test_loss"], rel=1e-3), (commit, name)
        assert (
            sum(array.size for array in hpcai.load(run).parameters.values())
            == summary["parameters"]
        ), (commit, name)
        if name not in SPARSE:
            assert (
                loading.load(loading.newest(str(run)), mesh(threads.alone(), Sizes())).about.version
                == "2"
            )
        for form in ("safetensors", "onnx"):
            assert (
                export(
                    [str(run), "--to", form, "--output", str(folder / f"{commit}-{name}.{form}")]
                )
                == 0
            ), capsys.readouterr().err
        if "gpt" in name:
            assert generate([str(run), "--prompt", "12", "--max-tokens", "3"]) == 0, (
                capsys.readouterr().err
            )
        if name not in SPARSE:
            small = smaller(
                str(run),
                str(folder / f"{commit}-{name}-small"),
                {"quantize": "int8"},
                data=data_of(commit, name),
            )
            assert small.stages[1].figures["test_loss"] == pytest.approx(
                summary["test_loss"], rel=0.05
            ), (commit, name)


@pytest.mark.promise
@pytest.mark.slow
def test_released_runs_continue_as_they_did(folder):
    for commit, name in STORED:
        (ranks, options), run = runs.RUNS[commit][name], folder / commit / name
        more = f"--checkpoint-steps 0 --steps {runs.LATER} --resume auto --run-dir {run}"
        ended = train(ranks, parser.parse([*options.split(), *more.split()]))
        later = json.loads((folder / commit / "later.json").read_text())[name]
        assert ended["test_loss"] == pytest.approx(later, rel=1e-3), (commit, name)


def test_a_released_registry_is_read_checked_and_goes_on(folder):
    registry = Registry(folder / "5da87d0/registry/models")
    key = str(folder / "5da87d0/registry/key.pub")
    assert [(str(one), one.stage) for one in registry.read().live()] == [
        ("digits/1", "production"),
        ("digits/2", "candidate"),
    ]
    assert verifying.verify(registry).startswith("3:")
    version, source = verified(registry, "digits@production", key)
    assert version.figures["test_loss"] == pytest.approx(
        predictions(source.path, "digits", rows="test").summary["test_loss"], rel=1e-3
    )
    assert (
        predictions(registry.path(registry.find("digits/2")), "digits", rows="test").summary[
            "test_loss"
        ]
        < 2.3
    )
    old = changes.register(registry, "old", str(folder / "ebc59ed/f16"))
    assert predictions(registry.path(old), "digits", rows="test").summary[
        "test_loss"
    ] == pytest.approx(old.figures["test_loss"], rel=1e-3)
    changes.promote(registry, "digits/2", "archived")
    assert [changes.collect(registry, keep) for keep in (1, 0)] == [[], ["digits/2"]]
    assert verifying.verify(registry).startswith("6:")


def test_a_model_without_inputs_or_data_says_what_to_do_and_a_resume_does_it(folder, capsys):
    run = folder / "ebc59ed/classes"
    (folder.parent / "data/t.csv").rename(folder.parent / "moved.csv")
    with pytest.raises(
        CheckpointError,
        match=r"form and scale of samples.* no file data/t.csv; .* or resume the run with --data",
    ):
        predictions(str(run), "csv:moved.csv")
    options = runs.RUNS["ebc59ed"]["classes"][1].replace("data/t.csv", "moved.csv").split()
    train(
        1,
        parser.parse(
            [*options, "--resume", "auto", "--steps", str(runs.STEPS), "--run-dir", str(run)]
        ),
    )
    found = predictions(str(run), "csv:moved.csv", rows="test").summary["test_loss"]
    assert found == pytest.approx(
        json.loads((runs.HERE / "ebc59ed/classes/summary.json").read_text())["test_loss"], rel=1e-3
    )
    assert "does not state" not in capsys.readouterr().err


def test_models_without_inputs_begin_and_teach_new_runs(folder):
    for option in ("--weights", "--teacher"):
        given = (
            f"--model softmax --steps 2 --run-dir {folder / option} {option} "
            f"{folder / 'ebc59ed/f16'}"
        )
        assert train(1, parser.parse(given.split()))["test_loss"] < 2.3


def test_reports_have_released_runs_beside_new_ones(folder, capsys):
    assert report([*(str(folder / commit / name) for commit, name in STORED), "--text"]) == 0
    said = capsys.readouterr().out
    assert all(f"{commit}/{name}" in said for commit, name in STORED)
    path = folder / "5da87d0/best/summary.json"
    path.write_text(json.dumps(json.loads(path.read_text()) | {"format": 2}))
    assert report([str(path.parent), "--text"]) != 0
    assert "written by a newer version of hpcai" in capsys.readouterr().err


def test_a_model_of_mnist_without_inputs_needs_no_images_to_predict():
    identity = {"model": "mlp", "data": "mnist", "label": None, "ignore": []}
    wanted = {
        "shape": [28, 28],
        "classes": 10,
        "scale": 2 / 255,
        "shift": -1.0,
        "context": 0,
        "features": 0,
        "class_weights": None,
    }
    assert migration.complete_manifest({"identity": identity}, "run")["inputs"] == wanted | {
        "own_model": False
    }
