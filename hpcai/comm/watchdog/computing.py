"""A wait is no stall while some rank computes layers of a model.

A stage of a pipeline may wait for minutes, and so may a rank with fewer samples than another. So
within `extending_waits` the timeout counts from the last layer that any rank has finished. If one
rank hangs, the others soon run out of work, and time out as usual.

A rank in a long wait asks a few others how long ago they computed, or heard of a rank that did.
"""

from __future__ import annotations

import contextlib
import math
import threading
import time
from collections.abc import Iterator
from typing import Any

from hpcai.comm.watchdog import stacks, watch
from hpcai.comm.watchdog.answers import RankAnswer, detail
from hpcai.common import log, progress

DETAIL = "computed_s_ago"

LOOKS_PER_TIMEOUT = 40
"""How often the waits are checked within one timeout.

News of a computed layer travels one hop per look, and must reach all ranks before they time out.
"""

AGES_PER_TIMEOUT = 64
"""Ages are rounded up to this fraction of the timeout.

A contact relays equal answers as one (answers.packed), and exact ages would all differ. Rounding up
keeps an age that is passed from rank to rank from getting younger.
"""

MIN_GAIN = 0.1
"""Waits are extended only by more than this fraction of the timeout, so reports keep its value."""


def age_s(answer: RankAnswer) -> float:
    """Return the age of the last layer that a rank knows of.

    It is infinite if the rank is silent or knows of none, so that such a rank extends no wait.
    """
    age = detail(answer, DETAIL)
    return math.inf if age is None else float(age)


@contextlib.contextmanager
def extending_waits(comm: Any) -> Iterator[None]:
    """Within this context, the waits of all communicators last while ranks compute.

    All ranks enter it. They must depend on each other, so that no rank computes on for ever.
    """
    watcher = watch.of(comm.transport)
    # The plain timeout holds without a watchdog, and for a communicator of another world, whose
    # waits the watchdog does not see and whose ranks it cannot ask.
    if watcher is None or comm not in watcher.family:
        yield
        return
    extender = _WaitExtender(watcher, comm.transport.timeout_s)
    stacks.details[DETAIL] = extender.rounded_age_s
    threading.Thread(target=extender.run, daemon=True, name="hpcai watch computing").start()
    try:
        yield
    finally:
        stacks.details.pop(DETAIL, None)
        extender.stop()


class _WaitExtender:
    """Raises the timeouts of this rank's long waits, and lowers them again afterwards.

    The waiting thread is inside the transport and only compares its time with the timeout, so
    another thread must move that timeout.
    """

    def __init__(self, watcher: watch.Watch, timeout_s: float):
        self._watcher = watcher
        self._timeout_s = timeout_s
        # When, by this clock, another rank last finished a layer.
        self._heard_at = -math.inf
        self._limits: dict[Any, float] = {}  # of the communicators whose waits are extended
        self._lock = threading.Lock()
        self._is_stopped = threading.Event()

    def run(self) -> None:
        """Look at the waits until `stop`."""
        while not self._is_stopped.wait(self._timeout_s / LOOKS_PER_TIMEOUT):
            self._look()

    def stop(self) -> None:
        """End `run`, and restore the timeouts."""
        with self._lock:
            # Under the lock, so that a look that is still asking cannot extend a wait afterwards.
            self._is_stopped.set()
            for comm in list(self._limits):
                self._limit(comm, self._timeout_s)

    def rounded_age_s(self) -> float | None:
        """Return the age of the last layer that this rank knows of; None beyond the timeout."""
        age = time.monotonic() - self._computed_at()
        unit_s = self._timeout_s / AGES_PER_TIMEOUT
        # An older layer extends no wait, and before the first layer the age is infinite.
        return math.ceil(age / unit_s) * unit_s if age < self._timeout_s else None

    def _computed_at(self) -> float:
        """Return when the last layer was finished, by this rank or by one that it has heard of."""
        return max(progress.computed_at or -math.inf, self._heard_at)

    @log.advisory()  # another thread may be freeing a communicator
    def _look(self) -> None:
        """Let each wait time out one timeout after the last layer that this rank knows of."""
        comms = list(self._watcher.family)
        # The start of the oldest wait; `waiting_since` is 0 in a communicator that does not wait.
        since = min(filter(None, (comm.waiting_since for comm in comms)), default=math.inf)
        # Short waits cost no questions, and the rest of the timeout is left for news to arrive.
        if time.monotonic() - max(since, self._computed_at()) > self._timeout_s / 4:
            self._ask()
        with self._lock:
            for comm in () if self._is_stopped.is_set() else comms:
                # A timeout counts from the wait's start, so add the time from there to the layer.
                gain_s = self._computed_at() - (comm.waiting_since or math.inf)
                is_extended = gain_s > MIN_GAIN * self._timeout_s
                # Whole seconds, since a report prints the timeout.
                self._limit(comm, self._timeout_s + (math.ceil(gain_s) if is_extended else 0))

    def _ask(self) -> None:
        """Ask the ranks at distances 1, 2, 4 and so on when they last knew of a computed layer.

        Each rank passes on what it has heard, so news reaches N ranks within log N looks, without
        every rank asking all others.
        """
        rank = self._watcher.rank
        size = self._watcher.size
        # Ranks send ages, since hosts share no clock. Counting from before the question errs toward
        # older, so ranks cannot keep each other waiting with their own echo.
        asked_at = time.monotonic()
        others = {(rank + 2**power) % size for power in range((size - 1).bit_length())}
        for answer in self._watcher.ask(others, only=DETAIL).values():
            self._heard_at = max(self._heard_at, asked_at - age_s(answer))

    def _limit(self, comm: Any, seconds: float) -> None:
        """Set a communicator's timeout, unless other code has given it one of its own."""
        present_s = self._limits.pop(comm, self._timeout_s)
        if comm.transport.timeout_s != present_s:
            return
        if seconds != present_s:
            comm.limit_waits(seconds)
        if seconds != self._timeout_s:
            self._limits[comm] = seconds
