"""Trainer's output_dir: which checkpoint a start resumes, and which it must leave alone.

Trainer overwrites a checkpoint of the same step, and `save_total_limit` deletes any that is older.
So the checkpoints of an unfinished training move aside before another begins here, and come back
when their own command starts again. run/queue/ownership.py tells whose they are.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import re
import shutil
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist

from hpcai.common import environment, files, job_record_migration
from hpcai.common.text import counted
from hpcai.errors import UsageError
from hpcai.run.queue import ownership
from hpcai.run.queue.ownership import ASIDE_PREFIX, Ownership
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

SETTINGS = ("learning_rate", "weight_decay", "seed", "data_seed", "max_steps", "num_train_epochs")
"""The TrainingArguments that tell experiments apart. None depends on the node or on the start."""


class TrainerFolder:
    """A Trainer's output_dir, as one rank sees it. Only rank 0 changes the record."""

    def __init__(self, args: Any, model: Any = None) -> None:
        self._args = args
        self._weights = str(getattr(model, "name_or_path", ""))
        self._path = Path(args.output_dir)
        self._marker: Path | None = None
        self._is_root = args.process_index == 0 and not preemption.trains_alone(args.world_size)
        self._owner: Ownership | None = None
        self._is_recording = False
        self._may_resume = False

    def checkpoint(self, step: int) -> Path:
        """Return the path of a step's checkpoint."""
        return self._path / f"checkpoint-{step}"

    def own_checkpoint(self) -> str | None:
        """Return the last checkpoint of this command's unfinished training, never another's.

        What the program has put into `args.resume_from_checkpoint` yields only within one job.

        Raises: UsageError if a record is damaged.
        """
        if preemption.trains_alone(self._args.world_size):
            return None
        owner = self._read_records()
        is_same_job = owner.record.job_file == os.path.abspath(environment.value_of("JOB_FILE"))
        has_chosen = getattr(self._args, "resume_from_checkpoint", None) is not None
        return None if has_chosen and not is_same_job else owner.checkpoint

    def choose_whole(self, asked: Any, is_given: bool = False) -> Any:
        """Return `resume_from_checkpoint`, or the one that takes its place. Collective.

        is_given: whether the program has passed that argument, and so expects to resume at times.

        Raises: UsageError on all ranks if it is half-written and nothing replaces it, if a record
            is damaged, or if another training's checkpoints cannot be moved.
        """
        self._may_resume = is_given and asked is not False
        is_distributed = self._args.world_size > 1 and dist.is_initialized()
        if is_distributed:  # all ranks have listed the folder before rank 0 changes it
            arrived = torch.ones(1, device=self._args.device)  # NCCL's barrier would guess a GPU
            dist.all_reduce(arrived)
            arrived.item()
        choice = [False, None, ""]
        if self._args.process_index == 0:
            try:
                chosen = self._choose(asked)
                # Other nodes may have an output_dir of their own, without the record.
                is_own = self._owner is not None and chosen == self._owner.checkpoint
                choice = [chosen is not asked or is_own or not chosen, chosen, ""]
            except (UsageError, OSError) as error:
                choice = [False, None, str(error)]
        if is_distributed:
            dist.broadcast_object_list(choice)
        is_replaced, chosen, problem = choice
        if problem:
            raise UsageError(problem)
        return chosen if is_replaced else asked

    def begin(self, step: int) -> None:
        """Begin the record, when the training has loaded its checkpoint."""
        if not self._is_root or self._is_recording:
            return
        if self._owner is None:  # a subclass has a `train` of its own
            self._owner = self._read_records()
            self._make_room(self._owner, self.checkpoint(step) if step else None)
        self._owner.begin()
        # Stock scripts refuse an output_dir with files but no checkpoint, as a kill would leave it.
        self._owner.discard_if_empty()
        self._is_recording = True
        job_record_migration.remove_trainer_step(self._path)

    def begin_writing(self, step: int) -> None:
        """Mark a step's checkpoint as being written. Rank 0's marker names the record."""
        name = MARKER.format(checkpoint=self.checkpoint(step).name, rank=self._args.process_index)
        if self._marker == self._path / name:
            return  # its time must stay before that of the files
        self._marker = self._path / name
        if self._owner and not self._owner.record.checkpoint:
            self._owner.update()  # the first save; see `begin`
        with contextlib.suppress(OSError):  # the folder may exist only on the node of rank 0
            self._marker.write_text(self._owner.path.name if self._owner else "")

    def end_writing(self) -> None:
        """Remove this rank's marker, if it has one."""
        if self._marker:
            with contextlib.suppress(OSError):
                self._marker.unlink()
        self._marker = None

    def note_saved(self, step: int, is_preempted: bool = False, is_extra: bool = False) -> None:
        """Record a checkpoint. It `is_extra` if only the preemption has asked for it."""
        checkpoint = self.checkpoint(step)
        if self._owner is None or not checkpoint.is_dir():  # a trial of a search has its own folder
            return
        record = self._owner.record
        extras = (*record.extras, checkpoint.name) if is_extra else record.extras
        was_preempted = record.was_preempted or is_preempted
        kinds = record.file_kinds
        with contextlib.suppress(OSError):  # other ranks may still write and rename in it
            kinds = trainer_checkpoints.file_kinds(checkpoint)
        self._owner.note(
            step, checkpoint, was_preempted=was_preempted, extras=extras, file_kinds=kinds
        )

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

    def finish(self) -> None:
        """Remove hpcai's files, at the end of a training."""
        self.end_writing()
        if self._args.should_save:
            for marker, checkpoint in self._marked().items():  # by earlier starts
                with contextlib.suppress(OSError):
                    if not checkpoint.exists() or is_whole(checkpoint):
                        marker.unlink()
        if self._owner is not None:
            self._owner.end()
        self._owner = None

    def abandon(self, error: BaseException) -> None:
        """Release the record of a training that an error or a preemption has ended."""
        if self._owner is not None and self._is_recording:
            if self._marker and isinstance(error, SystemExit):
                # The program has ended its job in `on_save`, so it has written all that it needs.
                self._owner.update(file_kinds=())
            self._owner.end(error)
            if self._marker is None:  # else the program has left in `on_save`
                self._owner.discard_if_empty()
        self._owner = None

    def _read_records(self) -> Ownership:
        """Return the records, with the marked checkpoints that they lack."""
        settings = [getattr(self._args, name, None) for name in SETTINGS]
        owner = Ownership(self._path, self._path, settings=settings)
        steps = [job_record_migration.trainer_step(self._path)] if owner.is_identified else []
        # The job may have ended in `on_save`.
        names = job_record_migration.marker_texts(owner.path.name)
        for step, path in checkpoints_in(self._path).items():
            with contextlib.suppress(FileNotFoundError, ValueError):
                writers = {marker.read_text() for marker in markers_of(path)}
                if not writers or not is_whole(path):
                    continue
                if writers & names and owner.is_identified:
                    steps.append(step)
                for other, record in owner.others.items():
                    if other.name in writers and step > record.step:
                        owner.others[other] = owner.pointing_at(record, step, path)
        step = max(steps, default=0)
        if step and (step > owner.record.step or not owner.checkpoint):
            owner.point_at(step, self.checkpoint(step))
        return owner

    def _marked(self) -> dict[Path, Path]:
        """Return the checkpoint of each marker."""
        markers = self._path.glob(MARKER.format(checkpoint="*", rank="*"))
        return {marker: self._path / marker.stem.partition("-")[2] for marker in markers}

    def _choose(self, asked: Any) -> Any:
        for marker, checkpoint in self._marked().items():
            if not checkpoint.exists():  # it was never begun, or has been deleted
                marker.unlink(missing_ok=True)
        if not self._is_root:
            return self._whole(asked)
        owner = self._owner = self._read_records()
        chosen = self._whole(self._brought_back(self._own_instead_of(asked, owner), owner))
        if chosen is True and not checkpoints_in(self._path):
            return chosen  # Trainer has its own error for that
        resumed = self.checkpoint(max(checkpoints_in(self._path))) if chosen is True else chosen
        self._make_room(owner, Path(resumed) if resumed else None)
        return chosen

    def _own_instead_of(self, asked: Any, owner: Ownership) -> Any:
        """Return this training's own checkpoint if the program means that, or else `asked`."""
        if not owner.checkpoint:
            return asked
        own = Path(owner.checkpoint)
        newest = next(iter(checkpoints_in(self._path).values()), own)
        wanted = newest if asked is True else asked  # to Trainer, True means the newest
        named = owner.relative(wanted) if wanted else ""
        # While it was aside, `get_last_checkpoint` has found the other training's, or none.
        has_missed = named == owner.relative(newest) or (not asked and self._may_resume)
        means_own = _is_aside(own) and has_missed
        names_first_start = bool(named) and named == owner.record.origin
        if not (means_own or names_first_start):
            return asked
        if named != owner.record.checkpoint:
            preemption.announce_resume(str(own), owner.record.step)
        return str(own)

    def _brought_back(self, asked: Any, owner: Ownership) -> Any:
        """Return a checkpoint that lies aside to output_dir, where its state names the best one."""
        path = Path(asked) if asked and asked is not True else None
        if not path or not _is_aside(path) or not path.exists():
            return asked
        name = owner.relative(path)
        if name != owner.relative(self._path / path.parent.name / path.name):
            return asked  # it is another output_dir's
        if name != owner.record.checkpoint:  # another command continues it
            owner.start_afresh()
            for record_path, record in owner.unfinished().items():
                if record.checkpoint == name:
                    owner.take_over(record_path)
            owner.record = owner.record._replace(origin=name)
        if not self._move_aside(owner, checkpoints_in(self._path).values()):
            return asked
        for child in path.parent.iterdir():
            child.rename(self._path / child.name)
        step = int(path.name.rpartition("-")[2])
        owner.note(step, self.checkpoint(step))
        path.parent.rmdir()
        return str(self.checkpoint(step))

    def _whole(self, asked: Any) -> Any:
        """Return `asked`, or an earlier checkpoint if that one is half-written."""
        checkpoints = checkpoints_in(self._path)
        if not asked or (asked is True and not checkpoints):
            return asked
        wanted = checkpoints[max(checkpoints)] if asked is True else Path(asked)
        steps = [step for step, path in checkpoints.items() if path.resolve() == wanted.resolve()]
        if not steps:
            if (markers := markers_of(wanted)) and not is_whole(wanted):
                raise UsageError(
                    f"expected a whole checkpoint, got {wanted}, which {markers[0]} marks as "
                    "half-written; resume from an earlier one"
                )
            trainer_checkpoints.warn_if_marked(wanted)
            return asked
        candidates = [path for step, path in checkpoints.items() if step <= steps[0]]
        records = ownership.records_in(self._path).values()
        saved_kinds = {kind for record in records for kind in record.file_kinds}
        for index, path in enumerate(candidates):
            earlier = candidates[index + 1 :]
            lost = []
            if is_whole(path):
                before = next(filter(is_whole, earlier), None) if markers_of(path) else None
                lost = trainer_checkpoints.lost_files(path, before, saved_kinds) if before else []
                if not lost:
                    self._warn_of_gaps(path)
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

    def _warn_of_gaps(self, checkpoint: Path) -> None:
        trainer_checkpoints.warn_if_marked(checkpoint)
        if self._args.save_only_model and not (checkpoint / "scheduler.pt").exists():
            backends.say(
                f"warning: {checkpoint} holds only the model, so the optimizer's state and the "
                "learning rate schedule start over. To save them in every checkpoint, set "
                "save_only_model=False in TrainingArguments"
            )

    def _make_room(self, owner: Ownership, resumed: Path | None) -> None:
        """Prepare the record, and move aside the unfinished work that this training would harm."""
        checkpoints = checkpoints_in(self._path)
        name = owner.relative(resumed) if resumed else ""
        target = resumed and resumed.resolve()
        step = next((step for step, path in checkpoints.items() if path.resolve() == target), 0)
        endangered = [path for later, path in checkpoints.items() if later > step]
        if step:  # the first start has copied what the command names
            endangered = list(itertools.filterfalse(self._is_named, endangered))
        # The record's checkpoint need not exist: it may just have been set aside as half-written.
        is_continued = _lies_here(owner.record.checkpoint) and bool(step)
        if not is_continued or (owner.checkpoint and owner.record.step > step):
            owner.start_afresh()
            # A start that has left in its first `on_save` has only marked its checkpoint.
            markers = markers_of(self.checkpoint(step))
            writers = {marker.read_text() for marker in markers}
            marked = {path: one for path, one in owner.others.items() if path.name in writers}
            for path, record in (marked | owner.unfinished()).items():
                if step and not endangered and (path in marked or _lies_here(record.checkpoint)):
                    preemption.warn_of_takeover(resumed, owner.take_over(path), owner)
                    break
            owner.record = owner.record._replace(origin=name)
        saves = self._args.save_strategy != "no" or self._args.save_total_limit
        if endangered and saves and self._is_unfinished(owner, endangered):
            self._move_aside(owner, endangered)
        if step:
            owner.point_at(step, self.checkpoint(step))

    def _is_unfinished(self, owner: Ownership, checkpoints: list[Path]) -> bool:
        """Return whether a record or the furthest of these shows a training that had not ended."""
        names = {path.name for path in checkpoints}
        holders = {path for path, record in owner.others.items() if record.checkpoint in names}
        if holders:  # to keep each pruned trial would fill the disk, despite save_total_limit
            return not holders.issubset(owner.abandoned())
        furthest = next(filter(is_whole, checkpoints), None)
        if furthest is None or not owner.is_identified:  # this process has just finished them
            return False
        state = json.loads((furthest / STATE).read_bytes())
        control = state.get("stateful_callbacks", {}).get("TrainerControl", {})
        has_stopped = control.get("args", {}).get("should_training_stop")
        return not has_stopped and state.get("global_step", 0) < state.get("max_steps", 0)

    def _move_aside(self, owner: Ownership, checkpoints: Iterable[Path]) -> bool:
        """Move checkpoints into a new folder, the furthest first. Return whether they are gone."""
        paths = {path.name: path for path in checkpoints}
        if not paths:
            return True
        records = [path for path, record in owner.others.items() if record.checkpoint in paths]
        if running := next(filter(ownership.is_running, records), None):
            # To move them could break a checkpoint that it is writing, and would not keep its next.
            backends.say(
                f"warning: {ownership.describe(owner.others[running])} is running in {self._path}. "
                "The two overwrite and delete each other's checkpoints. Stop this one, and give it "
                "another output_dir"
            )
            return False
        aside = files.make_numbered_folder(self._path, ASIDE_PREFIX)
        owner.move(records, aside.joinpath)  # first, or a kill could leave them another's names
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
        furthest = aside / next(iter(paths))
        whose = ownership.describe(owner.others[records[0]]) if records else "an earlier training"
        by_command = "start its command again, or " if records else ""
        backends.say(
            f"warning: this training would overwrite or delete {counted(len(paths), 'checkpoint')} "
            f"of {whose}, now kept in {aside}. To continue that training, {by_command}pass "
            f"resume_from_checkpoint={str(furthest)!r}. Otherwise delete that directory"
        )
        return True

    def _is_named(self, checkpoint: Path) -> bool:
        """Return whether an argument or the model's source is this checkpoint, or a file in it."""
        command = ownership.this_command()
        names = [self._weights, *(word.rpartition("=")[2] for word in command.words)]
        paths = (os.path.realpath(os.path.join(command.directory, name)) for name in names)
        return any(Path(path).is_relative_to(checkpoint.resolve()) for path in paths)


def _is_aside(checkpoint: Path) -> bool:
    return checkpoint.parent.name.startswith(ASIDE_PREFIX) and bool(
        re.fullmatch(r"checkpoint-\d+", checkpoint.name)
    )


def _lies_here(checkpoint: str) -> bool:
    """Return whether a record's checkpoint is in output_dir itself, and not aside."""
    return checkpoint.startswith("checkpoint-")
