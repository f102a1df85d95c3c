"""Any number of ranks keeps the micro-batch's size, and a login node sizes the job's cache."""

import re
import shutil
from pathlib import Path

import numpy as np
import pytest

import hpcai
from hpcai.parallel import pipeline
from hpcai.train.options import parser
from hpcai.train.planning import fine_tuning
from hpcai.train.rehearsal import dry_run
from hpcai.train.settings import TrainingSettings
from tests.support.checkpoint.pretrained_folders import folder_of
from tests.support.train.llama_files import write_tokenizer

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("clean_environment", "files")]

JOB = {
    "weights": "model",
    "data": "token-files:corpus",
    "context": 8,
    "batch": 16,
    "run_dir": "run",
}


@pytest.fixture
def files(tmp_path, monkeypatch):
    pytest.importorskip("tokenizers")
    monkeypatch.chdir(tmp_path)
    Path("model").mkdir()
    folder_of(Path("model"))
    write_tokenizer("model/tokenizer.json", 256)
    Path("corpus").mkdir()
    np.save("corpus/train.npy", np.random.default_rng(0).integers(0, 256, 4000, np.uint16))
    np.save("corpus/test.npy", np.arange(40, dtype=np.uint16))


@pytest.fixture
def sizes(monkeypatch):
    """The samples of all micro-batches in training, where two windows fill one."""
    seen = []
    run = pipeline.Pipeline.run

    def noting_run(self, plan, micros, params, grads, *more, **named):
        seen.extend(len(micro.x) for micro in micros if grads is not None)
        return run(self, plan, micros, params, grads, *more, **named)

    monkeypatch.setattr(pipeline.Pipeline, "run", noting_run)
    monkeypatch.setattr(fine_tuning, "MICRO_BATCH_TOKENS", 16)
    return seen


def fit(ranks, **options):
    return hpcai.run_threads(ranks, lambda comm: hpcai.fit(comm=comm, **JOB | options))[0]


@pytest.mark.parametrize("ranks, options", [(3, {}), (5, {"zero": 3}), (7, {"zero": 2})])
def test_ranks_that_do_not_divide_the_batch_keep_the_size_and_the_result(sizes, ranks, options):
    expected = fit(4, steps=2, optimizer="sgd").parameters
    for name, array in fit(ranks, steps=2, optimizer="sgd", **options).parameters.items():
        np.testing.assert_allclose(array, expected[name], atol=1e-5)
    assert (max(sizes), sum(sizes)) == (2, 4 * 16)


def test_a_resume_on_fewer_ranks_keeps_the_size_without_the_weights(sizes):
    fit(4, steps=1)
    shutil.rmtree("model")
    fit(3, steps=2, resume="auto")
    assert (max(sizes), sum(sizes)) == (2, 2 * 16)


def test_the_survivors_of_an_elastic_run_keep_the_size():
    options = parser.parse(["--batch", "1024", "--elastic", "shrink"])
    settings = TrainingSettings.of(options, ranks=128).replace(micro_batches=8, max_micro_batch=1)
    assert [settings.for_ranks(ranks).micro_batches for ranks in (128, 126, 64)] == [8, 9, 16]


def test_a_given_count_need_not_divide_the_batch(sizes):
    fit(3, steps=1, micro_batches=2)
    assert sorted(sizes) == [2, 2, 3, 3, 3, 3]


@pytest.mark.parametrize("ranks, is_cached", [(1, False), (4, True)])
def test_one_process_counts_the_cache_of_the_job(capsys, ranks, is_cached):
    np.save("corpus/train.npy", np.zeros(30_000_000, np.uint16))
    flags = "--weights model --data token-files:corpus --context 32 --batch 4 --data-memory 40MB"

    def cached(launched, *more):
        options = parser.parse([*flags.split(), "--dry-run", *more])
        hpcai.run_threads(launched, lambda comm: dry_run.run(options, comm))
        found = re.search(r"cached samples ([\d.]+)", capsys.readouterr().out)
        return float(found[1]) if found else 0

    sized = cached(1, "--job-ranks", str(ranks), "--job-nodes", "1")
    assert sized == pytest.approx(cached(ranks), rel=0.1)
    assert bool(sized) == is_cached
