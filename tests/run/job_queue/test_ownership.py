"""Which start continues an unfinished training. tests/torch/test_ownership.py has the frameworks."""

import errno
import json
import os
import shutil
import subprocess
import sys
import uuid
from pathlib import Path

import pytest

from hpcai.common import job_record, job_record_migration
from hpcai.errors import UsageError
from hpcai.run.queue import continuation, ownership
from hpcai.run.queue.ownership import Ownership

SUBMITTED = {"SLURM_JOB_ID": "1", "HPCAI_JOB_FILE": "job-1"}
REQUEUED = SUBMITTED | {"SLURM_RESTART_COUNT": "1"}
AGAIN = {"SLURM_JOB_ID": "2", "HPCAI_JOB_FILE": "job-2"}
OWN_SCRIPT = {"SLURM_JOB_ID": "1"}
OWN_REQUEUE = OWN_SCRIPT | {"SLURM_RESTART_COUNT": "1"}
ASKED = {"HPCAI_RESUME": "auto"}


@pytest.fixture(autouse=True)
def resumes_are_asked_for():
    """Replace the folder's fixture, since these tests tell their starts apart themselves."""


@pytest.fixture
def start(monkeypatch, tmp_path):
    """Return a function that begins a new process, as far as the module can tell."""
    monkeypatch.chdir(tmp_path)

    def begin_process(**variables):
        for name in (*REQUEUED, *ASKED):
            monkeypatch.delenv(name, raising=False)
        for name, value in variables.items():
            monkeypatch.setenv(name, value)
        monkeypatch.setattr(ownership, "_ended", {})
        monkeypatch.setattr(ownership, "_failed", set())
        monkeypatch.setattr(continuation, "_PROCESS", uuid.uuid4().hex)
        monkeypatch.setattr(continuation, "_lineage", continuation._PROCESS)

    return begin_process


def train(ending="preempted", stage=None, **changes):
    """Make one more step. Return the step at which the training began, or "finished"."""
    owner = Ownership("root", stage)
    owner.drop_abandoned()
    first = owner.record.step if owner.continue_work() else 0
    owner.begin()
    if owner.record.is_finished:
        owner.end()
        return "finished"
    checkpoint = Path("root", f"{owner.path.stem[-6:]}.ckpt")
    checkpoint.parent.mkdir(exist_ok=True)
    checkpoint.touch()
    owner.note(first + 1, checkpoint, was_preempted=ending == "preempted", **changes)
    if ending == "finished" and owner.final_state:
        Path(owner.final_state).touch()
        owner.finish(first + 1)
    owner.end({"preempted": SystemExit(85), "failed": OSError(), "finished": None}[ending])
    return first


STARTS = {
    "a requeue": (SUBMITTED, "failed", REQUEUED, 1),
    "a requeue after the end": (SUBMITTED, "finished", REQUEUED, "finished"),
    "a new job": (SUBMITTED, "preempted", AGAIN, 0),
    "a new job that asks": (SUBMITTED, "failed", AGAIN | ASKED, 1),
    "by hand": ({}, "preempted", {}, 0),
    "by hand, asking": ({}, "failed", ASKED, 1),
    "by hand, asking after the end": ({}, "finished", ASKED, 0),
    "an own script's requeue": (OWN_SCRIPT, "failed", OWN_REQUEUE, 1),
    "an own script's next command": (OWN_SCRIPT, "preempted", OWN_SCRIPT, 0),
    "the next command of a job that asks": (SUBMITTED, "finished", SUBMITTED | ASKED, 0),
}


@pytest.mark.parametrize("case", STARTS)
def test_who_continues(start, case):
    first, ending, second, expected = STARTS[case]
    start(**first)
    train(ending)
    start(**second)
    assert train("finished") == expected


@pytest.mark.parametrize("again", [REQUEUED, AGAIN | ASKED])
def test_of_two_commands_in_one_job_each_gets_only_its_own(start, again):
    for ending in ("finished", "preempted"):
        start(**SUBMITTED)
        train(ending)
    for expected in ("finished", 1):
        start(**again)
        assert train("finished") == expected


@pytest.mark.parametrize(
    "first, second, stages, expected",
    [
        (SUBMITTED, REQUEUED, "ab", ["finished", 1]),
        (SUBMITTED, REQUEUED, "aa", ["finished", 1]),
        (SUBMITTED, REQUEUED, "ab", [1]),
        ({}, ASKED, "aa", [0, 1]),
    ],
)
def test_each_stage_gets_only_its_own(start, first, second, stages, expected):
    start(**first)
    train("finished", stages[0])
    train("preempted", stages[1])
    start(**second)
    assert [train("finished", stage) for stage in stages[-len(expected) :]] == expected


@pytest.mark.parametrize("stage, expected", [("a", "finished"), ("b", 0)])
def test_the_variable_gives_a_finished_training_only_to_the_same_settings(start, stage, expected):
    start(**OWN_SCRIPT)
    train("finished", "a")
    start(**ASKED)
    assert train("finished", stage) == expected


def test_a_checkpoint_that_is_not_whole_is_continued_only_if_asked(start):
    start(**SUBMITTED)
    train(is_whole=False)
    start(**REQUEUED)
    with pytest.raises(UsageError, match="HPCAI_RESUME=auto"):
        train()
    assert Ownership("root").continue_work(has_word=True)


@pytest.mark.parametrize("is_renamed", [False, True])
def test_a_pending_checkpoint_counts_only_if_it_has_got_its_name(start, is_renamed):
    start(**SUBMITTED)
    owner = Ownership("root")
    owner.folder.mkdir()
    for name in ("partial", "last.ckpt"):  # the second is another job's
        (owner.folder / name).touch()
    owner.update(pending="last.ckpt", pending_inode=os.stat("root/partial").st_ino)
    owner.end(SystemExit(85))
    if is_renamed:
        os.replace("root/partial", "root/last.ckpt")
    start(**REQUEUED)
    assert bool(Ownership("root").continue_work()) == is_renamed


def test_a_pruned_trial_leaves_no_record_to_the_next(start):
    start(**SUBMITTED)
    assert [train("failed"), train("failed")] == [0, 0]
    assert len(ownership.records_in(Path("root"))) == 1


def test_a_job_s_end_deletes_only_its_own_final_states(start):
    for job, ending in ((SUBMITTED, "finished"), (AGAIN, "finished"), (SUBMITTED, "preempted")):
        start(**job)
        train(ending)
    job_record.remove_finished_trainings("job-1")
    left = ownership.records_in(Path("root")).values()
    assert [(one.job, one.is_finished) for one in left] == [("2", True), ("1", False)]
    assert len(list(Path("root").glob("*.final"))) == 1


@pytest.mark.parametrize("variables", [OWN_REQUEUE, ASKED])
def test_a_record_without_a_stage_is_continued(start, variables):
    Path("root").mkdir()
    Path("root/a.ckpt").touch()
    fields = {"inputs": "", "job": "1", "directory": "a", "checkpoint": "a.ckpt", "step": 6}
    Path("root/_hpcai-training-0.json").write_text(json.dumps(fields))
    start(**variables)
    (record,) = Ownership("root").others.values()
    assert record.stage == job_record_migration.stage_in("a")
    assert train() == 6


def test_a_moved_project_continues_but_its_files_are_not_vouched_for(start, tmp_path, monkeypatch):
    Path("here").mkdir()
    monkeypatch.chdir("here")
    start()
    train()
    start(**ASKED)
    assert (owner := Ownership("root")).vouches_for(owner.continue_work())
    monkeypatch.chdir(shutil.copytree(tmp_path / "here", tmp_path / "there"))
    assert not (owner := Ownership("root")).vouches_for(owner.continue_work())
    assert train() == 1


def test_a_training_that_runs_is_left_to_itself(start):
    start(**SUBMITTED)
    train()
    (path,) = ownership.records_in(Path("root"))
    holds = "import fcntl, sys; fcntl.lockf(file := open(sys.argv[1], 'r+'), 2); print(); input()"
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen([sys.executable, "-uc", holds, path], **pipes) as other:
        other.stdout.readline()
        start(**AGAIN, **ASKED)
        assert train() == 0


def test_a_damaged_record_is_named_and_holds_no_setting(start):
    start()
    train(stage="token=secret")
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


@pytest.mark.slow
def test_data_in_memory_tell_stages_apart():
    torch = pytest.importorskip("torch")
    from hpcai.torch.frameworks.preemption import outline

    def forms(value):
        x = torch.full((300, 2), value)
        return [x, x.numpy(), torch.utils.data.TensorDataset(x), [{"x": row} for row in x]]

    for first, again, other in zip(forms(1.0), forms(1.0), forms(2.0), strict=True):
        assert outline([], first) == outline([], again) != outline([], other)
