"""One rank's training: the state that its steps change, and the batches that they take."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from functools import cached_property, partial
from pathlib import Path
from typing import NamedTuple

import numpy as np

from hpcai.comm import Communicator, Membership
from hpcai.core.integers import ceil_div
from hpcai.core.xp import Array, namespace, to_host, to_library
from hpcai.data import augment, sharding, transforms
from hpcai.data.dataset import Dataset
from hpcai.data.source import BatchDivision
from hpcai.data.text import Tokens
from hpcai.monitor.steps import KEPT_STEPS
from hpcai.nn.losses import append_sample_weights
from hpcai.optim.schedules import Schedule
from hpcai.run import signals
from hpcai.run.job import Job
from hpcai.run.saving import Saver
from hpcai.strategies.strategy import Batch, StepReport
from hpcai.train import step
from hpcai.train.builders import device
from hpcai.train.checkpoints.contents import ReplicaState
from hpcai.train.checkpoints.origins import Origins
from hpcai.train.groups import (
    Batching,
    Checkpointing,
    EarlyStopping,
    Failures,
    GuardSettings,
    ModelSettings,
    TextSample,
)
from hpcai.train.history import Evaluation, Progress
from hpcai.train.plan import TrainingPlan
from hpcai.train.prefetch import DeviceBatches
from hpcai.train.queued import QueuedSteps, can_queue
from hpcai.train.replica import Replica
from hpcai.train.reporting.reporter import Reporter

SYNC_INTERVAL_S = 5.0
"""The target time between two sync points, which bounds the delay of metrics, signals, errors."""

MIN_STEP_S = 1e-6
"""A lower bound on a measured step, so that nothing is divided by zero."""


class RankState(NamedTuple):
    """What a rank replaces when the set of ranks changes."""

    comm: Communicator
    replica: Replica
    progress: Progress


@dataclass
class Training:
    """One rank's training: the state that steps change, and all that a recovery needs."""

    job: Job
    plan: TrainingPlan
    """For the loop, and for rebuilding a replica. Steps read the groups below."""
    dataset: Dataset
    membership: Membership
    replica: Replica
    progress: Progress
    reporter: Reporter
    schedule: Schedule
    total_steps: int
    summed_votes: Array = field(default_factory=signals.no_votes)
    """The sums of all ranks' votes in the last step."""
    lost: list[int] = field(default_factory=list)
    """The ranks that failed before the last recovery."""
    failed_at: float = 0.0
    """The time at which this failure was noticed, in seconds since 1970."""
    steps_until_sync: int = 1
    """The maximum of steps between two sync points, for a strategy that makes its own steps."""
    stalled_step: int = -1
    """The step after which ranks last stalled and began again although none had failed."""
    last_evaluation: Evaluation | None = None
    """The last evaluation by the present ranks; None after ranks have failed or joined."""
    is_replacement: bool = False
    """Whether this rank was started in place of a failed rank."""
    in_script: bool = False
    """Whether a program continues after the run, on ranks that were there from the start."""
    reserved_steps: int = 0
    """The steps of this start that the ledger's file lists, in a private run."""
    load_s: float = 0.0
    """The seconds that this rank spent loading its samples of the last step."""
    tokens: Tokens | None = None
    """The tokenizer for --sample-bytes, if read before the files of --weights were moved aside."""
    sample_buffer: Array = field(default_factory=lambda: np.empty(0))
    origins: Origins = field(init=False)
    model: ModelSettings = field(init=False)
    text_sample: TextSample | None = field(init=False)
    batching: Batching = field(init=False)
    checkpointing: Checkpointing = field(init=False)
    early_stopping: EarlyStopping = field(init=False)
    failures: Failures = field(init=False)
    guard: GuardSettings | None = field(init=False)
    privacy: Mapping[str, float] | None = field(init=False)
    device_dataset: Dataset = field(init=False)
    """The data set, on the replica's device if it fits."""
    queued: QueuedSteps | None = field(init=False, default=None)
    """Makes the steps on a GPU, unless the options need each step's result at once."""
    batches: DeviceBatches | None = field(init=False, default=None)
    """The batches of the queued steps."""

    def __post_init__(self) -> None:
        """Copy the plan's groups, place the data, and set up the buffer and a GPU's step queue."""
        plan = self.plan
        self.origins = plan.origins
        self.model = plan.model
        self.text_sample = plan.text_sample
        self.batching = plan.batching
        self.checkpointing = plan.checkpointing
        self.early_stopping = plan.early_stopping
        self.failures = plan.failures
        self.guard = plan.guard
        self.privacy = plan.privacy
        self._give_state_to_run()
        xp = namespace(self.replica.params)
        if plan.batching.augmentations:  # they run on the host
            self.device_dataset = self.dataset
        else:
            self.device_dataset = device.to_device(self.dataset, xp)
        self.reset_for_new_ranks()
        self.queued = queued_steps(plan, self.replica, self.progress, self.reporter)
        if self.queued is not None:
            read = partial(read_batch, self.device_dataset, plan.batching, self.replica)
            self.batches = DeviceBatches(
                xp, read, self.sample_buffer, self.device_dataset.is_packed
            )

    @property
    def comm(self) -> Communicator:
        """The ranks that train."""
        return self.job.comm

    @property
    def saver(self) -> Saver:
        """Writes the run's checkpoints."""
        assert self.job.saver is not None
        return self.job.saver

    @property
    def folder(self) -> Path:
        """The folder that the run writes into."""
        return self.plan.outputs.folder

    @cached_property
    def per_epoch(self) -> int:
        """Steps in an epoch."""
        return sharding.steps_per_epoch(self.dataset.train_samples, self.batching.size)

    @property
    def has_begun(self) -> bool:
        """Whether the run has made a step, or has recovered from a failure in its first one.

        The ledger of a private run counts such a failed step too.
        """
        return self.progress.step > 0 or self.failed_at > 0

    def is_due(self, step: int) -> bool:
        """Return whether an evaluation, a checkpoint or the end is due after this step."""
        every = self.checkpointing.every_steps
        return (
            step % self.per_epoch == 0
            or step == self.total_steps
            or (every > 0 and step % every == 0)
        )

    def checkpoints_to_fit(self) -> int:
        """Return how many more checkpoints must fit into the store; 0 if unknown. Collective."""
        if self.plan.pruning is not None:  # it shrinks checkpoints by an unknown amount
            return 0
        # One more than are kept, since an old checkpoint is deleted after the new one is complete.
        max_stored = self.checkpointing.keep + 1
        if self.early_stopping.keep_best is not None:
            max_stored += 1
        missing = max_stored - self.comm.on_root(lambda: len(self.saver.store.names()))
        interval = min(self.checkpointing.every_steps, self.per_epoch)
        if not interval:
            return 1
        # The run writes at least this many, unless it ends early.
        left = (self.total_steps - 1) // interval - self.progress.step // interval + 1
        return min(left, max(1, missing))

    def switch_to(self, state: RankState) -> None:
        """Continue with this state, among its ranks."""
        self.replica = state.replica
        self.progress = state.progress
        self._give_state_to_run()
        self.job.switch_to(state.comm, state.progress.step)
        self.reporter.switch_ranks(state.replica, state.progress)

    def bind_source(self) -> None:
        """Let the present ranks share the training samples.

        The other splits are read by index, which needs no ranks.

        Collective.
        """
        with self.replica.together():
            self.dataset.source().bind(self.comm, self.replica.role.asynchronous)

    def _give_state_to_run(self) -> None:
        self.replica.votes = self.job.votes
        self.job.state = ReplicaState(self.plan.record, self.replica, self.progress)

    def reset_for_new_ranks(self) -> None:
        """Reset what depends on the set of ranks, after it has changed."""
        self.last_evaluation = None
        self.steps_until_sync = 1
        self.reserved_steps = 0
        self.allocate()

    def allocate(self) -> None:
        """Allocate the buffer for this rank's samples of a batch."""
        batch = min(self.batching.size, self.dataset.train_samples)
        unit_samples = self.replica.fixed_micro_batch or 1  # ranks divide a batch in such units
        shares = self.replica.shares
        units = ceil_div(batch, unit_samples)
        rank, parts = self.replica.role.portion
        if shares:
            max_units = ceil_div(units * shares[rank], sum(shares))
        else:
            max_units = ceil_div(units, parts)
        max_samples = min(batch, max_units * unit_samples)
        self.sample_buffer = sample_buffer(self.device_dataset, max_samples, self.replica)

    def complete_step(self, report: StepReport) -> None:
        """Count and report a step."""
        self.progress.add(report.loss_sum, report.targets)
        self.summed_votes = report.votes
        self.job.advance(self.progress.step, report.votes)
        balance = self.replica.balance
        if balance is not None:
            update_s = self.replica.update_s
            samples_s = report.step_s - report.comm_s - update_s
            if samples_s > 0:  # the time is unknown if a rank failed in the step
                balance.record(samples_s + self.load_s, update_s, report.targets)
            timings = report.votes[signals.COUNT :]  # the ranks' timings follow the votes
            if balance.rebalance(timings.tolist()):
                self.allocate()
        self.reporter.step(self.progress.step, self.schedule(self.progress.step - 1), report)


def queued_steps(
    plan: TrainingPlan, replica: Replica, progress: Progress, reporter: Reporter | None
) -> QueuedSteps | None:
    """Return the queue of GPU steps; None on a CPU, or if the host needs each result at once."""
    if plan.privacy is not None:
        return None
    if not can_queue(replica, plan.strategy, plan.optimizer, plan.failures):
        return None
    return QueuedSteps(
        replica,
        progress,
        reporter,
        own_model=plan.model.is_own,
        zero=plan.parallelism.zero,
        prunes=plan.pruning is not None,
    )


class RunTrainer:
    """The Trainer of strategies/strategy.py, for a run at its current step.

    replica: the run's replica, or during a recovery its successor.
    """

    def __init__(self, training: Training, replica: Replica):
        self._training = training
        self._replica = replica
        self.mesh = replica.mesh
        self.votes = replica.votes
        self.dataset = training.device_dataset
        self.batch_size = training.batching.size
        self.seed = training.batching.seed
        self.step = training.progress.step
        self.total_steps = training.total_steps

    def next_steps(self) -> range:
        """Return the steps up to the next sync point.

        That is when an evaluation, a checkpoint or the end is due, or after about SYNC_INTERVAL_S.
        """
        latest = self.step + self._training.steps_until_sync
        for end in range(self.step + 1, latest):
            if self._training.is_due(end):
                return range(self.step, end)
        return range(self.step, latest)

    def batch(self, step: int) -> Batch:
        """Return this rank's part of a step's global batch."""
        training = self._training
        x, target, samples = load_batch(
            self.dataset, training.batching, self._replica, step, training.sample_buffer
        )
        return Batch(step, x, target, samples)

    def allocate(self) -> None:
        """Allocate the buffer for this rank's samples again."""
        self._training.allocate()

    def learning_rate(self, step: int) -> float:
        """Return the learning rate of a step."""
        return self._training.schedule(step)

    def compute_and_update(self, batch: Batch) -> StepReport:
        """Make a step up to the update."""
        lr = self.learning_rate(batch.step)
        return step.compute_and_update(
            self._replica, batch.x, batch.target, batch.samples, batch.step, lr
        )

    def publish(self, report: StepReport) -> StepReport:
        """Make the exchange that ends a step."""
        return step.publish_parameters(self._replica, report)

    def timed(self) -> AbstractContextManager[None]:
        """Return the context that measures waiting."""
        return self._training.reporter.waiting.timing_step()

    def complete(self, reports: Sequence[StepReport], step_s: float) -> None:
        """Count and report these steps, and set the distance to the next sync point."""
        steps_per_interval = int(SYNC_INTERVAL_S / max(step_s, MIN_STEP_S))
        self._training.steps_until_sync = max(1, min(steps_per_interval, KEPT_STEPS // 2))
        for report in reports:
            self._training.complete_step(report)


def load_batch(
    dataset: Dataset,
    batching: Batching,
    replica: Replica,
    step: int,
    rows: Array,
    part: int | None = None,
) -> tuple[Array, Array, int]:
    """Return this rank's samples and targets on the replica's device, and the global batch size.

    Args:
        rows: the buffer for the samples; see `sample_buffer`.
        part: another data-parallel rank, whose samples to return instead. Only for data in memory.
    """
    xp = namespace(replica.params)
    x, target, global_batch = read_batch(dataset, batching, replica, step, rows, part)
    return to_library(x, xp), to_library(target, xp), global_batch


def read_batch(
    dataset: Dataset,
    batching: Batching,
    replica: Replica,
    step: int,
    rows: Array,
    part: int | None = None,
) -> tuple[Array, Array, int]:
    """Return (samples, targets, global batch size) as `load_batch` does, without moving them.

    The arrays stay in the data's library, numpy or cupy.
    """
    local_part, parts = replica.role.portion
    if part is None:
        part = local_part
    division = BatchDivision(
        batching.size, batching.seed, parts, replica.fixed_micro_batch or 1, tuple(replica.shares)
    )
    source = dataset.source()
    x, target, sample_indices, global_batch = source.share(step, division, part, rows)
    if batching.augmentations:
        epoch = step // sharding.steps_per_epoch(len(source), batching.size)
        seeds = transforms.sample_seeds(batching.seed, epoch, to_host(sample_indices))
        x = augment.augment_batch(
            batching.augmentations, x, seeds, dataset.shift, batching.channels_first
        )
    if dataset.sample_weights is not None:
        target = append_sample_weights(target, dataset.sample_weights[sample_indices])
    return x, target, global_batch


def sample_buffer(dataset: Dataset, samples: int, replica: Replica) -> Array:
    """Return a buffer for this many samples; see SampleSource.new_buffer."""
    return dataset.source().new_buffer(samples, replica.params.dtype)
