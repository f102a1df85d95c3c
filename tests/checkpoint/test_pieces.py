"""A checkpoint that is written in pieces has the bytes of one that is written from an image."""

import errno
from pathlib import Path

import numpy as np
import pytest

import hpcai
from hpcai.checkpoint import finding, image, local, pieces, remote, storage
from hpcai.checkpoint.contents import Manifest
from hpcai.checkpoint.retention import Retention
from hpcai.checkpoint.shards import ArrayRun
from hpcai.checkpoint.writer import CheckpointWriter
from hpcai.comm import threads
from hpcai.common import memory
from hpcai.errors import CheckpointError
from hpcai.run.tracked import reading
from tests.support.checkpoint.writer import LAYOUT, META
from tests.support.nodes import on_nodes
from tests.support.train.loop import final, options, train

pytestmark = pytest.mark.usefixtures("clean_environment")

VALUES = np.random.default_rng(0).normal(size=LAYOUT.size)


@pytest.fixture
def short_of_memory(monkeypatch):
    """Return a function after which no image fits, and pieces have a page."""

    def begin():
        monkeypatch.setattr(pieces, "PIECE_BYTES", 4096)
        monkeypatch.setattr(reading, "HELD_BYTES", 1000)
        monkeypatch.setattr(memory, "available", lambda: 0)

    monkeypatch.setattr(image, "RUN_BYTES", 100)  # so that a header is longer than a piece
    return begin


def save(comm, where):
    chunk = comm.chunk(LAYOUT.size)
    runs = [ArrayRun("params", chunk.start, VALUES[chunk].astype(np.float32))]
    runs.append(ArrayRun("optimizer.mean", chunk.start, VALUES[chunk].astype(np.float32)))
    writer = CheckpointWriter(comm, Retention(storage.open_store(where), 1))
    return writer.save(Manifest("embeddings", 1, META, [LAYOUT]), runs), writer.in_pieces


@pytest.mark.parametrize("hosts", ["a", "aaa", "aab", "abab"])
def test_the_files_are_the_same(tmp_path, short_of_memory, hosts):
    whole, in_pieces = on_nodes(hosts, lambda comm: save(comm, tmp_path / "whole"))[0]
    assert not in_pieces
    short_of_memory()
    ((cut, in_pieces),) = set(on_nodes(hosts, lambda comm: save(comm, tmp_path / "cut")))
    assert in_pieces
    expected, actual = (
        {file.name: file.read_bytes() for file in Path(path).iterdir()} for path in (whole, cut)
    )
    assert actual == expected


@pytest.mark.parametrize("is_short", [True, False])
def test_an_object_store_gets_pieces(tmp_path, short_of_memory, monkeypatch, is_short):
    pytest.importorskip("fsspec")
    monkeypatch.setattr(remote, "COPIED_BYTES", 1000)
    if is_short:
        short_of_memory()
    path, _ = threads.run(2, save, f"memory://{tmp_path}")[0]
    stored = finding.newest(path).read_flat("params", LAYOUT)
    np.testing.assert_array_equal(stored, VALUES.astype(np.float32))


def test_a_full_disk_fails_all_ranks_and_leaves_nothing(tmp_path, short_of_memory, monkeypatch):
    short_of_memory()
    append = local._append
    calls = []

    def fill_up(handle, content):
        calls.append(handle)
        if len(calls) == 3:
            raise OSError(errno.ENOSPC, "No space left on device")
        append(handle, content)

    monkeypatch.setattr(local, "_append", fill_up)

    def program(comm):
        with pytest.raises(CheckpointError, match="No space left"):
            save(comm, tmp_path)

    on_nodes("aab", program)
    assert not [*tmp_path.rglob("*shard*")]


def test_a_training_resumes_bit_for_bit(tmp_path, short_of_memory):
    flags = ["--hidden", "32", "--zero", "2", "--checkpoint-steps", "2", "--resume", "auto"]
    train(3, options(tmp_path, *flags, "--steps", "7", run="whole"))
    short_of_memory()
    for steps in ("3", "7"):
        summary = train(3, options(tmp_path, *flags, "--steps", steps))
        assert summary["memory"]["checkpoint"] < 2**20
    np.testing.assert_equal(final(tmp_path), final(tmp_path, "whole"))


def test_a_run_resumes_on_other_ranks(tmp_path, short_of_memory):
    short_of_memory()

    def program(comm, steps):
        common = np.zeros(3000)
        rows = np.zeros(6000)[comm.chunk(6000)]
        with hpcai.Run(tmp_path, comm=comm, resume="auto", quiet=True) as run:
            run.track(common=common, rows=hpcai.sharded(rows))
            for _ in run.steps(steps):
                common += np.arange(3000)
                rows += np.arange(6000)[comm.chunk(6000)]
        return common, rows

    threads.run(2, program, 2)
    common, rows = zip(*threads.run(3, program, 5), strict=True)
    np.testing.assert_array_equal(common, [5 * np.arange(3000)] * 3)
    np.testing.assert_array_equal(np.concatenate(rows), 5 * np.arange(6000))
