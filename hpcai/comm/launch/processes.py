"""Other processes of this host, as /proc shows them."""

from __future__ import annotations

from pathlib import Path
from typing import NamedTuple

from hpcai.common import linux


class ProcessStatus(NamedTuple):
    """state: the kernel's letter. parent: a pid. started: in clock ticks since boot."""

    state: str = ""
    parent: int = 0
    started: str = ""


def status(pid: int) -> ProcessStatus:
    """Return a process's status; an empty one if there is no such process."""
    # The fields after the process's name, which is in parentheses and may contain spaces.
    fields = linux.read(f"/proc/{pid}/stat").rpartition(")")[2].split()
    if not fields:
        return ProcessStatus()
    return ProcessStatus(fields[0], int(fields[1]), fields[19])  # 3, 4 and 22 in proc(5)


def name(pid: int) -> str:
    """Return a process's name, which Linux cuts at 15 characters; empty if it does not exist."""
    return linux.read(f"/proc/{pid}/comm")


def words(pid: int, file: str) -> list[str]:
    """Return the words of a process's file in /proc; none if this process may not read it."""
    return linux.read(f"/proc/{pid}/{file}").split("\0")[:-1]


def variables(pid: int) -> dict[str, str]:
    """Return the environment with which a process has started."""
    return dict(entry.partition("=")[::2] for entry in words(pid, "environ"))


def has_loaded(pid: int, *libraries: str) -> bool:
    """Return whether a process has mapped a file with one of these names in its path."""
    mapped = linux.read(f"/proc/{pid}/maps")
    return any(library in mapped for library in libraries)


def children(pid: int) -> list[int]:
    """Return the children of a process's threads; none if /proc does not show them."""
    lists = Path(f"/proc/{pid}/task").glob("*/children")
    return [int(child) for path in lists for child in linux.read(path).split()]


def allowed_cpus(pid: int) -> set[int]:
    """Return the logical processors on which a process's main thread may run."""
    return linux.parse_cores(linux.read_field(f"/proc/{pid}/status", "Cpus_allowed_list"))


def ancestors(pid: int) -> list[int]:
    """Return the process and its ancestors, the nearest first, as far as /proc shows them."""
    lineage = []
    while pid:
        lineage.append(pid)
        pid = status(pid).parent
    return lineage
