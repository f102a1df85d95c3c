"""The set-ups of Lightning that have no whole checkpoint, and the messages about a resume."""

from __future__ import annotations

import inspect
from collections.abc import Iterator
from typing import Any

from hpcai.run.loaders.loader_parts import samplers_of
from hpcai.torch.data import StatefulDataLoader, samplers
from hpcai.torch.frameworks.lightning_loaders import keeps_order, loaders_of
from hpcai.torch.frameworks.lightning_state import is_a, is_supported

HOW_TO_RESUME = (
    'give the Trainer ModelCheckpoint("checkpoints", save_last=True), and call '
    'trainer.fit(..., ckpt_path="last")'
)
REPEATED_EPOCH_WARNING = (
    "warning: the checkpoint has no position that fits the training's loader, so this epoch begins "
    "again with its first batch. To save that time, keep the number of ranks, the batch size and "
    "the data set, and seed the program"
)
LOST_POSITION_ERROR = (
    "expected the loader to repeat this epoch's finished batches, got others. The epoch cannot "
    "begin again, since it has done so before, or since the scheduler has a fixed total_steps. "
    "Keep the number of ranks, the batch size and the data set, and seed the program. To go on "
    "although this epoch may omit samples, start with HPCAI_RESUME=auto"
)
LOST_BEST_WARNING = (
    "warning: the best checkpoint so far, {path}, no longer exists, so ModelCheckpoint chooses "
    "only among later ones. To keep it, put the file back and resume again"
)


def unsaved_state(trainer: Any) -> Iterator[str]:
    """Yield what a resume of this `fit` would lose, each with its cure."""
    if not is_supported(trainer):
        yield (
            "with this version of Lightning, a resume repeats batches and steps of the learning "
            "rate scheduler. Run pip install 'lightning==2.6.*'"
        )
    for callback in trainer.callbacks:
        if is_a(callback, "LearningRateFinder", "BatchSizeFinder") and not callback._early_exit:
            yield (
                f"{type(callback).__name__} runs again at a resume, and the training starts over. "
                "Use Lightning's Tuner before fit instead"
            )
    for loader in loaders_of(trainer.fit_loop):
        # A generator or itertools.cycle goes on where it was, while a class may begin anew.
        if isinstance(loader, Iterator) and not inspect.isfunction(type(loader).__iter__):
            yield "a resume cannot rewind the training's iterator. Make it in an IterableDataset"
        elif isinstance(loader, StatefulDataLoader) and loader.unsaved_state():
            yield loader.unsaved_state()
        elif not keeps_order(loader):
            yield from _unsaved_parts(loader)


def _unsaved_parts(loader: Any) -> Iterator[str]:
    dataset = getattr(loader, "dataset", None)
    parts = list(map(samplers.unwrapped, samplers_of(loader)))
    if not is_a(dataset, "IterableDataset"):  # a stream's state is its position, which is replayed
        parts.append(dataset)
    for part in filter(samplers.has_own_state, parts):
        yield (
            f"the training's loader does not save the state_dict of {type(part).__name__}. Use "
            "torchdata's StatefulDataLoader, with a sampler that Lightning need not wrap"
        )
