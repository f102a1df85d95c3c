"""The set-ups of Lightning whose resume cannot equal the undisturbed run, and their cures."""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterable, Iterator
from typing import Any

from hpcai.common.log import advisory
from hpcai.run.tracked import generators
from hpcai.torch.data import StatefulDataLoader, samplers
from hpcai.torch.frameworks.lightning_loaders import (
    PlainLoaders,
    has_unsaved_order,
    is_stateful,
    loaders_of,
)
from hpcai.torch.frameworks.lightning_state import is_a, is_supported, saved_generators

HOW_TO_RESUME = (
    'give the Trainer ModelCheckpoint("checkpoints", save_last=True), and call '
    'trainer.fit(..., ckpt_path="last")'
)
USE_OUR_LOADER = "Replace the loader's class with hpcai.torch.data.StatefulDataLoader"
USE_TORCHDATA = (
    "Use torchdata's StatefulDataLoader, with num_workers=0, and give a random sampler a state_dict"
)
USE_DISTRIBUTED_SAMPLER = "Give the loader a DistributedSampler, or a subclass with your order"
FINISH_EPOCHS_ADVICE = (
    "Alternatively, if an epoch is shorter than 400 s, hpcai can finish it before the checkpoint: "
    "set hpcai submit --signal-seconds to more than three times an epoch's duration"
)
LOST_POSITION_WARNING = (
    "the checkpoint has no position that fits the training's loader, so this epoch repeats some "
    "samples and omits others. Later epochs are complete. For an exact resume, keep the number of "
    "ranks, the batch size, the seed, the data set and the version of hpcai"
)
LOST_BEST_WARNING = (
    "the best checkpoint so far, {path}, no longer exists, so ModelCheckpoint chooses only among "
    "later ones. To keep it, put the file back and resume again"
)

SEARCH_DEPTH = 6
SEARCH_WIDTH = 64
"""The levels of a data set's members, and the members of each, that are searched for generators."""

HARMLESS_AT_EPOCH_START = ("ProgressBar", "LearningRateMonitor", "GradientAccumulationScheduler")
"""Callbacks whose `on_train_epoch_start` only reports, or is made up for by `restore`."""


@advisory(list)
def about_training(trainer: Any, plain: PlainLoaders) -> list[str]:
    """Return the warnings about a `fit` that has made a step."""
    if not is_supported(trainer):
        return [
            "with this version of Lightning, a resume may repeat batches and steps of the "
            "learning rate scheduler. Run pip install 'lightning==2.6.*'"
        ]
    return [
        *_about_loaders(trainer, plain),
        *_about_reloads(trainer),
        *_about_hooks(trainer),
        *_about_monitors(trainer),
    ]


def _about_loaders(trainer: Any, plain: PlainLoaders) -> Iterator[str]:
    for index, loader in enumerate(loaders_of(trainer.fit_loop)):
        name = type(loader).__name__
        fits_ours = samplers.are_supported(loader)
        cure = USE_OUR_LOADER if fits_ours else USE_TORCHDATA
        is_foreign = is_stateful(loader) and not isinstance(loader, StatefulDataLoader)
        if not is_stateful(loader) and index not in plain.resumable():
            yield (
                f"the training's {name} has no state_dict, and hpcai cannot repeat its order, so a "
                f"resume within an epoch repeats some samples and omits others. {cure}. "
                f"{FINISH_EPOCHS_ADVICE}"
            )
        elif is_foreign and has_unsaved_order(loader):
            yield (
                f"the state_dict of the training's {name} lacks the order of its sampler, so a "
                "resume within an epoch may repeat some samples and omit others. "
                f"{USE_OUR_LOADER if fits_ours else USE_DISTRIBUTED_SAMPLER}. "
                f"{FINISH_EPOCHS_ADVICE}"
            )
        elif (trainer.fit_loop._data_fetcher.length or math.inf) == math.inf:
            yield (
                f"Lightning reads ahead in a {name} without a length, so a resume within an epoch "
                "omits a batch. Give the data set a __len__"
            )
        elif getattr(loader, "num_workers", 0) and not isinstance(loader, StatefulDataLoader):
            yield (
                f"no checkpoint holds the random states of the workers of this {name}, so random "
                f"augmentations differ after a resume. The order of the samples is kept, so act "
                f"only if loading them draws random numbers. {cure}"
            )
        if index in plain.resumable() and _has_unsaved_state(trainer, loader):
            yield (
                f"the data set or collate_fn of this {name} has a random generator or a state_dict "
                "of its own, which hpcai does not save, so samples may differ after a resume. Draw "
                "from torch.rand or numpy.random.rand, or save the state in on_save_checkpoint"
            )


def _about_reloads(trainer: Any) -> Iterator[str]:
    if not trainer.reload_dataloaders_every_n_epochs:
        return
    if trainer.reload_dataloaders_every_n_epochs > 1:
        yield (
            "reload_dataloaders_every_n_epochs is above 1, but a resume always calls "
            "train_dataloader, so the resumed run may train on different data. Give the Trainer "
            "reload_dataloaders_every_n_epochs=1"
        )
    owner = trainer.datamodule or trainer.lightning_module
    saved = set(map(id, saved_generators(trainer).values()))
    for name, value in vars(owner).items():
        if generators.type_of(value) and id(value) not in saved:
            yield (
                f"a resume calls train_dataloader again, but cannot rewind the random generator "
                f"{type(owner).__name__}.{name}. If train_dataloader draws from it, the resumed "
                "run trains on different data. Make the generator within train_dataloader: "
                "numpy.random.default_rng(self.trainer.current_epoch)"
            )


@advisory(bool)
def _has_unsaved_state(trainer: Any, loader: Any) -> bool:
    saved = set(map(id, saved_generators(trainer).values()))
    level = [loader.dataset, loader.collate_fn]
    for _ in range(SEARCH_DEPTH):
        if any(generators.type_of(value) and id(value) not in saved for value in level):
            return True
        members = (itertools.islice(_members(value), SEARCH_WIDTH) for value in level)
        level = list(itertools.islice(itertools.chain(*members), SEARCH_WIDTH**2))
    return is_stateful(type(loader.dataset))


def _members(value: Any) -> Iterable[Any]:
    if type(value) in (list, tuple):
        return value
    return (value if type(value) is dict else getattr(value, "__dict__", {})).values()


def _about_hooks(trainer: Any) -> Iterator[str]:
    for owner in (trainer.lightning_module, *trainer.callbacks):
        if is_a(owner, "LearningRateFinder") and not getattr(owner, "_early_exit", False):
            yield (
                "LearningRateFinder runs again after a preemption, and the training starts over. "
                "Call Tuner(trainer).lr_find before fit instead"
            )
        hook = getattr(owner.on_train_epoch_start, "__qualname__", "")
        is_empty = hook in ("Callback.on_train_epoch_start", "ModelHooks.on_train_epoch_start")
        if not is_empty and not is_a(owner, *HARMLESS_AT_EPOCH_START):
            yield (
                f"a resume within an epoch skips {type(owner).__name__}.on_train_epoch_start "
                "under Lightning 2.5 and later, and repeats it under older versions. If this hook "
                "only logs, no action is needed. If it sets values, they may be wrong for that "
                f"epoch: set them in on_train_batch_start instead. {FINISH_EPOCHS_ADVICE}"
            )


def _about_monitors(trainer: Any) -> Iterator[str]:
    monitors = {
        config.monitor: "ReduceLROnPlateau"
        for config in trainer.lr_scheduler_configs
        if config.reduce_on_plateau
    }
    for kind in ("EarlyStopping", "ModelCheckpoint"):
        monitors = {one.monitor: kind for one in trainer.callbacks if is_a(one, kind)} | monitors
    for result in trainer.fit_loop.epoch_loop._results.values():
        for name in monitors.keys() & {result.meta.name, f"{result.meta.name}_epoch"}:
            if result.meta.on_epoch:
                yield (
                    f"{monitors[name]} monitors {name!r}, which is accumulated over the training "
                    "epoch. After a resume it covers only the remaining batches, so "
                    f"{monitors[name]} may act at the wrong time. Monitor a metric of "
                    f"validation_step. {FINISH_EPOCHS_ADVICE}"
                )
