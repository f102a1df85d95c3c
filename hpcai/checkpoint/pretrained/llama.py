"""Converts Llama-type models between transformers and hpcai: their config and their tensors."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping, Sequence
from math import sqrt
from typing import Any, NamedTuple

from hpcai.checkpoint.pretrained.config import (
    MAX_LAYERS,
    ModelConfig,
    TensorRows,
    Translation,
    full_box,
)
from hpcai.errors import UsageError
from hpcai.nn.transformer import Architecture, Transformer

CONTEXT = 1024
"""The context length in training and evaluation, unless the model has fewer positions."""

DEFAULT_QUERY_SCALAR = 256
"""Gemma's query_pre_attn_scalar, if a config has null or 0 for it."""

GEMMA3_WINDOW_PATTERN = 6
"""Gemma 3's default sliding_window_pattern: every sixth block has full attention."""

GELU = {"silu": False, "swish": False, "gelu_pytorch_tanh": True, "gelu_new": True}
"""The supported activations, and whether each is GELU's approximation by tanh."""

UNUSED = re.compile(r".*rotary_emb\.inv_freq")


class ModelFamily(NamedTuple):
    """One `model_type` of transformers.

    Attributes:
        name: the name of its class.
        defaults: the values of fields that a config.json leaves out.
        fixed: the settings of an Architecture that all its models have.
        bias_flags: the fields that turn biases on.
        fused: whether q, k and v are one tensor, and likewise gate and up.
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
        defaults={"max_position_embeddings": 2048, "eos_token_id": 2},
        bias_flags=("attention_bias", "mlp_bias"),
    ),
    "mistral": ModelFamily(
        "MistralForCausalLM",
        defaults={
            "max_position_embeddings": 131072,
            "num_key_value_heads": 8,
            "sliding_window": 4096,
            "eos_token_id": 2,
        },
    ),
    "qwen2": ModelFamily("Qwen2ForCausalLM", defaults=_QWEN, fixed={"biases": ["qkv"]}),
    "qwen3": ModelFamily(
        "Qwen3ForCausalLM",
        defaults=_QWEN | {"head_dim": 128},
        fixed={"head_norm": True},
        bias_flags=("attention_bias",),
    ),
    "gemma": ModelFamily(
        "GemmaForCausalLM",
        defaults=_GEMMA | {"num_key_value_heads": 16},
        fixed={"norm_offset": 1.0},
        bias_flags=("attention_bias",),
    ),
    "gemma2": ModelFamily(
        "Gemma2ForCausalLM",
        defaults=_GEMMA2 | {"final_logit_softcapping": 30.0, "attn_logit_softcapping": 50.0},
        fixed={"norm_offset": 1.0, "post_norms": True},
        bias_flags=("attention_bias",),
    ),
    "gemma3_text": ModelFamily(
        "Gemma3ForCausalLM",
        defaults=_GEMMA2 | {"max_position_embeddings": 131072, "rope_theta": 1e6},
        fixed={"norm_offset": 1.0, "post_norms": True, "head_norm": True},
        bias_flags=("attention_bias",),
    ),
    "phi3": ModelFamily(
        "Phi3ForCausalLM",
        defaults={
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
"""A flag of config.json -> the linear layers to which it gives a bias."""


def translate(config: ModelConfig) -> Translation:
    """Return the model that a config describes.

    Raises: CheckpointError, which names the field that hpcai does not support.
    """
    family = FAMILIES[config.fields["model_type"]]
    config = config._replace(fields=family.defaults | config.fields)
    for key in ("use_bidirectional_attention", "rope_interleaved", "per_layer_config"):
        if config.fields.get(key):
            raise config.field_error(key, "none, since hpcai does not support it")
    width = config.integer("hidden_size", maximum=1 << 20)
    heads = config.integer("num_attention_heads", maximum=1 << 10)
    options: dict[str, Any] = {
        "model": "llama",
        "layers": config.integer("num_hidden_layers", maximum=MAX_LAYERS),
        "width": width,
        "heads": heads,
        "kv_heads": config.integer("num_key_value_heads", heads),
        "tied": config.flag("tie_word_embeddings"),
        "dropout": 0.0,
        "head_width": config.integer("head_dim", width // heads),
        "hidden_width": config.integer("intermediate_size"),
    }
    if heads % options["kv_heads"]:
        raise config.field_error("num_key_value_heads", f"a divisor of num_attention_heads {heads}")
    settings = _architecture(config, family, options)
    tokens = config.integer("vocab_size")
    options |= {
        "context": min(CONTEXT, settings["positions"]),
        "architecture": json.dumps(settings, sort_keys=True),
    }
    model = Transformer.from_settings("llama", options, tokens)
    return Translation(
        transformer=model,
        options=options,
        pieces=pieces(model, family.fused),
        prefix="model.",
        unused=UNUSED,
        eos=config.fields.get("eos_token_id"),
    )


def can_have_rope(config: Mapping[str, Any], architecture: Architecture) -> bool:
    """Return whether a config of this model type can describe these rotary positions.

    A Phi-3 has no scaling but longrope; transformers even reads "yarn" there as longrope.
    """
    rope_type = architecture.rope.get("rope_type", "default")
    return config.get("model_type") != "phi3" or rope_type in ("default", "longrope")


def config_of(model: Transformer, eos: Sequence[int], path: str) -> dict[str, Any]:
    """Return the config of a LlamaForCausalLM. `path` names the model in messages.

    Raises: UsageError if a Llama cannot hold it.
    """
    architecture = model.architecture
    flags = {key: names[0] in architecture.biases for key, names in BIASES.items()}
    supported = {"positions", "epsilon", "rope", "gelu"}
    flagged_biases = {name for key, names in BIASES.items() if flags[key] for name in names}
    if flagged_biases == set(architecture.biases):
        supported.add("biases")
    unsupported = [name for name in architecture.changed() if name not in supported]
    if architecture.rope.get("partial_rotary_factor", 1) != 1:
        unsupported.append("partial_rotary_factor")
    if architecture.rope.get("rope_type") == "longrope":
        unsupported.append("longrope")
    if unsupported:
        raise UsageError(
            f"{path} has {unsupported[0]} in its --architecture, which a Llama lacks; take --to "
            "safetensors"
        )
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
        "hidden_act": "gelu_pytorch_tanh" if architecture.gelu else "silu",
        "max_position_embeddings": model.max_positions,
        "rms_norm_eps": architecture.epsilon,
        **_rope_fields(architecture.rope),
        "tie_word_embeddings": model.tied,
        "bos_token_id": None,
        "eos_token_id": list(eos) or None,
        "dtype": "float32",
    }


def with_positions_of(model: Transformer, fields: Mapping[str, Any]) -> dict[str, Any]:
    """Return the fields of a config with this model's longest sequence and rotary settings."""
    architecture = model.architecture
    replaced = ("rope_parameters", "original_max_position_embeddings")
    changed = {name: value for name, value in fields.items() if name not in replaced}
    changed |= {"max_position_embeddings": model.max_positions, **_rope_fields(architecture.rope)}
    if "partial_rotary_factor" in architecture.rope:
        changed["partial_rotary_factor"] = architecture.rope["partial_rotary_factor"]
    if "rope_theta" in architecture.window_rope:
        changed["rope_local_base_freq"] = architecture.window_rope["rope_theta"]
    return changed


def _rope_fields(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Return rotary settings in the form that transformers 4 and 5 both read."""
    rope = {"rope_type": "default", "rope_theta": 10000.0, **settings}
    scaling = None if rope["rope_type"] == "default" else rope
    return {"rope_theta": float(rope["rope_theta"]), "rope_scaling": scaling}


def _architecture(
    config: ModelConfig, family: ModelFamily, options: dict[str, Any]
) -> dict[str, Any]:
    """Return the settings of an Architecture, without those that are off."""
    model_type = config.fields["model_type"]
    positions = config.integer("max_position_embeddings")
    gelu = _has_gelu(config)
    biases = []
    for flag in family.bias_flags:
        if config.flag(flag):
            biases += BIASES[flag]
    settings: dict[str, Any] = {
        "positions": positions,
        "gelu": gelu,
        "biases": biases,
        "rope": _rope(config, "full_attention"),
        **_window_settings(config, options["layers"]),
        **family.fixed,
    }
    if model_type.startswith("gemma"):
        settings["embedding_scale"] = sqrt(options["width"])
    if "query_pre_attn_scalar" in family.defaults:
        query_scalar = config.number("query_pre_attn_scalar") or DEFAULT_QUERY_SCALAR
        settings["score_scale"] = sqrt(options["head_width"] / query_scalar)
        settings["logit_cap"] = config.number("final_logit_softcapping")
    if model_type == "gemma2":
        settings["score_cap"] = config.number("attn_logit_softcapping")
    if model_type == "gemma3_text":
        settings["window_rope"] = _rope(config, "sliding_attention")
    if settings["rope"]["rope_type"] == "longrope":
        # Longer sequences use other angles, even for the keys that are already cached.
        original_positions = settings["rope"]["original_max_position_embeddings"]
        settings["positions"] = min(settings["positions"], original_positions)
    enabled = {name: value for name, value in settings.items() if value}
    return enabled | {"epsilon": config.number("rms_norm_eps", 1e-6)}


def _has_gelu(config: ModelConfig) -> bool:
    """Return whether the activation is GELU (by tanh) rather than SiLU."""
    model_type = config.fields["model_type"]
    key = "hidden_activation" if model_type in ("gemma2", "gemma3_text") else "hidden_act"
    activation = config.fields.get(key)
    if activation is None:
        return bool(model_type.startswith("gemma"))
    if model_type == "gemma" and activation == "gelu":  # Gemma 1 means the tanh approximation by it
        return True
    return GELU[config.choice(key, GELU)]


def _window_settings(config: ModelConfig, layers: int) -> dict[str, Any]:
    """Return the settings of sliding-window attention; none if the model does not use it."""
    model_type = config.fields["model_type"]
    if model_type in ("llama", "gemma"):
        return {}
    if model_type.startswith("qwen") and not config.flag("use_sliding_window"):
        return {}
    full_blocks = _full_attention_blocks(config, layers)
    return {"window": config.integer("sliding_window", 0, minimum=0), "full_blocks": full_blocks}


def _full_attention_blocks(config: ModelConfig, layers: int) -> list[int]:
    """Return the blocks, numbered from 1, that have no sliding window."""
    model_type = config.fields["model_type"]
    blocks = range(1, layers + 1)
    if model_type in ("mistral", "phi3"):
        if "layer_types" in config.fields:
            raise config.field_error("layer_types", f"none for model_type {model_type}")
        return []

    layer_types = config.fields.get("layer_types")
    if layer_types is not None:
        known_layers = 0
        if isinstance(layer_types, list):
            known_layers = sum(map(layer_types.count, ("full_attention", "sliding_attention")))
        if known_layers != layers:
            raise config.field_error(
                "layer_types",
                f"full_attention or sliding_attention for each layer, {layers} in all",
            )
        return [i for i in blocks if layer_types[i - 1] == "full_attention"]

    if model_type.startswith("qwen"):
        return list(blocks[: config.integer("max_window_layers", minimum=0)])
    if model_type == "gemma2":
        period = 2  # sliding and full attention alternate
    else:
        period = config.integer("sliding_window_pattern", GEMMA3_WINDOW_PATTERN)
    return [i for i in blocks if i % period == 0]


def _rope(config: ModelConfig, layer_type: str) -> dict[str, Any]:
    """Return the settings of nn/rotary.py for one type of layer.

    transformers 4 stores them as rope_theta and rope_scaling, and version 5 as rope_parameters.
    """
    model_type = config.fields["model_type"]
    is_sliding = layer_type == "sliding_attention"
    stored = _rope_settings(config, "rope_parameters", layer_type)
    scaling = _rope_settings(config, "rope_scaling", layer_type)
    if scaling and not is_sliding:
        stored = (stored | scaling) if model_type == "gemma3_text" else scaling

    # The top-level fields are defaults for the stored object.
    theta_key = "rope_local_base_freq" if is_sliding else "rope_theta"
    rope = {
        "rope_type": stored.get("type", "default"),
        "rope_theta": config.number(theta_key, 1e4),
        "partial_rotary_factor": config.number("partial_rotary_factor", 1.0),
    }
    for name, value in stored.items():
        if name not in ("type", "long_factor") and value is not None:
            rope[name] = value

    if model_type != "phi3":
        del rope["partial_rotary_factor"]  # the other families rotate whole heads
    elif rope["rope_type"] in ("su", "yarn"):
        rope["rope_type"] = "longrope"
    if rope["rope_type"] in ("llama3", "yarn", "longrope"):
        # The length before scaling: from the top level, else from `rope`, else the full length.
        key = "original_max_position_embeddings"
        max_positions = config.integer("max_position_embeddings")
        default = config._replace(fields=rope).integer(key, max_positions)
        rope[key] = config.integer(key, default)
        rope.setdefault("factor", max_positions / rope[key])
    return rope


def _rope_settings(config: ModelConfig, key: str, layer_type: str) -> dict[str, Any]:
    """Return the object in a field.

    Only Gemma 3's rope_parameters have an object for each type of layer.
    """
    stored = config.fields.get(key) or {}
    layer_types = {"full_attention", "sliding_attention"}
    expected = "one object of settings"
    if config.fields["model_type"] == "gemma3_text" and key == "rope_parameters":
        expected = "an object for full_attention and for sliding_attention"
        if not isinstance(stored, dict) or not stored.keys() <= layer_types:
            raise config.field_error(key, expected)
        stored = stored.get(layer_type) or {}
    if not isinstance(stored, dict) or stored.keys() & layer_types:
        raise config.field_error(key, expected)
    return stored


def pieces(model: Transformer, fused: bool = False) -> list[TensorRows]:
    """Return where each parameter of the model lies in the tensors of transformers.

    The pieces are in the order of the model's parameters. `fused` is as in `ModelFamily`.
    """
    embedding_shape = (model.tokens, model.width)
    found = [_tensor("embedding.token", "model.embed_tokens.weight", embedding_shape)]
    for layer in range(model.layers):
        ours = f"block{layer + 1}"
        theirs = f"model.layers.{layer}"
        found += _attention_pieces(model, f"{ours}/attention", theirs, fused)
        found += _mlp_pieces(model, f"{ours}/hidden", theirs, fused)
    found.append(_norm(model, "head/norm", "model.norm"))
    if not model.tied:
        found.append(_tensor("head.token", "lm_head.weight", embedding_shape))
    return found


def _attention_pieces(model: Transformer, ours: str, theirs: str, fused: bool) -> list[TensorRows]:
    """Return the pieces of one block's attention and its norms."""
    self_attn = f"{theirs}.self_attn"
    found = [_norm(model, f"{ours}/norm", f"{theirs}.input_layernorm")]
    found += _qkv_pieces(model, f"{ours}/qkv", self_attn, fused)
    if model.architecture.head_norm:
        shape = (model.head_width,)
        found.append(_tensor(f"{ours}/head_norm.query", f"{self_attn}.q_norm.weight", shape))
        found.append(_tensor(f"{ours}/head_norm.key", f"{self_attn}.k_norm.weight", shape))
    found += _output_pieces(
        model, f"{ours}/out", f"{self_attn}.o_proj", model.heads * model.head_width
    )
    if model.architecture.post_norms:
        found.append(_norm(model, f"{ours}/post_norm", f"{theirs}.post_attention_layernorm"))
    return found


def _mlp_pieces(model: Transformer, ours: str, theirs: str, fused: bool) -> list[TensorRows]:
    """Return the pieces of one block's MLP and its norms."""
    post_norms = model.architecture.post_norms
    # In a model without post-norms, transformers names the MLP's input norm after the attention.
    input_norm = "pre_feedforward_layernorm" if post_norms else "post_attention_layernorm"
    found = [_norm(model, f"{ours}/norm", f"{theirs}.{input_norm}")]
    found += _gate_up_pieces(model, f"{ours}/up", f"{theirs}.mlp", fused)
    found += _output_pieces(model, f"{ours}/down", f"{theirs}.mlp.down_proj", model.hidden_width)
    if post_norms:
        found.append(_norm(model, f"{ours}/post_norm", f"{theirs}.post_feedforward_layernorm"))
    return found


def _qkv_pieces(model: Transformer, ours: str, theirs: str, fused: bool) -> list[TensorRows]:
    """Return the pieces of the query, key and value projections.

    hpcai has one matrix, whose rows are grouped by key-value head: that head's queries, its key,
    its value. transformers has q_proj, k_proj and v_proj; if `fused`, they are stacked in qkv_proj.
    """
    rows_per_kv_head = {
        "q_proj": model.group_size * model.head_width,
        "k_proj": model.head_width,
        "v_proj": model.head_width,
    }
    fused_rows = model.kv_heads * sum(rows_per_kv_head.values())
    found = []
    for parameter, row_shape in _row_shapes(model, "qkv").items():
        our_start = 0
        for kv_head in range(model.kv_heads):
            fused_offset = 0  # where this projection begins in qkv_proj
            for projection, rows in rows_per_kv_head.items():
                if fused:
                    tensor = "qkv_proj"
                    tensor_rows = fused_rows
                    their_start = fused_offset + kv_head * rows
                else:
                    tensor = projection
                    tensor_rows = model.kv_heads * rows
                    their_start = kv_head * rows
                piece = TensorRows(
                    ours=f"{ours}.{parameter}",
                    box=((our_start, our_start + rows), *full_box(row_shape)),
                    theirs=f"{theirs}.{tensor}.{parameter}",
                    shape=(tensor_rows, *row_shape),
                    rows=slice(their_start, their_start + rows),
                )
                found.append(piece)
                our_start += rows
                fused_offset += model.kv_heads * rows
    return found


def _gate_up_pieces(model: Transformer, ours: str, theirs: str, fused: bool) -> list[TensorRows]:
    """Return the pieces of the gate and up projections.

    hpcai has one array whose first dim is 2: gate, then up. transformers has gate_proj and up_proj;
    if `fused`, they are stacked in gate_up_proj.
    """
    rows = model.hidden_width
    found = []
    for parameter, row_shape in _row_shapes(model, "up").items():
        for half, projection in enumerate(("gate_proj", "up_proj")):
            if fused:
                tensor = "gate_up_proj"
                tensor_rows = 2 * rows
                their_start = half * rows
            else:
                tensor = projection
                tensor_rows = rows
                their_start = 0
            piece = TensorRows(
                ours=f"{ours}.{parameter}",
                box=((half, half + 1), *full_box((rows, *row_shape))),
                theirs=f"{theirs}.{tensor}.{parameter}",
                shape=(tensor_rows, *row_shape),
                rows=slice(their_start, their_start + rows),
            )
            found.append(piece)
    return found


def _row_shapes(model: Transformer, linear: str) -> dict[str, tuple[int, ...]]:
    """Return the shape of one row of the weight of "qkv" or "up", and of its bias if it has one."""
    shapes: dict[str, tuple[int, ...]] = {"weight": (model.width,)}
    if linear in model.architecture.biases:
        shapes["bias"] = ()
    return shapes


def _output_pieces(
    model: Transformer, ours: str, theirs: str, in_features: int
) -> list[TensorRows]:
    """Return the pieces of an output projection, whose weight hpcai stores transposed."""
    weight = TensorRows(
        ours=f"{ours}.weight",
        box=full_box((in_features, model.width)),
        theirs=f"{theirs}.weight",
        shape=(model.width, in_features),
        transposed=True,
    )
    if ours.rpartition("/")[2] not in model.architecture.biases:
        return [weight]
    return [weight, _tensor(f"{ours}.bias", f"{theirs}.bias", (model.width,))]


def _norm(model: Transformer, ours: str, theirs: str) -> TensorRows:
    """Return the piece of a norm's weight."""
    return _tensor(f"{ours}.weight", f"{theirs}.weight", (model.width,))


def _tensor(ours: str, theirs: str, shape: tuple[int, ...]) -> TensorRows:
    """Return the piece of a parameter that equals one whole tensor."""
    return TensorRows(ours, full_box(shape), theirs, shape)
