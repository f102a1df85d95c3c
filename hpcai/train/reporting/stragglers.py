"""Stragglers: the rank for which the others waited during a run, and the time that this cost."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from time import perf_counter
from typing import Any

from hpcai.comm import Communicator, is_level

MIN_SHOWN_FRACTION = 0.05
"""A cost below this fraction of the steps' time is not shown in the final table."""


class WaitTimer:
    """The time that this rank waited in all steps but the first, which compiles kernels.

    servers: the number of parameter servers. They are the last ranks and always wait, so they are
        not compared.
    """

    def __init__(self, comm: Communicator, servers: int = 0):
        self.comm = comm
        self.servers = servers
        self.steps = 0
        self.waited_s = 0.0
        self.spent_s = 0.0
        self.summary: dict[str, Any] | None = None

    @contextlib.contextmanager
    def timing_step(self) -> Iterator[None]:
        """Measure the step that runs within this context."""
        waited_before_s = self._waited_s()
        started = perf_counter()
        yield
        self.add_step(self._waited_s() - waited_before_s, perf_counter() - started)

    def add_step(self, waited_s: float, spent_s: float) -> None:
        """Count a step that took `spent_s` seconds, of which this rank waited `waited_s`."""
        if self.steps:
            self.waited_s += waited_s
            self.spent_s += spent_s
        self.steps += 1

    def _waited_s(self) -> float:
        """Return the seconds that this rank has waited on all communicators of the run."""
        # Ranks meet before they compress by node. On their node they then wait for a rail's
        # transfer, not for a late rank.
        return sum(comm.waited_s for comm in self.comm.family if not is_level(comm))

    def settle(self) -> None:
        """Compare the ranks, and set `summary` on rank 0. Collective.

        It stays None with one rank or only one step.
        """
        by_rank = self.comm.gather_object((self.waited_s, self.spent_s))
        times = (by_rank or [])[: self.comm.size - self.servers]
        if len(times) > 1 and all(spent_s for _, spent_s in times):
            self.summary = find_straggler(
                [waited_s for waited_s, _ in times], max(spent_s for _, spent_s in times)
            )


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

    total_s, min_s: the sum and the minimum of all ranks' waiting times.
    """
    return (total_s - min_s) / (ranks - 1) - min_s


def row(summary: dict[str, Any]) -> list[tuple[str, str]]:
    """Return the final table's row about waiting; an empty list if waiting cost little."""
    waiting = summary.get("waiting")
    if waiting is None or waiting["share"] < MIN_SHOWN_FRACTION:
        return []
    cost_s = waiting["cost_s"]
    cost = f"{cost_s:.1f} s" if cost_s >= 1 else f"{1e3 * cost_s:.0f} ms"
    share = waiting["share"]
    text = f"ranks waited {cost} ({share:.0%} of the steps' time) for rank {waiting['late_rank']}"
    return [("waiting", text)]
