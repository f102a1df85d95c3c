"""Shares of the global batch by the ranks' speeds (--balance auto), so that no rank waits for a
slower one.

A rank measures the time of its samples, and of the update, which is the same for any share; waiting
and communication do not count. Every EVERY steps ranks add their timings to a sum that the step
makes anyway, beside the votes, so that all ranks compute the same shares. The gradient is that of
the global batch for any shares, since it is a sum over samples (see step.py).
"""

from __future__ import annotations

import statistics
from collections.abc import Sequence
from typing import Any

from hpcai.strategies.strategy import PersistentArray

EVERY = 10
"""Steps between two updates of the shares."""

MIN_WEIGHT, MIN_GAIN = 0.1, 0.03
"""The least weight of new timings in running means, and by how much steps must become shorter for
the shares to change.

Both keep noise from moving the shares.
"""

JUMP = 1.5
"""If a rank's timings differ from their mean by this factor twice in a row, the rank's speed has
changed, and all means start again.

A single outlier is noise, and is ignored.
"""


class Balance:
    """The shares, equal on all ranks, and this rank's timings.

    shares: for each data-parallel rank its units of a full batch. A unit is a sample, or a fixed
    micro-batch.
    """

    def __init__(self, rank: int, ranks: int, units: int, targets: int, replica_ranks: int = 1):
        """units, targets: of a full batch.

        replica_ranks: the number of ranks that have the samples of one data-parallel rank.
        """
        self.rank = rank
        self.units = units
        self.targets = targets
        self.replica_ranks = replica_ranks
        self.shares = equal_shares(units, ranks)
        self._measured: list[tuple[float, float]] = []
        self._means: list[float] = []
        self._updates = 0
        self._jumped = False

    def record(self, samples_s: float, update_s: float, targets: int) -> None:
        """Record this rank's seconds for its samples and for the update, in a step whose global
        batch had `targets` targets.
        """
        share = max(1, self.shares[self.rank]) * targets / self.targets
        self._measured.append((samples_s / share, update_s))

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
            of_samples, of_updates = (
                statistics.median(column) for column in zip(*self._measured, strict=True)
            )
            timings[self.rank], timings[ranks + self.rank] = (
                of_samples / self.replica_ranks,
                of_updates / self.replica_ranks,
            )
        self._measured.clear()
        return timings

    def rebalance(self, timings: Sequence[float]) -> bool:
        """Change the shares if that makes steps shorter; return whether they have changed.

        timings: the sums over all ranks.
        """
        ranks = len(self.shares)
        if len(timings) != 2 * ranks or not all(timings[:ranks]) or self.units < ranks:
            return False
        jumps = any(
            max(mean, new) > JUMP * min(mean, new)
            for mean, new in zip(self._means[:ranks], timings, strict=False)
        )
        again = jumps and self._jumped
        self._jumped = jumps
        if jumps and not again:
            return False
        self._updates = 1 if again else self._updates + 1
        weight = max(MIN_WEIGHT, 1 / self._updates)
        self._means = [
            mean + weight * (float(new) - mean)
            for mean, new in zip(self._means or timings, timings, strict=True)
        ]
        times = self._means[:ranks], self._means[ranks:]
        shares = optimal_shares(self.units, *times)
        if step_s(self.shares, *times) <= (1 + MIN_GAIN) * step_s(shares, *times):
            return False
        self.shares = shares
        return True

    def among(self, alive: Sequence[int], ranks: int) -> tuple[int, ...]:
        """Return the shares of the surviving ranks and of new ranks after them, `ranks` in all.

        A new rank gets the mean.
        """
        left = [max(1, self.shares[rank]) for rank in alive]
        return proportional_shares(
            self.units, [*left, *[sum(left) / len(left)] * (ranks - len(left))]
        )

    def persistent(self) -> PersistentArray:
        """Return the shares as persistent state.

        On another number of ranks a run starts with equal shares.
        """

        def put(counter: Any) -> None:
            valid = isinstance(counter, list) and all(
                type(share) is int and 0 < share < 1 << 40 for share in counter
            )
            if valid and len(counter) == len(self.shares):
                # the batch size may have changed
                self.shares = proportional_shares(self.units, counter)

        return PersistentArray("shares", "counter", counter=list(self.shares), put=put)


def equal_shares(units: int, ranks: int) -> tuple[int, ...]:
    """Return shares that differ by one unit at most, cut as without a balance (see
    data/sharding.py).
    """
    return tuple(units * (i + 1) // ranks - units * i // ranks for i in range(ranks))


def proportional_shares(units: int, parts: Sequence[float]) -> tuple[int, ...]:
    """Return shares in proportion to `parts`, at least a unit each; equal ones if there are fewer
    units than ranks.

    >>> proportional_shares(12, [40, 20, 20]), proportional_shares(2, [5, 1, 1])
    ((6, 3, 3), (0, 1, 1))
    """
    return (
        optimal_shares(units, [1 / part for part in parts], [0.0] * len(parts))
        if units >= len(parts)
        else equal_shares(units, len(parts))
    )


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
    """Return the shares with which the last rank is done as early as possible, at least a unit
    each.

    Arguments: see `step_s`.

    There must be at least as many units as ranks.

    >>> optimal_shares(12, [1.0, 2.0, 1.0], [0.0, 0.0, 0.0])
    (5, 2, 5)
    """

    def done_by(end: float) -> list[int]:
        return [
            max(1, int((end - fixed) / seconds))
            for seconds, fixed in zip(unit_s, update_s, strict=True)
        ]

    low = 0.0
    high = max(update_s) + 2 * units * max(unit_s)
    for _ in range(40):
        middle = (low + high) / 2
        low, high = (middle, high) if sum(done_by(middle)) <= units else (low, middle)
    shares = done_by(low)
    soonest = sorted(
        range(len(shares)), key=lambda rank: update_s[rank] + (shares[rank] + 1) * unit_s[rank]
    )
    # ranks that would be done with one more unit at the same time
    for rank in soonest[: units - sum(shares)]:
        shares[rank] += 1
    return tuple(shares)
