"""Shares of the global batch by the ranks' speeds (--balance auto), so that no rank waits for a slower one.

A rank measures how long it works for its samples and how long for the update, which takes the same time for any share; waiting
and communication do not count. After every EVERY steps ranks tell each other their figures, beside the votes in a sum that the
step makes anyway, so that all find the same shares. The gradient is that of the global batch for any shares, since it is a sum
over samples (see step.py).
"""

from __future__ import annotations

import statistics
from collections.abc import Sequence
from typing import Any

from hpcai.strategies.strategy import PersistentArray

EVERY = 10
"""Steps between two looks at the shares."""

MIN_WEIGHT, MIN_GAIN = 0.1, 0.03
"""The least weight of new figures in running means, and by how much steps must become shorter for the shares to change. Both keep
noise from moving the shares.
"""

JUMP = 1.5
"""If a rank's figures are so many times larger or smaller than their mean twice in a row, the rank has another speed now, and all
means begin anew. Once is noise, and is left out.
"""


class Balance:
    """The shares, equal on all ranks, and this rank's figures.

    shares: for each data-parallel rank its units of a full batch. A unit is a sample, or a fixed micro-batch.
    """

    def __init__(self, rank: int, ranks: int, units: int, targets: int, of_a_replica: int = 1):
        """units, targets: of a full batch. of_a_replica: the ranks that have the samples of one data-parallel rank."""
        self.rank, self.units, self.targets, self.replica_ranks = rank, units, targets, of_a_replica
        self.shares = equal_shares(units, ranks)
        self._measured: list[tuple[float, float]] = []
        self._means: list[float] = []
        self._updates = 0
        self._jumped = False

    def record(self, samples_s: float, update_s: float, targets: int) -> None:
        """Note how long this rank has worked for its samples in a step whose global batch had so many targets, and how long for
        the update.
        """
        share = max(1, self.shares[self.rank]) * targets / self.targets
        self._measured.append((samples_s / share, update_s))

    def timings(self, step: int) -> list[float]:
        """Return what this rank adds to the sums of a step, in most steps nothing: a place for each rank's seconds for a unit and
        one for each rank's update, of which this rank fills in its own.
        """
        if (step + 1) % EVERY:
            return []
        ranks = len(self.shares)
        found = [0.0] * (2 * ranks)
        if self._measured:  # medians, since a step may be late for another reason
            of_samples, of_updates = (statistics.median(some) for some in zip(*self._measured, strict=True))
            found[self.rank], found[ranks + self.rank] = of_samples / self.replica_ranks, of_updates / self.replica_ranks
        self._measured.clear()
        return found

    def rebalance(self, told: Sequence[float]) -> bool:
        """Change the shares if that makes steps shorter; return whether they have changed. told: the sums over all ranks."""
        ranks = len(self.shares)
        if len(told) != 2 * ranks or not all(told[:ranks]) or self.units < ranks:
            return False
        jumps = any(max(mean, new) > JUMP * min(mean, new) for mean, new in zip(self._means[:ranks], told, strict=False))
        again, self._jumped = jumps and self._jumped, jumps
        if jumps and not again:
            return False
        self._updates = 1 if again else self._updates + 1
        weight = max(MIN_WEIGHT, 1 / self._updates)
        self._means = [mean + weight * (float(new) - mean) for mean, new in zip(self._means or told, told, strict=True)]
        times = self._means[:ranks], self._means[ranks:]
        found = optimal_shares(self.units, *times)
        if step_s(self.shares, *times) <= (1 + MIN_GAIN) * step_s(found, *times):
            return False
        self.shares = found
        return True

    def among(self, alive: Sequence[int], ranks: int) -> tuple[int, ...]:
        """Return the shares of these ranks and of new ones behind them, `ranks` in all. A new rank begins with the mean."""
        left = [max(1, self.shares[rank]) for rank in alive]
        return proportional_shares(self.units, [*left, *[sum(left) / len(left)] * (ranks - len(left))])

    def persistent(self) -> PersistentArray:
        """Return the shares as an entry of what outlives a step. On another number of ranks a run begins with equal shares."""

        def put(counter: Any) -> None:
            known = isinstance(counter, list) and all(type(one) is int and 0 < one < 1 << 40 for one in counter)
            if known and len(counter) == len(self.shares):
                self.shares = proportional_shares(self.units, counter)  # the batch may be another one

        return PersistentArray("shares", "counter", counter=list(self.shares), put=put)


def equal_shares(units: int, ranks: int) -> tuple[int, ...]:
    """Return shares that differ by one unit at most, cut as without a balance (see data/sharding.py)."""
    return tuple(units * (i + 1) // ranks - units * i // ranks for i in range(ranks))


def proportional_shares(units: int, parts: Sequence[float]) -> tuple[int, ...]:
    """Return shares in proportion to `parts`, at least a unit each; equal ones if there are fewer units than ranks.

    >>> proportional_shares(12, [40, 20, 20]), proportional_shares(2, [5, 1, 1])
    ((6, 3, 3), (0, 1, 1))
    """
    return (
        optimal_shares(units, [1 / one for one in parts], [0.0] * len(parts))
        if units >= len(parts)
        else equal_shares(units, len(parts))
    )


def step_s(shares: Sequence[int], each: Sequence[float], update: Sequence[float]) -> float:
    """Return the seconds until the last rank is done. each, update: for every rank its seconds for a unit and for the update."""
    return max(share * one + rest for share, one, rest in zip(shares, each, update, strict=True))


def optimal_shares(units: int, each: Sequence[float], update: Sequence[float]) -> tuple[int, ...]:
    """Return the shares with which the last rank is done as early as possible, at least a unit each. Arguments as of `step_s`.

    There must be as many units as ranks.

    >>> optimal_shares(12, [1.0, 2.0, 1.0], [0.0, 0.0, 0.0])
    (5, 2, 5)
    """

    def done_by(end: float) -> list[int]:
        return [max(1, int((end - rest) / one)) for one, rest in zip(each, update, strict=True)]

    low, high = 0.0, max(update) + 2 * units * max(each)
    for _ in range(40):
        middle = (low + high) / 2
        low, high = (middle, high) if sum(done_by(middle)) <= units else (low, middle)
    found = done_by(low)
    soonest = sorted(range(len(found)), key=lambda rank: update[rank] + (found[rank] + 1) * each[rank])
    for rank in soonest[: units - sum(found)]:  # ranks that would be done with one more unit at the same time
        found[rank] += 1
    return tuple(found)
