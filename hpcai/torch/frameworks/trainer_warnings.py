"""The set-ups that transformers' Trainer cannot resume exactly, each with its cure.

tests/torch/test_trainer_resumes.py compares such set-ups with undisturbed runs.
"""

from __future__ import annotations

import pickle
import random
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch
import transformers
from torch.utils.data import Subset, TensorDataset

from hpcai.common import patches
from hpcai.common.log import advisory
from hpcai.torch.frameworks.trainer_checkpoints import checkpoints_in

SEED_EACH_SAMPLE_ADVICE = (
    "mask or augment beforehand with dataset.map, or give each sample its own generator: "
    "torch.Generator().manual_seed(index)"
)
RANDOM_LOADER_WARNING = (
    "loading a batch draws random numbers, as in masking or augmentation, and they will differ "
    "after a preemption. Training still works, but a resume is not deterministic. Only if you "
    f"need identical weights, {SEED_EACH_SAMPLE_ADVICE}"
)
SHORT_EPOCH_WARNING = (
    "a callback ends an epoch early. After a preemption Trainer assumes that all epochs were "
    "complete, so it will resume at the wrong samples. Shorten the dataset instead of setting "
    "should_epoch_stop"
)
LOAD_ON_CPU = (
    "torch.serialization.register_package("
    "0, lambda _: None, lambda data, device: data if device == 'cpu:0' else None)"
)


def version() -> tuple[int, ...]:
    """Return the major and the minor version of transformers."""
    return tuple(map(int, transformers.__version__.split(".")[:2]))


def is_version_4() -> bool:
    """Return whether transformers is of version 4."""
    return version()[0] == 4


def of_setup(trainer: Any, loader: Any) -> list[str]:
    """Return the warnings for a Trainer that is about to make its first step."""
    checks = (_of_arguments(trainer), _of_callbacks(trainer), _of_loader(trainer, loader))
    return [text for check in checks for text in _collect(check)]


@advisory(list)
def _collect(check: Iterator[str]) -> list[str]:
    return list(check)


def _of_arguments(trainer: Any) -> Iterator[str]:
    args = trainer.args
    if is_version_4() and args.world_size > 1 and not _can_load_to(args.device):
        yield (
            "transformers 4 cannot load its optimizer on several CPU ranks, so the job will fail "
            f"to resume after a preemption. Run {patches.TRANSFORMERS.advice}, or add this line "
            f"before trainer.train(): {LOAD_ON_CPU}"
        )
    if args.ignore_data_skip:
        yield (
            "ignore_data_skip is set, so after a preemption Trainer will start its epoch again, "
            "and repeat samples. Set ignore_data_skip=False in TrainingArguments"
        )
    newest = max(checkpoints_in(Path(args.output_dir)), default=0)
    if newest > trainer.state.global_step:
        yield (
            f"the directory {args.output_dir} holds checkpoint-{newest}, but this training begins "
            f"at step {trainer.state.global_step:,}. After a preemption the job may resume from "
            "that old checkpoint, and lose this training's steps. To continue the old training, "
            "call trainer.train(resume_from_checkpoint=True). For a new one, choose another "
            "output_dir"
        )


def _can_load_to(device: torch.device) -> bool:
    try:
        torch.serialization.default_restore_location(torch.UntypedStorage(), str(device))
    except RuntimeError:
        return False
    return True


def _of_callbacks(trainer: Any) -> Iterator[str]:
    args = trainer.args
    for callback in trainer.callback_handler.callbacks:
        name = type(callback).__name__
        has_state = isinstance(callback, transformers.trainer_callback.ExportableState)
        if has_state and not args.restore_callback_states_from_checkpoint:
            yield (
                f"{name} will forget its state at a preemption, so the resumed run may behave "
                "differently. Set restore_callback_states_from_checkpoint=True in "
                "TrainingArguments"
            )
        if args.eval_on_start and isinstance(callback, transformers.EarlyStoppingCallback):
            yield (
                f"{name} will count one more evaluation after each preemption, and may stop too "
                "early. Set eval_on_start=False in TrainingArguments"
            )
        if not _is_stock(callback.on_epoch_begin):
            yield (
                f"{name}.on_epoch_begin will run a second time in an epoch that is preempted. If "
                "it only logs, no action is needed. If it must run once an epoch, move its code "
                "to on_step_begin, under `if state.epoch % 1 == 0:`"
            )


@advisory(list)
def of_unsaved_tensors(trainer: Any) -> list[str]:
    """Return a warning for each callback that keeps weights, such as an average, and saves none."""
    saved = {id(part) for part in (*trainer.model.modules(), *trainer.model.parameters())}

    def holds_weights(value: Any) -> bool:
        if isinstance(value, dict):
            value = list(value.values())
        if isinstance(value, (list, tuple)):
            return bool(value) and holds_weights(value[0])
        is_float = isinstance(value, torch.Tensor) and value.is_floating_point()
        return (is_float or isinstance(value, torch.nn.Module)) and id(value) not in saved

    return [
        f"no checkpoint holds {type(callback).__name__}.{name}, so these tensors will be reset "
        "when the job resumes after a preemption. Save them in the callback's on_save, and load "
        "them in its on_train_begin"
        for callback in trainer.callback_handler.callbacks
        if _is_stock(callback.on_save) and not hasattr(callback, "from_state")
        for name, value in vars(callback).items()
        if holds_weights(value)
    ]


def _of_loader(trainer: Any, loader: Any) -> Iterator[str]:
    if not transformers.trainer_utils.has_length(loader):
        yield (
            "the dataset has no length, so a resume after the first epoch will repeat samples. If "
            "max_steps ends the training within one epoch, no action is needed. Otherwise give "
            "the dataset a __len__"
        )
    if reshuffles(loader):
        sampler = _sampler_of(loader)
        yield (
            f"{type(sampler).__name__} will shuffle differently after a preemption, so that epoch "
            "repeats some samples and omits others. Use Trainer's default sampler (no "
            "group_by_length), or one with set_epoch"
        )
    if getattr(loader, "persistent_workers", False):
        yield (
            "the DataLoader's persistent workers are seeded again after a preemption. That "
            "changes all later random numbers, such as dropout's, so a resume is not "
            "deterministic. Set dataloader_persistent_workers=False in TrainingArguments"
        )
    collator = trainer.data_collator
    if getattr(collator, "mlm", False):
        yield RANDOM_LOADER_WARNING
    elif getattr(loader, "num_workers", 0) and not (
        _is_stock(collator) and _is_stored(trainer.train_dataset)
    ):
        yield (
            "a resume may not be deterministic, since no checkpoint holds the random states of "
            "the DataLoader's workers. If your dataset and collator draw no random numbers, no "
            "action is needed. If they do and you need identical weights, "
            f"{SEED_EACH_SAMPLE_ADVICE}"
        )


@advisory(bool)
def reshuffles(loader: Any) -> bool:
    """Return whether a loader's order is random, and does not follow from the epoch."""
    sampler = _sampler_of(loader)
    return hasattr(sampler, "generator") and not hasattr(sampler, "set_epoch")


def _sampler_of(loader: Any) -> Any:
    """Return the sampler within accelerate's batch samplers."""
    while getattr(loader, "batch_sampler", None) is not None:
        loader = loader.batch_sampler
    return getattr(loader, "sampler", None)


def _is_stock(code: Any) -> bool:
    return getattr(code, "__module__", "").partition(".")[0] in ("transformers", "trl", "hpcai")


def _is_stored(dataset: Any) -> bool:
    """Return whether a dataset gives its samples without running the program's code."""
    if isinstance(dataset, Subset):
        return _is_stored(dataset.dataset)
    if type(dataset).__module__ == "datasets.arrow_dataset":
        return bool(dataset.format["type"] != "custom")
    return type(dataset) in (list, tuple, TensorDataset)


class GlobalRandomStates(NamedTuple):
    """The states of the global generators on the CPU."""

    of_torch: torch.Tensor
    of_python: tuple[Any, ...]
    of_numpy: bytes


@advisory()
def random_states() -> GlobalRandomStates:
    """Return the states of the global generators."""
    of_numpy = pickle.dumps(np.random.get_state())  # noqa: NPY002
    return GlobalRandomStates(torch.get_rng_state(), random.getstate(), of_numpy)


@advisory(bool)
def loader_has_drawn(before: GlobalRandomStates) -> bool:
    """Return whether more was drawn since `before` than the seed that every DataLoader draws."""
    now = random_states()
    copy = torch.Generator().set_state(before.of_torch)
    torch.empty((), dtype=torch.int64).random_(generator=copy)
    is_expected = now.of_torch.equal(before.of_torch) or now.of_torch.equal(copy.get_state())
    return not is_expected or now.of_python != before.of_python or now.of_numpy != before.of_numpy
