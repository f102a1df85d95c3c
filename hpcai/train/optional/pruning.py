"""--prune: when a run prunes. strategies/wrappers/pruned.py does it."""

from __future__ import annotations

from hpcai.common.text import counted
from hpcai.errors import UsageError
from hpcai.nn.pruning import fraction_and_group
from hpcai.strategies.wrappers.pruned import PruningPlan
from hpcai.train.settings import TrainingSettings

PRUNING_STEPS = 20
"""The approximate number of pruning steps if --prune-every is not given."""


def schedule(settings: TrainingSettings) -> PruningPlan:
    """Return the pruning plan of --prune.

    Raises: UsageError if the run is too short for the plan.
    """
    prune = settings.prune
    begin = settings.prune_begin
    total = settings.total_steps
    assert prune is not None
    if prune == "keep":
        return PruningPlan(0.0, arrays=settings.prune_arrays, held=True)
    fraction, group = fraction_and_group(prune)
    end = begin + max(0, total - begin) // 2 if settings.prune_end is None else settings.prune_end
    if end >= total:
        flag_to_change = "--prune-begin" if settings.prune_end is None else "--prune-end"
        raise UsageError(
            f"--prune {prune} is reached after {counted(end, 'step')}, but the run ends after "
            f"{counted(total, 'step')}; give {flag_to_change} an earlier step, or train longer"
        )
    return PruningPlan(
        fraction=fraction,
        begin=begin,
        end=end,
        every=settings.prune_every or max(1, (end - begin) // PRUNING_STEPS),
        ranking=settings.prune_ranking,
        arrays=settings.prune_arrays,
        held=settings.weights is not None,
        among=group,
    )
