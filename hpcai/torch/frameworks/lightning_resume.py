"""Which checkpoint a `fit` of Lightning resumes from. See run/queue/ownership.py.

Under Slurm, Lightning takes the newest hpc_ckpt_N.ckpt of its root folder, whichever job has made
it. So it does not get to see these files: the records decide instead.
"""

from __future__ import annotations

import contextlib
import functools
import json
import os
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from hpcai.common import files, job_record_migration
from hpcai.common.batch_job import batch_job
from hpcai.common.job_record import TrainingRecord
from hpcai.errors import UsageError
from hpcai.run.queue import continuation, ownership
from hpcai.run.queue.ownership import Ownership
from hpcai.torch.backend import backends
from hpcai.torch.frameworks import lightning_files, preemption

LINKS = "hpc_ckpt_*.ckpt"

METRICS_KEY = "hpcai_metrics"
"""Where a final state has `trainer.callback_metrics`."""


def is_restart() -> bool:
    """Return whether this start is a requeue, or HPCAI_RESUME asks it to continue."""
    return bool(batch_job().restarts) or continuation.is_asked_by_variable()


class FitOwnership:
    """The record of one `fit`. Make it before Lightning sets up, which names all directories.

    Attributes:
        directory: the one that the program has named for its checkpoints, if any.
        owner: on rank 0, once the checkpoint is chosen; None if this `fit` can have no record.
        is_trusted: whether a training of this user has written the checkpoint that it resumes.
        is_chosen_by_record: whether that is this training's own, from an earlier start.
        is_finished: whether that start has finished it, so that it makes no step.
        final_state: where it is to leave its state for a requeue, if anywhere.
        metrics: the `callback_metrics` of the final state that it has loaded.
    """

    def __init__(self, trainer: Any, ckpt_path: Any, is_nested: bool) -> None:
        """`is_nested`: whether another `fit` calls this one, whose resume would not repeat it."""
        self._trainer = trainer
        self._asked = ckpt_path
        self._is_nested = is_nested
        self._root = str(trainer.default_root_dir)
        self.directory = getattr(trainer.checkpoint_callback, "dirpath", None)
        self.owner: Ownership | None = None
        self.is_trusted = False
        self.is_chosen_by_record = False
        self.is_finished = False
        self.final_state: str | None = None
        self.metrics: dict[str, Any] = {}

    def choose(self, found: Any) -> Any:
        """Return the checkpoint to resume, in place of the one that Lightning found. Collective.

        Raises: UsageError on all ranks, if the start is refused, or a record is damaged.
        """
        trainer = self._trainer
        # Tuner calls `fit` too, and leaves it before the first step.
        is_tuning = any(getattr(callback, "_early_exit", False) for callback in trainer.callbacks)
        if trainer.fast_dev_run or is_tuning or self._is_nested:
            return found
        if "://" in self._root or preemption.trains_alone(trainer.world_size):  # no record
            link = trainer._checkpoint_connector._hpc_resume_path
            return found or (link if is_restart() else None)
        answer: Any = None
        if trainer.is_global_zero:
            try:
                owner = self.owner = self._read_records()
                own = self._choose(owner, found)
                is_trusted = owner.vouches_for(os.path.realpath(own or found or ""))
                answer = (own, is_trusted, owner.record.is_finished, owner.final_state)
            except (UsageError, OSError) as error:
                answer = str(error)
        answer = trainer.strategy.broadcast(answer)
        if isinstance(answer, str):
            raise UsageError(answer)
        own, self.is_trusted, self.is_finished, self.final_state = answer
        self.is_chosen_by_record = own is not None
        return own or found

    def _read_records(self) -> Ownership:
        """Return the records, once the model is built."""
        trainer = self._trainer
        module = trainer.lightning_module
        # A Trainer that has run before has the logger's directory, which is new at each start.
        directory = re.sub(r"version_\d+", "", self.directory or "")
        # FSDP and DeepSpeed have sharded the model by now, so its shapes depend on the ranks.
        parameters = () if trainer.strategy.restore_checkpoint_after_setup else module.parameters()
        samples = getattr(trainer.fit_loop._data_source.instance, "dataset", None)
        settings = [getattr(one, "hparams", None) for one in (module, trainer.datamodule)]
        # Only numbers and strings, since an object's repr may hold its address.
        values = json.dumps(settings, skipkeys=True, default=lambda _: None)
        stage = (directory, values, preemption.outline(parameters, samples))
        limit = trainer.max_steps if trainer.max_steps > 0 else trainer.max_epochs
        ownership.follow_job(self._root)
        owner = Ownership(self._root, (stage, limit), limit)
        for path, record in owner.others.items():
            if record.stage == job_record_migration.stage_in(owner.relative(directory or ".")):
                owner.others[path] = record._replace(stage=owner.start.stage)
        # Without hpcai's record, nothing tells whose these are. As in Lightning, a requeue counts.
        claimed = {name for record in owner.others.values() for name in record.links}
        strays = {link.name for link in owner.folder.glob(LINKS)} - claimed
        newest = trainer._checkpoint_connector._hpc_resume_path
        if newest and os.path.basename(newest) in strays and not owner.start.number:
            stray = owner.start._replace(restarts=0, process="", links=tuple(strays))
            owner.others[owner.new_path()] = owner.pointing_at(stray, 0, os.path.realpath(newest))
        return owner

    @contextlib.contextmanager
    def recording(self, training: preemption.WatchedTraining) -> Iterator[None]:
        """Record the body's checkpoints, and at its regular end the final state. Collective."""
        self._training = training
        owner = self.owner
        if owner:
            owner.begin()
        lightning_files.listeners.append(self._note_written)
        try:
            yield
        except BaseException as error:
            if owner:
                owner.end(error)
            raise
        finally:
            lightning_files.listeners.remove(self._note_written)
        self.owner = None  # an asynchronous write may still end
        is_kept = self.final_state and training.keep_final_state(self._write_final_state)
        if owner:
            if is_kept:
                owner.finish(self._trainer.global_step)
            owner.end()

    def _write_final_state(self) -> None:
        # Not `save_checkpoint`, whose barrier would wait for a rank that could not write.
        trainer = self._trainer
        checkpoint = trainer._checkpoint_connector.dump_checkpoint(False)
        checkpoint[METRICS_KEY] = trainer.callback_metrics
        trainer.strategy.save_checkpoint(checkpoint, self.final_state)
        trainer.strategy.checkpoint_io.teardown()  # waits for an asynchronous write

    def repeat_end(self) -> None:
        """Leave the Trainer, which has loaded a final state, as its finished `fit` has left it."""
        trainer = self._trainer
        trainer.callback_metrics.update(self.metrics)
        # Or this Trainer's next `fit` would take itself for a resume.
        trainer.fit_loop._combined_loader_states_to_load = []
        epoch_loop = trainer.fit_loop.epoch_loop
        for loop in (trainer.fit_loop, epoch_loop, epoch_loop.val_loop):
            vars(loop).update(_restarting=False, _resuming_from_checkpoint=False)

    def _note_written(self, path: Path, checkpoint: dict[str, Any], file: Path) -> None:
        """Record a checkpoint's file, before Lightning deletes the one that it replaces."""
        owner = self.owner
        is_kept = self._keeper_of(path) or path.match(LINKS)
        if not (owner and is_kept and "optimizer_states" in checkpoint):
            return
        if file == path:
            self.note(checkpoint["global_step"], path)
        else:  # or a kill could leave a checkpoint that no record protects
            owner.update(pending=owner.relative(path), pending_inode=file.stat().st_ino)

    def note(self, step: int, path: str | Path, **changes: Any) -> None:
        """Record a checkpoint, and claim it if it is one of Lightning's own requeue."""
        if self.owner:
            self._claim(self.owner, Path(path))
            self.owner.note(step, path, is_whole=self._training.is_whole, **changes)

    def note_preemption(self, path: str) -> None:
        """Record the checkpoint of a preemption, and link to it for `ckpt_path="hpc"`."""
        self.note(self._trainer.global_step, path, was_preempted=True)
        if self.owner and "://" not in path:
            link = Path(self._trainer._checkpoint_connector.hpc_save_path(self._root))
            with contextlib.suppress(OSError):  # a requeue needs no link
                link.symlink_to(self.owner.relative(path))
                self._claim(self.owner, link)

    def _claim(self, owner: Ownership, path: Path) -> None:
        if path.match(LINKS):
            owner.update(links=(*owner.record.links, path.name))

    def _choose(self, owner: Ownership, found: Any) -> str | None:
        """Return this training's own checkpoint if it takes the place of `found`. On rank 0."""
        owner.drop_abandoned()
        # For these two words Lightning takes the newest file, also if it is another job's.
        named = None if self._asked in ("last", "hpc") else found
        own = owner.continue_work(named, has_word=bool(found))
        if own:
            preemption.announce_resume(owner)
        elif found and not owner.checkpoint:
            is_continued = functools.partial(self._continues, owner, Path(found))
            owner.branch_from(owner.relative(named) if named else "", is_continued)
        if not owner.record.is_finished:
            self._protect_others(owner, None if own else found)
        if not (own or found):
            preemption.announce_fresh_start(owner, "ckpt_path")
        return own

    def _continues(self, owner: Ownership, found: Path, record: TrainingRecord) -> bool:
        """Return whether `found` is a record's checkpoint. In another directory a fit branches."""
        is_named = owner.relative(found) == record.checkpoint
        return found.name in record.links or (is_named and bool(self._keeper_of(found)))

    def _protect_others(self, owner: Ownership, found: Any) -> None:
        """Keep a second name of each unfinished training's checkpoint that this one may replace."""
        for record_path, record in owner.unfinished().items():
            path = Path(str(owner.checkpoint_of(record)))
            keeper = self._keeper_of(path)
            if not keeper or path.parent.name.startswith(ownership.ASIDE_PREFIX):
                continue
            # A fresh ModelCheckpoint takes names such as last-v1.ckpt. A restored one has its own.
            if found or not getattr(keeper, "_enable_version_counter", True):
                aside = files.make_numbered_folder(path.parent, ownership.ASIDE_PREFIX)
                lightning_files.link_or_copy(str(path), str(aside / path.name))
                owner.move([record_path], aside)
                backends.say(f"this fit may overwrite {path}, which is also kept in {aside}")

    def _keeper_of(self, path: Path) -> Any:
        """Return the ModelCheckpoint into whose directory a path leads, or None."""
        for keeper in self._trainer.checkpoint_callbacks:
            folder = getattr(keeper, "dirpath", None)
            if folder and path.resolve().is_relative_to(os.path.realpath(folder)):
                return keeper
        return None
