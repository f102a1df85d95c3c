"""A lock that allows one run at a time in a folder.

Two runs in one folder would overwrite each other's checkpoints. The lock is released if its holder
dies, also on NFS, so a killed job leaves no stale lock. The lock file names the holder, for the
message of a run that is refused.

The lock is a record lock (fcntl) on the file .lock. That file is deleted only if the run wrote
nothing else into the folder, as when the run was refused; a run that has locked the deleted file
notices this and tries again. A record lock belongs to a process and a file, whatever the folder is
called. *Any* close of that file in the process releases the lock, so this module never opens a held
file a second time. URLs are not locked.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import json
import os
import socket
import stat
import threading
import time
import uuid
from collections.abc import Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, NamedTuple

from hpcai.common import log, strict_json
from hpcai.common.batch_job import batch_job
from hpcai.common.text import one_line, printable
from hpcai.errors import FolderTaken, UsageError

NAME = ".lock"

TOKENS = "tokenized"
"""The folder of tokenized text, which the trainer writes before it has the lock.

A refused run removes this folder by itself, so it does not count as a use of the run's folder.
"""

PATIENCE_S = 5.0
"""How long a run waits for a folder, since an earlier run may still write its last checkpoint."""

PATIENCE_IN_JOB_S = 150.0
"""A batch job waits longer.

Nobody watches it, and an NFS server releases the lock of a lost node only after 90 s.
"""

ANNOUNCE_AFTER_S = 1.0
"""A shorter wait gets no notice. A longer one would look like a hang without it."""

PAUSE_S = 0.1
BACKGROUND_PAUSE_S = 1.0
"""The pauses between attempts to lock: while the run waits, and in the thread of `take_over`."""

MAX_BYTES = 4096
"""The most bytes of a lock file that are read, since the file may have any content."""

# A damaged or foreign lock file must not flood the message that names its holder.
MAX_DESCRIPTION_CHARACTERS = 300

# POSIX allows either error for a lock that another process holds.
LOCK_HELD_ERRORS = (errno.EACCES, errno.EAGAIN)
LOCKS_UNSUPPORTED_ERRORS = (errno.ENOLCK, errno.ENOSYS, errno.EOPNOTSUPP, errno.EINVAL, 524)
"""524 is the kernel's own ENOTSUPP, with which Cray's DVS answers."""

Key = tuple[int, int]
"""A file's device and inode, which identify it under any path or link."""


class _HeldFile(NamedTuple):
    handle: int
    pid: int


# The lock files that this process holds. fcntl never refuses a process its own lock, so only this
# table keeps a second run in the same process out.
_held: dict[Key, _HeldFile] = {}
_held_mutex = threading.Lock()


class Locks:
    """The locks of one run, taken by its rank 0.

    `token` identifies the run, so that a new rank 0 can tell its failed predecessor's lock from
    the lock of another run.
    """

    def __init__(self, folders: Sequence[Path], token: str = ""):
        self.folders = folders
        self.token = token or uuid.uuid4().hex
        # For each held lock file, the paths that `_remove_unused` may delete at the release.
        self._locked: dict[Key, list[Path]] = {}
        self._released = False

    def take(self, patience_s: float | None = None) -> None:
        """Take all locks.

        Raises: FolderTaken after `patience_s` seconds; OSError or UsageError if no lock is
            possible.
        """
        start_time = time.monotonic()
        announced = False
        patience_s = patience() if patience_s is None else patience_s
        # Poll, since a blocking lockf has no time limit.
        while (reason := self._try_lock_all()) is not None:
            waited_s = time.monotonic() - start_time
            if waited_s >= patience_s:
                raise FolderTaken(reason)
            if waited_s >= ANNOUNCE_AFTER_S and not announced:
                announced = True
                log.notice(
                    f"{reason}. This run waits up to {patience_s:g} s: it starts if the "
                    "directory is free by then, and fails otherwise."
                )
            time.sleep(PAUSE_S)

    def take_over(self) -> None:
        """Take the locks after the run's former rank 0 has failed.

        A file server may still hold the lock of a lost node: then a thread keeps trying. If no lock
        is possible, the run continues with a warning.

        Raises: FolderTaken if another run has taken a lock; the new rank 0 then ends this run.
        """
        try:
            # Do not wait: the other ranks are ready to train.
            self.take(0.0)
        except FolderTaken:
            # This run's token means that the failed rank 0 still holds the lock. An empty token
            # does not show another run either, so it must not end this one.
            if any(token_of(folder) not in ("", self.token) for folder in self.folders):
                raise
            # A daemon, so that a lock which is never released does not keep the process alive.
            threading.Thread(
                target=self._retry_until_locked, daemon=True, name="hpcai lock"
            ).start()
        except (OSError, UsageError) as error:
            log.warn(
                f"This run continues without its lock ({one_line(error)}). A second run in the "
                "same directory could overwrite its checkpoints, so start none there until this "
                "one ends."
            )

    def close(self) -> None:
        """Release all held locks. May be called again."""
        with _held_mutex:
            # Also stops the thread of `take_over`, which must not lock after the run's end.
            self._released = True
            self._release_all()

    def _release_all(self) -> None:
        """Release the held locks, and delete lock files and new folders that stayed unused."""
        while self._locked:
            key, created = self._locked.popitem()
            # Delete while the lock is still held; later the file might be another run's lock.
            if created:
                _remove_unused(created)
            os.close(_held.pop(key).handle)

    def _retry_until_locked(self) -> None:
        """Try in the background until the file server has dropped the lost node's lock."""
        # The run already trains without the lock, and an error here is no reason to end it.
        with contextlib.suppress(OSError, UsageError):
            while not self._released and self._try_lock_all() is not None:
                time.sleep(BACKGROUND_PAUSE_S)

    def _try_lock_all(self) -> str | None:
        """Take all locks and return None; or take none and return the reason.

        Two runs that each kept one of two folders would block each other.
        """
        with _held_mutex:
            for folder in self.folders:
                # After `close`, report success without locking, which ends the retrying thread.
                reason = None if self._released else self._try_lock(folder)
                if reason is not None:
                    self._release_all()
                    return reason
        return None

    def _try_lock(self, folder: Path) -> str | None:
        """Lock one folder and return None, or return why it cannot be locked now."""
        created = _make_folder(folder)
        path = folder / NAME
        # Look before opening, since closing a second descriptor would release this process's lock.
        with contextlib.suppress(FileNotFoundError):
            key = _file_key(path.lstat())
            if key in self._locked:  # the same folder under another name
                return None
            # A forked child inherits `_held`, but not the locks.
            if key in _held and _held[key].pid == os.getpid():
                return f"{folder} is in use by another run in this process; give another --run-dir"
        try:
            handle = _open(path)
        except FileNotFoundError:  # another run created the folder too, was refused, and removed it
            return f"{folder} was removed"
        except PermissionError:
            raise UsageError(
                f"{path} belongs to another user, or may not be written to; make {folder} and all "
                "in it yours, as by chown and chmod, or give another --run-dir"
            ) from None
        try:
            fcntl.lockf(handle, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            if error.errno in LOCK_HELD_ERRORS:
                holder = describe_holder(os.pread(handle, MAX_BYTES, 0))
                os.close(handle)
                advice = "wait for it, end it, or give another --run-dir or --checkpoint-dir"
                return f"{folder} is in use by another run ({holder}); {advice}"
            if error.errno not in LOCKS_UNSUPPORTED_ERRORS:
                os.close(handle)
                raise UsageError(
                    f"{folder} cannot be locked: {error.strerror}; give another --run-dir"
                ) from None
            # Some parallel file systems have no locks, and runs must still work there.
            log.warn(
                f"The directory {folder} cannot be locked ({error.strerror or error}). A second "
                "run in it could overwrite this run's checkpoints. Give each run its own "
                "--run-dir or run_dir=."
            )
        key = _file_key(os.fstat(handle))
        _held[key] = _HeldFile(handle, os.getpid())
        if not _still_names(path, key):
            # The file was deleted meanwhile, so this lock has no effect.
            self._locked[key] = []  # a file that is there now belongs to another run
            return f"{path} was replaced"
        self._locked[key] = [path, *created]
        _write_holder(handle, self.token)
        return None


def _make_folder(folder: Path) -> list[Path]:
    """Create a run's folder; return the folders that were created, innermost first.

    The list lets a run that writes nothing remove those folders again.

    Raises: UsageError.
    """
    created = [path for path in (folder, *folder.parents) if not path.exists()]
    try:
        folder.mkdir(parents=True, exist_ok=True)
    except FileExistsError:
        raise UsageError(
            f"{folder} is a file, but a folder is needed; give another --run-dir or "
            "--checkpoint-dir"
        ) from None
    except OSError as error:
        raise UsageError(
            f"{folder} cannot be written to: {error.strerror}; give another --run-dir or "
            "--checkpoint-dir"
        ) from None
    return created


def _remove_unused(created: list[Path]) -> None:
    """Delete a lock file and the folders created for it, if its folder has nothing else.

    A run that is refused, as for a wrong option, then leaves no empty folder behind. `created` has
    the lock file, then these folders, innermost first.
    """
    lock_file, *folders = created
    with contextlib.suppress(OSError):
        if set(os.listdir(lock_file.parent)) - {TOKENS} == {NAME}:
            lock_file.unlink()
            for folder in folders:
                folder.rmdir()


def patience() -> float:
    """Return how many seconds a run waits for a folder; see PATIENCE_IN_JOB_S."""
    return PATIENCE_IN_JOB_S if batch_job().id else PATIENCE_S


def token_of(folder: Path) -> str:
    """Return the token of the run that holds the folder or held it last; empty if none can be read.

    A process that holds the folder must not call this, since closing the file releases the lock.
    """
    try:
        handle = _open(folder / NAME, os.O_RDONLY)
    except (OSError, UsageError):
        return ""
    try:
        return str(_parse_holder(os.pread(handle, MAX_BYTES, 0)).get("token", ""))
    finally:
        os.close(handle)


def describe_holder(text: bytes) -> str:
    """Describe the process that wrote a lock file.

    >>> text = b'{"host": "n1", "pid": 7, "job": "12", "since": "2026-01-01 00:00:00 UTC"}'
    >>> describe_holder(text)
    'process 7 on n1, job 12, since 2026-01-01 00:00:00 UTC'
    """
    holder = _parse_holder(text)
    if not holder:
        return "its lock file names no process"
    job = f", job {holder['job']}" if holder.get("job") else ""
    description = (
        f"process {holder.get('pid')} on {holder.get('host')}{job}, since {holder.get('since')}"
    )
    # The file may have any content, which must not put control characters on the user's terminal.
    return printable(description)[:MAX_DESCRIPTION_CHARACTERS]


def _open(path: Path, access: int = os.O_RDWR | os.O_CREAT) -> int:
    """Open a lock file, following no link; return its descriptor. Raises: UsageError, OSError."""
    # O_NOFOLLOW: the file gets overwritten, which would damage a link's target. O_NONBLOCK: opening
    # a FIFO in its place would hang.
    # 0o666 lets the umask decide: a group that shares the folder needs write access to lock it.
    handle = os.open(path, access | os.O_CLOEXEC | os.O_NOFOLLOW | os.O_NONBLOCK, 0o666)
    if not stat.S_ISREG(os.fstat(handle).st_mode):
        os.close(handle)
        raise UsageError(
            f"{path} must be a regular file to serve as a lock; remove it or give another --run-dir"
        )
    return handle


def _write_holder(handle: int, token: str) -> None:
    """Write the identity of the lock's holder into the file, for other runs to read."""
    since = datetime.now(UTC).strftime("%Y-%m-%d %H:%M:%S UTC")
    holder = {
        "host": socket.gethostname(),
        "pid": os.getpid(),
        "job": batch_job().name,
        "since": since,
        "token": token,
    }
    text = strict_json.dumps(holder).encode() + b"\n"
    with contextlib.suppress(OSError):  # on a full disk the lock still holds
        os.pwrite(handle, text, 0)
        # An earlier holder's text may have been longer.
        os.ftruncate(handle, len(text))


def _parse_holder(text: bytes) -> dict[str, Any]:
    """Return a lock file's fields; none if it is damaged, since its text only informs.

    Deeply nested JSON raises RecursionError.
    """
    try:
        holder = json.loads(text)
    except (ValueError, RecursionError):
        return {}
    return holder if isinstance(holder, dict) else {}


def _file_key(status: os.stat_result) -> Key:
    return status.st_dev, status.st_ino


def _still_names(path: Path, key: Key) -> bool:
    """Return whether the path still names the file with this key.

    The last holder may delete the file between this run's `open` and `lockf`.
    """
    with contextlib.suppress(FileNotFoundError):
        return _file_key(path.lstat()) == key
    return False
