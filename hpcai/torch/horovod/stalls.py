"""Horovod's stall check, which warns of tensors that some ranks have not requested.

The variables HOROVOD_STALL_* configure it.
"""

from __future__ import annotations

import functools
import os
import threading
import time
import weakref

from hpcai.comm import checks
from hpcai.common import log
from hpcai.common.log import advisory
from hpcai.errors import UsageError
from hpcai.torch.horovod.negotiation import Negotiation

CHECK_S = 60.0
SHUTDOWN_S = 0.0
"""Defaults of HOROVOD_STALL_CHECK_TIME_SECONDS and HOROVOD_STALL_SHUTDOWN_TIME_SECONDS."""
MAX_SECONDS = 1e7
"""The values of these variables must be below this."""
MAX_POLL_S = 5.0
"""The longest time between two checks of the waits."""

_watched: weakref.WeakSet[Negotiation] = weakref.WeakSet()


def watch(negotiation: Negotiation) -> None:
    """Warn when ranks wait longer than the check time; end the job after any shutdown time.

    Raises: UsageError.
    """
    warn_s = _seconds("CHECK_TIME_SECONDS", CHECK_S)
    end_s = _seconds("SHUTDOWN_TIME_SECONDS", SHUTDOWN_S)
    if end_s:
        negotiation.group.comm.limit_waits(end_s)
    is_disabled = os.environ.get("HOROVOD_STALL_CHECK_DISABLE", "0") not in ("", "0")
    if negotiation.group.comm.size == 1 or not warn_s or is_disabled:
        return
    _watched.add(negotiation)
    _start_thread(warn_s)


@functools.cache
def _start_thread(warn_s: float) -> None:
    threading.Thread(
        target=_watch_waits, args=(warn_s,), daemon=True, name="hpcai warn of names"
    ).start()


def _seconds(name: str, default: float) -> float:
    """Return the seconds in HOROVOD_STALL_<name>, or the default. Raises: UsageError."""
    text = os.environ.get(f"HOROVOD_STALL_{name}") or default
    try:
        seconds = float(text)
    except ValueError:
        seconds = -1.0  # refused below
    if not 0 <= seconds < MAX_SECONDS:
        raise UsageError(f"HOROVOD_STALL_{name} is {text!r}; expected seconds, or 0 for never")
    return seconds


def _watch_waits(warn_s: float) -> None:
    """Warn once for each wait that is too long."""
    warned: set[tuple[int, int]] = set()
    while True:
        time.sleep(min(MAX_POLL_S, warn_s / 4))
        for negotiation in list(_watched):
            comm = negotiation.group.comm
            since = comm.waiting_since
            call = (id(comm), comm.calls)
            if since and time.monotonic() - since > warn_s and call not in warned:
                warned.add(call)
                _warn(negotiation, time.monotonic() - since)


@advisory()
def _warn(negotiation: Negotiation, waited_s: float) -> None:
    """Print the warning; only on the lowest waiting rank, if the missing ranks are known."""
    comm = negotiation.group.comm
    missing = comm.missing()
    if missing and comm.rank != min(set(range(comm.size)) - set(missing)):
        return
    absent = "another rank"
    if missing:
        absent = checks.name_ranks([comm.transport.ranks[rank] for rank in missing])
    log.notice(
        f"the collective {negotiation.awaited!r} has waited for {waited_s:.0f} s: {absent} did "
        "not ask for it. If the training goes on, that was only a delay, and no action is needed. "
        "If it hangs, suspect a deadlock: check that all ranks make this call. The job ends at "
        "the timeout, which HOROVOD_STALL_SHUTDOWN_TIME_SECONDS sets"
    )
