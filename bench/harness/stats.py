"""Statistics of sides that were timed in the same rounds.

Ratios are taken round by round, so that a slow phase of the machine cancels out.
"""

from __future__ import annotations

import random
import statistics
from collections.abc import Iterable

Interval = tuple[float, float, float]
"""A median, and the lower and upper end of its confidence interval."""


def paired_ratios(numerators: Iterable[float], denominators: Iterable[float]) -> list[float]:
    """Return the ratio of each round."""
    return [a / b for a, b in zip(numerators, denominators, strict=True)]


def median_ratio(numerators: Iterable[float], denominators: Iterable[float]) -> float:
    """Return the median of the rounds' ratios.

    >>> median_ratio([2, 9, 4], [1, 1, 1])
    4.0
    """
    return statistics.median(paired_ratios(numerators, denominators))


def median_with_interval(values: list[float]) -> Interval:
    """Return the median, and both ends of its 95 % bootstrap confidence interval."""
    rng = random.Random(0)
    medians = sorted(statistics.median(rng.choices(values, k=len(values))) for _ in range(2000))
    return statistics.median(values), medians[50], medians[-51]


def ratio_with_interval(numerators: Iterable[float], denominators: Iterable[float]) -> Interval:
    """Return the median of the rounds' ratios, and both ends of its 95 % interval."""
    return median_with_interval(paired_ratios(numerators, denominators))
