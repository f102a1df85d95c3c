"""A run's folder: its files and checkpoints, what it resumes, and where old files are moved.

A run's *origin* is the checkpoint that `resume` names by a path or URL. To *set aside* files is to
move them into a new directory previous-N. They are not deleted, so that a mistaken start loses no
work.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import NamedTuple, TypeVar

from hpcai.checkpoint import finding, naming, storage
from hpcai.checkpoint.format import (
    BrokenCheckpoint,
    CheckpointReader,
    NewerCheckpoint,
    UnreadableCheckpoint,
)
from hpcai.checkpoint.local import LocalStore
from hpcai.checkpoint.retention import LOGGER, lacks_room
from hpcai.checkpoint.storage import Store
from hpcai.checkpoint.writer import FULL_DISK_WARNING
from hpcai.comm import Communicator
from hpcai.common import files, log
from hpcai.common.text import counted, name_list
from hpcai.errors import CheckpointError, UsageError
from hpcai.run import lock, step_log
from hpcai.run.queue.continuation import IN_REQUEUE, VARIABLE

T = TypeVar("T")

LATER_METRICS = "metrics.jsonl.later"
"""Has the metrics of the steps after an older checkpoint that a run went back to."""

RECORD_FILE = ".job.json"
"""Says whose the checkpoints are; see queue/folder_start.py."""

RUN_FILES = (
    "checkpoints",
    RECORD_FILE,
    "events.jsonl",
    "metrics.jsonl",
    LATER_METRICS,
    "summary.json",
    "tensorboard",
    "report.html",
)
"""What a fresh run sets aside. Any other file in the folder may be the user's, and stays."""


class RunFolder(NamedTuple):
    """The locations of a run.

    Attributes:
        run_dir: a folder; or a URL, which gets only checkpoints.
        checkpoint_dir: a folder or URL; None: checkpoints in run_dir.
        resume: "never", "auto", or the path or URL of a checkpoint. `folder_start` turns the
            default, IN_REQUEUE, into one of these.
    """

    run_dir: str | Path
    checkpoint_dir: str | Path | None = None
    resume: str = "never"

    @property
    def path(self) -> Path | None:
        """The folder of metrics, events and summary; None if run_dir is a URL."""
        return storage.local(self.run_dir)

    @property
    def location(self) -> str | Path:
        """The folder or URL of the checkpoints."""
        # Joined as a string, since Path would collapse the "//" of a URL.
        return self.checkpoint_dir or f"{str(self.run_dir).rstrip('/')}/checkpoints"

    def local_folders(self) -> list[Path]:
        """Return the local folders that the run writes into and locks.

        The checkpoints' folder is locked separately, since runs with different run_dirs may name
        the same checkpoint_dir.
        """
        return [
            folder for folder in (self.path, storage.local(self.location)) if folder is not None
        ]

    def open_store(self) -> Store:
        """Return the store of the run's checkpoints.

        Raises: CheckpointError for a URL that cannot be used.
        """
        return storage.open_store(self.location)

    def resumed(self) -> tuple[Store, str]:
        """Return the store that `resume` names, and the checkpoint's name in it, or "" for any."""
        return finding.resolve(self.resume) if self.origin else (self.open_store(), "")

    def newest(self) -> CheckpointReader | None:
        """Open the checkpoint that the run resumes, on one rank; None if all are broken.

        This is a silent look ahead, for decisions that precede `read`, such as the trainer's plan.

        Raises: UnreadableCheckpoint.
        """
        if self.resume == "never":
            return None
        try:
            store, name = self.resumed()
            return finding.search(store, name, lambda reader: reader, warns=False)
        except BrokenCheckpoint:  # `read` reports it later
            return None
        except OSError as error:
            # An I/O error may pass, so it must not be mistaken for "no checkpoint".
            raise UnreadableCheckpoint(f"checkpoints cannot be listed: {error}") from None

    @property
    def origin(self) -> str:
        """The absolute path or the URL that `resume` names; "" if it names none.

        Checkpoints record the origin, for `has_unfinished_branch`.
        """
        if self.resume in ("auto", "never", IN_REQUEUE):
            return ""
        path = storage.local(self.resume)
        # Absolute, since one relative path names other checkpoints in other working directories.
        return self.resume if path is None else str(path.absolute())

    def is_branch(self) -> bool:
        """Return whether `resume` names a checkpoint of another run than this folder's."""
        resumed, _ = self.resumed()
        return os.path.realpath(resumed.path("")) != os.path.realpath(self.open_store().path(""))

    def has_unfinished_branch(self, recorded_origin: str = "") -> bool:
        """Return whether the folder's run began at `origin` and is under way. On rank 0.

        If that run has finished or got a NaN, the user who names the origin means to go back.
        `recorded_origin` counts for the trainer, whose checkpoints have none.
        """
        newest = self._replace(resume="auto").newest() if self.origin else None
        if newest is None:
            return False
        about = newest.meta.get("state", {})
        summary = {} if self.path is None else step_log.read_summary(self.path / "summary.json")
        is_over = about.get("has_new_nan") or summary.get("steps") == newest.step
        return about.get("origin", recorded_origin) == self.origin and not is_over

    def prepare(self, comm: Communicator) -> Store:
        """Check that checkpoints can be written, remove incomplete ones, and return the store.

        A read-only store thus fails at the start, and not at the first checkpoint. Collective.

        Raises: CheckpointError or OSError, on all ranks.
        """
        # Every rank opens the store, since shards are written on every node.
        store = comm.on_all(self.open_store)

        def probe() -> None:
            """Check that the store can be written, and delete its unfinished checkpoints."""
            try:
                store.discard()  # first, since these files may fill the disk
                store.probe()
            except OSError as error:
                # A resumed run can make room by deleting an older checkpoint. The newest must stay,
                # so that takes at least two.
                if lacks_room(error) and self.resume != "never" and len(store.names()) > 1:
                    log.warn(f"There is no room in {self.location}. {FULL_DISK_WARNING}")
                    return
                raise CheckpointError(
                    f"checkpoints cannot be written to {self.checkpoint_dir or self.run_dir}: "
                    f"{error}"
                ) from None

        # Before `probe`, so that a start with a mistyped path deletes nothing.
        comm.on_root(self.require_checkpoint)
        comm.on_root(probe)
        return store

    def require_checkpoint(self) -> None:
        """Raise CheckpointError if `resume` is a path without a checkpoint.

        Checked at the start, so that a mistyped path fails before the data and the model load.
        """
        if not self.origin:
            return
        store, name = self.resumed()
        # Without a name, `resume` is a folder in which `resumed` has already found checkpoints.
        problem = finding.why_absent(store, name) if name else ""
        if problem:
            raise CheckpointError(
                f"--resume {self.resume} {problem}; {finding.ADVICE}, or give --resume never to "
                "start afresh"
            )

    def require_no_run(self) -> None:
        """Raise UsageError if the folder has checkpoints, of which the user has said nothing."""
        if names := self.open_store().names():
            raise UsageError(
                f"expected no earlier run in {self.location}, got one at step "
                f"{naming.step_of(names[-1]):,}. To continue it, pass --resume auto, or start with "
                f"{VARIABLE}=auto. To begin anew, pass another --run-dir, or --resume never, which "
                "moves its files to previous-N"
            )

    def require_free(self) -> None:
        """Raise CheckpointError if a fresh run would mix its checkpoints with another run's."""
        # Checkpoints within run_dir need no check, since `set_aside` moves them.
        if self.checkpoint_dir and self.open_store().names():
            raise CheckpointError(
                f"{self.checkpoint_dir} has checkpoints of an earlier run; continue that run with "
                "--resume auto, or give another --checkpoint-dir"
            )

    def read(self, comm: Communicator, read: Callable[[CheckpointReader], T]) -> T | None:
        """Return `read` of the checkpoint to resume; None if there is none. Collective.

        If `read` raises BrokenCheckpoint on any rank, the checkpoint before is tried, after a
        warning.
        Raises: CheckpointError, on all ranks, if no candidate can be read.
        """
        if self.resume == "never":
            log.info("not resuming, since resume is never", program=LOGGER, speaks=comm.rank == 0)
            return None
        store, name = comm.on_root(self.resumed)
        try:
            return finding.search(store, name, read, comm)
        # Each kind of error needs different advice. Only a broken checkpoint is known to be lost,
        # so only then does the message suggest starting afresh.
        except NewerCheckpoint as error:
            raise CheckpointError(f"{error}, or give an older checkpoint with --resume") from None
        except UnreadableCheckpoint as error:
            raise CheckpointError(
                f"{error}. It may be intact, so the run does not go back to an older one. Start "
                "again; if the error stays, give an older checkpoint with --resume"
            ) from None
        except BrokenCheckpoint as error:
            raise CheckpointError(
                f"{error}; give another one with --resume, or start afresh with --resume never"
            ) from None

    def set_aside(self, names: Iterable[str] = RUN_FILES) -> bool:
        """Move an earlier run's files of these names to previous-N; return whether there were any.

        A fresh run and a branch call it on rank 0, or their checkpoints would displace that run's.
        Raises: CheckpointError, as `require_free`.
        """
        origin = Path(os.path.realpath(self.resumed()[0].path("")))
        places = (self.location, self._replace(checkpoint_dir=None).location)
        if not (self.origin and any(map(origin.is_relative_to, map(os.path.realpath, places)))):
            self.require_free()
            if self.path is not None:
                return _set_aside(self.path, names)
        # A URL holds only checkpoints. And an origin among the run's own files must stay in place.
        store = self.open_store()
        if checkpoints := store.names():
            store.set_aside(checkpoints)
        return bool(checkpoints)

    def set_aside_leftovers(self, names: Sequence[str]) -> None:
        """Move these files from the local folders, unless the run has a checkpoint. On rank 0.

        A job that died before its first checkpoint may have left the tokenizer files of another
        model, which readers of checkpoints would take for this run's.
        """
        for folder in self.local_folders():
            present = [name for name in names if (folder / name).exists()]
            if present and not self.open_store().names():
                _set_aside(folder, present)
                log.notice(
                    f"{folder} had {name_list(present)} of another model; see its newest "
                    "previous-N directory if you need that."
                )

    def announce_aside(self, resume: str = "--resume auto") -> None:
        """Print that `set_aside` has moved files.

        `resume` is how the user would have continued the earlier run.
        """
        log.notice(
            f"Starting a new run. The files of an earlier run in {self.run_dir} were moved to its "
            f"previous-N directories. To continue a run instead, start it with {resume}."
        )


def leave_branch(store: Store, step: int) -> None:
    """Set aside all checkpoints after `step`, the step from which a run continues. On rank 0.

    These checkpoints are broken or belong to a branch that the run abandons, and the next resume
    would use them.
    """
    later = [name for name in store.names() if naming.step_of(name) > step]
    if later:
        aside = store.set_aside(later)
        checkpoints = counted(len(later), "later checkpoint")
        verb = "was" if len(later) == 1 else "were"
        log.warn(
            f"The run resumes after step {step:,} and trains the later steps again; {checkpoints} "
            f"{verb} moved to {aside}. Delete that directory if you no longer need it."
        )


def _set_aside(folder: Path, names: Iterable[str]) -> bool:
    """Move the named files except locks; return whether there were any.

    A lock file stays because this run holds it: a second run could lock a new file in its place.
    Checkpoints behind a symbolic link are set aside within the link's target, so that they stay on
    their file system and the link keeps working.
    """
    present = [folder / name for name in names if (folder / name).exists()]
    # Taking the lock has already created the checkpoints' folder, which is no sign of an earlier
    # run.
    present = [path for path in present if not path.is_dir() or _has_files(path)]
    previous = folder / naming.next_previous(path.name for path in folder.iterdir())
    for path in present:
        if path.is_dir() and path.is_symlink():
            LocalStore(path).set_aside(LocalStore(path).names())
            continue
        # Made only now, so that a start with nothing to move leaves no empty previous-N.
        previous.mkdir(exist_ok=True)
        if not path.is_dir():
            path.rename(previous / path.name)
            continue
        (previous / path.name).mkdir()
        files.keep_permissions(path, previous / path.name)
        # Newest first, as in LocalStore.set_aside: after a kill, no newer one is found.
        for child in sorted(path.iterdir(), reverse=True):
            if child.name != lock.NAME:
                child.rename(previous / path.name / child.name)
    return bool(present)


def _has_files(folder: Path) -> bool:
    """Return whether a folder has files other than a lock, or a link's target has a checkpoint."""
    if folder.is_symlink():
        return bool(LocalStore(folder).names())
    return any(child.name != lock.NAME for child in folder.iterdir())
