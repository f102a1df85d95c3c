"""A private folder on the node's local disk, and file locks for the processes of a node."""

from __future__ import annotations

import contextlib
import fcntl
import os
import re
import stat
import time
from collections.abc import Iterator
from pathlib import Path

from hpcai.common import linux

MOUNTS = Path("/proc/self/mounts")

SHARED_FILE_SYSTEMS = (
    "nfs",
    "lustre",
    "gpfs",
    "beegfs",
    "ceph",
    "cifs",
    "dvs",
    "fuse.",
    "panfs",
    "wekafs",
)
"""Prefixes of the types of file systems that other nodes may see too."""

UNMAPPED_UID = 65534
"""The owner that root's folders have in a container without privileges."""

POLL_S = 0.05

COMPILE_WAIT_S = 60.0
"""How long a process waits for another that compiles the same code. After that it compiles too."""


def file_system(path: Path, mounts: Path = MOUNTS) -> str:
    """Return the type of the file system that holds a path, such as "lustre"; "" if unknown."""
    entries = re.findall(r"^\S+ (\S+) (\S+)", linux.read(mounts), re.MULTILINE)
    # A later mount hides an earlier one. The kernel writes a space in a path as \040.
    type_by_mount = {Path(point.replace("\\040", " ")): fs_type for point, fs_type in entries}
    real = Path(os.path.realpath(path))
    for folder in (real, *real.parents):
        if folder in type_by_mount:
            return type_by_mount[folder]
    return ""


def is_shared(folder: Path, mounts: Path = MOUNTS) -> bool:
    """Return whether a folder is on a file system that other nodes may see; False if unknown."""
    return file_system(folder, mounts).startswith(SHARED_FILE_SYSTEMS)


def private_path(parent: Path) -> Path:
    """Return the path of this user's folder in `parent`."""
    return parent / f"hpcai-{os.geteuid()}"


def private_folder(parent: Path) -> Path:
    """Return this user's folder in `parent`, and make it if it is missing.

    Code is loaded from that folder, so no other user may be able to write to it or to replace it.

    Raises: OSError.
    """
    parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    parent_status = parent.stat()
    others_can_write = parent_status.st_mode & (stat.S_IWGRP | stat.S_IWOTH)
    is_sticky = parent_status.st_mode & stat.S_ISVTX
    has_trusted_owner = parent_status.st_uid in (0, UNMAPPED_UID, os.geteuid())
    if (others_can_write and not is_sticky) or not has_trusted_owner:
        raise PermissionError(f"other users may replace what is in {parent}")

    folder = private_path(parent)
    with contextlib.suppress(FileExistsError):
        folder.mkdir(mode=0o700)
    status = folder.lstat()
    others_have_access = status.st_mode & (stat.S_IRWXG | stat.S_IRWXO)
    if not stat.S_ISDIR(status.st_mode) or status.st_uid != os.geteuid() or others_have_access:
        raise PermissionError(f"{folder} is not a private folder of this user")
    return folder


def scratch_folder() -> Path | None:
    """Return a private folder in the first of $TMPDIR, /tmp and /dev/shm that is local and safe."""
    for parent in (os.environ.get("TMPDIR", ""), "/tmp", "/dev/shm"):
        if os.path.isabs(parent) and os.path.isdir(parent) and not is_shared(Path(parent)):
            with contextlib.suppress(OSError):
                return private_folder(Path(parent))
    return None


@contextlib.contextmanager
def locked(path: Path, wait_s: float) -> Iterator[bool]:
    """Hold an exclusive lock on a file during the body.

    The kernel releases it if the process is killed.

    Yields: whether the lock is held. False after `wait_s`, or if the file cannot be made or locked.
    """
    try:
        descriptor = os.open(path, os.O_RDWR | os.O_CREAT, 0o600)
    except OSError:
        descriptor = None
    if descriptor is None:
        yield False
        return
    try:
        yield _acquire(descriptor, wait_s)
    finally:
        os.close(descriptor)


def _acquire(descriptor: int, wait_s: float) -> bool:
    """Try to lock the file for up to `wait_s` seconds, and return whether that worked."""
    deadline = time.monotonic() + wait_s
    while True:
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            if time.monotonic() >= deadline:
                return False
            time.sleep(POLL_S)
        except OSError:
            return False
        else:
            return True


def compile_lock(name: str) -> contextlib.AbstractContextManager[bool]:
    """Return a context in which no other process of this user and node compiles this code."""
    folder = scratch_folder()
    if folder is None:
        return contextlib.nullcontext(False)
    return locked(folder / f"{name}.lock", COMPILE_WAIT_S)
