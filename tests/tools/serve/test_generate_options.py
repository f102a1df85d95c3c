"""Each option of hpcai.generate has its effect: tokens are those that plain numpy allows, by the
scores of the whole text.
"""

import numpy as np
import pytest

import hpcai
from hpcai.tools import generate
from tests.support.serve import trained

CONTEXT = 24


@pytest.fixture(scope="module")
def ready(tmp_path_factory):
    """A model that is undecided between some letters."""
    folder = tmp_path_factory.mktemp("ready")
    letters = np.random.default_rng(0).choice([*b"abcdefgh"], 4000, p=np.arange(8, 0, -1) / 36)
    (folder / "text.txt").write_bytes(bytes(letters.astype(np.uint8)))
    options = {
        "layers": 1,
        "width": 16,
        "heads": 2,
        "context": CONTEXT,
        "batch": 16,
        "steps": 60,
        "lr": 0.01,
    }
    return trained.trained(folder, "gpt", f"text:{folder / 'text.txt'}", **options)


def written(ready, prompt="ab", **options):
    return "".join(hpcai.complete(ready[0], prompt, **options))


def likelihoods(ready, text, temperature=1.0):
    """For each character of a text but the first, the probabilities of all bytes in its place, by
    the text before it.
    """
    ids = np.zeros((1, CONTEXT), np.int64)
    ids[0, : len(text) - 1] = [*text[:-1].encode()]
    scores = ready[1].scores(ids)[: len(text) - 1].astype(float) / temperature
    p = np.exp(scores - scores.max(1, keepdims=True))
    return p / p.sum(1, keepdims=True)


def test_greedy_decoding_writes_the_requested_number_of_tokens(ready):
    for most in (1, 7):
        text = "ab" + written(ready, max_tokens=most)
        assert len(text) == 2 + most
        assert [*likelihoods(ready, text).argmax(1)[1:]] == [*text[2:].encode()]
    assert len(written(ready)) == CONTEXT - 2 + 1


@pytest.mark.parametrize(
    ("options", "allowed"), [({"top_k": 2}, 2), ({"top_k": 5}, 5), ({"top_k": 1}, 1)], ids=str
)
def test_top_k_limits_the_candidates(ready, options, allowed):
    ranks = []
    for seed in range(20):
        text = "ab" + written(ready, max_tokens=15, temperature=2.0, seed=seed, **options)
        p = likelihoods(ready, text)[1:]
        ranks += [
            int((row > row[token] * (1 + 1e-4)).sum())
            for row, token in zip(p, text[2:].encode(), strict=True)
        ]
    assert {*ranks} == {*range(allowed)}


@pytest.mark.parametrize("top_p", [0.3, 0.6])
def test_top_p_limits_the_candidates(ready, top_p):
    """The likelier ones together must lack something to it."""
    before = []
    for seed in range(20):
        text = "ab" + written(ready, max_tokens=15, temperature=1.0, top_p=top_p, seed=seed)
        p = likelihoods(ready, text)[1:]
        before += [
            row[row > row[token] * (1 + 1e-4)].sum()
            for row, token in zip(p, text[2:].encode(), strict=True)
        ]
    assert 0.1 < max(before) < top_p + 1e-3


@pytest.mark.parametrize("temperature", [0.3, 1.0, 3.0])
def test_tokens_are_drawn_by_their_probabilities_at_the_temperature(ready, temperature):
    drawn = [
        written(ready, max_tokens=1, temperature=temperature, top_k=8, seed=seed)
        for seed in range(200)
    ]
    p = likelihoods(ready, "abx", temperature)[1]
    best = np.argsort(-p)[:8]
    expected = p[best] / p[best].sum()
    frequencies = np.array([drawn.count(chr(token)) / len(drawn) for token in best])
    assert abs(frequencies - expected).max() < 0.12  # 3.5 standard deviations at most


def test_the_seed_decides_and_a_text_ends_before_the_first_stop(ready, capsys, monkeypatch):
    options = {"max_tokens": 20, "temperature": 1.0}
    texts = [written(ready, seed=seed, **options) for seed in (1, 1, 2)]
    assert texts[0] == texts[1] != texts[2]
    first = texts[0][5:7]
    later = texts[0][9:11]
    end = min(texts[0].index(first), texts[0].index(later))
    assert written(ready, seed=1, stop=[later, first], **options) == texts[0][:end]
    monkeypatch.setattr(generate, "run_command", lambda program, work: work())
    more = ["--top-k", "4", "--top-p", "0.9", "--stop", later, "--stop", first]
    generate.main(
        [
            ready[0],
            "--prompt",
            "ab",
            "--max-tokens",
            "20",
            "--temperature",
            "1.5",
            "--seed",
            "7",
            *more,
        ]
    )
    expected = written(
        ready, max_tokens=20, temperature=1.5, seed=7, top_k=4, top_p=0.9, stop=[first, later]
    )
    assert capsys.readouterr().out == f"{expected}\n"


def test_the_command_writes_the_likeliest_text_unless_asked_otherwise(ready, capsys, monkeypatch):
    monkeypatch.setattr(generate, "run_command", lambda program, work: work())
    for seed in "1", "2":
        generate.main([ready[0], "--prompt", "ab", "--max-tokens", "20", "--seed", seed])
        assert capsys.readouterr().out == f"{written(ready, max_tokens=20)}\n"


def test_a_text_that_ends_with_the_beginning_of_a_stop_is_whole(ready):
    text = written(ready, max_tokens=6)
    assert written(ready, max_tokens=6, stop=[f"{text[-2:]}##", f"{text[-1]}##"]) == text
