"""Event files have the curves of a run, and a resumed run hides what it repeats."""

import math
import resource

import numpy as np
import pytest

pytest.importorskip("tensorboardX")
from tensorboardX.proto import event_pb2

import hpcai
from hpcai.comm import threads
from hpcai.monitor import tensorboard
from hpcai.monitor.event import Event
from hpcai.monitor.tensorboard import TensorBoard
from tests.support.monitor.tensorboard import records

STEP = {
    "loss": 0.5,
    "lr": 0.1,
    "grad_norm": None,
    "samples_per_s": 1000.0,
    "step_ms": 500.0,
    "comm_ms": 100.0,
    "epoch": 1,
}


def test_a_full_disk_does_not_hold_a_run_up(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(tensorboard, "STEP_S", 0.0)
    sink = TensorBoard(tmp_path)
    sink.open({"step": 0})
    size = next(tmp_path.iterdir()).stat().st_size
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (size + 9, limits[1]))
    try:
        for step in range(1, 50):
            sink.event(Event("step", step, STEP))
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
    sink.event(Event("step", 50, STEP))
    sink.close()
    assert [event.step for event in records(tmp_path)] == [0, 50]
    assert capsys.readouterr().err.count("cannot be written") == 1


def test_a_file_that_cannot_be_created_does_not_end_the_run(tmp_path, capsys):
    """As where a recovery has a new first rank while the disk is full."""
    (tmp_path / "file").touch()
    sink = TensorBoard(tmp_path / "file" / "tensorboard")
    sink.open({"step": 3})
    sink.event(Event("step", 4, STEP))
    sink.close()
    assert (
        capsys.readouterr().err.count("cannot be written: Not a directory; the run continues") == 1
    )


def test_scalars_are_those_of_the_events(tmp_path, monkeypatch):
    monkeypatch.setattr(tensorboard, "STEP_S", 0.0)
    sink = TensorBoard(tmp_path)
    sink.open({"step": 10, "options": {"mesh": "dp=4", "zero": 0}})
    sink.event(Event("step", 11, STEP))
    sink.event(Event("epoch", 12, {"test_loss": 0.25, "test_accuracy": None}))
    sink.close()
    events = list(records(tmp_path))
    scalars = {
        value.tag: (event.step, value.simple_value)
        for event in events
        for value in event.summary.value
    }
    assert scalars["train/loss"] == (11, 0.5)
    assert scalars["test/loss"] == (12, 0.25)
    assert not {"train/gradient_norm", "test/accuracy", "epoch", "loss"} & scalars.keys()
    assert any(
        event.session_log.status == event_pb2.SessionLog.START and event.step == 11
        for event in events
    )


def test_a_fast_loop_keeps_the_last_value_of_each_name_under_its_own_step(tmp_path, monkeypatch):
    monkeypatch.setattr(tensorboard, "STEP_S", math.inf)
    with hpcai.Run(tmp_path, threads.alone(), tensorboard=True, quiet=True) as run:
        run.track(count=np.zeros(1))
        for step in run.steps(50):
            run.log(epoch=step // 10, loss=1e300, **{"train/loss": math.nan})
            if step == 6:
                run.log(**{"eval/recall@5": 0.75})
        run.log(score=2.0)
    events = list(records(tmp_path / "tensorboard"))
    scalars = [
        (value.tag, event.step, str(value.simple_value))
        for event in events
        for value in event.summary.value
    ]
    assert [scalar for scalar in scalars if scalar[0] != "step_ms"] == [
        ("eval/recall@5", 7, "0.75"),
        ("epoch", 50, "4.0"),
        ("loss", 50, "inf"),
        ("train/loss", 50, "nan"),
        ("score", 50, "2.0"),
    ]
