"""Reads and writes GPT-2 in the format of Hugging Face's transformers: config.json, model.safetensors and tokenizer.json.

hpcai's gpt has the same layers. All matrices of transformers are (inputs, outputs); hpcai stores two of them transposed. Below,
"ours" is a parameter's name in hpcai and "theirs" its name in transformers.
"""

from __future__ import annotations

import json
import re
from math import prod
from pathlib import Path
from typing import Any

import numpy as np

from hpcai.checkpoint.weights import Weights
from hpcai.core.text import counted
from hpcai.core.xp import Array
from hpcai.errors import CheckpointError, UsageError
from hpcai.export.tensors import read_tensors, write_tensors

OUTSIDE_BLOCKS = {
    "embedding.token": "wte.weight",
    "embedding.position": "wpe.weight",
    "head/norm.weight": "ln_f.weight",
    "head/norm.bias": "ln_f.bias",
}
BLOCK = {
    "attention/norm.weight": "ln_1.weight",
    "attention/norm.bias": "ln_1.bias",
    "attention/qkv.weight": "attn.c_attn.weight",
    "attention/qkv.bias": "attn.c_attn.bias",
    "attention/out.weight": "attn.c_proj.weight",
    "attention/out.bias": "attn.c_proj.bias",
    "hidden/norm.weight": "ln_2.weight",
    "hidden/norm.bias": "ln_2.bias",
    "hidden/up.weight": "mlp.c_fc.weight",
    "hidden/up.bias": "mlp.c_fc.bias",
    "hidden/down.weight": "mlp.c_proj.weight",
    "hidden/down.bias": "mlp.c_proj.bias",
}
"""Parameter names, hpcai's to transformers': outside the blocks, and in block N (`blockN/` in hpcai, `h.M.` with M = N - 1)."""

TRANSPOSED = ("attention/qkv.weight", "hidden/up.weight")
"""Matrices that have a row for each output in hpcai, and a column in transformers."""

GELUS = {"gelu": "exact", "gelu_new": "tanh", "gelu_pytorch_tanh": "tanh", "gelu_fast": "tanh"}
"""transformers' names of GELU, with the value of --gelu. An export writes the first name of each value."""

ALIASES = {
    "hidden_size": "n_embd",
    "num_hidden_layers": "n_layer",
    "num_attention_heads": "n_head",
    "max_position_embeddings": "n_positions",
}
"""Other names that a config may have for sizes."""

DEFAULT_EOS = 50257 - 1
"""The end-of-text token of a config that does not name any."""

WITHOUT_EFFECT = re.compile(r"h\.\d+\.(cross)?attn\.(masked_)?bias|multiple_choice_head\..*")
"""Arrays that do not affect the next token's scores: masks of older versions, and a second head."""

IGNORED_SETTINGS = {
    "bad_words_ids": None,
    "begin_suppress_tokens": None,
    "encoder_repetition_penalty": 1.0,
    "forced_bos_token_id": None,
    "forced_eos_token_id": None,
    "min_length": 0,
    "min_new_tokens": None,
    "no_repeat_ngram_size": 0,
    "num_beams": 1,
    "repetition_penalty": 1.0,
    "sequence_bias": None,
    "suppress_tokens": None,
}
"""Settings of generation_config.json that transformers applies and hpcai does not, each with its neutral value."""

DEFAULT_SIZES = {"n_embd": 768, "n_layer": 12, "n_head": 12, "n_positions": 1024, "vocab_size": 50257}
"""The defaults for sizes that a config leaves out."""

FIXED_SETTINGS = {
    "model_type": "gpt2",
    "layer_norm_epsilon": 1e-5,
    "scale_attn_weights": True,
    "scale_attn_by_inverse_layer_idx": False,
    "add_cross_attention": False,
}
"""Settings that a config must have with these values or leave out, since hpcai's gpt supports no others."""


def names(layers: int, tied: bool) -> dict[str, str]:
    """Return a mapping from hpcai's parameter names to those of transformers."""
    mapping = {ours: f"transformer.{theirs}" for ours, theirs in OUTSIDE_BLOCKS.items()}
    for i in range(layers):
        mapping |= {f"block{i + 1}/{ours}": f"transformer.h.{i}.{theirs}" for ours, theirs in BLOCK.items()}
    return mapping if tied else mapping | {"head.token": "lm_head.weight"}


def tensors(weights: Weights) -> dict[str, Array]:
    """Return a gpt's parameters with the names and shapes of transformers. Raises: UsageError for another model."""
    identity, converted = weights.identity, dict[str, Array]()
    if identity["model"] != "gpt" or weights.inputs["own_model"]:
        raise UsageError(f"{weights.path} has model {identity['model']}; GPT-2 is for --model gpt, --to safetensors for all")
    if identity["norm"] != "layer":
        raise UsageError(f"{weights.path} has --norm {identity['norm']}, which GPT-2 does not know; take --to safetensors")
    if (identity.get("head_width") or identity["width"] / identity["heads"]) * identity["heads"] != identity["width"]:
        raise UsageError(
            f"{weights.path} has {identity['heads']} heads of width {identity['head_width']}, but those of GPT-2 are together as "
            f"wide as its activations, here {identity['width']}; take --to safetensors"
        )
    for ours, theirs in names(identity["layers"], identity["tied"]).items():
        array = weights.arrays[ours]
        shape = _hf_shape(ours, array.shape)
        matrix = array.reshape(shape[::-1]).T if ours.endswith(TRANSPOSED) else array.reshape(shape)
        converted[theirs] = np.ascontiguousarray(matrix, np.float32)
    return converted


def _hf_shape(ours: str, shape: tuple[int, ...]) -> tuple[int, ...]:
    """Return a parameter's shape in transformers, given its shape in hpcai. Matrices have two dims there, all else one."""
    if len(shape) == 1 or ours.endswith(".bias"):
        return (prod(shape),)
    matrix = prod(shape[:-1]), shape[-1]
    return matrix[::-1] if ours.endswith(TRANSPOSED) else matrix


def write(weights: Weights, folder: Path, tokenizer: bytes | None) -> None:
    """Write the folder that transformers load. tokenizer: the content of a tokenizer.json; None: tokens are bytes.

    Raises: UsageError, OSError.
    """
    converted, identity, ends = tensors(weights), weights.identity, weights.inputs.get("eos_token_ids") or []
    config = FIXED_SETTINGS | {
        "architectures": ["GPT2LMHeadModel"],
        "activation_function": next(name for name, ours in GELUS.items() if ours == identity.get("gelu", "exact")),
        "vocab_size": weights.inputs["classes"],
        "n_positions": identity["context"],
        "n_embd": identity["width"],
        "n_layer": identity["layers"],
        "n_head": identity["heads"],
        "n_inner": identity.get("hidden_width"),
        "tie_word_embeddings": identity["tied"],
        "bos_token_id": None,
        "eos_token_id": ends if ends[1:] else next(iter(ends), None),
        "dtype": "float32",
    }
    config |= dict.fromkeys(("resid_pdrop", "embd_pdrop"), identity["dropout"]) | {"attn_pdrop": 0.0}
    tokenizer_config = {"tokenizer_class": "PreTrainedTokenizerFast", "model_max_length": identity["context"]}
    write_tensors(converted, folder / "model.safetensors")
    (folder / "config.json").write_text(json.dumps(config, indent=2) + "\n")
    (folder / "tokenizer.json").write_bytes(tokenizer or bytes_tokenizer())
    (folder / "tokenizer_config.json").write_text(json.dumps(tokenizer_config, indent=2) + "\n")


def bytes_tokenizer() -> bytes:
    """Return the tokenizer.json of a model whose tokens are bytes: byte-level BPE without merges."""
    printable = [*range(33, 127), *range(161, 173), *range(174, 256)]  # the others are written as characters from 256 on
    others = [byte for byte in range(256) if byte not in printable]
    characters = {byte: chr(byte) for byte in printable} | {byte: chr(256 + i) for i, byte in enumerate(others)}
    level = {"type": "ByteLevel", "add_prefix_space": False, "trim_offsets": True, "use_regex": False}
    model = {"type": "BPE", "vocab": {characters[byte]: byte for byte in range(256)}, "merges": []}
    tokenizer = {"version": "1.0", "added_tokens": [], "pre_tokenizer": level, "decoder": level, "model": model}
    return json.dumps(tokenizer, ensure_ascii=False, indent=1).encode()


def read(folder: Path) -> Weights:
    """Return the model of a folder that transformers wrote, such as a published GPT-2.

    Raises: CheckpointError for a folder without config.json or safetensors, or with a model that hpcai's gpt cannot represent.
    """
    try:
        config = json.loads((folder / "config.json").read_bytes())
    except (OSError, ValueError) as error:
        raise CheckpointError(f"{folder} has no config.json that can be read ({error}); give a folder of transformers") from None
    if not isinstance(config, dict):
        raise CheckpointError(f"{folder}/config.json has no fields; give a folder of transformers")
    identity, tokens = _identity(folder, {ALIASES.get(key) or key: value for key, value in config.items()})
    stored = {name.removeprefix("transformer."): array for name, array in read_tensors(folder).items()}
    head = stored.get("lm_head.weight")
    if head is not None and not np.array_equal(head, stored.get("wte.weight", head)):
        identity["tied"] = False  # whatever the config says: transformers keep both arrays too
    blocks = len({name.split(".")[1] for name in stored if name.startswith("h.")})
    if blocks != identity["layers"]:
        raise CheckpointError(f"{folder} has {counted(blocks, 'block')} where config.json says n_layer {identity['layers']}")
    arrays, shapes, mapping = dict[str, Array](), _shapes(identity, tokens), names(identity["layers"], identity["tied"])
    unknown = stored.keys() - {theirs.removeprefix("transformer.") for theirs in mapping.values()} - {"lm_head.weight"}
    if unknown := {name for name in unknown if not WITHOUT_EFFECT.fullmatch(name)}:
        raise CheckpointError(f"{folder} has {min(unknown)}, which hpcai's gpt lacks; give a folder of a GPT2LMHeadModel")
    for ours, theirs in mapping.items():
        theirs, shape = theirs.removeprefix("transformer."), shapes[ours]
        array, expected = stored.get(theirs), _hf_shape(ours, shape)
        if array is None or array.shape != expected:
            problem = "is missing" if array is None else f"has shape {array.shape}"
            raise CheckpointError(f"{folder}: {theirs} {problem}, where config.json promises {expected}")
        arrays[ours] = (array.T if ours.endswith(TRANSPOSED) else array).reshape(shape).astype(np.float32)
        if not np.isfinite(arrays[ours]).all():
            raise CheckpointError(f"{folder}: {theirs} has values that are not finite")
    inputs = {"shape": [identity["context"]], "classes": tokens, "scale": 1.0, "shift": 0.0, "context": identity["context"]}
    inputs |= {"features": 0, "class_weights": None, "own_model": False, "eos_token_ids": _eos_tokens(folder, config, tokens)}
    return Weights(arrays, identity, inputs)


def generation(folder: Path) -> dict[str, Any] | None:
    """Return the fields of a folder's generation_config.json; None if there is none. Raises: CheckpointError."""
    path = folder / "generation_config.json"
    if not path.is_file():
        return None
    try:
        return dict(json.loads(path.read_bytes()))
    except (OSError, ValueError, TypeError) as error:
        raise CheckpointError(f"{path} cannot be read: {error}; repair it, or delete it") from None


def not_applied(folder: Path) -> list[str]:
    """Return the settings of generation_config.json that transformers applies and hpcai does not. Raises: CheckpointError."""
    settings = generation(folder) or {}
    return [
        f"{name} {settings[name]}" for name, neutral in IGNORED_SETTINGS.items() if settings.get(name) not in (None, neutral, [])
    ]


def _eos_tokens(folder: Path, config: dict[str, Any], tokens: int) -> list[int]:
    """Return the end-of-text tokens. As in transformers, generation_config.json takes precedence if the folder has one.

    Raises: CheckpointError.
    """
    settings = generation(folder)
    eos = config.get("eos_token_id", DEFAULT_EOS) if settings is None else settings.get("eos_token_id")
    ends = eos if isinstance(eos, list) else [] if eos is None else [eos]
    if wrong := [token for token in ends if type(token) is not int]:
        raise CheckpointError(f"{folder} has eos_token_id {wrong[0]!r}; expected the number of a token, or a list of them")
    return [token for token in ends if 0 <= token < tokens]  # the model cannot generate other tokens


def _identity(folder: Path, config: dict[str, Any]) -> tuple[dict[str, Any], int]:
    """Return the options that build this model as an hpcai gpt, and its vocabulary size. Raises: CheckpointError."""
    sizes = {key: config.get(key, default) for key, default in DEFAULT_SIZES.items()}
    if config.get("n_inner") is not None:
        sizes["n_inner"] = config["n_inner"]
    for key, value in sizes.items():
        if type(value) is not int or not 0 < value < 1 << 31:
            raise CheckpointError(f"{folder}/config.json has {key} {value!r}; expected a whole number from 1")
    dropout, tied = config.get("resid_pdrop", 0.1), config.get("tie_word_embeddings", True)
    if type(dropout) not in (int, float) or not 0 <= dropout < 1 or type(tied) is not bool:
        raise CheckpointError(
            f"{folder}/config.json has resid_pdrop {dropout!r} and tie_word_embeddings {tied!r}; "
            "expected a number from 0 and below 1, and true or false"
        )
    wrong = [f"{key} {config[key]!r}" for key, value in FIXED_SETTINGS.items() if config.get(key, value) != value]
    activation = config.get("activation_function", "gelu_new")
    if activation not in [*GELUS]:  # a list, since the value may be unhashable
        wrong.append(f"activation_function {activation!r}")
    if wrong:
        raise CheckpointError(f"{folder} has a model with {', '.join(wrong)}, which hpcai's gpt does not support")
    identity = {
        "model": "gpt",
        "layers": sizes["n_layer"],
        "width": sizes["n_embd"],
        "heads": sizes["n_head"],
        "context": sizes["n_positions"],
        "norm": "layer",
        "tied": tied,
        "dropout": dropout,
        "gelu": GELUS[activation],
        "head_width": None,
        "hidden_width": sizes.get("n_inner"),
    }
    others = {"hidden": [], "channels": [], "activation": "relu", "batch": 1, "optimizer": "none", "reduction": "mean"}
    return identity | others | {"seed": 0, "dtype": "f32"}, sizes["vocab_size"]


def _shapes(identity: dict[str, Any], tokens: int) -> dict[str, tuple[int, ...]]:
    """Return the shapes of hpcai's parameters."""
    from hpcai.nn import gpt, models

    sizes = {name: identity[name] for name in ("layers", "width", "heads", "context", "norm", "tied", "hidden_width")}
    model = gpt.gpt(gpt.Shape(tokens=tokens, **sizes))
    return {name: parameter.whole or parameter.shape for name, parameter in models.parameters(model).items()}
