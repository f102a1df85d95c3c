"""A replica: one rank's part of the model and of all state that a step changes."""

from __future__ import annotations

import gc
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from hpcai import reduce
from hpcai.comm import Background, Communicator, Deferred, votes
from hpcai.common import arena
from hpcai.common.integers import ceil_div
from hpcai.common.xp import Array
from hpcai.data.dataset import Dataset
from hpcai.nn import models, untrained
from hpcai.nn.external_model import is_external
from hpcai.nn.layers import Params
from hpcai.nn.models import Model
from hpcai.ops import blas, threads
from hpcai.parallel import mesh as meshes
from hpcai.parallel import stages as parallel_stages
from hpcai.parallel import tensor, zero
from hpcai.parallel.mesh import Mesh
from hpcai.parallel.pipeline import Pipeline, ShouldDrop
from hpcai.parallel.predictor import Predictor
from hpcai.parallel.schedules import Plan
from hpcai.parallel.stages import Cut, TiedParameter
from hpcai.parallel.waits import CommTimer
from hpcai.parallel.zero import FullGradients, ShardedGradients
from hpcai.run.queue.signals import no_votes
from hpcai.strategies.sharded import sharded
from hpcai.strategies.strategy import Buffers, PersistentArray, Role, Setup, State, Strategy, Totals
from hpcai.strategies.wrappers import mixed, redundant, tied
from hpcai.train import buckets as bucket_sizes
from hpcai.train import step_sums
from hpcai.train.buckets import BUCKET_BYTES
from hpcai.train.builders import decay, device, parts, user_objects
from hpcai.train.settings import TrainingSettings
from hpcai.train.state import random_init
from hpcai.train.state.generators import GlobalGenerators
from hpcai.train.state.snapshot import Snapshot, Undo
from hpcai.train.state.untrained import UntrainedState

if TYPE_CHECKING:
    from hpcai.train.builders.base_model import BaseModel
    from hpcai.train.optional.balance import Balance

UNITS = 16
"""With ZeRO 2 and 3, gradients and parameters are sent in about this many units, or more."""

SMALLEST_UNIT_BYTES = 1 << 18
"""Smaller units would cost more in latency than they save in memory."""

Decided = tuple[int, Totals] | None
"""The last decided step and its sums; None before the first (see elastic/recover.py)."""


@dataclass
class Replica:
    """This rank's layers, its place in the mesh, and the strategy that synchronizes replicas.

    settings: for the present ranks.
    full_model: the full model, before it is cut into pipeline stages.
    model: this rank's layers.
    plan: this rank's pipeline schedule.
    starts: where each layer's gradients start in the flat layout.
    executor: the executor of the buckets' reductions; a background thread if they overlap backward.
    snapshot: copies the state for a checkpoint.
    untrained: the arrays that the model computes with besides its parameters.
    waits: times the communication of steps that are not queued (see optional/queued.py).
    inputs: the shape of the samples and what else predictions need.
    idle_ranks: the data-parallel ranks that get no samples.
    decided: the last decided step.
    updated: whether the parameters here include that step.
    update_s: the seconds of the last update.
    balance: the ranks' shares of a batch; None if they are equal.
    teacher_record: the checkpoint from which the model is distilled, if any.
    base: the frozen model of a LoRA run; `full_model` and `model` then have only the adapters'
        parameters.
    is_drawn: whether the replica was built with the parameters of the seed, or else with zeros.
    undo: the state that a step changes before it is decided (see elastic/recover.py).
    local_loss: the sum of this rank's losses in the last step.
    bucket_bytes: the size by which `buckets` were cut.
    prefix: the array in which the loss and the votes are summed; None if they are summed as f64.
    generators: those from which a user's model may draw.
    should_drop: is asked between the micro-batches of a long step (see optional/long_steps.py).
    """

    settings: TrainingSettings
    dataset: Dataset
    mesh: Mesh
    full_model: Model
    model: Model
    pipeline: Pipeline
    evaluation: Pipeline
    plan: Plan
    strategy: Strategy
    state: State
    starts: list[int]
    buckets: list[slice]
    executor: Background | Deferred
    optimizer_name: str
    snapshot: Snapshot
    cut: Cut
    untrained: UntrainedState
    waits: CommTimer
    inputs: dict[str, Any] = field(default_factory=dict)
    votes: Array = field(default_factory=no_votes)
    decided: Decided = None
    updated: bool = False
    update_s: float = 0.0
    balance: Balance | None = None
    teacher_record: dict[str, str] | None = None
    base: BaseModel | None = None
    is_drawn: bool = True
    undo: Undo = field(default_factory=Undo)
    local_loss: float = 0.0
    idle_ranks: set[int] = field(default_factory=set)
    bucket_bytes: int = BUCKET_BYTES
    prefix: step_sums.Prefix | None = None
    generators: GlobalGenerators = field(default_factory=GlobalGenerators)
    should_drop: ShouldDrop | None = None

    @property
    def buffers(self) -> Buffers:
        """Parameters, gradients and optimizer state, in full or in shards."""
        buffers: Buffers = self.state.buffers
        return buffers

    @property
    def params(self) -> Array:
        """The parameters that the optimizer updates: flat, all of them or a shard."""
        return self.buffers.params

    @property
    def weights(self) -> Sequence[Params]:
        """For each layer, its parameters by name."""
        return self.buffers.weights

    @property
    def gradients(self) -> FullGradients | ShardedGradients:
        """The arrays into which layers write gradients."""
        return self.buffers.gradients

    @property
    def role(self) -> Role:
        """This rank's group and its part of the batch in the current step."""
        return self.strategy.role(self.state)

    @property
    def predictor(self) -> Predictor:
        """The model in evaluation."""
        return Predictor(self.evaluation, self.weights, self.mesh.tp)

    @contextmanager
    def agreed(self) -> Iterator[None]:
        """Within this context all replicas have the same parameters and buffers. Collective."""
        with self.strategy.agreed(self.state):
            self.untrained.agree()
            with self.untrained.watching():
                yield
            self.untrained.agree()  # an evaluation may write buffers too

    def together(self) -> AbstractContextManager[None]:
        """Return a context for collective work between steps (see Strategy.together)."""
        return self.strategy.together(self.state)

    @property
    def shares(self) -> tuple[int, ...]:
        """Each data-parallel rank's share of a batch (see data/sharding.py); empty if equal."""
        if self.idle_ranks:
            return tuple(int(rank not in self.idle_ranks) for rank in range(self.mesh.dp.size))
        return () if self.balance is None else self.balance.shares

    def extra_sums(self, step: int) -> list[float]:
        """Return what is summed with a step's loss: the votes, and in some steps the timings."""
        values: list[float] = self.votes.tolist()
        if self.balance is not None:
            values += self.balance.timings(step)
        return values

    def persistent(self) -> list[PersistentArray]:
        """Return the state that outlives a step."""
        entries = list(self.strategy.persistent(self.state))
        if self.balance is not None:
            entries.append(self.balance.persistent())
        return entries


def new_replica(
    settings: TrainingSettings,
    dataset: Dataset,
    comm: Communicator,
    cut: Cut = None,
    base: BaseModel | None = None,
    bucket_bytes: int | None = None,
    gpu: int | None = None,
    is_filled_later: bool = False,
) -> Replica:
    """Build a fresh replica. Together all replicas form the same model on any mesh. Collective.

    Args:
        cut: where the pipeline's stages are cut; None to balance them.
        base: the frozen model of this rank's former replica, which is then not read again.
        bucket_bytes: the size with which the run has trained between nodes so far, if any.
        gpu: the index of this rank's GPU; None to assign a node's GPUs round-robin.
        is_filled_later: whether the caller fills the parameters, so that they may stay undrawn.
    Raises: UsageError if model and mesh are incompatible.
    """
    mesh = meshes.mesh(comm, settings.axes)
    xp = device.library(settings, comm, gpu)
    storage = settings.storage_dtype
    dtype = settings.compute_dtype

    # The model, and this rank's part of it.
    split = tensor.split(mesh.tp)
    full_model = parts.build_model(settings, dataset, split)
    if settings.own_model:
        user_objects.require_supported(
            full_model, settings.recompute, settings.dtype, settings.device
        )
    if xp is not np:
        device.choose_cudnn(settings, full_model, comm, xp)
        if comm.size > 1:
            gc.collect()  # an earlier run's shared GPU memory, which cupy's pool cannot reclaim
    teacher_record = None
    if settings.teacher:
        from hpcai.train.builders import teacher

        full_model, teacher_record = teacher.with_teacher(full_model, settings, comm, xp)
    if storage != dtype and xp is np:
        from hpcai.nn import rounding

        full_model = rounding.with_rounding(full_model, storage)
    ranges = None
    if settings.quantize:
        from hpcai.nn import fake_quantization

        full_model, ranges = fake_quantization.with_fake_quantization(full_model, settings.quantize)
    model, stages, cut = parts.build_stages(settings, dataset, full_model, mesh, cut, xp)
    if settings.lora_rank:
        from hpcai.train.builders import base_model

        base = base_model.load(settings, dataset, model, full_model, mesh, base, xp)
        model, full_model = base_model.adapted(
            settings.adapters, model, full_model, base, split, mesh
        )
        stages = stages._replace(model=model)
    spared = decay.spared_slots(settings, model, full_model)
    optimizer = parts.build_optimizer(settings, model, device.library_of(settings.device), spared)

    bucket_bytes, buckets, units, overlap = plan_buckets(settings, model, mesh, xp, bucket_bytes)
    if settings.own_optimizer:
        from hpcai.train.builders import optimizer_probe

        optimizer_probe.check(settings, model, mesh, units, xp)
    background = Background() if overlap else None

    # The initial parameters and buffers. Other strategies and users' objects need them at once.
    is_built_in = settings.is_sync and not settings.own_model and not settings.own_optimizer
    is_drawn = not (is_filled_later and is_built_in)
    draw = partial(
        random_init.fill,
        model=model,
        full_model=full_model,
        mesh=mesh,
        seed=settings.seed,
        dtype=dtype,
    )
    if settings.own_model:
        user_objects.require_same_layout(model, mesh.dp)
    untrained_state = UntrainedState(
        untrained.access_of(model), _constants(model, full_model, base), settings, mesh.dp
    )
    fixed_micro_batch = settings.exact_micro_batch
    activation_dtype = dtype if xp is np else storage
    if xp is not np:
        model = _for_tensor_cores(settings, model)
        stages = stages._replace(model=model)

    # The strategy, with the optimizer's state.
    setup = Setup(
        model,
        mesh,
        draw if is_drawn else lambda arrays: None,
        xp,
        dtype,
        storage,
        optimizer,
        buckets,
        units,
        settings.allreduce_algorithm,
        settings.clip_norm,
        executor=background if may_overlap_units(settings, len(comm.layout.nodes)) else None,
        is_compressed=settings.is_sync and settings.compress not in ("none", "reproducible"),
    )
    is_plain_sum = settings.is_sync and settings.compress == "none" and not settings.zero
    if is_plain_sum and not settings.robust and not settings.private and _can_have_prefix(setup):
        setup = setup._replace(prefix=step_sums.PREFIX_SIZE)
    tied_parameter = parallel_stages.tied_parameter(model, full_model, mesh)
    strategy = _strategy(settings, setup, full_model, tied_parameter)
    if settings.prune is not None:
        from hpcai.strategies.wrappers import pruned
        from hpcai.train.optional import pruning

        strategy = pruned.pruned(
            strategy,
            pruning.schedule(settings),
            full_model,
            _duplicated_slices(model, mesh, tied_parameter),
        )
    if ranges is not None:
        from hpcai.strategies.wrappers import calibrated

        strategy = calibrated.calibrated(strategy, ranges)
    threads.follow_torch(is_external(model))
    if fixed_micro_batch:
        blas.limit_threads(1)  # so that every rank multiplies matrices alike
    state = strategy.init(setup)
    is_divided = mesh.dp.size * settings.micro_batches > 1 or fixed_micro_batch > 0
    if settings.own_model and is_divided and not settings.private:
        _check_user_model(settings, model, state.buffers.weights, dataset, mesh)

    balance = None
    if settings.balance == "auto":
        balance = _balance(settings, dataset, mesh)
    sums_in_bucket = not settings.is_elastic and not settings.guard
    return Replica(
        settings=settings,
        dataset=dataset,
        mesh=mesh,
        full_model=full_model,
        model=model,
        waits=CommTimer(xp),
        pipeline=Pipeline(stages, mesh.pp, activation_dtype, xp),
        evaluation=Pipeline(stages._replace(recompute=None), mesh.pp, activation_dtype, xp),
        plan=parts.build_plan(settings, mesh),
        strategy=strategy,
        state=state,
        starts=models.starts(model),
        buckets=buckets if settings.zero < 2 else [],
        executor=background or Deferred(),
        optimizer_name=optimizer.name,
        snapshot=Snapshot(xp, comm.transport),
        cut=cut,
        untrained=untrained_state,
        undo=Undo(untrained=untrained_state),
        balance=balance,
        inputs=dataset.inputs,
        teacher_record=teacher_record,
        base=base,
        is_drawn=is_drawn,
        bucket_bytes=bucket_bytes,
        prefix=_prefix(setup, state.buffers, sums_in_bucket),
        # The streams of a private run would tell of its samples.
        generators=GlobalGenerators(settings.own_model and not settings.private),
    )


def _for_tensor_cores(settings: TrainingSettings, model: Model) -> Model:
    """Return the model as a GPU runs it under --dtype and --tf32."""
    from hpcai.nn import half, tf32

    if settings.is_half:
        model = half.in_16_bits(model, settings.storage_dtype)
    return tf32.with_tf32(model) if settings.tf32 else model


def _constants(model: Model, full_model: Model, base: BaseModel | None) -> dict[str, Array]:
    """Return the read-only arrays that a rank computes with, by their names in messages."""
    constants = {
        "the teacher": full_model.loss.teacher,
        "the class weights": full_model.loss.weights,
    }
    if base is not None:
        for layer, params in zip(model.layers, base.params, strict=True):
            constants |= {f"the frozen {layer.name}.{key}": array for key, array in params.items()}
    return {name: array for name, array in constants.items() if array is not None}


def _check_user_model(
    settings: TrainingSettings,
    model: Model,
    weights: Sequence[Params],
    dataset: Dataset,
    mesh: Mesh,
) -> None:
    """Raise UsageError if the result of a user's model would depend on how ranks divide a batch.

    Collective.
    """
    dtype = settings.compute_dtype
    user_objects.require_sum(model, weights, dataset, dtype, mesh.dp)
    if mesh.only_dp and mesh.dp.size > 1 and settings.device == "cpu":
        tolerant = settings.guard or bool(settings.robust)
        user_objects.require_same_function(model, weights, dataset, dtype, mesh.dp, tolerant)


def _can_have_prefix(setup: Setup) -> bool:
    """Return whether the all-reduce of the last bucket should also sum the loss and the votes.

    That needs f32 or f64 gradients on the host, reduced over all ranks. On one node a second
    all-reduce costs less than packing the digits.
    """
    world = setup.mesh.world
    if len(world.layout.nodes) == 1 or world.size > step_sums.MAX_RANKS or not setup.mesh.only_dp:
        return False
    return bool(setup.buckets) and setup.storage == setup.dtype and setup.xp is np


def _prefix(setup: Setup, buffers: Buffers, in_bucket: bool) -> step_sums.Prefix | None:
    """Return the array in which the loss and the votes are summed; None without a prefix.

    Args:
        in_bucket: whether they are summed with the last bucket. Not with --elastic, where their sum
            must follow the gradient's as the proof that all ranks have it (see elastic/recover.py).
            Nor with --guard, where it must end alike on all ranks after a damaged bucket. The
            gradient then keeps an empty prefix, so that no bit changes.
    """
    if not setup.prefix:
        return None
    if not in_bucket:
        return step_sums.Prefix(np.zeros(setup.prefix, setup.dtype), in_bucket=False)
    assert buffers.prefixed is not None
    return step_sums.Prefix(buffers.prefixed[: setup.prefix], in_bucket=True)


def _balance(settings: TrainingSettings, dataset: Dataset, mesh: Mesh) -> Balance:
    """Return the Balance that divides a batch by the ranks' speeds."""
    from hpcai.train.optional.balance import Balance

    samples = settings.full_batch
    dp = mesh.dp
    return Balance(
        dp.rank,
        dp.size,
        units=ceil_div(samples, settings.exact_micro_batch or 1),
        targets=samples * dataset.targets_a_sample,
        replica_ranks=mesh.world.size // dp.size,
    )


class BucketPlan(NamedTuple):
    """How the gradient is sent.

    units: the slices that travel at once; the buckets, except with ZeRO 2 and 3.
    overlaps: whether a background thread is there to send them.
    """

    bucket_bytes: int
    buckets: list[slice]
    units: list[slice]
    overlaps: bool


def plan_buckets(
    settings: TrainingSettings, model: Model, mesh: Mesh, xp: Any, bucket_bytes: int | None = None
) -> BucketPlan:
    """Cut the gradient, and decide on overlap. Collective. bucket_bytes: as for `new_replica`."""
    storage = settings.storage_dtype
    overlap = parts.overlaps(settings, mesh)
    bucket_bytes = settings.bucket_bytes or bucket_sizes.choose_size(
        mesh.world, overlap, bucket_bytes, xp
    )
    buckets = arena.buckets(model.layout, settings.compute_dtype.itemsize, bucket_bytes)
    units = buckets if settings.zero < 2 else zero_units(model, storage, settings.bucket_bytes)
    if overlap and settings.overlap == "auto" and settings.zero < 2:
        sent_bytes = [storage.itemsize * (bucket.stop - bucket.start) for bucket in buckets]
        overlap = bucket_sizes.overlap_pays(mesh.world, sent_bytes, on_gpu=xp is not np)
    if xp is not np and mesh.world.size > 1 and settings.overlap != "never":
        # On a GPU, backward needs no core, so the thread costs nothing.
        overlap = votes.all_true(mesh.world, mesh.world.transport.serves_threads())
    return BucketPlan(bucket_bytes, buckets, units, overlap)


def may_overlap_units(settings: TrainingSettings, nodes: int) -> bool:
    """Return whether the options let the transfers of ZeRO 2 and 3 overlap the computation.

    Meanwhile layers may call no communicator, as those of tp and pp do, and as a user's might.
    """
    axes = settings.axes
    if settings.zero < 2 or axes.dp == 1 or axes.tp * axes.pp > 1 or settings.private:
        return False
    if settings.overlap != "auto":
        return settings.overlap == "always"
    return not settings.own_model and (nodes > 1 or settings.device == "cuda")


def zero_units(model: Model, storage: np.dtype, bucket_bytes: int | None) -> list[slice]:
    """Return the slices of the flat layout in which shards are sent; --bucket-bytes sizes them."""
    model_bytes = storage.itemsize * model.layout.size
    unit_bytes = min(max(SMALLEST_UNIT_BYTES, model_bytes // UNITS), zero.UNIT_BYTES)
    return zero.blocks(model, storage.itemsize, bucket_bytes or unit_bytes)


def _strategy(
    settings: TrainingSettings,
    setup: Setup,
    full_model: Model,
    tied_parameter: TiedParameter | None,
) -> Strategy:
    """Compose the strategy from its wrappers.

    full_model: the model of which `setup.model` is this rank's part.
    """
    model = setup.model
    mesh = setup.mesh
    stage = settings.zero
    is_sync = settings.is_sync
    strategy = sharded(stage, _duplicated_slices(model, mesh, tied_parameter))
    if settings.robust is not None:
        from hpcai.strategies.wrappers import robust

        strategy = robust.robust(
            strategy, reduce.robust.by_name(settings.robust), settings.robust_momentum
        )
    if settings.optimizer == "muon":
        strategy = parts.with_muon(settings, model, full_model, strategy)
    if is_sync and settings.compress == "reproducible":
        from hpcai.strategies.wrappers import compressed

        strategy = compressed.reproducible(strategy)
    if setup.storage != setup.dtype:
        strategy = mixed.mixed(strategy)
    if is_sync:
        reducers = parts.build_reducers(settings, model, setup.units)
        if reducers:
            from hpcai.strategies.wrappers import compressed

            strategy = compressed.compressed(strategy, reducers)
    if is_sync and settings.redundancy and stage and mesh.dp.size > 1:
        strategy = redundant.redundant(strategy, has_full_gradients=stage < 2)
    if tied_parameter is not None:
        strategy = tied.tied(strategy, tied_parameter, shards=stage > 0)
    if is_sync:
        return strategy
    return parts.build_strategy(settings, setup, strategy)


def _duplicated_slices(
    model: Model, mesh: Mesh, tied_parameter: TiedParameter | None
) -> list[slice]:
    """Return the slices of the gradient that another rank also has, and counts in the norm."""
    slices = []
    if tied_parameter is not None and mesh.pp.rank:
        slices.append(tied_parameter.where)
    if mesh.tp.rank:
        parameters = models.parameters(model)
        slices += [
            slice(slot.start, slot.stop)
            for slot in model.layout.slots
            if parameters[slot.name].full_shape is None
        ]
    return slices
