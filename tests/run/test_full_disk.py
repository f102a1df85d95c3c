"""A checkpoint that finds no room takes that of the one which it would replace."""

import contextlib
import errno
import os
import subprocess
import sys

import numpy as np
import pytest

import hpcai
from hpcai.checkpoint import naming, pieces
from hpcai.checkpoint.local import LocalStore
from hpcai.errors import CheckpointError
from hpcai.run import steps
from tests.support.command import wait_for
from tests.support.run.loops import start
from tests.support.run.ranks import on_ranks


def limit(monkeypatch, room, method="writing", number=errno.ENOSPC):
    """Let a method fail if `room` checkpoints exist. Of two nodes, only the second fails."""
    real = getattr(LocalStore, method)

    def limited(store, *arguments):
        is_full = len(store.names()) + (store.folder / ".spare").exists() >= room
        if is_full and naming.shard(0, 2) not in arguments:
            raise OSError(number, os.strerror(number))
        return real(store, *arguments)

    monkeypatch.setattr(LocalStore, method, limited)


def stored(folder):
    return [*map(naming.step_of, LocalStore(folder / "checkpoints").names())]


def train(folder, total, ranks=1, leave_at=None, in_step=lambda run: None, **settings):
    def body(run, make):
        run.track(weights=np.ones(5000), own=hpcai.per_rank(np.ones(3)))
        for step in run.steps(total):
            in_step(run)
            make(step)

    start(folder, body, ranks, leave_at, **{"checkpoint_steps": 2} | settings)
    return stored(folder)


@pytest.mark.parametrize("in_pieces", [False, True])
@pytest.mark.parametrize("method", ["writing", "commit"])
@pytest.mark.parametrize("ranks, number", [(1, errno.ENOSPC), (3, errno.EDQUOT)])
def test_room_for_two_costs_no_step(
    tmp_path, monkeypatch, capsys, in_pieces, method, ranks, number
):
    monkeypatch.setattr(pieces, "image_fits", lambda *_: not in_pieces)
    limit(monkeypatch, 2, method, number)
    limit(monkeypatch, 2, "probe", number)
    assert train(tmp_path, 9, ranks, leave_at=6) == [6, 7]
    monkeypatch.setattr(LocalStore, "free_bytes", lambda store: 1000)
    assert train(tmp_path, 9, ranks) == [8, 9]
    warnings = capsys.readouterr().err
    assert "step-000000002 was removed to make room for step-000000006" in warnings
    assert "could not be written" not in warnings


@pytest.mark.parametrize("keep, left", [(100, [2, 4, 6, 8]), (4, [4, 6, 8]), (1, [8])])
def test_a_quota_that_others_fill_costs_only_what_one_checkpoint_replaces(
    tmp_path, monkeypatch, keep, left
):
    train(tmp_path, 8, ranks=3, keep_checkpoints=keep)
    with monkeypatch.context() as patch:
        limit(patch, 0, "commit", errno.EDQUOT)
        for _ in range(2):  # each start fails to write four checkpoints
            with pytest.raises(CheckpointError, match="Disk quota exceeded"):
                train(tmp_path, 16, ranks=3, keep_checkpoints=keep)
            assert stored(tmp_path) == left
    assert train(tmp_path, 10, ranks=3, keep_checkpoints=keep) == [*left, 10][-keep:]


@pytest.mark.parametrize(
    "method, is_damaged, left",
    [
        pytest.param("commit", False, [5, 10], id="a_byte_is_free"),
        pytest.param("writing", False, [5, 7], id="beyond_the_quota"),
        pytest.param("commit", True, [5, 7], id="no_other_is_intact"),
    ],
)
def test_a_timed_one_gives_up_the_last_room(tmp_path, monkeypatch, method, is_damaged, left):
    def in_step(run):
        run._job.saver.finish()
        clock[0] += 300
        if is_damaged and run.step == 8:
            (shard,) = tmp_path.glob("checkpoints/*5/shard*")
            shard.write_bytes(shard.read_bytes()[:-7] + b"damaged")

    clock = [0.0]
    monkeypatch.setattr(steps, "monotonic", lambda: clock[0])
    limit(monkeypatch, 2, method)
    with contextlib.suppress(CheckpointError):
        train(tmp_path, 10, in_step=in_step, checkpoint_steps=5)
    assert stored(tmp_path) == left


@pytest.mark.parametrize("has_grown, leave_at", [(True, None), (False, 7)])
def test_a_timed_one_stays_if_the_next_may_fail_too(tmp_path, monkeypatch, has_grown, leave_at):
    def body(run, make):
        state = run.track(state=[np.ones(5000)])
        for step in run.steps(10):
            run._job.saver.finish()
            clock[0] += 300
            if has_grown and step == 9:
                state.append(np.ones(50_000))
            make(step)

    @contextlib.contextmanager
    def writing_until_full(store, name, file):
        def append(content):
            used = sum(path.stat().st_size for path in store.folder.rglob("*shard*"))
            if used + content.nbytes > 110_000:
                raise OSError(errno.EDQUOT, os.strerror(errno.EDQUOT))
            real_append(content)

        with writing(store, name, file) as real_append:
            yield append

    clock = [0.0]
    writing = LocalStore.writing
    monkeypatch.setattr(steps, "monotonic", lambda: clock[0])
    monkeypatch.setattr(LocalStore, "writing", writing_until_full)
    with contextlib.suppress(CheckpointError):
        start(tmp_path, body, 1, leave_at, checkpoint_steps=5)
    assert stored(tmp_path) == [5, 7]


def test_a_start_does_not_count_on_the_room_of_kept_checkpoints(tmp_path, monkeypatch):
    train(tmp_path, 6, keep_checkpoints=9)
    monkeypatch.setattr(LocalStore, "free_bytes", lambda store: 1000)
    with pytest.raises(CheckpointError, match="lower keep_checkpoints"):
        train(tmp_path, 8, keep_checkpoints=9)
    assert train(tmp_path, 8, keep_checkpoints=3) == [4, 6, 8]


def test_the_votes_of_later_steps_write_it_again(tmp_path, monkeypatch):
    def in_step(run):
        durable.append(run._job.saver.durable)
        if run.step < 3:
            run.request_checkpoint()
        elif run._job.saver.in_flight:
            wait_for(run._job.votes.any)

    limit(monkeypatch, 2)
    durable = []
    assert train(tmp_path, 9, in_step=in_step, checkpoint_steps=None) == [3, 9]
    assert durable[-1] == 3


def test_the_warning_comes_before_the_first_step(tmp_path, monkeypatch, capsys):
    def in_step(run):
        assert "expected room for 3 checkpoints" in capsys.readouterr().err

    monkeypatch.setattr(LocalStore, "free_bytes", lambda store: 125_000)
    train(tmp_path, 1, in_step=in_step)


@pytest.mark.parametrize("room, number, left", [(1, errno.ENOSPC, [2]), (2, errno.EIO, [2, 4])])
def test_the_last_one_stays_and_other_errors_remove_none(tmp_path, monkeypatch, room, number, left):
    limit(monkeypatch, room, number=number)
    with pytest.raises(CheckpointError, match="could not be written"):
        train(tmp_path, 6)
    assert stored(tmp_path) == left


@pytest.mark.parametrize("keep", [1, 2])
def test_spare_files_go_before_a_checkpoint(tmp_path, monkeypatch, capsys, keep):
    limit(monkeypatch, keep + 1)
    assert train(tmp_path, 10, keep_checkpoints=keep) == [8, 10][-keep:]
    assert "was removed" not in capsys.readouterr().err


def test_the_older_one_stays_if_the_newest_is_damaged(tmp_path, monkeypatch):
    def damage(run):
        (shard,) = tmp_path.glob("checkpoints/*4/shard*")
        shard.write_bytes(shard.read_bytes()[:-7] + b"damaged")

    train(tmp_path, 4)
    limit(monkeypatch, 2)
    assert train(tmp_path, 5, in_step=damage) == [2, 5]


def test_the_last_one_without_a_nan_stays(tmp_path, monkeypatch):
    def diverge(run):
        run["weights"][0] = np.nan if run.step > 2 else 1

    limit(monkeypatch, 3)
    assert train(tmp_path, 10, in_step=diverge) == [2, 8, 10]


def test_the_one_that_resume_names_stays(tmp_path, monkeypatch):
    train(tmp_path, 4)
    limit(monkeypatch, 2)
    origin = tmp_path / "checkpoints" / naming.name_of(2)
    monkeypatch.setattr(LocalStore, "set_aside", lambda *_: "")
    with pytest.raises(CheckpointError, match="could not be written"):
        train(tmp_path, 7, resume=origin, checkpoint_steps=None)
    assert stored(tmp_path) == [2, 4]


def test_fit_keeps_its_best_one(tmp_path, monkeypatch):
    limit(monkeypatch, 3)
    options = {"hidden": (8,), "lr": 1e-30, "keep_best": "loss", "run_dir": tmp_path}
    on_ranks(3, lambda comm: hpcai.fit("mlp", "digits", comm, epochs=5, **options))
    best, *others = stored(tmp_path)
    assert others == [4 * best, 5 * best]


PROGRAM = """
import signal, numpy as np, hpcai
with hpcai.Run("disk/run", checkpoint_steps=5) as run:
    weights = run.track(weights=np.ones(100_000))
    for step in run.steps(30):
        weights += 1
        print(step)
        if step == 22:
            signal.raise_signal(signal.SIGUSR1)
"""


@pytest.mark.slow
def test_a_preempted_run_finishes_on_a_real_disk_without_a_free_byte(tmp_path):
    (tmp_path / "disk").mkdir()
    script = "mount -t tmpfs -o size=2000000 none disk || exit; "
    script += '"$@"; echo $?; head -c 2000000 /dev/zero > disk/filler; "$@"; echo $?'
    private = ["unshare", "--mount", *(["--map-root-user"] if os.getuid() else [])]
    command = [*private, "sh", "-c", script, "sh", sys.executable, "-c", PROGRAM]
    job = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    if job.returncode:
        pytest.skip("mount is not allowed here")
    printed = [int(line) for line in job.stdout.splitlines() if line.isdecimal()]
    assert printed == [*range(23), 85, *range(23, 30), 0], job.stderr
