"""The model of overlap: a thread reduces full buckets one after the other, while backward runs."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

HANDOVER_S = 50e-6
"""The cost in seconds of handing a call to another thread and waiting for its end."""

CORE_BYTE_S = 0.3e-9
"""The CPU seconds for each byte sent: copies in the MPI library, and the fold."""


class ThreadWork(NamedTuple):
    """A reduction on the thread.

    Attributes:
        seconds: how long it takes.
        busy_s: how long it holds up backward, whose core it needs.
        ready_s: the compute time after which it can start.
    """

    seconds: float
    busy_s: float
    ready_s: float = 0.0


def exposed_s(reductions: Iterable[ThreadWork], backward_end_s: float) -> float:
    """Return the seconds by which the reductions lengthen a step.

    backward_end_s: the compute time after which the rank waits for the thread.

    >>> [exposed_s([ThreadWork(4.0, busy_s=1.0, ready_s=2.0)], end_s) for end_s in (2, 4, 9)]
    [4.0, 2.0, 1.0]
    """
    thread_end_s = 0.0
    delay_s = 0.0
    for work in reductions:
        thread_end_s = max(thread_end_s, work.ready_s + delay_s) + work.seconds
        delay_s += work.busy_s
    return max(delay_s, thread_end_s - backward_end_s)
