"""The memory that a process can still get, given its machine, control groups and ulimit."""

from __future__ import annotations

import resource
import sys
from pathlib import Path
from typing import NamedTuple

_ROOT = Path("/")


class _CgroupFiles(NamedTuple):
    """Where one version of control groups reports memory."""

    mount: str
    limit_file: str
    usage_file: str
    cache_key: str  # in memory.stat


_CGROUP_FILES = {
    "": _CgroupFiles("sys/fs/cgroup", "memory.max", "memory.current", "inactive_file"),
    "memory": _CgroupFiles(
        "sys/fs/cgroup/memory",
        "memory.limit_in_bytes",
        "memory.usage_in_bytes",
        "total_inactive_file",
    ),
}
"""By the controllers in a line of /proc/self/cgroup: none in version 2, "memory" in version 1."""


def available() -> int:
    """Return the bytes that this process can take without swapping.

    That is the minimum of what the machine, the control groups and ulimit -v leave. All processes
    of a machine share its memory, so another rank may take it first.
    """
    bounds = [free for free in (machine(), limit()) if free is not None]
    bounds += [free for _, free in control_groups()]
    return max(0, min([sys.maxsize, *bounds]))


def machine() -> int | None:
    """Return the bytes that the kernel can give without swapping; None if it does not say."""
    for line in _read_lines("proc/meminfo"):
        if line.startswith("MemAvailable:"):
            available_kib = int(line.split()[1])
            return available_kib * 1024
    return None


def control_groups() -> list[tuple[Path, int]]:
    """Return the folder and the free bytes of each control group that limits this process.

    These are its own groups, of version 2 or 1, and their parents.
    """
    groups = []
    for line in _read_lines("proc/self/cgroup"):
        _, controllers, path = line.split(":", 2)
        files = _CGROUP_FILES.get(controllers)
        if files is None:
            continue
        mount = _ROOT / files.mount
        group = mount / path.strip("/")
        depth = len(group.parts) - len(mount.parts)
        for folder in [group, *group.parents][: depth + 1]:
            limit_bytes = _read_number(folder / files.limit_file)
            used_bytes = _read_number(folder / files.usage_file)
            if limit_bytes is not None and used_bytes is not None:
                free_bytes = limit_bytes - used_bytes + _reclaimable(folder, files.cache_key)
                groups.append((folder, free_bytes))
    return groups


def limit() -> int | None:
    """Return the bytes of address space that ulimit -v leaves; None if there is no limit."""
    limit_bytes, _ = resource.getrlimit(resource.RLIMIT_AS)
    # The first field of statm is the size of the address space, in pages.
    used_pages = next(iter(_read_lines("proc/self/statm")), "0").split()[0]
    if limit_bytes == resource.RLIM_INFINITY:
        return None
    return limit_bytes - int(used_pages) * resource.getpagesize()


def _reclaimable(group: Path, cache_key: str) -> int:
    """Return the bytes in the group's page cache, which count as used but are freed on demand."""
    lines = _read_lines(group / "memory.stat")
    return sum(int(line.split()[1]) for line in lines if line.startswith(f"{cache_key} "))


def _read_number(path: Path) -> int | None:
    """Return the number in a file; None if the file has none, as with `max`."""
    text = next(iter(_read_lines(path)), "")
    return int(text) if text.isdigit() else None


def _read_lines(path: str | Path) -> list[str]:
    try:
        return (_ROOT / path).read_text(encoding="ascii", errors="replace").splitlines()
    except OSError:
        return []
