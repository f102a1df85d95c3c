"""The sizes up to which ordinary arrays go through shared segments instead of cross-memory attach.

A copy through a segment that stays in the cache needs no system call; cross-memory attach moves
each element once. Which is faster depends on the collective, the size and the processor. `python -m
hpcai.doctor --tune` measures the limits; until then the defaults for the processor's vendor apply.
With more ranks the limits rise, since each system call moves only one rank's piece of an array.
"""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from hpcai.comm.algorithms import node_counter
from hpcai.comm.base import tuning_cache
from hpcai.common.text import counted

FILE = "node"
"""The name of the cache file with the limits."""


class Limits(NamedTuple):
    """The limit of each collective, in bytes."""

    allreduce: int
    reduce_scatter: int
    allgather: int
    broadcast: int
    alltoall: int


FEW = 3
"""Up to this many ranks a vendor's first set of limits applies.

The second set was measured with 4 ranks on 2 cores.
"""

VENDOR_LIMITS = {
    "AuthenticAMD": (
        Limits(
            allreduce=8 << 20,
            reduce_scatter=8 << 20,
            allgather=2 << 20,
            broadcast=2 << 20,
            alltoall=8 << 20,
        ),
        Limits(
            allreduce=8 << 20,
            reduce_scatter=8 << 20,
            allgather=4 << 20,
            broadcast=512 << 10,
            alltoall=256 << 10,
        ),
    ),
    "GenuineIntel": (
        Limits(
            allreduce=256 << 10,
            reduce_scatter=256 << 10,
            allgather=256 << 10,
            broadcast=32 << 10,
            alltoall=128 << 10,
        ),
        Limits(
            allreduce=128 << 10,
            reduce_scatter=256 << 10,
            allgather=256 << 10,
            broadcast=32 << 10,
            alltoall=128 << 10,
        ),
    ),
}
"""The untuned limits of each vendor, for few ranks and for more."""

DEFAULT_LIMITS = (
    Limits(1 << 20, 1 << 20, 256 << 10, 128 << 10, 512 << 10),
    VENDOR_LIMITS["GenuineIntel"][1],
)


def key(ranks: int) -> str:
    """Return the cache's key, which names the number of ranks and the machine."""
    return f"{counted(ranks, 'rank')} on {tuning_cache.machine()}"


def limits(ranks: int) -> tuple[Limits, str]:
    """Return the limits, and their origin: "$HPCAI_STAGED_BYTES", "tuned" or "untuned"."""
    if setting := os.environ.get("HPCAI_STAGED_BYTES"):
        return uniform_limits(int(setting)), "$HPCAI_STAGED_BYTES"
    tuned = _read().get(key(ranks))
    for_few, for_many = VENDOR_LIMITS.get(tuning_cache.vendor(), DEFAULT_LIMITS)
    found = tuned or (for_few if ranks <= FEW else for_many)
    if ranks > 2:
        floors = (node_counter.min_staged_bytes(kind, ranks) for kind in Limits._fields)
        found = Limits(*map(max, found, floors))
    return found, "untuned" if tuned is None else "tuned"


def uniform_limits(nbytes: int) -> Limits:
    """Return the same limit for all collectives."""
    return Limits(*[nbytes] * len(Limits._fields))


def best_limit(sizes: Sequence[int], staged: Sequence[float], reached: Sequence[float]) -> int:
    """Return the limit with the least sum of relative times.

    Args:
        sizes: the measured sizes, ascending.
        staged, reached: the seconds at each size through segments and by cross-memory attach.

    >>> best_limit([1, 2, 4], staged=[1.0, 3.0, 8.0], reached=[2.0, 3.1, 6.0])
    2
    """
    fastest = [min(pair) for pair in zip(staged, reached, strict=True)]
    costs = []
    for count in range(len(sizes) + 1):
        times = [*staged[:count], *reached[count:]]
        costs.append(sum(time / best for time, best in zip(times, fastest, strict=True)))
    chosen = costs.index(min(costs))
    return sizes[chosen - 1] if chosen else 0


def save(tuned: Limits, ranks: int) -> str:
    """Add or replace the limits of this machine in the cache; returns the file's path.

    Raises: OSError.
    """
    entries = _read() | {key(ranks): tuned}
    return str(
        tuning_cache.write(FILE, {name: limits._asdict() for name, limits in entries.items()})
    )


def _read() -> dict[str, Limits]:
    def parse(entry: Mapping[str, Any]) -> Limits:
        values = [entry[name] for name in Limits._fields]
        if not all(type(value) is int and value >= 0 for value in values):
            raise ValueError(values)
        return Limits(*values)

    return tuning_cache.read(FILE, parse)
