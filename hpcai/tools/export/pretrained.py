"""Writes a gpt or a llama as a folder that transformers loads.

checkpoint/pretrained/ reads such folders.

A model that came from transformers gets its config.json back, and the files of its tokenizer, chat
template and generation.
"""

from __future__ import annotations

import json
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from hpcai.checkpoint import finding
from hpcai.checkpoint.pretrained import hub, llama, reader
from hpcai.checkpoint.pretrained.config import (
    ModelConfig,
    TensorRows,
    Translation,
    read_generation_config,
)
from hpcai.checkpoint.weights import Weights
from hpcai.common.lazy_array import lazy_array
from hpcai.common.xp import Array
from hpcai.data import sources
from hpcai.data.language import chat, stored_tokenizer, text
from hpcai.data.tokenizer import folder as tokenizer_folder
from hpcai.errors import UsageError
from hpcai.nn.rotary import rotary
from hpcai.nn.transformer import Transformer
from hpcai.tools.export import gpt2, model_files


def write(
    weights: Weights, folder: Path, dtype: np.dtype | None = None, max_shard_size: int | None = None
) -> None:
    """Write the model and the files beside it into an empty folder.

    dtype, max_shard_size: as for `model_files.write`.

    Raises: UsageError, OSError.
    """
    described = weights.described
    if not described.is_language:
        raise UsageError(
            f"expected a gpt or a llama, got {described.label} in {weights.path}; take --to "
            "safetensors"
        )
    config = _original_config(weights)
    if config is None and described.transformer.family == "gpt":
        gpt2.write(weights, folder, None, dtype, max_shard_size)
    else:
        config = config or _llama_config(weights)
        model_files.write(_lazy_tensors(weights), config, folder, dtype, max_shard_size)
        _write_bytes_tokenizer(weights, folder)
    if described.inputs.classes != text.BYTES.size:
        # Remove the tokenizer of bytes, even if the model's own tokenizer is missing.
        (folder / text.FILE).unlink()
    copy_files(weights.path, folder)
    _add_end_tokens(weights, folder)
    if described.inputs.config is not None:
        trained_positions = _translate(described.inputs.config).transformer.max_positions
        if described.transformer.max_positions > trained_positions:
            _lengthen_tokenizer(folder, described.transformer.max_positions)


def _add_end_tokens(weights: Weights, folder: Path) -> None:
    """Let transformers end an answer where a model that has learned conversations ends it.

    transformers knows only eos_token_id, and not the token with which the template closes a turn.
    """
    options = finding.newest(weights.path).record.options
    # A merged or shrunken model has parents, but no longer the options of its training.
    may_chat = sources.is_chat(options.get("data", "")) if options else bool(weights.parents)
    template = chat.find(weights.path) if may_chat else None
    if template is None:
        return
    inputs = weights.described.inputs
    ends = template.end_tokens(stored_tokenizer.load_tokenizer(weights.path, inputs.classes))
    if missing := [token for token in ends if token not in inputs.eos_token_ids]:
        settings = read_generation_config(folder) or {}
        settings["eos_token_id"] = [*inputs.eos_token_ids, *missing]
        (folder / "generation_config.json").write_text(json.dumps(settings, indent=2) + "\n")


def _lengthen_tokenizer(folder: Path, positions: int) -> None:
    """Raise the length at which transformers truncates a text."""
    path = folder / "tokenizer_config.json"
    settings = json.loads(path.read_bytes()) if path.exists() else {}
    if (settings.get("model_max_length") or positions) < positions:
        path.write_text(json.dumps(settings | {"model_max_length": positions}, indent=2) + "\n")


def _write_bytes_tokenizer(weights: Weights, folder: Path) -> None:
    (folder / text.FILE).write_bytes(gpt2.bytes_tokenizer())
    if weights.described.inputs.config is None:
        tokenizer_config = '{"tokenizer_class": "PreTrainedTokenizerFast"}\n'
        (folder / "tokenizer_config.json").write_text(tokenizer_config)


def copy_files(checkpoint: str, folder: Path) -> None:
    """Copy the files that go with a language model's weights into a folder.

    Raises: CheckpointError, OSError.
    """
    for name, content in tokenizer_folder.of_checkpoint(checkpoint).items():
        (folder / name).write_bytes(content)


def tensors(weights: Weights) -> dict[str, Array]:
    """Return the parameters of a llama, or of a pretrained gpt, as the tensors of transformers.

    Raises: UsageError.
    """
    return {name: np.asarray(x) for name, x in _lazy_tensors(weights).items()}


def _lazy_tensors(weights: Weights) -> dict[str, Array]:
    by_tensor: dict[str, list[TensorRows]] = {}
    for piece in _translate(_original_config(weights) or _llama_config(weights)).pieces:
        by_tensor.setdefault(piece.theirs, []).append(piece)

    def join(pieces: list[TensorRows]) -> Array:
        tensor = np.empty(pieces[0].shape, np.float32)
        for piece in pieces:
            rows = tensor[piece.rows]
            values = weights.arrays[piece.ours][tuple(slice(*span) for span in piece.box)]
            if piece.transposed:
                rows[...] = values.reshape(rows.shape[::-1]).T
            else:
                rows[...] = values.reshape(rows.shape)
        return tensor

    return {
        name: lazy_array(pieces[0].shape, np.float32, partial(join, pieces))
        for name, pieces in by_tensor.items()
    }


def _translate(config: dict[str, Any]) -> Translation:
    return reader.translate(ModelConfig(config, hub.CONFIG))


def _original_config(weights: Weights) -> dict[str, Any] | None:
    """Return the config.json that the model came with; None if there is none that still fits.

    It gets the positions and the rotary settings of a run that has lengthened the context.
    """
    described = weights.described
    if described.inputs.config is None:
        return None
    original = _translate(described.inputs.config)
    if original.shapes != {name: array.shape for name, array in weights.arrays.items()}:
        return None
    original_model = original.transformer
    current_model = described.transformer
    if (current_model.heads, current_model.gelu) != (original_model.heads, original_model.gelu):
        return None
    if current_model.family != "llama" or current_model.architecture == original_model.architecture:
        return dict(described.inputs.config)
    if not llama.can_have_rope(described.inputs.config, current_model.architecture):
        return None
    config = llama.with_positions_of(current_model, described.inputs.config)
    return config if _function(_translate(config).transformer) == _function(current_model) else None


def _function(model: Transformer) -> tuple[Any, ...]:
    """Return a value that is equal for architectures that compute the same."""
    architecture = model.architecture
    angles = []
    for settings in (architecture.rope, architecture.window_rope):
        frequencies, factor = rotary(settings, model.head_width)
        angles.append((frequencies.tolist(), factor))
    return architecture._replace(positions=model.max_positions, rope={}, window_rope={}), angles


def _llama_config(weights: Weights) -> dict[str, Any]:
    described = weights.described
    return llama.config_of(described.transformer, described.inputs.eos_token_ids, weights.path)
