"""Stragglers: the rank for which the others waited in a loop's steps, and the time that this cost.

Each rank times its own waits with a `WaitTimer`, which sends nothing. The straggler waits least.
The trainer and `Run` compare the timers by `settle`. A PyTorch program has no step that all ranks
are known to reach, so its times travel with the exit codes (`ExitComparison`).

A *lap* is one measured interval: a step, or several short ones.
"""

from __future__ import annotations

import contextlib
import math
import socket
import weakref
from collections.abc import Iterator
from time import perf_counter
from typing import Any, NamedTuple

import numpy as np

from hpcai.comm.base.levels import is_level
from hpcai.common import log
from hpcai.common.log import advisory

MIN_SHOWN_FRACTION = 0.05
"""A rank that costs less than this fraction of the steps' time is not named."""

MIN_COST_PER_STEP_S = 1e-3
"""A rank that costs less in each step is not named. Rank 0 costs that by writing the metrics."""

MIN_DEVIATIONS = 3.5
"""A rank is not named if its cost is within so many standard deviations of chance.

Even among equal ranks one waits least. n equal delays are sqrt(n) deviations, so it takes 13
delays, and no single pause is enough. Waits are tested in seconds and as shares of their steps,
since one long pause would swamp the seconds.
"""

NOTICE_S = 10.0
"""A smaller cost is logged only with HPCAI_LOG=info, since it is not worth the user's attention."""

LAP_S = 0.01
"""`end_step` reads the waits at most this often, since that takes as long as a short all-reduce."""

MIN_COMMON_SPAN = 0.8
"""Ranks are not in one loop if one's steps took less than this fraction of another's.

Their waits then cover different spans of time, and the smallest says nothing about a straggler.
"""


class _MessageWaits:
    """A communicator's waits in sends and receives, which its `waited_s` leaves out.

    Without them, the stage of a pipeline that ends last would seem slow.
    """

    def __init__(self, comm: Any):
        # Weak: the communicator holds its transport, the key of this entry, which would never go.
        self.comm = weakref.ref(comm)
        self.seconds = 0.0


_message_waits = weakref.WeakKeyDictionary[Any, _MessageWaits]()
"""By transport, from the first time that a timer has read its communicator."""


@advisory()
def count_message_wait(transport: Any, seconds: float) -> None:
    """Count a wait for a message, unless that is a part of a collective.

    A collective's messages are transfers, which all ranks share, and so show no rank's lateness.
    """
    waits = _message_waits.get(transport)
    # A transport has no entry unless a timer reads it, and its communicator may have been freed.
    if waits and (comm := waits.comm()) and not comm.guard.inside:
        waits.seconds += seconds


def _waited_in_s(comm: Any) -> float:
    """Return the seconds that this rank has waited in a communicator's collectives and messages."""
    if comm.transport not in _message_waits:
        _message_waits[comm.transport] = _MessageWaits(comm)
    return comm.waited_s + _message_waits[comm.transport].seconds


class RankTimes(NamedTuple):
    """What `WaitTimer.settle` gathers of each rank."""

    waited_s: float
    spent_s: float
    moments: Any
    host: str


class WaitTimer:
    """The time that this rank waited in all steps but the first, which compiles kernels.

    servers: the number of parameter servers. They are the last ranks and always wait, so they are
        not compared.
    moments: the sums of the steps' waits and of their squares, in rows. The columns have seconds,
        and shares of a step.
    """

    def __init__(self, comm: Any, servers: int = 0):
        self.comm = comm
        self.servers = servers
        self.steps = 0
        self.waited_s = 0.0
        self.spent_s = 0.0
        self.moments = np.zeros((2, 2))
        self.summary: dict[str, Any] | None = None
        self._lap_start_time = 0.0
        # Unknown until the first lap starts.
        self._waited_before_s = math.nan

    @contextlib.contextmanager
    def timing_step(self) -> Iterator[None]:
        """Measure the step that runs within this context."""
        self.start_lap()
        yield
        self._end_lap()

    def start_lap(self) -> None:
        """Measure the next step from now, and not from the end of the step before."""
        self._waited_before_s = self._waited_s()
        self._lap_start_time = perf_counter()

    def end_step(self) -> None:
        """End a step and begin the next. Steps shorter than LAP_S are measured together."""
        # The first step is always a lap of its own, since `add_step` leaves it out.
        if self.steps and perf_counter() - self._lap_start_time < LAP_S:
            self.steps += 1
        else:
            self._end_lap()

    def _end_lap(self) -> None:
        # One reading ends this lap and starts the next, so no wait falls between two laps.
        waited_before_s = self._waited_before_s
        start_time = self._lap_start_time
        self.start_lap()
        waited_s = self._waited_before_s - waited_before_s
        is_known = waited_s >= 0  # false for NaN, or if a freed communicator took its waits along
        self.add_step(waited_s if is_known else 0.0, self._lap_start_time - start_time)

    def add_step(self, waited_s: float, spent_s: float) -> None:
        """Count a step that took `spent_s` seconds, of which this rank waited `waited_s`."""
        # The first step compiles kernels, so its waits say nothing about a slow rank.
        if self.steps:
            self.waited_s += waited_s
            self.spent_s += spent_s
            # Waits on several communicators may overlap, and add up to more than the step.
            share = min(1.0, waited_s / spent_s) if spent_s else 0.0
            self.moments += (waited_s, share), (waited_s**2, share**2)
        self.steps += 1

    @advisory(lambda: math.nan)  # another thread may be making a communicator
    def _waited_s(self) -> float:
        """Return the seconds that this rank has waited on all communicators of the run."""
        # Ranks meet before they compress by node. On their node they then wait for a rail's
        # transfer, not for a late rank.
        return sum(_waited_in_s(comm) for comm in self.comm.family if not is_level(comm))

    def settle(self) -> None:
        """Compare the ranks, and set `summary` on rank 0. Collective.

        It stays None with one rank or only one step.
        """
        own = RankTimes(self.waited_s, self.spent_s, self.moments, socket.gethostname())
        # Only rank 0 gets the list, so the other ranks return below.
        by_rank = (self.comm.gather_object(own) or [])[: self.comm.size - self.servers]
        # A rank that has timed no step has no waits either, and would be named.
        if len(by_rank) < 2 or not all(times.spent_s for times in by_rank):
            return
        spent_s = max(times.spent_s for times in by_rank)
        found = find_straggler([times.waited_s for times in by_rank], spent_s)
        late = by_rank.pop(found["late_rank"])
        others = np.mean([times.moments for times in by_rank], axis=0)
        is_significant = _is_significant(late.moments, others, spent_s, self.steps)
        self.summary = found | {"host": late.host, "significant": is_significant}


class ExitComparison:
    """Compares the ranks' timers while they wait for each other's end (jobs/rank_exit.py).

    Every rank sends the same few numbers, with or without a timer, however its program has ended.

    timer: times the program's steps on all ranks of the job; None if there is nothing to report.
    """

    def __init__(self, rank: int, size: int):
        self.timer: WaitTimer | None = None
        self._rank = rank
        self._size = size

    def operands(self) -> tuple[Any, Any]:
        """Return the array to sum over all ranks, and the array of which to take the minimum."""
        timer = self.timer or WaitTimer(None)
        # One minimum finds both the shortest wait (in ms) and its rank, and the negated time gives
        # the maximum. So no rank gathers a value of every rank.
        wait_then_rank = round(1e3 * timer.waited_s) * self._size + self._rank
        return (
            # The sum is made in place, and `report` needs this rank's own moments.
            timer.moments.copy(),
            np.array([wait_then_rank, timer.spent_s, -timer.spent_s], np.float64),
        )

    @advisory()
    def report(self, sums: Any, minima: Any) -> None:
        """Let the straggler name itself, given the reduced `operands`.

        Only the straggler has its own moments and its host's name, so no further message is needed.
        """
        timer = self.timer
        wait_then_rank, shortest_s, negated_longest_s = minima
        spent_s = -negated_longest_s
        is_late = wait_then_rank % self._size == self._rank
        # A rank without a timer has sent 0 s, so then no rank is named.
        if timer is None or not is_late or shortest_s <= MIN_COMMON_SPAN * spent_s:
            return
        others = (sums - timer.moments) / (self._size - 1)
        if _is_significant(timer.moments, others, spent_s, timer.steps):
            cost_s = straggler_cost_s(sums[0, 0], timer.waited_s, self._size)
            found = {"late_rank": self._rank, "cost_s": cost_s, "share": cost_s / spent_s}
            announce(found | {"host": socket.gethostname()})


def _is_significant(late: Any, others: Any, spent_s: float, steps: int) -> bool:
    """Return whether a straggler's cost matters, and is more than chance.

    late, others: the straggler's `WaitTimer.moments`, and the mean of the other ranks'.
    """
    costs = others[0] - late[0]
    deviations = np.sqrt(others[1] + late[1])  # an upper bound, so it errs toward naming nobody
    matters = costs[0] >= max(MIN_SHOWN_FRACTION * spent_s, MIN_COST_PER_STEP_S * steps)
    # Seconds or shares, either is enough (see MIN_DEVIATIONS).
    return bool(matters and np.any(costs >= MIN_DEVIATIONS * deviations))


def find_straggler(waited_s: list[float], spent_s: float) -> dict[str, Any]:
    """Return the straggler and its cost.

    The straggler is the rank that waited least, since the others waited for it.

    >>> find_straggler([3.0, 1.0, 3.5], 20.0)
    {'waited_s': [3.0, 1.0, 3.5], 'late_rank': 1, 'cost_s': 2.25, 'share': 0.1125}
    """
    min_waited_s = min(waited_s)
    cost_s = straggler_cost_s(sum(waited_s), min_waited_s, len(waited_s))
    return {
        "waited_s": waited_s,
        "late_rank": waited_s.index(min_waited_s),
        "cost_s": cost_s,
        "share": cost_s / spent_s,
    }


def straggler_cost_s(total_s: float, min_s: float, ranks: int) -> float:
    """Return how much longer the other ranks waited, on average, than the straggler.

    The straggler's own waits are subtracted, since the ranks would have those without it too.

    total_s, min_s: the sum and the minimum of all ranks' waiting times.
    """
    return (total_s - min_s) / (ranks - 1) - min_s


def row(summary: dict[str, Any]) -> list[tuple[str, str]]:
    """Return the final table's row about waiting; an empty list if no rank was slow."""
    waiting = summary.get("waiting")
    if waiting is None or not waiting["significant"]:
        return []
    return [("waiting", _describe(waiting))]


def announce(waiting: dict[str, Any], quiet: bool = False) -> None:
    """Log the straggler of a `WaitTimer.summary`. If `quiet`, only with HPCAI_LOG=info."""
    if quiet or waiting["cost_s"] < NOTICE_S:
        # By default only rank 0 logs, but at the exit the straggler names itself.
        log.info(_describe(waiting), speaks=True)
        return
    advice = "Check that host for other processes, and that rank for extra work"
    log.notice(f"{_describe(waiting)}. {advice}")


def _describe(waiting: dict[str, Any]) -> str:
    cost_s = waiting["cost_s"]
    cost = f"{cost_s:.1f} s" if cost_s >= 1 else f"{1e3 * cost_s:.0f} ms"
    percent = min(round(100 * waiting["share"]), 100)  # several groups may wait at once
    text = f"ranks waited {cost} ({percent}% of the steps' time) for rank {waiting['late_rank']}"
    return f"{text} on {waiting['host']}"
