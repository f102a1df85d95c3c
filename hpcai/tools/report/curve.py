"""The values of one name over the steps of a run, in bounded memory."""

from __future__ import annotations

import math
from typing import NamedTuple

import numpy as np

MAX_BINS = 1 << 15
"""A curve keeps this many values singly. Beyond that it merges them into bins."""

LARGEST = 1e290
"""Means and axes clip values to this magnitude, so that a diverged run overflows no sum."""


class Bins(NamedTuple):
    """Groups of consecutive values.

    Attributes:
        step: the first step of each bin.
        finite, total: the number and the sum of its finite values.
        low, high: their minimum and maximum; NaN if there are none.
    """

    step: np.ndarray
    finite: np.ndarray
    total: np.ndarray
    low: np.ndarray
    high: np.ndarray

    @classmethod
    def of(cls, steps: np.ndarray, values: np.ndarray) -> Bins:
        """Return a bin for each value."""
        is_finite = np.isfinite(values)
        total = np.where(is_finite, values, 0.0).clip(-LARGEST, LARGEST)
        extremes = np.where(is_finite, values, np.nan)
        return cls(steps, is_finite.astype(np.float64), total, extremes, extremes)

    @property
    def mean(self) -> np.ndarray:
        """The mean of each bin; NaN if it has no finite value."""
        return self.total / np.where(self.finite > 0, self.finite, np.nan)

    def merged(self, width: int) -> Bins:
        """Return a bin for each `width` of these."""
        return self.merged_at(np.arange(0, len(self.step), width))

    def merged_at(self, bin_starts: np.ndarray) -> Bins:
        """Return the bins that begin at these indices."""
        return Bins(
            step=self.step[bin_starts],
            finite=np.add.reduceat(self.finite, bin_starts),
            total=np.add.reduceat(self.total, bin_starts),
            low=np.fmin.reduceat(self.low, bin_starts),
            high=np.fmax.reduceat(self.high, bin_starts),
        )


class Curve:
    """A name's values.

    count: the number of steps that have one. last: the value of the last of them.
    """

    def __init__(self) -> None:
        self.bins = Bins.of(np.empty(0), np.empty(0))
        self.count = 0
        self.last = math.nan
        self._width = 1

    def extend(self, steps: np.ndarray, values: np.ndarray) -> None:
        """Add the values of later steps; at least one."""
        self.count += len(values)
        self.last = float(values[-1])
        added = Bins.of(steps, values).merged(self._width)
        self.bins = Bins(*map(np.concatenate, zip(self.bins, added, strict=True)))
        while len(self.bins.step) > MAX_BINS:
            self.bins = self.bins.merged(2)
            self._width *= 2

    @property
    def finite(self) -> int:
        """The number of finite values."""
        return int(self.bins.finite.sum())

    @property
    def total(self) -> float:
        """The sum of the finite values."""
        return float(self.bins.total.sum())

    def extremes(self) -> tuple[float, float] | None:
        """Return the lowest and the highest finite value; None if there is none."""
        if not self.finite:
            return None
        return float(np.nanmin(self.bins.low)), float(np.nanmax(self.bins.high))
