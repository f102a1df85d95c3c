"""What nn/test_llama.py shares with other tests."""

EVERYTHING = {
    "rope": {"rope_type": "linear", "factor": 2, "partial_rotary_factor": 0.5},
    "window": 3,
    "full_blocks": [2],
    "window_rope": {"rope_theta": 10},
    "biases": ["qkv", "out", "up", "down"],
    "head_norm": True,
    "post_norms": True,
    "norm_offset": 1,
    "embedding_scale": 2,
    "score_scale": 0.7,
    "logit_cap": 3,
}
