"""What checkpoint/test_pretrained_folders.py shares with other tests."""

import json

import numpy as np
from safetensors.numpy import save_file

from hpcai.checkpoint.pretrained import hub, reader
from hpcai.checkpoint.pretrained.config import ModelConfig

SIZES = {
    "vocab_size": 256,
    "hidden_size": 16,
    "intermediate_size": 8,
    "num_hidden_layers": 1,
    "num_attention_heads": 4,
}

CONFIG = SIZES | {
    "model_type": "llama",
    "num_key_value_heads": 2,
    "max_position_embeddings": 4096,
    "eos_token_id": [2, 5],
}

SHARDS = ("model-00001-of-00002.safetensors", "model-00002-of-00002.safetensors")


def folder_of(folder, changed=(), **fields):
    """Write a Llama in two shards."""
    pieces = reader.translate(ModelConfig(CONFIG, "")).pieces
    rng = np.random.default_rng(0)
    tensors = {
        piece.theirs: rng.standard_normal(piece.shape).astype(np.float16) for piece in pieces
    } | dict(changed)
    files = {name: SHARDS[i % 2] for i, name in enumerate(tensors) if tensors[name] is not None}
    for shard in SHARDS:
        save_file({name: tensors[name] for name in files if files[name] == shard}, folder / shard)
    (folder / hub.INDEX).write_text(json.dumps({"weight_map": files}))
    (folder / hub.CONFIG).write_text(json.dumps(CONFIG | fields))
    return str(folder)
