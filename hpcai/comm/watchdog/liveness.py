"""Waits for a user's function as long as its process lives.

Native code may hold the GIL for any time, as Numba's or f2py's does, and that stops the heartbeat
of heartbeat.py. So calls have no timeout meanwhile. Instead a rank whose wait is overdue asks for
the state of the next rank's process.
"""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Iterator
from typing import Any

from hpcai.comm.watchdog import findings, timeouts, watch
from hpcai.comm.watchdog.answers import SILENT_HOST
from hpcai.common import progress
from hpcai.errors import StallError

ALIVE = ("R", "S", "D")
"""The kernel's letters for a process that runs, sleeps, or waits for a device."""

CHECKS_PER_TIMEOUT = 8
"""A frozen rank is noticed at most one interval late, so the interval follows the timeout."""


@contextlib.contextmanager
def waiting_for(name: str, comm: Any) -> Iterator[None]:
    """As progress.waiting_for, for a function that may hold the GIL.

    Collective. name: the function's name, of which rank 0's counts; empty if there is no function.
    """
    name = comm.broadcast_object(name)  # a rank that never gets here still causes a timeout
    watcher = watch.of(comm.transport)
    with contextlib.ExitStack() as at_end:
        if name:
            at_end.enter_context(progress.waiting_for(name))
        # In an elastic job the timeout must stay, since it starts the recovery. Without a watchdog
        # it stays too, or a frozen rank would hang the job forever. A single rank has no next rank
        # to watch.
        needs_watching = name and comm.size > 1 and not timeouts.policy.is_rank_failure
        # The watchdog can ask only the ranks of its own family of communicators.
        if needs_watching and watcher and comm in watcher.family:
            finished = threading.Event()
            arguments = (watcher, comm, name, comm.transport.timeout_s, finished)
            at_end.callback(finished.set)
            at_end.callback(comm.limit_waits, comm.transport.timeout_s)
            comm.limit_waits(timeouts.ENDLESS_S)
            threading.Thread(
                target=_watch_next_rank, args=arguments, daemon=True, name="hpcai watch next"
            ).start()
        yield


def _watch_next_rank(
    watcher: watch.Watch, comm: Any, name: str, timeout_s: float, finished: threading.Event
) -> None:
    """Raise StallError if a wait is overdue and the next rank's process is not alive.

    The excepthook of jobs/ending.py then ends the job. Each rank watches only the next one, so the
    ring covers all ranks with one question each.
    """
    rank = comm.transport.ranks[(comm.rank + 1) % comm.size]
    lines = progress.ProgressLines(f"waiting for {name}", timeout_s)
    pause_s = timeout_s / CHECKS_PER_TIMEOUT
    while not finished.wait(pause_s):
        if not _is_overdue(comm, timeout_s):
            continue
        answers = watcher.ask_twice([rank])
        # The next rank is well. If another rank is not, that rank's predecessor reports it.
        if not findings.is_silent(answers[rank]):
            continue
        # If the whole job was suspended, the next rank may resume a moment after this one. The wait
        # then ends, and the answer is out of date.
        if finished.wait(watch.RECHECK_S) or not _is_overdue(comm, timeout_s):
            continue
        # If all contacts on another host hold the GIL, nobody there tells the state, but the kernel
        # still accepts connections. A host that is down accepts none, and so ends the job.
        if answers[rank].reached and answers[rank].state in ("", SILENT_HOST):
            # Each question stays in the port's backlog, and a full backlog looks like a dead host.
            pause_s *= 2
        elif answers[rank].state not in ALIVE:
            headline = f"rank {watcher.rank} waited {timeout_s:g} s for rank {rank} during {name}"
            raise StallError("\n".join([headline, *findings.report(answers, [rank], timeout_s)]))
        lines.update(f"rank {rank} lives, but does not answer; native code may hold the GIL")


def _is_overdue(comm: Any, timeout_s: float) -> bool:
    """Return whether the wait would have timed out, had `waiting_for` not lifted the timeout."""
    since = comm.waiting_since
    return bool(since and time.monotonic() - since > timeout_s)
