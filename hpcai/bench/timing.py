"""Timing of rivals that take turns on all ranks, and a time budget on which the ranks agree."""

from __future__ import annotations

import random
import time
from collections.abc import Iterator, Mapping

import numpy as np

from hpcai.comm.base.timing import Clock, Referee, Work, local_seconds, slowest


class Budget:
    """A time budget that starts now. Every method is collective, and agrees on all ranks."""

    def __init__(self, comm: Referee, seconds: float, clock: Clock = time.perf_counter):
        self.comm = comm
        self.seconds = seconds
        self.clock = clock
        self._start = clock()

    def used_s(self) -> float:
        """Return the seconds since the start, as the maximum over ranks."""
        return slowest(self.comm, self.clock() - self._start)

    def left_s(self) -> float:
        """Return the remaining seconds; negative after the end."""
        return self.seconds - self.used_s()

    def share(self, fraction: float) -> Budget:
        """Return a budget with this fraction of the remaining time.

        What it does not use stays here.
        """
        return Budget(self.comm, fraction * self.left_s(), self.clock)


def rounds_of(
    comm: Referee,
    sides: Mapping[str, Work],
    inner: int,
    uncounted: int = 0,
    prepare: Mapping[str, Work] | None = None,
    rest_s: float = 0.0,
    clock: Clock = time.perf_counter,
) -> Iterator[dict[str, float]]:
    """Give each side a turn, again and again. Collective.

    The order is shuffled, since a side may leave the cores warm or its threads awake for the next.

    Args:
        sides: the call of each side.
        inner: the timed calls of a turn.
        uncounted: the untimed calls before them.
        prepare: a side's untimed work before each call.
        rest_s: the pause before a turn.
    Yields: for each round, each side's seconds per call on the slowest rank.
    """
    order = list(sides)
    rng = random.Random(0)
    while True:
        rng.shuffle(order)
        seconds = {}
        for name in order:
            if rest_s:
                time.sleep(rest_s)
            prepare_call = (prepare or {}).get(name)
            if uncounted:
                local_seconds(comm, sides[name], uncounted, clock, prepare_call)
            seconds[name] = local_seconds(comm, sides[name], inner, clock, prepare_call)
        slowest_s = np.array([seconds[name] for name in sides])
        comm.allreduce(slowest_s, "max")
        yield dict(zip(sides, slowest_s.tolist(), strict=True))
