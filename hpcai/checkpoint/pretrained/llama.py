"""Converts between the config.json of a Llama-type model and a Transformer, and maps its tensors to
parameters.
"""

from __future__ import annotations

import json
import re
from collections.abc import Sequence
from math import sqrt
from typing import Any, NamedTuple

from hpcai.checkpoint.pretrained.config import (
    MOST_LAYERS,
    ModelConfig,
    TensorRows,
    Translation,
    entire,
)
from hpcai.errors import UsageError
from hpcai.nn.transformer import Transformer

CONTEXT = 1024
"""The length of the windows of a text in training and evaluation, unless the model has fewer
positions.
"""

GELU = {"silu": False, "swish": False, "gelu_pytorch_tanh": True, "gelu_new": True}
"""The supported activations, and whether each is GELU's approximation by tanh."""

UNUSED = re.compile(r".*rotary_emb\.inv_freq")


class ModelFamily(NamedTuple):
    """One `model_type` of transformers.

    name: of its class. defaults: for fields that a config.json leaves out. fixed: settings of an
    Architecture that all its models have. bias_flags: the fields that turn biases on. fused: q, k
    and v are one tensor, and so are gate and up.
    """

    name: str
    defaults: dict[str, Any]
    fixed: dict[str, Any] = {}
    bias_flags: tuple[str, ...] = ()
    fused: bool = False


_QWEN = {
    "max_position_embeddings": 32768,
    "num_key_value_heads": 32,
    "sliding_window": 4096,
    "max_window_layers": 28,
}
_GEMMA = {
    "max_position_embeddings": 8192,
    "head_dim": 256,
    "tie_word_embeddings": True,
    "eos_token_id": 1,
}
_GEMMA2 = _GEMMA | {"num_key_value_heads": 4, "sliding_window": 4096, "query_pre_attn_scalar": 256}

FAMILIES = {
    "llama": ModelFamily(
        "LlamaForCausalLM",
        {"max_position_embeddings": 2048, "eos_token_id": 2},
        {},
        ("attention_bias", "mlp_bias"),
    ),
    "mistral": ModelFamily(
        "MistralForCausalLM",
        {
            "max_position_embeddings": 131072,
            "num_key_value_heads": 8,
            "sliding_window": 4096,
            "eos_token_id": 2,
        },
    ),
    "qwen2": ModelFamily("Qwen2ForCausalLM", _QWEN, {"biases": ["qkv"]}),
    "qwen3": ModelFamily(
        "Qwen3ForCausalLM", _QWEN | {"head_dim": 128}, {"head_norm": True}, ("attention_bias",)
    ),
    "gemma": ModelFamily(
        "GemmaForCausalLM",
        _GEMMA | {"num_key_value_heads": 16},
        {"norm_offset": 1.0},
        ("attention_bias",),
    ),
    "gemma2": ModelFamily(
        "Gemma2ForCausalLM",
        _GEMMA2 | {"final_logit_softcapping": 30.0, "attn_logit_softcapping": 50.0},
        {"norm_offset": 1.0, "post_norms": True},
        ("attention_bias",),
    ),
    "gemma3_text": ModelFamily(
        "Gemma3ForCausalLM",
        _GEMMA2 | {"max_position_embeddings": 131072, "rope_theta": 1e6},
        {"norm_offset": 1.0, "post_norms": True, "head_norm": True},
        ("attention_bias",),
    ),
    "phi3": ModelFamily(
        "Phi3ForCausalLM",
        {
            "max_position_embeddings": 4096,
            "original_max_position_embeddings": 4096,
            "rms_norm_eps": 1e-5,
            "eos_token_id": 32000,
        },
        fused=True,
    ),
}
"""The supported values of `model_type`."""

BIASES = {"attention_bias": ["qkv", "out"], "mlp_bias": ["up", "down"]}


def translate(config: ModelConfig) -> Translation:
    """Return the model that a config describes.

    Raises: CheckpointError, which names the field that hpcai does not support.
    """
    family = FAMILIES[config.fields["model_type"]]
    config = config._replace(fields=family.defaults | config.fields)
    for key in ("use_bidirectional_attention", "rope_interleaved", "per_layer_config"):
        if config.fields.get(key):
            raise config.refused(key, "none, since hpcai does not support it")
    width = config.whole("hidden_size", most=1 << 20)
    heads = config.whole("num_attention_heads", most=1 << 10)
    options: dict[str, Any] = {
        "model": "llama",
        "layers": config.whole("num_hidden_layers", most=MOST_LAYERS),
        "width": width,
        "heads": heads,
        "kv_heads": config.whole("num_key_value_heads", heads),
        "tied": config.flag("tie_word_embeddings"),
        "dropout": 0.0,
        "head_width": config.whole("head_dim", width // heads),
        "hidden_width": config.whole("intermediate_size"),
    }
    if heads % options["kv_heads"]:
        raise config.refused("num_key_value_heads", f"a divisor of num_attention_heads {heads}")
    settings = _architecture(config, family, options)
    tokens = config.whole("vocab_size")
    options |= {
        "context": min(CONTEXT, settings["positions"]),
        "architecture": json.dumps(settings, sort_keys=True),
    }
    model = Transformer.from_settings("llama", options, tokens)
    return Translation(
        model,
        options,
        pieces(model, family.fused),
        "model.",
        UNUSED,
        config.fields.get("eos_token_id"),
    )


def config_of(model: Transformer, eos: Sequence[int], path: str) -> dict[str, Any]:
    """Return the config of a LlamaForCausalLM. path: the model's, for messages.

    Raises: UsageError if a Llama cannot hold it.
    """
    style = model.architecture
    flags = {key: names[0] in style.biases for key, names in BIASES.items()}
    supported = {"positions", "epsilon", "rope", "gelu"}
    if {name for key, names in BIASES.items() if flags[key] for name in names} == set(style.biases):
        supported.add("biases")
    lacking = [name for name in style.changed() if name not in supported]
    if style.rope.get("partial_rotary_factor", 1) != 1:
        lacking.append("partial_rotary_factor")
    if style.rope.get("rope_type") == "longrope":
        lacking.append("longrope")
    if lacking:
        raise UsageError(
            f"{path} has {lacking[0]} in its --architecture, which a Llama lacks; take --to "
            "safetensors"
        )
    rope = {"rope_type": "default", "rope_theta": 10000.0, **style.rope}
    return flags | {
        "architectures": [FAMILIES["llama"].name],
        "model_type": "llama",
        "vocab_size": model.tokens,
        "hidden_size": model.width,
        "intermediate_size": model.hidden_width,
        "num_hidden_layers": model.layers,
        "num_attention_heads": model.heads,
        "num_key_value_heads": model.kv_heads,
        "head_dim": model.head_width,
        "hidden_act": "gelu_pytorch_tanh" if style.gelu else "silu",
        "max_position_embeddings": model.max_positions,
        "rms_norm_eps": style.epsilon,
        "rope_theta": rope["rope_theta"],  # the form that transformers 4 and 5 both read
        "rope_scaling": None if rope["rope_type"] == "default" else rope,
        "tie_word_embeddings": model.tied,
        "bos_token_id": None,
        "eos_token_id": list(eos) or None,
        "dtype": "float32",
    }


def _architecture(
    config: ModelConfig, family: ModelFamily, options: dict[str, Any]
) -> dict[str, Any]:
    """Return the settings of an Architecture, without those that are off."""
    kind = config.fields["model_type"]
    settings = {
        "positions": config.whole("max_position_embeddings"),
        "gelu": _has_gelu(config),
        "biases": [name for key in family.bias_flags if config.flag(key) for name in BIASES[key]],
        "rope": _rope(config, "full_attention"),
        **_windows(config, options["layers"]),
        **family.fixed,
    }
    if kind.startswith("gemma"):
        settings["embedding_scale"] = sqrt(options["width"])
    if "query_pre_attn_scalar" in family.defaults:
        settings["score_scale"] = sqrt(
            options["head_width"] / (config.number("query_pre_attn_scalar") or 256)
        )
        settings["logit_cap"] = config.number("final_logit_softcapping")
    if kind == "gemma2":
        settings["score_cap"] = config.number("attn_logit_softcapping")
    if kind == "gemma3_text":
        settings["window_rope"] = _rope(config, "sliding_attention")
    if settings["rope"]["rope_type"] == "longrope":
        # a longer sequence has other angles, for its earlier keys too
        settings["positions"] = min(
            settings["positions"], settings["rope"]["original_max_position_embeddings"]
        )
    return {name: value for name, value in settings.items() if value} | {
        "epsilon": config.number("rms_norm_eps", 1e-6)
    }


def _has_gelu(config: ModelConfig) -> bool:
    kind = config.fields["model_type"]
    key = "hidden_activation" if kind in ("gemma2", "gemma3_text") else "hidden_act"
    if config.fields.get(key) is None or (kind, config.fields[key]) == ("gemma", "gelu"):
        # the first Gemmas mean tanh by "gelu"
        return bool(kind.startswith("gemma"))
    return GELU[config.choice(key, GELU)]


def _windows(config: ModelConfig, layers: int) -> dict[str, Any]:
    """Return the settings `window` and `full_blocks`."""
    kind = config.fields["model_type"]
    blocks = range(1, layers + 1)
    if kind in ("llama", "gemma") or (
        kind.startswith("qwen") and not config.flag("use_sliding_window")
    ):
        return {}
    if kind in ("mistral", "phi3"):
        if "layer_types" in config.fields:
            raise config.refused("layer_types", f"none for model_type {kind}")
        full = []
    elif (types := config.fields.get("layer_types")) is not None:
        if (
            not isinstance(types, list)
            or types.count("full_attention") + types.count("sliding_attention") != layers
        ):
            raise config.refused(
                "layer_types",
                f"full_attention or sliding_attention for each layer, {layers} in all",
            )
        full = [i for i in blocks if types[i - 1] == "full_attention"]
    elif kind.startswith("qwen"):
        full = [*blocks[: config.whole("max_window_layers", least=0)]]
    else:
        full = [
            i
            for i in blocks
            if i % (2 if kind == "gemma2" else config.whole("sliding_window_pattern", 6)) == 0
        ]
    return {"window": config.whole("sliding_window", 0, least=0), "full_blocks": full}


def _rope(config: ModelConfig, layer_type: str) -> dict[str, Any]:
    """Return the settings of nn/rotary.py, from a config of transformers 4 (rope_theta,
    rope_scaling) or 5 (rope_parameters).
    """
    fields = config.fields
    local = layer_type == "sliding_attention"
    stored = _rope_settings(config, "rope_parameters", layer_type)
    scaling = _rope_settings(config, "rope_scaling", layer_type)
    if scaling and not local:
        stored = stored | scaling if fields["model_type"] == "gemma3_text" else scaling
    rope = {"rope_type": stored.get("type", "default")}
    rope["rope_theta"] = config.number("rope_local_base_freq" if local else "rope_theta", 1e4)
    rope["partial_rotary_factor"] = config.number("partial_rotary_factor", 1.0)
    rope |= {
        name: value
        for name, value in stored.items()
        if name not in ("type", "long_factor") and value is not None
    }
    if fields["model_type"] != "phi3":
        del rope["partial_rotary_factor"]  # the other classes turn whole heads
    elif rope["rope_type"] in ("su", "yarn"):
        rope["rope_type"] = "longrope"
    if rope["rope_type"] in ("llama3", "yarn", "longrope"):
        longest = config.whole("max_position_embeddings")
        original = "original_max_position_embeddings"
        rope[original] = config.whole(
            original, config._replace(fields=rope).whole(original, longest)
        )
        rope.setdefault("factor", longest / rope[original])
    return rope


def _rope_settings(config: ModelConfig, key: str, layer_type: str) -> dict[str, Any]:
    """Return the object in a field.

    Only Gemma 3's rope_parameters have an object for each type of layer.
    """
    stored = config.fields.get(key) or {}
    types = {"full_attention", "sliding_attention"}
    by_type = (config.fields["model_type"], key) == ("gemma3_text", "rope_parameters")
    if by_type and isinstance(stored, dict):
        stored = stored.get(layer_type) or {} if stored.keys() <= types else None
    if not isinstance(stored, dict) or stored.keys() & types:
        raise config.refused(
            key,
            "an object for full_attention and for sliding_attention"
            if by_type
            else "one object of settings",
        )
    return stored


def pieces(model: Transformer, fused: bool = False) -> list[TensorRows]:
    """Return where each parameter of the model lies in the tensors of transformers."""
    style = model.architecture
    width = model.width
    kv_heads = model.kv_heads
    d = model.head_width
    hidden = model.hidden_width
    group = model.group_size
    found: list[TensorRows] = []

    def same(ours: str, theirs: str, *shape: int, transposed: bool = False) -> None:
        found.append(
            TensorRows(
                ours,
                entire(shape),
                theirs,
                shape[::-1] if transposed else shape,
                transposed=transposed,
            )
        )

    def arrays_of(product: str) -> list[tuple[str, tuple[int, ...]]]:
        return [("weight", (width,)), ("bias", ())][: 1 + (product in style.biases)]

    def last_product(ours: str, theirs: str, inputs: int) -> None:
        same(f"{ours}.weight", f"{theirs}.weight", inputs, width, transposed=True)
        if arrays_of(ours.rpartition("/")[2])[1:]:
            same(f"{ours}.bias", f"{theirs}.bias", width)

    def qkv(ours: str, theirs: str, array: str, columns: tuple[int, ...]) -> None:
        for head in range(kv_heads):
            for letter, before, count in (("q", 0, group), ("k", group, 1), ("v", group + 1, 1)):
                at = (head * (group + 2) + before) * d
                first = (head * count + fused * before * kv_heads) * d
                name = "qkv" if fused else letter
                shape = (kv_heads * (group + 2 if fused else count) * d, *columns)
                box = ((at, at + count * d), *entire(columns))
                rows = slice(first, first + count * d)
                found.append(
                    TensorRows(f"{ours}.{array}", box, f"{theirs}.{name}_proj.{array}", shape, rows)
                )

    def gate_up(ours: str, theirs: str, array: str, columns: tuple[int, ...]) -> None:
        for i, name in enumerate(("gate_up", "gate_up") if fused else ("gate", "up")):
            box = ((i, i + 1), *entire((hidden, *columns)))
            rows = slice(fused * i * hidden, (fused * i + 1) * hidden)
            found.append(
                TensorRows(
                    f"{ours}.{array}",
                    box,
                    f"{theirs}.{name}_proj.{array}",
                    ((1 + fused) * hidden, *columns),
                    rows,
                )
            )

    same("embedding.token", "model.embed_tokens.weight", model.tokens, width)
    for i in range(model.layers):
        ours = f"block{i + 1}"
        theirs = f"model.layers.{i}"
        same(f"{ours}/attention/norm.weight", f"{theirs}.input_layernorm.weight", width)
        for array in arrays_of("qkv"):
            qkv(f"{ours}/attention/qkv", f"{theirs}.self_attn", *array)
        for key in ("query", "key") if style.head_norm else ():
            same(f"{ours}/attention/head_norm.{key}", f"{theirs}.self_attn.{key[0]}_norm.weight", d)
        last_product(f"{ours}/attention/out", f"{theirs}.self_attn.o_proj", model.heads * d)
        after_attention = "attention/post_norm" if style.post_norms else "hidden/norm"
        same(f"{ours}/{after_attention}.weight", f"{theirs}.post_attention_layernorm.weight", width)
        if style.post_norms:
            same(f"{ours}/hidden/norm.weight", f"{theirs}.pre_feedforward_layernorm.weight", width)
        for array in arrays_of("up"):
            gate_up(f"{ours}/hidden/up", f"{theirs}.mlp", *array)
        last_product(f"{ours}/hidden/down", f"{theirs}.mlp.down_proj", hidden)
        if style.post_norms:
            same(
                f"{ours}/hidden/post_norm.weight",
                f"{theirs}.post_feedforward_layernorm.weight",
                width,
            )
    same("head/norm.weight", "model.norm.weight", width)
    if not model.tied:
        same("head.token", "lm_head.weight", model.tokens, width)
    return found
