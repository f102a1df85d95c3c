"""Writes a LoRA run's adapters in the format of Hugging Face's PEFT.

The files are adapter_config.json and adapter_model.safetensors.

PEFT has A (rank, inputs) and B (outputs, rank) for each module. Where hpcai joins modules in one
matrix, such as q_proj, k_proj and v_proj, each module gets the same A and its rows of B. The
trained rows of new tokens are `trainable_token_indices`.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from hpcai.checkpoint import adapters, finding
from hpcai.checkpoint.described import StoredModel
from hpcai.checkpoint.format import CheckpointReader
from hpcai.checkpoint.pretrained import hub
from hpcai.checkpoint.pretrained.reader import PretrainedReader
from hpcai.common.xp import Array
from hpcai.errors import UsageError
from hpcai.nn import lora
from hpcai.nn.transformer import Transformer
from hpcai.tools.export.tensors import write_tensors

GPT2 = {"qkv": "attn.c_attn", "out": "attn.c_proj", "up": "mlp.c_fc", "down": "mlp.c_proj"}
LLAMA = {
    "qkv": "self_attn.qkv_proj",
    "out": "self_attn.o_proj",
    "up": "mlp.gate_up_proj",
    "down": "mlp.down_proj",
}
"""The module of transformers for each linear layer of a block.

Most Llama-type models split qkv_proj and gate_up_proj into separate modules.
"""

FUSED_MODEL_TYPES = ("phi3",)
"""The Llama-type models that keep them fused."""

TRANSPOSED = ("qkv", "up")
"""The layers whose stored matrix has a row for each output."""


def write(checkpoint: str, folder: Path) -> None:
    """Write the adapters of a checkpoint into a new folder.

    Raises: UsageError, CheckpointError, OSError.
    """
    source = finding.newest(checkpoint)
    described = source.described
    base = adapters.base_of(source)
    if base is None or described.adapters is None:
        raise UsageError(
            f"--to peft: expected a run with --lora-rank, got {source.path}, which has no adapters"
        )
    for model in (described, base.described):
        if not model.is_language:
            raise UsageError(
                f"--to peft: expected a language model, got --model {model.label}; take --to "
                "safetensors"
            )
    changed = _changed_option(described.transformer, base.described.transformer)
    if changed:
        raise UsageError(
            f"--to peft: the run has another {changed} than its base model, which adapters cannot "
            "hold; take --to hf"
        )
    if described.adapters.tokens and isinstance(base, PretrainedReader) and base.was_untied:
        raise UsageError(
            f"--to peft: the config.json of {base.path} ties a head that differs from the "
            "embedding, so PEFT would mix up the trained rows of tokens; take --to hf"
        )
    name = base.path if hub.is_name(base.path) else source.record.base_places[-1]
    write_factors(adapters.factors(source), described, base, name, folder)


def _changed_option(model: Transformer, base: Transformer) -> str:
    """Return an option by which a run's function differs from its base model's; "" if none."""
    if model.architecture._replace(positions=0) != base.architecture._replace(positions=0):
        return "--architecture"
    return "--gelu" if model.gelu != base.gelu else ""


def write_factors(
    factors: Mapping[str, Array],
    described: StoredModel,
    base: CheckpointReader,
    base_name: str,
    folder: Path,
) -> None:
    """Write LoRA factors into a new folder.

    Args:
        factors: unsharded, by hpcai's names.
        described: the model that has them.
        base: its base model.
        base_name: the path or hub name under which PEFT finds the base model.
        folder: where to write.
    """
    model = described.transformer
    settings = described.adapters
    assert settings is not None
    is_gpt = model.family == "gpt"
    model_type = (base.described.inputs.config or {}).get("model_type", "")
    is_fused = model_type in FUSED_MODEL_TYPES

    tensors: dict[str, Array] = {}
    paths_by_module = dict[str, list[str]]()
    for path, module, a, b in _lora_modules(factors, model, settings.rank, is_fused):
        paths_by_module.setdefault(module, []).append(path)
        tensors[f"base_model.model.{path}.lora_A.weight"] = np.array(a, np.float32, order="C")
        tensors[f"base_model.model.{path}.lora_B.weight"] = np.array(b, np.float32, order="C")

    # A module's short name targets it in every block.
    target_modules = []
    for module, paths in paths_by_module.items():
        target_modules += [module] if len(paths) == model.layers else paths

    name = base_name
    revision = ""
    if hub.is_name(base_name):
        name, _, revision = base_name.partition("@")
    config: dict[str, Any] = {
        "peft_type": "LORA",
        "task_type": "CAUSAL_LM",
        "base_model_name_or_path": name,
        "revision": revision or None,
        "r": settings.rank,
        "lora_alpha": settings.alpha,
        "lora_dropout": 0.0,
        "bias": "none",
        "fan_in_fan_out": is_gpt,
        "inference_mode": True,
        "target_modules": target_modules,
    }
    rows_by_module = _token_rows(factors, is_gpt, settings.tokens, base)
    if rows_by_module:
        config["trainable_token_indices"] = {
            module.rpartition(".")[2]: list(settings.tokens) for module in rows_by_module
        }
        for module, rows in rows_by_module.items():
            tensors[f"base_model.model.{module}.token_adapter.trainable_tokens_delta"] = rows

    folder.mkdir(parents=True)
    write_tensors(tensors, folder / "adapter_model.safetensors")
    (folder / "adapter_config.json").write_text(json.dumps(config, indent=2) + "\n")


def _lora_modules(
    factors: Mapping[str, Array], model: Transformer, rank: int, is_fused: bool
) -> Iterator[tuple[str, str, Array, Array]]:
    """Yield each adapted module of transformers: its full path, its name in the block, A and B."""
    is_gpt = model.family == "gpt"
    blocks = "transformer.h" if is_gpt else "model.layers"
    layers = [name.removesuffix(f".{lora.LEFT}") for name in factors if name.endswith(lora.LEFT)]
    for layer in layers:
        block, _, kind = layer.split("/")  # as in block1/attention/qkv
        block_index = int(block.removeprefix("block")) - 1
        left = factors[f"{layer}.{lora.LEFT}"].reshape(-1, rank)
        right = factors[f"{layer}.{lora.RIGHT}"]
        a, b = (right, left) if kind in TRANSPOSED else (left.T, right.T)
        b_by_module = {GPT2[kind]: b} if is_gpt else _llama_modules(kind, b, model, is_fused)
        for module, module_b in b_by_module.items():
            yield f"{blocks}.{block_index}.{module}", module, a, module_b


def _token_rows(
    factors: Mapping[str, Array], is_gpt: bool, tokens: Sequence[int], base: CheckpointReader
) -> dict[str, Array]:
    """Return the trained rows of tokens by module.

    Despite its name, PEFT's delta replaces the base model's rows.
    """
    embedding = "transformer.wte" if is_gpt else "model.embed_tokens"
    by_module = {}
    for matrix, module in zip(adapters.TOKEN_MATRICES, (embedding, "lm_head"), strict=True):
        change = factors.get(adapters.rows_name(matrix))
        if change is not None:
            rows = adapters.merged_array(base, matrix)[list(tokens)] + change
            by_module[module] = rows.astype(np.float32)
    return by_module


def _llama_modules(layer: str, b: Array, model: Transformer, is_fused: bool) -> dict[str, Array]:
    """Return B of each module of a Llama-type model's layer.

    See nn/grouped.py for the order of queries, keys and values.
    """
    if layer == "qkv":
        rank = b.shape[1]
        heads = b.reshape(model.kv_heads, model.group_size + 2, -1, rank)
        q = heads[:, :-2].reshape(-1, rank)
        k = heads[:, -2].reshape(-1, rank)
        v = heads[:, -1].reshape(-1, rank)
        if not is_fused:
            return {"self_attn.q_proj": q, "self_attn.k_proj": k, "self_attn.v_proj": v}
        b = np.concatenate([q, k, v])
    if layer == "up" and not is_fused:
        gate, up = np.split(b, 2)
        return {"mlp.gate_proj": gate, "mlp.up_proj": up}
    return {LLAMA[layer]: b}
