"""Build the parts of a replica: model, pipeline stages, optimizer, reducers and schedule."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from fnmatch import fnmatch
from functools import cache
from math import prod
from typing import Any

import numpy as np

from hpcai.checkpoint.described import ModelInputs
from hpcai.comm import votes
from hpcai.compress.codec import Codec
from hpcai.core.arena import Layout
from hpcai.data.dataset import Dataset
from hpcai.errors import UsageError
from hpcai.nn import fields, models, packed
from hpcai.nn.models import Model
from hpcai.nn.split import UNSPLIT, Split
from hpcai.nn.split_linears import with_split_linears
from hpcai.optim import schedules
from hpcai.optim.movement import with_movement
from hpcai.optim.optimizers import OPTIMIZERS, Optimizer
from hpcai.optim.schedules import Schedule
from hpcai.parallel import matrices
from hpcai.parallel import schedules as plans
from hpcai.parallel import stages as cuts
from hpcai.parallel.mesh import Mesh
from hpcai.parallel.pipeline import Stages
from hpcai.parallel.schedules import Plan
from hpcai.parallel.stages import Cut, divide
from hpcai.reduce import FOR_SHARDS, BucketCompression, BucketReducer, bucket_reducers
from hpcai.strategies import named as strategies
from hpcai.strategies.strategy import Setup, Strategy
from hpcai.strategies.wrappers.orthogonalized import with_orthogonalized_updates
from hpcai.train.builders import class_weights, own_codec, user_objects
from hpcai.train.groups import (
    CompressionSettings,
    Failures,
    LearningRate,
    ModelSettings,
    OptimizerSettings,
    Parallelism,
    StrategySettings,
)
from hpcai.train.options import own_name


def build_plan(parallelism: Parallelism, mesh: Mesh) -> Plan:
    """Return the pipeline's schedule. A single stage computes micro-batches one after another."""
    if mesh.pp.size == 1:
        return plans.one_f_one_b(1, parallelism.micro_batches)
    return plans.plan(
        parallelism.pipeline_schedule, mesh.pp.size, parallelism.micro_batches, parallelism.chunks
    )


def build_stages(
    parallelism: Parallelism,
    batch: int,
    dataset: Dataset,
    full_model: Model,
    mesh: Mesh,
    dtype: np.dtype,
    cut: Cut = None,
    xp: Any = np,
    is_trained: Callable[[Any], bool] = bool,
) -> tuple[Model, Stages, Cut]:
    """Return this rank's layers, their pipeline stages, and the cut between stages. Collective.

    Without a pipeline a rank has all layers.

    Args:
        cut: where stages are cut; None to balance the times that layers take on rank 0.
        xp: the library of the arrays.
        is_trained: see `divide`.
    """
    ranks = mesh.pp.size
    chunks = parallelism.chunks
    if ranks > 1:
        # This call only raises, before any layer is timed, if the stages are impossible.
        cuts.balanced_cut([1.0] * len(cuts.groups(full_model)), ranks * chunks)
    batch = min(batch, dataset.train_samples)
    # A micro-batch of zeros on which layers are timed; without a pipeline nothing is timed.
    samples = max(1, batch // (mesh.dp.size * parallelism.micro_batches)) if ranks > 1 else 0
    x = xp.zeros((samples, *dataset.shape), np.int64 if dataset.context else dtype)
    stages, cut = divide(full_model, mesh, x, dtype, chunks, cut, is_trained=is_trained)
    recompute = tuple(cuts.groups(stages.model)) if parallelism.recompute else None
    return stages.model, stages._replace(recompute=recompute), cut


def overlaps(overlap: str, strategy: StrategySettings, zero: int, mesh: Mesh) -> bool:
    """Return whether the reduction of gradients may overlap backward. Collective.

    By default it does between nodes. On one node ranks exchange data through shared memory, and a
    thread would only take the core from backward. If other axes or shards communicate during
    backward, a thread would interfere.

    Args:
        overlap: the value of --overlap.
        zero: the ZeRO stage.
    Raises: UsageError if MPI does not allow the thread.
    """
    comm = mesh.world
    in_buckets = strategy.has_servers or strategy.is_sync
    if overlap == "never" or comm.size == 1 or not mesh.only_dp or zero > 1 or not in_buckets:
        return False
    if not votes.all_true(comm, comm.transport.serves_threads()):
        if overlap == "always":
            raise UsageError(
                f"--overlap always needs MPI_THREAD_SERIALIZED, which {comm.transport.describe()} "
                "does not offer here"
            )
        return False
    return overlap == "always" or len(comm.layout.nodes) > 1


def build_model(settings: ModelSettings, dataset: Dataset, split: Split = UNSPLIT) -> Model:
    """Return the model for the shape, classes and class weights of this data.

    Args:
        split: the tensor-parallel part that this rank holds.
    Raises: UsageError.
    """
    model = _build_model(settings, dataset, split)
    model = fields.with_masked_targets(model, (dataset.encoding or {}).get("label") or {})
    if settings.builtin is None or not settings.builtin.is_language:
        model = with_split_linears(model, split)
        split = UNSPLIT  # all other layers have whole rows
    model = class_weights.with_weighted_loss(model, settings.has_class_weights, dataset)
    return packed.packed(model, split) if dataset.is_packed else model


def _build_model(settings: ModelSettings, dataset: Dataset, split: Split) -> Model:
    """Return the built-in model or the user's own, before class weights and packing."""
    if settings.builtin is not None:
        inputs = ModelInputs.parse(dataset.inputs)
        targets = inputs.target_shape or dataset.outputs
        return settings.builtin.build(inputs.model_shape, dataset.classes, split, targets)
    if settings.is_private:  # the user's function must not learn from the training samples
        dataset = dataset._replace(x_train=dataset.x_test, y_train=dataset.y_test)
    assert settings.own is not None
    return models.with_seed(user_objects.model(settings.own, dataset), settings.seed)


def full_shapes(model: Model) -> dict[str, tuple[int, ...]]:
    """Return the shape of each parameter before tensor parallelism splits it."""
    return {
        name: tuple(parameter.full_shape or parameter.shape)
        for name, parameter in models.parameters(model).items()
    }


def count_parameters(model: Model) -> int:
    """Return the elements of all parameters before tensor parallelism splits them."""
    return sum(map(prod, full_shapes(model).values()))


def build_optimizer(settings: OptimizerSettings, model: Model, xp: Any = np) -> Optimizer:
    """Return the optimizer. `xp` is the library of the run's arrays."""
    if settings.own is not None:
        optimizer = user_objects.optimizer(settings.own, model, xp)
    else:
        optimizer = OPTIMIZERS[settings.name].make(model.layout, **settings.values)
    return with_movement(optimizer) if settings.tracks_movement else optimizer


def require_matrices(model: Model) -> None:
    """Raise UsageError if a full model has nothing for --optimizer muon to orthogonalize."""
    if not matrices.hidden(model, model):
        raise UsageError(
            "--optimizer muon is for matrices between the first and the last layer, and model "
            f"{model.name} has none; take adamw"
        )


def with_muon(
    settings: OptimizerSettings, model: Model, full_model: Model, inner: Strategy
) -> Strategy:
    """Return `inner` with Muon for the hidden matrices of `model`, a part of `full_model`."""
    return with_orthogonalized_updates(
        inner,
        matrices.hidden(model, full_model),
        settings.values["momentum"],
        settings.values["weight_decay"],
    )


def build_reducers(
    compression: CompressionSettings,
    model: Model,
    buckets: list[slice],
    ranks: int,
    tensor_parallel: bool = False,
    zero: int = 0,
) -> list[BucketReducer]:
    """Return a reducer for each bucket; an empty list if gradients are summed uncompressed.

    Arrays that are replicated on all tensor-parallel ranks are sent uncompressed. A codec would mix
    such an array with neighboring arrays that differ between those ranks, and the copies would
    drift apart.
    """
    if compression.codec in ("none", "reproducible"):
        return []
    replicated = {
        name
        for name, parameter in models.parameters(model).items()
        if tensor_parallel and parameter.full_shape is None
    }
    # One object for each name, so that neighboring arrays with the same codec form one part.
    own_codec_of = cache(own_codec.build)

    def codec_of(name: str) -> str | Codec:
        choice = "none" if name in replicated else _codec_name(compression, name)
        if zero > 1:
            return FOR_SHARDS[choice]
        return own_codec_of(choice) if own_name.is_own_codec(choice) else choice

    by_bucket = BucketCompression(
        codec_of,
        min_elements=compression.smallest,
        warmup_steps=compression.warmup_steps,
        error_feedback=compression.error_feedback and zero < 2,
        seed=compression.seed,
        is_sharded=zero > 0,
    )
    return bucket_reducers(by_bucket, model.layout, buckets, ranks)


def build_strategy(
    settings: StrategySettings,
    compression: CompressionSettings,
    failures: Failures,
    setup: Setup,
    inner: Strategy,
) -> Strategy:
    """Return the strategy for replicas that differ. `inner` is the one within each replica."""

    def reducers(layout: Layout, slices: Sequence[slice]) -> list[BucketReducer]:
        model = setup.model._replace(layout=layout)
        return build_reducers(
            compression, model, list(slices), setup.mesh.dp.size, setup.mesh.tp.size > 1
        )

    messages = strategies.MessageCompression(
        compression.codec, compression.seed, compression.smallest, compression.error_feedback
    )
    inputs = strategies.StrategyInputs(
        inner,
        setup.model.layout,
        reducers,
        messages,
        warmup=settings.values.get("strategy_warmup_steps", 0),
        mirrored=failures.mirrors_shards,
        elastic=failures.is_elastic,
    )
    return strategies.build(settings.name, settings.values, inputs)


def _codec_name(compression: CompressionSettings, name: str) -> str:
    """Return the name of the codec for the array of that name."""
    for pattern, codec in compression.exceptions:
        if fnmatch(name, pattern):
            return codec
    return compression.codec


def build_schedule(lr: LearningRate, steps: int) -> Schedule:
    """Return the schedule of the learning rate in a run of `steps` steps."""
    if lr.schedule == "cosine":
        return schedules.cosine(lr.peak, steps=steps, warmup=lr.warmup_steps)
    if lr.schedule == "step":
        return schedules.step(lr.peak, every=lr.decay_steps, warmup=lr.warmup_steps)
    return schedules.constant(lr.peak, warmup=lr.warmup_steps)
