"""Other processes of this host, as /proc shows them."""

from __future__ import annotations

import os
from pathlib import Path


def name(pid: int) -> str:
    """Return a process's name, which Linux cuts at 15 characters; empty if it does not exist."""
    try:
        with open(f"/proc/{pid}/comm", encoding="utf-8", errors="replace") as file:
            return file.read().strip()
    except OSError:
        return ""


def words(pid: int, file: str) -> list[str]:
    """Return the words of a process's file in /proc; none if this process may not read it."""
    try:
        return os.fsdecode(Path(f"/proc/{pid}/{file}").read_bytes()).split("\0")[:-1]
    except OSError:
        return []


def ancestors(pid: int) -> list[int]:
    """Return the process and its ancestors, the nearest first, as far as /proc shows them."""
    lineage = []
    while pid:
        lineage.append(pid)
        try:
            stat = Path(f"/proc/{pid}/stat").read_bytes()
        except OSError:
            break
        _state, parent, *_ = stat.rsplit(b")", 1)[1].split()
        pid = int(parent)
    return lineage
