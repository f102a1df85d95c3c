"""Threads that complete futures, and so run the program's callbacks.

A group's queue never runs a callback itself, so it moves on while one waits. Callbacks run one
after the other, in the order in which their calls have ended. But one may wait for a later future,
in C++, where nothing can see it. So after PATIENCE_S another thread goes on with the next.
"""

from __future__ import annotations

import os
import threading
import time
from collections import deque
from collections.abc import Callable

from hpcai.comm import background

PATIENCE_S = 0.05
"""How long a future waits for the callbacks of the one before."""

SPARE_THREADS = 2
"""How many threads stay when they have nothing to do."""


class Completions:
    """Runs functions that complete futures. `running` counts those that are under way."""

    def __init__(self) -> None:
        self.running = 0
        self._changed = threading.Condition()
        self._waiting = deque[Callable[[], None]]()
        self._urgent = deque[Callable[[], None]]()
        self._latest: Callable[[], None] | None = None
        self._latest_since = 0.0
        self._idle_threads = 0

    def add(self, complete: Callable[[], None], is_urgent: bool) -> None:
        """Have a thread call the function. is_urgent: whether a callback may be waiting for it."""
        with self._changed:
            (self._urgent if is_urgent else self._waiting).append(complete)
            self._find_thread()

    def hurry(self, complete: Callable[[], None]) -> None:
        """Make a function urgent, unless it has begun."""
        with self._changed:
            if complete in self._waiting:
                self._waiting.remove(complete)
                self.add(complete, is_urgent=True)

    def _find_thread(self) -> None:
        if self._idle_threads:
            self._changed.notify()
        else:
            self._idle_threads = 1
            threading.Thread(target=self._serve, daemon=True, name="hpcai callbacks").start()

    def _serve(self) -> None:
        background.prepare_thread()
        while True:
            complete = self._next()
            complete()
            with self._changed:
                self.running -= 1
                if self._latest is complete:
                    self._latest = None
                del complete  # an idle thread keeps no tensors
                if self._idle_threads >= SPARE_THREADS:
                    self._changed.notify()
                    return
                self._idle_threads += 1

    def _next(self) -> Callable[[], None]:
        """Wait for a function whose time has come."""
        with self._changed:
            while not self._urgent and (delay_s := self._delay_s()) != 0:
                self._changed.wait(delay_s)
            if self._urgent:
                complete = self._urgent.popleft()
            else:
                complete = self._latest = self._waiting.popleft()
                self._latest_since = time.monotonic()
            self.running += 1
            self._idle_threads -= 1
            if self._urgent or self._waiting:
                self._find_thread()
            return complete

    def _delay_s(self) -> float | None:
        """Return how long the next function must wait at most; None if there is none."""
        if not self._waiting:
            return None
        if self._latest is None:
            return 0
        return max(0, self._latest_since + PATIENCE_S - time.monotonic())


completions = Completions()

os.register_at_fork(after_in_child=completions.__init__)  # type: ignore[misc]
