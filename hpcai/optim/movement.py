"""Movement scores for pruning: how far gradients drive each parameter away from 0.

strategies/wrappers/prunable.py reads them.
"""

from __future__ import annotations

import numpy as np

from hpcai.common.xp import Array, namespace, on_any_gpu
from hpcai.optim.optimizers import Optimizer, State
from hpcai.optim.scale import Scale, as_operand, unless_skipped

MOVEMENT = "movement"
"""The name of the scores in the optimizer's state."""


def with_movement(inner: Optimizer) -> Optimizer:
    """Return an optimizer like `inner` whose state also has each parameter's movement score.

    The score is the sum over steps of -gradient * parameter. It is large for parameters that grow
    and negative for parameters that shrink, whatever their magnitude.
    Source: Sanh, Wolf & Rush, arXiv:2005.07683.
    """

    def update(
        params: Array, grads: Array, state: State, step: int, lr: float, scale: Scale
    ) -> None:
        gradient_times_parameter = namespace(params).multiply(params, grads)
        gradient_times_parameter *= as_operand(scale, gradient_times_parameter.dtype)
        with unless_skipped(scale, state[MOVEMENT]):
            state[MOVEMENT] -= gradient_times_parameter
        inner_state = {name: array for name, array in state.items() if name != MOVEMENT}
        inner.update(params, grads, inner_state, step, lr, scale)

    def init(params: Array) -> State:
        return inner.init(params) | {MOVEMENT: np.zeros_like(params)}

    return on_any_gpu(Optimizer(inner.name, init, update))
