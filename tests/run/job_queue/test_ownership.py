"""Which start continues an unfinished training. tests/torch/test_ownership.py has the frameworks."""

import errno
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from hpcai.errors import UsageError
from hpcai.run.queue import ownership
from hpcai.run.queue.ownership import Ownership

SUBMITTED = {"SLURM_JOB_ID": "1", "HPCAI_JOB_FILE": "job-1"}
REQUEUED = SUBMITTED | {"SLURM_RESTART_COUNT": "1"}
AGAIN = {"SLURM_JOB_ID": "2", "HPCAI_JOB_FILE": "job-2"}
OWN_SCRIPT = {"SLURM_JOB_ID": "1"}
OWN_REQUEUE = OWN_SCRIPT | {"SLURM_RESTART_COUNT": "1"}


@pytest.fixture
def start(monkeypatch, tmp_path):
    """Return a function that begins a new process, as far as the module can tell."""
    monkeypatch.chdir(tmp_path)
    Path("a.yaml").write_text("lr: 1")

    def begin_process(words="train --config=a.yaml", **variables):
        for name in (*REQUEUED, *ownership.TASK_VARIABLES):
            monkeypatch.delenv(name, raising=False)
        for name, value in variables.items():
            monkeypatch.setenv(name, value)
        monkeypatch.setattr(sys, "argv", words.split())
        monkeypatch.setattr(ownership, "_ended", [])
        ownership.this_command.cache_clear()
        ownership._is_first_command.cache_clear()

    yield begin_process
    ownership.this_command.cache_clear()


def train(ending="preempted", directory=None):
    """Make one more step, and return the step at which the training began."""
    owner = Ownership(Path("root"), directory)
    first = owner.record.step if owner.checkpoint else 0
    owner.begin()
    checkpoint = Path("root", f"{owner.path.stem[-6:]}.ckpt")
    checkpoint.touch()
    owner.note(first + 1, checkpoint, was_preempted=ending == "preempted")
    owner.end({"preempted": SystemExit(85), "failed": OSError(), "finished": None}[ending])
    return first


STARTS = {
    "a requeue": (SUBMITTED, "failed", REQUEUED, True),
    "a requeue with the time in its arguments": (
        SUBMITTED,
        "failed",
        REQUEUED | {"words": "t"},
        True,
    ),
    "a new job after an error": (SUBMITTED, "failed", AGAIN, True),
    "by hand after a job": (SUBMITTED, "failed", {}, True),
    "by hand after a signal": ({}, "preempted", {}, True),
    "by hand after an error": ({}, "failed", {}, False),
    "after the end": (SUBMITTED, "finished", REQUEUED, False),
    "another command": (SUBMITTED, "preempted", AGAIN | {"words": "train --lr=2"}, False),
    "another task": (SUBMITTED, "preempted", AGAIN | {"SLURM_ARRAY_TASK_ID": "1"}, False),
    "an own script's requeue": (OWN_SCRIPT, "failed", OWN_REQUEUE, True),
    "an own script's next command": (OWN_SCRIPT, "preempted", OWN_SCRIPT | {"words": "t"}, False),
    "an own script's first command": (OWN_SCRIPT, "preempted", OWN_REQUEUE | {"words": "t"}, False),
}


@pytest.mark.parametrize("case", STARTS)
def test_who_continues(start, case):
    first, ending, second, continues = STARTS[case]
    start(**first)
    train(ending)
    start(**second)
    assert train("finished") == continues
    if ending == "preempted" and not continues:
        start(**first)
        assert train() == 1


def test_of_two_commands_in_one_job_each_gets_only_its_own(start):
    for words, ending in (("a", "finished"), ("b", "preempted")):
        start(words, **SUBMITTED)
        train(ending)
    for words, first in (("a", 0), ("b", 1)):
        start(words, **REQUEUED)
        assert train("finished") == first


@pytest.mark.parametrize(
    "first, second, resumes",
    [("trial_0", "trial_1", 0), ("out/2027-01-04/09-00-00", "out/2027-01-05/13-02-00", 1)],
)
def test_another_directory_is_another_training_unless_it_is_named_by_the_time(
    start, first, second, resumes
):
    start(**SUBMITTED)
    train("preempted", first)
    start(**REQUEUED)
    assert train("finished", second) == resumes


def test_an_edited_configuration_is_another_experiment_except_in_its_own_job(start):
    start(**SUBMITTED)
    train()
    Path("a.yaml").write_text("lr: 2")
    start(**AGAIN)
    assert train() == 0
    start(**REQUEUED)
    assert train() == 1


def test_a_job_that_has_ended_well_leaves_no_pruned_trial_to_the_next(start):
    start(**SUBMITTED)
    assert [train("failed"), train("failed")] == [0, 0]
    assert len(ownership.records_in(Path("root"))) == 1
    Path("job-1").unlink()
    start(**AGAIN)
    assert train() == 0


@pytest.mark.parametrize("skips", [False, True])
@pytest.mark.parametrize("names, resumes", [(("a", "b"), 1), (("a", "a"), 0), ((None, None), 0)])
def test_only_a_directory_tells_a_later_training(start, names, resumes, skips):
    start(**SUBMITTED)
    train("finished", names[0])
    train("preempted", names[1])
    start(**REQUEUED)
    assert skips or train("finished", names[0]) == 0
    assert train("finished", names[1]) == resumes


def test_a_moved_project_continues_but_its_files_are_not_vouched_for(start, tmp_path, monkeypatch):
    Path("here").mkdir()
    monkeypatch.chdir("here")
    start()
    train()
    assert (owner := Ownership(Path("root"))).vouches_for(owner.checkpoint)
    monkeypatch.chdir(shutil.copytree(tmp_path / "here", tmp_path / "there"))
    start()
    assert not (owner := Ownership(Path("root"))).vouches_for(owner.checkpoint)
    assert train() == 1


def test_a_training_that_runs_is_left_to_itself(start):
    start(**SUBMITTED)
    train()
    (path,) = ownership.records_in(Path("root"))
    holds = "import fcntl, sys; fcntl.lockf(file := open(sys.argv[1], 'r+'), 2); print(); input()"
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen([sys.executable, "-uc", holds, path], **pipes) as other:
        other.stdout.readline()
        start(**AGAIN)
        assert train() == 0


def test_a_damaged_record_is_named_and_holds_no_argument(start):
    start("train --token=secret")
    train()
    (path,) = ownership.records_in(Path("root"))
    assert "secret" not in path.read_text()
    path.write_text("")
    with pytest.raises(UsageError, match=path.name):
        train()


def test_a_folder_that_cannot_be_read_is_not_taken_for_one_without_records(start, monkeypatch):
    def fail(path):
        raise OSError(errno.EIO, "Input/output error", str(path))

    start(**SUBMITTED)
    train()
    monkeypatch.setattr(os, "listdir", fail)
    with pytest.raises(OSError, match="Input/output error"):
        Ownership(Path("root"))


def test_two_modules_of_a_package_are_two_commands(tmp_path):
    """A package that imports Lightning makes hpcai read the command before its module has begun."""
    package = tmp_path / "package"
    package.mkdir()
    (package / "__init__.py").write_text(
        "from hpcai.run.queue import ownership\nprint(*ownership.this_command().words)"
    )
    (package / "pretrain.py").touch()
    line = [sys.executable, "-m", "package.pretrain", "--fast"]
    assert subprocess.check_output(line, cwd=tmp_path, text=True) == "package.pretrain --fast\n"
