"""The memory that a process has, and what its machine and its limits still leave."""

from __future__ import annotations

import resource
import sys
from pathlib import Path

from hpcai.common import linux

_ROOT = Path("/")

_CGROUP_FILES = (
    ("memory.max", "memory.current", "inactive_file"),
    ("memory.limit_in_bytes", "memory.usage_in_bytes", "total_inactive_file"),
)
"""For cgroup versions 2 and 1: the files of limit and usage, and the page cache's key."""


def available() -> int:
    """Return the bytes that this process can take without swapping.

    That is the minimum of what the machine, the control groups and ulimit -v leave. All processes
    of a machine share its memory, so another rank may take it first.
    """
    bounds = [free for free in (machine(), limit()) if free is not None]
    bounds += [free for _, free in control_groups()]
    return max(0, min([sys.maxsize, *bounds]))


def resident() -> int:
    """Return the bytes that this process has in memory. A shared page counts in equal parts."""
    return _own_bytes("smaps_rollup", "Pss")


def shared() -> int:
    """Return the part of `resident` that lies in shared memory."""
    return _own_bytes("smaps_rollup", "Pss_Shmem")


def peak() -> int:
    """Return the most that `resident` has been; 0 if the kernel does not say.

    The kernel records the peak with shared pages in full, so their present surplus is subtracted.
    """
    surplus = _own_bytes("smaps_rollup", "Rss") - resident()
    return max(0, _own_bytes("status", "VmHWM") - surplus)


def _own_bytes(file: str, field: str) -> int:
    return int(linux.read_field(_ROOT / "proc/self" / file, field).removesuffix("kB") or 0) * 1024


def machine() -> int | None:
    """Return the bytes that the kernel can give without swapping; None if it does not say."""
    available_kib = linux.read_field(_ROOT / "proc/meminfo", "MemAvailable").removesuffix("kB")
    return int(available_kib) * 1024 if available_kib else None


def control_groups() -> list[tuple[Path, int]]:
    """Return the folder and the free bytes of each control group that limits this process.

    These are its own groups, of version 2 or 1, and their parents.
    """
    groups = []
    for folder in linux.cgroups(_ROOT, "memory"):
        for limit_file, usage_file, cache_key in _CGROUP_FILES:
            limit_bytes = linux.read_number(folder / limit_file)
            if limit_bytes is None:
                continue
            used_bytes = linux.read_number(folder / usage_file)
            if used_bytes is not None:
                # The page cache counts as used, but is freed on demand.
                cached_bytes = int(linux.read_field(folder / "memory.stat", cache_key) or 0)
                groups.append((folder, limit_bytes - used_bytes + cached_bytes))
    return groups


def limit() -> int | None:
    """Return the bytes of address space that ulimit -v leaves; None if there is no limit."""
    limit_bytes, _ = resource.getrlimit(resource.RLIMIT_AS)
    # The first field of statm is the size of the address space, in pages.
    used_pages = (linux.read(_ROOT / "proc/self/statm") or "0").split()[0]
    if limit_bytes == resource.RLIM_INFINITY:
        return None
    return limit_bytes - int(used_pages) * resource.getpagesize()
