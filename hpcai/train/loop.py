"""A whole run of training, from its options to its results."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import nullcontext
from typing import Any

from hpcai.comm import Communicator
from hpcai.monitor import Sink
from hpcai.parallel.pipeline import StepDropped
from hpcai.run.queue import signals
from hpcai.train import optional, preemptible_work, start
from hpcai.train.checkpoints import resume
from hpcai.train.epoch import RunResult, after_step, finish
from hpcai.train.options.options import Options
from hpcai.train.planning import resolve
from hpcai.train.setup.data import storing_tokens
from hpcai.train.step import train_step
from hpcai.train.training import RunTrainer, Training, load_batch


def run_to_end(
    options: Options, comm: Communicator, sinks: Sequence[Sink] = (), in_script: bool = False
) -> RunResult:
    """Train as the options say. Collective; raises the errors of `hpcai.fit`.

    sinks: receive the run's events on rank 0.
    in_script: tells a supervisor that a program continues afterwards.
    """
    with (
        start.checked_settings(options, comm, in_script) as settings,
        storing_tokens(settings) as tokens,
    ):
        if supervise := optional.supervisor(settings):  # it starts and restarts `train`
            return supervise(train, settings, comm, sinks, in_script, tokens)
        with signals.stopping_slow_work(comm):
            settings, dataset = resolve.draft(settings, comm, tokens)  # the data and its defaults
        with start.new_job(settings, comm, sinks).opened() as job:  # locks the run's folder
            with signals.stopping_slow_work(comm):
                settings = resolve.finalize(settings, dataset, comm)
                replica = resume.replica_for(settings, dataset, comm)  # model, mesh and optimizer
            with start.resumed_or_fresh(job, replica) as training:
                return train(training)


def train(training: Training) -> RunResult:
    """Make all remaining steps, and write the results. Collective."""
    reads_files = training.settings.is_sync and training.dataset.source().in_files
    with start.stepping(training):
        after_step(training)  # a resumed run may have work due
        while training.job.step < training.total_steps and not training.job.is_concluded:
            try:
                with preemptible_work.while_loading(training) if reads_files else nullcontext():
                    _step(training)
            except StepDropped:  # a signal came in a long step
                preemptible_work.save_last_step(training)
            after_step(training)  # evaluations, checkpoints and signals
    return finish(training)


def _step(training: Training) -> None:
    """Make one step, unless a callback or the strategy makes its own."""
    replica = training.replica
    step = training.progress.step
    for callback in training.callbacks:
        if callback.make_step():
            return
    has_made_steps = replica.strategy.run(replica.state, RunTrainer(training, replica))
    if has_made_steps:
        return

    x, target, samples = load_batch(training.device_dataset, replica, step, training.sample_buffer)
    for callback in training.callbacks:
        callback.before_gradients()
    with training.reporter.waiting.timing_step():
        # Backward starts the mean of each bucket that it has filled. The update waits for them.
        lr = training.schedule(step)
        report = train_step(replica, x, target, samples, step, lr, training.decide_step)
    training.complete_step(report)


def fit(options: Options, comm: Communicator) -> dict[str, Any]:
    """Train with `run_to_end`, and return only the summary. Collective."""
    return run_to_end(options, comm).summary
