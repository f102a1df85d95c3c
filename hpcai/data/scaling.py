"""Standardisation: numbers as deviations from their mean, for columns of any size and spread that f64 holds."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

from hpcai.core.xp import Array

FAR = 1e15
"""The limit for distances from the mean, in deviations. No model can use numbers beyond it, whose squares soon leave f32."""

_ORDINARY = 300
"""A column whose largest magnitude is between 2^-300 and 2^300 needs no exponent: its squares and differences fit f64."""


class Scale(NamedTuple):
    """z = (x * 2^-exponent - mean) / deviation, for each column; 0 if the deviation is 0, since such a column has no information,
    and where x is NaN, as for a missing number, which is taken for the mean.

    mean, deviation: (columns,) f64; exponent: (columns,) integers, 0 but for columns of huge or tiny numbers.
    """

    mean: Array
    deviation: Array
    exponent: Array

    def apply(self, x: Array) -> Array:
        """Return z for x, both (rows, columns), in f64; infinite where f64 does not hold z."""
        with np.errstate(over="ignore", invalid="ignore"):
            z = np.ldexp(x, -self.exponent) if self.exponent.any() else np.array(x, np.float64)
            z -= self.mean
            z /= np.where(self.deviation > 0, self.deviation, np.inf)
        z[:, self.deviation == 0] = 0
        z[np.isnan(x)] = 0
        return z

    def described(self, column: int) -> dict[str, Any]:
        """Return one column's scaling, JSON-able."""
        found = {"mean": float(self.mean[column]), "deviation": float(self.deviation[column])}
        return found | ({"exponent": int(self.exponent[column])} if self.exponent[column] else {})


def scale_of(columns: Sequence[Mapping[str, Any]]) -> Scale:
    """Return the scale that `described` gave of each of these columns."""
    mean, deviation = (np.array([one[key] for one in columns], np.float64) for key in ("mean", "deviation"))
    return Scale(mean, deviation, np.array([one.get("exponent", 0) for one in columns], np.int64))


def measure(x: Array) -> Scale:
    """Return the scale of x, (rows, columns) of finite numbers, or NaN for the column's mean, with at least one row.

    A column of one value has the deviation 0, however its sum is rounded. For other columns the mean is computed twice, the
    second time after the first mean is subtracted, so that columns with little variation keep their digits.
    """
    x = np.asarray(x, np.float64)
    there: Any = True
    if np.isnan(x).any():
        x = np.where(np.isnan(x).all(0), 0.0, x)
        there = ~np.isnan(x)
    exponent = np.frexp(np.abs(x).max(0, where=there, initial=0))[1]
    exponent = np.where(np.abs(exponent) > _ORDINARY, exponent, 0).astype(np.int64)
    scaled = np.ldexp(x, -exponent) if exponent.any() else x
    rough = scaled.mean(0, where=there)
    left = scaled - rough
    more = left.mean(0, where=there)
    left -= more
    least = x.min(0, where=there, initial=np.inf)
    constant = least == x.max(0, where=there, initial=-np.inf)
    deviation = np.where(constant, 0.0, np.sqrt((left**2).sum(0, where=there) / len(x)))
    return Scale(np.where(constant, np.ldexp(least, -exponent), rough + more), deviation, exponent)
