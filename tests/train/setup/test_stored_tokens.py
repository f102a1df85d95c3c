"""Which runs store their tokens, where, and that a resumed run finds them."""

import os
import threading
from pathlib import Path

import pytest

import hpcai
from hpcai.data.language import chat_lines, conversations, text, tokenizing
from hpcai.errors import CheckpointError, DataError
from hpcai.train.options import parser
from hpcai.train.rehearsal import dry_run
from tests.support.data.conversations import write
from tests.support.train import planned

tokenizers = pytest.importorskip("tokenizers")
pytestmark = pytest.mark.slow

RECORDS = [{"prompt": f"w{i % 9}", "completion": "w1 " * (1 + i % 3)} for i in range(30)]
OPTIONS = {"model": "gpt", "layers": 1, "width": 8, "heads": 1, "context": 16, "batch": 2}
OPTIONS |= {"data": "chat:chat.jsonl", "tokenizer": "tokenizer.json", "run_dir": "runs/a"}


@pytest.fixture(autouse=True)
def inputs(tmp_path, monkeypatch, clean_environment):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(chat_lines, "CHUNK_BYTES", 200)
    monkeypatch.setattr(text, "PIECE_BYTES", 200)
    for name in ("MIN_BYTES", "RANK_BYTES", "WORKER_BYTES"):
        monkeypatch.setattr(tokenizing, name, 1)
    model = tokenizers.models.WordLevel({f"w{i}": i for i in range(9)}, "w0")
    tokenizer = tokenizers.Tokenizer(model)
    tokenizer.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
    tokenizer.save("tokenizer.json")
    write(tmp_path, *RECORDS)


def fit(ranks=1, steps=1, **more):
    hpcai.run_threads(ranks, lambda comm: hpcai.fit(**OPTIONS | more, steps=steps, comm=comm))


def stored():
    return sorted(Path().rglob("*.tokens"))


@pytest.mark.parametrize("checkpoints", [None, "shared"])
def test_all_ranks_tokenize_and_a_resumed_run_does_not(monkeypatch, checkpoints):
    threads = []
    tokenize = conversations._ChunkTokenizer.__call__
    monkeypatch.setattr(
        conversations._ChunkTokenizer,
        "__call__",
        lambda *arguments: threads.append(threading.get_ident()) or tokenize(*arguments),
    )
    fit(2, checkpoint_dir=checkpoints)
    assert len(set(threads)) == 2
    threads.clear()
    fit(1, steps=2, resume="auto", checkpoint_dir=checkpoints)
    assert not threads
    assert [path.parent for path in stored()] == [Path(checkpoints or "runs/a", "tokenized")]


def test_a_dry_run_and_refused_runs_leave_nothing(tmp_path):
    options = parser.from_values(OPTIONS | {"dry_run": True})
    hpcai.run_threads(1, lambda comm: dry_run.run(options, comm))
    with pytest.raises(CheckpointError):
        fit(resume="absent/step-000000001")
    write(tmp_path, *RECORDS, "{")
    with pytest.raises(DataError, match="line 31"):
        fit(2)
    assert not os.path.exists("runs")


def test_only_a_run_that_trains_replaces_the_tokens(tmp_path):
    fit()
    first = stored()
    write(tmp_path, *RECORDS[1:])
    with pytest.raises(CheckpointError):
        fit(steps=2, resume="auto")
    assert stored() == first
    fit(resume="never")
    assert len(stored()) == 1
    assert stored() != first


def test_a_private_run_stores_nothing_and_has_the_same_windows_on_any_ranks(monkeypatch):
    pytest.importorskip("dp_accounting")
    private = {"data": "text:chat.jsonl", "private": "noise_multiplier=1,delta=1e-5"}
    private |= {"test_fraction": 0.1}
    fit(2, **private)
    assert not stored()
    options = parser.from_values(OPTIONS | private)
    shared = hpcai.run_threads(3, lambda comm: planned.load(options, comm))[2]
    monkeypatch.setattr(tokenizing, "RANK_BYTES", 1 << 20)
    assert shared.x_train.tolist() == planned.load_local(options).x_train.tolist()


def test_a_sample_is_drawn_although_the_tokenizer_drops_its_prompt(capsys):
    hpcai.fit(**OPTIONS, steps=1, sample_bytes=3)
    assert capsys.readouterr().out.splitlines()[-1].count("w") == 3
