"""A start leaves the files that it was given as they are."""

from pathlib import Path

import numpy as np
import pytest

import hpcai
from hpcai.comm import threads

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("clean_environment")]


@pytest.fixture(autouse=True)
def in_folder(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)


def fit(data="digits", **options):
    return hpcai.fit("mlp", data, threads.alone(), hidden=(8,), steps=5, **options)


def contents(folder):
    return {path: path.read_bytes() for path in Path(folder).rglob("*") if path.is_file()}


def test_a_resume_of_another_runs_end_changes_nothing_there():
    first = fit(run_dir="a")
    before = contents("a")
    for _ in range(2):
        second = fit(run_dir="b", resume="a/checkpoints/step-000000005")
        assert second.summary["test_loss"] == first.summary["test_loss"]
    assert contents("a") == before


def test_a_requeued_script_may_have_created_the_jobs_file(monkeypatch):
    """Its first allocation ended before any checkpoint, so the file is empty."""
    monkeypatch.setenv("SLURM_JOB_ID", "7")
    monkeypatch.setenv("SLURM_RESTART_COUNT", "1")
    monkeypatch.setenv("HPCAI_JOB_FILE", ".job-7")
    Path(".job-7").touch()
    assert fit(run_dir="run", resume="auto").summary["steps"] == 5


def test_a_fresh_run_takes_the_tokenizer_in_its_own_directory():
    tokenizers = pytest.importorskip("tokenizers")
    text = "the quick brown fox jumps over the lazy dog\n" * 200
    Path("a.txt").write_text(text)
    Path("run").mkdir()
    tokenizer = tokenizers.ByteLevelBPETokenizer()
    tokenizer.train_from_iterator([text], vocab_size=270, show_progress=False)
    path = Path("run/tokenizer.json")
    tokenizer.save(str(path))
    before = path.read_bytes()
    options = {"layers": 1, "width": 16, "heads": 2, "context": 8, "batch": 4, "steps": 2}
    for _ in range(2):
        hpcai.fit("gpt", "text:a.txt", threads.alone(), tokenizer=path, run_dir="run", **options)
    assert path.read_bytes() == before


def test_the_files_of_metrics_may_lie_beside_the_data_and_are_replaced():
    Path("data").mkdir()
    x = np.random.default_rng(0).normal(size=(100, 3))
    np.savez("data/a.npz", x=x, y=x.sum(1))
    outputs = {"metrics_file": "data/a.jsonl", "trace_file": "data/a.json", "run_dir": "run"}
    for _ in range(2):
        fit("a.npz", data_dir="data", batch=10, **outputs)
    assert len(Path("data/a.jsonl").read_text().splitlines()) == 5
