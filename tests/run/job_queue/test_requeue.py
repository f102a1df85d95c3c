"""When a job is requeued, over several allocations. test_contract.py launches the clients."""

import contextlib
import errno
import json
import os
import signal
from pathlib import Path
from unittest import mock

import pytest

from hpcai import Run
from hpcai.comm import alone
from hpcai.common import job_record
from hpcai.common.job_record import JobRecord, PatternRecord, TrainingRecord
from hpcai.errors import UsageError
from hpcai.run.queue import requeue, signals


@pytest.fixture(autouse=True)
def codes(monkeypatch, tmp_path):
    """The exit codes that were asked for in place of 1."""
    monkeypatch.setenv("HPCAI_JOB_FILE", str(tmp_path / "job"))
    monkeypatch.setattr(requeue.ending, "replace_failure_code", (asked := []).append)
    yield asked
    requeue._allocation_of.cache_clear()


@pytest.fixture
def warnings(monkeypatch):
    monkeypatch.setattr(requeue.log, "warn", (lines := []).append)
    return lines


def allocation(text):
    """Run trainings such as "a:0:5", in directory a from step 0 to 5. The last one is stopped.

    With "!" at the end it is killed instead, and "-" is stopped while it starts. "b:0:5<a" takes
    its first weights from a.
    """
    requeue._allocation_of.cache_clear()
    guard = requeue.RequeueGuard()
    for number, training in enumerate(text.strip("-!").split()):
        if number:
            guard.finish()
        training, _, weights = training.partition("<")
        directory, began, saved = training.split(":")
        guard = requeue.RequeueGuard(directory)
        guard.weights = weights
        guard.begin(int(began))
        guard.note_checkpoint(int(saved), f"{directory}/checkpoint")
    if not text.endswith("!"):
        guard.stop()


HISTORIES = {
    "resumes": ("a:0:5, a:5:9, a:9:12, a:12:13", [85, 85, 85, 85], 0),
    "resumes in a new directory": ("a:0:5, b:5:9 c:0:3, d:3:4", [85, 85, 85], 0),
    "never resumes": ("a:0:5, a:0:6", [85, 2], 1),
    "branches anew": ("a:50:55, b:50:56", [85, 2], 1),
    "begins anew after a kill": ("a:0:5!, b:0:5", [2], 1),
    "begins anew after an idle allocation": ("a:0:5, -, b:0:5", [85, 85, 2], 1),
    "folds": ("a:0:9 b:0:5, a:9:9 b:5:9 c:0:2, a:9:9 b:9:9 c:2:3", [85, 85, 85], 0),
    "repeated warm-up": ("w:0:2 a:0:5, w:0:2 a:5:9", [85, 85], 0),
    "an ensemble that never resumes": (", ".join(["a:0:4 b:0:2"] * 4), [85, 85, 85, 2], 3),
    "the same, named by the time": (
        ", ".join(f"2027-01-0{day}/a:0:4 2027-01-0{day}/b:0:2" for day in "1234"),
        [85, 85, 85, 2],
        3,
    ),
    "an ensemble that stops in different members": (
        "a:0:4 b:0:2, a:0:3, a:0:4 b:0:2, a:0:3",
        [85, 85, 85, 2],
        1,
    ),
    "folds that are skipped": ("a:0:9 b:0:5, b:5:9 c:0:5, c:5:7, c:7:9 d:0:1", [85] * 4, 0),
    "new trials in each allocation": (
        ", ".join(f"{name}1:0:9 {name}2:0:5" for name in "abcde"),
        [85] * 5,
        4,
    ),
    "warm starts": ("a:0:5, b:0:5<a, c:0:5<b, d:0:5<c, e:0:5<d", [85] * 5, 0),
    "the same warm start": ("a:0:5<base, b:0:5<base", [85, 2], 1),
    "sweep of new trials": ("a:0:5, b:0:9 c:0:9 d:0:5", [85, 85], 1),
    "one damaged checkpoint": ("a:0:5, a:5:9, a:5:9, a:9:12", [85, 85, 85, 85], 1),
    "always the same checkpoint": ("a:5:9, a:5:9, a:5:9, a:5:9", [85, 85, 85, 2], 3),
    "never starts": ("-, -, -", [85, 85, 2], 0),
    "never saves": ("a:0:5, a:5:5, a:5:5, a:5:5", [85, 85, 85, 2], 0),
    "bad luck": ("a:0:0, -, a:0:5, -, -, a:5:6", [85] * 6, 0),
}


@pytest.mark.parametrize("name", HISTORIES)
def test_history(codes, warnings, name):
    history, expected_codes, expected_warnings = HISTORIES[name]
    for text in history.split(", "):
        allocation(text)
    assert (codes, len(warnings)) == (expected_codes, expected_warnings)


UNNUMBERED = (
    '{"directory": "/out", "checkpoint": "c", "began": 0, "saved": 5, "seen": [], "fallbacks": 0}'
)


@pytest.mark.parametrize("text, code", [("0 /out dir", 2), (UNNUMBERED, 2), ("", 85)])
def test_a_record_without_a_format_number_counts(codes, tmp_path, text, code):
    (tmp_path / "job").write_text(text)
    allocation("a:0:5")
    assert codes == [code]


@pytest.mark.parametrize(
    "text", ["\0" * 80, "[]", "{}", "[" * 9999, UNNUMBERED[:-9], '{"checkpoint": "", "saved": "9"}']
)
def test_a_damaged_record_is_an_error_that_names_it(monkeypatch, tmp_path, text):
    monkeypatch.setenv("SLURM_RESTART_COUNT", "1")
    (tmp_path / "job").write_text(text)
    with pytest.raises(UsageError, match=f"{tmp_path}/job, got a damaged file"):
        allocation("a:0:5")


@pytest.mark.parametrize("empty", [JobRecord(), TrainingRecord(), PatternRecord()])
def test_a_record_of_a_later_format_is_refused(tmp_path, empty):
    path = tmp_path / "record"
    job_record.write(path, empty._replace(checkpoint="c"))
    assert json.loads(path.read_text())["format"] == 1
    assert job_record.read_part(path, empty).checkpoint == "c"
    path.write_text('{"format": 2}')
    with pytest.raises(UsageError, match=f"format 1 in {path}, got format 2; .* newer hpcai"):
        job_record.read_part(path, empty)


def test_a_record_is_synced_and_needs_no_room_to_change(monkeypatch, tmp_path):
    path = tmp_path / "job"
    monkeypatch.setattr(os, "fsync", (synced := []).append)
    job_record.write(path, JobRecord(checkpoint="a long name"))
    assert len(synced) == 2  # the file and its folder
    monkeypatch.setattr(Path, "touch", mock.Mock(side_effect=OSError(errno.EDQUOT, "full")))
    job_record.write(path, JobRecord(checkpoint="next"))
    assert job_record.read(path).checkpoint == "next"


def test_a_program_may_take_its_stopped_training_up_again(codes, tmp_path):
    allocation("a:0:5")
    assert not requeue.RequeueGuard("b").may_start()
    assert requeue.RequeueGuard("a").may_start()
    assert codes == [85, 1]
    assert not job_record.read(str(tmp_path / "job")).is_preempted


@pytest.mark.parametrize(
    "error, client", [(None, "finished"), (KeyError, ""), (UsageError, "began")]
)
def test_the_record_says_from_the_start_that_a_training_has_begun(tmp_path, error, client):
    job_record.write(tmp_path / "job", JobRecord(is_supervised=True, has_finished=True))
    with contextlib.suppress(KeyError, UsageError), Run(tmp_path / "run", comm=alone()):
        assert job_record.read(tmp_path / "job").client == "began"
        if error:
            raise error("of the program")
    assert job_record.read(tmp_path / "job").client == client


def test_a_new_rank_0_takes_the_record_over(monkeypatch, tmp_path):
    monkeypatch.setattr(requeue, "launch", lambda: mock.Mock(rank=1))
    job_record.write(tmp_path / "job", JobRecord(has_begun=True))
    guard = requeue.RequeueGuard("a", rank=1)
    guard.switch_to(0)
    guard.finish()
    assert job_record.read(tmp_path / "job").client == "finished"


def test_an_own_script_does_not_requeue_what_resumes_only_if_asked(codes, warnings, monkeypatch):
    monkeypatch.setenv("SLURM_JOB_ID", "7")
    monkeypatch.delenv("HPCAI_RESUME", raising=False)
    guard = requeue.RequeueGuard("a")
    guard.resume_only_if_asked("a hook")
    assert "HPCAI_RESUME=auto" in guard.stop()
    assert codes == [2]


def test_a_job_without_a_record_is_only_warned(codes, warnings, monkeypatch):
    monkeypatch.delenv("HPCAI_JOB_FILE")
    monkeypatch.setenv("SLURM_RESTART_COUNT", "1")
    allocation("a:0:5 b:0:5")
    assert (codes, len(warnings)) == ([85], 1)


def test_signals_that_the_program_has_chosen_or_handles_stay(monkeypatch):
    assert signals.with_sites(["USR1"]) == ["USR1"]
    before = signal.signal(signal.SIGUSR2, print)
    try:
        assert "USR2" not in signals.with_sites(signals.DEFAULT)
    finally:
        signal.signal(signal.SIGUSR2, before)
    monkeypatch.setenv("HPCAI_SIGNALS", "KILL")
    with pytest.raises(UsageError, match="HPCAI_SIGNALS is 'KILL'"):
        signals.with_sites(signals.DEFAULT)


def test_the_finished_origin_of_a_branch_repeats_nothing(warnings):
    allocation("a:0:10 b:10:15")
    requeue._allocation_of.cache_clear()
    requeue.RequeueGuard("a").begin(10, has_own_checkpoint=True)
    assert not warnings


def test_a_handler_that_is_set_within_the_run_stays(tmp_path):
    calls = []
    with Run(tmp_path / "run", comm=alone()) as run:
        run.track(calls=calls)
        signal.signal(signal.SIGUSR2, lambda *_: calls.append(1))
        for _ in run.steps(3):
            signal.raise_signal(signal.SIGUSR2)
    assert len(calls) == 3
    assert signal.signal(signal.SIGUSR2, signal.SIG_DFL) != signal.SIG_DFL
