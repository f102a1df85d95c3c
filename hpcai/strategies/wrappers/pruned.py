"""Gradual pruning during training: the least important weights are set to 0, and stay 0.

A weight is pruned if it is exactly 0 (see nn/pruning.py), so there are no masks to keep: a
checkpoint, another mesh and a new rank get the zeros with the parameters. A pruned weight has no
gradient, as if the model computed with masked weights. After each update it is set to 0 again,
whatever momentum or decay did.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Literal, NamedTuple

import numpy as np

from hpcai.common.xp import Array, namespace
from hpcai.nn.models import Model
from hpcai.strategies.sharded import Sharded
from hpcai.strategies.strategy import (
    PersistentArray,
    Setup,
    State,
    Strategy,
    Totals,
    Wrapped,
    get_state,
    wrap_strategy,
)
from hpcai.strategies.wrappers.prunable import Prunable, prunable, prune, prune_inputs


class PruningPlan(NamedTuple):
    """The amount and the schedule of pruning.

    fraction: the final sparsity; 0 to keep only the existing zeros.
    begin, end: the steps at which pruning starts and reaches the fraction.
    every: the steps between two rankings.
    ranking: whether all weights are ranked together, or each array's separately.
    arrays: patterns of names (see pruning.prunable).
    held: whether initial zeros count as pruned, as with a pruned checkpoint.
    among: if above 0, the M of N:M sparsity, which takes the place of a ranking: each output loses
        the fraction of every `among` consecutive inputs.
    """

    fraction: float
    begin: int = 0
    end: int = 0
    every: int = 100
    ranking: Literal["global", "layer"] = "global"
    arrays: tuple[str, ...] = ()
    held: bool = False
    among: int = 0

    def at(self, step: int) -> float:
        """Return the sparsity in a step, on a cubic schedule.

        It rises fast at first, while many weights are superfluous, and then slowly.

        Source: Zhu & Gupta, arXiv:1710.01878.

        >>> plan = PruningPlan(0.8, begin=100, end=200, every=50)
        >>> [round(plan.at(step), 3) for step in (99, 100, 149, 150, 200, 999)]
        [0.0, 0.0, 0.0, 0.7, 0.8, 0.8]
        """
        if step < self.begin:
            return 0.0
        if step >= self.end:
            return self.fraction
        steps_done = (step - self.begin) // self.every * self.every  # at the last ranking
        progress = steps_done / (self.end - self.begin)
        fraction = self.fraction * (1 - (1 - progress) ** 3)
        return int(fraction * self.among) / self.among if self.among else fraction

    def due(self, step: int) -> bool:
        """Return whether weights are ranked in a step.

        They are ranked after the end too, since a run can be resumed with another plan.
        """
        return self.at(step) > 0 and (step == self.end or (step - self.begin) % self.every == 0)


@dataclass
class Pruned(Wrapped):
    """The state of `pruned`.

    weights: the prunable weights.
    begun: whether weights that are 0 count as pruned, and stay 0.
    """

    weights: Prunable
    begun: bool = False


def pruned(
    inner: Strategy, plan: PruningPlan, full_model: Model, duplicated: Sequence[slice] = ()
) -> Strategy:
    """Return `inner` with weights that become and stay 0, the same on any mesh.

    In steps that rank weights, `update` is collective, unless every rank has all weights.

    Args:
        full_model: the model of which `setup.model` is this rank's part.
        duplicated: see `sharded`.
    Raises: UsageError if the plan's arrays do not exist.
    """

    def init(inner_state: State, setup: Setup) -> Pruned:
        base = get_state(inner_state, Sharded)
        weights = prunable(
            base, full_model, plan.arrays, plan.ranking == "layer", plan.among > 0, duplicated
        )
        return Pruned(inner_state, weights, plan.held)

    def finalize(state: Pruned, totals: Totals) -> Totals:
        _mask_gradients(state)
        return inner.finalize(state.inner, totals)

    def update(state: Pruned, totals: Totals, step: int, lr: float) -> None:
        """Prune if the plan says so, then update; weights that were 0 are set to 0 again."""
        # Again, since a rank that recovers from another's failure may not have finalized the step.
        _mask_gradients(state)
        if plan.due(step):
            state.begun = True
            if plan.among:
                keep = plan.among - round(plan.at(step) * plan.among)
                prune_inputs(state.weights, keep, plan.among)
            else:
                prune(state.weights, plan.at(step))
        masks = []
        if state.begun:
            for array in state.weights.parts:
                for segment in array.present:
                    weights = state.buffers.params[segment.params]
                    masks.append((weights, weights == 0))
        inner.update(state.inner, totals, step, lr)
        for weights, mask in masks:
            _zero_where(weights, mask)

    def persistent(state: Pruned) -> list[PersistentArray]:
        def put(counter: Any) -> None:
            state.begun = plan.held or bool(counter)

        return [
            *inner.persistent(state.inner),
            PersistentArray("pruned", "counter", counter=int(state.begun), put=put),
        ]

    return wrap_strategy(inner, init)._replace(
        finalize=finalize, update=update, persistent=persistent
    )


def _mask_gradients(state: Pruned) -> None:
    """Set the gradients of pruned weights to 0."""
    if not state.begun:
        return
    buffers = state.buffers
    for array in state.weights.parts:
        for segment in array.updated:
            _zero_where(buffers.grads[segment.grads], buffers.params[segment.params] == 0)


def _zero_where(x: Array, mask: Array) -> None:
    """x[mask] = 0. On a GPU that expression would wait for the device, to count the mask."""
    xp = namespace(x)
    if xp is np:
        x[mask] = 0
    else:
        # Viewed as integers, any float dtype can be zeroed alike.
        xp.copyto(x.view(f"i{x.itemsize}"), 0, where=mask)
