"""A replica: one rank's part of the model and of all state that a step changes."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, field
from typing import Any

import numpy as np

from hpcai.comm import Background, Communicator, Deferred, votes
from hpcai.core import arena
from hpcai.core.integers import ceil_div
from hpcai.core.xp import Array, namespace, to_library
from hpcai.data.dataset import Dataset
from hpcai.data.fingerprint import Contents
from hpcai.nn import fake_quantization, half, models, rounding, tf32, untrained
from hpcai.nn.external import is_external
from hpcai.nn.layers import Params
from hpcai.nn.models import Model
from hpcai.ops import blas, threads
from hpcai.parallel import mesh as meshes
from hpcai.parallel import stages as parallel_stages
from hpcai.parallel import tensor, zero
from hpcai.parallel.mesh import Mesh
from hpcai.parallel.pipeline import Pipeline
from hpcai.parallel.schedules import Plan
from hpcai.parallel.stages import Cut, TiedParameter
from hpcai.parallel.zero import FullGradients, ShardedGradients
from hpcai.reduce import robust as robust_rules
from hpcai.run.signals import no_votes
from hpcai.strategies.sharded import sharded
from hpcai.strategies.strategy import Buffers, PersistentArray, Role, Setup, State, Strategy, Totals
from hpcai.strategies.wrappers.calibrated import calibrated
from hpcai.strategies.wrappers.compressed import compressed, reproducible
from hpcai.strategies.wrappers.mixed import mixed
from hpcai.strategies.wrappers.pruned import pruned
from hpcai.strategies.wrappers.redundant import redundant
from hpcai.strategies.wrappers.robust import robust
from hpcai.strategies.wrappers.tied import tied
from hpcai.train import buckets as bucket_sizes
from hpcai.train import step_sums
from hpcai.train.balance import Balance
from hpcai.train.buckets import BUCKET_BYTES
from hpcai.train.builders import base_model, device, parts, teacher, user_objects
from hpcai.train.builders.base_model import BaseModel
from hpcai.train.groups import Compute
from hpcai.train.plan import TrainingPlan
from hpcai.train.state.snapshot import Snapshot, Undo
from hpcai.train.state.untrained import UntrainedRules, UntrainedState

UNITS = 16
"""With ZeRO 2 and 3, gradients and parameters are sent in about this many units."""

SMALLEST_UNIT_BYTES = 1 << 18
"""Smaller units would cost more in latency than they save in memory."""

Decided = tuple[int, Totals] | None
"""The last decided step and its sums; None before the first (see elastic/recover.py)."""


@dataclass
class GuardState:
    """The state of --guard (see guard.py).

    It describes the present processes, so checkpoints and recoveries do not keep it.

    passed: whether these ranks have passed a checked step.
    checked: the last checked step, counted from 1.
    largest_norm: the decaying maximum of recent gradient norms.
    dropped: the data-parallel ranks that get no samples.
    undoes: whether a repeated step has state to restore.
    """

    passed: bool = False
    checked: int = -1
    largest_norm: float = 0.0
    dropped: set[int] = field(default_factory=set)
    undoes: bool = True


@dataclass
class Replica:
    """This rank's layers, its place in the mesh, and the strategy that synchronizes replicas.

    full_model: the full model, before it is cut into pipeline stages.
    model: this rank's layers.
    plan: this rank's pipeline schedule.
    starts: where each layer's gradients start in the flat layout.
    executor: the executor of the buckets' reductions; a background thread if they overlap backward.
    fixed_micro_batch: the samples of a fixed micro-batch; 0 without.
    snapshot: copies the state for a checkpoint.
    untrained: the arrays that the model computes with besides its parameters.
    encoding, inputs: how the data were encoded, for predictions.
    contents: a description of the training data.
    decided: the last decided step.
    updated: whether the parameters here include that step.
    update_s: the seconds of the last update.
    balance: the ranks' shares of a batch; None if they are equal.
    teacher: the checkpoint from which the model is distilled, if any.
    base: the frozen model of a LoRA run; `full_model` and `model` then have only the adapters'
        parameters.
    undo: the state that a step changes before it is decided (see elastic/recover.py).
    local_loss: the sum of this rank's losses in the last step.
    bucket_bytes: the size by which `buckets` were cut.
    prefix: the array in which the loss and the votes are summed; None if they are summed as f64.
    """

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
    fixed_micro_batch: int
    micro_batches: int
    chunks: int
    pipeline_schedule: str
    zero: int
    reduction: str
    algorithm: str
    optimizer_name: str
    snapshot: Snapshot
    cut: Cut
    untrained: UntrainedState
    encoding: dict[str, Any] | None = None
    contents: Contents | None = None
    inputs: dict[str, Any] = field(default_factory=dict)
    votes: Array = field(default_factory=no_votes)
    decided: Decided = None
    updated: bool = False
    update_s: float = 0.0
    balance: Balance | None = None
    teacher: dict[str, str] | None = None
    base: BaseModel | None = None
    undo: Undo = field(default_factory=Undo)
    local_loss: float = 0.0
    guard: GuardState = field(default_factory=GuardState)
    bucket_bytes: int = BUCKET_BYTES
    prefix: step_sums.Prefix | None = None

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
        if self.guard.dropped:
            return tuple(int(rank not in self.guard.dropped) for rank in range(self.mesh.dp.size))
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
    plan: TrainingPlan,
    dataset: Dataset,
    comm: Communicator,
    cut: Cut = None,
    base: BaseModel | None = None,
    bucket_bytes: int | None = None,
    gpu: int | None = None,
) -> Replica:
    """Build a fresh replica. Together all replicas form the same model on any mesh. Collective.

    Args:
        cut: where the pipeline's stages are cut; None to choose from measured times.
        base: the frozen model of this rank's former replica, which is then not read again.
        bucket_bytes: the size with which the run has trained between nodes so far, if any.
        gpu: the index of this rank's GPU; None to assign a node's GPUs round-robin.
    Raises: UsageError if model and mesh are incompatible.
    """
    mesh = meshes.mesh(comm, plan.parallelism.axes)
    xp = device.library(plan.compute, comm, gpu)
    storage = plan.compute.storage_dtype
    dtype = plan.compute.compute_dtype

    # The model, and this rank's part of it.
    split = tensor.split(mesh.tp)
    full_model = parts.build_model(plan.model, dataset, split)
    user_objects.require_supported(
        full_model, plan.parallelism.recompute, plan.compute.dtype, plan.compute.device
    )
    full_model, teacher_record = teacher.with_teacher(full_model, plan.teacher, comm, dtype, xp)
    if storage != dtype and xp is np:
        full_model = rounding.with_rounding(full_model, storage)
    full_model, ranges = fake_quantization.with_fake_quantization(full_model, plan.compute.quantize)
    is_trained = bool if plan.lora is None else plan.lora.adapters.adapts
    model, stages, cut = parts.build_stages(
        plan.parallelism, plan.batching.size, dataset, full_model, mesh, dtype, cut, xp, is_trained
    )
    if plan.lora is not None:
        base = base_model.load(
            plan.lora, plan.origins, dataset, model, full_model, mesh, dtype, base, xp
        )
        model, full_model = base_model.adapted(
            plan.lora.adapters, model, full_model, base, split, mesh
        )
        stages = stages._replace(model=model)
    optimizer = parts.build_optimizer(plan.optimizer, model, device.library_of(plan.compute.device))

    # The gradient's buckets, and whether their reduction overlaps backward.
    reduction = plan.reduction
    overlap = parts.overlaps(reduction.overlap, plan.strategy, plan.parallelism.zero, mesh)
    bucket_bytes = reduction.bucket_bytes or bucket_sizes.choose_size(
        mesh.world, overlap, bucket_bytes, xp
    )
    buckets = arena.buckets(model.layout, dtype.itemsize, bucket_bytes)
    units = buckets if plan.parallelism.zero < 2 else _units(model, storage, reduction.bucket_bytes)
    if overlap and reduction.overlap == "auto":
        sent_bytes = [storage.itemsize * (bucket.stop - bucket.start) for bucket in buckets]
        overlap = bucket_sizes.overlap_pays(mesh.world, sent_bytes, on_gpu=xp is not np)
    if xp is not np and mesh.world.size > 1 and reduction.overlap != "never":
        # On a GPU, backward needs no core, so the thread costs nothing.
        overlap = votes.all_true(mesh.world, mesh.world.transport.serves_threads())

    # The initial parameters and buffers.
    initial = models.initialize(model, plan.model.seed, dtype)
    if plan.model.is_own:
        user_objects.synchronize_model(model, initial, mesh.dp)
        user_objects.synchronize_given(model, initial, mesh.tp)
    rules = UntrainedRules(
        is_sync=plan.strategy.is_sync,
        is_guarded=plan.guard is not None,
        is_robust=plan.robust is not None,
        is_private=plan.privacy is not None,
    )
    untrained_state = UntrainedState(
        untrained.access_of(model), _constants(model, full_model, base), rules, mesh.dp
    )
    fixed_micro_batch = plan.compression.fixed_micro_batch
    is_divided = mesh.dp.size * plan.parallelism.micro_batches > 1 or fixed_micro_batch > 0
    if plan.model.is_own and is_divided and not rules.is_private:
        _check_user_model(
            model,
            initial,
            dataset,
            mesh,
            plan.compute.device,
            tolerant=rules.is_guarded or rules.is_robust,
        )
    initial = to_library(initial, xp)
    activation_dtype = dtype if xp is np else storage
    if xp is not np:
        model = _for_tensor_cores(plan.compute, model)
        stages = stages._replace(model=model)

    # The strategy, with the optimizer's state.
    setup = Setup(
        model,
        mesh,
        initial,
        dtype,
        storage,
        optimizer,
        buckets,
        units,
        reduction.algorithm,
        plan.optimizer.clip_norm,
    )
    is_plain_sum = (
        plan.strategy.is_sync and plan.compression.codec == "none" and not plan.parallelism.zero
    )
    if is_plain_sum and not rules.is_robust and not rules.is_private and _can_have_prefix(setup):
        setup = setup._replace(prefix=step_sums.PREFIX_SIZE)
    tied_parameter = parallel_stages.tied_parameter(model, full_model, mesh)
    strategy = _strategy(plan, setup, full_model, tied_parameter)
    if plan.pruning is not None:
        strategy = pruned(
            strategy, plan.pruning, full_model, _duplicated_slices(model, mesh, tied_parameter)
        )
    if ranges is not None:
        strategy = calibrated(strategy, ranges)
    threads.follow_torch(is_external(model))
    if fixed_micro_batch:
        blas.limit_threads(1)  # so that every rank multiplies matrices alike
    state = strategy.init(setup)

    balance = None
    if plan.parallelism.balances:
        balance = _balance(plan.batching.size, dataset, mesh, fixed_micro_batch or 1)
    sums_in_bucket = not plan.failures.is_elastic and not rules.is_guarded
    return Replica(
        mesh=mesh,
        full_model=full_model,
        model=model,
        pipeline=Pipeline(stages, mesh.pp, activation_dtype, xp),
        evaluation=Pipeline(stages._replace(recompute=None), mesh.pp, activation_dtype, xp),
        plan=parts.build_plan(plan.parallelism, mesh),
        strategy=strategy,
        state=state,
        starts=models.starts(model),
        buckets=buckets if plan.parallelism.zero < 2 else [],
        executor=Background() if overlap else Deferred(),
        fixed_micro_batch=fixed_micro_batch,
        micro_batches=plan.parallelism.micro_batches,
        chunks=plan.parallelism.chunks,
        pipeline_schedule=plan.parallelism.pipeline_schedule,
        zero=plan.parallelism.zero,
        reduction=reduction.loss,
        algorithm=reduction.algorithm,
        optimizer_name=optimizer.name,
        snapshot=Snapshot(xp, comm.transport),
        cut=cut,
        untrained=untrained_state,
        undo=Undo(untrained=untrained_state),
        balance=balance,
        encoding=dataset.encoding,
        contents=dataset.contents,
        inputs=dataset.inputs,
        teacher=teacher_record,
        base=base,
        bucket_bytes=bucket_bytes,
        prefix=_prefix(setup, state.buffers, sums_in_bucket),
    )


def _for_tensor_cores(compute: Compute, model: Model) -> Model:
    """Return the model as a GPU runs it under --dtype and --tf32."""
    if compute.is_half:
        model = half.in_16_bits(model, compute.storage_dtype)
    return tf32.with_tf32(model) if compute.tf32 else model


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
    model: Model, initial: Array, dataset: Dataset, mesh: Mesh, on_device: str, tolerant: bool
) -> None:
    """Raise UsageError if the result of a user's model would depend on how ranks divide a batch.

    Collective.

    tolerant: whether a minority of ranks may compute other losses.
    """
    user_objects.require_sum(model, initial, dataset, mesh.dp)
    if mesh.only_dp and mesh.dp.size > 1 and on_device == "cpu":
        user_objects.require_same_function(model, initial, dataset, mesh.dp, tolerant)


def _can_have_prefix(setup: Setup) -> bool:
    """Return whether the all-reduce of the last bucket should also sum the loss and the votes.

    That needs f32 or f64 gradients on the host, reduced over all ranks. On one node a second
    all-reduce costs less than packing the digits.
    """
    world = setup.mesh.world
    if len(world.layout.nodes) == 1 or world.size > step_sums.MAX_RANKS or not setup.mesh.only_dp:
        return False
    return bool(setup.buckets) and setup.storage == setup.dtype and namespace(setup.initial) is np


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


def _balance(batch: int, dataset: Dataset, mesh: Mesh, fixed_micro_batch: int) -> Balance:
    """Return the Balance that divides a batch by the ranks' speeds."""
    samples = min(batch, dataset.train_samples)
    dp = mesh.dp
    return Balance(
        dp.rank,
        dp.size,
        units=ceil_div(samples, fixed_micro_batch),
        targets=samples * dataset.targets_a_sample,
        replica_ranks=mesh.world.size // dp.size,
    )


def _units(model: Model, storage: np.dtype, bucket_bytes: int | None) -> list[slice]:
    """Return the slices of the flat layout in which shards are sent; --bucket-bytes sizes them."""
    model_bytes = storage.itemsize * model.layout.size
    unit_bytes = bucket_bytes or max(SMALLEST_UNIT_BYTES, model_bytes // UNITS)
    return zero.units(model, storage.itemsize, unit_bytes)


def _strategy(
    plan: TrainingPlan, setup: Setup, full_model: Model, tied_parameter: TiedParameter | None
) -> Strategy:
    """Compose the strategy from its wrappers.

    full_model: the model of which `setup.model` is this rank's part.
    """
    model = setup.model
    mesh = setup.mesh
    stage = plan.parallelism.zero
    is_sync = plan.strategy.is_sync
    strategy = sharded(stage, _duplicated_slices(model, mesh, tied_parameter))
    if plan.robust is not None:
        strategy = robust(strategy, robust_rules.by_name(plan.robust.rule), plan.robust.momentum)
    if plan.optimizer.name == "muon":
        strategy = parts.with_muon(plan.optimizer, model, full_model, strategy)
    if is_sync and plan.compression.codec == "reproducible":
        strategy = reproducible(strategy)
    if setup.storage != setup.dtype:
        strategy = mixed(strategy)
    if is_sync:
        reducers = parts.build_reducers(
            plan.compression, model, setup.units, mesh.dp.size, mesh.tp.size > 1, stage
        )
        if reducers:
            strategy = compressed(strategy, reducers)
    if is_sync and plan.failures.mirrors_shards and stage and mesh.dp.size > 1:
        strategy = redundant(strategy, has_full_gradients=stage < 2)
    if tied_parameter is not None:
        strategy = tied(strategy, tied_parameter, shards=stage > 0)
    if is_sync:
        return strategy
    return parts.build_strategy(plan.strategy, plan.compression, plan.failures, setup, strategy)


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
