"""A pretrained model's tokenizer need not have the size of its embedding, and may have added tokens
in two files.
"""

import json

import numpy as np
import pytest

import hpcai
from hpcai.checkpoint.pretrained import hub
from hpcai.data.language.stored_tokenizer import load_tokenizer
from hpcai.errors import CheckpointError, DataError
from hpcai.tools.export.cli import main as export
from hpcai.tools.export.gpt2 import bytes_tokenizer
from hpcai.tools.inference.engine import Engine, GenerationRequest
from hpcai.tools.inference.grammar import JsonGrammars
from hpcai.tools.inference.model import restore
from hpcai.tools.shrink.shrinking import smaller
from tests.support.checkpoint.pretrained_folders import folder_of

tokenizers = pytest.importorskip("tokenizers")
pytestmark = pytest.mark.usefixtures("clean_environment")

SHORT = {"context": 8, "batch": 2, "steps": 1}


def model_of(tmp_path, tokens, added=(), listed=()):
    """Write a Llama with so many tokens.

    Its tokenizer has bytes and `added`; tokenizer_config.json also has `listed`.
    """
    folder = tmp_path / "model"
    table = np.random.default_rng(0).standard_normal((tokens, 16))
    folder.mkdir()
    folder_of(
        folder,
        {"model.embed_tokens.weight": table, "lm_head.weight": table},
        vocab_size=tokens,
        max_position_embeddings=16,
    )
    tokenizer = tokenizers.Tokenizer.from_buffer(bytes_tokenizer())
    tokenizer.add_special_tokens([*added])
    tokenizer.save(str(folder / "tokenizer.json"))
    entries = {
        256 + i: {"content": token, "special": True, "normalized": False}
        for i, token in enumerate([*added, *listed])
    }
    config = {"tokenizer_class": "PreTrainedTokenizerFast", "added_tokens_decoder": entries}
    (folder / "tokenizer_config.json").write_text(json.dumps(config))
    (tmp_path / "text.txt").write_text("to be <image> or not <end>" * 40)
    return folder, f"text:{tmp_path}/text.txt"


def test_the_added_tokens_of_the_tokenizers_config_count(tmp_path):
    folder, _ = model_of(tmp_path, 260, ["<end>"], ["<a>", "<b>"])
    tokens = load_tokenizer(str(folder), 260)
    assert (tokens.encode("<b>x<a><end>"), tokens.special) == (
        (258, 120, 257, 256),
        {256, 257, 258},
    )
    (folder / "tokenizer_config.json").write_text('{"added_tokens_decoder": {"a": 3}}')
    with pytest.raises(CheckpointError, match=r"tokenizer_config.json .* is damaged"):
        load_tokenizer(str(folder), 260)


def test_an_added_token_that_the_model_lacks_is_ordinary_text(tmp_path):
    folder, data = model_of(tmp_path, 257, ["<end>", "<image>"])
    assert load_tokenizer(str(folder), 257).encode("<image><end>") == (*b"<image>", 256)
    run = hpcai.fit(data=data, weights=folder, run_dir=tmp_path / "run", **SHORT)
    assert hpcai.predictions(run.checkpoint, data, rows="test").summary[
        "test_loss"
    ] == pytest.approx(run.summary["test_loss"])
    (tmp_path / "own.json").write_bytes(
        (folder / "tokenizer.json").read_bytes().replace(b"<image>", b"<new>")
    )
    with pytest.raises(CheckpointError, match=r"of shape \(258, 16\)"):
        hpcai.fit(
            data=data,
            weights=folder,
            tokenizer=tmp_path / "own.json",
            run_dir=tmp_path / "own",
            **SHORT,
        )


def test_json_needs_no_token_that_the_model_lacks(tmp_path):
    pytest.importorskip("llguidance")
    tokens = load_tokenizer(str(model_of(tmp_path, 257, ["<end>", "<image>"])[0]), 257)
    allowed = JsonGrammars(tokens.source, 257, [256]).matcher('{"type": "object"}').allowed
    assert np.flatnonzero(allowed).tolist() == [ord("{")]


def test_the_end_of_a_text_within_json_is_no_complete_answer(tmp_path):
    pytest.importorskip("llguidance")
    folder = str(model_of(tmp_path, 257, ["<end>"])[0])
    engine = Engine(restore(folder))
    ended = {}
    engine.grammars = JsonGrammars(load_tokenizer(folder, 257).source, 257, [256])
    for id, text in enumerate(("end", "<end>")):
        engine.submit(
            id,
            GenerationRequest(
                (97,), 12, 1e-320, stop=((256,),), json_schema=json.dumps({"const": text})
            ),
        )
    while engine.busy:
        ended |= {output.id: output.ended for output in engine.step()}
    assert ended == {0: "stop", 1: "refused"}


def test_a_text_with_tokens_beyond_the_model_is_refused(tmp_path):
    folder, data = model_of(tmp_path, 100)
    with pytest.raises(DataError, match=r"has the token 116, but .* has 100 tokens"):
        hpcai.predictions(str(folder), data)


def test_bytes_do_not_replace_a_missing_tokenizer(tmp_path):
    folder, data = model_of(tmp_path, 257)
    (folder / "tokenizer.json").unlink()
    with pytest.raises(CheckpointError, match=r"has no tokenizer.json; transformers write one"):
        hpcai.fit(data=data, weights=folder, run_dir=tmp_path / "run", **SHORT)
    assert export([str(folder), "--to", "hf", "--output", str(tmp_path / "back")]) == 0
    assert {path.name for path in (tmp_path / "back").iterdir()} == {
        hub.CONFIG,
        hub.WEIGHTS,
        "tokenizer_config.json",
    }


def test_each_stage_of_shrinking_is_evaluated_with_the_models_tokenizer(tmp_path):
    folder, data = model_of(tmp_path, 257, ["<end>"])
    stages = smaller(
        str(folder), tmp_path / "small", {"prune": 0.1, "quantize": "int8"}, data=data
    ).stages
    assert (
        stages[-1].figures["test_loss"]
        == hpcai.predictions(str(tmp_path / "small"), data, rows="test").summary["test_loss"]
    )
