"""An ended run holds no memory and no thread, without help from the garbage collector."""

import contextlib
import gc
import sys
import threading
import weakref

import numpy as np
import pytest

import hpcai
from hpcai.checkpoint.writer import CheckpointWriter
from hpcai.comm import threads
from hpcai.errors import Preempted, UsageError
from hpcai.run.queue import signals
from tests.support.run.ranks import on_ranks


class Batches(list):
    """A list to which weak references can be made."""


@pytest.fixture(autouse=True)
def without_collector():
    gc.disable()
    yield
    gc.enable()
    signals._unanswered.clear()


@pytest.fixture
def held(monkeypatch):
    """Return a function that lists the checkpoints' buffers and threads that still exist."""
    buffers = []
    prepare = CheckpointWriter.prepare
    earlier = set(threading.enumerate())

    def noting(writer, *arguments):
        prepare(writer, *arguments)
        if writer.memory is not None:
            buffers.append(weakref.ref(writer.memory))

    def find():
        new = [thread for thread in threading.enumerate() if thread not in earlier]
        return [thread for thread in new if "checkpoint" in thread.name] + alive(buffers)

    monkeypatch.setattr(CheckpointWriter, "prepare", noting)
    return find


def alive(references):
    return [reference for reference in references if reference() is not None]


def steps(run, loader):
    for _ in run.steps(3):
        run.log(loss=1.0)


def batches(run, loader):
    for _ in range(2):
        list(run.batches(loader, data="own"))


def epochs_in_a_variable(run, loader):
    epochs = run.epochs([loader, loader])
    for item in epochs:
        list(run.batches(item, data="own"))


def repeat(run, loader):
    run.repeat(lambda step, comm: run.log(size=len(loader)), 3)


def evaluate(run, loader):
    run.evaluate(loader, np.atleast_1d, data="own")


def leaves_its_first_step(run, loader):
    numbers = run.steps(3)
    next(numbers, None)


def leaves_its_epochs(run, loader):
    epochs = iter(run.epochs(3))
    next(epochs, None)


def fails(run, loader):
    for _ in run.epochs(3):
        for _ in run.batches(loader, data="own"):
            raise KeyError


def fails_on_rank_0(run, loader):
    run.comm.on_root(lambda: run.log(loss="text"))


def exits(run, loader):
    steps(run, loader)
    sys.exit()


def is_preempted(run, loader):
    for _ in run.epochs(3):
        for _ in run.batches(loader, data="own"):
            run._job.votes[signals.LEAVE] = 1


BODIES = [steps, batches, epochs_in_a_variable, repeat, evaluate, leaves_its_first_step]
BODIES += [leaves_its_epochs, fails, fails_on_rank_0, exits, is_preempted]


@pytest.mark.parametrize("ranks", [1, 2])
@pytest.mark.parametrize("body", BODIES)
def test_a_dropped_run_is_freed(tmp_path, held, body, ranks):
    def train(comm, folder):
        weights = np.zeros(1000)
        loader = Batches([1.0, 2.0])
        with (
            contextlib.suppress(KeyError, UsageError, SystemExit, Preempted),
            hpcai.Run(folder, comm, quiet=True) as run,
        ):
            run.track(weights=weights)
            body(run, loader)
        return [weakref.ref(one) for one in (weights, loader, run, run._job.events)]

    for folder in (tmp_path, tmp_path, None):  # a fresh start, a resume, and no checkpoints
        for references in on_ranks(ranks, lambda comm, folder=folder: train(comm, folder)):
            assert not alive(references)
        assert not held()


def test_a_kept_run_has_only_what_it_offers(tmp_path, held):
    def train():
        local = np.zeros(1)
        with hpcai.Run(tmp_path, threads.alone(), quiet=True) as run:
            weights = run.track(weights=np.zeros(1000))
            for _ in run.epochs(2):
                for _ in run.batches([1, 2], data="own"):
                    weights += 1
            assert held()
        return run, weakref.ref(local)

    run, local = train()
    assert not held()
    assert local() is None
    assert (run.step, run.epoch, run["weights"][0], run.comm.size) == (4, 1, 4, 1)
    assert run.evaluate([1.0, 3.0], np.atleast_1d, data="own") == 2


class Linear:
    def __init__(self):
        self.parameters = {"w": np.zeros((2, 1))}

    def predict(self, p, x):
        return x @ p["w"]

    def loss_and_gradients(self, p, x, target):
        error = x @ p["w"] - target
        return (error**2).mean() / 2, {"w": x.T @ error / len(x)}


@pytest.mark.parametrize("ranks", [1, 2])
@pytest.mark.parametrize("options", [{}, {"checkpoint_minutes": 1, "keep_best": "test_loss"}])
def test_fit_keeps_neither_model_nor_data(tmp_path, held, options, ranks):
    def train(comm):
        model = Linear()
        x = np.random.default_rng(0).normal(size=(32, 2))
        data = (x, x[:, :1], x, x[:, :1])
        hpcai.fit(model, data, comm, steps=4, batch=16, run_dir=tmp_path, **options)
        return [weakref.ref(model), weakref.ref(x)]

    assert not any(map(alive, on_ranks(ranks, train)))
    assert not held()
