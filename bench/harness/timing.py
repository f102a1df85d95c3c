"""Timing. `interleaved` is that of `python -m hpcai.bench`: the sides take turns."""

from __future__ import annotations

import statistics
from collections.abc import Mapping
from time import perf_counter
from typing import TYPE_CHECKING, Any

import numpy as np

from hpcai.bench.timing import Work, interleaved

if TYPE_CHECKING:
    from hpcai.comm.communicator import Communicator

__all__ = ["interleaved", "max_over_ranks", "medians", "seconds_per_call", "slowest_rank_seconds"]


def seconds_per_call(call: Work, calls: int = 1) -> float:
    """Return the mean time of consecutive calls on this rank."""
    begin = perf_counter()
    for _ in range(calls):
        call()
    return (perf_counter() - begin) / calls


def slowest_rank_seconds(comm: Communicator, call: Work, calls: int = 1) -> float:
    """Return the slowest rank's mean time of calls that start after a barrier. Collective."""
    comm.barrier()
    return max_over_ranks(comm, seconds_per_call(call, calls))


def max_over_ranks(comm: Communicator, value: float) -> float:
    """Return the largest of the ranks' values. Collective."""
    return float(comm.allreduce(np.array([value]), "max")[0])


def medians(times: Mapping[Any, list[float]], scale: float = 1.0) -> dict[Any, float]:
    """Return each side's median time. A scale of 1e3 gives milliseconds."""
    return {side: scale * statistics.median(seconds) for side, seconds in times.items()}
