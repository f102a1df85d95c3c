"""Which checkpoints stay, and what is said when one cannot be completed."""

import errno
from unittest import mock

import numpy as np
import pytest

from hpcai.checkpoint import format, naming
from hpcai.checkpoint.contents import Manifest
from hpcai.checkpoint.local import LocalStore
from hpcai.checkpoint.retention import Retention
from hpcai.checkpoint.shards import ArrayRun
from hpcai.checkpoint.writer import CheckpointWriter
from hpcai.comm import threads
from hpcai.errors import CheckpointError
from tests.support.checkpoint.writer import LAYOUT, META


def save(retention, step, best, private=True, **marks):
    """Save a step of a run that keeps its best checkpoint; return the steps that stay."""
    privacy = {"privacy": {"steps": step}} if private else {}
    progress = {"step": step, "history": [], "loss_sum": 0, "samples": 0} | privacy
    progress["best"] = best and {"metric": "loss", "step": best, "value": 1}
    meta = META | privacy | {"keeps_best": True, "progress": progress} | marks
    runs = [ArrayRun("params", 0, np.ones(LAYOUT.size, np.float32))]
    writer = CheckpointWriter(threads.alone(), retention)
    writer.save(Manifest("embeddings", step, meta, [LAYOUT]), runs)
    return [*map(naming.step_of, retention.store.names())]


def test_the_best_stays_beside_the_newest_until_a_better_one_is_durable(tmp_path, capsys):
    store = mock.Mock(wraps=LocalStore(tmp_path))
    retention = Retention(store, 2)
    assert (save(retention, 1, None), retention.best) == ([1], "")
    assert save(retention, 2, best=2) == [1, 2]
    assert save(retention, 3, best=2) == [1, 2, 3]
    assert save(retention, 4, best=2) == [2, 3, 4]
    assert not retention.has(naming.name_of(1))
    retention = Retention(store, 2)
    retention.scan()
    assert retention.last.endswith(naming.name_of(4))
    assert save(retention, 6, best=5) == [2, 4, 6], "step 5 was never written"
    step, best = format.read(retention.best)
    assert step == best.meta["best_kept"] == 2
    assert best.meta["privacy"] == best.meta["progress"]["privacy"] == {"steps": 6}
    assert save(retention, 7, best=7) == [6, 7]
    store.remove.assert_called_once_with(naming.name_of(2))  # the others went with a commit
    assert not [*tmp_path.glob(".writing*")]
    assert capsys.readouterr().err == ""
    store.replace_manifest.side_effect = OSError("no room")
    with pytest.raises(CheckpointError, match="no room"):  # or the best would understate epsilon
        save(retention, 8, best=7)
    assert [*map(naming.step_of, store.names())] == [6, 7]


@pytest.mark.parametrize("keep, best", [(1, None), (2, None), (1, 1)])
def test_a_timed_one_replaces_only_a_timed_one_and_goes_after_the_commit(tmp_path, keep, best):
    store = mock.Mock(wraps=LocalStore(tmp_path))
    save(Retention(store, keep), 1, best)
    kept = save(Retention(store, keep), 2, best)
    for step in (3, 4):
        assert save(Retention(store, keep), step, best, timed=True) == [*kept, step]
        # A crash could keep this removal and lose the commit, and so the furthest state.
        assert store.commit.call_args.args[2] == []
    assert save(Retention(store, keep), 5, best) == [*[1] * bool(best), *[2, 5][-keep:]]
    assert naming.name_of(4) not in store.commit.call_args.args[2]


@pytest.mark.parametrize("ranks, more", [([3], ""), ([3, 5], " (and 1 more rank)")])
def test_a_failure_names_the_first_rank_and_deletes_the_shards(tmp_path, capsys, ranks, more):
    store = LocalStore(tmp_path)
    store.write(naming.name_of(1), "shard", memoryview(b"x"))
    failed = [(rank, "no room") for rank in ranks]
    with pytest.raises(CheckpointError):
        Retention(store, 1).commit_and_prune(Manifest("model", 1, {}, []), failed)
    assert f"written: rank 3: no room{more}; the run goes on" in capsys.readouterr().err
    assert not [*tmp_path.iterdir()]


@pytest.mark.parametrize("named", [1, 3])
@pytest.mark.parametrize("failures", range(1, 7))
def test_the_best_stays_if_it_cannot_be_read_for_a_while(tmp_path, failures, named):
    def read(name, *arguments):
        if name == naming.name_of(1) and next(left, None) is not None:
            raise OSError(errno.EIO, "Input/output error")
        return LocalStore(tmp_path).read(name, *arguments)

    left = iter(range(failures))
    retention = Retention(LocalStore(tmp_path), 1)
    save(retention, 1, best=1)
    save(retention, 2, best=1)
    retention = Retention(mock.Mock(wraps=LocalStore(tmp_path), read=read), 1)
    retention.scan()
    for step in (4, 5, 6):  # step 3 was never written
        assert save(retention, step, best=named, private=False) == [1, step]
