"""Waits for work that may take longer than the timeout, such as a download or a slow disk.

The work runs on a thread, while the ranks tell each other in short calls that they are still there.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, TypeVar

from hpcai.comm import votes
from hpcai.core import log

if TYPE_CHECKING:
    from concurrent.futures import Future

T = TypeVar("T")

FIRST_PAUSE_S = 0.0005
MAX_PAUSE_S = 0.05
"""The longest pause between two checks of whether all ranks are done."""

WARN_AFTER_S = 60.0


def wait(comm: votes.Voters, is_done: Callable[[float], bool], late: str = "") -> None:
    """Return when all ranks are done. Collective.

    Args:   is_done: waits for this rank's work, at most the given seconds, and returns whether it is done.
            late: a warning for rank 0 to give after WARN_AFTER_S.
    """
    began = time.monotonic()
    pause_s = FIRST_PAUSE_S
    while True:
        done = is_done(pause_s)
        if votes.all_true(comm, done):
            return
        if late and comm.rank == 0 and time.monotonic() - began > WARN_AFTER_S:
            log.warn(f"{late}, {WARN_AFTER_S:.0f} s later")
            late = ""
        if done:
            time.sleep(pause_s)  # MPI would spin, on a core that the work may need
        pause_s = min(2 * pause_s, MAX_PAUSE_S)


def run(comm: votes.Voters, work: Callable[[], T] | None) -> Future[T]:
    """Run this rank's work, if it has any, and return its outcome when all ranks are done. Collective."""
    from concurrent.futures import Future  # it imports logging, which a rank's start does not need

    outcome = Future[T]()
    done = threading.Event()

    def run_on_thread(work: Callable[[], T]) -> None:
        try:
            outcome.set_result(work())
        except BaseException as error:
            outcome.set_exception(error)
        done.set()

    if work is None:
        done.set()
    else:
        threading.Thread(target=run_on_thread, args=(work,), daemon=True, name="hpcai slow work").start()
    wait(comm, done.wait)
    return outcome
