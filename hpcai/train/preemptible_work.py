"""Lets a signal end the long work between two steps: evaluating, and loading from files.

The run saves the steps that it has made, and its next start does that work again.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from time import perf_counter

import numpy as np

from hpcai.common.text import counted, duration
from hpcai.common.xp import Array
from hpcai.data.dataset import Dataset
from hpcai.errors import Preempted
from hpcai.run.queue import signals
from hpcai.train import held_out
from hpcai.train.history import Evaluation
from hpcai.train.training import Training

LONG_EVALUATION_S = 600.0
"""An evaluation that will take longer gets a warning, unless --eval-samples is given."""

ESTIMATE_AFTER_S = 5.0
"""The first batches load kernels and files, so they say little about an evaluation's time."""

ADVISED_EVALUATION_S = 60.0


def evaluate(training: Training, dataset: Dataset) -> Evaluation:
    """Evaluate the model within `Replica.agreed`, and look for signals meanwhile. Collective.

    The ranks meet between batches, so a slow rank's share is no stall either.

    Raises: Preempted, after a checkpoint.
    """
    began = perf_counter()

    def between_batches(done: float) -> None:
        local = np.append(training.job.votes, perf_counter() - began)
        highest = training.comm.allreduce(local, "max", out=local)
        votes, elapsed_s = highest[:-1], float(highest[-1])
        total_s = elapsed_s / done
        if elapsed_s >= ESTIMATE_AFTER_S and total_s > LONG_EVALUATION_S:
            _warn_of_length(training, dataset.test_samples, total_s)
        if total_s - elapsed_s > signals.FINISH_WITHIN_S:
            _leave_if_asked(training, votes)

    return held_out.evaluate(training.replica, dataset, between_batches)


def _warn_of_length(training: Training, samples: int, seconds: float) -> None:
    if training.settings.eval_samples or training.reporter.has_warned_of_evaluation:
        return
    training.reporter.has_warned_of_evaluation = True
    advised = max(training.replica.mesh.dp.size, int(samples * ADVISED_EVALUATION_S / seconds))
    training.job.events.warn(
        f"evaluating {counted(samples, 'held-out sample')} will take about {duration(seconds)}, "
        f"and begins anew after a preemption; to evaluate fewer, add --eval-samples {advised}"
    )


@contextlib.contextmanager
def while_loading(training: Training) -> Iterator[None]:
    """Within this context a signal ends the reading of samples. Collective.

    The body must read before it changes any state.

    Raises: Preempted, after a checkpoint.
    """
    job = training.job
    try:
        with signals.stopping_slow_work(job.comm, lambda: signals.check(job.votes, job.step)):
            yield
    except Preempted:
        save_last_step(training)
        raise


def save_last_step(training: Training) -> None:
    """After a signal, save the last finished step and raise Preempted. Collective."""
    for callback in training.callbacks:
        callback.after_step(is_due=True)
    with training.replica.together(), training.replica.agreed():
        _leave_if_asked(training, training.comm.allreduce(training.job.votes, out="new"))


def _leave_if_asked(training: Training, votes: Array) -> None:
    """Save the present step and raise Preempted, if the ranks' votes ask for it. Collective."""
    step = training.progress.step
    if signals.check(votes, step):
        training.job.advance(step, votes)
        training.job.conclude_step(checkpoint=True, last=False)
