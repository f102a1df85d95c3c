"""`python -m hpcai.stage.node REQUEST`: check or unpack one node's copy, and print an answer.

A copy has its fingerprint as its name, and gets that name only when it is complete. So jobs that
share a node share a copy, and a changed environment never alters the copy of a running job.
"""

from __future__ import annotations

import contextlib
import fcntl
import json
import os
import shutil
import socket
import subprocess
import sys
import time
from pathlib import Path
from typing import NamedTuple

from hpcai.common import node_disk
from hpcai.stage.archive import SIZES

MARK = "hpcai-stage-answer "
"""Precedes an answer, since launchers and login scripts print to the same stream."""

WAIT_S = 1800.0
"""The time limit of each part of staging."""

GRACE_S = 3600
"""An unused copy is kept this long after its last staging: its ranks may not have started yet."""


class NodeRequest(NamedTuple):
    """What a job asks of each node.

    Without `archive` the node only looks for the copy, and makes room for it.
    """

    disk: str
    key: str
    disk_bytes: int
    archive: str = ""
    broadcast: str = ""  # the archive on this node's disk, if sbcast has brought it


class NodeAnswer(NamedTuple):
    """Whether a node has the copy, and else what prevents it, if anything."""

    host: str
    is_ready: bool
    error: str = ""


def copies_folder(disk: Path) -> Path:
    """Return the folder of this user's copies on a disk."""
    return node_disk.private_path(disk) / "environments"


def serve(request: NodeRequest) -> NodeAnswer:
    """Do what a job asks of this node."""
    try:
        return NodeAnswer(socket.gethostname(), _check_or_unpack(request))
    except OSError as error:
        return NodeAnswer(socket.gethostname(), False, str(error))
    finally:
        if request.broadcast:
            with contextlib.suppress(OSError):
                os.unlink(request.broadcast)


def _check_or_unpack(request: NodeRequest) -> bool:
    """Return whether this node has the copy, after unpacking it if the request has an archive."""
    folder = _prepare_folder(Path(request.disk))
    copy = folder / request.key
    with node_disk.locked(folder / "lock", WAIT_S) as is_locked:
        if not is_locked:
            raise OSError(f"{folder / 'lock'} could not be locked")
        if not _is_complete(copy):
            _remove_unused(folder)
            sources = _sources(request, folder)
            if not sources:
                return False
            _unpack(sources, copy)
        os.utime(copy)  # marks it as used, so that other jobs keep it for GRACE_S
    return True


def _prepare_folder(disk: Path) -> Path:
    """Create and return the folder of this user's copies on a disk.

    Raises: OSError if the disk is a shared file system, or is mounted noexec.
    """
    if node_disk.is_shared(disk):
        raise OSError(f"expected a disk of the node, but {disk} is on a shared file system")
    node_disk.private_folder(disk)
    if os.statvfs(disk).f_flag & os.ST_NOEXEC:
        raise OSError(
            f"expected a disk from which libraries can be loaded, but {disk} is mounted noexec"
        )
    folder = copies_folder(disk)
    folder.mkdir(exist_ok=True)
    return folder


def _is_complete(copy: Path) -> bool:
    """Return whether a copy still has all its files. Sites remove old files from /tmp singly."""
    try:
        for name, size in json.loads((copy / SIZES).read_text()).items():
            status = os.lstat(f"{copy}/{name}")
            if size is not None and status.st_size != size:
                return False
    except (OSError, ValueError):
        return False
    return True


def _remove_unused(folder: Path) -> None:
    """Remove copies that no job needs, and what killed jobs have left.

    The caller holds the folder's lock.
    """
    for path in folder.iterdir():
        # another job removes its broadcast archive without the lock
        with contextlib.suppress(FileNotFoundError):
            is_old = time.time() - path.stat().st_mtime > GRACE_S
            if path.suffix == ".tar" and is_old:
                path.unlink()
            elif path.is_dir():
                is_unfinished = path.suffix == ".unfinished"
                if is_unfinished or (is_old and not _is_in_use(path)):
                    shutil.rmtree(path)


def _is_in_use(copy: Path) -> bool:
    """Return whether a process holds the lock that startup.py takes."""
    descriptor = os.open(copy, os.O_RDONLY)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError:  # without locks on this file system, any copy may be in use
        return True
    finally:
        os.close(descriptor)
    return False


def _sources(request: NodeRequest, folder: Path) -> list[str]:
    """Return the archives to try, the nearest first.

    Raises: OSError if the disk has no room for the copy.
    """
    if request.broadcast and shutil.disk_usage(folder).free < request.disk_bytes:
        Path(request.broadcast).unlink(missing_ok=True)
    free = shutil.disk_usage(folder).free
    if free < request.disk_bytes:
        raise OSError(
            f"expected {request.disk_bytes >> 20:,} MiB free in {request.disk}, got "
            f"{free >> 20:,} MiB"
        )
    return [source for source in (request.broadcast, request.archive) if source]


def _unpack(sources: list[str], copy: Path) -> None:
    """Make the copy from the first archive that gives all its files.

    Raises: OSError, and leaves nothing behind.
    """
    unfinished = copy.with_suffix(".unfinished")
    for source in sources:
        unfinished.mkdir()
        try:
            tar = subprocess.run(
                ["tar", "-xf", source, "--no-same-owner", "-C", unfinished], capture_output=True
            )
            if tar.returncode == 0 and _is_complete(unfinished):
                shutil.rmtree(copy, ignore_errors=True)
                unfinished.rename(copy)
                return
        finally:
            shutil.rmtree(unfinished, ignore_errors=True)
    reason = tar.stderr.decode(errors="replace").partition("\n")[0] or "files are missing"
    raise OSError(
        f"{source} could not be unpacked ({reason}); if that archive is damaged, remove it"
    )


if __name__ == "__main__":
    answer = serve(NodeRequest(*json.loads(sys.argv[1])))
    sys.stdout.write(f"{MARK}{json.dumps(answer)}\n")
