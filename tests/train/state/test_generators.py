"""A resume continues the global generators, but a branch keeps those that it has seeded anew."""

import os
import random
import signal
from pathlib import Path

import numpy as np
import pytest

import hpcai
from hpcai.comm import threads
from hpcai.errors import Preempted
from hpcai.train.state import generators
from tests.support import command

X = np.random.default_rng(0).normal(size=(64, 6))
Y = X.sum(1, keepdims=True)


class Dropout:
    def __init__(self, draw):
        self.parameters = {"w": np.zeros((6, 1))}
        self.draw = draw

    def predict(self, p, x):
        return x @ p["w"]

    def loss_and_gradients(self, p, x, target):
        x = x * (np.array([self.draw() for _ in range(6)]) < 0.5)
        error = x @ p["w"] - target
        return (error**2).mean() / 2, {"w": x.T @ error / len(x)}


def with_numpy(seed):
    np.random.seed(seed)  # noqa: NPY002
    return Dropout(np.random.random)


def with_random(seed):
    random.seed(seed)
    return Dropout(random.random)


def with_torch(seed):
    torch = pytest.importorskip("torch")
    torch.manual_seed(seed)
    return torch.nn.Sequential(torch.nn.Dropout(), torch.nn.Linear(6, 1))


def fit(model, run_dir, steps=12, **options):
    options |= {
        "batch": 16,
        "lr": 0.05,
        "lr_schedule": "constant",
        "lr_warmup_steps": 0,
        "steps": steps,
    }
    trained = hpcai.fit(model, (X, Y, X, Y), threads.alone(), run_dir=run_dir, **options)
    return np.concatenate([array.ravel() for array in trained.parameters.values()]).tolist()


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize("model", [with_numpy, with_random, with_torch])
def test_a_branch_keeps_its_own_seed(model):
    fit(model(0), "parent", steps=4)
    same, a, again, b = (
        fit(model(seed), f"branch {number}", resume="parent")
        for number, seed in enumerate((0, 1, 1, 2))
    )
    assert same == fit(model(0), "undisturbed")
    assert same != a == again != b


@pytest.mark.parametrize("resume", ["auto", "run", "./run/checkpoints"])
def test_the_same_run_continues_its_stream_whatever_the_seed(resume):
    fit(with_numpy(0), "run", steps=4)
    assert fit(with_numpy(1), "run", resume=resume) == fit(with_numpy(0), "undisturbed")


@pytest.mark.parametrize("resume", ["auto", "parent"])
def test_a_preempted_branch_resumes_exactly(resume):
    def preempt(record):
        if record["step"] == 6:
            os.kill(os.getpid(), signal.SIGUSR1)

    fit(with_numpy(0), "parent", steps=4)
    with pytest.raises(Preempted):
        fit(with_numpy(1), "branch", resume="parent", after_step=preempt)
    resumed = fit(with_numpy(1), "branch", resume=resume)
    assert resumed == fit(with_numpy(1), "undisturbed", resume="parent")


def test_a_checkpoint_without_seeds_continues_and_its_branches_are_warned(monkeypatch, capsys):
    with monkeypatch.context() as patch:
        patch.setattr(generators, "SEED_PREFIX", "unknown ")
        fit(with_numpy(0), "old", steps=4)
    assert fit(with_numpy(1), "a", resume="old") == fit(with_numpy(0), "undisturbed")
    assert "recorded no seeds" in capsys.readouterr().err

    fit(with_numpy(0), "old", steps=5, resume="auto")  # as the warning advises
    assert fit(with_numpy(1), "b", resume="old") != fit(with_numpy(2), "c", resume="old")
    assert "recorded no seeds" not in capsys.readouterr().err


ON_RANKS = """
import sys
import hpcai
from tests.train.state.test_generators import X, Y, with_numpy

comm = hpcai.init()


def fit(seeds, name, steps=12, **options):
    model = with_numpy(seeds[comm.rank])
    options |= {"batch": 16, "lr": 0.05, "steps": steps, "run_dir": f"{sys.argv[1]}/{name}"}
    return hpcai.fit(model, (X, Y, X, Y), **options).parameters.popitem()[1].tolist()


fit((0, 1), "parent", steps=4)
parent = f"{sys.argv[1]}/parent"
assert fit((0, 1), "same", resume=parent) == fit((0, 1), "undisturbed")
assert fit((0, 2), "a", resume=parent) != fit((0, 3), "b", resume=parent)
"""


@pytest.mark.slow
def test_each_rank_of_a_branch_keeps_its_own_seed(tmp_path):
    root = str(Path(__file__).parents[3])
    code, _, errors = command.run(2, tmp_path, program=("-c", ON_RANKS), PYTHONPATH=root)
    assert code == 0, errors
