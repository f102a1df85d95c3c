"""Times how long communication keeps a step from computing.

A host only queues work for its GPU, so there a wait is the time between two events on the computing
stream. They are read once the GPU has passed them, and the host never waits for that.
"""

from __future__ import annotations

import contextlib
from collections import deque
from collections.abc import Iterator
from contextvars import ContextVar
from time import perf_counter
from typing import Any

import numpy as np

_current: ContextVar[CommTimer | None] = ContextVar("comm_timer", default=None)


def waiting() -> contextlib.AbstractContextManager[None]:
    """Return a context that counts as communication, if this thread has a `collecting` timer."""
    timer = _current.get()
    return contextlib.nullcontext() if timer is None else timer.waiting()


class CommTimer:
    """Sums the waits of one rank, whose arrays are of the library `xp`."""

    def __init__(self, xp: Any):
        self._xp = xp
        self._seconds = 0.0
        self._unread: deque[tuple[Any, Any]] = deque()  # the events around each wait
        self._idle_events: list[Any] = []

    @contextlib.contextmanager
    def collecting(self) -> Iterator[None]:
        """Within this context, count the waits of ZeRO, tensor parallelism and pipelines."""
        token = _current.set(self)
        try:
            yield
        finally:
            _current.reset(token)

    @contextlib.contextmanager
    def waiting(self) -> Iterator[None]:
        """Count this context as communication."""
        if self._xp is np:
            began = perf_counter()
            yield
            self._seconds += perf_counter() - began
        else:
            start = self._record()
            yield
            self._unread.append((start, self._record()))

    def take_seconds(self, all_ended: bool = False) -> float:
        """Return the seconds of the waits that have ended since the last call.

        all_ended: whether the GPU is known to have passed all, which saves asking it.
        """
        seconds = self._seconds
        self._seconds = 0.0
        while self._unread and (all_ended or self._unread[0][1].done):
            events = self._unread.popleft()
            seconds += self._xp.cuda.get_elapsed_time(*events) / 1e3
            self._idle_events += events
        return seconds

    def _record(self) -> Any:
        event = self._idle_events.pop() if self._idle_events else self._xp.cuda.Event()
        event.record()
        return event
