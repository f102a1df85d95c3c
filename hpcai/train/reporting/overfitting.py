"""Notices that a model was better in an earlier epoch."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Any

from hpcai.common.integers import ceil_div
from hpcai.common.log import advisory

CLEARLY_BETTER = 0.05
"""A run reports overfitting if the held-out loss has risen by this fraction, beyond its noise."""


MAX_RISEN_EPOCHS = 3
"""Even in a long run, a rise that holds for this many last epochs counts."""


NOISE_EPOCHS = 10
"""The noise of a held-out loss is estimated from this many last epochs."""


@advisory(str)
def describe_overfitting(history: Sequence[Mapping[str, Any]], first_epoch: int = 1) -> str:
    """Describe the best epoch if the model has overfitted since; else return "".

    first_epoch: the number of the epoch with which `history` begins.
    """
    name = "validation_loss" if history and "validation_loss" in history[-1] else "test_loss"
    losses = [record.get(name, math.inf) for record in history]
    if not is_overfitting(losses):
        return ""
    remedy = "--keep-best validation_loss"
    if name == "test_loss":
        remedy = f"--validation 0.1 {remedy}"
    best = min(losses)
    epoch = first_epoch + losses.index(best)
    return (
        f"epoch {epoch:,} was better: {name.replace('_', ' ')} {best:.4f}, now {losses[-1]:.4f}. "
        "The model may be overfitting. To keep the best epoch's checkpoint, train again with "
        f"{remedy}"
    )


def is_overfitting(losses: Sequence[float]) -> bool:
    """Return whether the epochs' held-out losses have risen from their minimum, beyond their noise.

    The rise must hold throughout the last tenth of the epochs, or the last MAX_RISEN_EPOCHS.

    >>> is_overfitting([0.5, 0.4, 0.42, 0.45]), is_overfitting([0.41, 0.45, 0.4, 0.45])
    (True, False)
    """
    if not losses or math.isnan(losses[-1]) or not min(losses) > 0:
        return False
    last_tenth = ceil_div(len(losses), 10)
    risen_epochs = min(last_tenth, MAX_RISEN_EPOCHS)
    rise = min(losses[-risen_epochs:]) / min(losses) - 1
    return rise > CLEARLY_BETTER + 2 * _noise(losses)


def _noise(losses: Sequence[float]) -> float:
    """Return the largest relative change against the trend, in the last NOISE_EPOCHS epochs.

    Without noise a held-out loss falls up to its minimum, and rises from there.
    """
    best_epoch = losses.index(min(losses))
    noise = 0.0
    for epoch in range(max(1, len(losses) - NOISE_EPOCHS), len(losses)):
        before = losses[epoch - 1]
        after = losses[epoch]
        ratio = after / before if epoch <= best_epoch else before / after
        if math.isfinite(ratio):
            noise = max(noise, ratio - 1)
    return noise
