"""Steps of Hogwild! (see strategies/hogwild.py): ranks make a step for each sample of a batch, on parameters that all change.
Each takes some samples at a time, so that a fast rank makes more steps than a slow one. Ranks meet as in apart.py.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from time import perf_counter

import numpy as np

from hpcai import ops
from hpcai.core.xp import Array
from hpcai.data import sharding
from hpcai.data.sparse import SparseRows
from hpcai.strategies.hogwild import Hogwild
from hpcai.strategies.strategy import StepReport, find_state
from hpcai.train.asynchronous import replicas
from hpcai.train.replica import Replica
from hpcai.train.run import TrainingRun

LEAST, SHARE, AMONG, TURNS = 64, 2048, 16384, 32
"""How many samples a rank takes at a time, at least and at most; all ranks together; and about how often each takes some."""


def make_steps(run: TrainingRun) -> None:
    """Make steps until ranks meet, and complete their reports. Collective. Raises: NonFiniteError, on all ranks alike."""
    replica, batch, first = run.replica, run.options.batch, run.progress.step
    assert run.placed.samples is not None
    samples: SparseRows = run.placed.samples[0]
    steps, (epoch, at) = range(first, first + replicas.until_meeting(run)), divmod(first, run.per_epoch)

    def draw(epoch: int) -> Array:
        return samples.index[sharding.order(len(samples), run.options.seed, epoch)]

    orders = _state(replica).orders_of(len(samples), draw)
    rows = orders.of(epoch)[at * batch : (at + len(steps)) * batch]
    ends = np.minimum(batch * np.arange(1, len(steps) + 1), len(rows))
    aside = partial(orders.draw, epoch + 1) if at == 0 and steps[0] + run.per_epoch < run.total else None

    def work() -> tuple[list[StepReport], None]:
        began = perf_counter()
        with run.reporter.waiting.counted():
            losses = learn(replica, samples, rows, ends, np.array([run.schedule(at) for at in steps]), aside)
        sums = np.stack([losses, np.zeros(len(steps))], 1)  # there is no gradient of a batch, so its norm is 0
        return replicas.reports(replica, sums, np.diff(ends, prepend=0).tolist(), perf_counter() - began, 0.0), None

    replicas.meet(run, work, replica.mesh.dp.size)


def _state(replica: Replica) -> Hogwild:
    state = find_state(replica.state, Hogwild)
    assert state is not None
    return state


def learn(
    replica: Replica, samples: SparseRows, rows: Array, ends: Array, rates: Array, aside: Callable[[], None] | None = None
) -> Array:
    """Make a step for each of these samples, on the rank that comes to it first. Collective.

    rows: the samples' rows in the matrix. rates: (parts,) f64, the learning rates of the samples up to each of `ends`. aside():
    work for one rank; the others make steps meanwhile. Returns: (parts,), the sums of the losses of this rank's samples. The
    parameters are complete after the next collective.
    """
    state, comm = _state(replica), replica.mesh.dp
    (own,) = (one for one in replica.weights if one)
    frequent, (cells, starts, labels) = samples.frequent, samples.matrix
    if comm.rank == 0:
        state.taken[0] = 0
        state.lend(frequent.features)
    comm.barrier()
    if aside is not None:
        aside()
    losses, tables = np.zeros(len(ends)), (own["weight"], state.shared, frequent.curvature.astype(state.shared.dtype))
    work = rows, ends, rates, losses, state.taken
    share = max(LEAST, min(SHARE, AMONG // comm.size, len(rows) // (TURNS * comm.size)))
    ops.sparse_steps_into(*tables, cells, starts, frequent.heads, labels, *work, comm.size, share, own.get("factors"))
    comm.barrier()
    if comm.rank == 0:
        state.take_back(frequent.features)
    return losses
