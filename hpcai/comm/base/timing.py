"""The stopwatch of collectives: all ranks start together, and the slowest one's time counts."""

from __future__ import annotations

from collections.abc import Callable
from time import perf_counter
from typing import Protocol

import numpy as np

from hpcai.common.xp import Array

Work = Callable[[], object]
Clock = Callable[[], float]


class Referee(Protocol):
    """The collectives that timing itself needs: those of a Communicator, or of the site's MPI."""

    def barrier(self) -> None:
        """As Communicator.barrier."""

    def allreduce(self, x: Array, op: str) -> object:
        """As Communicator.allreduce."""


def seconds_of(comm: Referee, call: Work, count: int = 1) -> float:
    """Return the mean seconds of `count` calls in a row on the slowest rank. Collective."""
    return slowest(comm, local_seconds(comm, call, count, perf_counter))


def local_seconds(
    comm: Referee, call: Work, count: int, clock: Clock, prepare: Work | None = None
) -> float:
    """Return the mean seconds of `count` calls on this rank. Collective.

    prepare: untimed work before each call, after which the ranks meet again.
    """
    if prepare is not None:
        total_s = 0.0
        for _ in range(count):
            prepare()
            total_s += local_seconds(comm, call, 1, clock)
        return total_s / count
    calls = range(count)
    comm.barrier()
    start_s = clock()
    for _ in calls:
        call()
    return (clock() - start_s) / count


def slowest(comm: Referee, seconds: float) -> float:
    """Return the longest of the ranks' times. Collective."""
    longest = np.array([seconds])
    comm.allreduce(longest, "max")
    return float(longest[0])
