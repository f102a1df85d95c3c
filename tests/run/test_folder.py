"""What a run resumes, and what it moves aside."""

from unittest import mock

import pytest

from hpcai.checkpoint import naming
from hpcai.checkpoint.local import LocalStore
from hpcai.comm import threads
from hpcai.errors import CheckpointError
from hpcai.run.folder import RunFolder
from tests.support.run.run import count, saved


def test_the_newest_readable_checkpoint_is_found_silently(tmp_path, capsys):
    count(tmp_path, 1, 2, checkpoint_steps=1)
    folder = RunFolder(tmp_path, resume="auto")
    assert RunFolder(tmp_path).newest() is None
    for step in (2, 1):
        assert folder.newest().step == step
        (tmp_path / "checkpoints" / naming.name_of(step) / "manifest.json").write_text("{")
    assert folder.newest() is None
    assert capsys.readouterr().err == ""


def test_a_missing_checkpoint_and_a_read_only_store_are_refused_at_once(tmp_path, monkeypatch):
    with pytest.raises(CheckpointError, match="give --resume never to start afresh"):
        RunFolder(tmp_path, resume=str(tmp_path / naming.name_of(3))).prepare(threads.alone())
    monkeypatch.setattr(LocalStore, "probe", mock.Mock(side_effect=OSError("read-only")))
    with pytest.raises(CheckpointError, match="cannot be written to .*: read-only"):
        RunFolder(tmp_path).prepare(threads.alone())


def test_a_fresh_run_does_not_mix_its_checkpoints_with_anothers(tmp_path):
    count(tmp_path / "a", 1, 1, checkpoint_dir=tmp_path / "checkpoints")
    with pytest.raises(CheckpointError, match="has checkpoints of an earlier run"):
        count(tmp_path / "b", 1, 1, checkpoint_dir=tmp_path / "checkpoints", resume="never")


def test_checkpoints_behind_a_link_are_moved_aside_within_its_target(tmp_path):
    (tmp_path / "scratch").mkdir()
    (tmp_path / "checkpoints").symlink_to("scratch")
    count(tmp_path, 1, 1)
    assert [RunFolder(tmp_path).set_aside() for _ in range(2)] == [True, False]
    assert saved(tmp_path) == []
    assert (tmp_path / "scratch/previous-1" / naming.name_of(1)).is_dir()
    moved = {path.name for path in (tmp_path / "previous-1").iterdir()}
    assert moved == {".job.json", "events.jsonl", "metrics.jsonl", "summary.json"}
