"""Temporary folders and mounts whose names identify their owner, so that the next process removes
the leftovers of a killed one.

A process is identified by the machine's boot ID, its PID namespace, its PID and its start time.
Folders of another machine's processes, as on a shared file system, are not touched.
"""

import atexit
import contextlib
import os
import re
import shutil
import subprocess
import tempfile
import zlib
from pathlib import Path

from hpcai.comm.launch import host


def folder(kind, below=None):
    """Create a folder that this process removes at exit, and remove the folders of this kind that
    dead processes left.
    """
    below = Path(below or tempfile.gettempdir())
    below.mkdir(parents=True, exist_ok=True)
    for old in below.glob(f"hpcai-{kind}-*"):
        if is_left(old.name):
            shutil.rmtree(old, ignore_errors=True)
    path = Path(tempfile.mkdtemp(prefix=f"hpcai-{kind}-{_owner()}-", dir=below))
    atexit.register(_remove, path, os.getpid())
    return path


@contextlib.contextmanager
def disk(below, size):
    """Mount a small file system in `below` and yield its path, or None if mounting is not allowed."""
    for line in Path("/proc/mounts").read_text().splitlines():
        if is_left(Path(line.split()[1]).name):
            subprocess.run(["umount", "-l", line.split()[1]], capture_output=True)
    path = folder("disk", below)
    if subprocess.run(
        ["mount", "-t", "tmpfs", "-o", f"size={size}", "tmpfs", path], capture_output=True
    ).returncode:
        yield None
        return
    try:
        yield path
    finally:
        subprocess.run(["umount", "-l", path], check=True)


def is_left(name):
    """Return whether the name belongs to a process of this machine that has ended."""
    match = re.fullmatch(r"hpcai-\w+-(\w+)-(\d+)-(\d+)-\w+", name)
    return bool(match) and match[1] == _here() and host.started(int(match[2])) != match[3]


def _owner():
    return f"{_here()}-{os.getpid()}-{host.started(os.getpid())}"


def _here():
    return f"{zlib.crc32((host.boot_id() + host.namespace()).encode()):08x}"


def _remove(path, owner):
    if os.getpid() == owner:  # not a forked child
        shutil.rmtree(path, ignore_errors=True)
