"""The ways to make a step. Each is a function of the `Training`, and a run uses one of them."""

from __future__ import annotations

from time import perf_counter

from hpcai.errors import DataError
from hpcai.train.step import StepUpToUpdate, train_step
from hpcai.train.training import RunTrainer, Training, load_batch


def plain_step(training: Training, run_up_to_update: StepUpToUpdate | None = None) -> None:
    """Make one step on the next batch, or let the strategy make its steps up to a sync point.

    run_up_to_update: replaces the step's computation and summation of gradients; see `train_step`.
    """
    replica = training.replica
    step = training.progress.step
    if replica.strategy.run(replica.state, RunTrainer(training, replica)):
        return
    load_started = perf_counter()
    x, target, samples = load_batch(
        training.device_dataset, training.batching, replica, step, training.sample_buffer
    )
    training.load_s = perf_counter() - load_started
    if training.failures.is_elastic:
        replica.undo.save(step, replica.persistent())
    with training.reporter.waiting.timing_step():
        report = train_step(
            replica, x, target, samples, step, training.schedule(step), run_up_to_update
        )
    training.complete_step(report)


def queued_step(training: Training) -> None:
    """Queue a step on the GPU, and report the step before."""
    step = training.progress.step
    queued = training.queued
    batches = training.batches
    assert queued is not None
    assert batches is not None

    def prefetch() -> None:
        # Loaders and users' objects may call a communicator, which the other thread is using now.
        if training.dataset.source().in_memory and not training.is_due(step + 1):
            batches.prefetch(step + 1)

    try:
        training.summed_votes = queued.queue(batches.get(step), training.schedule(step), prefetch)
    except (DataError, MemoryError):
        queued.settle_alone()
        raise
