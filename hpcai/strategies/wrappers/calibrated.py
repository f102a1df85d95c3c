"""Calibrate the activation ranges of quantization-aware training.

In each step ranks take the maximum of their observed ranges. A maximum is exact in any order. So
the ranges have the same bits on all ranks, and depend only on the batch, not on its division among
ranks. With --robust a rank's ranges count only up to a multiple of the ranks' median.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import numpy as np

from hpcai.comm import Communicator
from hpcai.errors import NonFiniteError
from hpcai.nn.fake_quantization import Ranges
from hpcai.strategies.strategy import (
    PersistentArray,
    Strategy,
    Totals,
    Wrapped,
    find_state,
    wrap_strategy,
)
from hpcai.strategies.wrappers.robust import Robust, bounded


@dataclass
class Calibrated(Wrapped):
    """The state of `calibrated`. world: all ranks."""

    world: Communicator


def calibrated(inner: Strategy, ranges: Ranges) -> Strategy:
    """Return `inner`, extended to update the model's `ranges` from the inputs on all ranks.

    Quantization-aware training rounds each matrix's input to its range: how far it reaches below
    and above 0. `ranges.follow` keeps a moving average of the steps' ranges.

    Cost: an all-reduce of these two numbers for each matrix in each step.
    """

    def scale(state: Calibrated, step: int) -> float:
        # The loss scale is asked for before the passes. Reset here, so that neither the guard's
        # replays nor an abandoned step leave ranges behind.
        ranges.seen[...] = 0
        return inner.scale(state.inner, step)

    def finalize(state: Calibrated, totals: Totals) -> Totals:
        if find_state(state, Robust) is None:
            seen = state.world.allreduce(ranges.seen, "max", out="new")
        else:  # clip each rank's ranges first, so that a faulty rank cannot decide them
            seen = bounded(ranges.seen, state.world).max(0)
        return inner.finalize(state.inner, totals)._replace(ranges=seen)

    def update(state: Calibrated, totals: Totals, step: int, lr: float) -> None:
        assert totals.ranges is not None
        if not np.isfinite(totals.ranges).all():
            is_finite = np.isfinite(totals.ranges).all(axis=1)
            name = ranges.names[int(np.flatnonzero(~is_finite)[0])]
            raise NonFiniteError(f"{name} multiplied infinity in step {step + 1}")
        inner.update(state.inner, totals, step, lr)
        ranges.follow(totals.ranges)

    def persistent(state: Calibrated) -> list[PersistentArray]:
        """Return `inner`'s entries, and the calibrated ranges by name."""

        def put(counter: Any) -> None:
            ranges.known[...] = [counter[name] for name in ranges.names]

        # A "counter" is stored as JSON, and `put` restores it.
        known = dict(zip(ranges.names, ranges.known.tolist(), strict=True))
        return [
            *inner.persistent(state.inner),
            PersistentArray("ranges", "counter", counter=known, put=put),
        ]

    strategy = wrap_strategy(
        inner, lambda inner_state, setup: Calibrated(inner_state, setup.mesh.world)
    )
    return strategy._replace(scale=scale, finalize=finalize, update=update, persistent=persistent)
