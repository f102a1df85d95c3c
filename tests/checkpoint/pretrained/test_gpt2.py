"""Configs and tensors of GPT-2, without transformers."""

from dataclasses import replace
from math import prod

import pytest

from hpcai.checkpoint.pretrained import gpt2
from hpcai.checkpoint.pretrained.config import ModelConfig
from hpcai.errors import CheckpointError, UsageError


def translate(**fields):
    return gpt2.translate(ModelConfig(fields, "config.json"))


def test_an_empty_config_is_the_published_model():
    model = translate()
    assert sum(map(prod, model.shapes.values())) == 124_439_808
    assert model.shapes["block12/attention/qkv.weight"] == (3, 12, 64, 768)
    theirs = {piece.theirs: piece.shape for piece in model.pieces}
    assert theirs["transformer.h.0.attn.c_attn.weight"] == (768, 2304)
    assert theirs["transformer.h.0.attn.c_attn.bias"] == (2304,)
    assert theirs["transformer.h.11.mlp.c_proj.weight"] == (3072, 768)


@pytest.mark.parametrize(
    "fields, eos, written",
    [
        ({}, (), None),
        ({"n_inner": 5, "resid_pdrop": 0, "n_layer": 1}, (7,), 7),
        ({"activation_function": "gelu", "tie_word_embeddings": False}, (7, 8), [7, 8]),
    ],
)
def test_a_written_config_describes_the_same_model(fields, eos, written):
    model = translate(**fields).transformer
    config = gpt2.config_of(model, eos, "run")
    assert translate(**config).transformer == model
    expected = {"eos_token_id": written, "attn_pdrop": 0, "n_inner": None} | fields
    assert expected.items() <= config.items()


@pytest.mark.parametrize(
    "key, accepted, refused",
    [
        ("n_positions", 1, 0),
        ("n_inner", 2**31 - 1, 2**31),
        ("n_embd", 24, 24.0),
        ("n_head", 6, 5),
        ("n_layer", 1000, 1001),
        ("resid_pdrop", 0.99, 1),
        ("resid_pdrop", 0, "0"),
        ("tie_word_embeddings", True, 1),
        ("scale_attn_weights", True, False),
        ("activation_function", "gelu_fast", "relu"),
    ],
)
def test_an_unsupported_value_is_refused_by_name(key, accepted, refused):
    translate(**{key: accepted})
    with pytest.raises(CheckpointError, match=f"{key} {refused!r}"):
        translate(**{key: refused})


@pytest.mark.parametrize("key, value", [("family", "llama"), ("norm", "rms"), ("head_width", 63)])
def test_a_model_that_gpt2_cannot_hold_is_not_written(key, value):
    with pytest.raises(UsageError, match=f"run has .*{value}"):
        gpt2.config_of(replace(translate().transformer, **{key: value}), (), "run")
