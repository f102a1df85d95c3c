"""A replica: one rank's part of the model and of all state that a step changes."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, field
from typing import Any

import numpy as np

from hpcai.comm import votes
from hpcai.comm.background import Background, Deferred
from hpcai.comm.communicator import Communicator
from hpcai.core import arena
from hpcai.core.xp import Array, namespace, to_library
from hpcai.data.dataset import Dataset
from hpcai.data.fingerprint import Contents
from hpcai.nn import half, models, quantising, rounding, tf32, untrained
from hpcai.nn.layers import Params
from hpcai.nn.models import Model
from hpcai.ops import blas
from hpcai.parallel import mesh as meshes
from hpcai.parallel import stages as parallel_stages
from hpcai.parallel import tensor, zero
from hpcai.parallel.mesh import Mesh
from hpcai.parallel.pipeline import Pipeline
from hpcai.parallel.schedules import Plan
from hpcai.parallel.stages import Cut, TiedParameter
from hpcai.parallel.zero import ShardedGradients, WholeGradients
from hpcai.reduce.robust import by_name as robust_rule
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

UNITS, SMALLEST_UNIT_BYTES = 16, 1 << 18
"""Shards of gradients and parameters are sent in about UNITS units, but none smaller than this."""

Decided = tuple[int, Totals] | None
"""The number and the sums of the last decided step; None before the first (see elastic/recover.py).
"""


@dataclass
class GuardState:
    """The state of --guard (see guard.py).

    It describes the present processes, so checkpoints and recoveries do not keep it.

    passed: whether these ranks have passed a checked step; checked: the last checked step, from 1;
    largest_norm: of recent gradients; dropped: the data-parallel ranks that get no samples; undoes:
    whether a repeated step has state to restore.
    """

    passed: bool = False
    checked: int = -1
    largest_norm: float = 0.0
    dropped: set[int] = field(default_factory=set)
    undoes: bool = True


@dataclass
class Replica:
    """This rank's part of the model: its position in the mesh, its layers, and the strategy that
    keeps replicas in agreement.

    starts: where each layer's gradients start in the flat layout; grain: samples of a fixed
    micro-batch, 0 without; decided, updated: the last decided step, and whether the parameters here
    include it; undo: the state that a step changes before it is decided (see elastic/recover.py);
    update_s: the seconds of the last update; snapshot: copies the state for a checkpoint; balance:
    of the ranks' shares of a batch, None if they are equal; encoding, inputs: of the data, for
    predictions; contents: a description of the training data; teacher: the checkpoint from which
    the model learns too, if any; own_loss: the sum of this rank's losses in the last step; base:
    the frozen model of a LoRA run, in which the parameters of `whole` and `model` are only those of
    the adapters; bucket_bytes: the size by which `buckets` were cut; prefix: in which the loss and
    the votes are summed, None if they are summed as f64; untrained: the arrays that the model
    computes with besides its parameters.
    """

    mesh: Mesh
    whole: Model
    model: Model
    pipeline: Pipeline
    evaluation: Pipeline
    plan: Plan
    strategy: Strategy
    state: State
    starts: list[int]
    buckets: list[slice]
    carrier: Background | Deferred
    grain: int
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
    own_loss: float = 0.0
    guard: GuardState = field(default_factory=GuardState)
    bucket_bytes: int = BUCKET_BYTES
    prefix: step_sums.Prefix | None = None

    @property
    def buffers(self) -> Buffers:
        """Parameters, gradients and optimizer state, whole or in shards."""
        buffers: Buffers = self.state.buffers
        return buffers

    @property
    def params(self) -> Array:
        """The parameters that the optimizer updates: flat, whole or a shard."""
        return self.buffers.params

    @property
    def weights(self) -> Sequence[Params]:
        """For each layer, its parameters by name."""
        return self.buffers.weights

    @property
    def gradients(self) -> WholeGradients | ShardedGradients:
        """The arrays into which layers write gradients."""
        return self.buffers.gradients

    @property
    def role(self) -> Role:
        """This rank's role in the current step: its group, its part of the batch, and the number of
        parameter servers.
        """
        return self.strategy.role(self.state)

    @contextmanager
    def agreed(self) -> Iterator[None]:
        """Within this context the replica has the parameters and the untrained state on which all
        agree.

        Collective.
        """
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
        """The shares of data-parallel ranks in a global batch (see data/sharding.py); empty if they
        are equal.
        """
        if self.guard.dropped:
            return tuple(int(rank not in self.guard.dropped) for rank in range(self.mesh.dp.size))
        return () if self.balance is None else self.balance.shares

    def extra_sums(self, step: int) -> list[float]:
        """Return the numbers that this rank adds to the sum of a step's loss: its votes, and in
        some steps its timings.
        """
        return [*self.votes.tolist(), *([] if self.balance is None else self.balance.timings(step))]

    def persistent(self) -> list[PersistentArray]:
        """Return a list of the state that outlives a step."""
        return [
            *self.strategy.persistent(self.state),
            *([] if self.balance is None else [self.balance.persistent()]),
        ]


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

    cut: between the pipeline's stages; None: from measured times. base: that of this rank's former
    replica, which is then not read again. bucket_bytes: the size with which the run has trained
    between nodes so far, if any.
    gpu: the number of this rank's GPU; None: the ranks of a node take them in turn.
    Raises: UsageError if model and mesh are incompatible.
    """
    mesh = meshes.mesh(comm, plan.parallelism.axes)
    xp = device.library(plan.compute, comm, gpu)
    storage = plan.compute.stored
    dtype = plan.compute.summed

    split = tensor.split(mesh.tp)
    whole = parts.build_model(plan.model, dataset, split)
    user_objects.require_supported(
        whole, plan.parallelism.recompute, plan.compute.dtype, plan.compute.device
    )
    whole, parent = teacher.with_teacher(whole, plan.teacher, comm, dtype, xp)
    if storage != dtype and xp is np:
        whole = rounding.rounding(whole, storage)
    whole, ranges = quantising.quantising(whole, plan.compute.quantize)
    model, stages, cut = parts.build_stages(
        plan.parallelism, plan.batching.size, dataset, whole, mesh, dtype, cut, xp
    )
    if plan.lora is not None:
        base = base_model.load(
            plan.lora, plan.origins, dataset, model, whole, mesh, dtype, base, xp
        )
        model, whole = base_model.adapted(plan.lora.adapters, model, whole, base, split, mesh)
        stages = stages._replace(model=model)
    optimizer = parts.build_optimizer(plan.optimizer, model, device.library_of(plan.compute.device))

    reduction = plan.reduction
    overlap = parts.overlaps(reduction.overlap, plan.strategy, plan.parallelism.zero, mesh)
    bucket_bytes = reduction.bucket_bytes or bucket_sizes.choose_size(
        mesh.world, overlap, bucket_bytes
    )
    buckets = arena.buckets(model.layout, dtype.itemsize, bucket_bytes)
    units = buckets if plan.parallelism.zero < 2 else _units(model, storage, reduction.bucket_bytes)
    if overlap and reduction.overlap == "auto":
        sent_bytes = [storage.itemsize * (bucket.stop - bucket.start) for bucket in buckets]
        overlap = bucket_sizes.overlap_pays(mesh.world, sent_bytes, on_gpu=xp is not np)
    if xp is not np and mesh.world.size > 1 and reduction.overlap != "never":
        # the thread takes no core from a GPU's backward
        overlap = votes.all_true(mesh.world, mesh.world.transport.serves_threads())

    initial = models.initialise(model, plan.model.seed, dtype)
    if plan.model.is_own:
        user_objects.synchronize_model(model, initial, mesh.dp)
    rules = UntrainedRules(
        is_sync=plan.strategy.is_sync,
        is_guarded=plan.guard is not None,
        is_robust=plan.robust is not None,
        is_private=plan.privacy is not None,
    )
    untrained_state = UntrainedState(
        untrained.access_of(model), _constants(model, whole, base), rules, mesh.dp
    )
    grain = plan.compression.fixed_micro_batch
    is_divided = mesh.dp.size * plan.parallelism.micro_batches > 1 or grain > 0
    if plan.model.is_own and is_divided and not rules.is_private:
        _try_own_model(
            model,
            initial,
            dataset,
            mesh,
            plan.compute.device,
            tolerant=rules.is_guarded or rules.is_robust,
        )
    initial = to_library(initial, xp)
    activations = dtype if xp is np else storage
    if xp is not np:
        model = _for_tensor_cores(plan.compute, model)
        stages = stages._replace(model=model)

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
    parameter = parallel_stages.tied_parameter(model, whole, mesh)
    strategy = _strategy(plan, setup, whole, parameter)
    if plan.pruning is not None:
        strategy = pruned(strategy, plan.pruning, whole, _left_out(model, mesh, parameter))
    if ranges is not None:
        strategy = calibrated(strategy, ranges)
    if grain:
        blas.limit_threads(1)  # so that every rank multiplies matrices alike
    state = strategy.init(setup)
    return Replica(
        mesh=mesh,
        whole=whole,
        model=model,
        pipeline=Pipeline(stages, mesh.pp, activations, xp),
        evaluation=Pipeline(stages._replace(recompute=None), mesh.pp, activations, xp),
        plan=parts.build_plan(plan.parallelism, mesh),
        strategy=strategy,
        state=state,
        starts=models.starts(model),
        buckets=buckets if plan.parallelism.zero < 2 else [],
        carrier=Background() if overlap else Deferred(),
        grain=grain,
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
        balance=_balance(plan.batching.size, dataset, mesh, grain or 1)
        if plan.parallelism.balances
        else None,
        encoding=dataset.encoding,
        contents=dataset.contents,
        inputs=dataset.inputs,
        teacher=parent,
        base=base,
        bucket_bytes=bucket_bytes,
        prefix=_prefix(
            setup, state.buffers, rides=not plan.failures.is_elastic and not rules.is_guarded
        ),
    )


def _for_tensor_cores(compute: Compute, model: Model) -> Model:
    """Return the model as a GPU runs it under --dtype and --tf32."""
    if compute.is_half:
        model = half.in_16_bits(model, compute.stored)
    return tf32.with_tf32(model) if compute.tf32 else model


def _constants(model: Model, whole: Model, base: BaseModel | None) -> dict[str, Array]:
    """Return the arrays that a rank computes with and never writes, by their names in messages."""
    constants = {"the teacher": whole.loss.teacher, "the class weights": whole.loss.weights}
    if base is not None:
        for layer, params in zip(model.layers, base.params, strict=True):
            constants |= {f"the frozen {layer.name}.{key}": array for key, array in params.items()}
    return {name: array for name, array in constants.items() if array is not None}


def _try_own_model(
    model: Model, initial: Array, dataset: Dataset, mesh: Mesh, on_device: str, tolerant: bool
) -> None:
    """Raise UsageError if the result of a user's model would depend on how ranks divide a batch.

    Collective.
    """
    user_objects.require_sum(model, initial, dataset, mesh.dp)
    if mesh.only_dp and mesh.dp.size > 1 and on_device == "cpu":
        user_objects.require_same_function(model, initial, dataset, mesh.dp, tolerant)


def _can_have_prefix(setup: Setup) -> bool:
    """Return whether a plain all-reduce of the last bucket can sum the loss and the votes: f32 or
    f64, on the host, all ranks.

    On one node a second call costs less than the digits.
    """
    world = setup.mesh.world
    if len(world.layout.nodes) == 1 or world.size > step_sums.MAX_RANKS or not setup.mesh.only_dp:
        return False
    return bool(setup.buckets) and setup.storage == setup.dtype and namespace(setup.initial) is np


def _prefix(setup: Setup, buffers: Buffers, rides: bool) -> step_sums.Prefix | None:
    """Return the array in which the loss and the votes are summed as digits; None if the gradient
    has no prefix.

    rides: whether the last bucket carries them.
    With --elastic their sum must follow the gradient's, since it proves that all ranks have that
    (see elastic/recover.py). With --guard it must end alike on all ranks after a damaged bucket.
    The gradient keeps an empty prefix, so that no bit changes.
    """
    if not setup.prefix:
        return None
    if not rides:
        return step_sums.Prefix(np.zeros(setup.prefix, setup.dtype), rides=False)
    assert buffers.prefixed is not None
    return step_sums.Prefix(buffers.prefixed[: setup.prefix], rides=True)


def _balance(batch: int, dataset: Dataset, mesh: Mesh, grain: int) -> Balance:
    """Return the Balance that divides a batch by the ranks' speeds."""
    samples = min(batch, dataset.train_samples)
    dp = mesh.dp
    return Balance(
        dp.rank,
        dp.size,
        -(-samples // grain),
        samples * dataset.targets_a_sample,
        mesh.world.size // dp.size,
    )


def _units(model: Model, storage: np.dtype, given_bytes: int | None) -> list[slice]:
    """Return the slices of the flat layout in which shards are sent. given_bytes: --bucket-bytes."""
    unit_bytes = given_bytes or max(
        SMALLEST_UNIT_BYTES, storage.itemsize * model.layout.size // UNITS
    )
    return zero.units(model, storage.itemsize, unit_bytes)


def _strategy(
    plan: TrainingPlan, setup: Setup, whole: Model, parameter: TiedParameter | None
) -> Strategy:
    """Compose the strategy from its wrappers.

    whole: the model of which `setup.model` is this rank's part.
    """
    model = setup.model
    mesh = setup.mesh
    stage = plan.parallelism.zero
    is_sync = plan.strategy.is_sync
    strategy = sharded(stage, _left_out(model, mesh, parameter))
    if is_sync and (
        reducers := parts.build_reducers(
            plan.compression, model, setup.buckets, mesh.dp.size, mesh.tp.size > 1
        )
    ):
        strategy = compressed(strategy, reducers)
    if plan.robust is not None:
        strategy = robust(strategy, robust_rule(plan.robust.rule), plan.robust.momentum)
    if plan.optimizer.name == "muon":
        strategy = parts.with_muon(plan.optimizer, model, whole, strategy)
    if is_sync and plan.compression.codec == "reproducible":
        strategy = reproducible(strategy)
    if setup.storage != setup.dtype:
        strategy = mixed(strategy)
    if is_sync and plan.failures.mirrors_shards and stage and mesh.dp.size > 1:
        strategy = redundant(strategy, whole=stage < 2)
    if parameter is not None:
        strategy = tied(strategy, parameter, shards=stage > 0)
    return (
        strategy
        if is_sync
        else parts.build_strategy(plan.strategy, plan.compression, plan.failures, setup, strategy)
    )


def _left_out(model: Model, mesh: Mesh, parameter: TiedParameter | None) -> list[slice]:
    """Return the slices of the gradient that another rank of the mesh also has; that rank counts
    them in the norm.
    """
    slices = [parameter.where] if parameter is not None and mesh.pp.rank else []
    if mesh.tp.rank:
        parameters = models.parameters(model)
        slices += [
            slice(slot.start, slot.stop)
            for slot in model.layout.slots
            if parameters[slot.name].whole is None
        ]
    return slices
