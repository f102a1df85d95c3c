"""The protocol of strategies, which decide when and how replicas agree on the parameters.

A step computes gradients. The strategy decides how they are reduced, which parameters this rank
updates, and what ranks exchange afterwards. Wrappers return the same type, so strategies compose:
`redundant(compressed(sharded(1), reducers), has_full_gradients=True)`.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from typing import Any, Literal, NamedTuple, Protocol, TypeVar

import numpy as np

from hpcai.comm import Background, Communicator
from hpcai.common.xp import Array
from hpcai.data.dataset import Dataset
from hpcai.nn.layers import Params
from hpcai.nn.models import Model
from hpcai.optim.optimizers import Optimizer
from hpcai.optim.optimizers import State as OptimizerState
from hpcai.optim.scale import DeviceScale
from hpcai.parallel.mesh import Mesh
from hpcai.parallel.zero import FullGradients, Piece, ShardedGradients

State = Any
T = TypeVar("T")

Placement = Literal[
    "replicated", "shard", "mirror", "per_rank", "per_node", "owner_share", "global", "counter"
]


class PersistentArray(NamedTuple):
    """An array or a counter that outlives a step.

    Checkpoints, recovery, new ranks and undoing a step each loop over all of them.

    `placement` says which data-parallel ranks have the array. That decides which rank writes it,
    and what a new rank or another number of ranks gets:

        replicated   equal on every rank, flat in the model's layout. Each rank writes a chunk; a
                     new rank copies it from another rank.
        shard        this rank's `pieces` of a flat array. Another number of ranks reshards it.
        mirror       the pieces of `source_rank`, used if that rank is lost. It is not written.
        per_rank     different on every rank: a slice of the flat layout from `start`. Another
                     number of ranks gets their mean.
        per_node     this rank's chunk, from `start`, of the residual of its node's sum. Another
                     layout gets the same total.
        owner_share  this rank's chunk, from `start`, of an array that all ranks share: the
                     residual of the means that it computes.
        global       equal on every rank, in no layout. The first rank writes it; it is read only
                     into the same layout.
        counter      a JSON value, equal on every rank. `put` replaces the state's value, unless
                     their types differ.

    among: how many ranks, the first ones, have a per-rank array; 0 for all.
    early: whether a step changes it before the step is decided; a repeated step undoes that first.
    fallback: the checkpoint's array to start from, if the checkpoint has none of this name.
    """

    name: str
    placement: Placement
    array: Array | None = None
    pieces: Sequence[Piece] = ()
    source_rank: int = -1
    start: int = 0
    counter: Any = None
    put: Callable[[Any], None] | None = None
    among: int = 0
    early: bool = False
    fallback: str = ""


class Totals(NamedTuple):
    """What all ranks know when a step is *decided*, that is, after its last sum over ranks.

    A rank with the totals knows that all other ranks have the summed gradients, even if one of them
    fails now (see elastic/recover.py).

    targets: the number of targets in the global batch.
    comm_s: the seconds of communication.
    factor: the update multiplies gradients by it. `loss_sum` includes it already, and `grad_norm`
        after `finalize`.
    ranges: the observed activation ranges (see calibrated.py).
    on_device: the update's scale if the GPU decides the step (see train/optional/queued.py); the
        host then knows neither loss nor norm.
    """

    loss_sum: float
    targets: int
    grad_norm: float
    comm_s: float
    votes: Array
    factor: float = 1.0
    ranges: Array | None = None
    on_device: DeviceScale | None = None


class UpdateSlices(NamedTuple):
    """Contiguous elements that this rank updates, as a slice of each array that holds them.

    These are `Buffers.params`, `Buffers.grads`, the optimizer's state, and the flat layout.
    """

    params: slice
    grads: slice
    state: slice
    flat: slice


@dataclass
class Buffers:
    """The arrays of one rank.

    params: the parameters that the optimizer updates, flat or a shard.
    stored: the parameters that ranks send and layers read; `params` itself, or a 16-bit copy.
    grads: the gradients as sent, flat or a shard.
    optimizer: the optimizer's state by name.
    weights, gradients: the parameters and gradients as layers access them.
    segments: the slices that this rank updates.
    prefixed: `grads` with the `Setup.prefix` elements before it.
    """

    params: Array
    stored: Array
    grads: Array
    optimizer: OptimizerState
    weights: Sequence[Params]
    gradients: FullGradients | ShardedGradients
    segments: list[UpdateSlices]
    prefixed: Array | None = None


class Setup(NamedTuple):
    """The inputs of a strategy.

    initialize: fills runs of the flat parameters, each (start, array), with their initial values.
        Collective.
    xp: the library of the arrays.
    dtype: the dtype of arithmetic.
    storage: the dtype in which parameters and gradients are stored and sent.
    buckets: slices of the gradient that are reduced together.
    units: slices of the layout of which each rank owns a chunk.
    algorithm: the all-reduce algorithm.
    clip: the maximum norm of the gradient; 0 for no clipping.
    prefix: the number of elements before the gradient that the all-reduce of the last bucket sums
        too (see train/step_sums.py).
    executor: runs the transfers of ZeRO 2 and 3 beside the computation; None if they block.
    is_compressed: whether gradients pass through a codec, which takes them in `dtype`.
    """

    model: Model
    mesh: Mesh
    initialize: Callable[[Sequence[tuple[int, Array]]], None]
    xp: Any
    dtype: np.dtype
    storage: np.dtype
    optimizer: Optimizer
    buckets: list[slice]
    units: list[slice]
    algorithm: str
    clip: float
    prefix: int = 0
    executor: Background | None = None
    is_compressed: bool = False


class StepReport(NamedTuple):
    """The result of one step: sums over the global batch, gradient norm, seconds, votes.

    Only the times differ between ranks.
    """

    loss_sum: float
    targets: int
    grad_norm: float
    step_s: float
    comm_s: float
    votes: Array


class Role(NamedTuple):
    """This rank's role in the current step.

    group: the ranks that sum gradients and losses.
    groups: the number of such groups that divide a global batch.
    portion: the index of this rank's part of a global batch, and the number of parts.
    servers: how many ranks, the last ones, are parameter servers.
    lockstep: whether all ranks make each step together.
    asynchronous: whether the ranks' speeds decide which parts of which steps a rank computes.
    """

    group: Communicator
    groups: float
    portion: tuple[int, int]
    servers: int = 0
    lockstep: bool = True
    asynchronous: bool = False


class Batch(NamedTuple):
    """This rank's samples and targets of a step.

    samples: the number of samples in the global batch.
    spans: for packed windows on a GPU, the spans of their sequences, (b, context, 2).
    counted: for such windows, the number of targets that the loss counts, (1,) f64.

    If the host has not derived the last two from the targets, kernels do.
    """

    step: int
    x: Array
    target: Array
    samples: int
    spans: Array | None = None
    counted: Array | None = None


class Trainer(Protocol):
    """The services of the training loop for a strategy that makes its own steps.

    train/training.py implements them.

    mesh: the mesh of all ranks.
    dataset: on the replica's device if it fits.
    batch_size, seed: the size of the global batches, and the seed that shuffles them.
    step: the number of completed steps.
    total_steps: the steps of the whole run.
    votes: this rank's votes, for example to exit after a signal.
    """

    mesh: Mesh
    dataset: Dataset
    batch_size: int
    seed: int
    step: int
    total_steps: int
    votes: Array

    def next_steps(self) -> range:
        """Return the steps up to the next sync point, where the loop evaluates and saves."""

    def batch(self, step: int) -> Batch:
        """Return the part of a step's global batch that `Role.portion` names.

        The next call overwrites the samples.
        """

    def allocate(self) -> None:
        """Allocate the buffer of `batch` again, after the number of parts has changed."""

    def learning_rate(self, step: int) -> float:
        """Return the learning rate of a step."""

    def compute_and_update(self, batch: Batch) -> StepReport:
        """Run forward and backward, with the outermost strategy's hooks up to `update`."""

    def publish(self, report: StepReport) -> StepReport:
        """Call the outermost strategy's `publish`, and add its seconds to the report."""

    def timed(self) -> AbstractContextManager[None]:
        """Return a context in which the run measures how long this rank waits for other ranks."""

    def complete(self, reports: Sequence[StepReport], step_s: float) -> None:
        """Count and report the steps before a sync point.

        Args:
            reports: the steps' reports, summed over ranks.
            step_s: the mean seconds of a step.
        """


class Strategy(NamedTuple):
    """The functions by which replicas of one model agree.

    All but `init` take the state as their first argument.

    A step calls these, in this order:

        scale(step)               returns the factor of the loss's gradient, before backward
        filled(i)                 reduces bucket i of the gradients in place, once it is full
        finalize(totals)          runs when all buckets and the loss are summed; returns the totals
                                  with the gradient's norm
        update(totals, step, lr)  updates this rank's part of the parameters
        publish()                 exchanges the updated parameters

    The loop, checkpoints and recovery call these:

        role()        returns this rank's Role in the current step
        persistent()  lists the state that outlives a step
        restored()    derives the rest of the state, after the persistent arrays were loaded
        agreed()      a context in which all replicas have the parameters that they agree on, for
                      evaluations and checkpoints
        together()    a context for collective work between steps. Where ranks are not in lockstep
                      but continue after failures, the work counts on all ranks or on none, so that
                      a failure finds them all at the same point
        run(trainer)  makes and completes the steps up to the next sync point (see sync_points.py)
                      and returns True; returns False if the loop should make one synchronous step
                      instead
        hand_over(new_state, trainer)  after a failure, moves unfinished work into `new_state`, the
                      state of the surviving ranks; returns the summed reports of the steps that
                      this completes

    All functions but `scale`, `update`, `role` and `persistent` are collective.
    """

    init: Callable[[Setup], State]
    scale: Callable[[State, int], float]
    filled: Callable[[State, int], None]
    finalize: Callable[[State, Totals], Totals]
    update: Callable[[State, Totals, int, float], None]
    publish: Callable[[State], None]
    persistent: Callable[[State], list[PersistentArray]]
    restored: Callable[[State], None]
    agreed: Callable[[State], AbstractContextManager[None]]
    role: Callable[[State], Role]
    together: Callable[[State], AbstractContextManager[None]] = lambda state: nullcontext()
    run: Callable[[State, Trainer], bool] = lambda state, trainer: False
    hand_over: Callable[[State, State, Trainer], list[StepReport]] = (
        lambda state, new_state, trainer: []
    )


@dataclass
class Wrapped:
    """The state of a strategy that wraps another one. inner: the state of the wrapped strategy."""

    inner: State

    @property
    def buffers(self) -> Buffers:
        """Return the buffers of the innermost strategy."""
        buffers: Buffers = self.inner.buffers
        return buffers


def find_state(state: State, kind: type[T]) -> T | None:
    """Return the state of class `kind` among `state` and the states that it wraps, or None."""
    while state is not None:
        if isinstance(state, kind):
            return state
        state = getattr(state, "inner", None)
    return None


def get_state(state: State, kind: type[T]) -> T:
    """Return the state of class `kind` among `state` and the states that it wraps.

    There must be one.
    """
    match = find_state(state, kind)
    assert match is not None
    return match


def wrap_strategy(inner: Strategy, make: Callable[[State, Setup], State]) -> Strategy:
    """Return a strategy that delegates to `inner`, with its state wrapped by `make`.

    Callers override the functions that they change with `_replace`.
    """
    delegated = Strategy._make(map(_on_inner_state, inner))
    return delegated._replace(init=lambda setup: make(inner.init(setup), setup))


def _on_inner_state(function: Any) -> Any:
    return lambda state, *arguments: function(state.inner, *arguments)
