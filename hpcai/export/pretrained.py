"""Writes a gpt or a llama as a folder that transformers loads. checkpoint/pretrained/ reads such folders.

A model that came from transformers gets its config.json back, and the files of its tokenizer, chat template and generation.
"""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import numpy as np

from hpcai.checkpoint.pretrained import hub, llama, reader
from hpcai.checkpoint.pretrained.config import ModelConfig, Translation
from hpcai.checkpoint.weights import Weights
from hpcai.core.xp import Array, bfloat16
from hpcai.data import text
from hpcai.data.tokenizer import folder as tokenizer_folder
from hpcai.errors import UsageError
from hpcai.export import gpt2
from hpcai.export.tensors import write_tensors
from hpcai.nn import table
from hpcai.nn.transformer import Architecture

SHORT = {"bfloat16": bfloat16, "float16": np.dtype(np.float16)}


def write(weights: Weights, folder: Path) -> None:
    """Write the model and the files beside it into an existing folder. Raises: UsageError, OSError.

    Weights keep the 16 bits of the original model if that rounds none of them; trained weights are f32.
    """
    if weights.identity["model"] not in table.LANGUAGE or weights.inputs["own_model"]:
        raise UsageError(f"expected a gpt or a llama, got {weights.identity['model']} in {weights.path}; take --to safetensors")
    config = _original_config(weights)
    if config is None and weights.identity["model"] == "gpt":
        gpt2.write(weights, folder, None)
    else:
        config = config or _llama_config(weights)
        converted, dtype = tensors(weights), str(config.get("dtype") or config.get("torch_dtype"))
        with np.errstate(over="ignore"):
            is_exact = dtype in SHORT and all(np.array_equal(x, x.astype(SHORT[dtype])) for x in converted.values())
        if is_exact:
            converted = {name: x.astype(SHORT[dtype]) for name, x in converted.items()}
        else:
            config |= {key: "float32" for key in ("dtype", "torch_dtype") if key in config}
        write_tensors(converted, folder / hub.WEIGHTS)
        (folder / hub.CONFIG).write_text(json.dumps(config, indent=2) + "\n")
        (folder / text.FILE).write_bytes(gpt2.bytes_tokenizer())
        if "config" not in weights.inputs:
            (folder / "tokenizer_config.json").write_text('{"tokenizer_class": "PreTrainedTokenizerFast"}\n')
    if weights.inputs["classes"] != text.BYTES.size:  # tokens are not bytes, even if the model's own tokenizer is missing
        (folder / text.FILE).unlink()
    copy_files(weights.path, folder)


def copy_files(checkpoint: str, folder: Path) -> None:
    """Copy the files that go with a language model's weights into a folder. Raises: CheckpointError, OSError."""
    for name, content in tokenizer_folder.of_checkpoint(checkpoint).items():
        (folder / name).write_bytes(content)


def tensors(weights: Weights) -> dict[str, Array]:
    """Return the parameters of a llama, or of a pretrained gpt, as the tensors of transformers. Raises: UsageError."""
    converted = dict[str, Array]()
    for piece in _translated(_original_config(weights) or _llama_config(weights)).pieces:
        if piece.theirs not in converted:
            converted[piece.theirs] = np.empty(piece.shape, np.float32)
        rows, values = converted[piece.theirs][piece.rows], weights.arrays[piece.ours][tuple(slice(*ends) for ends in piece.box)]
        rows[...] = values.reshape(rows.shape[::-1]).T if piece.transposed else values.reshape(rows.shape)
    return converted


def _translated(config: dict[str, Any]) -> Translation:
    return reader.translate(ModelConfig(config, hub.CONFIG))


def _original_config(weights: Weights) -> dict[str, Any] | None:
    """Return the config.json that the model came with; None if there is none, or if the model has changed its form since."""
    config = weights.inputs.get("config")
    if not isinstance(config, dict):
        return None
    model, identity = _translated(config), weights.identity
    defining = [name for name in ("heads", "gelu") if name in model.options] + ["architecture"] * (identity["model"] == "llama")
    is_same = model.shapes == {name: array.shape for name, array in weights.arrays.items()}
    return dict(config) if is_same and all(identity.get(name) == model.options[name] for name in defining) else None


def _llama_config(weights: Weights) -> dict[str, Any]:
    """Return the config of a LlamaForCausalLM. Raises: UsageError for an architecture that this class does not have."""
    identity, ends = weights.identity, weights.inputs.get("eos_token_ids")
    style, plain = Architecture.from_json(identity.get("architecture")), Architecture()
    flags = {key: names[0] in style.biases for key, names in llama.BIASES.items()}
    biases = {name for key, names in llama.BIASES.items() if flags[key] for name in names}
    free = ("positions", "epsilon", "rope", "gelu", *["biases"] * (biases == {*style.biases}))
    others = [name for name in style._fields if name not in free and getattr(style, name) != getattr(plain, name)]
    others += ["partial_rotary_factor"] * (style.rope.get("partial_rotary_factor", 1) != 1)
    others += ["longrope"] * (style.rope.get("rope_type") == "longrope")
    if others:
        raise UsageError(f"{weights.path} has {others[0]} in its --architecture, which a Llama lacks; take --to safetensors")
    rope = {"rope_type": "default", "rope_theta": 10000.0, **style.rope}
    return flags | {
        "architectures": [llama.FAMILIES["llama"].name],
        "model_type": "llama",
        "vocab_size": weights.inputs["classes"],
        "hidden_size": identity["width"],
        "intermediate_size": identity["hidden_width"] or 4 * identity["width"],
        "num_hidden_layers": identity["layers"],
        "num_attention_heads": identity["heads"],
        "num_key_value_heads": identity["kv_heads"] or identity["heads"],
        "head_dim": identity["head_width"] or identity["width"] // identity["heads"],
        "hidden_act": "gelu_pytorch_tanh" if style.gelu else "silu",
        "max_position_embeddings": table.longest_sequence(identity),
        "rms_norm_eps": style.epsilon,
        "rope_theta": rope["rope_theta"],  # the form that transformers 4 and 5 both read
        "rope_scaling": None if rope["rope_type"] == "default" else rope,
        "tie_word_embeddings": identity["tied"],
        "bos_token_id": None,
        "eos_token_id": ends or None,
        "dtype": "float32",
    }
