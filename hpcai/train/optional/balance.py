"""Load balancing (--balance auto): divide the global batch in proportion to the ranks' speeds.

A rank times its samples and the update, which takes as long for any share; waiting and
communication do not count. Every EVERY steps the timings join the all-reduce of the loss and the
votes, so that all ranks compute the same shares. The gradient is that of the global batch for any
shares, since it is a sum over samples (see step.py).
"""

from __future__ import annotations

import statistics
from collections.abc import Sequence
from typing import Any

from hpcai.strategies.strategy import PersistentArray

EVERY = 10
"""Steps between two updates of the shares."""

MIN_WEIGHT = 0.1
"""The smallest weight of a new timing in the running means."""

MIN_GAIN = 0.03
"""The shares change only if steps become this much shorter, so that noise does not move them."""

JUMP = 1.5
"""A timing that differs from its mean by this factor is an outlier.

One outlier is noise, and is ignored. Two in a row mean that a rank's speed has changed, and all
means start again.
"""

BISECTIONS = 40
"""The iterations of the search for the step's time in `optimal_shares`."""

MAX_SHARE = 1 << 40
"""A stored share of this size or more is taken as damage, and ignored."""


class Balance:
    """The shares, equal on all ranks, and this rank's timings.

    `shares` has each data-parallel rank's number of units of a full batch. A unit is a sample, or
    a fixed micro-batch.

    Args:
        units, targets: the numbers of units and of targets in a full batch.
        replica_ranks: the number of ranks that compute one replica, and so have the same samples.
    """

    def __init__(self, rank: int, ranks: int, units: int, targets: int, replica_ranks: int = 1):
        self.rank = rank
        self.units = units
        self.targets = targets
        self.replica_ranks = replica_ranks
        self.shares = equal_shares(units, ranks)
        # (seconds per unit, seconds of the update) of each step since the last exchange
        self._measured: list[tuple[float, float]] = []
        self._means: list[float] = []
        self._updates = 0
        self._last_was_outlier = False

    def record(self, samples_s: float, update_s: float, targets: int) -> None:
        """Record this rank's timings of a step whose global batch had `targets` targets.

        samples_s, update_s: the seconds that its samples and its update took.
        """
        local_units = max(1, self.shares[self.rank]) * targets / self.targets
        self._measured.append((samples_s / local_units, update_s))

    def timings(self, step: int) -> list[float]:
        """Return the numbers that this rank adds to the sums of a step; in most steps none.

        There is an entry for each rank's seconds per unit and one for each rank's update, and this
        rank fills in its own.
        """
        if (step + 1) % EVERY:
            return []
        ranks = len(self.shares)
        timings = [0.0] * (2 * ranks)
        if self._measured:  # medians, since a step may be late for another reason
            unit_times, update_times = zip(*self._measured, strict=True)
            timings[self.rank] = statistics.median(unit_times) / self.replica_ranks
            timings[ranks + self.rank] = statistics.median(update_times) / self.replica_ranks
        self._measured.clear()
        return timings

    def rebalance(self, timings: Sequence[float]) -> bool:
        """Change the shares if that makes steps shorter; return whether they have changed.

        timings: the sums over all ranks of `timings()`: each rank's seconds per unit, then each
            rank's seconds of the update.
        """
        ranks = len(self.shares)
        if len(timings) != 2 * ranks or not all(timings[:ranks]) or self.units < ranks:
            return False
        is_outlier = any(
            max(mean, new) > JUMP * min(mean, new)
            for mean, new in zip(self._means[:ranks], timings, strict=False)
        )
        speed_changed = is_outlier and self._last_was_outlier
        self._last_was_outlier = is_outlier
        if is_outlier and not speed_changed:
            return False
        self._updates = 1 if speed_changed else self._updates + 1
        weight = max(MIN_WEIGHT, 1 / self._updates)
        self._means = [
            mean + weight * (float(new) - mean)
            for mean, new in zip(self._means or timings, timings, strict=True)
        ]
        unit_s = self._means[:ranks]
        update_s = self._means[ranks:]
        shares = optimal_shares(self.units, unit_s, update_s)
        current_step_s = step_s(self.shares, unit_s, update_s)
        if current_step_s <= (1 + MIN_GAIN) * step_s(shares, unit_s, update_s):
            return False
        self.shares = shares
        return True

    def among(self, alive: Sequence[int], ranks: int) -> tuple[int, ...]:
        """Return the shares of the surviving ranks and of new ranks after them, `ranks` in all.

        A new rank gets the mean.
        """
        surviving = [max(1, self.shares[rank]) for rank in alive]
        mean = sum(surviving) / len(surviving)
        new_ranks = ranks - len(surviving)
        return proportional_shares(self.units, surviving + [mean] * new_ranks)

    def persistent(self) -> PersistentArray:
        """Return the shares as persistent state.

        On another number of ranks a run starts with equal shares.
        """

        def put(counter: Any) -> None:
            """Take over stored shares, if they are valid for this number of ranks."""
            valid = isinstance(counter, list) and all(
                type(share) is int and 0 < share < MAX_SHARE for share in counter
            )
            if valid and len(counter) == len(self.shares):
                # the batch size may have changed
                self.shares = proportional_shares(self.units, counter)

        return PersistentArray("shares", "counter", counter=list(self.shares), put=put)


def equal_shares(units: int, ranks: int) -> tuple[int, ...]:
    """Return shares that differ by one unit at most, as data/sharding.py cuts them by default."""
    return tuple(units * (i + 1) // ranks - units * i // ranks for i in range(ranks))


def proportional_shares(units: int, parts: Sequence[float]) -> tuple[int, ...]:
    """Return shares in proportion to `parts`, at least a unit each.

    With fewer units than ranks the shares are equal.

    >>> proportional_shares(12, [40, 20, 20]), proportional_shares(2, [5, 1, 1])
    ((6, 3, 3), (0, 1, 1))
    """
    if units < len(parts):
        return equal_shares(units, len(parts))
    return optimal_shares(units, [1 / part for part in parts], [0.0] * len(parts))


def step_s(shares: Sequence[int], unit_s: Sequence[float], update_s: Sequence[float]) -> float:
    """Return the seconds until the last rank is done.

    unit_s, update_s: each rank's seconds for a unit and for the update.
    """
    return max(
        share * unit + update for share, unit, update in zip(shares, unit_s, update_s, strict=True)
    )


def optimal_shares(
    units: int, unit_s: Sequence[float], update_s: Sequence[float]
) -> tuple[int, ...]:
    """Return the shares that minimize `step_s`, at least a unit each.

    There must be at least as many units as ranks.

    >>> optimal_shares(12, [1.0, 2.0, 1.0], [0.0, 0.0, 0.0])
    (5, 2, 5)
    """

    def units_done_by(end_s: float) -> list[int]:
        return [
            max(1, int((end_s - rank_update_s) / rank_unit_s))
            for rank_unit_s, rank_update_s in zip(unit_s, update_s, strict=True)
        ]

    # Bisect for the latest time by which the ranks finish no more than `units` together.
    low_s = 0.0
    high_s = max(update_s) + 2 * units * max(unit_s)
    for _ in range(BISECTIONS):
        middle_s = (low_s + high_s) / 2
        if sum(units_done_by(middle_s)) <= units:
            low_s = middle_s
        else:
            high_s = middle_s
    shares = units_done_by(low_s)

    # Ties leave units over. They go to the ranks that would finish one more unit soonest.
    soonest = sorted(
        range(len(shares)), key=lambda rank: update_s[rank] + (shares[rank] + 1) * unit_s[rank]
    )
    for rank in soonest[: units - sum(shares)]:
        shares[rank] += 1
    return tuple(shares)
