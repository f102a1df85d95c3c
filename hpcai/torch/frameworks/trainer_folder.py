"""Trainer's output_dir: which checkpoint a start resumes, and which it must leave alone.

Trainer overwrites a checkpoint of the same step, and `save_total_limit` deletes any that is older.
So the checkpoints of an unfinished training move aside before another begins here, and come back
when their own training resumes. run/queue/ownership.py tells whose they are.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import re
import shutil
import sys
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist

from hpcai.common import files, job_record_migration
from hpcai.common.job_record import FINAL_SUFFIX, TrainingRecord
from hpcai.errors import UsageError
from hpcai.run.queue import ownership
from hpcai.run.queue.ownership import ASIDE_PREFIX, Ownership, is_running
from hpcai.torch.backend import backends
from hpcai.torch.frameworks import preemption, trainer_checkpoints
from hpcai.torch.frameworks.trainer_checkpoints import (
    MARKER,
    STATE,
    checkpoints_in,
    is_readable,
    is_whole,
    markers_of,
)

SETTINGS = ("learning_rate", "weight_decay", "max_steps", "num_train_epochs")
"""The TrainingArguments that tell stages apart. A seed does not, since some programs draw it."""


class TrainerFolder:
    """A Trainer's output_dir, as one rank sees it. Only rank 0 changes the record.

    Attributes:
        is_finished: whether an earlier start has finished this training, so that it makes no step.
        final_state: where it is to leave its state for a requeue, if anywhere.
    """

    def __init__(self, trainer: Any, is_trial: bool = False) -> None:
        """`is_trial`: whether a search runs it, in a folder of its own and without a record."""
        args = self._args = trainer.args
        self._trainer = trainer
        self._path = Path(args.output_dir)
        self._marker: Path | None = None
        self._has_record = not (is_trial or preemption.trains_alone(args.world_size))
        self._is_root = args.process_index == 0 and self._has_record
        self._owner: Ownership | None = None
        self.is_finished = False
        self.final_state: str | None = None

    def checkpoint(self, step: int) -> Path:
        """Return the path of a step's checkpoint."""
        return self._path / f"checkpoint-{step}"

    def own_checkpoint(self) -> str | None:
        """Return the checkpoint that this start may continue. Raises: UsageError."""
        return self._read_records().continue_work() if self._has_record else None

    def choose_whole(self, asked: Any) -> Any:
        """Return `resume_from_checkpoint`, or the one that takes its place. Collective.

        Raises: UsageError on all ranks if it is half-written and nothing replaces it, if the start
            is refused, a record is damaged, or another training's checkpoints cannot be moved.
        """
        is_distributed = self._args.world_size > 1 and dist.is_initialized()
        if is_distributed:  # all ranks have listed the folder before rank 0 changes it
            arrived = torch.ones(1, device=self._args.device)  # NCCL's barrier would guess a GPU
            dist.all_reduce(arrived)
            arrived.item()
        answers: list[Any] = [None]
        if self._args.process_index == 0:
            try:
                chosen = self._choose(asked)
                # Other nodes may have an output_dir of their own, and a path of their own into it.
                is_replaced = chosen is not asked or not chosen
                answers = [(is_replaced, chosen, self.is_finished, self.final_state)]
            except (UsageError, OSError) as error:
                answers = [str(error)]
        if is_distributed:
            dist.broadcast_object_list(answers)
        if isinstance(answers[0], str):
            raise UsageError(answers[0])
        is_replaced, chosen, self.is_finished, self.final_state = answers[0]
        return chosen if is_replaced else asked

    def begin(self, step: int) -> None:
        """Begin the record, when the training has loaded its checkpoint."""
        if not self._is_root:
            return
        if self._owner is None:  # a subclass has a `train` of its own
            self._owner = self._read_records()
            self._make_room(self._owner, self.checkpoint(step) if step else None)
        self._owner.begin()

    def begin_writing(self, step: int) -> None:
        """Mark a step's checkpoint as being written. Rank 0's marker names the record."""
        name = MARKER.format(checkpoint=self.checkpoint(step).name, rank=self._args.process_index)
        if self._marker == self._path / name:
            return  # its time must stay before that of the files
        self._marker = self._path / name
        if self._owner and not self._owner.record.checkpoint:
            self._owner.update()  # the first save, before which there is no record
        with contextlib.suppress(OSError):  # the folder may exist only on the node of rank 0
            self._marker.write_text(self._owner.path.name if self._owner else "")

    def end_writing(self) -> None:
        """Remove this rank's marker, if it has one."""
        if self._marker:
            with contextlib.suppress(OSError):
                self._marker.unlink()
        self._marker = None

    def note_saved(
        self, step: int, is_preempted: bool = False, is_extra: bool = False, is_whole: bool = True
    ) -> None:
        """Record a checkpoint. It `is_extra` if only the preemption has asked for it."""
        checkpoint = self.checkpoint(step)
        if self._owner is None or not checkpoint.is_dir():
            return
        record = self._owner.record
        extras = (*record.extras, checkpoint.name) if is_extra else record.extras
        was_preempted = record.was_preempted or is_preempted
        kinds = record.file_kinds
        with contextlib.suppress(OSError):  # other ranks may still write and rename in it
            kinds = trainer_checkpoints.file_kinds(checkpoint)
        self._owner.record = record._replace(extras=extras, file_kinds=kinds)
        self._owner.note(step, checkpoint, was_preempted=was_preempted, is_whole=is_whole)

    def count_extras(self) -> int:
        """Return how many checkpoints here only a preemption has asked for; 0 on other ranks."""
        names = self._owner.record.extras if self._owner else ()
        return sum((self._path / name).is_dir() for name in names)

    def prune_extras(self, best: str | None) -> None:
        """Under `save_total_limit`, delete the extra checkpoints that a later one has replaced."""
        owner = self._owner
        if owner is None or not owner.record.extras or not self._args.save_total_limit:
            return
        replaced = [name for name in owner.record.extras if name != owner.record.checkpoint]
        for name in filter(Path(best or "").name.__ne__, replaced):
            shutil.rmtree(self._path / os.path.basename(name), ignore_errors=True)
        if replaced:
            owner.update(extras=tuple(set(owner.record.extras).difference(replaced)))

    def finish(self, has_final_state: bool = False) -> None:
        """Remove hpcai's files at the end of a training, or record its final state."""
        state = self._trainer.state
        self.prune_extras(state.best_model_checkpoint)
        self.end_writing()
        if self._args.should_save and not self.is_finished:
            with contextlib.suppress(OSError):
                # Those of earlier starts, whose checkpoint `save_total_limit` may have deleted.
                self._remove_markers(lambda path: not path.exists() or is_whole(path))
        if self._owner is not None:
            if has_final_state:
                self._owner.finish(state.global_step)
            self._owner.end()
        self._owner = None

    def abandon(self, error: BaseException) -> None:
        """Release the record of a training that an error or a preemption has ended."""
        if self._owner is not None:
            if self._marker and isinstance(error, SystemExit):
                # The program has ended its job in `on_save`, so it has written all that it needs.
                self._owner.update(file_kinds=())
            self._owner.end(error)
        self._owner = None

    def _read_records(self) -> Ownership:
        """Return the records, with the checkpoints that they lack."""
        args = self._args
        settings = [getattr(args, name, None) for name in SETTINGS]
        outline = preemption.outline(self._trainer.model.parameters(), self._trainer.train_dataset)
        limit = args.max_steps if args.max_steps > 0 else args.num_train_epochs
        owner = Ownership(self._path, (settings, outline), limit)
        checkpoints = checkpoints_in(self._path)
        # The job may have ended in `on_save`.
        for (step, path), other in itertools.product(checkpoints.items(), owner.others):
            record = owner.others[other]
            names = job_record_migration.marker_texts(other.name, record.job_file)
            with contextlib.suppress(FileNotFoundError, ValueError):
                is_marked = any(marker.read_text() in names for marker in markers_of(path))
                if is_marked and step > record.step and is_whole(path):
                    owner.others[other] = owner.pointing_at(record, step, path)
        # A training without hpcai has left no record, and neither has this process's last one.
        is_known = any(one.is_finished or _lies_here(one) for one in owner.others.values())
        furthest = next(filter(is_whole, checkpoints.values()), None)
        if furthest and not (is_known or owner.start.number) and _is_unfinished(furthest):
            stray = owner.pointing_at(TrainingRecord(), self._step_of(furthest), furthest)
            owner.others[owner.new_path()] = stray
        return owner

    def _remove_markers(self, is_needless: Callable[[Path], bool]) -> None:
        """Remove the markers of the checkpoints for which the function returns True."""
        for marker in self._path.glob(MARKER.format(checkpoint="*", rank="*")):
            if is_needless(self._path / marker.stem.partition("-")[2]):
                marker.unlink(missing_ok=True)

    def _choose(self, asked: Any) -> Any:
        self._remove_markers(lambda checkpoint: not checkpoint.exists())
        # True and `get_last_checkpoint` mean the newest one, which may be another job's.
        checkpoints = checkpoints_in(self._path)
        newest = str(self.checkpoint(max(checkpoints, default=0)))
        wanted = newest if asked is True else asked or None
        if not self._is_root:
            return self._whole(wanted)
        job_record_migration.convert_trainer_steps(self._path)
        ownership.follow_job(self._path)
        owner = self._owner = self._read_records()
        owner.drop_abandoned()
        is_named = wanted and owner.relative(wanted) != owner.relative(newest)
        if own := owner.continue_work(wanted if is_named else None, has_word=bool(asked)):
            self.is_finished = owner.record.is_finished
            preemption.announce_resume(owner)
            if self.is_finished:
                return own
            # For a raised limit. Unlike the final state, Trainer's checkpoint has the optimizer.
            if own.endswith(FINAL_SUFFIX) and owner.record.step in checkpoints:
                owner.note(owner.record.step, checkpoints[owner.record.step])
            wanted = owner.checkpoint
        elif asked is True and not checkpoints:
            return asked  # Trainer has its own error for that
        chosen = self._whole(wanted and self._brought_back(wanted, owner))
        self._make_room(owner, chosen)
        if not chosen:
            preemption.announce_fresh_start(owner, "resume_from_checkpoint")
        self.final_state = owner.final_state
        return chosen

    def _brought_back(self, asked: Any, owner: Ownership) -> Any:
        """Return a checkpoint that lies aside to output_dir, where its state names the best one."""
        name = owner.relative(asked)
        if not (re.fullmatch(rf"{ASIDE_PREFIX}\d+/checkpoint-\d+", name) and os.path.exists(asked)):
            return asked
        if name != owner.record.checkpoint:  # the program asks for another training's
            owner.branch_from(name, lambda record: record.checkpoint == name)
        self._move_aside(owner, checkpoints_in(self._path).values())
        path = Path(asked)
        for child in path.parent.iterdir():
            child.rename(self._path / child.name)
        owner.note(self._step_of(self._path / path.name), self._path / path.name)
        path.parent.rmdir()
        return owner.checkpoint

    def _step_of(self, checkpoint: Any) -> int:
        """Return the step of a checkpoint in output_dir, or 0 for any other."""
        steps = {path.resolve(): step for step, path in checkpoints_in(self._path).items()}
        return steps.get(Path(checkpoint or "").resolve(), 0)

    def _whole(self, asked: Any) -> Any:
        """Return `asked`, or an earlier checkpoint if that one is half-written."""
        last = self._step_of(asked)
        if not last:
            if asked and markers_of(Path(asked)) and not is_whole(Path(asked)):
                raise UsageError(
                    f"expected a whole checkpoint, got {asked}, which is marked as half-written; "
                    "resume from an earlier one"
                )
            return asked
        candidates = [path for step, path in checkpoints_in(self._path).items() if step <= last]
        records = ownership.records_in(self._path).values()
        saved_kinds = {kind for record in records for kind in record.file_kinds}
        for index, path in enumerate(candidates):
            earlier = candidates[index + 1 :]
            lost = []
            if is_whole(path):
                before = next(filter(is_whole, earlier), None)
                lost = trainer_checkpoints.lost_files(path, before, saved_kinds) if before else []
                if not lost:
                    trainer_checkpoints.warn_if_marked(path)
                    return os.fspath(path) if index else asked
            elif not earlier:
                self._refuse_if_irreplaceable(path)
            trainer_checkpoints.set_aside(path, lost)
        return None

    def _refuse_if_irreplaceable(self, checkpoint: Path) -> None:
        """Raise UsageError if Trainer has deleted the one before this half-written checkpoint."""
        if is_readable(checkpoint / STATE) and self._args.save_total_limit == 1:
            pattern = markers_of(checkpoint)[0].with_suffix(".*")
            raise UsageError(
                f"expected a whole checkpoint, got only {checkpoint}, which some rank has not "
                f"finished. To resume from it anyway, delete {pattern}. With "
                "save_total_limit=2 a whole one stays"
            )

    def _make_room(self, owner: Ownership, resumed: Any) -> None:
        """Prepare the record, and move aside the unfinished work that this training would harm."""
        name = owner.relative(resumed) if resumed else ""
        step = self._step_of(resumed)
        endangered = [path for later, path in checkpoints_in(self._path).items() if later > step]
        if step:  # the first start has copied what the command names
            endangered = list(itertools.filterfalse(self._is_named, endangered))
        # The record's checkpoint need not exist: it may just have been set aside as half-written.
        is_earlier = step and _lies_here(owner.record) and not owner.checkpoint
        if not (is_earlier or (name and name == owner.record.checkpoint)):
            is_newest = bool(step) and not endangered
            owner.branch_from(name, lambda record: is_newest and _lies_here(record))
        held = {record.checkpoint for record in owner.others.values()}
        if any(path.name in held for path in endangered):
            self._move_aside(owner, endangered)
        if step:
            owner.record = owner.pointing_at(owner.record, step, self.checkpoint(step))

    def _move_aside(self, owner: Ownership, checkpoints: Iterable[Path]) -> None:
        """Move checkpoints into a new folder. Raises: UsageError if their training is running."""
        paths = {path.name: path for path in checkpoints}
        if not paths:
            return
        records = [path for path, record in owner.others.items() if record.checkpoint in paths]
        if any(map(is_running, records)):
            raise UsageError(
                f"expected an output_dir of this training's own, got {self._path}, where another "
                "is running. The two would delete each other's checkpoints: pass another output_dir"
            )
        aside = files.make_numbered_folder(self._path, ASIDE_PREFIX)
        owner.move(records, aside)  # first, or a kill could leave them another's names
        for path in paths.values():
            if self._is_named(path):  # as the first weights, which each restart loads again
                shutil.copytree(path, aside / path.name)
                continue
            if path.is_symlink():  # a relative one would dangle
                (aside / path.name).symlink_to(path.resolve())
                path.unlink()
            else:
                path.rename(aside / path.name)
            for marker in markers_of(path):
                marker.rename(aside / marker.name)
        backends.say(f"moved the checkpoints that this training would overwrite to {aside}")

    def _is_named(self, checkpoint: Path) -> bool:
        """Return whether an argument or the model's source is this checkpoint, or a file in it."""
        weights = str(getattr(self._trainer.model, "name_or_path", ""))
        names = [weights, *(word.rpartition("=")[2] for word in sys.argv)]
        paths = map(Path, map(os.path.realpath, names))
        return any(path.is_relative_to(checkpoint.resolve()) for path in paths)


def _lies_here(record: TrainingRecord) -> bool:
    """Return whether a record's checkpoint is in output_dir itself, and not aside."""
    return record.checkpoint.startswith("checkpoint-")


def _is_unfinished(checkpoint: Path) -> bool:
    """Return whether a checkpoint's training had not ended when it was written."""
    state = json.loads((checkpoint / STATE).read_bytes())
    control = state.get("stateful_callbacks", {}).get("TrainerControl", {})
    has_stopped = control.get("args", {}).get("should_training_stop")
    return not has_stopped and state.get("global_step", 0) < state.get("max_steps", 0)
