"""Restores the model of a checkpoint: the full model, or this rank's part of it in a mesh.

Pruned matrices, which are mostly zero, can be multiplied by the sparse kernel.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple

import numpy as np

from hpcai import ops
from hpcai.checkpoint import adapters, boxes, finding, weights
from hpcai.checkpoint.contents import FlatLayout
from hpcai.checkpoint.described import ModelInputs, StoredModel
from hpcai.checkpoint.format import CheckpointReader
from hpcai.checkpoint.pretrained import config
from hpcai.checkpoint.pretrained.reader import PretrainedReader
from hpcai.comm import READING, WorkGroup, threads
from hpcai.comm.launch.launcher import launch
from hpcai.common import cells, log
from hpcai.common.xp import DTYPES, Array
from hpcai.data import migration
from hpcai.errors import CheckpointError, UsageError
from hpcai.nn import losses, models, quantized, rounding
from hpcai.nn.fields import with_masked_targets
from hpcai.nn.layers import Layer, Multiply, Params, buffer
from hpcai.nn.models import Model
from hpcai.ops.packed import STRIP, pack_pruned
from hpcai.parallel import mesh as meshes
from hpcai.parallel import tensor
from hpcai.parallel.mesh import Mesh
from hpcai.parallel.pipeline import Pipeline, Stages
from hpcai.parallel.predictor import Predictor
from hpcai.parallel.stages import divide
from hpcai.tools.inference import memory_check, splitting

MAX_DENSITY = 1 / 8
"""The largest fraction of non-zero weights for which the sparse kernel is used.

At this density it is about twice as fast as the dense kernel for one row, and about as fast for
many rows (bench/results/integers.md).
"""

MIN_SPARSE_WEIGHTS = 1 << 15
"""The smallest matrix for the sparse kernel.

For smaller matrices the call costs more than it saves.
"""


class Restored(NamedTuple):
    """A checkpoint's model, ready to compute. Any mesh may have written the checkpoint.

    Attributes:
        model: this rank's part of the model.
        params: each layer's parameters by name, f32 or f64, read-only. The matrices of a quantized
            model are functions (nn.layers.Multiply).
        encoding: how training prepared the data: `shape`, `classes`, `scale`, `shift`, `context`,
            `features` and `class_weights` as in data.Dataset. For tables also `columns`, and
            `label`, which names the classes or gives the unit of a regression target.
        identity: the options that define the model, such as layers and width.
        digest: of the checkpoint. Empty for a pretrained model that an Engine loads, since it would
            take a pass over the files.
        path: of the checkpoint.
        mesh: the ranks that share the model.
        stages: this rank's layers, as parallel.pipeline takes them.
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
    """A parameter that is read whenever numpy converts it to an array.

    An Engine thus quantizes a model without ever holding all of it in f32.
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
        mesh: the ranks that share the model, by data, tensor and pipeline parallelism. None: one
            process has the full model, without MPI.
        model: the full model, if it is not built into hpcai; or a function that returns it for the
            encoding.
        quantize: the option of the Engine that will get the model; None if no Engine will. An
            Engine reads a pretrained model's parameters itself, one at a time.
    Raises: CheckpointError if there is no checkpoint, it is damaged, or has another model;
        UsageError if the model cannot be divided as the mesh says, or a language model does not fit
        into memory. On all ranks alike.
    Cost: a rank reads only its own part, but all levels of a quantized model.
    """
    mesh = mesh or meshes.mesh(threads.alone(), meshes.Sizes())
    source = _open_on_all(path, mesh)
    _require_fits(source, mesh, quantize)
    for_engine = quantize is not None
    if isinstance(source, PretrainedReader):
        source = _download(source, mesh, for_engine)
    is_pretrained = isinstance(source, PretrainedReader)

    described = source.described  # after the download, which may show that the head is not tied
    encoding = source.meta["inputs"] | (source.meta.get("encoding") or {})
    cells.arrays(encoding)  # read now, since a run may remove the checkpoint while it is served
    if described.is_language and (for_engine or is_pretrained):
        described = _with_even_context(described, mesh.tp.size)
        encoding |= {"context": described.inputs.context, "shape": list(described.inputs.shape)}
    _require_tensor_parallel(source.path, described, mesh.tp.size)

    if callable(model):
        full_model = model(encoding)
    else:
        full_model = model or _build_model(source.path, described, mesh)
    full_model = with_masked_targets(full_model, encoding.get("label") or {})
    if described.quantized:
        return _restore_quantized(source, full_model, encoding, mesh)

    # A model that was trained in 16 bits computes in f32, and rounds as it did in training.
    dtype = np.dtype(np.float64 if described.dtype == "f64" else np.float32)
    training_dtype = np.dtype(DTYPES[described.dtype])
    is_half_precision = training_dtype.itemsize == 2
    if is_half_precision:
        full_model = rounding.with_rounding(full_model, training_dtype)
    example_dtype = np.int64 if described.inputs.context else dtype
    example = np.zeros((1, *described.inputs.shape), example_dtype)
    stages, _ = divide(full_model, mesh, example, dtype, timed=not described.is_language)

    params: Sequence[Params]
    if for_engine and is_pretrained:
        params = _lazy_parameters(source, stages.model, full_model)
        digest = ""
    else:
        ranks = WorkGroup(mesh.world)
        read = partial(_read_parameters, source, stages.model, full_model, dtype)
        flat = ranks.on_all(read, READING)
        if is_half_precision:
            # Round the parameters in place: cast them to 16 bits, and back.
            ops.cast_into(flat, ops.cast_into(np.empty(flat.size, training_dtype), flat))
        params = models.per_layer(stages.model, flat)
        digest = ranks.on_root(lambda: source.digest, READING)
    identity = dict(described.identity)
    return Restored(stages.model, params, encoding, identity, digest, source.path, mesh, stages)


def _open_on_all(path: str | CheckpointReader, mesh: Mesh) -> CheckpointReader:
    """Return the same checkpoint on all ranks, with complete metadata. Collective."""
    if isinstance(path, CheckpointReader):
        source = path
    else:
        source = WorkGroup(mesh.world).on_root(lambda: _open(str(path)), READING)
    if "inputs" not in source.meta:
        source.meta = mesh.world.on_root(
            lambda: migration.complete_manifest(source.meta, source.path)
        )
    return source


def _require_fits(source: CheckpointReader, mesh: Mesh, quantize: str | None) -> None:
    """Raise UsageError if a language model does not fit the mesh or the memory. Collective."""
    described = source.described
    if not described.is_language:
        return
    if mesh.tp.size > 1:
        splitting.require_tp(described.transformer, mesh.tp.size)
    if not described.quantized:
        merged = WorkGroup(mesh.world).on_root(lambda: adapters.merged_model(source), READING)
        memory_check.require(source, merged, mesh, quantize)


def _download(source: PretrainedReader, mesh: Mesh, for_engine: bool) -> PretrainedReader:
    """Fetch the weights of a pretrained model, if hpcai can build that model. Collective."""
    # Only to raise for an unsupported model before the download.
    _build_model(source.path, source.described.with_context(mesh.tp.size), mesh)
    source = mesh.world.on_root(source.fetch, slow=True)
    if for_engine and launch().rank == 0:
        ignored = config.ignored_generation_settings(source.folder)
        if ignored:
            log.warn(f"generation_config.json has {', '.join(ignored)}, which hpcai does not apply")
    return source


def _open(path: str) -> CheckpointReader:
    """Open a checkpoint, and check a LoRA run's base model, so that other ranks need not."""
    source = finding.newest(path)
    adapters.merged_identity(source)  # called for its check of the base model
    return source


def _with_even_context(described: StoredModel, tp: int) -> StoredModel:
    """Return a language model whose context `tp` divides, since ranks split a window evenly."""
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
            f"--mesh: predictions take tp only for gpt and llama, and {path} has the model "
            f"{described.label}; take dp=N or pp=N"
        )
    context = described.transformer.context
    if context % tp:
        raise UsageError(
            f"--mesh: expected a tp that divides the model's context of {context}, got tp={tp}; "
            "take dp=N or pp=N"
        )


def _restore_quantized(
    source: CheckpointReader, full_model: Model, encoding: dict[str, Any], mesh: Mesh
) -> Restored:
    """Return this rank's part of a quantized model. Every rank reads all levels.

    Raises: UsageError, CheckpointError.
    """
    described = source.described
    example = np.zeros((1, *encoding["shape"]), np.int64 if encoding["context"] else np.float32)
    stages, _ = divide(full_model, mesh, example, np.dtype(np.float32))
    params = WorkGroup(mesh.world).on_all(
        lambda: quantized.per_layer(
            stages.model, full_model, weights.arrays_of(source), described.group
        ),
        READING,
    )
    identity = dict(described.identity)
    return Restored(
        stages.model, params, encoding, identity, source.digest, source.path, mesh, stages
    )


def _build_model(path: str, described: StoredModel, mesh: Mesh) -> Model:
    """Build all layers of the checkpoint's model, with this rank's tensor-parallel part of each."""
    if not described.is_builtin:
        raise CheckpointError(
            f"{path} has {described.name}, a model that is not hpcai's own; give that model too"
        )
    model = described.build(tensor.split(mesh.tp))
    class_weights = described.inputs.class_weights
    if class_weights is None:
        return model
    return model._replace(loss=losses.softmax_cross_entropy(class_weights))


def _read_parameters(
    source: CheckpointReader, model: Model, full_model: Model, dtype: np.dtype
) -> Array:
    """Return the parameters of `model`, a part of `full_model`, from the checkpoint.

    Raises: CheckpointError.
    """
    parts = tuple(boxes.part(*piece) for piece in models.pieces(model, full_model))
    local = FlatLayout(model.layout.size, parts)
    shapes = adapters.merged_model(source).shapes
    for part in local.parts:
        if shapes.get(part.name) != part.shape:
            raise CheckpointError(
                f"{source.path} has no parameter {part.name} as model {full_model.name} has it"
            )
    flat = np.zeros(local.size, dtype)
    adapters.fill_merged(flat, local, [slice(0, local.size)], source)
    return flat


def _lazy_parameters(source: CheckpointReader, model: Model, full_model: Model) -> list[Params]:
    """Return each layer's parameters as LazyParameter. model: a part of `full_model`."""

    def read(piece: tuple[Any, ...], shape: tuple[int, ...]) -> Array:
        name, full_shape, box, _ = piece
        x = np.zeros(shape, np.float32)
        layout = FlatLayout(x.size, (boxes.part(name, full_shape, box, 0),))
        source.fill(x.reshape(-1), "params", layout, [slice(0, x.size)])
        return x

    pieces = zip(models.parameters(model).items(), models.pieces(model, full_model), strict=True)
    lazy: dict[str, Any] = {
        name: LazyParameter(partial(read, piece, parameter.shape))
        for (name, parameter), piece in pieces
    }
    return [{key: lazy[layer.slot_name(key)] for key in layer.parameters} for layer in model.layers]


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
    """Return the model for forward passes only, with the sparse kernel wherever it is faster."""
    layers = zip(restored.model.layers, restored.params, strict=True)
    return restored._replace(params=[_sparse_layer(layer, params) for layer, params in layers])


def _sparse_layer(layer: Layer, params: Any) -> Any:
    """Return a layer's parameters, with a sparse multiply in place of a mostly zero matrix."""
    if not layer.matrix or not uses_sparse_kernel(params[layer.matrix]):
        return params
    weight = params[layer.matrix]
    return params | {layer.matrix: sparse_multiply(weight.T if layer.transposed else weight)}


def sparse_multiply(weight: Array) -> Multiply:
    """Return a function that multiplies rows by a matrix (k, n) that is mostly zero."""
    packed = pack_pruned(weight)
    k, n = weight.shape

    def multiply(x: Array, bias: Array | None) -> Array:
        # Unchecked, since the checks would read the whole packed matrix in each call.
        rows = np.ascontiguousarray(x).reshape(len(x), k)
        return ops.pruned_matmul_into.unchecked(buffer((len(x), n), x), rows, *packed, bias)

    return multiply
