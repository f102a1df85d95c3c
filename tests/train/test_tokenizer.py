"""Training on the tokens of a tokenizer.json: its copy goes with the run, and all that reads
checkpoints finds it.
"""

import math
from pathlib import Path

import pytest

import hpcai
from hpcai.checkpoint import finding
from hpcai.checkpoint.retention import Retention
from hpcai.data.language import text as tokens
from hpcai.data.language.stored_tokenizer import load_tokenizer
from hpcai.errors import CheckpointError, UsageError
from hpcai.train.setup import data

pytestmark = pytest.mark.slow

tokenizers = pytest.importorskip("tokenizers")
SMALL = {
    "model": "gpt",
    "layers": 1,
    "width": 16,
    "heads": 2,
    "context": 16,
    "batch": 8,
    "steps": 12,
    "checkpoint_steps": 0,
}


@pytest.fixture
def words(tmp_path):
    """A text of a few words, and a folder with a tokenizer whose tokens they are."""
    (tmp_path / "t.txt").write_text("to be or not to be, that is the question: für 5 €\n" * 60)
    tokenizer = tokenizers.Tokenizer(tokenizers.models.BPE())
    tokenizer.pre_tokenizer = tokenizers.pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = tokenizers.decoders.ByteLevel()
    alphabet = tokenizers.pre_tokenizers.ByteLevel.alphabet()
    tokenizer.train(
        [str(tmp_path / "t.txt")],
        tokenizers.trainers.BpeTrainer(
            initial_alphabet=alphabet, vocab_size=280, show_progress=False
        ),
    )
    (tmp_path / "words").mkdir()
    tokenizer.save(str(tmp_path / "words" / tokens.FILE))
    return f"text:{tmp_path / 't.txt'}", str(tmp_path / "words")


def test_a_run_on_tokens_is_scored_by_bytes_and_resumes(words, tmp_path, capsys):
    text, folder = words
    run = str(tmp_path / "run")
    first = hpcai.fit(data=text, tokenizer=folder, run_dir=run, sample_bytes=5, **SMALL)
    assert first.data.classes == 280
    assert first.summary["bits_per_byte"] == pytest.approx(
        first.summary["test_loss"] / math.log(2) / first.data.bytes_a_token
    )
    assert first.data.bytes_a_token > 2
    assert "tokens/s" in capsys.readouterr().out
    summary = hpcai.predictions(run, text, rows="test").summary
    assert summary["bits_per_byte"] == pytest.approx(first.summary["bits_per_byte"], rel=1e-6)
    completion = "".join(hpcai.complete(run, "to be", max_tokens=4))
    assert len(load_tokenizer(run, 280).encode(completion)) <= 4
    more = hpcai.fit(data=text, run_dir=run, resume="auto", **SMALL | {"steps": 20})
    assert more.summary["steps"] == 20
    tuned = hpcai.fit(data=text, weights=run, run_dir=str(tmp_path / "tuned"), **SMALL)
    assert tuned.data.classes == 280
    assert tuned.summary["test_loss"] < first.summary["test_loss"]
    assert (tmp_path / "tuned" / tokens.FILE).is_file()


@pytest.mark.promise
def test_a_run_that_records_no_rules_goes_on_with_the_special_tokens_in_its_text(
    words, tmp_path, monkeypatch
):
    text, folder = words
    path = Path(folder) / tokens.FILE
    run = str(tmp_path / "run")
    tokenizer = tokenizers.Tokenizer.from_file(str(path))
    tokenizer.add_special_tokens(["<s>"])
    tokenizer.post_processor = tokenizers.processors.TemplateProcessing(
        single="<s> $A", special_tokens=[("<s>", 280)]
    )
    tokenizer.save(str(path))
    with monkeypatch.context() as patch:
        patch.setattr(data, "USUAL_RULES", data.ReadingRules(with_settings=True))
        first = hpcai.fit(data=text, tokenizer=folder, run_dir=run, **SMALL)
    stored = finding.newest(run)
    Retention(stored.store, None).amend(stored.name, lambda meta: meta.pop("reading"))
    more = hpcai.fit(data=text, run_dir=run, resume="auto", **SMALL | {"steps": 20})
    assert more.summary["steps"] == 20
    new = hpcai.fit(data=text, tokenizer=folder, run_dir=str(tmp_path / "new"), **SMALL)
    counts = [trained_run.data.contents["training tokens"] for trained_run in (first, more, new)]
    assert counts == [counts[0], counts[0], counts[0] - 1]


def test_a_run_without_the_tokenizer_is_another_run(words, tmp_path):
    text, folder = words
    run = tmp_path / "run"
    hpcai.fit(data=text, tokenizer=f"{folder}/{tokens.FILE}", run_dir=str(run), **SMALL)
    (run / tokens.FILE).unlink()
    with pytest.raises(CheckpointError, match="has a model of 280 tokens"):
        hpcai.complete(run, "to be")
    with pytest.raises(CheckpointError, match=r"was made with other data: .* \(now "):
        hpcai.fit(data=text, run_dir=str(run), resume="auto", **SMALL | {"steps": 20})
    hpcai.fit(data=text, run_dir=str(run), **SMALL)
    assert load_tokenizer(str(run), 256) is tokens.BYTES


def test_an_invalid_tokenizer_is_refused(words, tmp_path):
    with pytest.raises(
        UsageError, match=r"--tokenizer nowhere is not a file, nor a folder with a tokenizer\.json"
    ):
        hpcai.fit(data=words[0], tokenizer="nowhere", run_dir=str(tmp_path / "run"), **SMALL)
