"""The threads that ask many ranks at the same time.

Asked one after another, each frozen rank would add its timeout to the time of a report. All threads
are daemons, so that an open question does not delay the exit.
"""

from __future__ import annotations

import queue
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from typing import TypeVar

T = TypeVar("T")


def start_warning(warn: Callable[..., None], *arguments: object) -> None:
    """Call `warn` on a thread of its own, since the watchdog's must keep answering other ranks."""
    threading.Thread(target=warn, args=arguments, daemon=True, name="hpcai warn").start()


def run(questions: Sequence[Callable[[], T]], max_threads: int, limit_s: float) -> list[T]:
    """Return the results of the questions that end within `limit_s`, in any order.

    Each question must have its own timeout, since its thread cannot be stopped at `limit_s`.

    Python's thread pools are of no use here: they refuse work once the program ends, when a rank
    may still wait for others.
    """
    deadline = time.monotonic() + limit_s
    remaining = deque(questions)
    results = queue.SimpleQueue[T]()

    def work() -> None:
        while time.monotonic() < deadline:
            try:
                question = remaining.popleft()
            except IndexError:
                return
            results.put(question())

    threads: list[threading.Thread] = []
    # Early threads may finish all questions, and then no further thread need start. `remaining`
    # alone is no bound, since a new thread may not have taken its question yet.
    while remaining and len(threads) < min(max_threads, len(questions)):
        thread = threading.Thread(target=work, daemon=True, name="hpcai ask")
        try:
            thread.start()
        except RuntimeError:  # a limit on threads, or the interpreter's end
            work()  # asking in turn is slow, but still gives a report
            break
        threads.append(thread)
    for thread in threads:
        thread.join(max(0.0, deadline - time.monotonic()))
    # Only the results that are there: a thread that missed the deadline may still be asking.
    return [results.get() for _ in range(results.qsize())]
