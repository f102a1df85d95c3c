"""A config.json as transformers 4 wrote it, which most published models have, gives the scores that
transformers computes.
"""

import json

import numpy as np
import pytest

from hpcai.checkpoint.pretrained import llama, reader
from hpcai.checkpoint.pretrained.config import ModelConfig
from hpcai.tools.inference.model import restore
from hpcai.tools.inference.scores import scores
from tests.support.export import tiny

torch = pytest.importorskip("torch")
transformers = pytest.importorskip("transformers")

pytestmark = pytest.mark.slow

X = np.random.default_rng(0).integers(0, tiny.TOKENS, (1, tiny.POSITIONS))
LLAMA3 = {
    "rope_type": "llama3",
    "factor": 8.0,
    "low_freq_factor": 1.0,
    "high_freq_factor": 4.0,
} | tiny.ORIGINAL
YARN = {"type": "yarn", "factor": 3.0} | tiny.ORIGINAL
PHI3 = {
    "max_position_embeddings": 192,
    "original_max_position_embeddings": tiny.POSITIONS,
    "rope_theta": 50.0,
}
FACTORS = {"short_factor": [1.0, 1.5, 2.0, 2.5], "long_factor": [2.0, 3.0, 4.0, 5.0]}
GEMMA = {"head_dim": 12, "sliding_window": 5}
GEMMA3 = GEMMA | {"sliding_window_pattern": 2, "rope_theta": 1000.0, "rope_local_base_freq": 20.0}

CONFIGS = {
    "no rope": ("llama", {"num_key_value_heads": None}),
    "theta": ("llama", {"rope_theta": 50, "rope_scaling": None, "pretraining_tp": 1}),
    "linear": ("llama", {"rope_theta": 50.0, "rope_scaling": {"type": "linear", "factor": 4.0}}),
    "dynamic": ("llama", {"rope_theta": 50.0, "rope_scaling": {"type": "dynamic", "factor": 4.0}}),
    "llama3": ("llama", {"rope_theta": 50.0, "rope_scaling": LLAMA3}),
    "yarn": ("qwen2", {"rope_theta": 100.0, "rope_scaling": YARN}),
    "yarn untruncated": (
        "qwen2",
        {"rope_theta": 100.0, "rope_scaling": YARN | {"truncate": False, "beta_fast": 2.0}},
    ),
    "yarn mscale": (
        "qwen2",
        {"rope_theta": 100.0, "rope_scaling": YARN | {"mscale": 2.0, "mscale_all_dim": 0.5}},
    ),
    "yarn attention": (
        "qwen2",
        {"rope_theta": 100.0, "rope_scaling": YARN | {"attention_factor": 1.5}},
    ),
    "qwen window": (
        "qwen2",
        {"use_sliding_window": True, "sliding_window": 6, "max_window_layers": 1},
    ),
    "qwen window off": (
        "qwen2",
        {"use_sliding_window": False, "sliding_window": 6, "max_window_layers": 1},
    ),
    "biases": ("llama", {"attention_bias": True, "mlp_bias": True}),
    "qwen3": ("qwen3", {"head_dim": 16}),
    "mistral no window": ("mistral", {"sliding_window": None, "rope_theta": 50.0}),
    "gemma gelu": (
        "gemma",
        {"head_dim": 12, "hidden_act": "gelu_pytorch_tanh", "hidden_activation": None},
    ),
    "gemma2": ("gemma2", GEMMA),
    "gemma3": ("gemma3_text", GEMMA3 | {"rope_scaling": {"rope_type": "linear", "factor": 4.0}}),
    "gemma3 defaults": ("gemma3_text", GEMMA | {"num_hidden_layers": 7}),
    "phi3 longrope": ("phi3", PHI3 | {"rope_scaling": {"type": "longrope"} | FACTORS}),
    "phi3 yarn": ("phi3", PHI3 | {"rope_scaling": {"type": "yarn"} | FACTORS}),
    "phi3 partial": ("phi3", {"partial_rotary_factor": 0.5, "sliding_window": 7}),
}


@pytest.mark.parametrize("name", CONFIGS)
def test_an_older_config_gives_the_scores_of_transformers(tmp_path, name):
    kind, settings = CONFIGS[name]
    older = json.dumps({"model_type": kind, "torch_dtype": "float32"} | tiny.SIZES | settings)
    (tmp_path / "config.json").write_text(older)
    config = transformers.AutoConfig.from_pretrained(tmp_path)
    torch.manual_seed(0)
    theirs = transformers.AutoModelForCausalLM.from_config(
        config, attn_implementation="eager"
    ).eval()
    with torch.no_grad():
        for parameter in theirs.parameters():
            parameter += 0.15 * torch.randn_like(parameter)
        expected = theirs(torch.from_numpy(X)).logits[0].numpy()
    theirs.save_pretrained(tmp_path)
    (tmp_path / "config.json").write_text(older)
    np.testing.assert_allclose(scores(restore(str(tmp_path)), X), expected, atol=2e-4)


@pytest.mark.parametrize("kind", ["gpt2", *llama.FAMILIES])
def test_fields_that_are_left_out_have_the_defaults_of_transformers(kind):
    sizes = {"hidden_size": 256, "num_attention_heads": 64, "num_hidden_layers": 30}
    sizes |= {"vocab_size": 60000, "intermediate_size": 8, "use_sliding_window": True}
    complete = transformers.AutoConfig.for_model(kind, **sizes).to_dict()
    model = reader.translate(ModelConfig(sizes | {"model_type": kind}, ""))
    assert model.options == reader.translate(ModelConfig(complete, "")).options
    assert model.eos == complete["eos_token_id"]
