"""The link between nodes as MPI's messages use it, within the benchmark's time and memory."""

from __future__ import annotations

from hpcai.bench.setting import BenchSetting
from hpcai.bench.sweep import LeftOut
from hpcai.bench.timing import Budget
from hpcai.comm.executors.links import MEASURED_BYTES, NodeLink

ARRAYS = 2
"""A rank's array, and MPI's buffers."""


def measure(setting: BenchSetting, budget: Budget) -> tuple[NodeLink | None, LeftOut | None]:
    """Return latency and bandwidth, and the first size of a rank that did not fit. Collective."""
    rails = setting.comm.layout.smallest
    sizes = [size for size in MEASURED_BYTES if ARRAYS * size <= rails * setting.rank_bytes]
    left_s = budget.left_s()
    link = None
    if sizes and left_s > 0:
        link = setting.comm.runner.links.measure(sizes, left_s, by_mpi=True)
    for size in MEASURED_BYTES:
        if link is None or size > link.nbytes:
            return link, LeftOut(size // rails, "time" if size in sizes else "memory")
    return link, None
