"""The callbacks by which transformers' Trainer survives preemption. See preemption.py.

trainer_folder.py chooses the checkpoint to resume, trainer_checkpoints.py tells whole ones from
half-written ones, and trainer_resume.py restores what Trainer's own resume would lose.
"""

from __future__ import annotations

import contextlib
import functools
import json
import operator
import sys
import traceback
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
import transformers

from hpcai.common import patches
from hpcai.torch.frameworks import trainer_resume
from hpcai.torch.frameworks.preemption import WatchedTraining
from hpcai.torch.frameworks.trainer_checkpoints import STATE
from hpcai.torch.frameworks.trainer_folder import TrainerFolder
from hpcai.torch.frameworks.trainer_resume import EpochCallback, TrainerCallback

HOW_TO_RESUME = (
    "keep output_dir the same, and call os.makedirs(output_dir, exist_ok=True); "
    "trainer.train(resume_from_checkpoint=get_last_checkpoint(output_dir))"
)
UNKNOWN_POSITION_REASON = (
    "a resume would repeat or skip samples, unless TrainingArguments has ignore_data_skip=False "
    "and dataloader_in_order=True"
)
SHORT_EPOCH_REASON = (
    "an epoch ends where Trainer cannot foresee it, so a resume would take the wrong samples. Give "
    "the dataset a __len__, and let no callback set should_epoch_stop"
)
UNSAVED_STATE_REASON = (
    "{} changes during training, but a resume would reset it. Save it in the callback's on_save, "
    "and load it in on_train_begin; an ExportableState lists it under 'attributes'"
)

OUTPUT = "train_output.json"
"""The file of a final state that holds what `train` has returned."""


class _AlreadyFinished(Exception):
    """Ends `train` when it has loaded a final state. Trainer would make at least one step."""


def install(module: Any) -> None:
    """Add the callbacks to each Trainer that is made from now on."""
    is_patched = patches.apply(
        "preemption of transformers",
        DEFAULT_CALLBACKS=lambda callbacks: operator.iadd(callbacks, [RequeueCallback]),
        train=_watching,
    )
    # Version 4 loads the optimizer of several CPU ranks to "cpu:0", which PyTorch refuses. The
    # priority puts this after PyTorch's own devices.
    if is_patched and _version() < (5,):
        torch.serialization.register_package(99, lambda _: None, _stay_on_cpu)


def _watching(train: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap `Trainer.train`, since a callback is given neither the Trainer nor the checkpoint."""

    @functools.wraps(train)
    def watched(self: Any, resume_from_checkpoint: Any = None, *args: Any, **kwargs: Any) -> Any:
        trial = args[0] if args else kwargs.get("trial")
        folder = TrainerFolder(self, is_trial=trial is not None)
        checkpoint = folder.choose_whole(resume_from_checkpoint)
        callback = PreemptionCallback(self, folder, checkpoint)
        self.add_callback(callback)
        try:
            output = train(self, checkpoint, *args, **kwargs)
            callback.finish(output)
            return output
        except _AlreadyFinished:
            from transformers.trainer_utils import TrainOutput

            self.is_in_train = False
            callback.finish()
            return TrainOutput(*json.loads(Path(checkpoint, OUTPUT).read_bytes()))
        except BaseException as error:
            folder.abandon(error)
            callback.close(error)
            raise
        finally:
            callback.close()
            self.pop_callback(callback)

    return watched


def _write_final_state(trainer: Any, folder: str, output: Any) -> None:
    """Write what a finished `train` has left, as a checkpoint that Trainer loads. Collective."""
    trainer.save_model(folder, _internal_call=True)
    if trainer.is_deepspeed_enabled or trainer.is_fsdp_enabled:  # they load the model from these
        trainer._save_optimizer_and_scheduler(folder)
    if trainer.args.should_save:
        trainer.state.save_to_json(f"{folder}/{STATE}")
        Path(folder, OUTPUT).write_text(json.dumps(output))


def _calling_trainer() -> Any:
    """Return the Trainer that is calling a callback, which is not given it; or None."""
    callers = (frame.f_locals.get("self") for frame, _ in traceback.walk_stack(sys._getframe()))
    return next((one for one in callers if hasattr(one, "callback_handler")), None)


class RequeueCallback(TrainerCallback):
    """Serves a subclass whose `train` does not call Trainer's."""

    _has_named = False
    _added: PreemptionCallback | None = None

    def on_init_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        """At a restart set `args.resume_from_checkpoint`, which stock scripts pass on."""
        trainer = _calling_trainer()
        # The last of these classes is Trainer itself.
        is_overridden = sum("train" in vars(kind) for kind in type(trainer).__mro__) > 1
        if is_overridden and args.resume_from_checkpoint is None:
            args.resume_from_checkpoint = TrainerFolder(trainer).own_checkpoint()
            self._has_named = True

    def on_train_begin(self, args: Any, state: Any, control: Any, **given: Any) -> None:
        """Watch the training, unless Trainer's `train` does."""
        trainer = _calling_trainer()
        callbacks = trainer.callback_handler.callbacks if trainer else []
        if self in callbacks and not any(isinstance(one, PreemptionCallback) for one in callbacks):
            self._added = PreemptionCallback(trainer, TrainerFolder(trainer))
            callbacks.append(self._added)  # the handler's running loop reaches it
        if self._has_named:  # the next training may have the same arguments
            args.resume_from_checkpoint = None

    def on_train_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        """End the watch."""
        if self._added:
            self._added.finish()
            self._added.close()


class PreemptionCallback(TrainerCallback):
    """After a signal it asks Trainer for a whole checkpoint, and exits when that is written.

    It keeps itself last, so that it sees what the other callbacks decide, and they see the
    checkpoint.
    """

    _training: WatchedTraining

    def __init__(self, trainer: Any, folder: TrainerFolder, checkpoint: Any = None) -> None:
        self._resumed_path = checkpoint
        self._trainer = trainer
        self._folder = folder
        self._undo = contextlib.ExitStack()
        self._undo_arguments = contextlib.ExitStack()
        self._has_asked = False
        self._is_extra = False
        self._has_raised_limit = False
        self._saved_step: int | None = None
        self._steps = 0

    def close(self, error: BaseException | None = None) -> None:
        """Give the signals and the program's arguments back. Without an error it has finished."""
        self._undo_arguments.close()
        if error is None:
            self._undo.close()
        elif isinstance(error, SystemExit):  # at which `signals.recording` lets submitit requeue
            self._undo.__exit__(SystemExit, error, None)
        else:  # a new error, since the contexts would otherwise act on a preemption once more
            self._undo.__exit__(InterruptedError, InterruptedError(), None)

    def on_train_begin(self, args: Any, state: Any, control: Any, **given: Any) -> None:
        """Take the signals, and say if a resume would lose something."""
        self.close(MemoryError())  # auto_find_batch_size begins again after an error
        step = state.global_step
        checkpoint = self._resumed_path or self._folder.checkpoint(step)
        loader = given["train_dataloader"]
        self._epochs = EpochCallback(self._trainer, loader, str(checkpoint))
        self._undo.callback(self._trainer.pop_callback, self._epochs)
        self._keep_order()
        self._folder.begin(step)
        self._training = self._undo.enter_context(
            WatchedTraining(args.world_size, args.device, str(args.output_dir), step, HOW_TO_RESUME)
        )
        self._training.answer_signals()
        if self._folder.is_finished:
            raise _AlreadyFinished
        self._training.note_weights(str(getattr(given["model"], "name_or_path", "")))
        self._unsaved = trainer_resume.unsaved_state(self._trainer)
        if args.ignore_data_skip or not getattr(loader, "in_order", True):
            self._training.resume_only_if_asked(UNKNOWN_POSITION_REASON)
        if self._epochs.resumed:  # early stopping would count an evaluation that is not due
            self._change(args, eval_on_start=self._epochs.end_saved_epoch(args, state, control))
        if step:
            _set_epoch(loader, int(state.epoch))

    def on_epoch_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        """Complete a resume."""
        self._epochs.restore_residuals()
        self._epochs.undo_repeated_hooks()

    def on_step_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        """Undo what was prepared for a checkpoint."""
        self._keep_order()
        self._folder.end_writing()  # an evaluation may have decided against a checkpoint
        self._undo_arguments.close()

    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        """Vote. After an epoch's last step, its evaluation still comes before the checkpoint."""
        self._steps += 1
        self._training.vote()
        self._look_for_losses(state, control)
        self._folder.prune_extras(state.best_model_checkpoint)  # all ranks have saved by now
        if state.epoch % 1:
            self._ask_if_leaving(args, state, control)
        self._mark_if_saving(args, state, control)

    def on_epoch_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        """Ask for a checkpoint if the ranks leave."""
        self._ask_if_leaving(args, state, control)
        self._mark_if_saving(args, state, control)

    def on_evaluate(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        """Mark the checkpoint that may follow an evaluation."""
        if self._steps and (control.should_save or args.save_strategy == "best"):
            self._begin_writing(args, state)

    def on_save(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        """Exit, unless the evaluation before the checkpoint has ended the training."""
        step = self._saved_step = state.global_step
        if self._has_asked:
            self._wait_for_uploads()
        if self._has_asked or self._has_raised_limit:
            self._restore_arguments(args, step)
        is_leaving = self._has_asked and not control.should_training_stop
        self._folder.note_saved(step, is_leaving, self._is_extra, self._training.is_whole)
        self._folder.end_writing()
        if is_leaving:
            self._training.leave(step, str(self._folder.checkpoint(step)))

    def finish(self, output: Any = None) -> None:
        """End the record. In a batch job keep the final state, with what `train` has returned."""
        self._undo_arguments.close()
        path = self._folder.final_state or ""
        write = functools.partial(_write_final_state, self._trainer, path, output)
        self._folder.finish(bool(path) and self._training.keep_final_state(write))

    def _keep_order(self) -> None:
        handler = self._trainer.callback_handler
        others = [
            callback for callback in handler.callbacks if callback not in (self._epochs, self)
        ]
        # A new list, since the handler iterates over its own.
        handler.callbacks = [self._epochs, *others, self]

    def _look_for_losses(self, state: Any, control: Any) -> None:
        """Forbid a requeue as soon as a step shows that its resume would not be whole."""
        training = self._training
        is_cut = control.should_epoch_stop and state.epoch % 1
        is_stream = state.num_train_epochs == sys.maxsize  # which Trainer takes for one long epoch
        if (is_cut or (is_stream and state.epoch > 1)) and not control.should_training_stop:
            training.resume_only_if_asked(SHORT_EPOCH_REASON)
        # Reading the tensors makes a GPU wait, so only after steps 1, 2, 4, 8 and so on.
        if self._steps.bit_count() == 1 or training.is_leaving:
            for name, digest in trainer_resume.unsaved_state(self._trainer).items():
                if digest != self._unsaved.get(name):
                    training.resume_only_if_asked(UNSAVED_STATE_REASON.format(name))

    def _mark_if_saving(self, args: Any, state: Any, control: Any) -> None:
        if control.should_save:
            self._begin_writing(args, state)

    def _begin_writing(self, args: Any, state: Any) -> None:
        """Mark the checkpoint, and keep those of preemptions from displacing the program's own."""
        self._folder.begin_writing(state.global_step)
        extras = self._folder.count_extras() + self._is_extra
        if extras and args.save_total_limit and not self._has_raised_limit:
            self._change(args, save_total_limit=args.save_total_limit + extras)
            self._has_raised_limit = True
            self._undo_arguments.callback(setattr, self, "_has_raised_limit", False)

    def _change(self, args: Any, **values: Any) -> None:
        """Change TrainingArguments until the checkpoint is written."""
        for name, value in values.items():
            self._undo_arguments.callback(setattr, args, name, getattr(args, name))
            setattr(args, name, value)

    def _ask_if_leaving(self, args: Any, state: Any, control: Any) -> None:
        if not self._training.is_leaving or control.should_training_stop:
            return
        self._training.wait_for_gpu()
        self._wait_for_uploads()  # Trainer skips an upload while the last one is running
        self._is_extra = not control.should_save and state.global_step != self._saved_step
        self._change(args, **_arguments_of_last_checkpoint(args, control.should_save))
        if self._is_extra and getattr(state, "best_global_step", None) == state.global_step:
            state.best_global_step = None  # or a later save would make this one the best model
        self._has_asked = self._epochs.notes["is_preempted"] = True
        control.should_save = True

    def _restore_arguments(self, args: Any, step: int) -> None:
        """Undo `_change`, in the checkpoint's copy too."""
        self._undo_arguments.close()
        stored = self._folder.checkpoint(step) / "training_args.bin"
        if args.should_save and stored.exists():
            torch.save(args, stored)

    def _wait_for_uploads(self) -> None:
        if uploads := getattr(self._trainer, "push_in_progress", None):
            uploads.wait_until_done()


def _version() -> tuple[int, ...]:
    return tuple(map(int, transformers.__version__.split(".")[:2]))


def _stay_on_cpu(storage: Any, device: str) -> Any:
    return storage if device == "cpu:0" else None


def _set_epoch(loader: Any, epoch: int) -> None:
    """Make the calls of `set_epoch` that Trainer makes in an epoch without a resume.

    At a resume, transformers 5 makes them after it has wrapped the batch sampler to skip batches.
    They then miss the samplers within, which repeat the order of epoch 0.
    """
    receivers = [loader]
    # An older Trainer never gives this sampler an epoch, so it would keep ours for ever.
    if _version() >= (5, 17):
        outer = getattr(loader, "batch_sampler", None)
        receivers.append(getattr(outer, "batch_sampler", None))
    for receiver in receivers:
        if hasattr(receiver, "set_epoch"):
            receiver.set_epoch(epoch)


def _arguments_of_last_checkpoint(args: Any, is_due: bool) -> dict[str, Any]:
    """Return the TrainingArguments with which a checkpoint is whole, and changes nothing else."""
    changed: dict[str, Any] = {"save_only_model": False}
    # Trainer deletes the old one before the new one is whole. `_begin_writing` spares an extra.
    if args.save_total_limit == 1 and is_due:
        changed["save_total_limit"] = 2
    strategy = type(args.save_strategy)
    if args.save_strategy != "best":
        if not is_due:  # an undisturbed run could not load this checkpoint as its best model
            changed["save_strategy"] = strategy("no")
    elif _version() < (5,):  # which does not note the best one, and would delete it
        changed |= {"save_strategy": strategy("no"), "save_total_limit": None}
    else:  # with "best", a worse evaluation cancels the checkpoint
        changed["save_strategy"] = strategy("steps")
    return changed
