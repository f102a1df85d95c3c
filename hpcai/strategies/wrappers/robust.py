"""The strategy wrapper for --robust: a reducer of reduce/robust.py combines the ranks' gradients in
place of their mean.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

import numpy as np

from hpcai.comm.communicator import Communicator
from hpcai.core.xp import Array
from hpcai.reduce.counting import Counting
from hpcai.reduce.reducer import Reducer
from hpcai.strategies.sharded import Sharded
from hpcai.strategies.strategy import PersistentArray, Setup, Strategy, Wrapped, wrapping

OUTLIER_RATIO = 4.0
"""A rank's contribution to a statistic of a step counts up to this multiple of the ranks' median.
"""


@dataclass
class Robust(Wrapped):
    """The state of `robust`.

    center: the reducer's state, if it has one; momentum: the running mean of this rank's gradients.
    """

    center: Array | None
    momentum: Array | None


def robust(inner: Strategy, reducer: Reducer, beta: float) -> Strategy:
    """Return `inner`, which is `sharded`, with gradients that the reducer combines.

    Norms need all buckets, so it runs last.

    beta: each rank contributes m = beta m + (1 - beta) g instead of its gradient g. These means
    differ less between ranks, which leaves less room for small lies in each step (Karimireddy, He &
    Jaggi, arXiv:2012.10333).
    """

    def init(base: Sharded, setup: Setup) -> Robust:
        grads = base.buffers.grads
        return Robust(base, reducer.init(grads), np.zeros_like(grads) if beta else None)

    def filled(state: Robust, i: int) -> None:
        base: Sharded = state.inner
        if i < len(base.setup.buckets) - 1:
            return
        grads = base.buffers.grads
        if state.momentum is not None:
            with np.errstate(all="ignore"):
                grads *= 1 - beta
                state.momentum *= beta
                grads += state.momentum
            # else one NaN would silence this rank for ever
            state.momentum[:] = grads if np.isfinite(grads).all() else 0
        reducer.reduce(grads, Counting(base.collectives, base.setup.algorithm), state.center)

    def persistent(state: Robust) -> list[PersistentArray]:
        entries = [
            PersistentArray("outer.robust_center", "replicated", state.center, early=True),
            PersistentArray(
                "replica.optimizer.robust_momentum", "per_rank", state.momentum, early=True
            ),
        ]
        return [
            *inner.persistent(state.inner),
            *(entry for entry in entries if entry.array is not None),
        ]

    return wrapping(inner, init)._replace(
        scale=lambda state, step: inner.scale(state.inner, step) * state.inner.setup.mesh.dp.size,
        filled=filled,
        persistent=persistent,
    )


def bounded(values: Array, comm: Communicator) -> Array:
    """Return all ranks' values, (ranks, ...), between 0 and OUTLIER_RATIO times their median; the
    median for NaN.

    Collective.

    values: this rank's; right ones are at least 0. Along the last dim they share a limit, that of
    their largest median. If that is 0 there is no scale, and only infinity is cut.
    """
    rows = np.zeros((comm.size, *values.shape), values.dtype)
    rows[comm.rank] = values
    comm.allgather(rows)
    median = np.sort(rows, axis=0)[comm.size // 2]  # NaN sorts last
    with np.errstate(all="ignore"):
        scale = median.max(-1, keepdims=True)
        limit = np.where(scale > 0, OUTLIER_RATIO * scale, np.inf)
        return np.clip(np.where(np.isfinite(rows), rows, median), 0, limit).astype(values.dtype)


def bounded_weight(weight: float, comm: Communicator) -> float:
    """Return the weight with which this rank's targets count in the divisor of the mean.

    Collective.
    """
    return float(bounded(np.array([weight]), comm)[comm.rank, 0])


def finite_sum(loss: float, comm: Communicator) -> float:
    """Return the sum of the ranks' losses, with the mean of the others in place of each loss that
    is not finite; NaN if half of the losses or more are not finite.

    Collective.
    """
    losses = np.zeros(comm.size)
    losses[comm.rank] = loss
    comm.allgather(losses)
    finite: list[float] = losses[np.isfinite(losses)].tolist()
    return sum(finite) / len(finite) * comm.size if 2 * len(finite) > comm.size else math.nan
