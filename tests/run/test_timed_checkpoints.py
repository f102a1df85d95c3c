"""The checkpoints of the default ten minutes displace none that the program keeps."""

import contextlib

import numpy as np
import pytest

from hpcai.checkpoint import naming, storage
from hpcai.run import steps
from tests.support.run.loops import start

MILESTONES = {"checkpoint_steps": 5, "keep_checkpoints": 3}


class Crash(Exception):
    """Ends a run without a checkpoint."""


@pytest.fixture
def train(tmp_path, monkeypatch):
    """Return a function that trains, and returns the stored steps. A step takes five minutes."""
    clock = [0.0]
    monkeypatch.setattr(steps, "monotonic", lambda: clock[0])

    def train(loop, crash_at=None, nan_from=np.inf, ranks=1, **settings):
        def body(run, make):
            weights = run.track(weights=np.ones(3))
            for _ in loop(run):
                if run.step == crash_at:
                    run._job.saver.finish()
                    raise Crash
                weights[0] = np.nan if run.step >= nan_from else 1
                run.comm.barrier()
                clock[0] += 300 * (run.comm.rank == 0)
                run.comm.barrier()
                make(0)

        with contextlib.suppress(Crash):
            start(tmp_path, body, ranks, **settings)
        store = storage.open_store(settings.get("checkpoint_dir", tmp_path / "checkpoints"))
        return [*map(naming.step_of, store.names())]

    return train


def until(total):
    return lambda run: run.steps(total)


@pytest.mark.parametrize("is_remote", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_milestones_stay_across_restarts(train, tmp_path, is_remote):
    settings = MILESTONES | ({"checkpoint_dir": f"memory://{tmp_path}"} if is_remote else {})
    assert train(until(15), crash_at=9, **settings) == [5, 9]
    assert train(until(15), crash_at=14, **settings) == [5, 10, 14]
    assert train(until(15), ranks=3, **settings) == [5, 10, 15]


def test_milestones_stay_through_preemptions(train):
    for stop, kept in ((1, [2]), (6, [2, 5, 7]), (7, [5, 7, 8]), (11, [5, 10, 12])):
        assert train(until(15), leave_at=stop, **MILESTONES) == kept
    assert train(until(15), ranks=3, **MILESTONES) == [5, 10, 15]


@pytest.mark.parametrize(
    "settings, kept",
    [
        pytest.param(MILESTONES, [5, 10, 15], id="default"),
        pytest.param(MILESTONES | {"checkpoint_minutes": 10.0}, [12, 14, 15], id="chosen_minutes"),
        pytest.param({"keep_checkpoints": 3}, [12, 14, 15], id="only_minutes"),
        pytest.param(MILESTONES | {"leave_at": 6}, [5, 7], id="preempted"),
        pytest.param(MILESTONES | {"keep_checkpoints": 1, "crash_at": 14}, [10, 14], id="keep_one"),
        pytest.param(MILESTONES | {"keep_checkpoints": 1, "nan_from": 7}, [7, 15], id="nan"),
    ],
)
def test_what_is_kept(train, settings, kept):
    assert train(until(15), ranks=3, **settings) == kept


def test_a_preemption_at_a_timed_step_is_kept(train):
    train(until(10), leave_at=6, **MILESTONES)
    assert train(until(10), **MILESTONES) == [5, 7, 10]


def test_a_timed_one_at_which_the_run_then_ends_is_kept(train):
    assert train(until(10), crash_at=7, **MILESTONES) == [5, 7]
    train(until(7), ranks=3, **MILESTONES)
    assert train(until(10), **MILESTONES) == [5, 7, 10]


def test_the_ends_of_epochs_stay(train):
    def epochs(run):
        for _ in run.epochs(3):
            yield from run.batches(range(5))

    assert train(epochs, crash_at=9, keep_checkpoints=3) == [5, 9]
    assert train(epochs, keep_checkpoints=3) == [5, 10, 15]


def test_passing_a_finished_loop_leaves_a_timed_one_timed(train):
    def two_loops(run):
        yield from run.steps(5)
        yield from run.steps(15)

    assert train(two_loops, crash_at=9, **MILESTONES) == [5, 9]
    assert train(two_loops, **MILESTONES) == [5, 10, 15]


def test_a_requested_one_is_kept(train):
    def requesting(run):
        for step in run.steps(10):
            if step == 6:
                run.request_checkpoint()
            yield step

    assert train(requesting, **MILESTONES) == [5, 7, 10]
