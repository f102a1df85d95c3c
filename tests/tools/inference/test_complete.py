"""hpcai.complete and its command: the text of a trained model, on one rank and several, and what
they refuse.
"""

import pytest

import hpcai
from hpcai.errors import CheckpointError, UsageError
from hpcai.tools import generate
from tests.support.serve import trained

SHAPE = {
    "layers": 2,
    "width": 32,
    "heads": 4,
    "context": 32,
    "batch": 16,
    "steps": 150,
    "lr": 3e-3,
    "optimizer": "adamw",
}


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    """A model that knows one sentence by heart."""
    folder = tmp_path_factory.mktemp("completing")
    (folder / "text.txt").write_text("Zürich liegt am See. " * 60)
    return trained.trained(folder, "gpt", f"text:{folder / 'text.txt'}", **SHAPE)[0]


def test_text_follows_a_prompt_in_pieces_that_are_whole_characters(run):
    pieces = list(hpcai.complete(run, "am See. Z", max_tokens=12))
    assert "".join(pieces) == "ürich liegt"
    assert pieces[0] == "ü"


def test_text_ends_before_a_stop_and_at_the_context(run):
    assert "".join(hpcai.complete(run, "liegt", stop=["ee", "xyz"])) == " am S"
    # the last needs no place in it
    assert len("".join(hpcai.complete(run, "liegt ")).encode()) == 32 - 6 + 1


def test_a_stop_may_be_one_text_and_the_answer_fills_the_context(run):
    whole = "".join(hpcai.complete(run, "Z"))
    assert "".join(hpcai.complete(run, "Z", max_tokens=32)) == whole
    assert "".join(hpcai.complete(run, "Z", stop="xyz")) == whole
    with pytest.raises(UsageError, match="do not fit the model's context of 32; 32 would"):
        hpcai.complete(run, "Z", max_tokens=33)
    with pytest.raises(UsageError, match="stop sequence is empty"):
        hpcai.complete(run, "Z", stop="")


def test_ranks_write_the_same_text(run):
    expected = "".join(hpcai.complete(run, "Z", max_tokens=20, temperature=0.9, seed=3))
    for mesh in ("", "pp=2", "dp=2"):
        texts = hpcai.run_threads(
            2,
            lambda comm, mesh=mesh: "".join(
                hpcai.complete(run, "Z", comm, max_tokens=20, temperature=0.9, seed=3, mesh=mesh)
            ),
        )
        assert texts == [expected, expected]


def test_invalid_requests_are_refused_before_the_first_piece(run, tmp_path):
    with pytest.raises(
        UsageError,
        match="a prompt of 40 tokens and 1 new ones do not fit the model's context of 32",
    ):
        hpcai.complete(run, "x" * 40)
    with pytest.raises(UsageError, match="prompt is empty"):
        hpcai.complete(run, "")
    with pytest.raises(CheckpointError, match="does not exist"):
        hpcai.complete(tmp_path / "nothing", "x")
    digits, _ = trained.trained(tmp_path, "softmax", "digits")
    with pytest.raises(UsageError, match="has the model softmax; text comes from a gpt"):
        hpcai.complete(digits, "x")


def test_the_command_writes_the_text(run, capsys, monkeypatch):
    monkeypatch.setattr(generate, "run_command", lambda program, work: work())
    generate.main([run, "--prompt", "Zürich", "--max-tokens", "6"])
    assert capsys.readouterr().out == " liegt\n"
    for wrong, words in {
        (run,): "required: --prompt",
        (run, "--prompt", "x", "--top-p", "2"): "--top-p: expected a number from 0 to 1, got '2'",
        (run, "--prompt", "x", "--tempurature", "0"): "is --temperature meant",
    }.items():
        with pytest.raises(UsageError) as caught:
            generate.main(wrong)
        assert words in str(caught.value)
