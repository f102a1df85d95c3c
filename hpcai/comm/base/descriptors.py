"""The process's limit of open files (ulimit -n).

It is raised only when it is about to be reached: select(), which a host program may call, fails on
descriptors from 1,024 on.
"""

from __future__ import annotations

import contextlib
import errno
import os
import resource

WANTED = 256
"""The free descriptors that a new communicator tries to leave for MPI, data and checkpoints."""

REQUIRED = 16
"""With fewer free descriptors no communicator is made.

Python's imports or MPI would fail later, without naming the cause.
"""


def make_room(count: int = WANTED) -> None:
    """Raise the soft limit so that `count` more files can be opened, up to the hard limit."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    needed = _open_count(soft) + count
    if soft == resource.RLIM_INFINITY or needed <= soft:
        return
    raised = 2 * needed if hard == resource.RLIM_INFINITY else min(2 * needed, hard)
    with contextlib.suppress(ValueError, OSError):
        resource.setrlimit(resource.RLIMIT_NOFILE, (raised, hard))


def shortage(rank: int) -> str:
    """Make room, and return an error message if this world rank is still short of it, else ''."""
    make_room()
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    in_use = _open_count(soft)
    if soft == resource.RLIM_INFINITY or in_use + REQUIRED <= soft:
        return ""
    return (
        f"expected room for {REQUIRED} more open files on rank {rank}, got {in_use} of {soft} in "
        f"use; raise the hard limit in the job's script, as by ulimit -n {max(4096, 2 * soft)}"
    )


def _open_count(soft_limit: int) -> int:
    """Return the number of open descriptors; 0 without /proc."""
    try:
        return len(os.listdir("/proc/self/fd")) - 1  # the listing takes one
    except OSError as error:
        return soft_limit if error.errno == errno.EMFILE else 0
