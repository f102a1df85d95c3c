"""LoRA trains the of special tokens that the base model has not learned, and these rows are
state like the adapters.
"""

from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load_file, save_file

import hpcai
from hpcai.checkpoint import adapters, finding, weights
from hpcai.checkpoint.pretrained import reader
from hpcai.common.packing import END, IGNORED
from hpcai.data.dataset import Dataset
from hpcai.errors import CheckpointError
from hpcai.parallel import mesh as meshes
from hpcai.tools.inference.model import restore
from hpcai.train.builders import base_model, new_tokens
from hpcai.train.options import parser
from hpcai.train.settings import TrainingSettings
from tests.support.train.new_tokens import KNOWN, STOP, TURN, VOCABULARY, fit, write_base

pytest.importorskip("jinja2")
tokenizers = pytest.importorskip("tokenizers")
pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("clean_environment")]


UNUSED = 259


SHORT = {"steps": 3, "batch": 4, "lr": 0.01, "lr_schedule": "constant", "dtype": "f64"}

SAMPLED_DIGEST = "dc84853587e493587ca085f93017ebf7"
"""The sampled digest of the model of `write_base`."""


def assert_same_model(actual, expected):
    assert actual.parameters.keys() == expected.parameters.keys()
    for name, array in expected.parameters.items():
        np.testing.assert_allclose(actual.parameters[name], array, rtol=0, atol=1e-8, err_msg=name)


@pytest.fixture(scope="module", params=[("llama", False), ("gpt2", True)], ids=str)
def alone(request, tmp_path_factory):
    """The options of a short run, and its result on one rank."""
    folder = tmp_path_factory.mktemp("base")
    options = write_base(folder, *request.param) | SHORT
    return options, fit(folder / "run", options)


def test_answers_stop(tmp_path, capsys):
    options = write_base(tmp_path) | {"lora_rank": 8, "steps": 50, "batch": 2, "lr": 0.02}
    run = fit(tmp_path / "run", options)
    assert "has not learned <turn>, <stop>, so LoRA trains the" in capsys.readouterr().err
    assert "".join(hpcai.complete(run.checkpoint, [{"role": "user", "content": "7?"}])) == "ok"
    tokens = [TURN, ord("u"), KNOWN, *b"7?", STOP, TURN, ord("a"), KNOWN, *b"ok"]
    window = np.array([tokens + [0] * (32 - len(tokens))])
    odds = np.exp(restore(run.checkpoint).predictor.scores_at(window, len(tokens) - 1, VOCABULARY))
    assert odds[STOP] > 5 * odds[UNUSED:].sum()


def test_only_untrained_rows_in_the_data_change(alone):
    options, run = alone
    for name, before in weights.read(options["weights"]).arrays.items():
        if name in adapters.TOKEN_MATRICES:
            assert np.flatnonzero((run.parameters[name] != before).any(1)).tolist() == [TURN, STOP]


@pytest.mark.parametrize(
    "ranks, more",
    [
        (2, {"zero": 3}),
        (4, {"mesh": "tp=2,pp=2", "recompute": True}),
        (4, {"mesh": "dp=2,pp=2", "zero": 1, "pipeline_schedule": "zb-h1"}),
    ],
    ids=str,
)
def test_a_run_resumes_on_other_ranks_and_gives_the_same_rows(tmp_path, alone, ranks, more):
    options, expected = alone
    fit(tmp_path, options | more | {"steps": 2}, ranks)
    assert_same_model(fit(tmp_path, options | {"resume": "auto", "mesh": "tp=2"}, 2), expected)


def test_the_merged_model_is_the_trained_one_on_any_mesh(tmp_path, alone):
    options, first = alone
    second = fit(
        tmp_path,
        options | {"weights": first.checkpoint, "lora_rank": None, "steps": 1, "mesh": "tp=2,pp=2"},
        4,
    )
    assert second.summary["initial_test_loss"] == pytest.approx(
        first.summary["test_loss"], rel=1e-12
    )


def test_rows_that_do_not_fit_the_base_model_are_refused(alone):
    source = finding.newest(alone[1].checkpoint)
    source.meta["identity"]["lora_tokens"] = [TURN, VOCABULARY]
    with pytest.raises(CheckpointError, match="rows of tokens that do not fit embedding.token"):
        weights.arrays_of(source)


def test_a_text_trains_the_rows_of_its_tokens_with_the_given_tokenizer(tmp_path):
    options = (
        write_base(tmp_path)
        | SHORT
        | {"data": f"text:{tmp_path}/text.txt", "tokenizer": str(tmp_path)}
    )
    (tmp_path / "model" / "tokenizer.json").rename(tmp_path / "tokenizer.json")
    (tmp_path / "text.txt").write_text("one<known>two<unused>" * 100)
    run = fit(tmp_path / "run", options)
    assert finding.newest(run.checkpoint).meta["identity"]["lora_tokens"] == [UNUSED]
    (tmp_path / "text.txt").write_text("one<known>two" * 100)
    plain = finding.newest(fit(tmp_path / "plain", options).checkpoint)
    assert "lora_tokens" not in plain.meta["identity"]


def test_padding_is_no_occurrence_and_streamed_data_may_have_any_token(tmp_path):
    base = finding.newest(write_base(tmp_path)["weights"])
    x = np.array([[1, STOP, TURN]])
    y = np.array([[STOP, END, IGNORED]])
    dataset = Dataset("packed", x, y, x, y, (3,), VOCABULARY, context=3)
    assert new_tokens.find(base, None, dataset) == {STOP: "<stop>"}
    assert list(new_tokens.find(base, None, dataset._replace(samples=((), ())))) == [
        TURN,
        STOP,
        UNUSED,
    ]


def test_each_way_to_fill_an_unused_row_is_recognized():
    rng = np.random.default_rng(0)
    matrix = rng.standard_normal((1000, 64)) + rng.standard_normal(64)
    matrix[1] = 0
    matrix[2] = matrix.mean(0)
    matrix[3] = matrix[500]
    matrix[4] = matrix[600] + 0.3 * rng.standard_normal(64)
    matrix[5] = -0.1 * rng.standard_normal(64)
    untrained = new_tokens.are_untrained(matrix, np.arange(100))
    assert np.flatnonzero(untrained).tolist() == [1, 2, 3, 4, 5]


@pytest.mark.promise
@pytest.mark.parametrize("resume", ["auto", "path"])
def test_a_run_with_a_sampled_digest_goes_on_as_it_began(tmp_path, monkeypatch, resume):
    options = write_base(tmp_path) | SHORT
    with monkeypatch.context() as earlier:
        earlier.setattr(new_tokens, "find", lambda *arguments: {})
        earlier.setattr(reader.PretrainedReader, "digest", SAMPLED_DIGEST)
        expected = fit(tmp_path / "whole", options)
        first = fit(tmp_path / "parts", options | {"steps": 2})
    resumed = fit(
        tmp_path / "parts", options | {"resume": first.checkpoint if resume == "path" else resume}
    )
    assert_same_model(resumed, expected)
    change_head(options, row=0)
    with pytest.raises(CheckpointError, match="has changed since"):
        restore(resumed.checkpoint)


def change_head(options, row):
    path = Path(options["weights"]) / "model.safetensors"
    tensors = load_file(path)
    tensors["lm_head.weight"][row, 7] += 1
    save_file(tensors, path)


def test_a_base_model_with_one_other_element_is_refused(tmp_path):
    options = write_base(tmp_path) | SHORT
    run = fit(tmp_path / "run", options)
    change_head(options, row=100)
    with pytest.raises(CheckpointError, match="has changed since"):
        hpcai.run_threads(
            2, lambda comm: restore(run.checkpoint, meshes.mesh(comm, meshes.Sizes(tp=2)))
        )
    with pytest.raises(CheckpointError, match="other --weights"):
        fit(tmp_path / "run", options | {"resume": "auto"})
    arguments = parser.parse(
        ["--data", options["data"], "--weights", options["weights"], "--lora-rank", "2"]
    )
    running = finding.newest(run.checkpoint).meta["identity"]
    with pytest.raises(CheckpointError, match="has changed during the run"):
        base_model._identity(
            TrainingSettings.of(arguments),
            None,
            finding.newest(options["weights"]),
            running,
        )


def test_a_pretrained_teacher_with_one_other_element_is_refused(tmp_path, monkeypatch):
    base = write_base(tmp_path)
    (tmp_path / "text.txt").write_text("to be or not " * 50)
    options = (
        base
        | SHORT
        | {
            "data": f"text:{tmp_path}/text.txt",
            "lora_rank": None,
            "teacher": base["weights"],
            "resume": "auto",
        }
    )
    with monkeypatch.context() as earlier:
        earlier.setattr(reader.PretrainedReader, "digest", "")
        fit(tmp_path / "run", options | {"steps": 1})
    fit(tmp_path / "run", options | {"steps": 2})
    change_head(base, row=100)
    with pytest.raises(CheckpointError, match="another --teacher"):
        fit(tmp_path / "run", options)


def test_one_rank_checks_the_base_model_once(alone, monkeypatch):
    checks = []
    monkeypatch.setattr(
        reader.PretrainedReader, "has_digest", lambda source, digest: checks.append(digest) or True
    )
    hpcai.run_threads(
        3, lambda comm: restore(alone[1].checkpoint, meshes.mesh(comm, meshes.Sizes(dp=3)))
    )
    assert len(checks) == 1
