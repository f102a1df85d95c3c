"""What Lightning's checkpoint lacks for a resume that equals the undisturbed run.

Lightning saves no random states and no metrics, and only rank 0's loaders. It also cannot know
where in its loops a checkpoint was written, so after a resume it repeats or omits validations and
steps of schedulers. hpcai resumes between two batches or epochs, so Lightning needs no restart
logic. A ModelCheckpoint saves a little earlier, and a resume makes up for the difference.
"""

from __future__ import annotations

import contextlib
import copy
import inspect
import sys
from collections.abc import Callable
from typing import Any, NotRequired, TypedDict

import torch
import torch.distributed as dist
from torch.utils._pytree import tree_map_only

from hpcai.errors import DataError
from hpcai.run.loaders.loader_parts import has_workers
from hpcai.run.tracked import generators
from hpcai.torch.data import StatefulDataLoader
from hpcai.torch.data.batch_sampler import ResumableBatches
from hpcai.torch.frameworks import lightning_generators
from hpcai.torch.frameworks.lightning_attributes import ModuleAttributes
from hpcai.torch.frameworks.lightning_generators import ByName
from hpcai.torch.frameworks.lightning_loaders import (
    Position,
    WatchedLoader,
    is_stateful,
    loaders_of,
)
from hpcai.torch.gradients.hooks import compressing_hook_of

TRAINING_DATA = "train_dataloader"
VALIDATION_DATA = "val_dataloader"
EPOCH_START = "on_train_epoch_start"

HARMLESS_AT_EPOCH_START = ("ProgressBar", "LearningRateMonitor", "GradientAccumulationScheduler")
"""Callbacks whose `on_train_epoch_start` changes nothing that a checkpoint holds."""


class RankFitState(TypedDict):
    """One rank's part of a checkpoint. Loaders go by their number.

    Attributes:
        reload_generators: the generators before the latest call of each hook that a resume repeats.
        attributes: see lightning_attributes.py.
    """

    generators: dict[str, str]
    reload_generators: NotRequired[dict[str, dict[str, str]]]
    loaders: dict[int, Any]
    plain_loaders: NotRequired[dict[int, Position]]
    metrics: dict[str, tuple[Any, torch.dtype]]
    attributes: NotRequired[bytes]


class FitState(TypedDict):
    """hpcai's part of a Lightning checkpoint, in types that `weights_only` admits.

    Attributes:
        pace: the seconds of a validation, and of an epoch's end.
        hook: that in which a regular checkpoint was written; empty for a preemption's.
        datamodules: the DataModule's state before the latest call of each hook for loaders.
        repeated_epoch: the latest that has begun again, since its position was lost.
        residuals: the `state_dict` of the hook that compresses the gradients.
    """

    step: int
    pace: tuple[float, float]
    hook: NotRequired[str]
    within_epoch: bool
    world_size: int
    should_stop: bool
    reload_epoch: int
    validation_reload_epoch: NotRequired[float]
    datamodules: NotRequired[dict[str, Any]]
    repeated_epoch: NotRequired[int]
    residuals: NotRequired[dict[str, Any]]
    has_validation_workers: list[bool]
    ranks: dict[int, RankFitState]


def is_supported(trainer: Any) -> bool:
    """Return whether the loops are those of Lightning 2.2 and later."""
    return hasattr(trainer.fit_loop, "_combined_loader_states_to_load")


def is_a(value: Any, *names: str) -> bool:
    """Return whether a value has a class of such a name, from either package of Lightning."""
    return any(cls.__name__ in names for cls in type(value).__mro__)


def saving_hook(trainer: Any) -> str:
    """Return the hook in which a ModelCheckpoint may be saving now, or else ""."""
    epochs = trainer.fit_loop.epoch_progress.current
    batches = trainer.fit_loop.epoch_loop.batch_progress.current
    if epochs.completed < epochs.processed:
        return "on_train_epoch_end"
    if batches.completed < batches.processed:
        return "on_train_batch_end"
    return "on_validation_end" if trainer.validating else ""


class FitNotes:
    """What one `fit` notes while it trains, and restores when it resumes."""

    attributes: ModuleAttributes

    def __init__(self, trainer: Any):
        self.trainer = trainer
        self.repeated_epoch = -1
        self._loop = trainer.fit_loop
        self._loaders: list[Any] = []
        self._watched: list[WatchedLoader] = []
        self._of_loaders: ByName = {}
        self._before_hook: dict[str, ByName] = {}
        self._datamodules: dict[str, Any] = {}

    def watched_loaders(self) -> list[WatchedLoader]:
        """Return what stands for the training's loaders."""
        if (loaders := loaders_of(self._loop)) is not self._loaders:
            self._loaders = loaders
            self._of_loaders = lightning_generators.of_loaders(loaders)
            self._watched = [WatchedLoader(one, self._generators(), self._loop) for one in loaders]
        return self._watched

    def _generators(self) -> ByName:
        return lightning_generators.of_program(self.trainer) | self._of_loaders

    def note_reload(self, hook: str) -> None:
        """Note the state of the data, if Lightning's next use of this hook's loaders reloads them.

        A restart calls the hook again, and must draw the same data, such as an epoch's negatives.
        """
        if is_supported(self.trainer) and self._is_reload_due(hook):
            self._note_data(hook)

    def _note_data(self, hook: str) -> None:
        named = lightning_generators.of_program(self.trainer)
        self._before_hook[hook] = generators.states_of(named)
        self._datamodules[hook] = self._datamodule_state()

    def note_epoch_start(self, state: FitState | None) -> None:
        """Call this before `on_train_epoch_start`. A resume's hooks draw what they had drawn."""
        if state and state["within_epoch"] and state["world_size"] == self.trainer.world_size:
            texts = self._own(state).get("reload_generators", {}).get(EPOCH_START, {})
            lightning_generators.decode_into(self._generators(), texts)
        self._before_hook[EPOCH_START] = generators.states_of(self._generators())
        self.attributes.before_hooks()

    def _is_reload_due(self, hook: str) -> bool:
        if hook == TRAINING_DATA:
            return bool(self._loop._should_reload_train_dl)
        return hook == VALIDATION_DATA and self._loop.epoch_loop.val_loop._should_reload_val_dl

    def _datamodule_state(self) -> Any:
        datamodule = self.trainer.datamodule
        return None if datamodule is None else copy.deepcopy(datamodule.state_dict())

    def capture(self, within_epoch: bool, pace: tuple[float, float], hook: str = "") -> FitState:
        """Return the state for a resume. Collective."""
        trainer, loop = self.trainer, self._loop
        states, positions = self._positions(within_epoch and self._has_batches_left())
        own: RankFitState = {
            "generators": lightning_generators.encode(generators.states_of(self._generators())),
            "reload_generators": {
                name: lightning_generators.encode(noted)
                for name, noted in self._before_hook.items()
                if not self._is_reload_due(name)
            },
            # Rank 0 would unpickle a tensor onto this rank's GPU.
            "loaders": tree_map_only(torch.Tensor, torch.Tensor.cpu, states),
            "plain_loaders": positions,
            "metrics": {
                name: (value.tolist(), value.dtype)
                for name, value in trainer.callback_metrics.items()
                if torch.is_tensor(value)
            },
            "attributes": self.attributes.capture(within_epoch),
        }
        compression = compressing_hook_of(trainer.model)
        return {
            "step": trainer.global_step,
            "pace": pace,
            "hook": hook,
            "within_epoch": within_epoch,
            "world_size": trainer.world_size,
            "should_stop": bool(trainer.should_stop),
            "reload_epoch": loop._last_train_dl_reload_epoch,
            "validation_reload_epoch": loop.epoch_loop.val_loop._last_val_dl_reload_epoch,
            "datamodules": dict(self._datamodules),
            "repeated_epoch": self.repeated_epoch,
            "residuals": compression.state_dict() if compression else {},
            "has_validation_workers": list(map(has_workers, loaders_of(loop.epoch_loop.val_loop))),
            "ranks": _gather(trainer, own),
        }

    def _positions(self, within_epoch: bool) -> tuple[dict[int, Any], dict[int, Position]]:
        """Return the states of the loaders that load one, and the positions of the others."""
        states, positions = {}, {}
        if within_epoch and self._loop._should_accumulate():
            return {}, {}  # no checkpoint holds the gradients of the latest batches
        ahead = len(getattr(self._loop._data_fetcher, "batches", ())) if within_epoch else 0
        for index, one in enumerate(self.watched_loaders()):
            if within_epoch and one.order is not None:
                positions[index] = one.order.position(one.delivered - ahead)
            elif is_stateful(one.loader):
                states[index] = one.state_before if ahead else one.loader.state_dict()
        return states, positions

    def _has_batches_left(self) -> bool:
        """A ModelCheckpoint may save after the last batch, but before the epoch's end."""
        return not self._loop.epoch_loop.batch_progress.is_last_batch

    def _own(self, state: FitState) -> RankFitState:
        return state["ranks"].get(self.trainer.global_rank) or state["ranks"][min(state["ranks"])]

    def prepare(self, state: FitState) -> None:
        """Bring the loops to where `restore` begins, before Lightning runs them."""
        loop = self._loop
        loop._combined_loader_states_to_load = []  # they are rank 0's
        if state.get("hook") == "on_train_batch_end":
            loop.epoch_loop.batch_progress.increment_completed()
        if state.get("hook") == "on_train_epoch_end":
            self._restore_metrics(state)
            if loop.epoch_loop._num_ready_batches_reached():
                loop.epoch_loop.update_lr_schedulers("epoch", update_plateau_schedulers=True)
            loop.epoch_progress.increment_completed()
            loop.epoch_loop.batch_progress.reset_on_run()
        # `estimated_stepping_batches` may have made the loaders of the first epoch.
        is_present = loop._last_train_dl_reload_epoch == state["reload_epoch"]
        if self.trainer.reload_dataloaders_every_n_epochs and not is_present:
            self._reload(state, TRAINING_DATA, loop, state["reload_epoch"])
        loop._last_train_dl_reload_epoch = self.trainer.current_epoch  # no reload until `restore`

    def _reload(self, state: FitState, hook: str, loop: Any, epoch: Any) -> None:
        """Call a hook for loaders again, as it was called in that epoch."""
        trainer = self.trainer
        named = lightning_generators.of_program(trainer)
        progress = self._loop.epoch_progress.current
        with contextlib.ExitStack() as undo:
            undo.callback(generators.keep(named.values()))
            if present := self._datamodule_state():
                undo.callback(trainer.datamodule.load_state_dict, present)
            undo.callback(setattr, progress, "completed", progress.completed)
            if texts := self._own(state).get("reload_generators", {}).get(hook):
                lightning_generators.decode_into(named, texts)
                progress.completed = epoch
                if earlier := state.get("datamodules", {}).get(hook):
                    trainer.datamodule.load_state_dict(earlier)
            self._note_data(hook)  # for another preemption
            loop._combined_loader = None
            loop.setup_data()

    def repeat_epoch_start(self, load_again: Callable[[], None]) -> None:
        """Call `on_train_epoch_start` within an epoch, but keep it from acting twice.

        The hooks set what no checkpoint holds. What they do to the rest, such as halving a learning
        rate or averaging weights, is undone by `load_again`, which reads the checkpoint once more.
        """
        trainer = self.trainer
        module = trainer.lightning_module
        if getattr(self._loop, "restarted_mid_epoch", False):  # else Lightning has called them
            hooks = sys.modules[type(self._loop).__module__].call
            hooks._call_callback_hooks(trainer, EPOCH_START)
            hooks._call_lightning_module_hook(trainer, EPOCH_START)
        self.attributes.after_hooks()
        callbacks = trainer.callbacks
        acting = list(filter(_acts_at_epoch_start, callbacks))
        if acting or _acts_at_epoch_start(module):
            trainer.callbacks = acting  # a ModelCheckpoint would forget its carried files
            load_again()
            trainer._checkpoint_connector.restore_optimizers_and_schedulers()
            trainer._checkpoint_connector.resume_end()
            trainer.callbacks = callbacks

    def replay(self, state: FitState) -> bool:
        """Replay the loaders that need it, and return whether all have a position that fits."""
        if not self._has_batches_left():
            return True
        own = self._own(state)
        has_same_ranks = state["world_size"] == self.trainer.world_size
        for index, one in enumerate(self.watched_loaders()):
            position = own.get("plain_loaders", {}).get(index)
            if position and one.order is not None:
                fits = has_same_ranks and one.order.replay(position)
            else:
                is_portable = len(self._loaders) == 1 and isinstance(one.loader, StatefulDataLoader)
                fits = (has_same_ranks or is_portable) and index in own["loaders"]
            if not fits:
                return False
        return True

    def restore(self, state: FitState, has_position: bool) -> None:
        """Continue from a result of `capture`, just before the loop's next round. Collective."""
        trainer, loop = self.trainer, self._loop
        loop._restarting = False
        loop._resuming_from_checkpoint = False
        loop.epoch_loop.restarting = False
        loop._last_train_dl_reload_epoch = state["reload_epoch"]
        trainer.should_stop |= state["should_stop"]
        own = self._own(state)
        has_same_ranks = state["world_size"] == trainer.world_size
        self._restore_metrics(state)
        if compression := compressing_hook_of(trainer.model):
            compression.load_state_dict(state.get("residuals", {}))
        if "attributes" in own:
            self.attributes.restore(own["attributes"])
        if state["within_epoch"]:
            trainer._logger_connector._first_loop_iter = False  # or `self.log` resets its sums
        if state["within_epoch"] and self._has_batches_left():
            if not has_position:
                self._loaders = []  # which forgets the replays
            _position_loaders(loop, own["loaders"] if has_position else {}, within_epoch=True)
        elif own["loaders"] and has_same_ranks and not loop._should_reload_train_dl:
            with contextlib.suppress(DataError):  # a new epoch may have another data set
                _position_loaders(loop, own["loaders"], within_epoch=False)
        self._prepare_validation(state)
        if has_same_ranks:
            lightning_generators.decode_into(self._generators(), own["generators"])

    def _restore_metrics(self, state: FitState) -> None:
        device = self.trainer.strategy.root_device
        for name, (value, dtype) in self._own(state)["metrics"].items():
            self.trainer.callback_metrics[name] = torch.tensor(value, dtype=dtype, device=device)

    def _prepare_validation(self, state: FitState) -> None:
        """Make the loaders and persistent workers that existed, since that draws random numbers."""
        loop = self._loop.epoch_loop.val_loop
        self.trainer.validating = True
        if VALIDATION_DATA in self._own(state).get("reload_generators", {}):
            self._reload(state, VALIDATION_DATA, loop, state["validation_reload_epoch"])
        elif state["has_validation_workers"] and not loaders_of(loop):
            loop.setup_data()
        self.trainer.training = True
        for loader, had_them in zip(
            loaders_of(loop), state["has_validation_workers"], strict=False
        ):
            if had_them:
                iter(loader)
        # The restart's call of `val_dataloader` must not replace one that is due, and may draw.
        if "validation_reload_epoch" in state:
            loop._last_val_dl_reload_epoch = state["validation_reload_epoch"]

    def finish_step(self, state: FitState) -> None:
        """Do what was left of the step in which a ModelCheckpoint has saved. Collective."""
        epoch_loop = self._loop.epoch_loop
        if state.get("hook") == "on_train_batch_end":
            epoch_loop.on_advance_end(self._loop._data_fetcher)
        elif state.get("hook") == "on_validation_end":
            epoch_loop.update_lr_schedulers("step", update_plateau_schedulers=True)
            epoch_loop._batches_that_stepped += 1


def _acts_at_epoch_start(owner: Any) -> bool:
    hook = getattr(owner.on_train_epoch_start, "__qualname__", "")
    is_empty = hook in (f"Callback.{EPOCH_START}", f"ModelHooks.{EPOCH_START}")
    return not (is_empty or is_a(owner, *HARMLESS_AT_EPOCH_START))


def _gather(trainer: Any, own: RankFitState) -> dict[int, RankFitState]:
    """Return all ranks' states on rank 0, and elsewhere the rank's own, which ZeRO-3 writes."""
    states = [own] * trainer.world_size if trainer.is_global_zero else None
    if trainer.world_size > 1:
        dist.gather_object(own, states)
    if states is None:
        return {trainer.global_rank: own}
    # pickle writes one object once, and most ranks have equal generators.
    return tree_map_only(str, sys.intern, dict(enumerate(states)))


def _position_loaders(loop: Any, states: dict[int, Any], within_epoch: bool) -> None:
    """Make the interrupted epoch's iterators again. A new epoch replaces them, as it would have."""
    for index, loader in enumerate(loaders_of(loop)):
        if index in states and is_stateful(loader):
            loader.load_state_dict(states[index])
            if isinstance(loader, StatefulDataLoader):
                loader.set_loop_unfinished(within_epoch)
            elif not within_epoch and inspect.isgeneratorfunction(loader.__iter__):
                _end_saved_loop(loader, states[index])
    progress = loop.epoch_loop.batch_progress.current
    order = getattr(loader, "batch_sampler", None)
    if within_epoch and states and index == 0 and isinstance(order, ResumableBatches):
        # Lightning ends the epoch by its count of batches, which other ranks or sizes change.
        finished = len(order) - len(order.totals(order.position))
        progress.ready = progress.started = progress.processed = progress.completed = finished
    iter(loop._data_fetcher)
    loop._data_fetcher.fetched += progress.ready


def _end_saved_loop(loader: Any, state: Any) -> None:
    """Let a generator find that its loop is over, or the new epoch would be that empty rest."""
    if next(iter(loader), None) is not None:  # the state was that of the next batch
        loader.load_state_dict(state)
