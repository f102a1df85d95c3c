"""Statistics of all ranks during a run: waiting times, the residual of compression, energy and free disk space.

Rank 0 requests them every few seconds by a vote (see signals.py), so that all ranks gather them after the same step.
"""

from __future__ import annotations

import math
import os
import shutil
from pathlib import Path
from time import perf_counter
from typing import Any

from hpcai.comm.communicator import Communicator
from hpcai.comm.launch import host
from hpcai.core.xp import namespace
from hpcai.monitor import energy, nvidia
from hpcai.strategies.strategy import find_state
from hpcai.strategies.wrappers.compressed import CompressionState
from hpcai.train.replica import Replica
from hpcai.train.reporting import stragglers

INTERVAL_S = 10.0
"""Seconds between two gatherings of the statistics."""

MAX_OVERHEAD = 1e-3
"""Statistics are gathered less often if they take more than this fraction of the time, as with very large residuals."""

MIN_SPAN_S = 1.0
"""The waiting fraction of a shorter interval is noise, and is not reported."""

MAX_LISTED_RANKS = 64
"""With more ranks than this, waiting times are not reported by rank; only the slowest rank is named."""


class RankStats:
    """This rank's statistics. due: the time at which rank 0 requests them again."""

    def __init__(self, replica: Replica, folder: Path):
        """folder: the run's folder, whose free space is reported."""
        self.folder, self.due = folder, perf_counter() + INTERVAL_S
        xp = namespace(replica.params)
        gpus = [] if xp.__name__ != "cupy" else [lambda: nvidia.gpu(xp.cuda.Device().pci_bus_id)]
        self.meter, self.energy = energy.Meter(energy.rapl, *gpus), dict[str, Any]()
        self.machine, self.before = host.boot_id() or os.uname().nodename, (0.0, 0.0)

    def restart(self) -> None:
        """Reset the waiting times, after the set of ranks has changed."""
        self.before = 0.0, 0.0

    def compare(self, replica: Replica, comm: Communicator, waiting: stragglers.WaitTimer) -> dict[str, Any]:
        """Return the statistics of all ranks, as the values of the event "ranks". Collective."""
        began, times = perf_counter(), (waiting.waited_s, waiting.spent_s)
        since, self.before = [now - before for now, before in zip(times, self.before, strict=True)], times
        local = (*since, residual_norm(replica), (self.machine, self.meter.read()))
        spent_s = perf_counter() - began
        by_rank = comm.allgather_object(local)
        self.due = perf_counter() + max(INTERVAL_S, spent_s / MAX_OVERHEAD)
        waited, spent, residuals, readings = zip(*by_rank, strict=True)
        norms = [norm for norm in residuals if norm is not None]
        self.energy = energy.sum_over_machines(readings)
        values = {"energy": self.energy, "residual": max(norms, default=None), "free_bytes": self._free_bytes()}
        workers = comm.size - waiting.servers
        if 1 < workers <= MAX_LISTED_RANKS:
            values["waited_s"] = list(waited[:workers])
        if workers > 1 and min(spent[:workers]) > MIN_SPAN_S:
            late = stragglers.find_straggler(list(waited[:workers]), max(spent[:workers]))
            values |= {"waiting_share": late["share"], "late_rank": late["late_rank"]}
        return values

    def _free_bytes(self) -> int | None:
        try:
            return shutil.disk_usage(self.folder).free
        except OSError:
            return None


def residual_norm(replica: Replica) -> float | None:
    """Return the norm of this rank's residual over all buckets; None without error feedback."""
    compression = find_state(replica.state, CompressionState)
    norms = [] if compression is None else [reducer.residual_norm(replica.mesh.dp) for reducer in compression.reducers]
    known = [norm for norm in norms if norm is not None]
    return math.hypot(*known) if known else None
