"""Build the parts of a replica from options: mesh, model and its pipeline stages, optimizer, reducers, schedule."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from fnmatch import fnmatch
from functools import cache
from typing import Any

import numpy as np

from hpcai.comm import votes
from hpcai.comm.communicator import Communicator
from hpcai.compress.codec import Codec
from hpcai.core import choices
from hpcai.core.arena import Layout
from hpcai.core.text import counted
from hpcai.data import sharding
from hpcai.data.dataset import Dataset
from hpcai.errors import UsageError
from hpcai.nn import models, packed, pruning, table
from hpcai.nn.models import Model
from hpcai.nn.split import WHOLE, Split
from hpcai.optim import schedules
from hpcai.optim.movement import with_movement
from hpcai.optim.optimizers import OPTIMIZERS, Optimizer
from hpcai.optim.schedules import Schedule
from hpcai.parallel import matrices
from hpcai.parallel import mesh as meshes
from hpcai.parallel import schedules as plans
from hpcai.parallel import stages as cuts
from hpcai.parallel.mesh import Mesh
from hpcai.parallel.pipeline import Stages
from hpcai.parallel.schedules import Plan
from hpcai.parallel.stages import Cut, TiedParameter, divide
from hpcai.reduce.bucket import BucketReducer
from hpcai.reduce.compression import BucketCompression, bucket_reducers
from hpcai.strategies import named as strategies
from hpcai.strategies.strategy import Setup, Strategy
from hpcai.strategies.wrappers.mixed import mixed
from hpcai.strategies.wrappers.orthogonalised import orthogonalised
from hpcai.strategies.wrappers.pruned import PruningPlan
from hpcai.strategies.wrappers.tied import tied
from hpcai.train.builders import class_weights, device, own_codec, user_objects
from hpcai.train.options import compatibility, own_name, rank_limits
from hpcai.train.options.options import Options

PRUNING_STEPS = 20
"""The approximate number of pruning steps if --prune-every is not given."""


def build_mesh(options: Options, comm: Communicator) -> Mesh:
    """Return the mesh that the options name. Collective.

    Raises: UsageError if other options are incompatible with this mesh.
    """
    axes = meshes.sizes(options.mesh, comm.size)
    compatibility.check_mesh(options, *axes)
    return meshes.mesh(comm, axes)


def check(options: Options, ranks: int) -> None:
    """Raise UsageError for options that cannot work on this many ranks, as far as this shows without the data."""
    axes = meshes.sizes(options.mesh, ranks)
    compatibility.check_mesh(options, *axes)
    compatibility.check_start(options, axes.dp)
    rank_limits.check(options, axes.dp)
    if options.model in table.LANGUAGE:
        table.ModelSpec.from_options(options).transformer().check(axes.tp)
    if axes.pp > 1:
        if options.model in table.LANGUAGE:
            cuts.balanced_cut([1.0] * (2 * options.layers + 2), axes.pp * (options.pipeline_chunks or 1))
        plans.plan(options.pipeline_schedule, axes.pp, options.micro_batches, options.pipeline_chunks or 1)


def build_plan(options: Options, mesh: Mesh) -> Plan:
    """Return the pipeline's schedule. A single stage computes micro-batches one after another."""
    if mesh.pp.size == 1:
        return plans.one_f_one_b(1, options.micro_batches)
    return plans.plan(options.pipeline_schedule, mesh.pp.size, options.micro_batches, options.pipeline_chunks or 1)


def build_stages(
    options: Options, dataset: Dataset, whole: Model, mesh: Mesh, dtype: np.dtype, cut: Cut = None, xp: Any = np
) -> tuple[Model, Stages, Cut]:
    """Return this rank's layers, their pipeline stages, and the cut between stages. Collective.

    xp: the library of the arrays. Without a pipeline a rank has all layers. Stages follow `cut`, else the seconds that each group
    of layers takes on rank 0.
    """
    ranks, chunks = mesh.pp.size, options.pipeline_chunks or 1
    if ranks > 1:
        cuts.balanced_cut([1.0] * len(cuts.groups(whole)), ranks * chunks)
        plans.plan(options.pipeline_schedule, ranks, options.micro_batches, chunks)
    batch = min(options.batch, dataset.train_samples)
    samples = max(1, batch // (mesh.dp.size * options.micro_batches)) if ranks > 1 else 0  # only cuts are measured
    x = xp.zeros((samples, *dataset.shape), np.int64 if dataset.context else dtype)
    stages, cut = divide(whole, mesh, x, dtype, chunks, cut)
    recompute = tuple(cuts.groups(stages.model)) if options.recompute else None
    return stages.model, stages._replace(recompute=recompute), cut


def overlaps(options: Options, mesh: Mesh) -> bool:
    """Return whether gradients may be reduced while backward computes the next ones; by default, between nodes. Collective.

    On one node ranks exchange data through shared memory, and a thread would only take the core from backward. If other axes or
    shards communicate during backward, a thread would interfere. Raises: UsageError if MPI does not allow the thread.
    """
    comm = mesh.world
    in_buckets = strategies.has_servers(options) or options.strategy == "sync"
    if options.overlap == "never" or comm.size == 1 or not mesh.only_dp or options.zero > 1 or not in_buckets:
        return False
    if not votes.all_true(comm, comm.transport.serves_threads()):
        if options.overlap == "always":
            raise UsageError(
                f"--overlap always needs MPI_THREAD_SERIALIZED, which {comm.transport.describe()} does not offer here"
            )
        return False
    return options.overlap == "always" or len(comm.layout.nodes) > 1


def build_model(options: Options, dataset: Dataset, split: Split = WHOLE) -> Model:
    """Return the model that the options name, for the shape, classes and class weights of this data.

    split: the tensor-parallel part of a language model that this rank holds. Raises: UsageError.
    """
    model = class_weights.with_weighted_loss(_build_model(options, dataset, split), options, dataset)
    return packed.packed(model, split) if dataset.is_packed else model


def _build_model(options: Options, dataset: Dataset, split: Split) -> Model:
    assert options.model is not None
    if own_name.is_own(options.model):
        if options.private:  # the user's function must not learn from the training samples
            dataset = dataset._replace(x_train=dataset.x_test, y_train=dataset.y_test)
        model = models.with_seed(user_objects.model(options.model, dataset), options.seed)
        return user_objects.require_supported(model, options.recompute, options.dtype, options.device)
    return table.build(options, table.input_shape(dataset.inputs), dataset.classes, split, dataset.outputs)


def build_optimizer(options: Options, model: Model) -> Optimizer:
    """Return the optimizer that the options name."""
    if own_name.is_own(options.optimizer):
        optimizer = user_objects.optimizer(options.optimizer, model, device.library_of(options))
    else:
        row = OPTIMIZERS[options.optimizer]
        settings = {name: value for name, value in choices.values(row, options).items() if name != "lr"}
        optimizer = row.make(model.layout, **settings)
    prunes = options.prune not in (None, "keep")
    return with_movement(optimizer) if prunes and options.prune_importance == "movement" else optimizer


def require_matrices(model: Model) -> None:
    """Raise UsageError if a whole model has nothing for --optimizer muon to orthogonalise."""
    if not matrices.hidden(model, model):
        raise UsageError(
            f"--optimizer muon is for matrices between the first and the last layer, and model {model.name} has none; take adamw"
        )


def with_muon(options: Options, model: Model, whole: Model, inner: Strategy) -> Strategy:
    """Return `inner` wrapped with Muon's updates of the hidden matrices of `model`, which is this rank's part of `whole`."""
    settings = choices.values(OPTIMIZERS["muon"], options)
    return orthogonalised(inner, matrices.hidden(model, whole), settings["momentum"], settings["weight_decay"])


def build_reducers(
    options: Options, model: Model, buckets: list[slice], ranks: int, tensor_parallel: bool = False
) -> list[BucketReducer]:
    """Return a reducer for each bucket; an empty list if gradients are summed uncompressed.

    Arrays that every tensor-parallel rank holds whole are sent uncompressed. A codec would mix such an array with neighbouring
    arrays that differ between those ranks, and the copies would drift apart.
    """
    if options.compress in ("none", "reproducible"):
        return []
    copies = {name for name, parameter in models.parameters(model).items() if tensor_parallel and parameter.whole is None}
    own_codec_of = cache(own_codec.build)  # one object for each name, so that neighbors with it form one part

    def codec_of(name: str) -> str | Codec:
        choice = "none" if name in copies else _choice(options, name)
        return own_codec_of(choice) if own_name.is_own_codec(choice) else choice

    compression = BucketCompression(
        codec_of,
        min_elements=options.compress_smallest,
        warmup_steps=options.compress_warmup_steps,
        error_feedback=not options.no_error_feedback,
        seed=options.seed,
    )
    return bucket_reducers(compression, model.layout, buckets, ranks)


def build_strategy(options: Options, setup: Setup, inner: Strategy, parameter: TiedParameter | None) -> Strategy:
    """Return the strategy that the options name for replicas that differ. inner: the strategy within each replica."""
    if setup.storage != setup.dtype:
        inner = mixed(inner)
    if parameter is not None:
        inner = tied(inner, parameter, shards=False)

    def reducers(layout: Layout, cuts: Sequence[slice]) -> list[BucketReducer]:
        model = setup.model._replace(layout=layout)
        return build_reducers(options, model, list(cuts), setup.mesh.dp.size, setup.mesh.tp.size > 1)

    compression = strategies.MessageCompression(
        options.compress, options.seed, options.compress_smallest, not options.no_error_feedback
    )
    warmup, mirrored, elastic = options.strategy_warmup_steps, bool(options.redundancy), options.elastic != "never"
    inputs = strategies.StrategyInputs(inner, setup.model.layout, reducers, compression, warmup, mirrored, elastic)
    return strategies.build(options, inputs)


def _choice(options: Options, name: str) -> str:
    """Return the name of the codec for the array of that name."""
    return next((choice for pattern, choice in options.compress_layers if fnmatch(name, pattern)), options.compress)


def total_steps(options: Options, dataset: Dataset) -> int:
    """Return the number of steps of a whole run."""
    per_epoch = sharding.steps_per_epoch(dataset.train_samples, options.batch)
    return min(options.steps or sys.maxsize, (options.epochs or sys.maxsize) * per_epoch)


def build_pruning(options: Options, total: int) -> PruningPlan:
    """Return the pruning plan of --prune for a run of `total` steps. Raises: UsageError if the run is too short for the plan."""
    prune, begin = options.prune, options.prune_begin
    if prune is None or prune == "keep":
        return PruningPlan(0.0, arrays=options.prune_arrays, held=True)
    fraction, group = pruning.fraction_and_group(prune)
    end = begin + max(0, total - begin) // 2 if options.prune_end is None else options.prune_end
    if end >= total:
        raise UsageError(
            f"--prune {prune} is reached after {counted(end, 'step')}, but the run ends after {counted(total, 'step')}; give "
            f"{'--prune-begin' if options.prune_end is None else '--prune-end'} an earlier step, or train longer"
        )
    every = options.prune_every or max(1, (end - begin) // PRUNING_STEPS)
    held = options.weights is not None
    return PruningPlan(fraction, begin, end, every, options.prune_ranking, options.prune_arrays, held, group)


def build_schedule(options: Options, steps: int) -> Schedule:
    """Return the schedule of the learning rate over `total_steps` steps."""
    assert options.lr is not None
    if options.lr_schedule == "cosine":
        return schedules.cosine(options.lr, steps=steps, warmup=options.lr_warmup_steps)
    if options.lr_schedule == "step":
        return schedules.step(options.lr, every=options.lr_decay_steps, warmup=options.lr_warmup_steps)
    return schedules.constant(options.lr, warmup=options.lr_warmup_steps)
