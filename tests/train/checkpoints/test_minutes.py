"""Checkpoints by minutes, which a batch job gets by default."""

import threading

import pytest

import hpcai
from hpcai.checkpoint.local import LocalStore
from hpcai.parallel.pipeline import Pipeline
from hpcai.train import training

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("clean_environment")]

STEP_S = 166


@pytest.fixture
def slow_steps(monkeypatch):
    """By a made-up clock each step takes STEP_S."""
    running = set()

    class Timer:
        def __init__(self, seconds, function, arguments):
            self.owner = threading.get_ident()
            self.left_s = seconds
            self.fire = lambda: function(*arguments)

        def start(self):
            running.add(self)

        def cancel(self):
            running.discard(self)

    def run(*arguments, run=Pipeline.run, **named):
        for timer in [timer for timer in list(running) if timer.owner == threading.get_ident()]:
            timer.left_s -= STEP_S
            if timer.left_s <= 0:
                timer.cancel()
                timer.fire()
        return run(*arguments, **named)

    monkeypatch.setattr(threading, "Timer", Timer)
    monkeypatch.setattr(training, "SYNC_INTERVAL_S", 0)
    monkeypatch.setattr(Pipeline, "run", run)


@pytest.mark.parametrize(
    "in_job, options, saved",
    [
        (False, {}, [10]),
        (True, {}, [4, 8, 10]),
        (True, {"zero": 3}, [4, 8, 10]),
        (True, {"mesh": "pp=2"}, [4, 8, 10]),
        (True, {"strategy": "local:1"}, [4, 8, 10]),
        (True, {"checkpoint_steps": 3}, [3, 6, 9, 10]),
        (True, {"checkpoint_steps": 0}, [10]),
        (True, {"checkpoint_minutes": 0}, [10]),
        (False, {"checkpoint_minutes": 8, "checkpoint_steps": 0}, [3, 6, 9, 10]),
    ],
)
def test_steps_that_are_saved(tmp_path, monkeypatch, slow_steps, in_job, options, saved):
    if in_job:
        monkeypatch.setenv("SLURM_JOB_ID", "1")
    job = {"hidden": (4,), "batch": 8, "steps": 10, "keep_checkpoints": 99, "run_dir": tmp_path}
    hpcai.run_threads(2, lambda comm: hpcai.fit("mlp", "digits", comm, **job | options))
    assert sorted(int(name[5:]) for name in LocalStore(tmp_path / "checkpoints").names()) == saved
