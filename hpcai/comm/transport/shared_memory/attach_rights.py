"""The permission for cross-memory attach under Linux's Yama module, which by default lets only ancestors attach to a process.

A process can name one other process, which may then attach with all its descendants. Ranks name their nearest common ancestor,
usually the launcher's daemon, so the user's processes outside the job get no access.
"""

from __future__ import annotations

import os
from pathlib import Path

from hpcai.comm.protocols import Transport
from hpcai.ops import native

_named: set[int] = set()
"""The ancestors that this process has named, for any communicator."""


def grant(transport: Transport) -> bool:
    """Let the ranks of `transport` attach to each other; return whether all could. Collective."""
    mine = ancestors(os.getpid())
    lineages = transport.exchange(mine)
    common = [pid for pid in mine if all(pid in lineage for lineage in lineages)]
    _named.update(common[:1])
    # A new name replaces the earlier one, so the most distant ancestor serves all communicators.
    granted = bool(common) and native.kernels().allow_attach([pid for pid in mine if pid in _named][-1])
    return all(transport.exchange(granted))


def ancestors(pid: int) -> list[int]:
    """Return the process and its ancestors, the nearest first, as far as /proc shows them."""
    lineage = []
    while pid:
        lineage.append(pid)
        try:
            pid = int(Path(f"/proc/{pid}/stat").read_bytes().rsplit(b")", 1)[1].split()[1])
        except OSError:
            break
    return lineage
