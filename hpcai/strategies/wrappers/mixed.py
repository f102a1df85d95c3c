"""Mixed precision: 16-bit storage, with arithmetic and master parameters in f32.

A GPU computes with the 16-bit arrays (nn/half.py). A CPU widens them to f32 a layer at a time, and
rounds where a GPU keeps 16 bits (nn/rounding.py). Gradients and parameters are sent in 16 bits.
Source: Micikevicius et al., arXiv:1710.03740.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import numpy as np

from hpcai import ops
from hpcai.errors import NonFiniteError
from hpcai.parallel.zero import GatheredParameters
from hpcai.strategies.sharded import Sharded
from hpcai.strategies.strategy import (
    PersistentArray,
    Setup,
    State,
    Strategy,
    Totals,
    Wrapped,
    find_state,
    get_state,
    wrap_strategy,
)

FIRST_SCALE = 2.0**15
"""The initial loss scale with f16. An overflow halves the scale."""

GROW_AFTER = 1000
"""The loss scale doubles after this many steps without overflow."""

MIN_SCALE = 2.0**-14
MAX_SCALE = 2.0**24


@dataclass
class Mixed(Wrapped):
    """The state of `mixed`.

    scale: the loss scale.
    finite_steps: the steps with finite gradients since the scale last changed.
    is_rounded: whether the last update has written the 16-bit parameters too.
    """

    scale: float = 1.0
    finite_steps: int = 0
    is_rounded: bool = False

    def adapt_scale(self, finite: bool, step: int) -> bool:
        """Adapt f16's loss scale after a step; return whether the gradients can be used.

        bf16 has f32's range, so its scale stays 1.

        Raises: NonFiniteError if the scale falls below MIN_SCALE.
        """
        if self.buffers.stored.dtype != np.float16:
            return True
        self.finite_steps = self.finite_steps + 1 if finite else 0
        if not finite:
            self.scale /= 2
            if self.scale < MIN_SCALE:
                raise NonFiniteError(
                    "gradients in f16 overflow even at the smallest scale of the loss, in step "
                    f"{step + 1}; try --dtype bf16"
                )
        elif self.finite_steps == GROW_AFTER:
            self.scale = min(2 * self.scale, MAX_SCALE)
            self.finite_steps = 0
        return finite


def mixed(inner: Strategy) -> Strategy:
    """Return `inner` with parameters and gradients stored and sent in 16 bits (`setup.storage`).

    With f16 a step whose gradient is not finite is skipped, and the loss scale halves.
    """

    def init(inner_state: State, setup: Setup) -> Mixed:
        state = Mixed(inner_state, FIRST_SCALE if setup.storage == np.float16 else 1.0)
        restored(state)
        return state

    def filled(state: Mixed, i: int) -> None:
        buffers = state.buffers
        bucket = get_state(state, Sharded).setup.buckets[i]
        ops.cast_into(buffers.grads[bucket], buffers.gradients.flat[bucket])
        inner.filled(state.inner, i)

    def finalize(state: Mixed, totals: Totals) -> Totals:
        totals = inner.finalize(state.inner, totals)
        return totals._replace(grad_norm=totals.grad_norm / state.scale)

    def update(state: Mixed, totals: Totals, step: int, lr: float) -> None:
        """Update with unscaled gradients; with f16, skip an overflow and adapt the loss scale."""
        state.is_rounded = totals.on_device is not None and totals.on_device.rounded is not None
        if totals.on_device is not None:
            # the GPU skips an overflow, and the scale adapts when the step is settled
            inner.update(state.inner, totals, step, lr)
            return
        get_state(state, Sharded).unscale = 1.0 / state.scale
        if state.adapt_scale(math.isfinite(totals.grad_norm), step):
            inner.update(state.inner, totals, step, lr)

    def round_and_exchange(state: Mixed, exchange: Callable[[State], None]) -> None:
        """Round the master parameters to 16 bits, and let ranks exchange those.

        exchange: `inner.publish` or `inner.restored`.
        """
        buffers = state.buffers
        if not state.is_rounded:
            is_shard = isinstance(buffers.weights, GatheredParameters)
            for segment in buffers.segments:
                stored = buffers.stored[segment.state if is_shard else segment.flat]
                ops.cast_into(stored, buffers.params[segment.params])
        exchange(state.inner)

    def restored(state: Mixed) -> None:
        state.is_rounded = False
        round_and_exchange(state, inner.restored)

    def persistent(state: Mixed) -> list[PersistentArray]:
        def put(counter: Any) -> None:
            if counter:
                state.scale, state.finite_steps = counter

        counter = [state.scale, state.finite_steps]
        loss_scale = PersistentArray("loss_scale", "counter", counter=counter, put=put)
        return [*inner.persistent(state.inner), loss_scale]

    return wrap_strategy(inner, init)._replace(
        scale=lambda state, step: inner.scale(state.inner, step) * state.scale,
        filled=filled,
        finalize=finalize,
        update=update,
        publish=lambda state: round_and_exchange(state, inner.publish),
        persistent=persistent,
        restored=restored,
    )


def skips_overflow(state: State) -> bool:
    """Return whether a step with a non-finite gradient is skipped, as with f16's loss scaling."""
    mixed_state = find_state(state, Mixed)
    return mixed_state is not None and mixed_state.buffers.stored.dtype == np.float16
