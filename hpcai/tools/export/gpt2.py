"""Writes GPT-2 in the format of Hugging Face's transformers.

The files are config.json, the weights and tokenizer.json. hpcai's gpt has the same layers;
checkpoint/pretrained/gpt2.py has their names.
"""

from __future__ import annotations

import json
from functools import partial
from pathlib import Path

import numpy as np

from hpcai.checkpoint.pretrained import hub
from hpcai.checkpoint.pretrained.gpt2 import (
    TRANSPOSED,
    config_of,
    hf_shape,
    names,
    require_representable,
)
from hpcai.checkpoint.weights import Weights
from hpcai.checkpoint.weights import read as read_weights
from hpcai.common.lazy_array import lazy_array
from hpcai.common.xp import Array
from hpcai.errors import CheckpointError, UsageError
from hpcai.tools.export import model_files


def require(weights: Weights) -> None:
    """Raise UsageError for a model that GPT-2 cannot represent."""
    described = weights.described
    if not described.is_language:
        raise UsageError(
            f"{weights.path} has model {described.name}; GPT-2 is for --model gpt, --to "
            "safetensors for all"
        )
    require_representable(described.transformer, weights.path)


def tensors(weights: Weights) -> dict[str, Array]:
    """Return a gpt's parameters with the names and shapes of transformers.

    Raises: UsageError for another model.
    """
    return {name: np.asarray(x, order="C") for name, x in _lazy_tensors(weights).items()}


def _lazy_tensors(weights: Weights) -> dict[str, Array]:
    require(weights)
    model = weights.described.transformer

    def convert(name: str, shape: tuple[int, ...]) -> Array:
        array = np.asarray(weights.arrays[name])
        return array.reshape(shape[::-1]).T if name.endswith(TRANSPOSED) else array

    converted: dict[str, Array] = {}
    for name, hf_name in names(model.layers, model.tied).items():
        shape = hf_shape(name, weights.arrays[name].shape)
        converted[hf_name] = lazy_array(shape, np.float32, partial(convert, name, shape))
    return converted


def write(
    weights: Weights,
    folder: Path,
    tokenizer: bytes | None,
    dtype: np.dtype | None = None,
    max_shard_size: int | None = None,
) -> None:
    """Write the folder that transformers load.

    tokenizer: the content of a tokenizer.json; None: tokens are bytes.
    dtype, max_shard_size: as for `model_files.write`.

    Raises: UsageError, OSError.
    """
    converted = _lazy_tensors(weights)
    described = weights.described
    config = config_of(described.transformer, described.inputs.eos_token_ids, weights.path)
    tokenizer_config = {
        "tokenizer_class": "PreTrainedTokenizerFast",
        "model_max_length": described.transformer.max_positions,
    }
    model_files.write(converted, config, folder, dtype, max_shard_size)
    (folder / "tokenizer.json").write_bytes(tokenizer or bytes_tokenizer())
    (folder / "tokenizer_config.json").write_text(json.dumps(tokenizer_config, indent=2) + "\n")


def read(folder: Path, lazily: bool = False) -> Weights:
    """Return the model of a folder that transformers wrote.

    Raises: CheckpointError, also for a model that hpcai lacks.
    """
    if not hub.is_name(str(folder)) and not (folder / hub.CONFIG).is_file():
        raise CheckpointError(f"{folder} has no config.json; give a folder of transformers")
    return read_weights(str(folder), lazily=lazily)._replace(path="")


def bytes_tokenizer() -> bytes:
    """Return the tokenizer.json of a model over bytes: byte-level BPE without merges."""
    # Imported here, since most formats have no tokenizer.
    from hpcai.data.tokenizer.bpe import ALPHABET, ALPHABET_BYTES

    characters = sorted(zip(ALPHABET_BYTES, ALPHABET, strict=True))
    byte_level = {
        "type": "ByteLevel",
        "add_prefix_space": False,
        "trim_offsets": True,
        "use_regex": False,
    }
    model = {"type": "BPE", "vocab": {text: byte for byte, text in characters}, "merges": []}
    tokenizer = {
        "version": "1.0",
        "added_tokens": [],
        "pre_tokenizer": byte_level,
        "decoder": byte_level,
        "model": model,
    }
    return json.dumps(tokenizer, ensure_ascii=False, indent=1).encode()
