"""Fit the settings to device and data (`draft`), and then to the checkpoints (`finalize`).

Rank 0 makes each decision that needs files, and sends only the chosen values, so every rank keeps
its users' objects.
"""

from __future__ import annotations

import sys
from typing import Any

import numpy as np

from hpcai.comm import Communicator, WorkGroup
from hpcai.common import log, plots
from hpcai.data.dataset import Dataset
from hpcai.data.language.token_store import TokenStore
from hpcai.errors import UsageError
from hpcai.nn.table import LANGUAGE
from hpcai.run.settings import checkpoints_to_keep
from hpcai.train.builders import class_weights, device
from hpcai.train.optional import callbacks
from hpcai.train.options import compatibility
from hpcai.train.planning import checks, field_defaults, own_targets, small_table
from hpcai.train.reporting import outputs, provenance
from hpcai.train.settings import TrainingSettings
from hpcai.train.setup import data, data_files, memory_check


def draft(
    settings: TrainingSettings, comm: Communicator, tokens: TokenStore | None = None
) -> tuple[TrainingSettings, Dataset]:
    """Load the data, and return settings that lack only the decisions of `finalize`.

    Writes only to `tokens`, if that is given. Collective.

    Raises: UsageError, DataError, CheckpointError, on all ranks.
    """
    if device.library(settings, comm) is np:
        settings = settings.replace(device="cpu")
    settings, dataset = _with_data(settings, comm, tokens)
    settings = settings.replace(train_samples=dataset.train_samples)
    if settings.device == "auto":
        settings = settings.replace(device=comm.on_root(lambda: _choose_device(settings, dataset)))
    for callback in callbacks.asked_for(settings):
        callback.check(settings, dataset, comm)
    if settings.class_weights:
        dataset = class_weights.resolve(settings.class_weights, dataset, comm)
    compatibility.check_mesh(settings, *settings.axes)  # the data may have changed the batch
    if settings.prune is not None:
        from hpcai.train.optional import pruning

        pruning.schedule(settings)  # only for its errors
    return settings, dataset


def finalize(settings: TrainingSettings, dataset: Dataset, comm: Communicator) -> TrainingSettings:
    """Return the final settings, once the folder is locked. Collective among training ranks."""
    comm.on_root(settings.origins.refresh)
    comm.on_root(lambda: outputs.require_writable(settings, dataset))
    settings = with_kept_zeros(settings, comm)
    if settings.keep_best is None:  # a resumed run would remove its best checkpoint
        settings = settings.replace(keep_best=comm.on_root(lambda: _kept_metric(settings)))
    resumed_meta = settings.origins.readable_resumed_meta
    keep = comm.on_root(lambda: checkpoints_to_keep(settings.keep_checkpoints, resumed_meta()))
    settings = settings.replace(keep_checkpoints=keep)
    memory_check.require(settings, dataset, comm)
    if settings.weights:
        from hpcai.train.checkpoints import source_model

        source_model.download(settings.weights, comm)
    settings = with_codec(settings, dataset, comm)
    # The first call is slow, and should not fall into a step.
    comm.on_root(lambda: provenance.for_options(settings))
    return settings


def _kept_metric(settings: TrainingSettings) -> str | None:
    """Return the resumed run's --keep-best; None if it has kept no best checkpoint."""
    meta = settings.origins.readable_resumed_meta()
    best = meta["progress"].get("best") if meta.get("keeps_best") else None
    return best and best["metric"]


def with_kept_zeros(settings: TrainingSettings, comm: Communicator) -> TrainingSettings:
    """Return the settings with --prune keep if they resume a pruned run. Collective."""
    if settings.resume == "never" and not settings.weights:
        return settings
    from hpcai.train.planning import kept_zeros

    chosen = kept_zeros.choose(settings, comm)
    return _checked(settings.replace(**chosen)) if chosen else settings


def with_codec(
    settings: TrainingSettings, dataset: Dataset, comm: Communicator
) -> TrainingSettings:
    """Return the settings with a codec in place of --compress auto. Collective."""
    if settings.compress != "auto":
        return settings
    from hpcai.train.setup import auto_compress

    return _checked(settings.with_codec(auto_compress.choose(settings, dataset, comm)))


def _checked(settings: TrainingSettings) -> TrainingSettings:
    compatibility.check(settings)
    compatibility.check_mesh(settings, *settings.axes)
    return settings


def load_local(settings: TrainingSettings, fits_scales: bool = True) -> Dataset:
    """Return the data set on this rank only, split as in the runs that this one builds on."""
    return data.load_local(settings.replace(**small_table.inherited(settings)), fits_scales)


def _with_data(
    settings: TrainingSettings, comm: Communicator, tokens: TokenStore | None = None
) -> tuple[TrainingSettings, Dataset]:
    """Return the settings with the defaults for their data, and the data set. Collective."""
    provisional: dict[str, Any] = {}
    if settings.weights or settings.model in LANGUAGE:
        from hpcai.train.planning import fine_tuning

        provisional = comm.on_root(lambda: fine_tuning.defaults(settings))
    if not provisional:  # the run does not fine-tune
        dataset, chosen = _load(settings, comm, tokens)
        return settings.replace(**chosen), dataset

    from hpcai.train.planning import fine_tuning

    # The context decides the windows, and their number then decides the final defaults.
    tried = settings.replace(**provisional)
    context = WorkGroup(comm).on_root(lambda: fine_tuning.choose_context(tried, load_local))
    dataset, _ = _load(tried.replace(**context), comm, tokens)
    shortened = settings.replace(**context)
    final = shortened.replace(**comm.on_root(lambda: fine_tuning.defaults(shortened, dataset)))
    if comm.rank == 0:
        log.notice(
            f"for fine-tuning the defaults are {compatibility.chosen_flags(final)} (pass an option "
            "to override its default)"
        )
    return final.replace(auto_options=()), dataset


def _load(
    settings: TrainingSettings, comm: Communicator, tokens: TokenStore | None = None
) -> tuple[Dataset, dict[str, Any]]:
    """Return the checked data set, and its defaults for fields or a small table. Collective."""
    if data_files.is_read_together(settings):
        compatibility.require_for_loaders(settings)
        dataset = field_defaults.with_grid(data.load(settings, comm))
        if own_targets.are_predicted_raw(settings, dataset, comm):
            return _load_unscaled(settings, comm)
        # The call is made for its checks and notes. All ranks have the data set, so return only
        # its name, which on_root broadcasts.
        WorkGroup(comm).on_root(lambda: prepare(settings, dataset).name)
        chosen = comm.on_root(lambda: field_defaults.choose(settings, dataset))
        return dataset, chosen or {"auto_options": ()}
    opened = None
    if data.is_text_file(settings):
        comm.on_root(lambda: _check_without_data(settings))
        inherited = comm.on_root(lambda: small_table.inherited(settings))
        opened = data.load_text(settings.replace(**inherited), WorkGroup(comm), tokens)
    dataset = data.broadcast_dataset(
        comm,
        lambda: prepare(settings, opened),
        lambda: load_local(settings, fits_scales=False),
        function=data.function_of(settings),
    )
    if own_targets.are_predicted_raw(settings, dataset, comm):
        return _load_unscaled(settings, comm)
    return dataset, WorkGroup(comm).on_root(lambda: _defaults(settings, dataset))


def _load_unscaled(
    settings: TrainingSettings, comm: Communicator
) -> tuple[Dataset, dict[str, Any]]:
    """As `_load`, with --target-scale none."""
    if comm.rank == 0:
        log.warn(
            "your model seems to predict the targets in their original units, so it gets them "
            "unscaled. If you built it that way, as with x + net(x), no action is needed. If not, "
            "pass --target-scale standard, or it may learn poorly."
        )
    dataset, chosen = _load(settings.replace(target_scale="none"), comm)
    return dataset, chosen | {"target_scale": "none"}


def _defaults(settings: TrainingSettings, dataset: Dataset) -> dict[str, Any]:
    return field_defaults.choose(settings, dataset) or small_table.choose(settings, dataset)


def _check_without_data(settings: TrainingSettings) -> None:
    checks.require_ranks(settings)
    checks.require_public_test_text(settings)
    if settings.plot:
        plots.require_matplotlib()


def prepare(settings: TrainingSettings, opened: Dataset | None = None) -> Dataset:
    """Check the settings, load the data unless `opened` is given, and print notes. On rank 0.

    Raises: UsageError, DataError.
    """
    _check_without_data(settings)
    dataset = opened or load_local(settings)
    checks.require_whole_conversations(settings, dataset)
    of_channels = field_defaults.channel_warning(settings, dataset)  # while the model is open
    settings = settings.replace(**_defaults(settings, dataset))
    checks.require_data(settings, dataset)
    if settings.strategy == "hogwild" and dataset.features and dataset.samples:
        # The first access reorders the cells. After the broadcast each rank would need a copy.
        getattr(dataset.samples[0], "frequent", None)
    for note in filter(
        None,
        (*dataset.notes, own_targets.note(settings, dataset), small_table.note(settings, dataset)),
    ):
        print(note if note.startswith(" ") else f"hpcai: {note}", file=sys.stderr)
    for warning in (*dataset.warnings, *own_targets.order_warning(settings, dataset), *of_channels):
        log.warn(warning)
    return dataset


def _choose_device(settings: TrainingSettings, dataset: Dataset) -> str:
    """Return the device for --device auto on GPUs: the CPU if a user's object needs it."""
    try:
        checks.require_own_objects(settings, dataset, "cuda")
    except UsageError as error:
        checks.require_own_objects(settings, dataset, "cpu")
        log.notice(
            f"--device auto takes the CPU: {error}. The GPUs stay idle. To train on them, make "
            "that code work with GPU arrays."
        )
        return "cpu"
    return "cuda"
