"""What is left of a model learns from a teacher: the same data, zeros that stay, one line if it
cannot be.
"""

import os
import signal

import numpy as np
import pytest

import hpcai
from hpcai import run_threads
from hpcai.checkpoint import weights
from hpcai.errors import CheckpointError, Preempted, UsageError
from hpcai.tools.shrink import distil
from hpcai.tools.shrink.shrinking import smaller
from tests.support.serve.trained import trained


@pytest.fixture(scope="module")
def table(tmp_path_factory):
    """A table whose label is not its last column, and the path of a model that learned from it."""
    folder = tmp_path_factory.mktemp("table")
    rng = np.random.default_rng(0)
    names = np.array(["ash", "elm", "oak"])[np.arange(300) % 3]
    x = rng.standard_normal((300, 2)) + (np.arange(300) % 3)[:, None]
    rows = [
        f"{i},{name},{a:.4f},{b:.4f}" for i, (name, (a, b)) in enumerate(zip(names, x, strict=True))
    ]
    (folder / "trees.csv").write_text("\n".join(["number,tree,a,b", *rows]))
    options = {
        "label_column": "tree",
        "ignore_columns": ["number"],
        "hidden": (16, 8),
        "epochs": 20,
        "steps": None,
        "batch": 32,
        "lr": 0.01,
    }
    return f"csv:{folder}/trees.csv", trained(folder, "mlp", f"csv:{folder}/trees.csv", **options)[
        0
    ]


def test_a_pruned_model_learns_further_and_its_zeros_stay(tmp_path, table):
    data, path = table
    steps = [("structured", 0.5), ("prune", 0.4), ("teacher", path)]
    shrunk = run_threads(
        2, lambda comm: smaller(path, tmp_path / "small", steps, data=data, finetune=20, comm=comm)
    )[0]
    at_once, after = (stage.figures["test_loss"] for stage in shrunk.stages[-2:])
    assert after < at_once
    once = smaller(path, tmp_path / "once", steps[:2], data=data)
    read = weights.read
    before = read(once.path).arrays
    learned = read(shrunk.path).arrays
    assert all(
        ((array == 0) == (learned[name] == 0)).all()
        for name, array in before.items()
        if name.endswith("weight")
    )
    assert any((array != learned[name]).any() for name, array in before.items())
    assert [entry["relation"] for entry in read(shrunk.path).parents] == [
        "structured",
        "prune",
        "distil",
        "teacher",
    ]
    assert [entry.name for entry in (tmp_path / "small").iterdir()] == ["checkpoints"]


def test_an_invalid_teacher_is_refused_and_nothing_is_written(tmp_path, table):
    data, path = table
    other, _ = trained(tmp_path, "mlp", "digits", hidden=(8,))
    with pytest.raises(CheckpointError, match="was trained on data with shape"):
        smaller(path, tmp_path / "small", {"teacher": other}, data=data)
    with pytest.raises(UsageError, match="give --data"):
        smaller(path, tmp_path / "small", {"teacher": path})
    assert [entry.name for entry in tmp_path.iterdir()] == ["run"]


def test_a_signal_ends_it_without_asking_for_a_restart(tmp_path, table, monkeypatch):
    data, path = table
    fit = distil.fit

    def stopped(*passed, **options):
        return fit(*passed, **options, after_step=lambda step: os.kill(os.getpid(), signal.SIGTERM))

    monkeypatch.setattr(distil, "fit", stopped)
    with pytest.raises(Preempted, match="nothing was kept") as left:
        smaller(path, tmp_path / "small", {"teacher": path}, data=data, finetune=99)
    assert left.value.exit_code == 128 + signal.SIGTERM
    assert [*tmp_path.iterdir()] == []


def test_a_smaller_model_that_cannot_be_resumed_is_refused_with_advice(tmp_path, table):
    data, path = table
    smaller(path, tmp_path / "small", {"prune": 0.5})
    options = {
        "label_column": "tree",
        "ignore_columns": ["number"],
        "hidden": (16, 8),
        "batch": 32,
        "steps": 2,
    }
    with pytest.raises(CheckpointError, match="begin one from it with --weights"):
        hpcai.fit(
            "mlp", data, **options, resume=str(tmp_path / "small"), run_dir=str(tmp_path / "run")
        )
    smaller(path, tmp_path / "whole", {"quantize": "int4"})
    with pytest.raises(CheckpointError, match=f"which cannot be a teacher; give {path}"):
        hpcai.fit(
            "mlp", data, **options, teacher=str(tmp_path / "whole"), run_dir=str(tmp_path / "run")
        )
