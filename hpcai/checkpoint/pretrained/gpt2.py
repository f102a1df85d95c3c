"""Converts GPT-2 models between transformers and hpcai: their config and their tensors.

All matrices of transformers' GPT-2 are (inputs, outputs); hpcai stores two of them transposed.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from math import prod
from typing import Any

from hpcai.checkpoint.pretrained.config import (
    MAX_LAYERS,
    ModelConfig,
    TensorRows,
    Translation,
    full_box,
)
from hpcai.errors import CheckpointError, UsageError
from hpcai.nn.transformer import Transformer

OUTSIDE_BLOCKS = {
    "embedding.token": "wte.weight",
    "embedding.position": "wpe.weight",
    "head/norm.weight": "ln_f.weight",
    "head/norm.bias": "ln_f.bias",
}
"""Parameter names outside of the blocks, hpcai's to transformers'."""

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
"""Parameter names within a block: after `blockN/` in hpcai, and after `h.M.` with M = N - 1."""

TRANSPOSED = ("attention/qkv.weight", "hidden/up.weight")
"""Matrices that have a row for each output in hpcai, and a column in transformers."""

GELUS = {"gelu": "exact", "gelu_new": "tanh", "gelu_pytorch_tanh": "tanh", "gelu_fast": "tanh"}
"""transformers' names of GELU, with the value of --gelu.

An export writes the first name of each value.
"""

ALIASES = {
    "hidden_size": "n_embd",
    "num_hidden_layers": "n_layer",
    "num_attention_heads": "n_head",
    "max_position_embeddings": "n_positions",
}
"""Other names that a config may have for sizes."""

DEFAULT_EOS = 50257 - 1
"""The end-of-text token of a config that does not name any."""

UNUSED = re.compile(r"h\.\d+\.(cross)?attn\.(masked_)?bias|multiple_choice_head\..*")
"""Tensors that do not affect the logits: masks of older transformers, and a second head."""

DEFAULT_SIZES = {
    "n_embd": 768,
    "n_layer": 12,
    "n_head": 12,
    "n_positions": 1024,
    "vocab_size": 50257,
}
"""The defaults for sizes that a config leaves out."""

FIXED_SETTINGS = {
    "model_type": "gpt2",
    "layer_norm_epsilon": 1e-5,
    "scale_attn_weights": True,
    "scale_attn_by_inverse_layer_idx": False,
    "add_cross_attention": False,
}
"""Settings that a config must leave out or have with these values, the only ones supported."""


def names(layers: int, tied: bool) -> dict[str, str]:
    """Return a mapping from hpcai's parameter names to those of transformers."""
    mapping = {ours: f"transformer.{theirs}" for ours, theirs in OUTSIDE_BLOCKS.items()}
    for i in range(layers):
        for ours, theirs in BLOCK.items():
            mapping[f"block{i + 1}/{ours}"] = f"transformer.h.{i}.{theirs}"
    if not tied:
        mapping["head.token"] = "lm_head.weight"
    return mapping


def hf_shape(ours: str, shape: tuple[int, ...]) -> tuple[int, ...]:
    """Return a parameter's shape in transformers, given its shape in hpcai.

    Matrices have two dims there, all else one.
    """
    if len(shape) == 1 or ours.endswith(".bias"):
        return (prod(shape),)
    matrix = prod(shape[:-1]), shape[-1]
    return matrix[::-1] if ours.endswith(TRANSPOSED) else matrix


def translate(source: ModelConfig) -> Translation:
    """Return the model that a config describes.

    Raises: CheckpointError, which names the field that hpcai does not support.
    """
    config = {ALIASES.get(key) or key: value for key, value in source.fields.items()}
    sizes = {key: config.get(key, default) for key, default in DEFAULT_SIZES.items()}
    if config.get("n_inner") is not None:
        sizes["n_inner"] = config["n_inner"]
    for key, value in sizes.items():
        if type(value) is not int or not 0 < value < 1 << 31:
            raise CheckpointError(f"{source.path} has {key} {value!r}; expected an integer from 1")
    dropout = config.get("resid_pdrop", 0.1)
    tied = config.get("tie_word_embeddings", True)
    if type(dropout) not in (int, float) or not 0 <= dropout < 1 or type(tied) is not bool:
        raise CheckpointError(
            f"{source.path} has resid_pdrop {dropout!r} and tie_word_embeddings {tied!r}; "
            "expected a number from 0 and below 1, and true or false"
        )
    unsupported = [
        f"{key} {config[key]!r}"
        for key, value in FIXED_SETTINGS.items()
        if config.get(key, value) != value
    ]
    activation = config.get("activation_function", "gelu_new")
    if activation not in [*GELUS]:  # a list, since the value may be unhashable
        unsupported.append(f"activation_function {activation!r}")
    if unsupported:
        raise CheckpointError(
            f"{source.path} has a model with {', '.join(unsupported)}, which hpcai's gpt does "
            "not support"
        )
    options: dict[str, Any] = {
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
    if options["width"] % options["heads"] or options["layers"] > MAX_LAYERS:
        raise CheckpointError(
            f"{source.path} has n_embd {options['width']}, n_head {options['heads']} and n_layer "
            f"{options['layers']}; expected n_embd divisible by n_head, and at most {MAX_LAYERS} "
            "layers"
        )
    model = Transformer.from_settings("gpt", options, sizes["vocab_size"])
    return Translation(model, options, _pieces(model), "transformer.", UNUSED, DEFAULT_EOS)


def config_of(model: Transformer, eos: Sequence[int], path: str) -> dict[str, Any]:
    """Return the config of a GPT2LMHeadModel. `path` names the model in messages.

    Raises: UsageError if GPT-2 cannot hold it.
    """
    require_representable(model, path)
    eos_token_id: list[int] | int | None = list(eos)
    if len(eos) <= 1:
        eos_token_id = next(iter(eos), None)
    return FIXED_SETTINGS | {
        "architectures": ["GPT2LMHeadModel"],
        "activation_function": next(name for name, ours in GELUS.items() if ours == model.gelu),
        "vocab_size": model.tokens,
        "n_positions": model.max_positions,
        "n_embd": model.width,
        "n_layer": model.layers,
        "n_head": model.heads,
        "n_inner": None if model.hidden_width == 4 * model.width else model.hidden_width,
        "tie_word_embeddings": model.tied,
        "bos_token_id": None,
        "eos_token_id": eos_token_id,
        "dtype": "float32",
        "resid_pdrop": model.dropout,
        "embd_pdrop": model.dropout,
        "attn_pdrop": 0.0,
    }


def require_representable(model: Transformer, path: str) -> None:
    """Raise UsageError for a transformer that GPT-2 cannot represent."""
    if model.family == "llama":
        raise UsageError(f"{path} has model llama, which is not a GPT-2; take --to hf")
    if model.norm != "layer":
        raise UsageError(
            f"{path} has --norm {model.norm}, which GPT-2 does not know; take --to safetensors"
        )
    if model.heads * model.head_width != model.width:
        raise UsageError(
            f"{path} has {model.heads} heads of width {model.head_width}, but those of GPT-2 are "
            f"together as wide as its activations, here {model.width}; take --to safetensors"
        )


def _pieces(model: Transformer) -> list[TensorRows]:
    """Return where each parameter lies in the tensors of transformers: each is one whole tensor."""
    width = model.width
    hidden = model.hidden_width
    shapes_by_suffix = {
        "token": (model.tokens, width),
        "position": (model.max_positions, width),
        "qkv.weight": (3, model.heads, model.head_width, width),
        "qkv.bias": (3, model.heads, model.head_width),
        "out.weight": (width, width),
        "up.weight": (hidden, width),
        "up.bias": (hidden,),
        "down.weight": (hidden, width),
    }
    pieces = []
    for ours, theirs in names(model.layers, model.tied).items():
        matches = (shape for suffix, shape in shapes_by_suffix.items() if ours.endswith(suffix))
        shape = next(matches, (width,))  # norms and the remaining biases
        piece = TensorRows(
            ours,
            full_box(shape),
            theirs,
            hf_shape(ours, shape),
            transposed=ours.endswith(TRANSPOSED),
        )
        pieces.append(piece)
    return pieces
