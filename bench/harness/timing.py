"""Timing. In `interleaved` the sides take turns, as in `hpcai bench`."""

from __future__ import annotations

import itertools
import statistics
from collections.abc import Mapping
from time import perf_counter
from typing import TYPE_CHECKING, Any

from hpcai.bench.timing import Referee, Work, rounds_of

if TYPE_CHECKING:
    from hpcai.comm.communicator import Communicator

REST_S = 0.01
"""After this time another library's threads have stopped spinning."""


def interleaved(
    comm: Referee,
    sides: Mapping[str, Work],
    rounds: int,
    inner: int,
    uncounted: int = 1,
    prepare: Mapping[str, Work] | None = None,
) -> dict[str, list[float]]:
    """Return each side's seconds per call in each round, with a pause before each turn."""
    endless = rounds_of(comm, sides, inner, uncounted, prepare, REST_S)
    timed = list(itertools.islice(endless, rounds))
    return {name: [seconds[name] for seconds in timed] for name in sides}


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
    return comm.allreduce(float(value), "max")


def medians(times: Mapping[Any, list[float]], scale: float = 1.0) -> dict[Any, float]:
    """Return each side's median time. A scale of 1e3 gives milliseconds."""
    return {side: scale * statistics.median(seconds) for side, seconds in times.items()}
