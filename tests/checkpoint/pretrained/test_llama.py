"""Configs and tensors of Llama-type models, without transformers."""

import pytest

from hpcai.checkpoint.pretrained import llama
from hpcai.checkpoint.pretrained.config import ModelConfig
from hpcai.errors import CheckpointError, UsageError
from hpcai.nn.transformer import Transformer
from tests.support.checkpoint.pretrained_folders import CONFIG

ORIGINAL = "original_max_position_embeddings"
LINEAR = {"rope_type": "linear", "factor": 2.0}
BOTH_ROPES = {"rope_parameters": {"full_attention": {"rope_theta": 7}}, "rope_scaling": LINEAR}


def translate(kind, **fields):
    return llama.translate(ModelConfig(CONFIG | {"model_type": kind} | fields, "config.json"))


@pytest.mark.parametrize(
    "kind, fields, setting, expected",
    [
        ("llama", {"sliding_window": 5}, "window", 0),
        ("llama", {"hidden_act": "swish"}, "gelu", False),
        ("llama", {"hidden_act": "gelu_new"}, "gelu", True),
        ("gemma", {"hidden_act": "gelu"}, "gelu", True),
        ("gemma", {"hidden_act": "silu"}, "gelu", False),
        ("mistral", {"sliding_window": None}, "window", 0),
        ("qwen2", {"use_sliding_window": True, "max_window_layers": 0}, "full_blocks", ()),
        ("gemma2", {"num_hidden_layers": 4}, "full_blocks", (2, 4)),
        ("gemma2", {"head_dim": 4, "query_pre_attn_scalar": None}, "score_scale", 1 / 8),
        ("gemma2", {"head_dim": 4, "query_pre_attn_scalar": 16}, "score_scale", 1 / 2),
        ("gemma3_text", {}, "logit_cap", 0),
        ("gemma3_text", BOTH_ROPES, "rope", LINEAR | {"rope_theta": 7}),
        ("gemma3_text", BOTH_ROPES, "window_rope", {"rope_type": "default", "rope_theta": 1e4}),
        ("phi3", {"rope_scaling": {"type": "su"}, ORIGINAL: 100}, "positions", 100),
        (
            "llama",
            {"rope_scaling": {"type": "yarn", "factor": None, ORIGINAL: 1024}},
            "rope",
            {"rope_type": "yarn", "rope_theta": 1e4, "factor": 4, ORIGINAL: 1024},
        ),
    ],
)
def test_a_field_becomes_a_setting(kind, fields, setting, expected):
    assert getattr(translate(kind, **fields).transformer.architecture, setting) == expected


@pytest.mark.parametrize(
    "kind, fields, words",
    [
        ("llama", {"hidden_size": 2**20 + 1}, "from 1 to 1048576$"),
        ("llama", {"num_attention_heads": 1025}, "from 1 to 1024$"),
        ("llama", {"rope_parameters": {"full_attention": {}}}, "one object of settings"),
        ("gemma3_text", {"rope_parameters": [1]}, "an object for full_attention"),
    ],
)
def test_a_field_out_of_range_is_refused(kind, fields, words):
    with pytest.raises(CheckpointError, match=words):
        translate(kind, **fields)


@pytest.mark.parametrize(
    "kind, matrix, rows",
    [
        ("llama", "qkv", [(0, 8), (0, 4), (0, 4), (8, 16), (4, 8), (4, 8)]),
        ("phi3", "qkv", [(0, 8), (16, 20), (24, 28), (8, 16), (20, 24), (28, 32)]),
        ("llama", "up", [(0, 8), (0, 8)]),
        ("phi3", "up", [(0, 8), (8, 16)]),
    ],
)
def test_a_matrix_takes_these_rows_of_separate_or_fused_tensors(kind, matrix, rows):
    pieces = [piece for piece in translate(kind).pieces if f"/{matrix}." in piece.ours]
    assert [(piece.rows.start, piece.rows.stop) for piece in pieces] == rows
    assert pieces[-1].shape == (rows[-1][1], 16)


@pytest.mark.parametrize(
    "fields",
    [{}, {"attention_bias": True, "hidden_act": "gelu_new"}, {"rope_scaling": LINEAR}],
)
def test_a_written_config_describes_the_same_model(fields):
    model = translate("llama", **fields).transformer
    back = llama.translate(ModelConfig(llama.config_of(model, (3, 4), "run"), ""))
    assert (back.transformer, back.eos) == (model, [3, 4])


def config_with(architecture):
    settings = {"layers": 1, "width": 8, "heads": 2, "context": 4, "architecture": architecture}
    return llama.config_of(Transformer.from_settings("llama", settings), (), "run")


def test_a_fresh_model_is_written_with_the_usual_angles():
    expected = {"rope_theta": 10000, "rope_scaling": None, "eos_token_id": None}
    assert expected.items() <= config_with(None).items()


@pytest.mark.parametrize(
    "architecture, name",
    [
        ('{"window": 3}', "window"),
        ('{"biases": ["qkv"]}', "biases"),
        ('{"rope": {"partial_rotary_factor": 0.5}}', "partial_rotary_factor"),
        ('{"rope": {"rope_type": "longrope"}}', "longrope"),
    ],
)
def test_a_setting_that_a_llama_lacks_is_not_written(architecture, name):
    with pytest.raises(UsageError, match=f"run has {name} in its --architecture"):
        config_with(architecture)
