"""A framework learns how long its signal leaves, and leaves USR1 to a program that uses it."""

import faulthandler
import signal
import sys
import time

import pytest

from tests.support import command
from tests.support.submit.slurm_cluster import Cluster, refused, wait_for

preemption = pytest.importorskip("hpcai.torch.frameworks.preemption", exc_type=ImportError)

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    "noted, longest_s",
    [("990 1110", 33), ("990 99999", 393), ("900 1020", -1), ("990 ", -1), ("990 NONE", -1)],
)
def test_half_of_the_time_stays_for_the_checkpoint(tmp_path, monkeypatch, noted, longest_s):
    monkeypatch.setenv("HPCAI_JOB_FILE", str(tmp_path / "job"))
    monkeypatch.setattr(time, "time", lambda: 1000)
    training = preemption.WatchedTraining(1, "cpu", "out", 0, "")
    assert not training.has_time_for(0)
    (tmp_path / "job.deadline").write_text(noted)
    assert sum(map(training.has_time_for, range(1000))) == longest_s + 1


@pytest.mark.parametrize(
    "dumps, job_file, answers", [(False, "", True), (True, "", False), (True, "job", True)]
)
def test_faulthandler_keeps_its_signal_outside_a_job(monkeypatch, dumps, job_file, answers):
    monkeypatch.setenv("HPCAI_JOB_FILE", job_file)
    monkeypatch.setattr(preemption.signal_handlers, "install", lambda: None)
    before = signal.signal(signal.SIGUSR1, signal.SIG_DFL)
    try:
        if dumps:
            faulthandler.register(signal.SIGUSR1, sys.__stderr__)
        with preemption.WatchedTraining(1, "cpu", "out", 0, "") as training:
            training.answer_signals()
    finally:
        faulthandler.unregister(signal.SIGUSR1)
        signal.signal(signal.SIGUSR1, before or signal.SIG_DFL)
    assert training.handles_signals == answers


COPIES_THE_DEADLINE = """
import os, pathlib, time
deadline = pathlib.Path(os.environ["HPCAI_JOB_FILE"] + ".deadline")
pathlib.Path("started").touch()
while not (deadline.exists() and deadline.read_text()):
    time.sleep(0.1)
deadline.rename("noted")
"""


@pytest.mark.parametrize("is_preempted", [False, True])
def test_slurm_tells_the_time_limit_or_the_grace_time(tmp_path, request, is_preempted):
    if why := refused():
        pytest.skip(why)
    slurm = Cluster(preempt_send_user_signal=True)
    request.addfinalizer(slurm.close)
    (tmp_path / "train.py").write_text(COPIES_THE_DEADLINE)
    words = "--time=30:00 -- hpcai torch train.py"
    submit = [sys.executable, "-m", "hpcai.submit", *words.split()]
    job = slurm.say(*submit, env=command.environment(), cwd=tmp_path).split()[1].strip(",")
    wait_for((tmp_path / "started").exists, "the start")
    if is_preempted:
        slurm.say("sbatch", "-phigh", "-N3", "--exclusive", "--wrap=true", cwd=tmp_path)
    else:
        slurm.run("scancel", "--batch", "--signal=USR1", job)
    wait_for((tmp_path / "noted").exists, "the deadline")
    signaled_at, ends_at = map(int, (tmp_path / "noted").read_text().split())
    assert ends_at - signaled_at in (range(21) if is_preempted else range(1500, 1801))
