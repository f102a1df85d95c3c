"""A checkpoint's parameters as unsharded arrays by name, and a checkpoint made of such arrays."""

from __future__ import annotations

import functools
from collections.abc import Callable, Mapping
from math import prod
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from hpcai.checkpoint import adapters, bundle, consistency, finding, format
from hpcai.checkpoint.contents import Manifest
from hpcai.checkpoint.described import StoredModel
from hpcai.checkpoint.format import CheckpointReader
from hpcai.checkpoint.local import LocalStore
from hpcai.checkpoint.pretrained.reader import PretrainedReader
from hpcai.checkpoint.retention import Retention
from hpcai.checkpoint.shards import ArrayRun
from hpcai.checkpoint.writer import CheckpointWriter
from hpcai.comm import threads
from hpcai.common import arena, cells
from hpcai.common.lazy_array import converted, lazy_array
from hpcai.common.xp import Array, int4
from hpcai.errors import CheckpointError


class Weights(NamedTuple):
    """A model's parameters, with what is needed to rebuild the model.

    Attributes:
        arrays: by name, in the shapes of the unsharded model. A quantized model also has levels of
            int8 or int4 (nn/quantized.py).
        identity: the options that define the model.
        inputs: see data.Dataset.
        path: the checkpoint's path.
        encoding: how a table's columns and label were encoded; None if unknown.
        parents: the checkpoints that this one was made from, each {"relation", "digest", "path"}.
        ranges: the ranges of the matrices' inputs, if training measured them
            (nn/fake_quantization.py).
        untrained: a PyTorch module's buffers, frozen parameters and extra state.
    """

    arrays: dict[str, Array]
    identity: dict[str, Any]
    inputs: dict[str, Any]
    path: str = ""
    encoding: dict[str, Any] | None = None
    parents: tuple[dict[str, str], ...] = ()
    ranges: Mapping[str, tuple[float, float]] = {}
    untrained: Mapping[str, Array] = {}

    @property
    def described(self) -> StoredModel:
        """`identity` and `inputs` as a typed description of the model."""
        return StoredModel.parse(self.identity, self.inputs)

    def require_unquantized(self, action: str) -> None:
        """Raise CheckpointError for a quantized model, "which cannot be {action}"."""
        require_unquantized(self.path, self._asdict(), action)


def _require_inputs(meta: Mapping[str, Any], path: str) -> Mapping[str, Any]:
    """Return `meta` unchanged. Raises: CheckpointError if it lacks the field "inputs"."""
    if "inputs" not in meta:
        raise CheckpointError(f"{path} does not state the form and scale of its samples")
    return meta


def read(
    path: str,
    completed: Callable[[Mapping[str, Any], str], Mapping[str, Any]] = _require_inputs,
    lazily: bool = False,
) -> Weights:
    """Return the parameters of a checkpoint, whatever mesh wrote it. LoRA adapters are merged.

    Args:
        path: as for `finding.newest`.
        completed: takes the manifest's `meta` and the path, and returns `meta` with `inputs`, as
            data.migration.complete_manifest does. By default a manifest without them is refused.
        lazily: give stand-ins that read a parameter when it is used (see common/lazy_array.py).
    Raises: CheckpointError.
    """
    reader = finding.newest(path).fetch()
    meta = completed(reader.meta, reader.path)
    is_lazy = lazily and "levels" not in reader.dtypes
    arrays = _lazy_arrays(reader) if is_lazy else arrays_of(reader)
    parents = reader.record.parents
    ranges = (meta.get("strategy") or {}).get("ranges", {})
    identity = adapters.merged_identity(reader) if reader.described.adapters else meta["identity"]
    return Weights(
        arrays=arrays,
        identity=identity,
        inputs=meta["inputs"],
        path=reader.path,
        encoding=meta.get("encoding"),
        parents=parents,
        ranges=ranges,
        untrained=bundle.untrained_of(reader),
    )


def arrays_of(reader: CheckpointReader) -> dict[str, Array]:
    """Return the unsharded arrays of an opened checkpoint by name. Raises: CheckpointError."""
    arrays = adapters.merged_arrays(reader, adapters.merged_model(reader).shapes)
    levels = reader.read_full("levels", 0) if "levels" in reader.dtypes else np.empty(0, np.int8)
    return arrays | levels_of(reader.meta, levels)


def _lazy_arrays(reader: CheckpointReader) -> dict[str, Array]:
    """Return stand-ins for the unsharded arrays. The last one that was used stays in memory."""
    shapes = adapters.merged_model(reader).shapes

    @functools.lru_cache(1)
    def load(name: str) -> Array:
        return adapters.merged_arrays(reader, {name: shapes[name]})[name]

    return {
        name: lazy_array(shape, reader.dtypes["params"], functools.partial(load, name))
        for name, shape in shapes.items()
    }


def levels_of(meta: dict[str, Any], levels: Array) -> dict[str, Array]:
    """Return the levels of quantized parameters by name, of a checkpoint's flat array `levels`."""
    arrays = dict[str, Array]()
    start = 0
    for name, shape, dtype in meta.get("levels", []):
        stop = start + consistency.level_bytes(shape, dtype)
        flat = levels[start:stop]
        if dtype != "int8":
            flat = _unpack_int4(flat, prod(shape))
        arrays[name] = flat.reshape(shape)
        start = stop
    return arrays


def require_unquantized(path: str, meta: Mapping[str, Any], action: str) -> None:
    """Raise CheckpointError if `meta` describes a quantized model, "which cannot be {action}"."""
    if quantized := meta["identity"].get("quantized"):
        parents = meta.get("parents")
        source = parents[-1]["path"] if parents else "the checkpoint that it was made of"
        raise CheckpointError(
            f"{path} has a model of {quantized}, which cannot be {action}; give {source}"
        )


def require_run(checkpoint: CheckpointReader) -> None:
    """Raise CheckpointError unless the checkpoint has a training state that a run can resume."""
    if checkpoint.kind == "model":
        raise CheckpointError(
            f"{checkpoint.path} has parameters alone, as hpcai.shrink writes them, and no run to "
            "resume; begin one from it with --weights instead of --resume"
        )
    checkpoint.require_kind("training")


def stored_bytes(path: str) -> int:
    """Return the bytes of a model's parameters in a checkpoint. Raises: CheckpointError."""
    source = finding.newest(path)
    while (base := adapters.base_of(source)) is not None:
        source = base
    if isinstance(source, PretrainedReader):
        return source.stored_bytes
    return sum(
        span.nbytes
        for shard in source.shards
        for span in shard.spans
        if span.array in ("params", "levels")
    )


def _pack_levels(levels: Array) -> Array:
    """Return levels as bytes; two int4 levels share a byte, the first in the low bits."""
    flat = levels.reshape(-1).astype(np.int8)
    if levels.dtype != int4:
        return flat
    pairs = np.append(flat, np.zeros(flat.size % 2, np.int8)).reshape(-1, 2)
    return (pairs[:, 0] & 0x0F) | (pairs[:, 1] << 4)


def _unpack_int4(packed: Array, count: int) -> Array:
    """Return `count` int4 levels from the bytes that `_pack_levels` made."""
    low = packed << 4 >> 4  # the shifts extend the sign
    high = packed >> 4
    return np.stack([low, high], 1).reshape(-1)[:count].astype(int4)


def write(weights: Weights, folder: Path) -> str:
    """Write a checkpoint of step 0 into a run's folder, and return its path.

    Zeros take a bit each if there are many.

    Raises: OSError, CheckpointError.
    """
    levels = {
        name: array for name, array in weights.arrays.items() if array.dtype in (np.int8, int4)
    }
    shapes = {name: array.shape for name, array in weights.arrays.items() if name not in levels}
    layout = arena.layout(shapes)
    dtype = np.float64 if weights.described.dtype == "f64" else np.float32
    runs = [
        ArrayRun("params", start, converted(weights.arrays[name], (stop - start,), dtype))
        for name, _, start, stop in layout.slots
    ]
    for gap in arena.gaps(layout):
        runs.append(ArrayRun("params", gap.start, np.zeros(gap.stop - gap.start, dtype)))
    packed = np.concatenate([np.empty(0, np.int8), *map(_pack_levels, levels.values())])
    runs.append(ArrayRun("levels", 0, packed))
    if weights.untrained:
        runs.append(ArrayRun(bundle.UNTRAINED, 0, bundle.pack(weights.untrained)))
    runs += [ArrayRun(name, 0, array) for name, array in cells.arrays(weights.encoding).items()]
    parameters = [[key, list(shape)] for key, shape in shapes.items()]
    meta: dict[str, Any] = {
        "identity": weights.identity | {"parameters": parameters},
        "inputs": weights.inputs,
    }
    level_entries = [[key, list(array.shape), str(array.dtype)] for key, array in levels.items()]
    optional = {
        "encoding": weights.encoding,
        "parents": [*weights.parents],
        "levels": level_entries,
    }
    meta |= {key: value for key, value in optional.items() if value}
    store = LocalStore(folder / "checkpoints")
    store.probe()  # raises OSError if the folder cannot be written
    writer = CheckpointWriter(threads.alone(), Retention(store, keep=None, warns=False))
    manifest = Manifest("model", 0, meta, [format.full_layout(layout)])
    return writer.save(manifest, runs, sparse=True)
