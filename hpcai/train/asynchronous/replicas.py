"""Steps of replicas that differ (see strategies/decentralised/replicas.py): ranks do not sum losses and votes in each step, but
when they *meet*.

They meet where all are needed anyway, for an evaluation, a checkpoint or the end, and about every MEETING_S seconds between, so
that metrics, signals and errors wait no longer than that. All reports of the steps since the last meeting are summed then. A
meeting changes no parameter, so results do not depend on when ranks meet.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable, Sequence

import numpy as np

from hpcai.core.xp import Array
from hpcai.data import sharding
from hpcai.errors import NonFiniteError
from hpcai.monitor.steps import KEPT_STEPS
from hpcai.strategies.strategy import StepReport
from hpcai.train import step
from hpcai.train.replica import Replica
from hpcai.train.run import TrainingRun, batch_of

MEETING_S = 5.0
"""About how long ranks go on without a meeting."""


def make_steps(run: TrainingRun) -> None:
    """Make steps on this rank's samples until ranks meet, and complete their reports. Collective.

    Raises: NonFiniteError, on all ranks alike, if the loss or a gradient of any replica is NaN or infinite.
    """
    replica, reports = run.replica, run.alone.reports
    assert replica.apart is not None
    while True:
        with run.reporter.waiting.counted():
            _step_alone(run, run.progress.step + len(reports))
        if len(reports) >= run.until_meeting or run.is_due(run.progress.step + len(reports)):
            break
    replica.apart.carrier.wait()
    with replica.apart.together():
        known, step_s = _summed(replica, reports, replica.mesh.dp.size, run.alone.failure)
    _complete(run, known, step_s)


def make_up(run: TrainingRun, replica: Replica) -> list[StepReport]:
    """After a failure: make the exchange that it prevented, if any, among the ranks of `replica`, this rank's new one. Return the
    reports of the steps since ranks last met, summed over the ranks that are left. `run` does not change. Collective.

    Raises: as `make_steps`.
    """
    reports = run.alone.reports
    if run.alone.owes:
        replica.strategy.scale(replica.state, run.progress.step + len(reports) - 1)  # the strategy learns the number of the step
        replica.strategy.publish(replica.state)
    return _summed(replica, reports, replica.mesh.dp.size, run.alone.failure)[0] if reports else []


def until_meeting(run: TrainingRun) -> int:
    """Return after how many steps ranks meet next: when work for all is due, or when it is time."""
    return next(n for n in itertools.count(1) if n >= run.until_meeting or run.is_due(run.progress.step + n))


def targets(run: TrainingRun, steps: range) -> list[int]:
    """Return the numbers of targets in the batches of these steps."""
    data = run.placed
    batches = (sharding.global_batch(data.train_samples, run.options.batch, run.options.seed, at) for at in steps)
    return [len(batch) * data.targets_a_sample for batch in batches]


def reports(replica: Replica, sums: Array, targets: Sequence[int], took_s: float, waited_s: float) -> list[StepReport]:
    """Return this rank's share of the reports of some steps. sums: (steps, 2), of losses and of the norms of gradients."""
    step_s, comm_s, votes = took_s / len(targets), waited_s / len(targets), replica.votes.copy()
    counts = [0 if replica.mesh.dp.rank else one for one in targets]  # they are summed too, and each rank knows those of all
    return [StepReport(loss, n, norm, step_s, comm_s, votes) for (loss, norm), n in zip(sums.tolist(), counts, strict=True)]


def meet(run: TrainingRun, work: Callable[[], tuple[Sequence[StepReport], Exception | None]], replicas: int) -> None:
    """Do what ranks do until they meet, sum the reports, and complete these steps. Collective.

    work(): returns a report for each step, and why this rank has failed, if it has. replicas: among how many the gradients' norms
    are averaged. Raises: the failure of the first rank that has one, on all ranks.
    """
    with run.replica.together():  # all of it: a failure may be met anywhere, and must find all ranks here
        reports, failure = work()
        known, step_s = _summed(run.replica, reports, replicas, failure)
    _complete(run, known, step_s)


def _complete(run: TrainingRun, known: Sequence[StepReport], step_s: float) -> None:
    """Count the steps that all ranks know now, and set after how many more they meet again."""
    run.until_meeting = max(1, min(int(MEETING_S / max(step_s, 1e-6)), KEPT_STEPS // 2))
    run.count(known)


def _step_alone(run: TrainingRun, at: int) -> None:
    """Make a step, and note its report. A replica that has failed makes no more steps, but takes part in exchanges until ranks
    meet, since the others count on it.
    """
    replica, alone = run.replica, run.alone
    x, target, samples = batch_of(run.placed, run.options, replica, at, run.rows)
    report = StepReport(math.nan, 1, math.nan, 0.0, 0.0, replica.votes.copy())
    if alone.failure is None:
        try:
            report = step.compute_and_update(replica, x, target, samples, at, run.schedule(at))
        except NonFiniteError as error:
            alone.failure = error
    if alone.failure is not None:
        replica.strategy.scale(replica.state, at)  # the strategy learns the number of the step
    alone.reports.append(report._replace(targets=len(x) * run.placed.targets_a_sample))
    alone.owes = True
    alone.reports[-1] = step.publish_parameters(replica, alone.reports[-1])
    alone.owes = False


def _summed(
    replica: Replica, reports: Sequence[StepReport], replicas: int, failure: Exception | None
) -> tuple[list[StepReport], float]:
    """Return reports with losses and targets summed over all ranks, the mean norm of their gradients, and the votes of the last
    step; and the mean seconds of a step. Collective. Raises: the failure of a rank, on all ranks.
    """
    comm = replica.mesh.dp
    figures = np.array(
        [(one.loss_sum, one.targets, one.grad_norm / replicas, one.step_s / comm.size / len(reports)) for one in reports]
    )
    sums = comm.allreduce(np.concatenate([figures.reshape(-1), reports[-1].votes]))
    figures, votes = sums[: figures.size].reshape(figures.shape), sums[figures.size :]
    if not np.isfinite(figures).all():
        told = replica.mesh.world.allgather_object(failure)
        raise next((one for one in told if one is not None), NonFiniteError("the loss of a replica became infinite"))
    known = [
        one._replace(loss_sum=float(loss), targets=int(targets), grad_norm=float(norm), votes=np.zeros_like(votes))
        for one, (loss, targets, norm, _) in zip(reports, figures, strict=True)
    ]
    return [*known[:-1], known[-1]._replace(votes=votes)], float(figures[:, 3].sum())
