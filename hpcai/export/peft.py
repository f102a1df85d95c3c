"""Writes a LoRA run's adapters in the format of Hugging Face's PEFT: adapter_config.json and
adapter_model.safetensors.

PEFT has A (rank, inputs) and B (outputs, rank) for each module. Where hpcai joins modules in one
matrix, such as q_proj, k_proj and v_proj, each module gets the same A and its rows of B. The
trained rows of new tokens are `trainable_token_indices`.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from hpcai.checkpoint import adapters, finding
from hpcai.checkpoint.described import StoredModel
from hpcai.checkpoint.format import CheckpointReader
from hpcai.checkpoint.pretrained import hub
from hpcai.checkpoint.pretrained.reader import PretrainedReader
from hpcai.core.xp import Array
from hpcai.errors import UsageError
from hpcai.export.tensors import write_tensors
from hpcai.nn import lora
from hpcai.nn.transformer import Transformer

GPT2 = {"qkv": "attn.c_attn", "out": "attn.c_proj", "up": "mlp.c_fc", "down": "mlp.c_proj"}
LLAMA = {
    "qkv": "self_attn.qkv_proj",
    "out": "self_attn.o_proj",
    "up": "mlp.gate_up_proj",
    "down": "mlp.down_proj",
}
"""The module of transformers for each linear layer of a block.

Most Llama-type models divide qkv_proj and gate_up_proj.
"""

JOINED = ("phi3",)
"""The Llama-type models that do not."""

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
    if changed := _changed_option(described.transformer, base.described.transformer):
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
    """Return an option by which a run computes other scores than its base model would with the same
    parameters; "" if none.
    """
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
    """Write whole factors, by hpcai's names, into a new folder.

    base_name: under which PEFT finds the base model.
    """
    model = described.transformer
    stored = described.adapters
    assert stored is not None
    kind = (base.described.inputs.config or {}).get("model_type", "")
    is_gpt = model.family == "gpt"
    rank = stored.rank
    tensors: dict[str, Array] = {}
    blocks = "transformer.h" if is_gpt else "model.layers"
    modules = dict[str, list[str]]()
    for layer in (
        name.removesuffix(f".{lora.LEFT}") for name in factors if name.endswith(lora.LEFT)
    ):
        block, _, short = layer.split("/")
        left = factors[f"{layer}.{lora.LEFT}"].reshape(-1, rank)
        right = factors[f"{layer}.{lora.RIGHT}"]
        a, b = (right, left) if short in TRANSPOSED else (left.T, right.T)
        for module, rows in (
            {GPT2[short]: b} if is_gpt else _llama_modules(short, b, model, kind in JOINED)
        ).items():
            name = f"{blocks}.{int(block.removeprefix('block')) - 1}.{module}"
            modules.setdefault(module, []).append(name)
            for key, factor in ("lora_A", a), ("lora_B", rows):
                tensors[f"base_model.model.{name}.{key}.weight"] = np.array(
                    factor, np.float32, order="C"
                )
    name = base_name
    revision = ""
    if hub.is_name(base_name):
        name, _, revision = base_name.partition("@")
    config: dict[str, Any] = {
        "peft_type": "LORA",
        "task_type": "CAUSAL_LM",
        "base_model_name_or_path": name,
        "revision": revision or None,
        "r": rank,
        "lora_alpha": stored.alpha,
        "lora_dropout": 0.0,
        "bias": "none",
        "fan_in_fan_out": is_gpt,
        "inference_mode": True,
        "target_modules": [
            target
            for module, names in modules.items()
            for target in ([module] if len(names) == model.layers else names)
        ],
    }
    if rows_by_module := _token_rows(factors, is_gpt, stored.tokens, base):
        config["trainable_token_indices"] = {
            module.rpartition(".")[2]: list(stored.tokens) for module in rows_by_module
        }
        for module, rows in rows_by_module.items():
            tensors[f"base_model.model.{module}.token_adapter.trainable_tokens_delta"] = rows
    folder.mkdir(parents=True)
    write_tensors(tensors, folder / "adapter_model.safetensors")
    (folder / "adapter_config.json").write_text(json.dumps(config, indent=2) + "\n")


def _token_rows(
    factors: Mapping[str, Array], is_gpt: bool, tokens: Sequence[int], base: CheckpointReader
) -> dict[str, Array]:
    """Return the trained rows of tokens by module.

    Despite its name, PEFT's delta replaces the base model's rows.
    """
    embedding = "transformer.wte" if is_gpt else "model.embed_tokens"
    by_module = {}
    for matrix, module in zip(adapters.TOKEN_MATRICES, (embedding, "lm_head"), strict=True):
        if (change := factors.get(adapters.rows_name(matrix))) is not None:
            rows = adapters.merged_array(base, matrix)[list(tokens)] + change
            by_module[module] = rows.astype(np.float32)
    return by_module


def _llama_modules(layer: str, b: Array, model: Transformer, joined: bool) -> dict[str, Array]:
    """Return B of each module of a Llama-type model's layer.

    See nn/grouped.py for the order of queries, keys and values.
    """
    if layer == "qkv":
        heads = b.reshape(model.kv_heads, model.group_size + 2, -1, b.shape[1])
        rows = [
            part.reshape(-1, b.shape[1]) for part in (heads[:, :-2], heads[:, -2], heads[:, -1])
        ]
        if not joined:
            return {f"self_attn.{name}_proj": part for name, part in zip("qkv", rows, strict=True)}
        b = np.concatenate(rows)
    if layer == "up" and not joined:
        return dict(zip(("mlp.gate_proj", "mlp.up_proj"), np.split(b, 2), strict=True))
    return {LLAMA[layer]: b}
