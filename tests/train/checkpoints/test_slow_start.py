"""Long work at a start is no stall, and an interruption of it is no damage."""

import threading
import time
from pathlib import Path

import numpy as np
import pytest

import hpcai
from hpcai.checkpoint import finding, redistribute, weights
from hpcai.checkpoint.format import CheckpointReader
from hpcai.checkpoint.local import LocalStore
from hpcai.checkpoint.pretrained.safetensors import StoredTensor
from hpcai.comm import heartbeat, work_group
from hpcai.errors import Preempted
from hpcai.parallel import mesh
from hpcai.run import folder
from hpcai.tools.inference.engine import Engine
from hpcai.tools.inference.model import restore
from hpcai.train.state import random_init
from tests.support.checkpoint.pretrained_folders import folder_of

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("clean_environment", "files")]

TEXT = {"data": "text:a.txt", "context": 8, "batch": 4, "steps": 1, "run_dir": "run"}
STUDENT = {"model": "llama", "layers": 2, "width": 16}

this = threading.local()


@pytest.fixture
def files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("a.txt").write_text("to be or not to be " * 10)
    Path("model").mkdir()
    folder_of(Path("model"), max_position_embeddings=8)


def fit(ranks, **options):
    def train(comm):
        this.rank = comm.rank
        return hpcai.fit(comm=comm, **TEXT | options)

    return hpcai.run_threads(ranks, train)[0]


def before(monkeypatch, owner, name, action):
    """Call `action` with the name before each call of a function on a rank's own thread."""
    original = getattr(owner, name)

    def wrapped(*arguments):
        if hasattr(this, "rank"):
            action(name)
        return original(*arguments)

    monkeypatch.setattr(owner, name, wrapped)


def test_all_work_that_grows_with_the_model_has_a_heartbeat(monkeypatch):
    calls = set()
    growing = {
        "read": StoredTensor,
        "_read_bytes": CheckpointReader,
        "_set_aside": folder,
    }
    for name, owner in growing.items():
        before(monkeypatch, owner, name, lambda name: calls.add((name, heartbeat.is_working())))
    fit(2, weights="model", lora_rank=2, run_dir="lora")
    fit(2, weights="lora", teacher="model", compress="int8")
    fit(2, weights="lora", teacher="model", compress="int8", resume="auto", steps=2)
    assert calls == {(name, True) for name in growing}


@pytest.mark.parametrize("phase", ["hashing", "one-stage-reads", "one-stage-draws", "moving"])
def test_slow_work_on_one_rank_outlasts_the_timeout(monkeypatch, phase):
    stages = STUDENT | {"mesh": "pp=2"}
    owner, name, options = {
        "hashing": (StoredTensor, "checksum", {"weights": "model", "zero": 3}),
        "one-stage-reads": (CheckpointReader, "_read_bytes", stages | {"resume": "auto"}),
        "one-stage-draws": (redistribute, "_next_window", stages),
        "moving": (folder, "_set_aside", STUDENT),
    }[phase]
    fit(2, **options)
    pauses = [0.1] * 30

    def dawdle(name):
        while this.rank == 0 and pauses:
            time.sleep(pauses.pop())

    monkeypatch.setattr(random_init, "MIN_DIVIDED_ELEMENTS", 0)
    before(monkeypatch, owner, name, dawdle)
    fit(2, **options, steps=2, stall_timeout=2)
    assert not pauses
    assert finding.newest("run").step == 2


def test_a_preempted_resume_tries_no_older_checkpoint(monkeypatch, capsys):
    options = STUDENT | {"mesh": "pp=2", "zero": 1, "resume": "auto"}
    fit(4, **options)
    fit(4, **options, steps=2)

    def preempt(name):
        if this.rank == 0:
            raise Preempted("preempted", 75)

    before(monkeypatch, CheckpointReader, "_read_bytes", preempt)
    with pytest.raises(Preempted):
        fit(4, **options, steps=3)
    assert "skipped" not in capsys.readouterr().err
    assert len(LocalStore(Path("run/checkpoints")).names()) == 2


def test_a_teacher_that_only_rank_0_sees_is_the_same(monkeypatch):
    expected = weights.read(fit(2, **STUDENT, teacher="model").checkpoint)
    read = StoredTensor.read

    def read_on_root(tensor, *span):
        return read(tensor._replace(path=Path("absent")) if this.rank else tensor, *span)

    monkeypatch.setattr(StoredTensor, "read", read_on_root)
    actual = weights.read(fit(2, **STUDENT, teacher="model").checkpoint)
    assert actual.parents == expected.parents
    np.testing.assert_equal(actual.arrays, expected.arrays)


def test_a_frozen_model_is_the_same_without_shared_memory(monkeypatch):
    expected = fit(2, weights="model", lora_rank=2).parameters
    monkeypatch.setattr(work_group, "_free_bytes", lambda handle: 0)
    monkeypatch.setattr(work_group, "_has_warned", threading.Event())
    np.testing.assert_equal(fit(2, weights="model", lora_rank=2).parameters, expected)


@pytest.mark.parametrize("quantize", [None, ""], ids=["predict", "generate"])
@pytest.mark.parametrize("axes", ["dp=2", "tp=2"])
def test_inference_reads_a_base_model_with_a_heartbeat(monkeypatch, axes, quantize):
    fit(1, weights="model", lora_rank=2)
    calls = set()
    for name in ("read", "checksum"):
        before(monkeypatch, StoredTensor, name, lambda name: calls.add(heartbeat.is_working()))

    def load(comm):
        this.rank = comm.rank
        restored = restore("run", mesh.mesh(comm, mesh.sizes(axes, 2)), quantize=quantize)
        if quantize is not None:
            Engine(restored, slots=1, cache_tokens=64)

    hpcai.run_threads(2, load)
    assert calls == {True}
