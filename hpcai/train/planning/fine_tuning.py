"""Defaults for fine-tuning a language model: the defaults for training from random parameters would
destroy what it knows.

The parser lists in `auto_options` the options that the user did not give. They get their values
here.
"""

from __future__ import annotations

import contextlib
import dataclasses
import os
from collections.abc import Callable
from typing import Any

from hpcai.data import conversations, sources
from hpcai.data.dataset import Dataset
from hpcai.errors import CheckpointError, DataError
from hpcai.parallel.mesh import sizes
from hpcai.train.checkpoints.origins import Origins
from hpcai.train.options.compatibility import fine_tunes, spelled
from hpcai.train.options.options import FINE_TUNING, LORA_LR, Options
from hpcai.train.planning import from_options, inherited

MICRO_BATCH_TOKENS = 1024
"""The most tokens of a micro-batch, unless one window has more.

Larger products are hardly faster, and take more memory.
"""

EPOCH_STEPS = 16
"""The batch is halved until an epoch has this many steps, since a few large steps learn little from
a small data set.
"""

FEW_WINDOWS, MIN_CONTEXT = 2 * EPOCH_STEPS, 64
"""For the same reason the context is halved until the data fill this many windows, but not below
this length.
"""

SMALL_FILE_BYTES = 1 << 20
"""A larger file has enough windows, and is not read to count them."""

WARMUP_FRACTION = 0.1
"""The part of a run's steps over which the learning rate rises, up to FINE_TUNING's number of
steps.
"""


def fitting_context(
    options: Options, origins: Origins, load: Callable[[Options], Dataset]
) -> dict[str, Any]:
    """Choose a shorter default context for a small file, and the architecture with it.

    No conversation is cut. On one rank.
    """
    if "context" not in (options.auto_options or ()) or ":" not in options.data:
        return {}
    with contextlib.suppress(CheckpointError, OSError):  # reported when the checkpoint is read
        if context := origins.resumed_meta.get("identity", {}).get("context"):
            return _limited(options, context)
    path = sources.place_of(options.data, options.data_dir)
    if (
        sources.is_loaded(options.data)
        or not os.path.isfile(path)
        or os.path.getsize(path) > SMALL_FILE_BYTES
    ):
        return {}
    is_chat = sources.is_chat(options.data)
    chosen: dict[str, Any] = {}
    tried = options
    while True:
        try:
            dataset = load(tried)
        except DataError:
            # a text may be too short for this context; the run reports the error that remains
            dataset = None
        if is_chat and (
            dataset is None
            or any(conversations.TOO_LONG in warning for warning in dataset.warnings)
        ):
            return chosen
        chosen = {"context": tried.context, "architecture": tried.architecture}
        if (
            dataset is not None and dataset.train_samples >= FEW_WINDOWS
        ) or tried.context // 2 < MIN_CONTEXT:
            return chosen
        tried = dataclasses.replace(tried, **_limited(tried, tried.context // 2))


def _limited(options: Options, longest: int) -> dict[str, Any]:
    """Return a context of at most this length, and an architecture that keeps the positions of
    --weights.
    """
    shape = inherited.shape_of_weights(options, inherited.FREE, longest)
    return {name: shape[name] for name in ("context", "architecture") if name in shape}


def defaults(
    options: Options, origins: Origins, ranks: int, dataset: Dataset | None = None
) -> dict[str, Any]:
    """Return the defaults by name; none if the run does not fine-tune. Runs on one rank.

    Without the data set the values are good enough to check the options, before the data are read.
    """
    if not fine_tunes(options):
        return {}
    known = FINE_TUNING | {"context": options.context}
    values: dict[str, Any] = {name: known[name] for name in options.auto_options or ()}
    axes = sizes(options.mesh, ranks)
    if "lr" in values and options.lora_rank:
        values["lr"] = LORA_LR
    if "batch" in values:
        while (
            dataset is not None
            and values["batch"] > 1
            and dataset.train_samples < EPOCH_STEPS * values["batch"]
        ):
            values["batch"] //= 2
        step = axes.dp * options.micro_batches  # a rank needs a sample for each micro-batch
        if options.micro_batches > 1 or values["batch"] < step:
            values["batch"] = -(-values["batch"] // step) * step
        values["batch"] = origins.readable_resumed_meta().get("identity", values)["batch"]
    windows, uneven = divmod(values.get("batch", options.batch), axes.dp)
    if "micro_batches" in values and windows and not uneven:
        most = 1 if axes.pp > 1 else max(1, MICRO_BATCH_TOKENS // options.context)
        values["micro_batches"] = windows // max(
            size for size in range(1, most + 1) if windows % size == 0
        )
    if "lr_warmup_steps" in values and dataset is not None:
        steps = from_options.total_steps(dataclasses.replace(options, **values), dataset)
        values["lr_warmup_steps"] = min(values["lr_warmup_steps"], int(WARMUP_FRACTION * steps))
    return values


def note(options: Options) -> str:
    """Describe the options that were chosen."""
    flags = " ".join(spelled(name, getattr(options, name)) for name in options.auto_options or ())
    return f"for fine-tuning the defaults are {flags}"
