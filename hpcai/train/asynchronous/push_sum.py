"""Steps of replicas that wait for nobody (see strategies/decentralised/push_sum.py).

Ranks meet as in apart.py. In between each makes parts of the batches of some steps: so many that all are done at about the
same time.
"""

from __future__ import annotations

import heapq
import math
from collections.abc import Callable, Sequence
from time import perf_counter

import numpy as np

from hpcai.errors import HpcaiError, RankFailed, StallError
from hpcai.strategies.parameter_server.ledger import BatchPart
from hpcai.strategies.strategy import StepReport
from hpcai.train.asynchronous import replicas
from hpcai.train.replica import Replica
from hpcai.train.run import TrainingRun, batch_of
from hpcai.train.step import train_step


def make_steps(run: TrainingRun) -> None:
    """Make steps until ranks meet, and complete their reports. Collective. Raises: the error of a replica, on all ranks."""
    replica, first = run.replica, run.progress.step

    def compute(at: int) -> StepReport:
        x, target, samples = batch_of(run.placed, run.options, replica, at, run.rows)
        return train_step(replica, x, target, samples, at, run.schedule(at))

    def work() -> tuple[list[StepReport], Exception | None]:
        with run.reporter.waiting.counted():
            return steps(replica, compute, first, targets)

    targets = replicas.targets(run, range(first, first + replicas.until_meeting(run)))
    replicas.meet(run, work, replica.mesh.dp.size)


def steps(
    replica: Replica, compute: Callable[[int], StepReport], first: int, targets: Sequence[int]
) -> tuple[list[StepReport], Exception | None]:
    """Make the steps from `first` on, together with the other ranks.

    compute(step): makes `train_step` on this rank's part of the batch. targets: their number in each step. Returns: this rank's
    share of each step's report, and why this rank has failed, if it has.
    """
    state, began, failure = replica.push_sum, perf_counter(), None
    assert state is not None
    rank, sums = replica.mesh.dp.rank, np.zeros((len(targets), 2))
    parts = shared_out(first, len(targets), state.part_s)[rank]
    with state.alone():
        try:
            for state.task in parts:
                made = compute(state.task.step)
                sums[state.task.step - first] += made.loss_sum, made.grad_norm
        except (RankFailed, StallError):
            raise
        except (HpcaiError, OSError) as error:
            sums[0, 0], failure = math.nan, error
        own_s = perf_counter() - began
    replica.strategy.restored(replica.state)
    state.met(own_s / len(parts))
    return replicas.reports(replica, sums, targets, perf_counter() - began, perf_counter() - began - own_s), failure


def shared_out(first: int, count: int, part_s: Sequence[float]) -> list[list[BatchPart]]:
    """Return for each replica its parts of the batches of `count` steps: one at least, and each further part goes to the replica
    that would be done with it first. part_s: for each replica the seconds that it takes for a part.

    >>> [len(parts) for parts in shared_out(0, 11, [1.0, 1.0, 2.0, 4.0])]
    [16, 16, 8, 4]
    """
    ranks = len(part_s)
    tasks = [BatchPart(first + i, part) for i in range(count) for part in range(ranks)]
    found = [[task] for task in tasks[:ranks]]
    done = [(2 * one, rank) for rank, one in enumerate(part_s)]
    heapq.heapify(done)
    for task in tasks[ranks:]:
        end, rank = done[0]
        found[rank].append(task)
        heapq.heapreplace(done, (end + part_s[rank], rank))
    return found
