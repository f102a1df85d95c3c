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

from hpcai.checkpoint.pretrained import hub, llama, reader
from hpcai.checkpoint.pretrained.config import ModelConfig, TensorRows, Translation
from hpcai.checkpoint.weights import Weights
from hpcai.core.lazy_array import converted, lazy_array
from hpcai.core.xp import Array, bfloat16
from hpcai.data.language import text
from hpcai.data.tokenizer import folder as tokenizer_folder
from hpcai.errors import UsageError
from hpcai.export import gpt2
from hpcai.export.tensors import write_tensors

HALF_DTYPES = {"bfloat16": bfloat16, "float16": np.dtype(np.float16)}


def write(weights: Weights, folder: Path) -> None:
    """Write the model and the files beside it into an existing folder. Raises: UsageError, OSError.

    Weights keep the 16 bits of the original model if that rounds none of them; trained weights are
    f32.
    """
    described = weights.described
    if not described.is_language:
        raise UsageError(
            f"expected a gpt or a llama, got {described.label} in {weights.path}; take --to "
            "safetensors"
        )
    config = _original_config(weights)
    if config is None and described.transformer.family == "gpt":
        gpt2.write(weights, folder, None)
    else:
        _write_with_config(weights, config or _llama_config(weights), folder)
    if described.inputs.classes != text.BYTES.size:
        # Remove the tokenizer of bytes, even if the model's own tokenizer is missing.
        (folder / text.FILE).unlink()
    copy_files(weights.path, folder)


def _write_with_config(weights: Weights, config: dict[str, Any], folder: Path) -> None:
    """Write the weights, config.json and a tokenizer of bytes."""
    stored = _lazy_tensors(weights)
    dtype = HALF_DTYPES.get(str(config.get("dtype") or config.get("torch_dtype")))
    if dtype is not None and _fit_exactly(stored, dtype):
        stored = {name: converted(x, x.shape, dtype) for name, x in stored.items()}
    else:
        config |= {key: "float32" for key in ("dtype", "torch_dtype") if key in config}
    write_tensors(stored, folder / hub.WEIGHTS)
    (folder / hub.CONFIG).write_text(json.dumps(config, indent=2) + "\n")
    (folder / text.FILE).write_bytes(gpt2.bytes_tokenizer())
    if weights.described.inputs.config is None:
        tokenizer_config = '{"tokenizer_class": "PreTrainedTokenizerFast"}\n'
        (folder / "tokenizer_config.json").write_text(tokenizer_config)


def _fit_exactly(arrays: dict[str, Array], dtype: np.dtype) -> bool:
    """Return whether a cast to this dtype changes no value."""
    with np.errstate(over="ignore"):
        return all(np.array_equal(x, x.astype(dtype)) for x in map(np.asarray, arrays.values()))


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
    """Return the config.json that the model came with; None if there is none that still fits."""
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
    if (
        current_model.family == "llama"
        and current_model.architecture != original_model.architecture
    ):
        return None
    return dict(described.inputs.config)


def _llama_config(weights: Weights) -> dict[str, Any]:
    described = weights.described
    return llama.config_of(described.transformer, described.inputs.eos_token_ids, weights.path)
