"""Uneven parts between nodes, padded to a power of two so that an ordinary collective sends them.

A schedule for exact counts takes longer to make than short parts take to travel. So short parts are
padded in a call in which any rank's counts have changed. Each count that travels has a *tag* in its
high bits, from which all ranks make the same decision.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

import numpy as np

from hpcai.comm.algorithms.schedule import Call
from hpcai.comm.executors.dispatch import PADDED, Dispatch
from hpcai.comm.executors.plan_cache import Plan
from hpcai.comm.executors.runner import NOTHING, ordinary
from hpcai.core.xp import Array

TAG_SHIFT = 55
COUNT_MASK = (1 << TAG_SHIFT) - 1
CHANGED = 1 << 61
"""A tag holds the bit length of the rank's largest count, and above it this flag."""

BYTES_PER_NODE = 256 << 10
MAX_BYTES = 16 << 20
"""The limits of a padded array. Making a schedule takes time for each node."""


def tag(largest_count: int, has_changed: bool) -> int:
    """Return what a rank adds to its counts."""
    return largest_count.bit_length() << TAG_SHIFT | (CHANGED if has_changed else 0)


def capacity(dispatch: Dispatch, tagged: list[int], row_bytes: int) -> int:
    """Return the rows of a padded part; 0 if the parts travel as they are.

    tagged: a count from each rank.
    """
    if dispatch.size == 1 or max(tagged) < CHANGED:
        return 0
    max_bit_length = max(count & ~CHANGED for count in tagged) >> TAG_SHIFT
    rows = 1 << max_bit_length
    limit = min(MAX_BYTES, BYTES_PER_NODE * len(dispatch.runner.layout.nodes))
    return rows if dispatch.size * rows * row_bytes <= limit else 0


def allgather(
    dispatch: Dispatch,
    opening: Plan,
    rows: int,
    source: Array,
    received: Sequence[int],
    result: Array,
) -> None:
    """Concatenate all ranks' sources in `result`. rows: the capacity."""
    slots = np.zeros((dispatch.size, rows, *source.shape[1:]), source.dtype)
    slots[dispatch.rank, : len(source)] = source
    _exchange(dispatch, opening, "allgather", slots, received, result)


def alltoall(
    dispatch: Dispatch,
    opening: Plan,
    rows: int,
    source: Array,
    sent: Sequence[int],
    received: Sequence[int],
    result: Array,
) -> None:
    """Concatenate all ranks' parts for this rank in `result`. rows: the capacity."""
    slots = np.zeros((dispatch.size, rows, *source.shape[1:]), source.dtype)
    start = 0
    for rank, count in enumerate(sent):
        slots[rank, :count] = source[start : start + count]
        start += count
    _exchange(dispatch, opening, "alltoall", slots, received, result)


def _exchange(
    dispatch: Dispatch,
    opening: Plan,
    kind: str,
    slots: Array,
    received: Sequence[int],
    result: Array,
) -> None:
    """Run an all-gather or all-to-all on padded parts, and concatenate them without the padding.

    Args:
        opening: the plan that exchanged the counts.
        slots: (ranks, capacity, ...), with a padded part for each rank; changed in place.
        received: the true number of rows from each rank.
    """
    key = ("padded", opening.digest, slots.shape[1])
    plan = dispatch.plans.get(key)
    if plan is None:
        build = ordinary(Call(kind, math.prod(slots.shape), slots.itemsize))
        plan = dispatch.plans.keep(key, dispatch.plan(opening.call, PADDED, build))
    dispatch.run_plan(plan, slots, NOTHING)
    start = 0
    for rank, count in enumerate(received):
        result[start : start + count] = slots[rank, :count]
        start += count
