"""How far gradients drive each parameter away from 0, for pruning (strategies/wrappers/pruned.py)."""

from __future__ import annotations

import numpy as np

from hpcai.core.xp import Array, namespace
from hpcai.optim.optimizers import Optimizer, State

MOVEMENT = "movement"
"""The array of the state that has the sums."""


def with_movement(inner: Optimizer) -> Optimizer:
    """Return `inner`, whose state also has the sum over steps of -g p for each parameter p with gradient g.

    It is large for parameters that grow, and below 0 for those that shrink, whatever their size is.
    Source: Sanh, Wolf & Rush, arXiv:2005.07683.
    """

    def update(params: Array, grads: Array, state: State, step: int, lr: float, scale: float) -> None:
        moved = namespace(params).multiply(params, grads)
        moved *= scale
        state[MOVEMENT] -= moved
        inner.update(params, grads, {name: array for name, array in state.items() if name != MOVEMENT}, step, lr, scale)

    return Optimizer(inner.name, lambda params: inner.init(params) | {MOVEMENT: np.zeros_like(params)}, update)
