"""The records of Lightning's and Trainer's trainings, from which continuation.py chooses.

These frameworks resume from whatever lies in a folder, or write over it, and jobs share folders. So
each training with a checkpoint has a record there (common/job_record.py). Its end deletes the
record, except in a batch job: there it leaves its *final state*, so that a requeue need not train
again. Everything here runs on one rank.
"""

from __future__ import annotations

import contextlib
import fcntl
import fnmatch
import os
import uuid
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

from hpcai.common import environment, job_record, log
from hpcai.common.batch_job import batch_job
from hpcai.common.job_record import TrainingRecord
from hpcai.run.lock import LOCK_HELD_ERRORS
from hpcai.run.queue import continuation
from hpcai.run.queue.requeue import without_time

RECORD_NAME = "_hpcai-training-{}.json"
"""The underscore keeps the file out of uploads to Hugging Face's Hub."""

ASIDE_PREFIX = "_unfinished-"
"""The folders that keep a training's checkpoints from another that would overwrite them."""

_IDENTITY = ("job", "job_file", "restarts", "process", "lineage", "stage", "number", "limit")
"""The fields of a record that describe the present start. A resume renews only these."""

_ended: dict[str, list[str | None]] = {}
"""The stages that this process has ended, by their folder. A preempted one is None."""

_failed: set[Path] = set()
"""The records of this process's trainings that have raised an error."""


def records_in(folder: Path) -> dict[Path, TrainingRecord]:
    """Return a folder's records by their paths, the oldest first. Raises: UsageError, OSError."""
    try:
        names = os.listdir(folder)  # `glob` would take an I/O error for an empty folder
    except (FileNotFoundError, NotADirectoryError, PermissionError):
        return {}
    paths = [folder / name for name in fnmatch.filter(names, RECORD_NAME.format("*"))]
    records = [(path, job_record.read_part(path, TrainingRecord())) for path in paths]
    return dict(sorted(records, key=lambda pair: pair[1].order))


def follow_job(folder: str | Path) -> None:
    """Move this job's records into a folder that each start names anew by the time, as Hydra does.

    Raises: UsageError, OSError.
    """
    folder = Path(os.path.abspath(folder))
    job_file = environment.value_of("JOB_FILE")
    for path in job_record.trainings_of(job_file):
        if path.parent != folder and _place(path.parent) == _place(folder):
            record = job_record.read_part(path, TrainingRecord())
            if record.checkpoint and record.restarts < batch_job().restarts:
                checkpoint = os.path.relpath(path.parent / record.checkpoint, folder)
                folder.mkdir(parents=True, exist_ok=True)
                job_record.add_training(job_file, folder / path.name)
                job_record.write(folder / path.name, record._replace(checkpoint=checkpoint))
                path.unlink()


def _place(folder: Path) -> str:
    return without_time(f"{folder}/")


def is_running(path: Path) -> bool:
    """Return whether another process trains under this record, as far as locks can tell.

    A training holds a lock on its record, which the system releases if the process dies. Where
    locks do not work the answer is no, so that a resume stays possible.
    """
    # A shared lock suffices to detect the holder's exclusive one, and needs no write access.
    with contextlib.suppress(OSError), path.open("rb") as file:
        try:
            fcntl.lockf(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except OSError as error:
            return error.errno in LOCK_HELD_ERRORS
    return False


class Ownership:
    """One training's view of a folder's records, and its own record among them.

    Args:
        folder: where the records lie.
        stage: what tells this training from the program's others, with a stable `repr`.
        limit: its number of steps, or else of epochs.

    Attributes:
        start: this training's record as for a fresh start.
        path, record: this training's record. An earlier start's, if it continues one.
        others: all other records, by their paths.

    Raises: UsageError if a record is damaged.
    """

    def __init__(self, folder: str | Path, stage: Any = None, limit: float = 0) -> None:
        self.folder = Path(os.path.abspath(folder))
        self._lock = contextlib.ExitStack()
        self._stage = stage = ascii(stage)  # arrays in it could not be compared
        self._ended = _ended.setdefault(_place(self.folder), [])
        self.others = {path: self._located(one) for path, one in records_in(self.folder).items()}
        # Only their order tells apart the stages that the program describes in the same words.
        start = continuation.this_start((stage, self._ended.count(stage)), len(self._ended))
        order = max((record.order for record in self.others.values()), default=0) + 1
        if start.job_file and start.lineage == start.process:
            start = start._replace(lineage=start.job_file)  # its stages may be several commands
        self.start = start._replace(limit=float(limit), order=order)
        self.path = self.new_path()
        self.record = self.start

    @property
    def checkpoint(self) -> str | None:
        """This training's checkpoint, if there is one."""
        return self.checkpoint_of(self.record)

    @property
    def final_state(self) -> str | None:
        """Where the training is to leave its final state; None if no requeue can follow."""
        # job.sh also runs without a scheduler, and a user's own batch script has no job file.
        is_in_job = self.start.job_file or not batch_job().is_interactive
        if self.record.is_finished or not is_in_job:
            return None
        return str(self.path.with_suffix(job_record.FINAL_SUFFIX))

    def continue_work(self, named: Any = None, has_word: bool = False) -> str | None:
        """Take over the record that this start may continue, and return the checkpoint to load.

        Args:
            named: a checkpoint that the program names by its path.
            has_word: whether the program asks to resume, in that way or another.
        Raises: UsageError, as `continuation.continued_work` does.
        """
        origin = self.relative(named) if named else ""
        is_asked = continuation.is_asked_by_variable()
        paths = {}
        works = {}
        for path, record in self.others.items():
            checkpoint = self.checkpoint_of(record)
            # A lost node of this job may still hold the lock, and so seem to be running.
            is_own = continuation.is_requeue(self.start, record)
            # What an earlier command of this allocation has finished is not this command's.
            is_taken = is_running(path) or (record.is_finished and record.job == self.start.job)
            # A finished training with other settings is another experiment's result.
            is_same = record.stage == self.start.stage or self.start.limit > record.limit
            is_meant = origin in ("", record.origin) and (is_same or not record.is_finished)
            if checkpoint and (is_own or (is_meant and not is_taken)):
                paths[checkpoint] = path
                works[checkpoint] = record._replace(is_whole=record.is_whole or has_word)
        own = continuation.continued_work(self.start, works, continuation.IN_REQUEUE, is_asked)
        if own is None:
            return None
        work = self._take_over(paths[own])
        if self.start.limit > work.limit:
            self.record = work._replace(is_finished=False)
        # A restart has the same arguments, which must not take it back to where it first began.
        if self.record.is_finished or origin in ("", work.origin, work.checkpoint):
            return own
        self.record = self.record._replace(origin=origin)
        return None

    def relative(self, path: str | Path) -> str:
        """Return a path as a record has it, so that the folder can be moved or copied."""
        if "://" in str(path):
            return str(path)
        # Only the parent is resolved, so that every path to the folder gives the same record.
        parent, name = os.path.split(os.path.abspath(path))  # a checkpoint may be a link
        resolved = os.path.join(os.path.realpath(parent), name)
        return os.path.relpath(resolved, os.path.realpath(self.folder))

    def checkpoint_of(self, record: TrainingRecord) -> str | None:
        """Return a record's checkpoint; None if it has none, or the user has moved it away."""
        # Only local paths are checked. Moving a checkpoint away is how a user starts afresh.
        if "://" in record.checkpoint:
            return record.checkpoint
        path = os.path.normpath(os.path.join(os.path.realpath(self.folder), record.checkpoint))
        # For a record without a checkpoint, `path` is the folder itself, which does exist.
        return path if record.checkpoint and os.path.exists(path) else None

    def vouches_for(self, checkpoint: str | Path) -> bool:
        """Return whether a record shows that a training of this user has written this very file.

        Lightning may then load the file with weights_only=False, which can run code. A download may
        bring a record along, but not the inode that the record names.
        """
        # A URL has no inode, and a folder's inode says nothing of the files in it.
        if not os.path.isfile(checkpoint):
            return False
        status = os.stat(checkpoint)
        known = {(one.checkpoint, one.inode) for one in (self.record, *self.others.values())}
        # Another user who can write into the folder could forge a record with the right inode.
        return status.st_uid == os.getuid() and (self.relative(checkpoint), status.st_ino) in known

    def unfinished(self) -> dict[Path, TrainingRecord]:
        """Return the other records whose checkpoint exists, and whose training has stopped.

        A start must protect these from being overwritten, or may take one over.
        """
        return {
            path: record
            for path, record in self.others.items()
            if self.checkpoint_of(record) and not (record.is_finished or is_running(path))
        }

    def drop_abandoned(self) -> None:
        """Delete the records of the trainings that have failed in this process.

        The program has gone on after the error, as a sweep does after a pruned trial, and to keep
        each trial would fill the disk. A training that was once preempted is still to resume.
        """
        for path in self.others.keys() & _failed:
            if not self.others[path].was_preempted:
                job_record.remove_training(path, self.others.pop(path))

    def branch_from(self, origin: str, is_continued: Callable[[TrainingRecord], bool]) -> None:
        """Begin at a checkpoint of the program's choice, or for "" at none.

        If that continues another training, it takes over that record, or else the other would seem
        unfinished for ever. An earlier start's checkpoint keeps its record, which protects it.
        """
        if self.checkpoint:
            self.others[self.path] = self.record
            self.path = self.new_path()
        self.record = self.start
        for path, record in self.others.items():
            if is_continued(record) and not (record.is_finished or is_running(path)):
                self._take_over(path)
                break
        self.record = self.record._replace(origin=origin)

    def _take_over(self, path: Path) -> TrainingRecord:
        self.path = path
        self.record = self.others.pop(path)
        return self.record

    def begin(self) -> None:
        """Put the record into this start's name, and hold it until `end`."""
        taken = continuation.taken_over(self.start, self.record)
        self.record = self.record._replace(**{name: getattr(taken, name) for name in _IDENTITY})
        job_record.add_training(self.start.job_file, self.path)
        # Stock scripts refuse an output_dir with files but no checkpoint, as a kill would leave it.
        if self.record.checkpoint:
            self.update()

    def note(self, step: int, checkpoint: str | Path, **changes: Any) -> None:
        """Record a checkpoint, which must be complete, since a restart resumes from it."""
        self.record = self.pointing_at(self.record, step, checkpoint)
        self.update(**changes)

    def pointing_at(
        self, record: TrainingRecord, step: int, checkpoint: str | Path
    ) -> TrainingRecord:
        """Return a copy of a record that has this checkpoint.

        The inode lets `vouches_for` and `_located` tell this file from another of the same name.
        """
        inode = os.stat(checkpoint).st_ino if os.path.exists(checkpoint) else 0
        return record._replace(
            step=step, checkpoint=self.relative(checkpoint), inode=inode, pending=""
        )

    def update(self, **changes: Any) -> None:
        """Change fields of the record. If that fails, warn: it is not worth ending the training."""
        self.record = self.record._replace(**changes)
        try:
            self.folder.mkdir(parents=True, exist_ok=True)
            job_record.write(self.path, self.record)
        except OSError as error:
            log.warn(
                f"{self.path} cannot be written ({error.strerror}), so a restart may not find "
                f"{self.checkpoint}. Make room, or pass that checkpoint to the next start"
            )
            return
        self._lock.close()  # the lock was on the file that has just been replaced
        # The lock is for `is_running`. Some file systems have no locks.
        with contextlib.suppress(OSError):
            # An exclusive lock needs write access; "r+b" gives that without emptying the file.
            file = self._lock.enter_context(self.path.open("r+b"))
            fcntl.lockf(file, fcntl.LOCK_EX | fcntl.LOCK_NB)

    def move(self, paths: Iterable[Path], aside: Path) -> None:
        """Point other trainings' records into the folder to which their checkpoints are set aside.

        Their jobs then still resume. Raises: OSError.
        """
        for path in paths:
            record = self.others[path]
            checkpoint = self.relative(aside / os.path.basename(record.checkpoint))
            self.others[path] = record._replace(checkpoint=checkpoint)
            job_record.write(path, self.others[path])

    def finish(self, step: int) -> None:
        """Record the final state, which is whole by now."""
        self.note(step, str(self.final_state), is_finished=True, is_whole=True)
        with contextlib.suppress(OSError):
            job_record.remove_links(self.path, self.record)

    def end(self, error: BaseException | None = None) -> None:
        """Release the record. Without an error the training is finished."""
        # A preemption ends with SystemExit, and the program may take that training up again.
        is_preempted = isinstance(error, SystemExit)
        self._ended.append(None if is_preempted else self._stage)
        if error and not is_preempted:
            _failed.add(self.path)
        if not (error or self.record.is_finished):
            job_record.remove_training(self.path, self.record)
        self._lock.close()

    def _located(self, record: TrainingRecord) -> TrainingRecord:
        """Correct a record if a kill has come between it and the renaming of its checkpoint.

        A new checkpoint gets its name before `note`, and `move` comes before the checkpoint moves.
        """
        pending = self.folder / record.pending
        if pending.is_file() and pending.stat().st_ino == record.pending_inode:
            return self.pointing_at(record, record.step, pending)
        aside, name = os.path.split(record.checkpoint)
        if aside.startswith(ASIDE_PREFIX) and not self.checkpoint_of(record):
            with contextlib.suppress(FileNotFoundError):
                # Another training may since have saved a checkpoint under the same name.
                is_same = (self.folder / name).stat().st_ino == record.inode
                if is_same and (self.folder / aside).is_dir():  # else the user has deleted it
                    return record._replace(checkpoint=name)
        return record

    def new_path(self) -> Path:
        """Return a random name, so that trainings in one folder need not agree on names."""
        return self.folder / RECORD_NAME.format(uuid.uuid4().hex[:12])
