"""Which training owns a checkpoint of Lightning or Trainer, and which one a start continues.

These frameworks resume from whatever lies in a folder, or write over it, and jobs share folders. So
each unfinished training has a record there (common/job_record.py), which its end deletes.

A *command* is a working directory with a command line. It may run several *trainings*, such as the
members of an ensemble. A *start* is one execution of a command. The *job file* is the record of a
batch job, $HPCAI_JOB_FILE, which job.sh of `hpcai submit` names. Everything here runs on one rank.
"""

from __future__ import annotations

import contextlib
import fcntl
import fnmatch
import functools
import hashlib
import os
import sys
import uuid
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any, NamedTuple

from hpcai.common import environment, job_record, log
from hpcai.common.batch_job import batch_job
from hpcai.common.job_record import TrainingRecord
from hpcai.run.lock import LOCK_HELD_ERRORS
from hpcai.run.queue.requeue import without_time

RECORD_NAME = "_hpcai-training-{}.json"
"""The underscore keeps the file out of uploads to Hugging Face's Hub."""

ASIDE_PREFIX = "_unfinished-"
"""The folders that keep a training's checkpoints from another that would overwrite them."""

INPUT_SUFFIXES = (".py", ".yaml", ".yml", ".json", ".toml", ".ini", ".cfg", ".gin")
MAX_INPUT_BYTES = 1 << 20
"""People edit such a file and submit the same line again, for another experiment.

So these files belong to a command's identity. The limit keeps a large data file in JSON from
slowing the start.
"""

TASK_VARIABLES = ("SLURM_ARRAY_TASK_ID", "PBS_ARRAY_INDEX", "HPCAI_SWEEP_INDEX")
"""The tasks of an array have one command line, and read their index from one of these."""

_IDENTITY = (
    *("program", "command", "inputs", "plan", "settings"),
    *("job", "job_file", "restarts", "number", "directory"),
)
"""The fields of a record that describe the present start. A resume renews only these."""


class CommandLine(NamedTuple):
    """This process's command, and a digest of the scripts and configurations that it names."""

    directory: str
    words: tuple[str, ...]
    inputs: str
    process: int


@functools.cache
def this_command() -> CommandLine:
    """Return the command as at the first call, since programs change sys.argv and the directory."""
    inputs = hashlib.sha256()
    for word in sys.argv:
        path = word.rpartition("=")[2]  # as in --config=a.yaml
        # Only regular files: reading a named pipe would block, or take the program's input.
        if path.endswith(INPUT_SUFFIXES) and os.path.isfile(path):
            with contextlib.suppress(OSError), open(path, "rb") as file:
                inputs.update(file.read(MAX_INPUT_BYTES))
    program, *arguments = sys.argv
    # sys.argv[0] is "-m" while Python imports the packages above the module. Two modules of one
    # package would then look like one command.
    if program == "-m":
        # In the interpreter's own command line, the module's name precedes the arguments.
        program = sys.orig_argv[-len(sys.argv) :][0]
    # The program's own path may lead into a staged copy, which each job names anew.
    return CommandLine(
        os.getcwd(), (os.path.basename(program), *arguments), inputs.hexdigest(), os.getpid()
    )


class _Ended(NamedTuple):
    """A training of this process that has ended, in any way.

    The process remembers these to number its trainings, and to tell a failed trial from a training
    that is taken up again.
    """

    path: Path
    directory: str
    is_finished: bool
    has_failed: bool


_ended: list[_Ended] = []


@functools.cache
def _is_first_command(job_file: str) -> bool:
    """Return whether no other command has trained in this allocation of the job.

    The answer is cached, since this command's own first training sets `has_begun`.
    """
    return bool(job_file) and not job_record.read(job_file).has_begun


def records_in(folder: Path) -> dict[Path, TrainingRecord]:
    """Return a folder's records by their paths, the furthest first. Raises: UsageError, OSError."""
    try:
        names = os.listdir(folder)  # `glob` would take an I/O error for an empty folder
    except (FileNotFoundError, NotADirectoryError, PermissionError):
        return {}
    paths = [folder / name for name in sorted(fnmatch.filter(names, RECORD_NAME.format("*")))]
    records = [(path, job_record.read_part(path, TrainingRecord())) for path in paths]
    # Callers take the first record that fits, which then loses the fewest steps.
    return dict(sorted(records, key=lambda pair: -pair[1].step))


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


def _digest(value: Any) -> str:
    """Return a digest of a value, without the time stamps in its strings; "" for None."""
    if value is None:
        return ""
    return hashlib.sha256(without_time(ascii(value)).encode()).hexdigest()


def describe(record: TrainingRecord) -> str:
    """Return the words for a training in a message.

    Messages name the program and the job, so that the user can find the other training.
    """
    return f"an unfinished training of {record.program}" + f" (job {record.job})" * bool(record.job)


class Ownership:
    """One training's view of a folder's records, and its own record among them.

    Args:
        folder: where the records lie.
        directory: the one that the program has named for this training's checkpoints, if any.
        plan, settings: what the framework knows of the training, as values with a stable `repr`.
            They tell apart experiments that get their options from variables or imported modules.
            A requeue compares only the plan, since settings may hold the id of a start.
            None is not compared.

    Attributes:
        path, record: this training's record. An earlier start's, if this command continues one.
        others: all other records, by their paths.

    Raises: UsageError if a record is damaged.
    """

    def __init__(
        self,
        folder: Path,
        directory: str | Path | None = None,
        plan: Any = None,
        settings: Any = None,
    ) -> None:
        self.folder = Path(os.path.abspath(folder))
        self._directory = self.relative(directory) if directory else ""
        self._lock = contextlib.ExitStack()
        self._fresh = self._new_record()._replace(plan=_digest(plan), settings=_digest(settings))
        self.others = {path: self._located(one) for path, one in records_in(self.folder).items()}
        self.path = self._new_path()
        self.record = self._fresh
        # A sweep's next trial must not resume the trial that has just failed in this process.
        failed = {training.path for training in _ended if training.has_failed}
        self._own = [path for path in self.others if path not in failed and self._is_own(path)]
        # Prefer a record whose checkpoint still exists, even if another got further. A record
        # without a checkpoint is still reused, so that each restart does not add another.
        usable = [path for path in self._own if self.checkpoint_of(self.others[path])]
        if self._own:
            self.path = (usable or self._own)[0]
            self.record = self.others.pop(self.path)

    @property
    def checkpoint(self) -> str | None:
        """The checkpoint from which this command continues this training, if there is one."""
        return self.checkpoint_of(self.record)

    @property
    def is_in_job(self) -> bool:
        """Whether a scheduler may start the command again.

        In a job the record is written from the start, since a lost node gives no signal.
        """
        # job.sh also runs without a scheduler, and a user's own batch script has no job file.
        return bool(self._fresh.job_file or self._fresh.job)

    @property
    def is_identified(self) -> bool:
        """Whether a later start can tell this training from the command's others.

        A restart may skip finished trainings, so any but the first needs a directory of its own.
        """
        return self._fresh.number == 0 or bool(self._fresh.directory)

    @property
    def has_other_directory(self) -> bool:
        """Whether the earlier start saved in a directory that differs by more than the time.

        The checkpoint may then be another trial's, so the caller warns.
        """
        return without_time(self.record.directory) != without_time(self._fresh.directory)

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

    def began_at(self, checkpoint: str | Path) -> bool:
        """Return whether the program names the checkpoint at which this training first began.

        A restart has the same arguments, and must not take the training back there.
        """
        # A training without a checkpoint of its own has nothing to lose, and begins there again.
        return bool(self.checkpoint) and self.relative(checkpoint) == self.record.origin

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

    def is_of_another(self, record: TrainingRecord) -> bool:
        """Return whether a record is another batch job's, or outside jobs another command's.

        The caller warns before continuing such a training, which may be another experiment.
        """
        if record.job:
            return record.job != self._fresh.job
        return record.command != self._fresh.command

    def unfinished(self) -> dict[Path, TrainingRecord]:
        """Return the other records whose checkpoint exists, and whose training is not running.

        A start must protect these from being overwritten, or may take one over.
        """
        return {
            path: record
            for path, record in self.others.items()
            if self.checkpoint_of(record) and not is_running(path)
        }

    def abandoned(self) -> dict[Path, TrainingRecord]:
        """Return the records of the trainings that have failed in this process.

        The program has gone on after the error, as a sweep does after a pruned trial, so nothing
        will resume them. A preempted training is still to resume.
        """
        failed = {training.path for training in _ended if training.has_failed}
        return {
            path: record
            for path, record in self.others.items()
            if path in failed and not record.was_preempted
        }

    def start_afresh(self) -> None:
        """Begin a new record, since this start does not resume the earlier start's checkpoint.

        That checkpoint keeps its record, which protects it. A record without a checkpoint is
        reused, with its links, so that `end` still deletes them.
        """
        if self.checkpoint:
            self.others[self.path] = self.record
            self.path = self._new_path()
        self.record = self._fresh._replace(links=() if self.checkpoint else self.record.links)

    def take_over(self, path: Path) -> TrainingRecord:
        """Make another training's record this one's, since the program continues that training.

        A second record would leave the first behind, as unfinished for ever.
        """
        self.path = path
        self.record = self.others.pop(path)
        return self.record

    def begin(self, **changes: Any) -> None:
        """Write the record in this command's name, and hold it until `end`."""
        for path in self.abandoned():  # or they would stay for ever
            self._remove(path)
        job_file = self._fresh.job_file
        if job_file:  # job.sh keeps a file that was used, until the job succeeds; see `_is_own`
            with contextlib.suppress(OSError):
                job_record.write(job_file, job_record.read(job_file)._replace(has_begun=True))
        identity = {name: getattr(self._fresh, name) for name in _IDENTITY}
        # The flag stays once set, since `_is_own` needs it in every later requeue.
        is_first_command = self.record.is_first_command or self._fresh.is_first_command
        self.update(**identity, is_first_command=is_first_command, **changes)

    def note(self, step: int, checkpoint: str | Path, **changes: Any) -> None:
        """Record a checkpoint, which must be complete, since a restart resumes from it."""
        self.point_at(step, checkpoint)
        self.update(**changes)

    def point_at(self, step: int, checkpoint: str | Path) -> None:
        """Make a checkpoint the record's, without writing the record yet.

        Trainer's adapter uses this while it chooses where to resume, before `begin` writes.
        """
        self.record = self.pointing_at(self.record, step, checkpoint)

    def pointing_at(
        self, record: TrainingRecord, step: int, checkpoint: str | Path
    ) -> TrainingRecord:
        """Return a copy of a record that has this checkpoint.

        The inode lets `vouches_for` and `_located` tell this file from another of the same name.
        """
        inode = os.stat(checkpoint).st_ino if os.path.exists(checkpoint) else 0
        return record._replace(step=step, checkpoint=self.relative(checkpoint), inode=inode)

    def update(self, **changes: Any) -> bool:
        """Change fields of the record. If that fails, warn and return False.

        A record is not worth ending the training for. Before the first checkpoint a restart loses
        nothing without it, so there is no warning.
        """
        self.record = self.record._replace(**changes)
        try:
            self.folder.mkdir(parents=True, exist_ok=True)
            job_record.write(self.path, self.record)
        except OSError as error:
            if self.record.checkpoint:
                log.warn(
                    f"{self.path} cannot be written ({error.strerror}), so a restart may not find "
                    f"{self.checkpoint}. Make room, or pass that checkpoint to the next start"
                )
            return False
        self._lock.close()  # the lock was on the file that has just been replaced
        # The lock is for `is_running`. Some file systems have no locks.
        with contextlib.suppress(OSError):
            # An exclusive lock needs write access; "r+b" gives that without emptying the file.
            file = self._lock.enter_context(self.path.open("r+b"))
            fcntl.lockf(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        return True

    def move(self, paths: Iterable[Path], new_place: Callable[[str], Path]) -> None:
        """Point other trainings' records at the place to which their checkpoints are set aside.

        Their own commands then still resume. `new_place` takes a checkpoint's file name and returns
        its new path. Raises: OSError.
        """
        for path in paths:
            record = self.others[path]
            checkpoint = self.relative(new_place(os.path.basename(record.checkpoint)))
            self.others[path] = record._replace(checkpoint=checkpoint)
            job_record.write(path, self.others[path])

    def end(self, error: BaseException | None = None) -> None:
        """Release the record. Without an error the training is finished, and needs none."""
        self._lock.close()
        # A preemption ends with SystemExit, and its record must stay resumable.
        has_failed = error is not None and not isinstance(error, SystemExit)
        _ended.append(_Ended(self.path, self._directory, error is None, has_failed))
        if error is None:
            for path in self.others.keys() & self._own:  # of starts that were not resumed
                self._remove(path)
            self._remove(self.path)

    def discard_if_empty(self) -> None:
        """Delete the record of a training that has no checkpoint.

        There is nothing to resume or to protect, so the record would only litter the folder.
        """
        if not self.record.checkpoint:
            self._remove(self.path)

    def _remove(self, path: Path) -> None:
        """Delete a record and its links. Its checkpoints stay."""
        # This training's own record is the only one that `others` lacks.
        record = self.others.pop(path, self.record)
        with contextlib.suppress(OSError):
            for name in record.links:
                # A record may have any content, so only links within the folder are deleted.
                link = self.folder / os.path.basename(name)
                # A real file of that name is no link of hpcai's, and may be a checkpoint.
                if link.is_symlink():
                    link.unlink()
            path.unlink()

    def _located(self, record: TrainingRecord) -> TrainingRecord:
        """Correct a record that says "aside", if a kill has left its checkpoint in the folder.

        `move` rewrites the record before the checkpoint is moved, so a kill can come between.
        """
        aside, name = os.path.split(record.checkpoint)
        if aside.startswith(ASIDE_PREFIX) and not self.checkpoint_of(record):
            with contextlib.suppress(FileNotFoundError):
                # Another training may since have saved a checkpoint under the same name.
                is_same = (self.folder / name).stat().st_ino == record.inode
                if is_same and (self.folder / aside).is_dir():  # else the user has deleted it
                    return record._replace(checkpoint=name)
        return record

    def _new_path(self) -> Path:
        """Return a random name, so that trainings in one folder need not agree on names."""
        return self.folder / RECORD_NAME.format(uuid.uuid4().hex[:12])

    def _new_record(self) -> TrainingRecord:
        """Return this training's record as for a fresh start, which `_is_own` compares with."""
        command = this_command()
        task = next(filter(None, map(os.environ.get, TASK_VARIABLES)), "")
        # The directory is relative, so that a moved project continues. Only a digest is stored,
        # since arguments may hold a password or a token.
        words = "\0".join([self.relative(command.directory), task, *command.words])
        # A training that is taken up again after an error or a signal keeps its number.
        # Only this folder's trainings count, since numbers are compared only among its records.
        earlier = [
            training.directory
            for training in _ended
            if training.path.parent == self.folder
            and (training.is_finished or training.directory != self._directory)
        ]
        job_file = environment.value_of("JOB_FILE")
        return TrainingRecord(
            program=command.words[0],
            command=hashlib.sha256(os.fsencode(words)).hexdigest(),
            inputs=command.inputs,
            job=batch_job().name,
            job_file=os.path.abspath(job_file) if job_file else "",
            restarts=batch_job().restarts,
            is_first_command=_is_first_command(job_file),
            # A forked child, as of ddp_fork, does not know the trainings of the children before it.
            number=len(earlier) + (os.getpid() != command.process),
            # A directory that an earlier training has used does not identify this one.
            directory="" if self._directory in earlier else self._directory,
        )

    def _is_own(self, path: Path) -> bool:
        """Return whether a record is of this training, in an earlier start of this command."""
        record, fresh = self.others[path], self._fresh
        # A restart may skip its finished trainings or repeat them, so a number above 0 identifies
        # no training. Only a directory does.
        has_same_directory = bool(fresh.directory) and fresh.directory == record.directory
        # Another directory may be this training's under a new id, or the next trial's. Under
        # Slurm Lightning itself would follow its link there, so hpcai does too, with a warning.
        is_linked = bool(record.links) and batch_job().scheduler == "slurm"
        # With other limits the program counts the remaining steps itself, or runs another trial.
        if fresh.plan not in ("", record.plan) and not is_linked:
            return False
        may_be_same = is_linked or without_time(fresh.directory) == without_time(record.directory)
        if not (has_same_directory or (may_be_same and fresh.number == record.number == 0)):
            return False
        is_same_command = record.command == fresh.command
        # The job file comes first, since a requeue by --resubmit keeps the file but not the id.
        if fresh.job_file:
            is_same_job = record.job_file == fresh.job_file
        else:
            # Two starts by hand both have an empty job name, and are not one job.
            is_same_job = bool(fresh.job) and record.job == fresh.job
        if is_same_job and record.restarts != fresh.restarts:
            # A requeue. The job's first command is the same one even if its arguments hold the
            # time. `is_running` is not asked, since a lost node may still hold the record's lock.
            return is_same_command or record.is_first_command
        # A second copy of a running command must not take over that command's training.
        if not is_same_command or is_running(path):
            return False
        # Within its own job a command continues even if its configuration was edited meanwhile.
        # Only with a job file: one interactive allocation may hold many experiments by hand.
        if is_same_job and fresh.job_file:
            return True
        # After Ctrl-C or an error, a start by hand begins anew, as under torchrun. But a job of
        # hpcai submit is meant to finish, and deletes its file only then.
        is_meant_to_go_on = record.was_preempted or os.path.exists(record.job_file)
        has_same_settings = fresh.settings in ("", record.settings) or is_linked
        # An edited script or configuration makes the same command line another experiment.
        return is_meant_to_go_on and record.inputs == fresh.inputs and has_same_settings
