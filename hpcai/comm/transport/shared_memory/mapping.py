"""Memory that the processes of a node share: a file in memory that all of them map.

The file has no name, so that a crash never leaves it behind: rank 0 makes it by memfd_create, and
the others open it through rank 0's descriptor in /proc. Such a file takes no room in /dev/shm,
which containers keep small and which MPI needs itself. Ranks that do not see rank 0 in /proc, as in
containers of their own, open a file in /dev/shm by a name, which is removed once all have opened
the file.
"""

from __future__ import annotations

import contextlib
import errno
import mmap
import os
import socket
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from hpcai.comm.base import descriptors, votes
from hpcai.comm.base.protocols import Transport
from hpcai.comm.launch.host import boot_id
from hpcai.common import linux, log
from hpcai.common import memory as free_memory
from hpcai.common.integers import round_up
from hpcai.common.text import counted, format_bytes
from hpcai.common.xp import Array

FOLDER = "/dev/shm"

HUGE_PAGES = Path("/sys/kernel/mm/transparent_hugepage")

MADV_POPULATE_WRITE = 23
"""Allocates pages as a write would, but fails without a bus error (Linux 5.14)."""

UNCHECKED_BYTES = 16 << 20
"""A longer file is made only if the machine has the memory, since running out kills processes."""

_warned: set[str] = set()
"""The advice that this process has given."""


class Obstacle(NamedTuple):
    """Why ranks cannot share memory, and what the user can do."""

    reason: str
    advice: str


def shared(transport: Transport, bytes_per_rank: int) -> Array | None:
    """Return size * bytes_per_rank zeroed bytes that all ranks of `transport` address. Collective.

    Each rank reserves its own part, so that it lies near the rank, and a lack of memory shows now,
    not as a bus error later.

    Returns: None on all ranks if that fails; then rank 0 warns, once for each cause.
    """
    nbytes = transport.size * bytes_per_rank
    descriptors.make_room()
    obstacle = _lack_of_memory(transport, nbytes)
    if obstacle is None:
        for open_file in (_in_memory, _with_name):
            handle = open_file(transport)
            try:
                memory, obstacle = _reserve_and_map(transport, handle, bytes_per_rank)
            finally:
                if handle >= 0:
                    os.close(handle)
            if obstacle is None:
                return memory
    assert obstacle is not None
    if transport.rank == 0:
        warn(f"{counted(transport.size, 'rank')} cannot share {format_bytes(nbytes)}", obstacle)
    return None


def warn(what: str, obstacle: Obstacle) -> None:
    """Report that this node's ranks fall back to private memory, once for each piece of advice."""
    if obstacle.advice not in _warned:
        _warned.add(obstacle.advice)
        log.notice(
            f"on {socket.gethostname()}, {what}: {obstacle.reason}. "
            f"They use private memory, which makes collectives slower; {obstacle.advice}"
        )


def _lack_of_memory(transport: Transport, nbytes: int) -> Obstacle | None:
    """Return an obstacle if rank 0 finds less than `nbytes` free, else None. Collective."""
    if nbytes <= UNCHECKED_BYTES:
        return None
    available = transport.broadcast_object(free_memory.machine() if transport.rank == 0 else None)
    if available is None or nbytes <= available:
        return None
    return Obstacle(
        f"only {format_bytes(available)} of memory is free",
        "ask for more memory, or start fewer ranks on a node",
    )


def _reserve_and_map(
    transport: Transport, handle: int, bytes_per_rank: int
) -> tuple[Array | None, Obstacle | None]:
    """Map the file, and reserve this rank's part.

    Return the memory, and the lowest rank's obstacle. Collective.
    """
    memory = None
    obstacle = None
    if handle < 0:
        advice = f"let the ranks of a node share /proc or a writable {FOLDER}, and check ulimit -n"
        rank = transport.ranks[transport.rank]
        obstacle = Obstacle(f"rank {rank} cannot open their common file", advice)
    else:
        try:
            os.ftruncate(handle, transport.size * bytes_per_rank)
            mapped = _map(transport, handle, bytes_per_rank)
            os.posix_fallocate(handle, transport.rank * bytes_per_rank, bytes_per_rank)
            memory = mapped
        except OSError as error:
            obstacle = _obstacle_of(error, handle)
    return memory, votes.first(transport, obstacle)


def _obstacle_of(error: OSError, handle: int) -> Obstacle:
    """Explain why a file in shared memory could not be allocated, with advice."""
    file_system = os.fstatvfs(handle)
    if error.errno == errno.ENOSPC and file_system.f_blocks:
        reason = f"{FOLDER} has {format_bytes(file_system.f_blocks * file_system.f_frsize)} in all"
        return Obstacle(
            reason, f"enlarge it, as by docker run --shm-size or mount -o remount,size=50% {FOLDER}"
        )
    limits = {
        errno.EMFILE: "ulimit -n",
        errno.EFBIG: "ulimit -f",
        errno.ENOMEM: "ulimit -v and the job's memory",
    }
    limit = limits.get(error.errno or 0, "the limits of the job, by ulimit -a")
    return Obstacle(error.strerror or str(error), f"check {limit}")


class _Mapping(mmap.mmap):
    """A mapping that knows the device and inode of its file."""

    file: tuple[int, int]


def descriptor(memory: Array) -> int:
    """Return the file descriptor behind a result of `shared`; -1 for other memory.

    Python keeps it open as long as the array lives.
    """
    mapped = getattr(memory.base, "obj", None)
    if isinstance(mapped, _Mapping) and os.path.isdir("/proc/self/fd"):
        for handle in map(int, reversed(os.listdir("/proc/self/fd"))):
            with contextlib.suppress(OSError):
                if _file_id(handle) == mapped.file:
                    return handle
    return -1


def free_pages(memory: Array, start: int, nbytes: int) -> None:
    """Give pages of a result of `shared` back to the system. All processes then read zeros."""
    mapped = getattr(memory.base, "obj", None)
    if isinstance(mapped, _Mapping):
        with contextlib.suppress(OSError, AttributeError):  # then they go with the mapping
            mapped.madvise(mmap.MADV_REMOVE, start, nbytes)


def _map(transport: Transport, handle: int, bytes_per_rank: int) -> Array:
    """Map all ranks' parts of the file, and return them as bytes.

    This rank's part gets huge pages if Linux offers them. Pages that posix_fallocate has made would
    stay small. No huge page spans two parts, whose ranks may be in different NUMA domains.
    """
    mapped = _Mapping(handle, transport.size * bytes_per_rank)
    mapped.file = _file_id(handle)
    if page := _advised_page_bytes():
        start = round_up(transport.rank * bytes_per_rank, page)
        stop = (transport.rank + 1) * bytes_per_rank // page * page
        with contextlib.suppress(OSError, AttributeError):
            mapped.madvise(mmap.MADV_HUGEPAGE)
            if start < stop:
                mapped.madvise(MADV_POPULATE_WRITE, start, stop - start)
    return np.frombuffer(mapped, np.uint8)


def _advised_page_bytes() -> int | None:
    """Return the size of a huge page, if shared memory gets such pages on request."""
    if "[never]" in linux.read(HUGE_PAGES / "shmem_enabled"):
        return None
    return linux.read_number(HUGE_PAGES / "hpage_pmd_size")


def open_without_name(transport: Any) -> int:
    """Open the same new file in FOLDER on all ranks. Collective.

    Args:
        transport: anything with `rank` and `exchange`, which is called once.
    Returns: its descriptor; -1 on ranks that cannot open it.
    """

    def broadcast(value: Any) -> Any:
        return transport.exchange(value)[0]

    return _through_proc(transport.rank, _file_in_folder, broadcast)


def _in_memory(transport: Transport) -> int:
    """Open a file as `open_without_name` does, but outside FOLDER if Linux allows that."""
    return _through_proc(transport.rank, _file_in_memory, transport.broadcast_object)


def _file_in_folder() -> int:
    return os.open(FOLDER, os.O_TMPFILE | os.O_RDWR, 0o600)


def _file_in_memory() -> int:
    """Create a file without a name, by memfd_create or else in FOLDER; return its descriptor."""
    try:
        handle = linux.memfd_create("hpcai")
    except OSError:
        # the system is older, or a sandbox forbids the call
        return _file_in_folder()
    with contextlib.suppress(OSError):
        os.fchmod(handle, 0o600)
    return handle


def _through_proc(rank: int, create: Callable[[], int], broadcast: Callable[[Any], Any]) -> int:
    """Have rank 0 create a file, and the other ranks open its descriptor.

    Return the descriptor, or -1. broadcast: returns rank 0's value on all ranks.
    """
    handle = _try_open(create) if rank == 0 else -1
    try:
        location = (boot_id(), os.getpid(), handle, *_file_id(handle))
        machine, pid, root_handle, *root_file_id = broadcast(location)
    except BaseException:
        if handle >= 0:
            os.close(handle)
        raise
    if rank == 0 or root_handle < 0:
        return handle
    if machine != boot_id():
        return -1
    local_handle = _try_open(lambda: os.open(f"/proc/{pid}/fd/{root_handle}", os.O_RDWR))
    if local_handle >= 0 and _file_id(local_handle) != tuple(root_file_id):
        # another process's file: rank 0 has a different /proc
        os.close(local_handle)
        return -1
    return local_handle


def _with_name(transport: Transport) -> int:
    """Open the file as `open_without_name` does, but by a name, which is removed at once."""
    handle = -1
    name = ""
    if transport.rank == 0:
        with contextlib.suppress(OSError):
            handle, name = tempfile.mkstemp(prefix="hpcai-", dir=FOLDER)
    try:
        name, machine = transport.broadcast_object((name, boot_id()))
        if transport.rank and name and machine == boot_id():
            handle = _try_open(lambda: os.open(name, os.O_RDWR))
        votes.all_true(transport, True)  # a barrier: all have opened it before its name is removed
    except BaseException:
        if handle >= 0:
            os.close(handle)
        raise
    finally:
        if transport.rank == 0 and name:
            os.unlink(name)
    return handle


def _file_id(handle: int) -> tuple[int, int]:
    """Return the device and inode of a descriptor's file; zeros for a negative descriptor."""
    if handle < 0:
        return 0, 0
    status = os.fstat(handle)
    return status.st_dev, status.st_ino


def _try_open(call: Callable[[], int]) -> int:
    """Return the descriptor that `call` opens; -1 if it fails."""
    try:
        return call()
    except OSError:
        return -1
