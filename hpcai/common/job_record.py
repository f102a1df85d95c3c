"""The record of a batch job, which outlives its allocations. Only this module reads it.

It has three parts, each in the place where its readers can find it:

    JobRecord       $HPCAI_JOB_FILE            was this stop a preemption; has the job got further?
    TrainingRecord  beside the checkpoints     whose are they: which job, training and step?
    PatternRecord   beside the job's log       in which order did a program write its own?

hpcai's clients write the first through run/queue/requeue.py, and Lightning and Trainer the second
through run/queue/ownership.py. `hpcai submit --checkpoints` writes the third. Later jobs read the
last two.
"""

from __future__ import annotations

import contextlib
import errno
import json
import os
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple, TypeVar

from hpcai.common import files, job_record_migration
from hpcai.common.text import short_repr
from hpcai.errors import UsageError

FORMAT = 1
"""Of all three parts. A record without a number has format 1; see job_record_migration.py."""

MAX_BYTES = 64 << 20
"""A larger file is no record. That of a pattern takes about 200 bytes for each checkpoint."""

FINAL_SUFFIX = ".final"
"""Of the file or folder beside a TrainingRecord that holds the finished training's state."""


class JobRecord(NamedTuple):
    """What a job knows of its trainings.

    Of the training that saved last:
        directory, checkpoint: where it saves, and its newest checkpoint.
        began, saved: its step when it began in that allocation, and that of the checkpoint.
        training: its number among the program's trainings, from 0.
        can_resume: False if it never resumes, or only if the user asks.

    Of the last allocation:
        is_supervised: whether job.sh decides on a requeue. In other scripts the exit code does.
        is_preempted: whether a training has stopped for a signal, and asks for another allocation.
        has_begun, has_finished: whether any training has begun, and the last one has finished.
        has_progressed: whether the job has got further; see run/queue/requeue.py.
        has_repeated: whether it has only trained steps again that it had saved.
        has_own_handler: whether the program had a handler for USR1 or TERM when it ended.
        stale_stop: the version of the file of --save-command before its first launch.

    Of the job:
        finished: digests of the directories in which trainings have finished.
        idle_allocations: how many have reached their time limit since the last progress.
        is_resumable: whether it has had a training before, or has ended with 85.
        stale_done: the version of the file of --done-when before the first launch.
        was_preempted: whether Slurm has ever preempted it.
        final_code: its exit code, if it has ended since; else -1.
    """

    directory: str = ""
    checkpoint: str = ""
    began: int = 0
    saved: int = 0
    training: int = 0
    can_resume: bool = True
    is_supervised: bool = False
    is_preempted: bool = False
    has_begun: bool = False
    has_finished: bool = False
    has_progressed: bool = False
    has_repeated: bool = False
    has_own_handler: bool = False
    finished: tuple[str, ...] = ()
    idle_allocations: int = 0
    is_resumable: bool = False
    stale_done: str = ""
    stale_stop: str = ""
    was_preempted: bool = False
    final_code: int = -1

    @property
    def client(self) -> str:
        """What the allocation's last training did, in the words of submit/decision.py."""
        events = {
            "stopped": self.is_preempted,
            "finished": self.has_finished,
            "began": self.has_begun,
        }
        return next((name for name, has_happened in events.items() if has_happened), "")

    @property
    def is_used(self) -> bool:
        """Whether a later allocation could learn anything from it."""
        return bool(self.client or self.directory or self.was_preempted)

    @property
    def max_idle_allocations(self) -> int:
        """After so many the job ends. A long start may keep its parts, as a cache does."""
        return 1 if self.has_repeated else 3

    def for_new_allocation(self) -> JobRecord:
        """Return the record with which job.sh begins an allocation."""
        flags = ["is_preempted", "has_begun", "has_finished", "has_progressed", "has_repeated"]
        flags.append("has_own_handler")
        cleared: dict[str, Any] = dict.fromkeys(flags, False)
        return self._replace(is_supervised=True, can_resume=True, final_code=-1, **cleared)


class TrainingRecord(NamedTuple):
    """A training that a later start may continue. Paths are relative to the record's folder.

    Attributes:
        job, job_file, restarts: the batch job, its $HPCAI_JOB_FILE, and its number of requeues.
        process, lineage: random ids of the last process that used it, and of the first start of
            that program; see run/queue/continuation.py.
        stage: a digest of what tells it from the program's other trainings.
        is_finished: whether it has made its last step.
        is_whole: False if a resume would skip a hook or a sample, or drop state.
        number: how many trainings of its process came before it in the folder.
        order: its place among the folder's records, by their age.
        limit: the number of steps, or else of epochs, that it was to make.
        origin: the checkpoint that the program named when this training first began.
        checkpoint, step: the furthest complete checkpoint; "" before the first.
        inode: the checkpoint's, which a file that was downloaded with a record cannot have.
        pending, pending_inode: a later checkpoint that is whole, and about to get this name.
        was_preempted: whether hpcai has ever stopped the training.
        links: the names of Lightning's links to its checkpoints.
        extras: Trainer's checkpoints that only a preemption has asked for.
        file_kinds: the files in Trainer's last checkpoint when its save ended, without digits.
    """

    job: str = ""
    job_file: str = ""
    restarts: int = 0
    process: str = ""
    lineage: str = ""
    stage: str = ""
    is_finished: bool = False
    is_whole: bool = True
    number: int = 0
    order: int = 0
    limit: float = 0.0
    origin: str = ""
    checkpoint: str = ""
    step: int = 0
    inode: int = 0
    pending: str = ""
    pending_inode: int = 0
    was_preempted: bool = False
    links: tuple[str, ...] = ()
    extras: tuple[str, ...] = ()
    file_kinds: tuple[str, ...] = ()


class PatternRecord(NamedTuple):
    """What jobs have seen of the checkpoints that match a pattern.

    Attributes:
        job: the last job's $HPCAI_JOB_FILE, unless that job has finished.
        is_running: whether a program has run since, so that a change is probably its work.
        seen, contents: the version and the fingerprint of each checkpoint, the newest last.
        reuses_names: whether the program was seen to overwrite a numbered checkpoint.
        checkpoint, version: the one from which the last start began.
        fallen_to: the version to which the job went back, for each of its fallbacks.
        failures: how often this allocation's program has died with that checkpoint.
        rejected, fallbacks: the versions that the job skips, and how many this allocation added.
    """

    job: str = ""
    is_running: bool = False
    seen: tuple[str, ...] = ()
    contents: tuple[str, ...] = ()
    reuses_names: bool = False
    checkpoint: str = ""
    version: str = ""
    fallen_to: tuple[str, ...] = ()
    failures: int = 0
    rejected: tuple[str, ...] = ()
    fallbacks: int = 0


Record = TypeVar("Record", JobRecord, TrainingRecord, PatternRecord)


def read(path: str | Path) -> JobRecord:
    """Return the JobRecord in a file, as `read_part` does."""
    return read_part(path, JobRecord())


def _content_of(path: str | Path) -> bytes:
    with open(path, "rb") as file:
        return file.read(MAX_BYTES)


def read_part(
    path: str | Path, empty: Record, load: Callable[[str | Path], bytes] = _content_of
) -> Record:
    """Return the record in a file, or `empty` if there is no such file. `load` may read a URL.

    Raises: UsageError if it is damaged, unreadable or of a later format. To go on without it could
        repeat or overwrite finished work.
    """
    try:
        return _parse(os.fsdecode(load(path)), empty, path)
    except (FileNotFoundError, NotADirectoryError):
        return empty
    except OSError as error:
        problem = f"an error ({error.strerror or error}); try again when it can be read"
    except (ValueError, RecursionError):
        problem = (
            "a damaged file; restore it, or delete it and pass the checkpoint as resume, "
            "ckpt_path or resume_from_checkpoint"
        )
    raise UsageError(f"expected hpcai's record of a job in {path}, got {problem}")


def _parse(text: str, empty: Record, path: str | Path) -> Record:
    """Raises: ValueError if the text is damaged; UsageError."""
    if isinstance(empty, JobRecord) and not text:
        # A batch script of the user's has made the file, maybe in an allocation that saved nothing.
        return empty
    fields = job_record_migration.fields_in(text)
    if not isinstance(fields, dict):
        raise ValueError
    if fields.get("format", FORMAT) != FORMAT:
        raise UsageError(
            f"expected a job's record of format {FORMAT} in {path}, got format "
            f"{short_repr(fields['format'])}; run the job with the newer hpcai that wrote it"
        )
    # Only this field is required, which tells a record from other JSON.
    if "checkpoint" not in fields:
        raise ValueError
    values: dict[str, Any] = {}
    for name, default in empty._asdict().items():
        value = fields.get(name, default)
        if isinstance(value, list) and all(isinstance(entry, str) for entry in value):
            value = tuple(value)
        if type(value) is not type(default):
            raise ValueError
        values[name] = value
    return empty._replace(**values)


def text_of(record: Record) -> str:
    """Return the content of a record's file."""
    return json.dumps({"format": FORMAT} | record._asdict())


def write(path: str | Path, record: Record) -> None:
    """Replace a record, durably. Raises: OSError."""
    text = text_of(record)
    try:
        files.write_durably(Path(path), text)
    except OSError as error:
        if error.errno not in (errno.ENOSPC, errno.EDQUOT) or not os.path.exists(path):
            raise
        # The checkpoint may have taken the last room, and the old record would name a deleted one.
        with open(path, "r+") as file:
            file.write(text.ljust(os.path.getsize(path)))
            file.flush()
            os.fsync(file.fileno())


def trainings_of(job_file: str) -> list[Path]:
    """Return the paths of the TrainingRecords that a job has begun. Some may be gone."""
    try:
        names = Path(f"{job_file}.trainings").read_bytes().split(b"\0")[:-1] if job_file else []
    except FileNotFoundError:
        return []
    return [Path(os.fsdecode(name)) for name in dict.fromkeys(names)]


def add_training(job_file: str, path: Path) -> None:
    """Add to `trainings_of`, if there is a job file. A failure only leaves files behind."""
    if job_file:
        with contextlib.suppress(OSError), open(f"{job_file}.trainings", "ab") as file:
            file.write(os.fsencode(path) + b"\0")


def remove_training(path: Path, record: TrainingRecord) -> None:
    """Delete a TrainingRecord with its links and its final state. Its checkpoints stay."""
    with contextlib.suppress(OSError):
        remove_links(path, record)
        # A record may have any content, so only a file that is named after it is deleted.
        final = path.parent / record.checkpoint
        if final.name == path.stem + FINAL_SUFFIX and final.exists():
            shutil.rmtree(final) if final.is_dir() else final.unlink()
        path.unlink()


def remove_links(path: Path, record: TrainingRecord) -> None:
    """Delete the links that the TrainingRecord in `path` names. Raises: OSError."""
    for name in record.links:
        link = path.parent / os.path.basename(name)
        if link.is_symlink():  # a real file of that name is a checkpoint of Lightning's own
            link.unlink()


def remove_finished_trainings(job_file: str) -> None:
    """Delete what a complete job's trainings have kept for a requeue. Raises: OSError."""
    for path in trainings_of(job_file):
        with contextlib.suppress(UsageError):
            record = read_part(path, TrainingRecord())
            if record.is_finished and record.job_file == os.path.abspath(job_file):
                remove_training(path, record)
    Path(f"{job_file}.trainings").unlink(missing_ok=True)
