"""Checks of the settings that users give to the learning algorithms."""

from __future__ import annotations

import math
from collections.abc import Callable

from hpcai.common import memory
from hpcai.common.arguments import number, require, with_description
from hpcai.errors import UsageError

Rate = float | Callable[[int], float]
"""A learning rate, or a function of the iteration, from 0, such as a schedule of hpcai.optim."""

RATE = with_description(
    "a number above 0 or a function of the iteration",
    lambda lr: callable(lr) or number(above=0)(lr),
)


def rate_at(lr: Rate, iteration: int) -> float:
    """Return the learning rate of an iteration. Raises: UsageError."""
    rate = lr(iteration) if callable(lr) else lr
    require(lr=(rate, number(0, what=f"in iteration {iteration} a number")))
    return float(rate)


def require_memory(nbytes: int, subject: str, advice: str) -> None:
    """Raise UsageError if this process cannot allocate `nbytes`."""
    free = memory.available()
    if nbytes > free:
        needed_mib = math.ceil(nbytes / 2**20)
        free_mib = free // 2**20
        raise UsageError(
            f"{subject} needs {needed_mib:,} MiB on each rank, but {free_mib:,} MiB are free; "
            f"{advice}"
        )
