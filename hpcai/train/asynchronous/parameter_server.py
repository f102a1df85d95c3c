"""Steps with parameter servers that wait for no worker (see strategies/parameter_server/asynchronous.py). Ranks meet as in
apart.py.

Between two meetings workers take parts of the batches of some steps until none are left, and servers serve them. A worker that
fails gives its part up; then no more parts are handed out, and all ranks raise its error when they meet.
"""

from __future__ import annotations

import functools
import itertools
import math
from collections.abc import Callable, Sequence
from time import perf_counter

import numpy as np

from hpcai.core.xp import Array
from hpcai.errors import HpcaiError, RankFailed, StallError
from hpcai.ops.reference.sparse import features_of
from hpcai.strategies.parameter_server.asynchronous import Stale
from hpcai.strategies.parameter_server.server import Server
from hpcai.strategies.parameter_server.sparse_rows import RowWorker
from hpcai.strategies.parameter_server.worker import ParameterWorker
from hpcai.strategies.strategy import StepReport
from hpcai.train.asynchronous import replicas
from hpcai.train.replica import Replica
from hpcai.train.run import TrainingRun, batch_of
from hpcai.train.step import train_step


def make_steps(run: TrainingRun) -> None:
    """Make steps until ranks meet, and complete their reports. Collective.

    After a failure of ranks the steps that were under way are completed first. Raises: the error of a worker that failed, on all
    ranks alike.
    """
    replica, stale = run.replica, run.replica.stale
    assert stale is not None
    ledger = stale.ledger
    if not ledger.count:
        stale.begin(run.progress.step, replicas.until_meeting(run))
        run.allocate()

    def work() -> tuple[list[StepReport], Exception | None]:
        with run.reporter.waiting.counted():
            return steps(replica, _computing(run, stale), targets)

    targets = replicas.targets(run, range(ledger.first, ledger.first + ledger.count))
    replicas.meet(run, work, ledger.parts)
    ledger.end()


def _computing(run: TrainingRun, stale: Stale) -> Callable[[int], StepReport]:
    """Return a function that makes `train_step` on the part of a step's batch that this rank has taken."""
    replica = run.replica

    @functools.lru_cache(maxsize=1)
    def batch(at: int, part: int) -> tuple[Array, Array, int]:
        return batch_of(run.placed, run.options, replica, at, run.rows)

    def compute(at: int) -> StepReport:
        x, target, samples = batch(at, replica.portion[0])
        return train_step(replica, x, target, samples, at, run.schedule(at))

    if isinstance(stale.side, RowWorker):
        stale.side.look = lambda at: features_of(batch(at, replica.portion[0])[0])
    return compute


def steps(
    replica: Replica, compute: Callable[[int], StepReport], targets: Sequence[int]
) -> tuple[list[StepReport], Exception | None]:
    """Make the steps of the ledger, together with the other ranks.

    compute(step): makes the step `train_step` on the part of the batch that this rank has taken. targets: their number in each
    step. Returns: this rank's share of each step's report, and why this rank has failed, if it has.
    """
    state, began = replica.stale, perf_counter()
    assert state is not None
    sums, failure, pulled_s = np.zeros((len(targets), 2)), None, 0.0
    if isinstance(state.side, Server):
        state.side.serve()
        if replica.mesh.dp.rank == state.served.who.workers:  # the first server tells the figures of all parts
            for task, figures in itertools.chain(state.ledger.done.items(), state.side.applied.items()):
                sums[task.step - state.ledger.first] += figures
    else:
        failure, pulled_s = _work(state.side, compute)
        sums[0, 0] = math.nan if failure else 0.0
    return replicas.reports(replica, sums, targets, perf_counter() - began, pulled_s), failure


def _work(worker: ParameterWorker, compute: Callable[[int], StepReport]) -> tuple[Exception | None, float]:
    """Compute parts of batches until none are left.

    Returns: the error that ended this worker's part in it, or None; and the seconds for which it waited for parameters.
    """
    failure: Exception | None = None
    pulled_s = 0.0
    while failure is None:
        before = perf_counter()
        if not worker.pull():
            break
        pulled_s += perf_counter() - before
        try:
            compute(worker.task.step)
        except (RankFailed, StallError):
            raise
        except (HpcaiError, OSError) as error:
            worker.skip()
            failure = error
    worker.end()
    return failure, pulled_s
