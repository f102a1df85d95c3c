"""Steps that keep a GPU busy: the host queues a step, and reads its loss during the next one.

    compute thread  forward, backward | wait for the last step | report it, take the next batch
    comm thread          full buckets |                        | votes, last buckets, sums,
                                      |                        | decision, update, publish

The GPU decides a step: it computes the update's scale from the sums, and skips the update if the
loss or the norm is not finite (see `DeviceScale`). The host *settles* the step later: it reads the
two numbers, and then reports the step or raises its error. That happens after the next backward
pass is queued, so the GPU has work, and before the next update is queued, so the parameters are
still those of a step that failed.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, NamedTuple

import numpy as np

from hpcai.comm import Deferred
from hpcai.comm import gpu_memory as memory
from hpcai.comm import gpu_streams as streams
from hpcai.common.xp import Array, namespace, to_library
from hpcai.errors import DataError, NonFiniteError
from hpcai.ops.gpu import cached_checks, update_launches
from hpcai.optim.optimizers import ELEMENTWISE
from hpcai.optim.scale import DeviceScale
from hpcai.parallel.waits import CommTimer
from hpcai.run.queue import signals
from hpcai.strategies import sharded
from hpcai.strategies.strategy import Batch, StepReport, Totals, find_state, get_state
from hpcai.strategies.wrappers.calibrated import Calibrated
from hpcai.strategies.wrappers.compressed import CompressionState
from hpcai.strategies.wrappers.mixed import Mixed, skips_overflow
from hpcai.train import step as steps
from hpcai.train.history import Progress
from hpcai.train.optional.prefetch import DeviceBatches
from hpcai.train.replica import Replica
from hpcai.train.reporting.reporter import Reporter
from hpcai.train.training import Callback, read_batch

LOSS, WEIGHT, SQUARES = range(3)
"""Positions in the sums of a step."""

DECISION_SCALE = 2
"""The position of the update's scale in a step's decision, after the loss and the norm."""

SHORTEST_STEP_S = 1e-6
"""About the resolution of CUDA's events."""


class GpuQueue(Callback):
    """Makes the steps on a GPU, unless the options need each step's result at once."""

    _queued: QueuedSteps | None = None

    @contextlib.contextmanager
    def stepping(self) -> Iterator[None]:
        """See Callback."""
        training = self.training
        dataset = training.device_dataset
        if can_queue(self.replica):
            self._queued = QueuedSteps(self.replica, training.progress, training.reporter)
            read = partial(read_batch, dataset, self.replica)
            xp = namespace(self.replica.params)
            self._batches = DeviceBatches(xp, read, training.sample_buffer, dataset.is_packed)
        yield

    def make_step(self) -> bool:
        """Queue a step, and report the step before."""
        if self._queued is None:
            return False
        training = self.training
        step = training.progress.step

        def prefetch() -> None:
            # Loaders and users' objects may call a communicator, which the other thread uses now.
            if training.dataset.source().in_memory and not training.is_due(step + 1):
                self._batches.prefetch(step + 1)

        try:
            batch = self._batches.get(step)
            training.summed_votes = self._queued.queue(batch, training.schedule(step), prefetch)
        except (DataError, MemoryError):
            self._queued.settle_alone()
            raise
        return True

    def after_step(self, is_due: bool) -> None:
        """Settle the step if its result is needed now."""
        if self._queued is not None and (is_due or self.training.summed_votes[signals.COMPARE]):
            self._queued.settle()


def can_queue(replica: Replica) -> bool:
    """Return whether the run is on a GPU, and the host needs no result before the update."""
    settings = replica.settings
    if namespace(replica.params) is np or not settings.is_sync:
        return False
    host_decides = (
        settings.is_elastic,  # survivors finish a step from its totals
        replica.balance is not None,  # it times each rank's own work
        settings.exact_micro_batch > 0,  # it repeats a step whose gradients do not fit the integers
        find_state(replica.state, Calibrated) is not None,  # the ranges are host arrays
        settings.own_optimizer,  # its scale is a number
        replica.untrained.exists,
        # A queued step is repeated when the loss scale changes, and would use its residuals twice.
        skips_overflow(replica.state) and find_state(replica.state, CompressionState) is not None,
    )
    return not any(host_decides)


class _Events(NamedTuple):
    """The CUDA events of a step, in their order.

    They follow its start, backward, the reduction of the gradients, the sum of their squares, the
    all-reduce of the scalars, the update, and the exchange after the update.
    """

    began: Any
    computed: Any
    reduced: Any
    squared: Any
    summed: Any
    updated: Any
    ended: Any


class _Pending(NamedTuple):
    """A step that is queued and not settled."""

    batch: Batch
    targets: int
    lr: float
    votes: Array
    events: _Events
    waits: CommTimer  # within forward and backward


class QueuedSteps:
    """Makes the steps of one replica on a GPU, counts them in `progress`, and reports them.

    Creating it is collective.
    """

    def __init__(self, replica: Replica, progress: Progress, reporter: Reporter | None):
        self._replica = replica
        self._progress = progress
        self._reporter = reporter
        xp = namespace(replica.params)
        self._xp = xp
        self._base = get_state(replica.state, sharded.Sharded)
        self._mixed = find_state(replica.state, Mixed)
        self._pending: _Pending | None = None
        self._is_builtin = not replica.settings.own_model
        self._checked_signatures: set[tuple[Any, ...]] = set()
        # Two sets, used in turn, since a step is queued before the previous one is settled.
        self._events = [_Events(*(xp.cuda.Event() for _ in _Events._fields)) for _ in range(2)]
        self._waits = [CommTimer(xp) for _ in range(2)]

        self._sums = replica.role.group.symmetric_empty(3, np.float64, xp)
        self._sums.fill(0)
        self._decision = xp.empty(3, np.float64)  # loss, gradient norm, scale of the update
        self._pinned = xp.cuda.alloc_pinned_memory(self._decision.nbytes)
        for events in self._events:  # an error may end the run before a step's copy to the host
            streams.keep_after(self, events.ended, self._pinned)
        weights = replica.model.loss.weights
        self._class_weights = None if weights is None else to_library(weights, xp)

        # Casts to 16 bits are fused into the norm's and the update's kernels, unless something else
        # changes the arrays in between.
        can_fuse = (
            self._mixed is not None and replica.settings.zero < 2 and replica.settings.prune is None
        )
        self._norm_narrows = can_fuse and replica.mesh.world.size == 1
        update_rounds = can_fuse and replica.optimizer_name in ELEMENTWISE
        self._scale = DeviceScale(
            self._decision[DECISION_SCALE], replica.buffers.stored if update_rounds else None
        )

    def queue(self, batch: Batch, lr: float, meanwhile: Callable[[], None]) -> Array:
        """Queue a step and settle the one before. Return the sums of this step's votes. Collective.

        Args:
            batch: on the device; it must not change until the step is settled.
            meanwhile: work for this thread while the other one communicates. It must not use a
                communicator.
        Raises: NonFiniteError, on all ranks, for the step before.
        """
        executor = self._replica.executor
        targets, _ = steps.targets_and_scale(self._replica, batch.target, batch.samples, batch.step)
        turn = batch.step % 2
        votes = signals.no_votes()
        step = _Pending(batch, targets, lr, votes, self._events[turn], self._waits[turn])
        step.events.began.record()
        try:
            loss_scale = self._loss_scale()
            unreduced = self._compute(step)
            previous = self._await_pending()
            if self._loss_scale() != loss_scale:
                # Rare: the scale changes after an f16 overflow, or a long time without one.
                unreduced = self._compute(step)
            executor.start(self._finish, step, unreduced)
            if isinstance(executor, Deferred):  # without a thread, the GPU gets its work first
                executor.wait()
            if previous is not None:
                self._report(*previous)
            meanwhile()
            executor.wait()
        except BaseException as error:
            executor.abandon(error)
            raise
        self._pending = step
        self._progress.step += 1
        return step.votes

    def settle(self) -> None:
        """Wait for the pending step, if there is one, and report it. Collective only if it raises.

        Raises: NonFiniteError, on all ranks, if its loss or gradient was not finite.
        """
        finished = self._await_pending()
        if finished is not None:
            self._report(*finished)

    def settle_alone(self) -> None:
        """Report the pending step if it succeeded, before this rank ends with another error.

        Not collective.
        """
        step = self._pending
        self._pending = None
        if step is not None and self._replica.executor.idle():
            with contextlib.suppress(Exception):  # the other error says more
                report = self._read(step)
                if math.isfinite(report.loss_sum) and math.isfinite(report.grad_norm):
                    self._report(step, report)

    def _await_pending(self) -> tuple[_Pending, StepReport] | None:
        """Wait for the pending step, check it, and return it with its report.

        The wait uses the transport, so the communicating thread must be idle.
        """
        step = self._pending
        self._pending = None
        if step is None:
            return None
        report = self._read(step)
        try:
            self._check(step.batch, report)
        except NonFiniteError:
            self._progress.step = step.batch.step
            raise
        return step, report

    def _loss_scale(self) -> float:
        return 1.0 if self._mixed is None else self._mixed.scale

    def _compute(self, step: _Pending) -> list[int]:
        """Queue forward, backward, the reduction of full buckets, and this rank's part of the sums.

        Return the indexes of the buckets that remain to be reduced.
        """
        replica = self._replica
        mesh = self._replica.mesh
        batch = step.batch
        _, scale = steps.targets_and_scale(replica, batch.target, batch.samples, batch.step)
        unreduced = [] if self._norm_narrows else list(range(len(replica.buckets)))
        signature = batch.x.shape, batch.x.dtype, batch.target.shape, batch.target.dtype
        is_checked = signature in self._checked_signatures
        with cached_checks.repeating(is_checked), step.waits.collecting():
            loss = steps.forward_and_backward(replica, batch, scale, unreduced)
        if self._is_builtin:  # a user's layers may call other operations in each step
            self._checked_signatures.add(signature)
        # tensor-parallel ranks all have the sum
        self._sums[LOSS] = loss if mesh.tp.rank == 0 else 0.0
        if replica.model.loss.is_weighted:
            # all ranks of a model have the same targets
            contributes = mesh.tp.rank == 0 and mesh.pp.rank == 0
            self._sums[WEIGHT] = self._weight_of(batch) if contributes else 0.0
        step.events.computed.record()
        replica.executor.wait()
        return unreduced

    def _weight_of(self, batch: Batch) -> Any:
        """Return the total weight of the batch's targets: `losses.weights_of` on the device."""
        if batch.counted is not None:
            return batch.counted[0]
        weigh = self._replica.model.loss.weigh
        if weigh is not None:
            return weigh(batch.target)
        assert self._class_weights is not None
        return self._class_weights[batch.target].sum()

    def _finish(self, step: _Pending, unreduced: list[int]) -> None:
        """Queue all of a step that follows backward.

        It runs on the communication thread, since MPI calls block the host.
        """
        replica = self._replica
        events = step.events
        step.votes[:] = replica.votes
        replica.role.group.allreduce(step.votes)
        for i in unreduced:
            steps.reduce_bucket(replica, i)
        totals = Totals(
            loss_sum=math.nan,
            targets=step.targets,
            grad_norm=math.nan,
            comm_s=math.nan,
            votes=step.votes,
            on_device=self._scale,
        )
        totals = replica.strategy.finalize(replica.state, totals)
        events.reduced.record()

        self._sum_squares()
        events.squared.record()
        replica.role.group.allreduce(self._sums)
        events.summed.record()
        self._decide(step.targets)

        steps.update(replica, totals, step.batch.step, step.lr)
        events.updated.record()
        replica.strategy.publish(replica.state)
        events.ended.record()

    def _sum_squares(self) -> None:
        """Queue this rank's part of the sum of the gradient's squares.

        A gradient that all replicas have counts only on the first one.
        """
        base = self._base
        buffers = self._base.buffers
        if self._norm_narrows:
            update_launches.narrow_and_sum_squares_into(
                self._sums[SQUARES], buffers.grads, buffers.gradients.flat
            )
            return
        local_spans = base.counted if base.shards or self._replica.mesh.dp.rank == 0 else []
        update_launches.sum_squares_into(
            self._sums[SQUARES], [buffers.grads[span] for span in local_spans]
        )

    def _decide(self, targets: int) -> None:
        """Queue the decision (loss, gradient norm, update's scale), and its copy to the host."""
        update_launches.decide_into(
            self._decision,
            self._sums,
            targets,
            by_weight=self._replica.model.loss.is_weighted,
            is_mean=self._replica.settings.loss_reduction != "sum",
            loss_scale=self._loss_scale(),
            limit=self._base.setup.clip,
        )
        memory.copy(self._xp, self._pinned.ptr, self._decision.data.ptr, self._decision.nbytes)

    def _read(self, step: _Pending) -> StepReport:
        """Wait until the GPU has ended a step, and return its report."""
        events = step.events
        streams.synchronize(
            events.ended, self._replica.mesh.world.transport, f"step {step.batch.step + 1}"
        )
        loss_sum, grad_norm = np.frombuffer(self._pinned, np.float64, 2).tolist()
        elapsed_ms = self._xp.cuda.get_elapsed_time
        exchanges = (
            (events.computed, events.reduced),
            (events.squared, events.summed),
            (events.updated, events.ended),
        )
        comm_s = sum(elapsed_ms(start, end) for start, end in exchanges) / 1e3
        comm_s += step.waits.take_seconds(all_ended=True)
        step_s = max(elapsed_ms(events.began, events.ended) / 1e3, SHORTEST_STEP_S)
        return StepReport(loss_sum, step.targets, grad_norm, step_s, comm_s, step.votes)

    def _check(self, batch: Batch, report: StepReport) -> None:
        """Adapt the scale of the loss, and raise the error that `train_step` would have raised.

        Collective if it raises.
        """
        replica = self._replica
        norm_is_finite = math.isfinite(report.grad_norm)
        if not math.isfinite(report.loss_sum):
            raise steps.non_finite_loss(replica, batch.x, batch.step, report.loss_sum)
        if not norm_is_finite and not skips_overflow(replica.state):
            # Compute the gradient again, only so that the error can name the parameter: the next
            # step may have overwritten it.
            steps.decide_step(replica, batch.x, batch.target, batch.samples, batch.step)
            raise sharded.non_finite_gradient(self._base, batch.step)
        if self._mixed is not None:
            self._mixed.adapt_scale(norm_is_finite, batch.step)

    def _report(self, step: _Pending, report: StepReport) -> None:
        """Add a settled step's loss to the progress, and pass the step to the reporter, if any."""
        self._progress.add_loss(report.loss_sum, report.targets)
        if self._reporter is None:
            return
        # ranks wait for each other on their GPUs
        self._reporter.waiting.add_step(report.comm_s, report.step_s)
        self._reporter.step(step.batch.step + 1, step.lr, report)
