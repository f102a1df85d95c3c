"""Track the best epoch by one metric: --keep-best keeps its checkpoint, and --patience ends a run
that stops improving.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Any

from hpcai.checkpoint import naming
from hpcai.checkpoint.retention import Retention
from hpcai.core import log
from hpcai.core.text import counted
from hpcai.data.dataset import Dataset
from hpcai.errors import UsageError
from hpcai.nn.models import Model
from hpcai.train.groups import EarlyStopping
from hpcai.train.history import Progress

HIGHER_IS_BETTER = ("validation_accuracy", "test_accuracy")
"""The metrics for which a larger value is better; for all other metrics a smaller value is better.
"""

CLEARLY_BETTER = 0.05
"""A run reports an earlier epoch if the last loss exceeds that epoch's by more than this fraction.
"""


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
    """Raise UsageError if accuracy is asked for and the model's loss does not count correct rows."""
    name = settings.keep_best or ""
    if name in HIGHER_IS_BETTER and not model.loss.counts:
        raise UsageError(
            f"--keep-best {name} needs a model that predicts; {model.name} has no accuracy; take "
            f"{name.split('_')[0]}_loss"
        )


def update_best(
    progress: Progress, record: Mapping[str, Any], settings: EarlyStopping, whole: bool = True
) -> None:
    """Compare an epoch's metrics with the best so far.

    whole: whether the epoch is complete and counts for --patience.
    """
    name = metric(settings, "validation_loss" in record)
    if not name:
        return
    if progress.best is not None and progress.best["metric"] != name:
        progress.best = None
        progress.waited = 0
    value = record.get(name)
    best = None if progress.best is None else progress.best["value"]
    better = (
        value is not None
        and value == value
        and (best is None or (value > best if name in HIGHER_IS_BETTER else value < best))
    )
    if better:
        progress.best = {"metric": name, "step": progress.step, "value": value}
    if whole:
        progress.waited = 0 if better else progress.waited + 1


def patience_exhausted(progress: Progress, settings: EarlyStopping) -> bool:
    """Return whether the run ends early: --patience epochs have passed without a better one
    (Prechelt, doi:10.1007/3-540-49430-8_3).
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
    kept = (
        f"the best one kept is {retention.best}"
        if retention.best
        else f"none is kept in {retention.store.path('')}"
    )
    warning = f"the best epoch, which ended after step {step:,}, has no checkpoint; {kept}"
    log.warn(warning)
    return None


def better_epoch(
    history: Sequence[Mapping[str, Any]], settings: EarlyStopping, first_epoch: int = 1
) -> str:
    """Describe an earlier epoch whose loss on held-out samples was clearly lower than the last;
    empty if there is none.

    first_epoch: the number of the epoch with which `history` begins.
    """
    name = "validation_loss" if history and "validation_loss" in history[-1] else "test_loss"
    losses = [record.get(name, math.inf) for record in history]
    if (
        settings.keep_best is not None
        or not losses
        or not 0 < min(losses) * (1 + CLEARLY_BETTER) < losses[-1]
    ):
        return ""
    remedy = (
        f"{'--validation 0.1 ' * (name == 'test_loss')}--keep-best validation_loss keeps the best "
        "epoch's checkpoint"
    )
    best = min(losses)
    epoch = first_epoch + losses.index(best)
    return (
        f"epoch {epoch:,} was better: {name.replace('_', ' ')} {best:.4f}, now {losses[-1]:.4f}; "
        f"{remedy}"
    )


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
