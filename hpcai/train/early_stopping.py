"""Track the best epoch by one metric.

--keep-best keeps that epoch's checkpoint, and --patience ends a run that stops improving.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Any

from hpcai.checkpoint import naming
from hpcai.checkpoint.retention import Retention
from hpcai.core import log
from hpcai.core.integers import ceil_div
from hpcai.core.text import counted
from hpcai.data.dataset import Dataset
from hpcai.errors import UsageError
from hpcai.nn.models import Model
from hpcai.train.groups import EarlyStopping
from hpcai.train.history import Progress

HIGHER_IS_BETTER = ("validation_accuracy", "test_accuracy")
"""The metrics that are maximized; all others are minimized."""

CLEARLY_BETTER = 0.05
"""A run reports overfitting if the held-out loss has risen by this fraction, beyond its noise."""

MAX_RISEN_EPOCHS = 3
"""Even in a long run, a rise that holds for this many last epochs counts."""

NOISE_EPOCHS = 10
"""The noise of a held-out loss is estimated from this many last epochs."""


def metric(settings: EarlyStopping, validates: bool) -> str:
    """Return the name of the metric that decides; "" without --keep-best and --patience.

    validates: whether the data have validation samples.
    """
    if settings.keep_best is None and settings.patience is None:
        return ""
    return settings.keep_best or ("validation_loss" if validates else "test_loss")


def require(settings: EarlyStopping, dataset: Dataset) -> None:
    """Raise UsageError for a metric that cannot be computed on this data."""
    name = metric(settings, dataset.validates)
    if name.startswith("validation_") and not dataset.validates:
        raise UsageError(
            f"--keep-best {name} needs data for validation; give --validation FRACTION, as in "
            "--validation 0.1"
        )
    if name in HIGHER_IS_BETTER and not dataset.classes:
        raise UsageError(
            f"--keep-best {name} is for classes, but these are regression targets; take "
            f"{name.split('_')[0]}_loss"
        )


def require_accuracy(settings: EarlyStopping, model: Model) -> None:
    """Raise UsageError if accuracy is asked for and the model's loss does not compute it."""
    name = settings.keep_best or ""
    if name in HIGHER_IS_BETTER and not model.loss.counts:
        raise UsageError(
            f"--keep-best {name} needs a model that predicts; {model.name} has no accuracy; take "
            f"{name.split('_')[0]}_loss"
        )


def update_best(
    progress: Progress, record: Mapping[str, Any], settings: EarlyStopping, complete: bool = True
) -> None:
    """Compare an epoch's metrics with the best so far.

    complete: whether the epoch ran to its end, and so counts for --patience.
    """
    name = metric(settings, "validation_loss" in record)
    if not name:
        return
    if progress.best is not None and progress.best["metric"] != name:
        progress.best = None
        progress.waited = 0
    value = record.get(name)
    improved = False
    if value is not None and not math.isnan(value):
        if progress.best is None:
            improved = True
        elif name in HIGHER_IS_BETTER:
            improved = value > progress.best["value"]
        else:
            improved = value < progress.best["value"]
    if improved:
        progress.best = {"metric": name, "step": progress.step, "value": value}
    if complete:
        # `waited` counts the epochs since the best one.
        progress.waited = 0 if improved else progress.waited + 1


def patience_exhausted(progress: Progress, settings: EarlyStopping) -> bool:
    """Return whether --patience epochs have passed without improvement, which ends the run.

    Source: Prechelt, doi:10.1007/3-540-49430-8_3.
    """
    return settings.patience is not None and progress.waited >= settings.patience


def just_improved(progress: Progress, settings: EarlyStopping) -> bool:
    """Return whether the best epoch has just ended, so that its checkpoint is due."""
    return (
        settings.keep_best is not None
        and progress.best is not None
        and progress.best["step"] == progress.step
    )


def checkpoint(retention: Retention, step: int) -> str | None:
    """Return the path of the best epoch's checkpoint. Runs on rank 0.

    Return None, after a warning, if that checkpoint does not exist. Either it could not be written,
    or the run resumed from a checkpoint without --keep-best or from another folder.
    """
    name = naming.name_of(step)
    if retention.has(name):
        return retention.store.path(name)
    if retention.best:
        kept = f"the best one kept is {retention.best}"
    else:
        kept = f"none is kept in {retention.store.path('')}"
    log.warn(f"the best epoch, which ended after step {step:,}, has no checkpoint; {kept}")
    return None


def describe_overfitting(
    history: Sequence[Mapping[str, Any]], settings: EarlyStopping, first_epoch: int = 1
) -> str:
    """Describe the best epoch if the model has overfitted since; else return "".

    first_epoch: the number of the epoch with which `history` begins.
    """
    name = "validation_loss" if history and "validation_loss" in history[-1] else "test_loss"
    losses = [record.get(name, math.inf) for record in history]
    if settings.keep_best is not None or not is_overfitting(losses):
        return ""
    remedy = "--keep-best validation_loss keeps the best epoch's checkpoint"
    if name == "test_loss":
        remedy = f"--validation 0.1 {remedy}"
    best = min(losses)
    epoch = first_epoch + losses.index(best)
    return (
        f"epoch {epoch:,} was better: {name.replace('_', ' ')} {best:.4f}, now {losses[-1]:.4f}; "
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


def stop_reason(progress: Progress) -> str:
    """Describe why a run has ended early."""
    assert progress.best is not None or progress.waited
    best = progress.best
    since = "" if best is None else f" than {best['value']:.6g} after step {best['step']:,}"
    metric = "loss" if best is None else best["metric"].replace("_", " ")
    return (
        f"stopped early after step {progress.step:,}: {counted(progress.waited, 'epoch')} without "
        f"a better {metric}{since}"
    )
