"""Progress reports of slow work such as loading, and the lines that show them.

comm/watchdog/heartbeat.py waits for a rank as long as it reports progress.
"""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Iterator

from hpcai.common import log
from hpcai.common.text import duration

FIRST_LINE_S = 10.0
"""Shorter work prints nothing."""

MAX_LINE_INTERVAL_S = 60.0

bytes_read = 0
"""The bytes that all threads of this process have reported."""

computed_at = 0.0
"""When this process last finished a layer (time.monotonic); see comm/watchdog/computing.py."""

awaited: list[str] = []
"""What the threads of this process are `waiting_for`."""

canceled: set[int] = set()
"""The threads whose work is no longer needed, since another rank has failed."""


class WorkCanceled(BaseException):
    """Ends canceled work. It is not an Exception, which a reader would take for a broken file."""


def advance(nbytes: int = 0) -> None:
    """Report bytes that were read, from any thread.

    Canceled work ends here, so long loops call it even without bytes.
    """
    global bytes_read
    bytes_read += nbytes
    if canceled and threading.get_ident() in canceled:
        raise WorkCanceled


def note_layer() -> None:
    """Report that a layer of a model was computed."""
    global computed_at
    computed_at = time.monotonic()


@contextlib.contextmanager
def waiting_for(name: str) -> Iterator[None]:
    """Let the `with` block take any time without reporting progress.

    Use it for a user's function, or for a request that has its own timeout.
    """
    awaited.append(name)
    try:
        yield
    finally:
        awaited.remove(name)


class ProgressLines:
    """Prints the state of an activity such as "loading the data" on stderr, ever less often."""

    def __init__(self, activity: str, first_s: float = FIRST_LINE_S):
        self._activity = activity
        self._start_time = time.monotonic()
        self._due_s = first_s

    def update(self, state: str) -> None:
        """Print a line if one is due."""
        elapsed_s = time.monotonic() - self._start_time
        if elapsed_s >= self._due_s:
            # The interval doubles, up to its maximum.
            self._due_s = elapsed_s + min(elapsed_s, MAX_LINE_INTERVAL_S)
            log.notice(f"{self._activity} for {duration(elapsed_s)}: {state}")
