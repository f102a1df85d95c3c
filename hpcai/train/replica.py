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
from hpcai.core.xp import DTYPES, Array, namespace, to_library
from hpcai.data.dataset import Dataset
from hpcai.data.fingerprint import Contents
from hpcai.nn import half, models, quantising, rounding, tf32, untrained
from hpcai.nn.layers import Params
from hpcai.nn.models import Model
from hpcai.ops import blas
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
from hpcai.train.options import own_name
from hpcai.train.options.options import Options
from hpcai.train.state.snapshot import Snapshot, Undo
from hpcai.train.state.untrained import UntrainedState

UNITS, SMALLEST_UNIT_BYTES = 16, 1 << 18
"""Shards of gradients and parameters are sent in about UNITS units, but none smaller than this."""

Decided = tuple[int, Totals] | None
"""The number and the sums of the last decided step; None before the first (see elastic/recover.py)."""


@dataclass
class GuardState:
    """The state of --guard (see guard.py). It describes the present processes, so checkpoints and recoveries do not keep it.

    passed: whether these ranks have passed a checked step; checked: the last checked step, from 1; largest_norm: of recent
    gradients; dropped: the data-parallel ranks that get no samples; undoes: whether a repeated step has state to restore.
    """

    passed: bool = False
    checked: int = -1
    largest_norm: float = 0.0
    dropped: set[int] = field(default_factory=set)
    undoes: bool = True


@dataclass
class Replica:
    """This rank's part of the model: its position in the mesh, its layers, and the strategy that keeps replicas in agreement.

    starts: where each layer's gradients start in the flat layout; grain: samples of a fixed micro-batch, 0 without; decided,
    updated: the last decided step, and whether the parameters here include it; undo: the state that a step changes before it is
    decided (see elastic/recover.py); update_s: the seconds of the last update; snapshot: copies the state for a checkpoint;
    balance: of the ranks' shares of a batch, None if they are equal; encoding, inputs: of the data, for predictions; contents: a
    description of the training data; teacher: the checkpoint from which the model learns too, if any; own_loss: the sum of
    this rank's losses in the last step; base: the frozen model of a LoRA run, in which the parameters of `whole` and `model` are
    only those of the adapters; bucket_bytes: the size by which `buckets` were cut; prefix: in which the loss and the votes are
    summed, None if they are summed as f64; untrained: the arrays that the model computes with besides its parameters.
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
        """This rank's role in the current step: its group, its part of the batch, and the number of parameter servers."""
        return self.strategy.role(self.state)

    @contextmanager
    def agreed(self) -> Iterator[None]:
        """Within this context the replica has the parameters and the untrained state on which all agree. Collective."""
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
        """The shares of data-parallel ranks in a global batch (see data/sharding.py); empty if they are equal."""
        if self.guard.dropped:
            return tuple(int(rank not in self.guard.dropped) for rank in range(self.mesh.dp.size))
        return () if self.balance is None else self.balance.shares

    def extra_sums(self, step: int) -> list[float]:
        """Return the numbers that this rank adds to the sum of a step's loss: its votes, and in some steps its timings."""
        return [*self.votes.tolist(), *([] if self.balance is None else self.balance.timings(step))]

    def persistent(self) -> list[PersistentArray]:
        """Return a list of the state that outlives a step."""
        return [*self.strategy.persistent(self.state), *([] if self.balance is None else [self.balance.persistent()])]


def new_replica(
    options: Options,
    dataset: Dataset,
    comm: Communicator,
    cut: Cut = None,
    base: BaseModel | None = None,
    bucket_bytes: int | None = None,
    gpu: int | None = None,
) -> Replica:
    """Build a fresh replica. Together all replicas form the same model on any mesh. Collective.

    cut: between the pipeline's stages; None: from measured times. base: that of this rank's former replica, which is then not
    read again. bucket_bytes: the size with which the run has trained between nodes so far, if any.
    gpu: the number of this rank's GPU; None: the ranks of a node take them in turn.
    Raises: UsageError if model and mesh are incompatible.
    """
    mesh, xp = parts.build_mesh(options, comm), device.library(options, comm, gpu)
    storage = np.dtype(DTYPES[options.dtype])
    dtype = np.dtype(np.float32) if options.dtype in rounding.STORAGE else storage
    split = tensor.split(mesh.tp)
    whole, parent = teacher.with_teacher(parts.build_model(options, dataset, split), options, comm, dtype, xp)
    if storage != dtype and xp is np:
        whole = rounding.rounding(whole, storage)
    whole, ranges = quantising.quantising(whole, options.quantize)
    model, stages, cut = parts.build_stages(options, dataset, whole, mesh, dtype, cut, xp)
    if options.lora_rank:
        base = base_model.load(options, dataset, model, whole, mesh, dtype, base, xp)
        model, whole = base_model.adapted(options, model, whole, base, split, mesh)
        stages = stages._replace(model=model)
    optimizer = parts.build_optimizer(options, model)
    overlap = parts.overlaps(options, mesh)
    bucket_bytes = options.bucket_bytes or bucket_sizes.choose_size(mesh.world, overlap, bucket_bytes)
    buckets, units = _buckets_and_units(options, model, dtype, storage, bucket_bytes)
    if overlap and options.overlap == "auto":
        sent_bytes = [storage.itemsize * (bucket.stop - bucket.start) for bucket in buckets]
        overlap = bucket_sizes.overlap_pays(mesh.world, sent_bytes, on_gpu=xp is not np)
    if xp is not np and mesh.world.size > 1 and options.overlap != "never":  # the thread takes no core from a GPU's backward
        overlap = votes.all_true(mesh.world, mesh.world.transport.serves_threads())
    initial = models.initialise(model, options.seed, dtype)
    if own_name.is_own(options.model or ""):
        user_objects.synchronize_model(model, initial, mesh.dp)
    untrained_state = UntrainedState(untrained.access_of(model), _constants(model, whole, base), options, mesh.dp)
    if own_name.is_own(options.model or "") and not options.private:
        _try_own_model(options, model, initial, dataset, mesh)
    initial = to_library(initial, xp)
    activations = dtype if xp is np else storage
    if xp is not np:
        model = _for_tensor_cores(options, model, storage)
        stages = stages._replace(model=model)
    setup = Setup(model, mesh, initial, dtype, storage, optimizer, buckets, units, options.allreduce_algorithm, options.clip_norm)
    if _has_prefix(options, setup):
        setup = setup._replace(prefix=step_sums.PREFIX_SIZE)
    parameter = parallel_stages.tied_parameter(model, whole, mesh)
    strategy = _strategy(options, setup, whole, parameter)
    if options.prune is not None:
        plan = parts.build_pruning(options, parts.total_steps(options, dataset))
        strategy = pruned(strategy, plan, whole, _left_out(model, mesh, parameter))
    if ranges is not None:
        strategy = calibrated(strategy, ranges)
    grain = options.fixed_micro_batch if options.compress == "reproducible" else 0
    if grain:
        blas.limit_threads(1)  # so that every rank multiplies matrices alike
    state = strategy.init(setup)
    return Replica(
        mesh=mesh,
        whole=whole,
        model=model,
        pipeline=Pipeline(stages, mesh.pp, activations, xp),
        evaluation=Pipeline(stages._replace(recompute=None), mesh.pp, activations, xp),
        plan=parts.build_plan(options, mesh),
        strategy=strategy,
        state=state,
        starts=models.starts(model),
        buckets=buckets if options.zero < 2 else [],
        carrier=Background() if overlap else Deferred(),
        grain=grain,
        micro_batches=options.micro_batches,
        chunks=options.pipeline_chunks or 1,
        reduction=options.loss_reduction,
        algorithm=options.allreduce_algorithm,
        optimizer_name=optimizer.name,
        snapshot=Snapshot(xp, comm.transport),
        cut=cut,
        untrained=untrained_state,
        undo=Undo(untrained=untrained_state),
        balance=_balance(options, dataset, mesh, grain or 1),
        encoding=dataset.encoding,
        contents=dataset.contents,
        inputs=dataset.inputs,
        teacher=parent,
        base=base,
        bucket_bytes=bucket_bytes,
        prefix=_prefix(options, setup, state.buffers),
    )


def _for_tensor_cores(options: Options, model: Model, storage: np.dtype) -> Model:
    """Return the model as a GPU runs it under --dtype and --tf32."""
    if options.dtype in rounding.STORAGE:
        model = half.in_16_bits(model, storage)
    return tf32.with_tf32(model) if options.tf32 else model


def _constants(model: Model, whole: Model, base: BaseModel | None) -> dict[str, Array]:
    """Return the arrays that a rank computes with and never writes, by their names in messages."""
    constants = {"the teacher": whole.loss.teacher, "the class weights": whole.loss.weights}
    if base is not None:
        for layer, params in zip(model.layers, base.params, strict=True):
            constants |= {f"the frozen {layer.name}.{key}": array for key, array in params.items()}
    return {name: array for name, array in constants.items() if array is not None}


def _try_own_model(options: Options, model: Model, initial: Array, dataset: Dataset, mesh: Mesh) -> None:
    """Raise UsageError if the result of a user's model would depend on how ranks divide a batch. Collective."""
    if mesh.dp.size * options.micro_batches == 1 and options.compress != "reproducible":
        return
    user_objects.require_sum(model, initial, dataset, mesh.dp)
    if mesh.only_dp and mesh.dp.size > 1 and options.device == "cpu":
        tolerant = options.guard or options.robust is not None
        user_objects.require_same_function(model, initial, dataset, mesh.dp, tolerant)


def _has_prefix(options: Options, setup: Setup) -> bool:
    """Return whether the last bucket can sum the loss and the votes: a plain all-reduce of f32 or f64 on the host, by all ranks.

    On one node a second call costs less than the digits.
    """
    world = setup.mesh.world
    if len(world.layout.nodes) == 1 or world.size > step_sums.MAX_RANKS or not setup.mesh.only_dp:
        return False
    if options.strategy != "sync" or options.zero or options.compress != "none" or options.robust is not None or options.private:
        return False
    return bool(setup.buckets) and setup.storage == setup.dtype and namespace(setup.initial) is np


def _prefix(options: Options, setup: Setup, buffers: Buffers) -> step_sums.Prefix | None:
    """Return the array in which the loss and the votes are summed as digits; None if the gradient has no prefix.

    With --elastic their sum must follow the gradient's, since it proves that all ranks have that (see elastic/recover.py). With
    --guard it must end alike on all ranks after a damaged bucket. The gradient keeps an empty prefix, so that no bit changes.
    """
    if not setup.prefix:
        return None
    if options.elastic != "never" or options.guard:
        return step_sums.Prefix(np.zeros(setup.prefix, setup.dtype), rides=False)
    assert buffers.prefixed is not None
    return step_sums.Prefix(buffers.prefixed[: setup.prefix], rides=True)


def _balance(options: Options, dataset: Dataset, mesh: Mesh, grain: int) -> Balance | None:
    """Return the Balance that divides a batch by the ranks' speeds, if the options ask for one."""
    if options.balance == "equal":
        return None
    samples, dp = min(options.batch, dataset.train_samples), mesh.dp
    return Balance(dp.rank, dp.size, -(-samples // grain), samples * dataset.targets_a_sample, mesh.world.size // dp.size)


def _buckets_and_units(
    options: Options, model: Model, dtype: np.dtype, storage: np.dtype, bucket_bytes: int
) -> tuple[list[slice], list[slice]]:
    """Return two lists of slices of the flat layout: buckets to reduce gradients, and units in which shards are sent."""
    buckets = arena.buckets(model.layout, dtype.itemsize, bucket_bytes)
    if options.zero < 2:
        return buckets, buckets
    unit_bytes = options.bucket_bytes or max(SMALLEST_UNIT_BYTES, storage.itemsize * model.layout.size // UNITS)
    return buckets, zero.units(model, storage.itemsize, unit_bytes)


def _strategy(options: Options, setup: Setup, whole: Model, parameter: TiedParameter | None) -> Strategy:
    """Return the strategy that the options ask for. whole: the model of which `setup.model` is this rank's part."""
    model, mesh = setup.model, setup.mesh
    strategy = sharded(options.zero, _left_out(model, mesh, parameter))
    summed = options.strategy == "sync"
    if summed and (reducers := parts.build_reducers(options, model, setup.buckets, mesh.dp.size, mesh.tp.size > 1)):
        strategy = compressed(strategy, reducers)
    if options.robust is not None:
        strategy = robust(strategy, robust_rule(options.robust), options.robust_momentum)
    if options.optimizer == "muon":
        strategy = parts.with_muon(options, model, whole, strategy)
    if not summed:
        return parts.build_strategy(options, setup, strategy, parameter)
    if options.compress == "reproducible":
        strategy = reproducible(strategy)
    if setup.storage != setup.dtype:
        strategy = mixed(strategy)
    if options.redundancy and options.zero and mesh.dp.size > 1:
        strategy = redundant(strategy, whole=options.zero < 2)
    return strategy if parameter is None else tied(strategy, parameter, shards=options.zero > 0)


def _left_out(model: Model, mesh: Mesh, parameter: TiedParameter | None) -> list[slice]:
    """Return the slices of the gradient that another rank of the mesh also has; that rank counts them in the norm."""
    slices = [parameter.where] if parameter is not None and mesh.pp.rank else []
    if mesh.tp.rank:
        parameters = models.parameters(model)
        slices += [slice(slot.start, slot.stop) for slot in model.layout.slots if parameters[slot.name].whole is None]
    return slices
