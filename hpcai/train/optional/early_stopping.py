"""Track the best epoch by one metric.

--keep-best keeps that epoch's checkpoint, and --patience ends a run that stops improving.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any

from hpcai.checkpoint import naming
from hpcai.checkpoint.retention import Retention
from hpcai.comm import Communicator
from hpcai.common import log
from hpcai.common.text import counted
from hpcai.data.dataset import Dataset
from hpcai.errors import UsageError
from hpcai.nn.models import Model
from hpcai.train.builders.parts import build_model
from hpcai.train.history import Progress
from hpcai.train.options.options import Options
from hpcai.train.settings import TrainingSettings
from hpcai.train.training import Callback

HIGHER_IS_BETTER = ("validation_accuracy", "test_accuracy")
"""The metrics that are maximized; all others are minimized."""


class EarlyStopping(Callback):
    """Its state is `best` and `waited` of the `Progress`, which checkpoints hold."""

    @staticmethod
    def check(settings: TrainingSettings, dataset: Dataset, comm: Communicator) -> None:
        """See Callback."""
        require(settings, dataset)
        if settings.own_model and settings.keep_best in HIGHER_IS_BETTER:
            comm.on_root(lambda: require_accuracy(settings, build_model(settings, dataset)))

    def after_epoch(self, record: dict[str, Any], is_complete: bool) -> None:
        """See Callback."""
        progress = self.training.progress
        is_within_epoch = not is_complete and progress.step < self.training.total_steps
        if not (is_within_epoch and self.settings.keep_best == "loss"):  # a mean of a few batches
            update_best(progress, record, self.settings, is_complete)

    def wants_checkpoint(self) -> bool:
        """Return whether the best epoch has just ended."""
        return just_improved(self.training.progress, self.settings)

    def wants_stop(self) -> bool:
        """See Callback."""
        return patience_exhausted(self.training.progress, self.settings)

    def summary(self) -> dict[str, Any]:
        """Return the entries about the best epoch and an early end."""
        training = self.training
        summary: dict[str, Any] = {}
        if best := training.progress.best:
            summary["best"] = dict(best)
            if self.settings.keep_best:
                summary["best"]["checkpoint"] = training.comm.on_root(
                    lambda: checkpoint(training.saver.retention, best["step"])
                )
        if self.wants_stop():
            summary["stopped_early"] = stop_reason(training.progress)
        return summary


def just_improved(progress: Progress, settings: Options) -> bool:
    """Return whether --keep-best asks for a checkpoint of this step."""
    return bool(settings.keep_best and progress.best and progress.best["step"] == progress.step)


def patience_exhausted(progress: Progress, settings: Options) -> bool:
    """Return whether --patience epochs have passed without improvement, which ends the run.

    Source: Prechelt, doi:10.1007/3-540-49430-8_3.
    """
    return settings.patience is not None and progress.waited >= settings.patience


def metric(settings: Options, validates: bool) -> str:
    """Return the name of the metric that decides.

    validates: whether the data have validation samples.
    """
    return settings.keep_best or ("validation_loss" if validates else "test_loss")


def require(settings: Options, dataset: Dataset) -> None:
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


def require_accuracy(settings: Options, model: Model) -> None:
    """Raise UsageError if accuracy is asked for and the model's loss does not compute it."""
    name = settings.keep_best or ""
    if name in HIGHER_IS_BETTER and not model.loss.counts:
        raise UsageError(
            f"--keep-best {name} needs a model that predicts; {model.name} has no accuracy; take "
            f"{name.split('_')[0]}_loss"
        )


def update_best(
    progress: Progress, record: Mapping[str, Any], settings: Options, complete: bool = True
) -> None:
    """Compare an epoch's metrics with the best so far.

    complete: whether the epoch ran to its end, and so counts for --patience.
    """
    name = metric(settings, "validation_loss" in record)
    samples = None if name == "loss" else settings.eval_samples
    best = progress.best
    if best is not None and (best["metric"], best.get("eval_samples")) != (name, samples):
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
        if samples:
            progress.best["eval_samples"] = samples
    elif settings.eval_steps and progress.best is not None:  # it may lie within this epoch
        epoch_began = progress.history[-1]["step"] if progress.history else 0
        improved = progress.best["step"] > epoch_began
    if complete:
        # `waited` counts the epochs since the best one.
        progress.waited = 0 if improved else progress.waited + 1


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
    log.warn(
        f"the best epoch, which ended after step {step:,}, has no checkpoint; {kept}. If this run "
        "resumed from another directory, look there. Otherwise that epoch's weights are lost: to "
        "get them, train again with --keep-best from the first step."
    )
    return None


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
