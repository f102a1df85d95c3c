"""Runs on files whose ranks are killed. Needs Open MPI."""

import json
import subprocess

import numpy as np
import pytest

import hpcai
from hpcai.comm import threads
from hpcai.comm.transport.mpi.ulfm import RECOVERABLE
from hpcai.data import transforms
from tests.support import ledger
from tests.support.command import end, start, ulfm
from tests.support.data.source import write_splits
from tests.support.data.training import byte_tokenizer
from tests.support.train.loop import options, train
from tests.train.elastic import runs
from tests.train.elastic.runs import parameters, struck

STREAMED = "--data-memory 100kB"
SAMPLES = 1500
"""The second epoch then begins with step 24, in which the ranks fill a window and fetch from it."""


def ranks_after_recoveries(folder):
    return [
        recovery["ranks"]
        for recovery in json.loads((folder / "run/summary.json").read_text())["recoveries"]
    ]


def assert_undisturbed(folder):
    np.testing.assert_allclose(
        parameters(folder / "run"), parameters(folder / "calm/run"), rtol=1e-9, atol=1e-11
    )


@ulfm
@pytest.mark.parametrize(
    "strikes, elastic, flags, ranks",
    [
        ("1 filling 0 0 fetching 24", "shrink", "--validation 0.001", [3, 2]),
        ("3 backward 7 0 binding 7 1 filling 24", "shrink", STREAMED, [3, 2, 1]),
        ("0 backward 7 2 fetching 24", "grow", STREAMED, [4, 4]),
    ],
)
@pytest.mark.slow
def test_a_failure_changes_no_sample(tmp_path, strikes, elastic, flags, ranks):
    flags = ["--data", f"data-files:{write_splits(tmp_path / 'set', SAMPLES)}", *flags.split()]
    train(1, options(tmp_path / "calm", *runs.FLAGS, *flags))
    code, err = struck(tmp_path, strikes, *flags, elastic=elastic, HPCAI_RANKS_PER_NODE="2")
    assert code == 0, err
    assert ranks_after_recoveries(tmp_path) == ranks
    assert_undisturbed(tmp_path)


@pytest.mark.slow
@ulfm
def test_a_spare_and_a_new_rank_read_token_files(tmp_path, monkeypatch):
    folder = tmp_path / "tokens"
    folder.mkdir()
    byte_tokenizer(folder)
    for split, count in (("train", 900), ("test", 90)):
        np.save(
            folder / split, np.random.default_rng(count).integers(256, size=count, dtype=np.uint16)
        )
    flags = (
        f"--data token-files:{folder} --context 8 --width 8 --layers 1 --heads 1 --batch 16 "
        "--steps 10 --dtype f64"
    )
    monkeypatch.setattr(runs, "FLAGS", [*flags.split(), "--optimizer", "sgd"])
    train(1, options(tmp_path / "calm", *runs.FLAGS))
    code, err = struck(
        tmp_path, "0 backward 3 1 decided 6", "--spare-ranks", "1", ranks=3, elastic="grow"
    )
    assert code == 0, err
    assert ranks_after_recoveries(tmp_path) == [2, 2]
    assert_undisturbed(tmp_path)


@pytest.mark.slow
@ulfm
def test_diverged_replicas_survive_a_failure_in_a_fetch(tmp_path):
    flags = (
        f"--data data-files:{write_splits(tmp_path / 'set', SAMPLES)} {STREAMED} --strategy local:5"
    )
    code, err = struck(
        tmp_path, "1 backward 7 2 fetching 24", *flags.split(), HPCAI_RANKS_PER_NODE="2"
    )
    assert code == 0, err
    assert ledger.wrong(tmp_path / "ledgers", 40) == ""


SCRIPT = """
import os, signal, sys
import hpcai
from hpcai.data import transforms
from hpcai.train.training import Training

def completed(training, report, original=Training.complete_step):
    if os.environ["OMPI_COMM_WORLD_RANK"] == "1" and training.progress.step == 3:
        os.kill(os.getpid(), signal.SIGKILL)
    original(training, report)

Training.complete_step = completed
folder, run = sys.argv[1:]
flip = transforms.flip(column="x")
loaders = [hpcai.data.loader(folder, 32, split=split, transform=flip) for split in ("train", "test")]
hpcai.fit("mlp", loaders, hidden=(8,), epochs=2, dtype="f64", elastic="grow", run_dir=run)
"""


@pytest.mark.slow
@ulfm
def test_a_new_rank_gets_the_loaders_and_their_transforms(tmp_path):
    folder = write_splits(tmp_path / "set")
    flip = transforms.flip(column="x")
    alone = threads.alone()
    loaders = [
        hpcai.data.loader(folder, 32, alone, split=split, transform=flip)
        for split in ("train", "test")
    ]
    hpcai.fit(
        "mlp",
        loaders,
        alone,
        hidden=(8,),
        epochs=2,
        dtype="f64",
        run_dir=str(tmp_path / "calm/run"),
    )
    script = tmp_path / "script.py"
    script.write_text(SCRIPT)
    process = start(
        2,
        folder,
        tmp_path / "run",
        program=(script,),
        launcher=["--with-ft", "ulfm", "--prtemca", RECOVERABLE, "1"],
    )
    try:
        _, err = process.communicate(timeout=200)
    except subprocess.TimeoutExpired:
        end(process)
        raise
    assert process.returncode == 0, err
    assert ranks_after_recoveries(tmp_path) == [2]
    assert_undisturbed(tmp_path)
