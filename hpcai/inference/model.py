"""Restores the model of a checkpoint: the whole model, or this rank's part of it in a mesh.

Pruned matrices, which are mostly zero, can be multiplied by the sparse kernel.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple

import numpy as np

from hpcai import ops
from hpcai.checkpoint import adapters, boxes, finding, format, weights
from hpcai.checkpoint.contents import FlatLayout
from hpcai.checkpoint.described import ModelInputs, StoredModel
from hpcai.checkpoint.format import CheckpointReader
from hpcai.checkpoint.pretrained import config
from hpcai.checkpoint.pretrained.reader import PretrainedReader
from hpcai.comm import threads
from hpcai.comm.launch.launcher import launch
from hpcai.core import log
from hpcai.core.xp import DTYPES, Array
from hpcai.data import older
from hpcai.errors import CheckpointError, UsageError
from hpcai.inference import memory_check, splitting
from hpcai.inference.predictor import Predictor
from hpcai.nn import losses, models, quantised, rounding
from hpcai.nn.layers import Layer, Multiply, Params, buffer
from hpcai.nn.models import Model
from hpcai.ops.packed import STRIP, pack_pruned
from hpcai.parallel import mesh as meshes
from hpcai.parallel import tensor
from hpcai.parallel.mesh import Mesh
from hpcai.parallel.pipeline import Pipeline, Stages
from hpcai.parallel.stages import divide

MAX_DENSITY = 1 / 8
"""The largest fraction of non-zero weights for which the sparse kernel is used
(bench/results/smaller.md).

At this density it is several times as fast as the dense kernel for one row, and equally fast for
many rows.
"""

MIN_SPARSE_WEIGHTS = 1 << 15
"""The smallest matrix for the sparse kernel.

For smaller matrices the call costs more than it saves.
"""


class Restored(NamedTuple):
    """A checkpoint's model, ready to compute. Any mesh may have written the checkpoint.

    model: this rank's part of the model. params: each layer's parameters by name, f32 or f64,
    read-only; the matrices of a quantized model are functions (nn.layers.Multiply). encoding: how
    training prepared the data: `shape`, `classes`, `scale`, `shift`, `context`, `features` and
    `class_weights` as in data.Dataset; for tables also `columns`, and `label`, which names the
    classes or gives the unit of a regression target. identity: the options that define the model,
    such as layers and width. path, digest: of the checkpoint; a pretrained model that an Engine
    loads has no digest, which would take a pass over its files.
    mesh: the ranks that share the model. stages: this rank's layers as parallel.pipeline takes
    them.
    """

    model: Model
    params: Sequence[Params]
    encoding: dict[str, Any]
    identity: dict[str, Any]
    digest: str
    path: str
    mesh: Mesh
    stages: Stages

    @property
    def described(self) -> StoredModel:
        """`identity` and `encoding` as a typed description of the model."""
        return StoredModel.parse(self.identity, self.encoding)

    @property
    def inputs(self) -> ModelInputs:
        """The fields of `encoding` that all models have, typed."""
        return ModelInputs.parse(self.encoding)

    @property
    def dtype(self) -> np.dtype:
        """The dtype of parameters and of samples that are not tokens."""
        return np.dtype(np.float64 if self.identity["dtype"] == "f64" else np.float32)

    @property
    def predictor(self) -> Predictor:
        """Runs forward passes and evaluations of this model."""
        return Predictor(Pipeline(self.stages, self.mesh.pp, self.dtype), self.params, self.mesh.tp)


@dataclass(frozen=True)
class LazyParameter:
    """A parameter that is read whenever numpy converts it to an array, so that a model is never in
    memory in f32.
    """

    read: Callable[[], Array]

    def __array__(self, dtype: Any = None, copy: bool | None = None) -> Array:
        return np.asarray(self.read(), dtype)

    @property
    def T(self) -> LazyParameter:
        """The transposed matrix."""
        return LazyParameter(lambda: self.read().T)


def restore(
    path: str | CheckpointReader,
    mesh: Mesh | None = None,
    model: Model | Callable[[dict[str, Any]], Model] | None = None,
    *,
    quantize: str | None = None,
) -> Restored:
    """Return the model of a checkpoint.

    Collective with a mesh; all its ranks get the same checkpoint.

    Args:
        path: a run's folder, a folder of checkpoints, or a checkpoint (step-N); or the URL of one
            of these. Of several checkpoints the newest complete one is read. Or a folder of
            transformers, or the name of a model on the hub. Or a checkpoint that was opened, on all
            ranks.
        mesh: the ranks that share the model, by data, tensors and stages. None: one process has the
            whole model, no MPI.
        model: the whole model, if it is not one of hpcai's own; or a function that returns it for
            the encoding.
        quantize: that of the Engine which gets the model; None if no Engine does. An Engine reads a
            pretrained model's parameters itself, one at a time.
    Raises: CheckpointError if there is no checkpoint, it is damaged, or has another model;
        UsageError if the model cannot be divided as the mesh says, or a language model does not fit
        into memory. On all ranks alike.
    Cost: a rank reads only its own part, but all levels of a quantised model.
    """
    mesh = mesh or meshes.mesh(threads.alone(), meshes.Sizes())
    source = (
        path if isinstance(path, CheckpointReader) else mesh.world.on_root(lambda: _open(str(path)))
    )
    if "inputs" not in source.meta:
        source.meta = mesh.world.on_root(lambda: older.completed(source.meta, source.path))
    described = source.described
    if described.is_language and mesh.tp.size > 1:
        splitting.require_tp(described.transformer, mesh.tp.size)
    if described.is_language and not described.quantized:
        memory_check.require(
            source, mesh.world.on_root(lambda: adapters.merged_model(source)), mesh, quantize
        )
    if isinstance(source, PretrainedReader):
        # refuse before a download
        _build_model(source.path, described.with_context(mesh.tp.size), mesh)
        source = mesh.world.on_root(source.fetch, slow=True)
        if (
            quantize is not None
            and launch().rank == 0
            and (ignored := config.not_applied(source.folder))
        ):
            message = f"generation_config.json has {', '.join(ignored)}, which hpcai does not apply"
            log.warn(message)
        described = source.described  # the files may show that the head is not tied
    encoding = source.meta["inputs"] | (source.meta.get("encoding") or {})
    if described.is_language and (quantize is not None or isinstance(source, PretrainedReader)):
        described = _with_even_context(described, mesh.tp.size)
        encoding |= {"context": described.inputs.context, "shape": list(described.inputs.shape)}
    _require_tensor_parallel(source.path, described, mesh.tp.size)
    whole = (
        model(encoding) if callable(model) else model or _build_model(source.path, described, mesh)
    )
    if described.quantized:
        return _restore_quantised(source, whole, encoding, mesh)
    identity = dict(described.identity)
    dtype = np.dtype(np.float64 if described.dtype == "f64" else np.float32)
    stored = np.dtype(DTYPES[described.dtype])
    if stored.itemsize == 2:
        whole = rounding.rounding(whole, stored)
    x = np.zeros((1, *described.inputs.shape), np.int64 if described.inputs.context else dtype)
    stages, _ = divide(whole, mesh, x, dtype, timed=not described.is_language)
    if quantize is not None and isinstance(source, PretrainedReader):
        lazy = _lazy_parameters(source, stages.model, whole)
        return Restored(stages.model, lazy, encoding, identity, "", source.path, mesh, stages)
    flat = mesh.world.on_all(lambda: _read_parameters(source, stages.model, whole, dtype))
    if stored.itemsize == 2:
        ops.cast_into(flat, ops.cast_into(np.empty(flat.size, stored), flat))
    params = models.per_layer(stages.model, flat)
    digest = mesh.world.on_root(lambda: source.digest)
    return Restored(stages.model, params, encoding, identity, digest, source.path, mesh, stages)


def _open(path: str) -> CheckpointReader:
    """Open a checkpoint, and check the base model of a LoRA run, so that the other ranks need not."""
    source = finding.newest(path)
    adapters.merged_identity(source)
    return source


def _with_even_context(described: StoredModel, tp: int) -> StoredModel:
    """Return a language model with a context that `tp` divides, since ranks split the rows of a
    window evenly.
    """
    context = described.transformer.context
    if described.transformer.family == "gpt" and context % tp == 0:
        return described
    return described.with_context(max(1, context // tp) * tp)


def _require_tensor_parallel(path: str, described: StoredModel, tp: int) -> None:
    """Raise UsageError unless `tp` tensor-parallel ranks can share the model's windows."""
    if tp == 1:
        return
    if not described.is_language:
        raise UsageError(
            f"--mesh: tensor parallelism is for gpt and llama, and {path} has the model "
            f"{described.label}; take dp=N or pp=N"
        )
    context = described.transformer.context
    if context % tp:
        raise UsageError(
            f"--mesh: expected a tp that divides the model's context of {context}, got tp={tp}; "
            "take dp=N or pp=N"
        )


def _restore_quantised(
    source: CheckpointReader, whole: Model, encoding: dict[str, Any], mesh: Mesh
) -> Restored:
    """Return this rank's part of a quantized model. Every rank reads all levels.

    Raises: UsageError, CheckpointError.
    """
    described = source.described
    x = np.zeros((1, *encoding["shape"]), np.int64 if encoding["context"] else np.float32)
    stages, _ = divide(whole, mesh, x, np.dtype(np.float32))
    params = mesh.world.on_all(
        lambda: quantised.per_layer(stages.model, whole, weights.arrays_of(source), described.group)
    )
    return Restored(
        stages.model,
        params,
        encoding,
        dict(described.identity),
        source.digest,
        source.path,
        mesh,
        stages,
    )


def _build_model(path: str, described: StoredModel, mesh: Mesh) -> Model:
    """Build the whole model, or this rank's tensor-parallel part of it, from the options in the
    checkpoint.
    """
    if not described.is_builtin:
        raise CheckpointError(
            f"{path} has {described.name}, a model that is not hpcai's own; give that model too"
        )
    model = described.build(tensor.split(mesh.tp))
    class_weights = described.inputs.class_weights
    return (
        model
        if class_weights is None
        else model._replace(loss=losses.softmax_cross_entropy(class_weights))
    )


def _read_parameters(
    source: CheckpointReader, model: Model, whole: Model, dtype: np.dtype
) -> Array:
    """Return the parameters of `model`, a part of `whole`, from the checkpoint.

    Raises: CheckpointError.
    """
    local = FlatLayout(
        model.layout.size, tuple(boxes.part(*piece) for piece in models.pieces(model, whole))
    )
    shapes = adapters.merged_model(source).shapes
    if mismatch := next(
        (part.name for part in local.parts if shapes.get(part.name) != part.shape), None
    ):
        raise CheckpointError(
            f"{source.path} has no parameter {mismatch} as model {whole.name} has it"
        )
    flat = np.zeros(local.size, dtype)
    adapters.fill_merged(flat, local, [slice(0, local.size)], source)
    return flat


def _lazy_parameters(source: CheckpointReader, model: Model, whole: Model) -> list[Params]:
    """Return each layer's parameters as LazyParameter. model: a part of `whole`."""

    def read(piece: tuple[Any, ...], shape: tuple[int, ...]) -> Array:
        x = np.zeros(shape, np.float32)
        format.fill(
            x.reshape(-1),
            "params",
            FlatLayout(x.size, (boxes.part(piece[0], piece[1], piece[2], 0),)),
            [slice(0, x.size)],
            source,
        )
        return x

    pieces = zip(models.parameters(model).items(), models.pieces(model, whole), strict=True)
    lazy: dict[str, Any] = {
        name: LazyParameter(partial(read, piece, parameter.shape))
        for (name, parameter), piece in pieces
    }
    return [
        {
            key: lazy[f"{layer.shares_parameters_with or layer.name}.{key}"]
            for key in layer.parameters
        }
        for layer in model.layers
    ]


def uses_sparse_kernel(weight: Any) -> bool:
    """Return whether a matrix is multiplied by the sparse kernel."""
    return bool(
        isinstance(weight, np.ndarray)
        and weight.dtype == np.float32
        and min(weight.shape) >= STRIP
        and weight.size >= MIN_SPARSE_WEIGHTS
        and np.count_nonzero(weight) <= MAX_DENSITY * weight.size
    )


def with_sparse_kernels(restored: Restored) -> Restored:
    """Return the model for forward passes only, with the sparse kernel for the matrices where it
    pays.
    """
    return restored._replace(
        params=[
            _sparse_layer(*pair)
            for pair in zip(restored.model.layers, restored.params, strict=True)
        ]
    )


def _sparse_layer(layer: Layer, params: Any) -> Any:
    if not layer.matrix or not uses_sparse_kernel(params[layer.matrix]):
        return params
    weight = params[layer.matrix]
    return params | {layer.matrix: sparse_multiply(weight.T if layer.transposed else weight)}


def sparse_multiply(weight: Array) -> Multiply:
    """Return a function that multiplies rows by a matrix (k, n) that is mostly zero."""
    packed = pack_pruned(weight)
    (k, n) = weight.shape

    def multiply(x: Array, bias: Array | None) -> Array:
        # checks would go through the packed matrix in each call
        rows = np.ascontiguousarray(x).reshape(len(x), k)
        return ops.pruned_product_into.unchecked(buffer((len(x), n), x), rows, *packed, bias)

    return multiply
