"""Writes a model's weights and config.json, as `save_pretrained` of transformers does."""

from __future__ import annotations

import json
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from hpcai.checkpoint.pretrained import hub
from hpcai.common.lazy_array import lazy_array
from hpcai.common.xp import Array, bfloat16
from hpcai.errors import UsageError
from hpcai.tools.export.tensors import write_tensors

HALF_DTYPES = {"bfloat16": bfloat16, "float16": np.dtype(np.float16)}


def write(
    tensors: dict[str, Array],
    config: dict[str, Any],
    folder: Path,
    dtype: np.dtype | None,
    max_shard_size: int | None,
) -> None:
    """Write the tensors one at a time, and a config.json that agrees with them.

    Args:
        tensors: arrays of f32, or lazy ones, by the names of transformers.
        config: the fields of config.json.
        folder: an empty folder.
        dtype: of the files. None: the config's 16 bits if that rounds no value, else f32.
        max_shard_size: the most bytes of tensors in a file. None: one file.
    Raises: UsageError if a value overflows in `dtype`; OSError.
    """
    dtype_fields = [key for key in ("dtype", "torch_dtype") if key in config]
    if dtype is None:
        dtype = _lossless_dtype(tensors, config)
    elif not dtype_fields:
        dtype_fields = ["dtype"]
    config = config | dict.fromkeys(dtype_fields, dtype.name)
    if dtype != np.float32:
        tensors = {
            name: lazy_array(x.shape, dtype, partial(_round, name, x, dtype))
            for name, x in tensors.items()
        }

    shards = [tensors] if max_shard_size is None else _split(tensors, max_shard_size)
    is_sharded = len(shards) > 1
    if is_sharded:
        _write_shards(shards, folder)
    else:
        write_tensors(tensors, folder / hub.WEIGHTS)
    if config.get("transformers_weights"):  # transformers then looks for no other file
        config["transformers_weights"] = hub.INDEX if is_sharded else hub.WEIGHTS
    (folder / hub.CONFIG).write_text(json.dumps(config, indent=2) + "\n")


def _lossless_dtype(tensors: dict[str, Array], config: dict[str, Any]) -> np.dtype:
    """Return the config's 16-bit dtype if a cast to it changes no value, else f32."""
    half = HALF_DTYPES.get(str(config.get("dtype") or config.get("torch_dtype")))
    arrays = map(np.asarray, tensors.values())
    with np.errstate(over="ignore"):
        if half is not None and all(np.array_equal(x, x.astype(half)) for x in arrays):
            return half
    return np.dtype(np.float32)


def _round(name: str, tensor: Array, dtype: np.dtype) -> Array:
    """Round to nearest, ties to even. Raises: UsageError if a finite value becomes infinite."""
    x = np.asarray(tensor)
    with np.errstate(over="ignore"):
        rounded = x.astype(dtype, order="C")
    too_large = x[np.isinf(rounded)]
    overflowed = too_large[np.isfinite(too_large)]
    if overflowed.size:
        largest = float(np.nextafter(dtype.type(np.inf), dtype.type(0)))
        wider = "f32" if dtype == bfloat16 else "bf16"
        raise UsageError(
            f"{name} overflows in {dtype.name}: expected magnitudes up to "
            f"{largest:g}, got {np.abs(overflowed).max():g}; take "
            f"--dtype {wider}"
        )
    return rounded


def _split(tensors: dict[str, Array], max_bytes: int) -> list[dict[str, Array]]:
    """Return the tensors of each file, in their order. One above the limit gets its own file."""
    shards: list[dict[str, Array]] = []
    free = 0
    for name, x in tensors.items():
        if not shards or x.nbytes > free:
            shards.append({})
            free = max_bytes
        shards[-1][name] = x
        free -= x.nbytes
    return shards


def _write_shards(shards: list[dict[str, Array]], folder: Path) -> None:
    """Write numbered files, and the index that names each tensor's file."""
    weight_map: dict[str, str] = {}
    for number, shard in enumerate(shards, 1):
        file = f"model-{number:05d}-of-{len(shards):05d}.safetensors"
        write_tensors(shard, folder / file)
        weight_map |= dict.fromkeys(shard, file)
    tensors = [x for shard in shards for x in shard.values()]
    metadata = {
        "total_parameters": sum(x.size for x in tensors),
        "total_size": sum(x.nbytes for x in tensors),
    }
    index = {"metadata": metadata, "weight_map": weight_map}
    (folder / hub.INDEX).write_text(json.dumps(index, indent=2, sort_keys=True) + "\n")
