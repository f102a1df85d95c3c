"""Statistics of all ranks during a run: waiting, compression residuals, energy, disk space.

Rank 0 requests them every few seconds by a vote (see signals.py), so that all ranks combine them
after the same step.
"""

from __future__ import annotations

import contextlib
import math
import os
import shutil
from collections.abc import Mapping
from pathlib import Path
from time import perf_counter
from typing import Any, NamedTuple

import numpy as np

from hpcai.comm import Communicator, stragglers
from hpcai.comm.launch import host
from hpcai.common.xp import namespace
from hpcai.monitor import energy
from hpcai.strategies.strategy import find_state
from hpcai.train.replica import Replica

INTERVAL_S = 10.0
"""Seconds between two gatherings of the statistics."""

MAX_OVERHEAD = 1e-3
"""Statistics are gathered less often if they take more than this fraction of the time."""

MIN_SPAN_S = 1.0
"""The waiting fraction of a shorter interval is noise, and is not reported."""

MAX_LISTED_RANKS = 64
"""With more ranks, waiting times are not reported by rank; only the slowest rank is named."""


class RankTotals(NamedTuple):
    """The statistics of some ranks since the last time.

    Parameter servers always wait, so they count only for the last two fields.

    waited_s: the sum of the waiting times.
    least_waited: the shortest of them, and its rank.
    by_rank: (rank, waiting time) pairs; empty if there are more than MAX_LISTED_RANKS ranks.
    shortest_s, longest_s: the extremes of the times that ranks spent in steps.
    residual: the largest norm of a residual; None without error feedback.
    readings: each machine's energy reading.
    """

    waited_s: float = 0.0
    least_waited: tuple[float, int] = (math.inf, 0)
    by_rank: tuple[tuple[int, float], ...] = ()
    shortest_s: float = math.inf
    longest_s: float = 0.0
    residual: float | None = None
    readings: Mapping[str, energy.Reading] = {}

    def merge(self, other: RankTotals) -> RankTotals:
        """Return the statistics of both sets of ranks."""
        residuals = [norm for norm in (self.residual, other.residual) if norm is not None]
        return RankTotals(
            waited_s=self.waited_s + other.waited_s,
            least_waited=min(self.least_waited, other.least_waited),
            by_rank=tuple(sorted(self.by_rank + other.by_rank)),
            shortest_s=min(self.shortest_s, other.shortest_s),
            longest_s=max(self.longest_s, other.longest_s),
            residual=float(np.max(residuals)) if residuals else None,
            readings=energy.merge_by_machine(self.readings, other.readings),
        )


class RankStats:
    """This rank's statistics.

    folder: the run's folder, whose free space is reported.
    due: the time at which rank 0 requests the statistics again.
    """

    def __init__(self, replica: Replica, folder: Path):
        self.folder = folder
        self.due = perf_counter() + INTERVAL_S
        xp = namespace(replica.params)
        gpus = []
        if xp is not np:
            from hpcai.monitor import nvidia

            gpus.append(lambda: nvidia.gpu(xp.cuda.Device().pci_bus_id))
        self.meter = energy.Meter(energy.rapl, *gpus)
        self.energy = dict[str, Any]()
        self.machine = host.boot_id() or os.uname().nodename
        self._reported_waited_s = 0.0
        self._reported_spent_s = 0.0

    def restart(self) -> None:
        """Reset the waiting times, after the set of ranks has changed."""
        self._reported_waited_s = 0.0
        self._reported_spent_s = 0.0

    def compare(
        self, replica: Replica, comm: Communicator, waiting: stragglers.WaitTimer
    ) -> dict[str, Any]:
        """Return the statistics of all ranks, as the values of the event "ranks". Collective."""
        workers = comm.size - waiting.servers
        started = perf_counter()
        waited_s = waiting.waited_s - self._reported_waited_s
        spent_s = waiting.spent_s - self._reported_spent_s
        self._reported_waited_s = waiting.waited_s
        self._reported_spent_s = waiting.spent_s
        local = RankTotals(
            residual=residual_norm(replica), readings={self.machine: self.meter.read()}
        )
        if comm.rank < workers:
            local = local._replace(
                waited_s=waited_s,
                least_waited=(waited_s, comm.rank),
                by_rank=((comm.rank, waited_s),) if workers <= MAX_LISTED_RANKS else (),
                shortest_s=spent_s,
                longest_s=spent_s,
            )
        collecting_s = perf_counter() - started
        totals = comm.allreduce_object(local, RankTotals.merge)
        self.due = perf_counter() + max(INTERVAL_S, collecting_s / MAX_OVERHEAD)
        self.energy = energy.sum_over_machines(list(totals.readings.items()))
        # Only rank 0 asks, since this is a request to the shared file system.
        free_bytes = None
        if comm.rank == 0:
            with contextlib.suppress(OSError):
                free_bytes = shutil.disk_usage(self.folder).free
        values: dict[str, Any] = {
            "energy": self.energy,
            "residual": totals.residual,
            "free_bytes": free_bytes,
        }
        if workers > 1 and totals.by_rank:
            values["waited_s"] = [waited_s for _, waited_s in totals.by_rank]
        if workers > 1 and totals.shortest_s > MIN_SPAN_S:
            min_waited_s, late_rank = totals.least_waited
            cost_s = stragglers.straggler_cost_s(totals.waited_s, min_waited_s, workers)
            values |= {"waiting_share": cost_s / totals.longest_s, "late_rank": late_rank}
        return values


def residual_norm(replica: Replica) -> float | None:
    """Return the norm of this rank's residual over all buckets; None without error feedback."""
    if replica.settings.compress == "none":
        return None
    from hpcai.strategies.wrappers import compressed

    compression = find_state(replica.state, compressed.CompressionState)
    if compression is None:
        return None
    norms = [reducer.residual_norm(replica.mesh.dp) for reducer in compression.reducers]
    known = [norm for norm in norms if norm is not None]
    return math.hypot(*known) if known else None
