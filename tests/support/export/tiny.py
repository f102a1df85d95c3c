"""Tiny models of every supported family, with random weights from transformers' own classes."""

from __future__ import annotations

from hpcai.tools.export.gpt2 import bytes_tokenizer

TOKENS = 257
POSITIONS = 48

SIZES = {
    "vocab_size": TOKENS,
    "hidden_size": 48,
    "intermediate_size": 41,
    "num_hidden_layers": 2,
    "num_attention_heads": 6,
    "num_key_value_heads": 3,
    "max_position_embeddings": POSITIONS,
    "pad_token_id": None,
    "bos_token_id": None,
    "eos_token_id": [7, 9],
}
"""Neither tokens, units nor key-value heads are divisible by 2."""

ORIGINAL = {"original_max_position_embeddings": 16}
WINDOWS = {"sliding_window": 5, "layer_types": ["sliding_attention", "full_attention"]}
LLAMA3 = {
    "rope_type": "llama3",
    "rope_theta": 50.0,
    "factor": 8.0,
    "low_freq_factor": 1.0,
    "high_freq_factor": 4.0,
}
LONGROPE = {
    "rope_type": "longrope",
    "short_factor": [1.0, 1.5],
    "long_factor": [2.0, 3.0],
    "partial_rotary_factor": 0.5,
}
GEMMA3_ROPE = {
    "full_attention": {"rope_type": "linear", "factor": 4.0, "rope_theta": 1000.0},
    "sliding_attention": {"rope_type": "default", "rope_theta": 20.0},
}

FAMILIES = {
    "smollm2": ("llama", {"tie_word_embeddings": True, "rms_norm_eps": 1e-2}),
    "llama3": ("llama", {"rope_parameters": LLAMA3 | ORIGINAL}),
    "biased": (
        "llama",
        {
            "attention_bias": True,
            "mlp_bias": True,
            "rope_parameters": {"rope_type": "dynamic", "factor": 2.0},
        },
    ),
    "mistral": ("mistral", {"sliding_window": 19, "head_dim": 20}),
    "qwen2.5": (
        "qwen2",
        {"rope_parameters": {"rope_type": "yarn", "factor": 3.0, "rope_theta": 100.0} | ORIGINAL},
    ),
    "qwen3": (
        "qwen3",
        {"head_dim": 16, "use_sliding_window": True, "sliding_window": 6, "max_window_layers": 1},
    ),
    "gemma": ("gemma", {"head_dim": 12}),
    "gemma2": (
        "gemma2",
        WINDOWS | {"head_dim": 12, "attn_logit_softcapping": 0.5, "final_logit_softcapping": 3.0},
    ),
    "gemma3": (
        "gemma3_text",
        WINDOWS | {"head_dim": 12, "query_pre_attn_scalar": 7, "rope_parameters": GEMMA3_ROPE},
    ),
    "phi3": (
        "phi3",
        {
            "max_position_embeddings": 192,
            "original_max_position_embeddings": POSITIONS,
            "rope_parameters": LONGROPE,
        },
    ),
}


def save(name, folder, dtype="float32", **saving):
    """Write the model of a row of FAMILIES, and return it in f32."""
    import torch
    import transformers

    kind, settings = FAMILIES[name]
    torch.manual_seed(0)
    config = transformers.AutoConfig.for_model(kind, **SIZES | settings)
    model = transformers.AutoModelForCausalLM.from_config(
        config, attn_implementation="eager"
    ).eval()
    with torch.no_grad():
        # also norms and biases, whose initial values would hide mistakes
        for parameter in model.parameters():
            parameter.copy_(
                (parameter + 0.15 * torch.randn_like(parameter)).to(getattr(torch, dtype))
            )
    model.to(getattr(torch, dtype)).save_pretrained(folder, **saving)
    (folder / "tokenizer.json").write_bytes(bytes_tokenizer())
    return transformers.AutoModelForCausalLM.from_pretrained(
        folder, dtype=torch.float32, attn_implementation="eager"
    ).eval()
