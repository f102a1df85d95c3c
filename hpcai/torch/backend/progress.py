"""Progresses point-to-point messages while the program computes or waits outside of MPI.

MPI moves a long message only within its calls, whereas Gloo has a thread for that. So a thread
polls the messages in flight. It also ends those whose handles the program has dropped.
"""

from __future__ import annotations

import functools
import threading
import time
from typing import Any, Protocol

from hpcai.comm import library

POLL_S = 0.002
"""The time between polls. Each poll takes the GIL from the program for some microseconds."""

BUSY_S = 0.00005
"""A poll that took this much processor time has moved data, so the next one follows at once."""

IDLE_POLLS = 100
"""After this many polls without messages the thread sleeps until the next message.

Waking it for each would slow short ones.
"""


class PolledMessage(Protocol):
    """A message in flight."""

    def is_completed(self) -> bool:
        """Move the message without waiting, and return whether it has ended."""


in_flight: dict[PolledMessage, None] = {}
"""The messages that have not ended, oldest first.

This keeps their tensors alive, even after their group is gone.
"""

_awake = threading.Event()


def track(message: PolledMessage, MPI: Any) -> None:
    """Keep a message moving until it removes itself from `in_flight`."""
    in_flight[message] = None
    if not _start_thread(MPI):
        poll()
    elif not _awake.is_set():
        _awake.set()


def poll() -> None:
    """Poll each message once."""
    for message in list(in_flight):
        message.is_completed()  # called to move the message


@functools.cache
def _start_thread(MPI: Any) -> bool:
    """Start the thread, once. Return False if MPI lacks MPI_THREAD_MULTIPLE."""
    if MPI.Query_thread() < MPI.THREAD_MULTIPLE:
        return False
    ending = threading.Event()
    thread = threading.Thread(
        target=_poll_until, args=(ending, MPI), daemon=True, name="hpcai watch torch messages"
    )

    def end() -> None:
        ending.set()
        _awake.set()
        thread.join()

    thread.start()
    library.end_before_finalize(end)
    return True


def _poll_until(ending: threading.Event, MPI: Any) -> None:
    """Poll the messages until `ending` is set or MPI ends; sleep after IDLE_POLLS idle polls."""
    idle_polls = 0
    while not ending.wait(POLL_S) and not MPI.Is_finalized():
        idle_polls = 0 if in_flight else idle_polls + 1
        while not ending.is_set() and _move_oldest():
            pass
        poll()
        if idle_polls >= IDLE_POLLS:
            _awake.clear()
            if not in_flight and not ending.is_set():
                # either may have changed just before the clear
                _awake.wait()


def _move_oldest() -> bool:
    """Poll one message, which makes MPI move all of them. Return whether data has moved."""
    oldest = list(in_flight)[:1]  # a copy, since other threads change the dictionary
    started_cpu_s = time.thread_time()
    for message in oldest:
        message.is_completed()  # called to move the message
    return time.thread_time() - started_cpu_s > BUSY_S
