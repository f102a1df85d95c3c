"""However weights leave a private run, a run that starts from them counts its steps, or the user is
told that it cannot.
"""

import shutil
from pathlib import Path

import numpy as np
import pytest

from hpcai.checkpoint import finding, privacy
from hpcai.checkpoint.local import LocalStore
from hpcai.errors import CheckpointError
from hpcai.tools.export.cli import FORMATS
from hpcai.tools.export.cli import main as export
from hpcai.tools.registry import copying
from hpcai.tools.shrink.methods import METHODS
from hpcai.tools.shrink.shrinking import smaller
from hpcai.train.optional.private import accounting
from tests.support.train.models import tiny
from tests.support.train.runs import NOISE, fit

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("clean_environment")]

MLP = {"model": "mlp", "hidden": (8,)}


def steps_of(path):
    return sum(start["steps"] for start in privacy.spent(finding.newest(str(path))))


def copy_of(checkpoint, folder):
    """Return a copy of a checkpoint that lies far from any ledger's file."""
    source = Path(finding.newest(str(checkpoint)).path)
    return str(shutil.copytree(source, folder / "published" / "models" / source.name))


@pytest.fixture(scope="module")
def runs(tmp_path_factory):
    """Return a folder with private runs of 3 steps, and a LoRA run on one of them."""
    folder = tmp_path_factory.mktemp("private")
    gpt = tiny("gpt", folder) | {"steps": 3}
    fit(folder / "gpt", private=NOISE, **gpt)
    fit(folder / "mlp", private=NOISE, steps=3, **MLP)
    fit(folder / "lora", private=None, weights=str(folder / "gpt"), lora_rank=2, **gpt)
    return folder


@pytest.mark.parametrize("form", FORMATS)
def test_an_export_has_the_steps_or_warns(runs, tmp_path, capsys, form):
    pytest.importorskip("onnx" if "onnx" in form else "torch" if "torch" in form else "safetensors")
    if form.startswith("hf"):
        pytest.importorskip("tokenizers")
    output = tmp_path / "output"
    assert (
        export(
            [
                str(runs / ("lora" if form == "peft" else "gpt")),
                "--to",
                form,
                "--output",
                str(output),
            ]
        )
        == 0
    )
    assert (
        "drops the privacy ledger of 3 private steps" in capsys.readouterr().err
    ) == output.is_file()
    if form == "peft":
        assert [start["steps"] for start in privacy.read(output / privacy.FILE)] == [3]
    elif output.is_dir():
        assert (
            fit(
                tmp_path / "next", private=NOISE, weights=str(output), **tiny("gpt", tmp_path)
            ).summary["privacy"]["steps"]
            == 5
        )


def test_an_import_has_the_steps(runs, tmp_path):
    pytest.importorskip("safetensors")
    assert export([str(runs / "gpt"), "--to", "hf", "--output", str(tmp_path / "folder")]) == 0
    assert (
        export([str(tmp_path / "folder"), "--from", "hf", "--output", str(tmp_path / "run")]) == 0
    )
    assert steps_of(copy_of(tmp_path / "run", tmp_path)) == 3


@pytest.mark.parametrize("method", METHODS)
def test_a_shrunken_model_has_the_steps(runs, tmp_path, method):
    value = {"prune": 0.5, "structured": 0.5, "quantize": "int8", "teacher": str(runs / "mlp")}[
        method
    ]
    smaller(
        str(runs / "mlp"),
        tmp_path / "small",
        {method: value},
        data="digits",
        **{"finetune": 1} if method == "teacher" else {},
    )
    assert steps_of(copy_of(tmp_path / "small", tmp_path)) == 3


def test_a_registered_version_has_the_steps(runs, tmp_path):
    copying.copy("digits", str(runs / "mlp"), tmp_path / "version", {}, "")
    assert steps_of(tmp_path / "version" / copying.MODEL) == 3


def test_the_steps_pass_through_a_plain_run_and_count_once(runs, tmp_path):
    fit(tmp_path / "plain", private=None, weights=str(runs / "mlp"), steps=1, **MLP)
    fit(tmp_path / "plain", private=None, resume="auto", steps=2, **MLP)
    run = fit(
        tmp_path / "next",
        private=NOISE,
        weights=copy_of(tmp_path / "plain", tmp_path),
        steps=2,
        **MLP,
    )
    assert run.summary["privacy"]["epsilon"] == accounting.epsilon({(360 / 1438, 3.0): 5}, 1e-5)
    assert steps_of(tmp_path / "next") == 5


def test_an_export_counts_the_steps_after_its_checkpoint(tmp_path):
    fit(tmp_path / "run", private=NOISE)
    older = tmp_path / "run" / "checkpoints" / "step-000000008"
    assert export([str(older), "--to", "checkpoint", "--output", str(tmp_path / "exported")]) == 0
    assert (steps_of(tmp_path / "exported"), steps_of(copy_of(older, tmp_path))) == (12, 8)


def test_a_damaged_ledger_stops_an_export(runs, tmp_path, capsys):
    run = shutil.copytree(runs / "mlp", tmp_path / "run")
    (run / privacy.FILE).write_text("{")
    assert (
        export([str(run), "--to", "checkpoint", "--output", str(tmp_path / "output")])
        == CheckpointError.exit_code
    )
    assert "damaged ledger" in capsys.readouterr().err
    assert not (tmp_path / "output").exists()


def worsening():
    """Return options with which the test loss rises, so that the first epoch, of 2 steps, is the
    best.
    """
    x = np.random.default_rng(0).normal(size=(1100, 2))
    y = (x[:, 0] > 0).astype(int)
    data = x[:1000], y[:1000], x[1000:], 1 - y[1000:]
    return {"data": data, "private": NOISE, "batch": 500, "lr": 0.1, "keep_best": "test_loss"}


@pytest.mark.parametrize("place", ["folder", "url"])
@pytest.mark.parametrize("options, steps", [({"checkpoint_steps": 0}, 8), ({"patience": 2}, 6)])
def test_the_best_checkpoint_states_the_guarantee_of_the_whole_run(
    tmp_path, seeded, place, options, steps
):
    if place == "url":
        pytest.importorskip("fsspec")
        options = options | {"checkpoint_dir": f"memory://{tmp_path.name}"}
    run = fit(tmp_path / "run", 2, steps=8, **worsening(), **options)
    best = finding.newest(run.best["checkpoint"])
    best.check()
    assert (best.step, best.meta["privacy"]["steps"], steps_of(best.path)) == (2, steps, steps)
    assert best.meta["privacy"] == run.summary["privacy"]


def test_the_best_checkpoint_follows_a_longer_run_and_can_be_resumed(tmp_path, seeded):
    fit(tmp_path / "run", steps=4, **worsening())
    best = fit(tmp_path / "run", steps=8, resume="auto", **worsening()).best["checkpoint"]
    assert steps_of(copy_of(best, tmp_path)) == 8
    assert (
        fit(tmp_path / "run", steps=4, resume=best, **worsening()).summary["privacy"]["steps"] == 10
    )


def test_a_best_checkpoint_that_cannot_be_updated_is_an_error(tmp_path, seeded, monkeypatch):
    def full(store, name, manifest):
        raise OSError("no space")

    monkeypatch.setattr(LocalStore, "replace_manifest", full)
    with pytest.raises(CheckpointError, match="no space"):
        fit(tmp_path, steps=4, **worsening())


def test_a_student_has_the_steps_of_its_teacher(runs, tmp_path):
    fit(tmp_path / "student", private=None, teacher=str(runs / "mlp"), steps=1, **MLP)
    assert steps_of(tmp_path / "student") == 3
    fit(tmp_path / "other", private=NOISE, steps=2, **MLP)
    smaller(
        str(tmp_path / "other"),
        tmp_path / "small",
        {"teacher": str(runs / "mlp")},
        data="digits",
        finetune=1,
    )
    assert steps_of(tmp_path / "small") == 5
