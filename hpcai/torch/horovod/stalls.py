"""Tensors that some ranks do not ask for: after a time a line names them, as Horovod's variables say."""

from __future__ import annotations

import functools
import os
import sys
import threading
import time
import weakref

from hpcai.comm import checks
from hpcai.errors import UsageError
from hpcai.torch.horovod.negotiation import Negotiation

CHECK_S, SHUTDOWN_S = 60.0, 0.0
"""Defaults of HOROVOD_STALL_CHECK_TIME_SECONDS and HOROVOD_STALL_SHUTDOWN_TIME_SECONDS."""

_watched: weakref.WeakSet[Negotiation] = weakref.WeakSet()


def watch(negotiation: Negotiation) -> None:
    """Warn when ranks wait for too long in vain, and end the job after the second time if there is one. Raises: UsageError."""
    warn_s, end_s = _seconds("CHECK_TIME_SECONDS", CHECK_S), _seconds("SHUTDOWN_TIME_SECONDS", SHUTDOWN_S)
    if end_s:
        negotiation.group.comm.limit_waits(end_s)
    if negotiation.group.comm.size == 1 or not warn_s or os.environ.get("HOROVOD_STALL_CHECK_DISABLE", "0") not in ("", "0"):
        return
    _watched.add(negotiation)
    _begin(warn_s)


@functools.cache
def _begin(warn_s: float) -> None:
    threading.Thread(target=_look, args=(warn_s,), daemon=True, name="hpcai warn of names").start()


def _seconds(name: str, default: float) -> float:
    text = os.environ.get(f"HOROVOD_STALL_{name}") or default
    try:
        seconds = float(text)
    except ValueError:
        seconds = -1.0
    if not 0 <= seconds < 1e7:
        raise UsageError(f"HOROVOD_STALL_{name} is {text!r}; expected seconds, or 0 for never")
    return seconds


def _look(warn_s: float) -> None:
    """Say once for each wait that it is too long."""
    said: set[tuple[int, int]] = set()
    while True:
        time.sleep(min(5.0, warn_s / 4))
        for one in list(_watched):
            comm = one.group.comm
            since, this = comm.waiting_since, (id(comm), comm.calls)
            if since and time.monotonic() - since > warn_s and this not in said:
                said.add(this)
                _warn(one, time.monotonic() - since)


def _warn(one: Negotiation, waited_s: float) -> None:
    """Print the line, on the lowest rank that waits if that is known."""
    comm = one.group.comm
    missing = comm.missing()
    if missing and comm.rank != min(set(range(comm.size)) - set(missing)):
        return
    whom = checks.name_ranks([comm.transport.ranks[rank] for rank in missing]) if missing else "another rank"
    print(
        f"hpcai: {one.wanted!r} has waited for {waited_s:.0f} s: {whom} did not ask for it, and came to no other call",
        file=sys.stderr,
        flush=True,
    )
