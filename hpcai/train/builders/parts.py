"""Build the parts of a replica: model, pipeline stages, optimizer, reducers and schedule."""

from __future__ import annotations

from collections.abc import Sequence
from fnmatch import fnmatch
from functools import cache
from math import prod
from typing import TYPE_CHECKING, Any

import numpy as np

from hpcai.checkpoint.described import ModelInputs
from hpcai.comm import votes
from hpcai.common import choices
from hpcai.common.arena import Layout, Slot
from hpcai.compress.codec import Codec
from hpcai.data.dataset import Dataset
from hpcai.errors import UsageError
from hpcai.nn import models
from hpcai.nn.models import Model
from hpcai.nn.split import UNSPLIT, Split
from hpcai.nn.table import LANGUAGE, ModelSpec
from hpcai.optim import groups, schedules
from hpcai.optim.optimizers import OPTIMIZERS, Optimizer
from hpcai.optim.schedules import Schedule
from hpcai.parallel import schedules as plans
from hpcai.parallel import stages as cuts
from hpcai.parallel.mesh import Mesh
from hpcai.parallel.pipeline import Stages
from hpcai.parallel.schedules import Plan
from hpcai.parallel.stages import Cut, divide
from hpcai.strategies import named as strategies
from hpcai.strategies.strategy import Setup, Strategy
from hpcai.train.builders import class_weights, decay, own_codec, user_objects
from hpcai.train.options import own_name
from hpcai.train.settings import TrainingSettings

if TYPE_CHECKING:
    from hpcai.reduce import BucketReducer


def build_plan(settings: TrainingSettings, mesh: Mesh) -> Plan:
    """Return the pipeline's schedule. A single stage computes micro-batches one after another."""
    if mesh.pp.size == 1:
        return plans.one_f_one_b(1, settings.micro_batches)
    return plans.plan(
        settings.pipeline_schedule, mesh.pp.size, settings.micro_batches, settings.pipeline_chunks
    )


def build_stages(
    settings: TrainingSettings,
    dataset: Dataset,
    full_model: Model,
    mesh: Mesh,
    cut: Cut = None,
    xp: Any = np,
) -> tuple[Model, Stages, Cut]:
    """Return this rank's layers, their pipeline stages, and the cut between stages. Collective.

    Without a pipeline a rank has all layers.

    Args:
        cut: where stages are cut; None to balance a language model's FLOPs, or the times that
            another model's layers take on rank 0.
        xp: the library of the arrays.
    """
    ranks = mesh.pp.size
    chunks = settings.pipeline_chunks
    if ranks > 1:
        # This call only raises, before any layer is timed, if the stages are impossible.
        cuts.balanced_cut([1.0] * len(cuts.groups(full_model)), ranks * chunks)
    batch = settings.full_batch
    dtype = settings.compute_dtype
    is_trained = settings.adapters.adapts if settings.lora_rank else bool
    # A micro-batch of zeros on which layers are timed; without a pipeline nothing is timed.
    samples = max(1, batch // (mesh.dp.size * settings.micro_batches)) if ranks > 1 else 0
    x = xp.zeros((samples, *dataset.shape), np.int64 if dataset.context else dtype)
    is_timed = settings.model not in LANGUAGE
    if ranks > 1 and not is_timed:
        cut = language_cut(settings, dataset, cut)
    stages, cut = divide(full_model, mesh, x, dtype, chunks, cut, is_timed, is_trained)
    recompute = tuple(cuts.groups(stages.model)) if settings.recompute else None
    return stages.model, stages._replace(recompute=recompute), cut


def language_cut(settings: TrainingSettings, dataset: Dataset, stored: Cut = None) -> Cut:
    """Return the pipeline stages of a gpt or a llama: the stored ones, if they are this model's."""
    model = build_model(settings, dataset)
    if stored and stored[-1][1] == len(cuts.groups(model)):
        return stored
    shape = ModelSpec.from_options(settings).transformer(dataset.classes)
    is_trained = settings.adapters.adapts if settings.lora_rank else bool
    return cuts.cut_by_flops(model, shape, settings.axes.pp * settings.pipeline_chunks, is_trained)


def overlaps(settings: TrainingSettings, mesh: Mesh) -> bool:
    """Return whether a step's transfers may overlap its computation. Collective.

    By default they do between nodes. On one node ranks exchange data through shared memory, and a
    thread would only take the core from backward. If other axes communicate during backward, a
    thread would interfere.

    Raises: UsageError if MPI does not allow the thread.
    """
    comm = mesh.world
    overlap = settings.overlap
    in_buckets = settings.is_sync or strategies.has_servers(settings.strategy)
    if overlap == "never" or comm.size == 1 or not mesh.only_dp or not in_buckets:
        return False
    if not votes.all_true(comm, comm.transport.serves_threads()):
        if overlap == "always":
            raise UsageError(
                f"--overlap always needs MPI_THREAD_SERIALIZED, which {comm.transport.describe()} "
                "does not offer here"
            )
        return False
    return overlap == "always" or len(comm.layout.nodes) > 1


def build_model(settings: TrainingSettings, dataset: Dataset, split: Split = UNSPLIT) -> Model:
    """Return the model for the shape, classes and class weights of this data.

    Args:
        split: the tensor-parallel part that this rank holds.
    Raises: UsageError.
    """
    model = _build_model(settings, dataset, split)
    if "mask" in (label := (dataset.encoding or {}).get("label") or {}):
        from hpcai.nn import fields

        model = fields.with_masked_targets(model, label)
    if split.parts > 1 and settings.model not in LANGUAGE:
        from hpcai.nn.split_linears import with_split_linears

        model = with_split_linears(model, split)
        split = UNSPLIT  # all other layers have whole rows
    if settings.class_weights or dataset.sample_weights is not None:
        model = class_weights.with_weighted_loss(model, dataset)
    if dataset.is_packed:
        from hpcai.nn import packed

        return packed.packed(model, split)
    return model


def _build_model(settings: TrainingSettings, dataset: Dataset, split: Split) -> Model:
    """Return the built-in model or the user's own, before class weights and packing."""
    if not settings.own_model:
        inputs = ModelInputs.parse(dataset.inputs)
        targets = inputs.target_shape or dataset.outputs
        return ModelSpec.from_options(settings).build(
            inputs.model_shape, dataset.classes, split, targets, inputs.grid
        )
    if settings.private:  # the user's function must not learn from the training samples
        dataset = dataset._replace(x_train=dataset.x_test, y_train=dataset.y_test)
    model = models.with_seed(user_objects.model(settings.model, dataset), settings.seed)
    # A user may have changed a gpt's head or loss, which then need not work row by row.
    return model._replace(loss=model.loss._replace(head=""))


def full_shapes(model: Model) -> dict[str, tuple[int, ...]]:
    """Return the shape of each parameter before tensor parallelism splits it."""
    return {
        name: tuple(parameter.full_shape or parameter.shape)
        for name, parameter in models.parameters(model).items()
    }


def describe_trained(settings: TrainingSettings, model: Model) -> Model:
    """Return a description of the model with only those parameters that the run trains."""
    if not settings.lora_rank:
        return model
    from hpcai.nn import lora

    return lora.adapted(model, settings.adapters)


def count_parameters(model: Model) -> int:
    """Return the elements of all parameters before tensor parallelism splits them."""
    return sum(map(prod, full_shapes(model).values()))


def build_optimizer(
    settings: TrainingSettings, model: Model, xp: Any = np, spared: Sequence[Slot] = ()
) -> Optimizer:
    """Return the optimizer.

    xp: the library of the run's arrays.
    spared: the arrays without weight decay.
    """
    if spared and settings.optimizer != "lamb":
        decayed = build_optimizer(settings, model, xp)
        undecayed = build_optimizer(settings.replace(weight_decay=0.0), model, xp)
        return groups.sparing(decayed, undecayed, spared)
    if settings.own_optimizer:
        optimizer = user_objects.optimizer(settings.optimizer, model, xp)
    else:
        values = _optimizer_values(settings)
        if spared:  # LAMB updates array by array anyway
            values["no_decay"] = {slot.name for slot in spared}
        optimizer = OPTIMIZERS[settings.optimizer].make(model.layout, **values)
    if settings.prune not in (None, "keep") and settings.prune_importance == "movement":
        from hpcai.optim.movement import with_movement

        return with_movement(optimizer)
    return optimizer


def _optimizer_values(settings: TrainingSettings) -> dict[str, Any]:
    values = choices.values(OPTIMIZERS[settings.optimizer], settings)
    values.pop("lr", None)  # the schedule gives it
    return values


def require_matrices(model: Model) -> None:
    """Raise UsageError if a full model has nothing for --optimizer muon to orthogonalize."""
    from hpcai.parallel import matrices

    if not matrices.hidden(model, model):
        raise UsageError(
            "--optimizer muon is for matrices between the first and the last layer, and model "
            f"{model.name} has none; take adamw"
        )


def with_muon(
    settings: TrainingSettings, model: Model, full_model: Model, inner: Strategy
) -> Strategy:
    """Return `inner` with Muon for the hidden matrices of `model`, a part of `full_model`."""
    from hpcai.parallel import matrices
    from hpcai.strategies.wrappers import orthogonalized

    values = _optimizer_values(settings)
    return orthogonalized.with_orthogonalized_updates(
        inner,
        matrices.hidden(model, full_model),
        values["momentum"],
        values["weight_decay"],
        {slot.start for slot in decay.spared_slots(settings, model, full_model)},
    )


def build_reducers(
    settings: TrainingSettings, model: Model, buckets: list[slice]
) -> list[BucketReducer]:
    """Return a reducer for each bucket; an empty list if gradients are summed uncompressed.

    Arrays that are replicated on all tensor-parallel ranks are sent uncompressed. A codec would mix
    such an array with neighboring arrays that differ between those ranks, and the copies would
    drift apart.
    """
    if settings.compress in ("none", "reproducible"):
        return []
    from hpcai.reduce import FOR_SHARDS, BucketCompression, bucket_reducers

    replicated = {
        name
        for name, parameter in models.parameters(model).items()
        if settings.axes.tp > 1 and parameter.full_shape is None
    }
    # One object for each name, so that neighboring arrays with the same codec form one part.
    own_codec_of = cache(own_codec.build)

    def codec_of(name: str) -> str | Codec:
        choice = "none" if name in replicated else _codec_name(settings, name)
        if settings.zero > 1:
            return FOR_SHARDS[choice]
        return own_codec_of(choice) if own_name.is_own_codec(choice) else choice

    by_bucket = BucketCompression(
        codec_of,
        min_elements=settings.compress_smallest,
        warmup_steps=settings.compress_warmup_steps,
        error_feedback=not settings.no_error_feedback and settings.zero < 2,
        seed=settings.seed,
        is_sharded=settings.zero > 0,
    )
    return bucket_reducers(by_bucket, model.layout, buckets, settings.axes.dp)


def build_strategy(settings: TrainingSettings, setup: Setup, inner: Strategy) -> Strategy:
    """Return the strategy for replicas that differ. `inner` is the one within each replica."""

    def reducers(layout: Layout, slices: Sequence[slice]) -> list[BucketReducer]:
        model = setup.model._replace(layout=layout)
        return build_reducers(settings.replace(zero=0), model, list(slices))

    messages = strategies.MessageCompression(
        settings.compress, settings.seed, settings.compress_smallest, not settings.no_error_feedback
    )
    inputs = strategies.StrategyInputs(
        inner,
        setup.model.layout,
        reducers,
        messages,
        warmup=settings.strategy_values.get("strategy_warmup_steps", 0),
        mirrored=bool(settings.redundancy),
        elastic=settings.is_elastic,
    )
    return strategies.build(settings.strategy, settings.strategy_values, inputs)


def _codec_name(settings: TrainingSettings, name: str) -> str:
    """Return the name of the codec for the array of that name."""
    for pattern, codec in settings.compress_layers:
        if fnmatch(name, pattern):
            return codec
    return settings.compress


def build_schedule(settings: TrainingSettings) -> Schedule:
    """Return the schedule of the learning rate."""
    lr = settings.lr
    steps = settings.total_steps
    warmup = settings.lr_warmup_steps
    if settings.lr_schedule == "cosine":
        return schedules.cosine(lr, steps, warmup, settings.lr_final)
    if settings.lr_schedule == "wsd":
        return schedules.wsd(lr, steps, settings.lr_decay_steps, warmup, settings.lr_final)
    if settings.lr_schedule == "step":
        return schedules.step(lr, every=settings.lr_decay_steps, warmup=warmup)
    return schedules.constant(lr, warmup)
