"""Windows of a private text with a tokenizer: a passage changes only the windows whose bytes it
touches.
"""

import numpy as np
import pytest

import hpcai
from hpcai.data.dataset import take
from hpcai.data.language import text
from hpcai.data.options import DataOptions
from hpcai.errors import DataError, UsageError
from hpcai.train.optional.private import data
from hpcai.train.options import parser
from hpcai.train.planning import checks
from hpcai.train.settings import TrainingSettings
from tests.support.train.models import tiny

WORDS = ["?", "a", "b", "c", "d", "healthy", "very", "ill", "é"]
LINE = "a b c d\n"


def encode(words):
    return tuple(WORDS.index(word) if word in WORDS else 0 for word in words.split())


def load(folder, content, **more):
    (folder / "text.txt").write_text(content)
    options = parser.from_values(
        {"model": "gpt", "data": f"text:{folder}/text.txt", "context": 4} | more
    )
    return data.load(
        TrainingSettings.of(options),
        DataOptions(context=4, tokens=text.BYTES._replace(encode=encode, size=len(WORDS))),
    )


@pytest.mark.parametrize("passage", ["healthy ", "very ill", "        ", "é é é"])
@pytest.mark.parametrize("line, touched", [(0, [0]), (20, [19, 20])])
def test_a_passage_changes_only_the_windows_that_it_touches(tmp_path, passage, line, touched):
    original = load(tmp_path, LINE * 100)
    changed = load(tmp_path, LINE * line + passage + LINE * (99 - line))
    assert changed.contents == original.contents
    assert changed.train_samples == 89
    differing = np.flatnonzero((changed.x_train != original.x_train).any(axis=1)).tolist()
    assert differing
    assert set(differing) <= set(touched)


def test_the_length_of_a_passage_shows_in_the_number_of_samples(tmp_path):
    assert load(tmp_path, LINE * 110).train_samples > load(tmp_path, LINE * 100).train_samples


def test_a_window_has_whole_words_and_the_next_tokens_as_targets(tmp_path):
    dataset = load(tmp_path, "ill a b c d a b " + LINE * 98)
    x, target = take(dataset, np.array([0, 5]), np.empty(0))
    assert x.tolist() == [[1, 2, 3, 4], [2, 3, 4, 1]]
    assert target.tolist() == [[2, 3, 4, 1], [3, 4, 1, 2]]
    assert "one begins every 8 bytes" in dataset.notes[-1]


def test_a_span_with_few_tokens_fills_its_window_from_itself(tmp_path):
    dataset = load(tmp_path, "very ill".ljust(40) + LINE * 95)
    assert dataset.x_train[:2].tolist() == [[6, 7, 6, 7, 6], [0] * 5]


def test_the_test_fraction_parts_secret_and_public_text(tmp_path):
    dataset = load(tmp_path, "ill ill " * 95 + LINE * 5, test_fraction=0.05)
    assert dataset.x_test.tolist() == list(encode(LINE * 5))
    assert dataset.train_samples == 94
    assert set(dataset.x_train.flat) <= set(encode("ill ?"))


def test_only_the_user_makes_text_public(tmp_path, clean_environment, monkeypatch):
    pytest.importorskip("dp_accounting")
    options = tiny("gpt", tmp_path) | {"private": "noise_multiplier=1,delta=1e-5"}
    options |= {"run_dir": tmp_path / "run", "resume": "auto", "test_fraction": None}
    with pytest.raises(UsageError, match="expected --test-fraction for a text"):
        hpcai.fit(**options)
    with monkeypatch.context() as patch:  # stores a run that has no test fraction
        patch.setattr(checks, "require_public_test_text", lambda settings: None)
        hpcai.fit(**options)
    assert hpcai.fit(**options | {"steps": 3}).summary["privacy"]["steps"] == 3


def test_a_text_without_a_span_is_refused(tmp_path):
    dataset = load(tmp_path, LINE * 100)
    with pytest.raises(DataError, match="expected 16 bytes of training text at least, got 15"):
        data._plan_windows(dataset, np.zeros(16, np.uint8), text.BYTES, None)


@pytest.mark.slow
def test_a_private_run_with_a_tokenizer_trains_and_resumes(tmp_path, clean_environment, seeded):
    pytest.importorskip("dp_accounting")
    tokenizers = pytest.importorskip("tokenizers")
    tokenizer = tokenizers.Tokenizer(
        tokenizers.models.WordLevel({word: i for i, word in enumerate(WORDS)}, unk_token="?")
    )
    tokenizer.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
    tokenizer.save(str(tmp_path / "tokenizer.json"))
    (tmp_path / "text.txt").write_text("a b c d é\n" * 1000)
    options = {
        "layers": 1,
        "width": 16,
        "heads": 1,
        "context": 4,
        "batch": 200,
        "lr": 0.03,
        "run_dir": tmp_path / "run",
    }
    options |= {
        "tokenizer": tmp_path / "tokenizer.json",
        "private": "noise_multiplier=0.5,delta=1e-5",
        "test_fraction": 0.1,
    }

    def fit(**more):
        return hpcai.run_threads(
            2,
            lambda comm: hpcai.fit(
                "gpt", f"text:{tmp_path}/text.txt", comm=comm, **options, **more
            ),
        )[0]

    fit(steps=10)
    summary = fit(steps=30, resume="auto").summary
    assert summary["privacy"]["sample_rate"] == 200 / 1099
    assert summary["privacy"]["steps"] == 30
    assert summary["test_accuracy"] == 1
