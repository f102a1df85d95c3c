"""--robust: combine the ranks' gradients by a Byzantine-robust reducer of hpcai.reduce."""

from __future__ import annotations

import math
from dataclasses import dataclass

import numpy as np

from hpcai.comm import Communicator
from hpcai.common.xp import Array
from hpcai.reduce import Counting, Reducer
from hpcai.strategies.sharded import Sharded
from hpcai.strategies.strategy import PersistentArray, Setup, Strategy, Wrapped, wrap_strategy

OUTLIER_RATIO = 4.0
"""A rank's contribution to a statistic is clipped to this multiple of the ranks' median."""


@dataclass
class Robust(Wrapped):
    """The state of `robust`.

    center: the reducer's state, if it has one.
    momentum: the running mean of this rank's gradients.
    """

    center: Array | None
    momentum: Array | None


def robust(inner: Strategy, reducer: Reducer, beta: float) -> Strategy:
    """Return `inner`, which is `sharded`, with gradients that the reducer combines.

    The reducer needs the norms of full gradients, so it runs once, after the last bucket.

    Args:
        beta: each rank contributes m = beta m + (1 - beta) g instead of its gradient g. These means
            differ less between ranks, which leaves less room for small attacks in each step
            (Karimireddy, He & Jaggi, arXiv:2012.10333).
    """

    def init(base: Sharded, setup: Setup) -> Robust:
        grads = base.buffers.grads
        return Robust(base, reducer.init(grads), np.zeros_like(grads) if beta else None)

    def filled(state: Robust, i: int) -> None:
        """After the last bucket, apply this rank's momentum, and reduce the full gradient."""
        base: Sharded = state.inner
        if i < len(base.setup.buckets) - 1:
            return
        grads = base.buffers.grads
        if state.momentum is not None:
            with np.errstate(all="ignore"):
                grads *= 1 - beta
                state.momentum *= beta
                grads += state.momentum
            # Drop a NaN, which would otherwise stay in this rank's momentum forever.
            state.momentum[:] = grads if np.isfinite(grads).all() else 0
        reducer.reduce(grads, Counting(base.collectives, base.setup.algorithm), state.center)

    def persistent(state: Robust) -> list[PersistentArray]:
        """Return `inner`'s entries, and the center and the momentum where they exist."""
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

    return wrap_strategy(inner, init)._replace(
        scale=lambda state, step: inner.scale(state.inner, step) * state.inner.setup.mesh.dp.size,
        filled=filled,
        persistent=persistent,
    )


def bounded(values: Array, comm: Communicator) -> Array:
    """Gather all ranks' values, and clip them to OUTLIER_RATIO times their median. Collective.

    Values that are not finite become the median, and negative ones 0. Along the last dim values
    share a limit, that of their largest median. If that is 0, there is no upper limit.

    Returns: an array (ranks, *values.shape).
    """
    rows = np.zeros((comm.size, *values.shape), values.dtype)
    rows[comm.rank] = values
    comm.allgather(rows)
    median = np.sort(rows, axis=0)[comm.size // 2]  # NaN sorts last
    with np.errstate(all="ignore"):
        scale = median.max(-1, keepdims=True)
        limit = np.where(scale > 0, OUTLIER_RATIO * scale, np.inf)
        finite = np.where(np.isfinite(rows), rows, median)
        return np.clip(finite, 0, limit).astype(values.dtype)


def bounded_weight(weight: float, comm: Communicator) -> float:
    """Return the weight with which this rank's targets count in the divisor of the mean.

    Collective.
    """
    return float(bounded(np.array([weight]), comm)[comm.rank, 0])


def finite_sum(loss: float, comm: Communicator) -> float:
    """Sum the ranks' losses, with the mean of the finite ones in place of the others. Collective.

    Return NaN unless more than half of the losses are finite.
    """
    losses = np.zeros(comm.size)
    losses[comm.rank] = loss
    comm.allgather(losses)
    finite: list[float] = losses[np.isfinite(losses)].tolist()
    if 2 * len(finite) <= comm.size:
        return math.nan
    return sum(finite) / len(finite) * comm.size
