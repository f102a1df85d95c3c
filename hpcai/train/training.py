"""One rank's training: the state that its steps change, and the batches that they take."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import cached_property
from typing import Any

import numpy as np

from hpcai.comm import Communicator
from hpcai.common.integers import ceil_div
from hpcai.common.xp import Array, namespace, to_host, to_library
from hpcai.data import augment, transforms
from hpcai.data.dataset import Dataset
from hpcai.data.source import BatchDivision
from hpcai.monitor.steps import KEPT_STEPS
from hpcai.nn.losses import append_sample_weights
from hpcai.run.job import Job
from hpcai.run.queue import signals
from hpcai.run.saving import Saver
from hpcai.strategies.strategy import Batch, StepReport
from hpcai.train import step
from hpcai.train.builders import device
from hpcai.train.builders.parts import build_schedule
from hpcai.train.checkpoints.contents import ReplicaState
from hpcai.train.history import Evaluation, Progress
from hpcai.train.replica import Replica
from hpcai.train.reporting.reporter import Reporter
from hpcai.train.settings import TrainingSettings

SYNC_INTERVAL_S = 5.0
"""The target time between two sync points, which bounds the delay of metrics, signals, errors."""

MIN_STEP_S = 1e-6
"""A lower bound on a measured step, so that nothing is divided by zero."""


class Callback:
    """An optional feature, with its state and its hooks (see optional/). Hooks are collective."""

    def __init__(self, training: Training):
        self.training = training
        self.settings = training.settings

    @property
    def replica(self) -> Replica:
        """The present replica, which a recovery replaces."""
        return self.training.replica

    @staticmethod
    def check(settings: TrainingSettings, dataset: Dataset, comm: Communicator) -> None:
        """Raise UsageError, before any file is written, if the feature cannot work."""

    def start(self, resumes: bool) -> None:
        """Read files, before a fresh run moves them aside. Ranks that join later skip this."""

    def stepping(self) -> AbstractContextManager[None]:
        """Return a context around the steps of one set of ranks."""
        return nullcontext()

    def make_step(self) -> bool:
        """Make the next step in place of the loop, or return False."""
        return False

    def before_gradients(self) -> None:
        """Follow the loading of a batch."""

    def on_report(self, report: StepReport) -> None:
        """See a finished step. It must not communicate, since a recovery calls it too."""

    def after_step(self, is_due: bool) -> None:
        """Work between steps. is_due: whether an evaluation, a checkpoint or the end follows."""

    def after_epoch(self, record: dict[str, Any], is_complete: bool) -> None:
        """See or change an evaluation's record, before it is stored and printed.

        is_complete: whether an epoch has ended.
        """

    def wants_checkpoint(self) -> bool:
        """Return whether to save this step."""
        return False

    def wants_stop(self) -> bool:
        """Return whether the run ends with this step."""
        return False

    def summary(self) -> dict[str, Any]:
        """Return entries for summary.json. One named "text" is printed instead."""
        return {}


class Training:
    """One rank's training: the state that steps change.

    Attributes:
        total_steps: those of the settings, unless a callback has shortened the run.
        decide_step: a callback's replacement of `step.decide_step`, if any.
        summed_votes: the sums of all ranks' votes in the last step.
        steps_until_sync: the most steps between two sync points, if a strategy makes its own.
        last_evaluation: by the present ranks, if any.
        device_dataset: the data set, on the replica's device if it fits.
    """

    def __init__(
        self,
        job: Job,
        settings: TrainingSettings,
        replica: Replica,
        progress: Progress,
        callbacks: Iterable[type[Callback]],
    ):
        self.job = job
        self.settings = settings
        self.replica = replica
        self.progress = progress
        self.total_steps = settings.total_steps
        self.schedule = build_schedule(settings)
        self.decide_step: step.StepUpToUpdate | None = None
        self.summed_votes = signals.no_votes()
        self.steps_until_sync = 1
        self.last_evaluation: Evaluation | None = None
        xp = np if settings.augment else namespace(replica.params)  # they run on the host
        self.device_dataset = device.to_device(replica.dataset, xp)
        self._give_state_to_job()
        self.callbacks = [callback(self) for callback in callbacks]

    @cached_property
    def reporter(self) -> Reporter:
        """Made at its first use, so that its clock and its energy meter leave out the start."""
        return Reporter(self.job, self.settings, self.replica, self.progress)

    @property
    def dataset(self) -> Dataset:
        """The data set, on the host."""
        return self.replica.dataset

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
    def has_begun(self) -> bool:
        """Whether the run has made a step."""
        return self.progress.step > 0

    def is_due(self, step: int) -> bool:
        """Return whether an evaluation, a checkpoint or the end is due after this step."""
        every = self.settings.checkpoint_steps
        return (
            step % self.settings.per_epoch == 0
            or step == self.total_steps
            or (every > 0 and step % every == 0)
            or self.evaluates_after(step)
        )

    def evaluates_after(self, step: int) -> bool:
        """Return whether --eval-steps asks for an evaluation after this step."""
        every = self.settings.eval_steps
        return every > 0 and step % every == 0

    def checkpoints_to_fit(self) -> int:
        """Return how many more checkpoints must fit into the store; 0 if unknown. Collective."""
        if self.settings.prune is not None:  # it shrinks checkpoints by an unknown amount
            return 0
        keeps_best = self.settings.keep_best is not None
        missing = self.saver.checkpoints_to_fit(self.progress.step, keeps_best)
        interval = min(self.settings.checkpoint_steps, self.settings.per_epoch)
        if not interval:
            return 1
        # The run writes at least this many, unless it ends early.
        left = (self.total_steps - 1) // interval - self.progress.step // interval + 1
        return min(left, missing)

    def _give_state_to_job(self) -> None:
        self.replica.votes = self.job.votes
        self.job.state = ReplicaState(self.settings, self.replica, self.progress)

    def close(self) -> None:
        """Drop the callbacks, which refer to this object: a cycle would keep the replica alive."""
        self.callbacks = []
        self.decide_step = None

    def allocate(self) -> None:
        """Allocate the buffer for this rank's samples of a batch."""
        batch = self.settings.full_batch
        unit_samples = (
            self.replica.settings.exact_micro_batch or 1
        )  # ranks divide a batch in such units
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
        for callback in self.callbacks:
            callback.on_report(report)
        self.reporter.step(self.progress.step, self.schedule(self.progress.step - 1), report)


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
        self.batch_size = training.settings.batch
        self.seed = training.settings.seed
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
        x, target, samples = load_batch(self.dataset, self._replica, step, training.sample_buffer)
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
    dataset: Dataset, replica: Replica, step: int, rows: Array, part: int | None = None
) -> tuple[Array, Array, int]:
    """Return this rank's samples and targets on the replica's device, and the global batch size.

    Args:
        rows: the buffer for the samples; see `sample_buffer`.
        part: another data-parallel rank, whose samples to return instead. Only for data in memory.
    """
    xp = namespace(replica.params)
    x, target, global_batch = read_batch(dataset, replica, step, rows, part)
    return to_library(x, xp), to_library(target, xp), global_batch


def read_batch(
    dataset: Dataset, replica: Replica, step: int, rows: Array, part: int | None = None
) -> tuple[Array, Array, int]:
    """Return (samples, targets, global batch size) as `load_batch` does, without moving them.

    The arrays stay in the data's library, numpy or cupy.
    """
    settings = replica.settings
    local_part, parts = replica.role.portion
    if part is None:
        part = local_part
    division = BatchDivision(
        settings.batch, settings.seed, parts, settings.exact_micro_batch or 1, tuple(replica.shares)
    )
    source = dataset.source()
    x, target, sample_indices, global_batch = source.share(step, division, part, rows)
    if settings.augment:
        epoch = step // settings.per_epoch
        seeds = transforms.sample_seeds(settings.seed, epoch, to_host(sample_indices))
        x = augment.augment_batch(
            settings.augment, x, seeds, dataset.shift, settings.image_channels == "first"
        )
    if dataset.sample_weights is not None:
        target = append_sample_weights(target, dataset.sample_weights[sample_indices])
    return x, target, global_batch


def sample_buffer(dataset: Dataset, samples: int, replica: Replica) -> Array:
    """Return a buffer for this many samples; see SampleSource.new_buffer."""
    return dataset.source().new_buffer(samples, replica.params.dtype)
