"""What train/test_new_tokens.py shares with other tests."""

import json

import numpy as np
import pytest
from safetensors.numpy import save_file

import hpcai
from hpcai.checkpoint import adapters
from hpcai.checkpoint.pretrained import reader
from hpcai.checkpoint.pretrained.config import ModelConfig
from hpcai.tools.export.gpt2 import bytes_tokenizer

pytest.importorskip("jinja2")
tokenizers = pytest.importorskip("tokenizers")

TURN = 256

STOP = 257

KNOWN = 258

VOCABULARY = 272

TEMPLATE = (
    "{% for m in messages %}<turn>{{ m.role[0] }}<known>{{ m.content }}<stop>{% endfor %}"
    "{% if add_generation_prompt %}<turn>a<known>{% endif %}"
)

SIZES = {
    "vocab_size": VOCABULARY,
    "hidden_size": 32,
    "num_hidden_layers": 1,
    "num_attention_heads": 2,
}

SIZES |= {"max_position_embeddings": 32, "bos_token_id": None, "eos_token_id": STOP}

CONFIGS = {"gpt2": {"resid_pdrop": 0.0}, "llama": {"intermediate_size": 32}}


def write_base(folder, kind="llama", tied=False):
    """Write a model whose rows from 256 on are nearly equal, except that of <known>.

    Return the options of a LoRA run.
    """
    model = folder / "model"
    model.mkdir()
    config = SIZES | CONFIGS[kind] | {"model_type": kind, "tie_word_embeddings": tied}
    rng = np.random.default_rng(0)
    tensors = {}
    for piece in reader.translate(ModelConfig(config, "")).pieces:
        values = 0.1 * rng.standard_normal(piece.shape, np.float32) + np.float32(
            piece.ours.endswith("norm.weight")
        )
        if piece.ours in adapters.TOKEN_MATRICES:
            twins = [token for token in range(256, VOCABULARY) if token != KNOWN]
            values[twins] = values[-1] + 1e-3 * values[twins]
        tensors[piece.theirs] = values
    save_file(tensors, model / "model.safetensors", {"format": "pt"})
    (model / "config.json").write_text(json.dumps(config))
    tokenizer = tokenizers.Tokenizer.from_buffer(bytes_tokenizer())
    tokenizer.add_tokens(["<turn>"])  # not marked as special
    tokenizer.add_special_tokens(["<stop>", "<known>", "<unused>"])
    tokenizer.save(str(model / "tokenizer.json"))
    (model / "tokenizer_config.json").write_text(
        json.dumps({"chat_template": TEMPLATE, "eos_token": "<stop>"})
    )
    pairs = ({"prompt": f"{i}?", "completion": "ok"} for i in range(60))
    (folder / "chat.jsonl").write_text("".join(json.dumps(pair) + "\n" for pair in pairs))
    return {
        "weights": str(model),
        "data": f"chat:{folder}/chat.jsonl",
        "lora_rank": 2,
        "context": 32,
    }


def fit(folder, options, ranks=1):
    return hpcai.run_threads(ranks, lambda comm: hpcai.fit(comm=comm, run_dir=folder, **options))[0]
