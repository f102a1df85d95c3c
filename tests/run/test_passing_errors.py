"""An I/O error is no proof that a checkpoint is broken: nothing is skipped or removed for it."""

import errno
import json
import os
from pathlib import Path

import numpy as np
import pytest

import hpcai
from hpcai.checkpoint import finding, naming, storage
from hpcai.checkpoint.local import LocalStore
from hpcai.errors import CheckpointError
from hpcai.run.folder import RunFolder
from hpcai.train.checkpoints.origins import Origins
from tests.support.run.loops import start

SHARD = "shard"


def stored(where):
    return [*map(naming.step_of, storage.open_store(f"{where}/checkpoints").names())]


def train(where, total, ranks=1, in_step=lambda run: None, **settings):
    def body(run, make):
        run.track(weights=np.ones(100))
        for step in run.steps(total):
            in_step(run)
            run.log(loss=step)
            make(step)

    start(where, body, ranks, **{"checkpoint_steps": 2} | settings)
    return stored(where)


def fail_reads(monkeypatch, step, file, number=errno.EIO, times=np.inf):
    """Let reads of a checkpoint's files fail, if their names start with `file`."""
    real = LocalStore.read
    failed = []

    def read(store, name, read_file, *arguments):
        if name == naming.name_of(step) and read_file.startswith(file) and len(failed) < times:
            failed.append(read_file)
            raise OSError(number, os.strerror(number))
        return real(store, name, read_file, *arguments)

    monkeypatch.setattr(LocalStore, "read", read)


@pytest.mark.each_value
@pytest.mark.parametrize("file", [naming.MANIFEST, SHARD])
@pytest.mark.parametrize("number", [errno.EIO, errno.ESTALE, errno.EACCES, errno.EMFILE])
def test_a_resume_does_not_go_back(tmp_path, monkeypatch, file, number):
    train(tmp_path, 4, ranks=3)
    fail_reads(monkeypatch, 4, file, number, times=1)
    with pytest.raises(CheckpointError, match="does not go back"):
        train(tmp_path, 6, ranks=3)
    assert stored(tmp_path) == [2, 4]
    assert train(tmp_path, 6, ranks=3) == [4, 6]


def test_a_restart_does_not_go_back_to_its_origin(tmp_path, monkeypatch):
    train(tmp_path / "a", 2)
    train(tmp_path / "b", 9, leave_at=3, resume=tmp_path / "a")
    fail_reads(monkeypatch, 4, naming.MANIFEST, times=1)
    with pytest.raises(CheckpointError, match="cannot be read"):
        train(tmp_path / "b", 9, resume=tmp_path / "a")
    assert stored(tmp_path / "b") == [4]


def test_neither_a_tool_nor_the_trainers_plan_takes_an_older_one(tmp_path, monkeypatch):
    options = {"hidden": (4,), "steps": 2, "checkpoint_steps": 1, "run_dir": tmp_path}
    hpcai.run_threads(1, lambda comm: hpcai.fit("mlp", "digits", comm, **options))
    fail_reads(monkeypatch, 2, naming.MANIFEST)
    with pytest.raises(CheckpointError, match="cannot be read"):
        finding.newest(str(tmp_path))
    with pytest.raises(CheckpointError, match="cannot be read"):
        Origins(RunFolder(tmp_path, resume="auto")).readable_resumed_meta()


@pytest.mark.slow
def test_a_timeout_of_a_store_hides_no_checkpoint(tmp_path, monkeypatch):
    fsspec = pytest.importorskip("fsspec")
    kind = fsspec.get_filesystem_class("memory")
    real = kind.info

    def info(system, path, **keywords):
        if path.endswith(f"4/{naming.MANIFEST}"):
            raise TimeoutError("timed out")
        return real(system, path, **keywords)

    where = f"memory://{tmp_path}"
    train(where, 4)
    with monkeypatch.context() as patch:
        patch.setattr(kind, "info", info)
        patch.setattr(kind, "exists", fsspec.AbstractFileSystem.exists)  # as most stores have it
        with pytest.raises((CheckpointError, OSError), match="timed out"):
            train(where, 3)
    assert stored(where) == [2, 4]


def test_the_newest_is_not_removed_to_make_room(tmp_path, monkeypatch):
    def writing(*_):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    def break_disk(run):
        fail_reads(monkeypatch, 4, SHARD)
        monkeypatch.setattr(LocalStore, "writing", writing)

    train(tmp_path, 4)
    with pytest.raises(CheckpointError, match="No space"):
        train(tmp_path, 5, in_step=break_disk)
    assert stored(tmp_path) == [2, 4]


@pytest.mark.parametrize("times", [1, 2, 3])
def test_the_last_one_without_a_nan_stays(tmp_path, monkeypatch, times):
    def diverge(run):
        run["weights"][0] = np.nan
        if run.step == 4:
            run._job.saver.finish()
            fail_reads(monkeypatch, 2, naming.MANIFEST, times=times)

    train(tmp_path, 2)
    assert train(tmp_path, 10, in_step=diverge) == [2, 8, 10]


def test_a_checkpoint_stays_if_its_replacement_cannot_be_renamed(tmp_path, monkeypatch):
    def rename(path, target, real=Path.rename):
        if path.name.startswith(".writing"):
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        return real(path, target)

    train(tmp_path, 4)
    store = LocalStore(tmp_path / "checkpoints")
    store.write(naming.name_of(4), naming.shard(0, 1), memoryview(b"new"))
    monkeypatch.setattr(Path, "rename", rename)
    with pytest.raises(OSError, match="Input/output"):
        store.commit(naming.name_of(4), b"{}")
    assert stored(tmp_path) == [2, 4]


def test_a_users_file_in_a_replaced_checkpoint_stays_until_it_has_moved(tmp_path, monkeypatch):
    def rename(path, target, real=os.rename):
        if str(path).endswith("notes"):
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        real(path, target)

    train(tmp_path, 2)
    store = LocalStore(tmp_path / "checkpoints")
    name = naming.name_of(2)
    (store.folder / name / "notes").touch()
    store.write(name, naming.shard(0, 1), memoryview(b"new"))
    with monkeypatch.context() as patch:
        patch.setattr(os, "rename", rename)
        store.commit(name, b"{}")
    store.discard()
    assert "notes" in store.files(name)


def test_going_back_keeps_the_metrics_of_the_later_checkpoints(tmp_path):
    def steps_in(file):
        return [json.loads(line)["step"] for line in (tmp_path / file).read_text().splitlines()]

    train(tmp_path, 4)
    for _ in range(2):  # as an evaluation of an older checkpoint does
        assert train(tmp_path, 2, resume=tmp_path / "checkpoints" / naming.name_of(2)) == [2, 4]
    assert (steps_in("metrics.jsonl"), steps_in("metrics.jsonl.later")) == ([1, 2], [3, 4])
