"""The ranks' figures while a run goes on: how long each waited, the gradients that compression still owes, energy.

Rank 0 asks for them every few seconds by a vote (see votes.py), so that all ranks gather them after the same step.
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

EVERY_S = 10.0
"""How often ranks compare their figures."""

COST = 1e-3
"""They do so less often if it takes more than this share of the time, as with very large residuals."""

ENOUGH_S = 1.0
"""Shares of a shorter time are noise, and are not told."""

MOST_RANKS = 64
"""With more ranks than this only the latest one is named."""


class Comparing:
    """This rank's figures, and when rank 0 asks for them again."""

    def __init__(self, replica: Replica, folder: Path):
        """folder: that of the run, whose free space is told."""
        self.folder, self.due = folder, perf_counter() + EVERY_S
        xp = namespace(replica.params)
        gpus = [] if xp.__name__ != "cupy" else [lambda: nvidia.gpu(xp.cuda.Device().pci_bus_id)]
        self.meter, self.energy = energy.Meter(energy.rapl, *gpus), dict[str, Any]()
        self.machine, self.before = host.boot_id() or os.uname().nodename, (0.0, 0.0)

    def restart(self) -> None:
        """Begin anew with the times of waiting, after the ranks have changed."""
        self.before = 0.0, 0.0

    def compare(self, replica: Replica, comm: Communicator, waiting: stragglers.Waiting) -> dict[str, Any]:
        """Return the figures of all ranks, as event "ranks" has them. Collective."""
        began, times = perf_counter(), (waiting.waited_s, waiting.spent_s)
        since, self.before = [now - before for now, before in zip(times, self.before, strict=True)], times
        told = (*since, residual(replica, comm), (self.machine, self.meter.read()))
        spent_s = perf_counter() - began
        found = comm.allgather_object(told)
        self.due = perf_counter() + max(EVERY_S, spent_s / COST)
        waited, spent, owed, readings = zip(*found, strict=True)
        known = [one for one in owed if one is not None]
        self.energy = energy.together(readings)
        values = {"energy": self.energy, "residual": max(known, default=None), "free_bytes": self._free_bytes()}
        workers = comm.size - waiting.servers
        if 1 < workers <= MOST_RANKS:
            values["waited_s"] = list(waited[:workers])
        if workers > 1 and min(spent[:workers]) > ENOUGH_S:
            late = stragglers.summarised(list(waited[:workers]), max(spent[:workers]))
            values |= {"waiting_share": late["share"], "late_rank": late["late_rank"]}
        return values

    def _free_bytes(self) -> int | None:
        try:
            return shutil.disk_usage(self.folder).free
        except OSError:
            return None


def residual(replica: Replica, comm: Communicator) -> float | None:
    """Return the norm of the gradients that this rank's compression still owes; None without a memory."""
    reduced = find_state(replica.state, CompressionState)
    norms = [] if reduced is None else [reducer.residual_norm(comm) for reducer in reduced.reducers]
    known = [one for one in norms if one is not None]
    return math.hypot(*known) if known else None
