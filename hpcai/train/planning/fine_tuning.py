"""Defaults for fine-tuning a language model.

The defaults for training from scratch would destroy what the model knows. The parser lists in
`auto_options` the options that the user did not give. They get their values here.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable
from typing import Any

from hpcai.common.integers import round_up
from hpcai.data import sources
from hpcai.data.dataset import Dataset
from hpcai.data.language import conversations
from hpcai.errors import CheckpointError, DataError
from hpcai.nn.table import LANGUAGE
from hpcai.train.options.compatibility import fine_tunes
from hpcai.train.options.options import FINE_TUNING, LORA_LR
from hpcai.train.planning import inherited
from hpcai.train.settings import TrainingSettings

MICRO_BATCH_TOKENS = 1024
"""The maximum tokens of a micro-batch, unless one window has more.

Larger matmuls are hardly faster, and take more memory.
"""

EPOCH_STEPS = 16
"""The batch is halved until an epoch has this many steps.

A few large steps would learn little from a small data set.
"""

FEW_WINDOWS = 2 * EPOCH_STEPS
"""For the same reason the context is halved until the data fill this many windows."""

MIN_CONTEXT = 64
"""The context is not halved below this length."""

SMALL_FILE_BYTES = 1 << 20
"""A larger file has enough windows, and is not read to count them."""

WARMUP_FRACTION = 0.1
"""The warm-up takes this fraction of a run's steps, up to FINE_TUNING's number of steps."""


def choose_context(
    settings: TrainingSettings, load: Callable[[TrainingSettings], Dataset]
) -> dict[str, Any]:
    """Choose a shorter default context for a small file, and the architecture with it.

    No conversation is cut. On one rank.

    Args:
        load: returns the data set for some options.
    Returns: the options to override, by name; empty to keep them.
    """
    if "context" not in (settings.auto_options or ()) or ":" not in settings.data:
        return {}
    with contextlib.suppress(CheckpointError, OSError):  # reported when the checkpoint is read
        resumed_context = settings.origins.resumed_meta.get("identity", {}).get("context")
        if resumed_context:
            return _limit_context(settings, resumed_context)
    path = sources.place_of(settings.data, settings.data_dir)
    if sources.uses_loader(settings.data) or not os.path.isfile(path):
        return {}
    if os.path.getsize(path) > SMALL_FILE_BYTES:
        return {}
    is_chat = sources.is_chat(settings.data)
    chosen: dict[str, Any] = {}
    candidate = settings
    while True:
        try:
            dataset = load(candidate)
        except DataError:
            # a text may be too short for this context; the run reports the error that remains
            dataset = None
        is_too_short = dataset is None or any(
            conversations.TOO_LONG in warning for warning in dataset.warnings
        )
        if is_chat and is_too_short:
            return chosen
        chosen = {"context": candidate.context, "architecture": candidate.architecture}
        has_enough_windows = dataset is not None and dataset.train_samples >= FEW_WINDOWS
        if has_enough_windows or candidate.context // 2 < MIN_CONTEXT:
            return chosen
        candidate = candidate.replace(**_limit_context(candidate, candidate.context // 2))


def _limit_context(settings: TrainingSettings, max_context: int) -> dict[str, Any]:
    """Return a limited context, and an architecture that keeps the positions of --weights."""
    shape = inherited.shape_of_weights(settings, inherited.FREE, max_context)
    return {name: shape[name] for name in ("context", "architecture") if name in shape}


def defaults(settings: TrainingSettings, dataset: Dataset | None = None) -> dict[str, Any]:
    """Return the defaults by name; none if the run does not fine-tune. Runs on one rank.

    Without the data set the values are good enough to check the options, before the data are read.
    """
    if not fine_tunes(settings):
        # A resumed run whose --weights are gone has its other defaults from the checkpoint.
        is_resumed = settings.model in LANGUAGE and settings.auto_options == ("micro_batches",)
        return _micro_batches(settings) if is_resumed else {}
    known = FINE_TUNING | {"context": settings.context}
    values: dict[str, Any] = {name: known[name] for name in settings.auto_options or ()}
    axes = settings.axes
    if "lr" in values and settings.lora_rank:
        values["lr"] = LORA_LR
    if "batch" in values:
        batch = values["batch"]
        while dataset is not None and batch > 1 and dataset.train_samples < EPOCH_STEPS * batch:
            batch //= 2
        min_batch = axes.dp * settings.micro_batches  # a rank needs a sample for each micro-batch
        if settings.micro_batches > 1 or batch < min_batch:
            batch = round_up(batch, min_batch)
        values["batch"] = batch
        resumed = settings.origins.readable_resumed_meta()
        if "identity" in resumed:
            values["batch"] = resumed["identity"]["batch"]
    if "micro_batches" in values:
        values |= _micro_batches(settings.replace(**values))
    if "lr_warmup_steps" in values and dataset is not None:
        steps = settings.replace(**values, train_samples=dataset.train_samples).total_steps
        values["lr_warmup_steps"] = min(values["lr_warmup_steps"], int(WARMUP_FRACTION * steps))
    return values


def _micro_batches(settings: TrainingSettings) -> dict[str, Any]:
    max_size = 1 if settings.axes.pp > 1 else max(1, MICRO_BATCH_TOKENS // settings.context)
    return settings.micro_batches_of(max_size)
