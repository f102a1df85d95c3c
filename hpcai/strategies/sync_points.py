"""Sync points of strategies that make their own steps (see `Strategy.run`).

Such ranks do not sum losses and votes in each step. They sum the reports of all steps since the
last *sync point* at the next one. `Trainer.next_steps` sets the sync points. A sync point of local
SGD or synchronous gossip changes no parameter, so their results do not depend on the time of a sync
point.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from time import perf_counter
from typing import NamedTuple

import numpy as np

from hpcai.comm import first
from hpcai.common.xp import Array
from hpcai.data import sharding
from hpcai.errors import NonFiniteError
from hpcai.parallel.mesh import Mesh
from hpcai.strategies.strategy import Batch, StepReport, Trainer


class LocalSums(NamedTuple):
    """One rank's contribution to the steps between two sync points.

    sums: (steps, 2), each step's loss and gradient norm.
    waited_s: the seconds that the rank waited for other ranks.
    failure: the error that stopped the rank. A rank with a failure must put a NaN into `sums`.
    """

    sums: Array
    waited_s: float = 0.0
    failure: Exception | None = None


def train_step(trainer: Trainer, batch: Batch) -> StepReport:
    """Make a full step on this rank's part of a batch, and return its report."""
    return trainer.publish(trainer.compute_and_update(batch))


def run_to_sync_point(
    trainer: Trainer,
    steps: range,
    work: Callable[[], LocalSums],
    replicas: int,
    context: Callable[[], AbstractContextManager[None]] = nullcontext,
) -> None:
    """Let all ranks work on these steps, sum their contributions, and complete the steps.

    Collective.

    Args:
        work: makes this rank's share of the steps.
        replicas: the number of gradient norms in a step's sum.
        context: encloses the work and the sum (see `Strategy.together`).
    Raises: the failure of the first rank that has one, on all ranks.
    """
    # A rank may notice a failure anywhere in here, and all ranks must then be at the same point.
    with context():
        started = perf_counter()
        with trainer.timed():
            sums, waited_s, failure = work()
        step_s = (perf_counter() - started) / len(steps)
        comm_s = waited_s / len(steps)
        votes = trainer.votes.copy()
        reports = []
        for step, (loss, norm) in zip(steps, sums.tolist(), strict=True):
            # Only the first rank reports the targets, since reports are summed.
            targets = _global_targets(trainer, step) if trainer.mesh.dp.rank == 0 else 0
            reports.append(StepReport(loss, targets, norm, step_s, comm_s, votes))
        summed, mean_step_s = sum_reports(trainer.mesh, reports, replicas, failure)
    trainer.complete(summed, mean_step_s)


def _global_targets(trainer: Trainer, step: int) -> int:
    """Return the number of targets in a step's global batch; an epoch's last one may be short."""
    samples = trainer.dataset.train_samples
    batch_size = trainer.batch_size
    step_in_epoch = step % sharding.steps_per_epoch(samples, batch_size)
    remaining = samples - step_in_epoch * batch_size
    return min(batch_size, remaining) * trainer.dataset.targets_a_sample


def sum_reports(
    mesh: Mesh, reports: Sequence[StepReport], replicas: int, failure: Exception | None
) -> tuple[list[StepReport], float]:
    """Sum the reports of some steps over data-parallel ranks. Collective.

    replicas: the number of gradient norms in a step's sum.
    failure: the error that stopped this rank, if any; one of its reports then has a NaN.

    Returns: reports with summed losses and targets, the mean gradient norm and, in the last report,
        the summed votes; and the mean seconds of a step.
    Raises: the failure of the first rank that has one, on all ranks.
    """
    comm = mesh.dp
    table = np.array(
        [
            (
                report.loss_sum,
                report.targets,
                report.grad_norm / replicas,
                report.step_s / comm.size / len(reports),
            )
            for report in reports
        ]
    )
    sums = np.concatenate([table.reshape(-1), reports[-1].votes])
    comm.allreduce(sums)
    votes = sums[table.size :]
    table = sums[: table.size].reshape(table.shape)
    if not np.isfinite(table).all():
        raise first(mesh.world, failure) or NonFiniteError("the loss of a replica became infinite")
    summed = [
        report._replace(
            loss_sum=float(loss),
            targets=int(targets),
            grad_norm=float(norm),
            votes=np.zeros_like(votes),
        )
        for report, (loss, targets, norm, _) in zip(reports, table, strict=True)
    ]
    summed[-1] = summed[-1]._replace(votes=votes)
    step_times = table[:, -1]
    return summed, float(step_times.sum())
