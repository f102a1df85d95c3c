"""Lets Lightning's Trainer survive preemption. See preemption.py.

This file ties into Lightning's loops, and chooses the moment to leave. The files lightning_*.py
hold the checkpoint's place, the choice of one to resume, its additional state, the loaders' replay,
the time estimate, the nodes and the warnings.
"""

from __future__ import annotations

import csv
import functools
import importlib
import inspect
import operator
import signal
import sys
import types
from collections.abc import Callable
from typing import Any

from hpcai.common import environment, patches
from hpcai.common.importing import after_import
from hpcai.errors import UsageError
from hpcai.run.queue import continuation, signals, site_signals
from hpcai.torch.backend import backends, start
from hpcai.torch.data import StatefulDataLoader
from hpcai.torch.frameworks import (
    lightning_files,
    lightning_migration,
    lightning_nodes,
    lightning_resume,
    lightning_state,
    lightning_warnings,
)
from hpcai.torch.frameworks.lightning_attributes import ModuleAttributes
from hpcai.torch.frameworks.lightning_loaders import loaders_of
from hpcai.torch.frameworks.lightning_pace import EpochPace
from hpcai.torch.frameworks.lightning_state import (
    TRAINING_DATA,
    VALIDATION_DATA,
    FitNotes,
    saving_hook,
)
from hpcai.torch.frameworks.lightning_warnings import HOW_TO_RESUME
from hpcai.torch.frameworks.preemption import WatchedTraining

MEMBERS = (
    "strategy.root_device",
    "fit_loop.epoch_loop.batch_progress.reset_on_run",
    "_accelerator_connector.cluster_environment",
    "_checkpoint_connector.hpc_save_path",
)
"""What this module uses of a Trainer, but cannot look for in its class."""

CHECKPOINT_KEY = "hpcai_preemption"

_after_method: dict[tuple[int, str], Callable[[], None]] = {}
"""What to call after a method of a running `fit`'s loops, by the loop's id and the method."""

_calls: dict[int, _FitCall] = {}
"""The running calls of `fit`, by the Trainer's id."""


def install(module: Any) -> None:
    """Watch each `fit`, from the moment when Lightning has set its own signal handlers.

    `module` is that of the Trainer, in the package lightning or pytorch_lightning.
    """
    package = module.__name__.removesuffix(".trainer.trainer")
    patches.apply(
        f"preemption of {package}",
        _fit_impl=functools.partial(_preparing, package),
        _run_stage=_watching,
        on_run_start=_calling_back,
        on_advance_end=_calling_back,
        _atomic_save=lightning_files.renaming,
        setup_data=_calling_back,
        __iter__=_watching_loaders,
        # Where it detects Slurm, Lightning loads the newest hpc_ckpt_N.ckpt, of whichever job.
        SLURMEnvironment=lambda _: types.SimpleNamespace(detect=lambda: False),
        _check_log_dir_exists=_keeping_metrics,
        _restore_modules_and_callbacks=_choosing,
    )
    if start.trainer_defaults:
        lightning_nodes.install(package)
    adapt_cli = functools.partial(
        patches.apply,
        f"CLI of {package}",
        _instantiate_trainer=lightning_nodes.without_defaults_of_cli,
    )
    if hasattr(sys.modules.get(f"{package}.cli"), "LightningCLI"):
        adapt_cli()
    else:
        after_import(f"{package}.cli", adapt_cli)


def _preparing(package: str, fit: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(fit)
    def prepare_and_fit(trainer: Any, *args: Any, **kwargs: Any) -> Any:
        if not _has_members(trainer, f"preemption of {package}"):
            return fit(trainer, *args, **kwargs)
        call = _FitCall(trainer, inspect.signature(fit).bind(trainer, *args, **kwargs))
        _let_cli_start_again(trainer, call)
        _calls[id(trainer)] = call
        # A module's configure_callbacks replaces those of the same class, except for this one.
        callback = importlib.import_module(f"{package}.callbacks").Callback()
        vars(callback).update(
            on_save_checkpoint=call.add_state,
            on_load_checkpoint=call.take_state,
            on_sanity_check_start=call.before_validation,
            on_train_batch_end=call.before_validation,
            on_validation_start=call.pace.start_validation,
            on_validation_end=call.pace.end_validation,
        )
        trainer.callbacks = [*trainer.callbacks, callback]
        try:
            return fit(trainer, *args, **kwargs)
        finally:
            _calls.pop(id(trainer), None)
            if not call.to_save:  # else callbacks may still save, in on_exception
                trainer.callbacks = [one for one in trainer.callbacks if one is not callback]

    return prepare_and_fit


def _let_cli_start_again(trainer: Any, call: _FitCall) -> None:
    """Let LightningCLI replace the config.yaml of the training that it continues."""
    is_restart = lightning_resume.is_restart() or call.ckpt_path in ("last", "hpc")
    for callback in trainer.callbacks:
        if is_restart and lightning_state.is_a(callback, "SaveConfigCallback"):
            callback.overwrite = True


def _keeping_metrics(delete: Callable[[Any], None]) -> Callable[[Any], None]:
    """Let a CSVLogger of a restart append to its metrics.csv, which Lightning would delete."""

    @functools.wraps(delete)
    def keep_or_delete(writer: Any) -> None:
        if lightning_resume.is_restart() and writer._fs.isfile(writer.metrics_file_path):
            with writer._fs.open(writer.metrics_file_path, "r", newline="") as file:
                writer.metrics_keys = next(csv.reader(file), [])
        else:
            delete(writer)

    return keep_or_delete


def _choosing(restore: Callable[..., None]) -> Callable[..., None]:
    """Choose the checkpoint only now, since the ranks cannot agree on it before they are set up."""
    has_weights_only = "weights_only" in inspect.signature(restore).parameters

    @functools.wraps(restore)
    def choose_and_restore(connector: Any, path: Any = None, *args: Any, **kwargs: Any) -> None:
        call = _calls.get(id(connector.trainer))
        if call is None or connector.trainer.state.fn != "fit":
            return restore(connector, path, *args, **kwargs)
        path = call.ownership.choose(path)
        if has_weights_only and call.weights_only is None and call.ownership.is_trusted:
            # Hyperparameters often hold objects, and the program may have no ckpt_path at all.
            args, kwargs = (), {"weights_only": False}
        call.load = functools.partial(restore, connector, path, *args, **kwargs)
        return call.load()

    return choose_and_restore


def _watching(run_stage: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(run_stage)
    def run_and_watch(trainer: Any) -> Any:
        if trainer.state.fn != "fit" or id(trainer) not in _calls:
            return run_stage(trainer)
        call = _calls[id(trainer)]
        with _Fit(trainer, call) as training, call.ownership.recording(training):
            if call.ownership.is_finished:
                call.ownership.repeat_end()
            else:
                run_stage(trainer)
                call.is_training = False
        lightning_files.finished_folders.add(str(trainer.default_root_dir))
        return None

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


def _calling_back(method: Callable[..., None]) -> Callable[..., None]:
    @functools.wraps(method)
    def run_and_call(loop: Any, *args: Any, **kwargs: Any) -> None:
        method(loop, *args, **kwargs)
        if function := _after_method.get((id(loop), method.__name__)):
            function()

    return run_and_call


def _watching_loaders(make_iterators: Callable[[Any], Any]) -> Callable[[Any], Any]:
    @functools.wraps(make_iterators)
    def watch_and_make(combined: Any) -> Any:
        loaders = combined.flattened
        for call in list(_calls.values()):
            if loaders_of(call.notes.trainer.fit_loop) is loaders:
                combined._flattened = call.notes.watched_loaders()
        try:
            return make_iterators(combined)
        finally:
            combined._flattened = loaders

    return watch_and_make


class _FitCall:
    """The part of a `fit` that must exist before Lightning sets up, and reads the checkpoint.

    Attributes:
        loaded: our part of the checkpoint from which it resumes, until that is restored.
        to_save: our part of the preemption's checkpoint.
        load: reads the checkpoint into the module and the callbacks.
        is_training: whether the loops run, so that a regular checkpoint gets our part too.
    """

    load: Callable[[], None]

    def __init__(self, trainer: Any, given: inspect.BoundArguments):
        self.ckpt_path = given.arguments.get("ckpt_path")
        self.weights_only = given.arguments.get("weights_only")
        self.ownership = lightning_resume.FitOwnership(trainer, self.ckpt_path, bool(_calls))
        self.is_training = False
        self.pace = EpochPace()
        self.notes = FitNotes(trainer)
        self.loaded: lightning_state.FitState | None = None
        self.to_save: lightning_state.FitState | None = None

    def before_validation(self, trainer: Any, *_: Any) -> None:
        """Lightning has no later hook before it calls `val_dataloader`, nor tells if it will."""
        self.notes.note_reload(VALIDATION_DATA)

    def add_state(self, trainer: Any, module: Any, checkpoint: dict[str, Any]) -> None:
        if self.to_save and self.to_save["step"] == trainer.global_step:
            checkpoint[CHECKPOINT_KEY] = self.to_save
        # After an error, the other ranks may not come to gather the state.
        elif self.is_training and not sys.exception() and (hook := saving_hook(trainer)):
            checkpoint[CHECKPOINT_KEY] = self.capture(hook != "on_train_epoch_end", hook)

    def capture(self, within_epoch: bool, hook: str = "") -> lightning_state.FitState:
        """Return our part of a checkpoint. Collective."""
        pace = (self.pace.validation_s, self.pace.epoch_end_s)
        return self.notes.capture(within_epoch, pace, hook)

    def take_state(self, trainer: Any, module: Any, checkpoint: dict[str, Any]) -> None:
        self.ownership.metrics = checkpoint.get(lightning_resume.METRICS_KEY, {})
        state = checkpoint.get(CHECKPOINT_KEY)
        # A program that names a regular checkpoint may mean to branch off, as with another seed.
        is_meant = state and (lightning_resume.is_restart() or not state.get("hook"))
        if is_meant and lightning_state.is_supported(trainer):
            lightning_migration.migrate(checkpoint[CHECKPOINT_KEY])
            self.loaded = checkpoint[CHECKPOINT_KEY]
            self.pace.validation_s, self.pace.epoch_end_s = self.loaded["pace"]
        if self.loaded or self.ownership.is_chosen_by_record:
            for path in lightning_files.carry_best(trainer, checkpoint["callbacks"]):
                if trainer.is_global_zero:
                    backends.say(lightning_warnings.LOST_BEST_WARNING.format(path=path))


class _Fit(WatchedTraining):
    """Saves and exits at the two places where Lightning itself looks for TERM, and resumes there.

    A Callback has no hook there. From its hooks, a resume would skip a validation that was due, or
    a step of ReduceLROnPlateau.
    """

    def __init__(self, trainer: Any, call: _FitCall):
        self._trainer = trainer
        self._call = call
        self._step = trainer.global_step
        self._finishes_epoch = False
        self._submitit_signals = site_signals.submitit_handlers().keys()
        self._signal = _requeue_signal(trainer)
        self._handler: Any = signal.getsignal(self._signal)
        device = trainer.strategy.root_device
        folder = str(call.ownership.directory or trainer.default_root_dir)
        super().__init__(trainer.world_size, device, folder, self._step, HOW_TO_RESUME)
        self.answer_signals(replaces_handler=_is_of_lightning(self._handler), number=self._signal)
        fit_loop = trainer.fit_loop
        if call.loaded and call.loaded["step"] != self._step:
            call.loaded = None  # a tuning callback has reset the loops
        call.notes.attributes = ModuleAttributes(trainer)
        call.notes.note_reload(TRAINING_DATA)
        if call.loaded:
            call.notes.prepare(call.loaded)
        self._call_after(fit_loop, "setup_data", lambda: call.notes.note_epoch_start(call.loaded))
        self._call_after(fit_loop, "on_run_start", self._before_epochs)
        self._call_after(fit_loop.epoch_loop, "on_run_start", self._before_batches)
        self._call_after(fit_loop.epoch_loop, "on_advance_end", self._after_batch)
        self._call_after(fit_loop, "on_advance_end", self._after_epoch)

    def _call_after(self, loop: Any, method: str, function: Callable[[], None]) -> None:
        _after_method[id(loop), method] = function
        self.callback(_after_method.pop, (id(loop), method))

    def _before_epochs(self) -> None:
        call = self._call
        if call.loaded and not call.loaded["within_epoch"]:
            call.notes.restore(call.loaded, has_position=True)
            call.loaded = None
        call.notes.note_reload(TRAINING_DATA)
        call.is_training = self.handles_signals and lightning_state.is_supported(self._trainer)

    def _before_batches(self) -> None:
        call = self._call
        for loader in loaders_of(self._trainer.fit_loop):
            if isinstance(loader, StatefulDataLoader):
                loader.repeat_random_numbers(self._trainer.current_epoch)
        for reason in lightning_warnings.unsaved_state(self._trainer):
            self.resume_only_if_asked(reason)
        state, call.loaded = call.loaded, None
        if state:
            self._resume_within_epoch(state)
        else:
            call.notes.attributes.after_hooks()
        call.pace.lap()

    def _resume_within_epoch(self, state: lightning_state.FitState) -> None:
        notes = self._call.notes
        notes.repeat_epoch_start(self._call.load)
        notes.repeated_epoch = state.get("repeated_epoch", -1)
        has_position = not self.on_any_rank(not notes.replay(state))
        if not has_position:
            self._begin_epoch_again()
        notes.restore(state, has_position)
        if has_position:
            notes.finish_step(state)

    def _begin_epoch_again(self) -> None:
        """Repeat samples rather than omit some. Raises: UsageError if the job could not end so."""
        trainer, notes = self._trainer, self._call.notes
        schedulers = [config.scheduler for config in trainer.lr_scheduler_configs]
        has_fixed_steps = any(hasattr(one, "total_steps") for one in schedulers)
        if notes.repeated_epoch != trainer.current_epoch and not has_fixed_steps:
            notes.repeated_epoch = trainer.current_epoch
            trainer.fit_loop.epoch_loop.batch_progress.reset_on_run()
            self.say(lightning_warnings.REPEATED_EPOCH_WARNING)
        elif not continuation.is_asked_by_variable():
            raise UsageError(lightning_warnings.LOST_POSITION_ERROR)

    def _after_batch(self) -> None:
        """Vote, unless the batch has only accumulated gradients, which no checkpoint holds."""
        self._call.pace.end_batch()
        if self._trainer.global_step == self._step:
            return
        self._step = self._trainer.global_step
        self.vote()
        if not self.is_leaving or self._trainer.fit_loop.epoch_loop.done:
            return
        seconds = self._call.pace.seconds_left(self._trainer)
        if not self.has_time_for(seconds):  # asked after each step, since the pace may drop
            self._save_and_leave(within_epoch=True)
        elif not self._finishes_epoch:
            self._finishes_epoch = True
            self.say(
                "the job is being preempted: finishing the epoch before the checkpoint, in about "
                f"{seconds:,.0f} s"
            )

    def _after_epoch(self) -> None:
        self._call.pace.epoch_end_s = self._call.pace.lap()
        fit_loop = self._trainer.fit_loop
        if self.is_leaving and not fit_loop.done:
            # Under max_steps, a resume would otherwise end the next epoch after one batch.
            fit_loop.epoch_loop.batch_progress.reset_on_run()
            self._save_and_leave(within_epoch=False)
        self._call.notes.note_reload(TRAINING_DATA)

    def _lightning_requeues(self) -> bool:
        """Return whether the signal goes back to Lightning, since nothing else requeues.

        Collective.
        """
        is_of_submitit = self.on_any_rank(signals.has_received(self._submitit_signals))
        has_other = environment.value_of("JOB_FILE") or is_of_submitit
        return _is_of_lightning(self._handler) and not has_other

    def _save_and_leave(self, within_epoch: bool) -> None:
        call = self._call
        self.wait_for_gpu()
        if lightning_state.is_supported(self._trainer):
            call.to_save = call.capture(within_epoch)
        if self._lightning_requeues():  # it saves, and has Slurm end and requeue the job
            self.is_leaving = False
            signals.forget_recorded()
            connector = self._trainer._checkpoint_connector
            self._handler(self._signal, None)
            call.ownership.note(self._step, connector._hpc_resume_path)  # also a directory
        else:
            path = lightning_files.save(self._trainer)
            call.ownership.note_preemption(path)
            self.leave(self._step, path)
        call.to_save = None


def _requeue_signal(trainer: Any) -> signal.Signals:
    """Return the signal at which Lightning requeues the job itself, or else SIGUSR1."""
    cluster = trainer._accelerator_connector.cluster_environment
    number = getattr(cluster, "requeue_signal", None) or signal.SIGUSR1
    # Lightning's handler of SIGTERM replaces the one that requeues.
    if number != signal.SIGTERM and _is_of_lightning(signal.getsignal(number)):
        return signal.Signals(number)
    return signal.SIGUSR1


def _is_of_lightning(handler: Any) -> bool:
    return type(handler).__module__.endswith(".signal_connector")
