"""Lets Lightning's Trainer survive preemption. See preemption.py."""

from __future__ import annotations

import functools
import operator
import os
import signal
from collections.abc import Callable
from pathlib import Path
from typing import Any

from hpcai.core import patches
from hpcai.run import signals
from hpcai.torch.frameworks.preemption import WatchedTraining

HOW_TO_RESUME = (
    'give the Trainer ModelCheckpoint("checkpoints", save_last=True), and call '
    'trainer.fit(..., ckpt_path="last")'
)

MEMBERS = (
    "strategy.root_device",
    "fit_loop.epoch_loop.batch_progress.reset_on_run",
    "_accelerator_connector.cluster_environment",
    "_checkpoint_connector.hpc_save_path",
)
"""What this module uses of a Trainer, but cannot look for in its class."""

_after_round: dict[int, Callable[[], None]] = {}
"""What to call after each round of a running `fit`'s loops, by the loop's id."""

_finished_folders: set[str] = set()
"""The `default_root_dir` of each `fit` that this process has finished."""


def install(module: Any) -> None:
    """Watch each `fit`, from the moment when Lightning has set its own signal handlers.

    `module` is that of the Trainer, in the package lightning or pytorch_lightning.
    """
    patch = f"preemption of {module.__name__.removesuffix('.trainer.trainer')}"
    patches.apply(
        patch, _run_stage=functools.partial(_watching, patch), on_advance_end=_calling_back
    )


def _watching(patch: str, run_stage: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(run_stage)
    def run_and_watch(trainer: Any) -> Any:
        if trainer.state.fn != "fit" or not _has_members(trainer, patch):
            return run_stage(trainer)
        with _Fit(trainer):
            result = run_stage(trainer)
        _finished_folders.add(str(trainer.default_root_dir))
        _remove_links(trainer)
        return result

    return run_and_watch


def _has_members(trainer: Any, patch: str) -> bool:
    """Return whether a Trainer has all of MEMBERS, and warn if not."""
    for member in MEMBERS:
        try:
            operator.attrgetter(member)(trainer)
        except AttributeError:
            patches.report_missing(patch, f"Trainer.{member}")
            return False
    return True


def _calling_back(end_round: Callable[..., None]) -> Callable[..., None]:
    @functools.wraps(end_round)
    def end_round_and_call(loop: Any, *args: Any, **kwargs: Any) -> None:
        end_round(loop, *args, **kwargs)
        if function := _after_round.get(id(loop)):
            function()

    return end_round_and_call


class _Fit(WatchedTraining):
    """Saves and exits at the two places where Lightning itself looks for TERM.

    A Callback has no hook there. From its hooks, a resume would skip a validation that was due, or
    a step of ReduceLROnPlateau.
    """

    def __init__(self, trainer: Any):
        self._trainer = trainer
        self._step = trainer.global_step
        self._handler: Any = signal.getsignal(signal.SIGUSR1)
        device = trainer.strategy.root_device
        folder = str(trainer.default_root_dir)
        super().__init__(trainer.world_size, device, folder, self._step, HOW_TO_RESUME)
        self.answer_signals(replaces_handler=_is_of_lightning(self._handler))
        self._after_each_round(trainer.fit_loop.epoch_loop, self._after_batch)
        self._after_each_round(trainer.fit_loop, self._after_epoch)

    def _after_each_round(self, loop: Any, function: Callable[[], None]) -> None:
        _after_round[id(loop)] = function
        self.callback(_after_round.pop, id(loop))

    def _after_batch(self) -> None:
        """Vote, unless the batch has only accumulated gradients, which no checkpoint holds."""
        if self._trainer.global_step == self._step:
            return
        self._step = self._trainer.global_step
        self.vote()
        if self.is_leaving and not self._trainer.fit_loop.epoch_loop.done:
            self._save_and_leave()

    def _after_epoch(self) -> None:
        fit_loop = self._trainer.fit_loop
        if self.is_leaving and not fit_loop.done:
            # Under max_steps, a resume would otherwise end the next epoch after one batch.
            fit_loop.epoch_loop.batch_progress.reset_on_run()
            self._save_and_leave()

    def _save_and_leave(self) -> None:
        if _is_of_lightning(self._handler):  # it saves, and has Slurm end and requeue the job
            self.is_leaving = False
            signals.forget_recorded()
            self._handler(signal.SIGUSR1, None)
        else:
            self.leave(self._step, _save(self._trainer))


def _is_of_lightning(handler: Any) -> bool:
    return type(handler).__module__.endswith(".signal_connector")


def _save(trainer: Any) -> str:
    """Write a checkpoint where the program's resume finds it, and return its path. Collective."""
    keepers = [
        callback
        for callback in trainer.checkpoint_callbacks
        if getattr(callback, "save_last", None) and not callback.save_weights_only
    ]
    if keepers:
        path = _save_last(trainer, keepers[0])
    else:
        folder = getattr(trainer.checkpoint_callback, "dirpath", None) or trainer.default_root_dir
        path = os.path.join(folder, f"preempted-{trainer.global_step}.ckpt")
        trainer.save_checkpoint(path, weights_only=False)

    # Under Slurm, a `fit` without a ckpt_path takes the newest hpc_ckpt_N.ckpt of the root folder.
    # So would an earlier `fit` with the same folder, whose checkpoint this is not.
    root = str(trainer.default_root_dir)
    environment = trainer._accelerator_connector.cluster_environment
    may_expect_link = not keepers or getattr(environment, "auto_requeue", False)
    if may_expect_link and root not in _finished_folders:
        link = trainer._checkpoint_connector.hpc_save_path(root)
        if "://" in link or "://" in path:
            trainer.save_checkpoint(link, weights_only=False)
        elif trainer.is_global_zero:
            os.makedirs(root, exist_ok=True)
            os.symlink(os.path.relpath(os.path.realpath(path), os.path.realpath(root)), link)
    return path


def _save_last(trainer: Any, keeper: Any) -> str:
    """Have a ModelCheckpoint write its last.ckpt, and return its path. Collective."""
    if trainer.is_global_zero and os.path.islink(keeper.last_model_path):
        os.unlink(keeper.last_model_path)  # or the checkpoint that it names would be overwritten
    keeper.save_last = True  # "link" would point to an older checkpoint
    keeper._save_last_checkpoint(trainer, {})
    return keeper.last_model_path


def _remove_links(trainer: Any) -> None:
    """Remove the links of `_save`, or `trainer.test` would load the weights of a preemption."""
    if trainer.is_global_zero:
        for link in filter(Path.is_symlink, Path(trainer.default_root_dir).glob("hpc_ckpt_*.ckpt")):
            link.unlink(missing_ok=True)
    trainer.strategy.barrier()
