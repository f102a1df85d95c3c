"""Checkpoints by minutes, which a batch job gets by default."""

import threading

import pytest

import hpcai
from hpcai.checkpoint import naming
from hpcai.checkpoint.local import LocalStore
from hpcai.parallel.pipeline import Pipeline
from hpcai.run.saving import Saver
from hpcai.train import training

pytestmark = pytest.mark.usefixtures("clean_environment")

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


def stored(folder):
    return [*map(naming.step_of, LocalStore(folder / "checkpoints").names())]


def fit(folder, ranks=3, **options):
    job = {"hidden": (4,), "batch": 6, "steps": 10, "run_dir": folder}
    hpcai.run_threads(ranks, lambda comm: hpcai.fit("mlp", "digits", comm, **job | options))
    return stored(folder)


@pytest.mark.slow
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
    commit = LocalStore.commit
    committed = []

    def note(store, name, *arguments):
        committed.append(naming.step_of(name))
        return commit(store, name, *arguments)

    monkeypatch.setattr(LocalStore, "commit", note)
    fit(tmp_path, 2, batch=8, **options)
    assert committed == saved


@pytest.mark.parametrize(
    "options, kept",
    [
        pytest.param({}, [6, 12, 18], id="default"),
        pytest.param({"checkpoint_steps": 4, "steps": 12}, [4, 8, 12], id="at_milestones"),
        pytest.param({"checkpoint_minutes": 10}, [12, 16, 18], id="chosen_minutes"),
    ],
)
def test_only_chosen_minutes_count_as_kept(tmp_path, monkeypatch, slow_steps, options, kept):
    monkeypatch.setenv("SLURM_JOB_ID", "1")
    milestones = {"steps": 18, "checkpoint_steps": 6, "keep_checkpoints": 3}
    assert fit(tmp_path, **milestones | options) == kept


def test_a_timed_one_at_which_the_run_then_ends_is_kept(tmp_path, monkeypatch, slow_steps):
    def crash(step):
        if (tmp_path / "checkpoints" / naming.name_of(4)).exists():
            raise KeyError

    monkeypatch.setenv("SLURM_JOB_ID", "1")
    save = Saver.save
    with monkeypatch.context() as patch, pytest.raises(KeyError):
        patch.setattr(Saver, "save", lambda saver, *a, **k: (save(saver, *a, **k), saver.finish()))
        fit(tmp_path, ranks=1, after_step=crash)
    assert fit(tmp_path, steps=4, resume="auto") == [4]
    assert fit(tmp_path, steps=6, resume="auto") == [4, 6]
