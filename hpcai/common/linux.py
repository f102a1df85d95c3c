"""Readers of /proc and /sys, whose files may be missing or forbidden, and files in memory."""

from __future__ import annotations

import ctypes
import errno
import os
import re
from collections.abc import Iterator
from pathlib import Path


def read(path: str | Path) -> str:
    """Return a file's text without surrounding white space; empty if it cannot be read."""
    try:
        with open(path, "rb") as file:
            return os.fsdecode(file.read()).strip()
    except OSError:
        return ""


def read_number(path: Path) -> int | None:
    """Return the count in a file; None if it has none, as with `max` or -1."""
    text = read(path)
    return int(text) if text.isdecimal() else None


def read_field(path: str | Path, name: str) -> str:
    """Return the value in a file's first line "name: value" or "name value"; empty without one."""
    match = re.search(rf"^{name}[ \t:]+(.*)", read(path), re.MULTILINE)
    return match[1] if match else ""


def read_cores(path: Path) -> set[int]:
    """Return the cores in a file with a list such as 0-3,8."""
    return parse_cores(read(path))


def parse_cores(text: str) -> set[int]:
    """Return the cores of a list such as 0-3,8."""
    ranges = re.findall(r"([0-9]+)(?:-([0-9]+))?", text)
    return {core for first, last in ranges for core in range(int(first), int(last or first) + 1)}


def cgroups(root: Path, controller: str) -> Iterator[Path]:
    """Yield the folders of this process's cgroup and its ancestors, in cgroup versions 1 and 2.

    Some may not exist: a container can have its own cgroup mounted at the top while /proc shows the
    host's path.

    root: the folder that holds proc and sys.
    """
    memberships = read(root / "proc/self/cgroup")
    for controllers, path in re.findall(r"^[0-9]+:([^:\n]*):/+(.*)$", memberships, re.MULTILINE):
        if not controllers or controller in controllers.split(","):
            top = root / "sys/fs/cgroup" / (controller if controllers else "")
            yield from (top / group for group in (Path(path), *Path(path).parents))


def memfd_create(name: str) -> int:
    """Return the descriptor of a new file in memory. conda's Python lacks `os.memfd_create`.

    Raises: OSError, also if the C library is too old.
    """
    if hasattr(os, "memfd_create"):
        return os.memfd_create(name)
    libc = ctypes.CDLL(None, use_errno=True)
    if not hasattr(libc, "memfd_create"):
        raise OSError(errno.ENOSYS, "expected memfd_create in Python or the C library, got none")
    close_on_exec = 1
    descriptor = libc.memfd_create(name.encode(), close_on_exec)
    if descriptor < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return descriptor
