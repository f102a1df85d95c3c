"""What a case is, and how its results are compared."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import numpy as np

from hpcai.common.text import counted
from hpcai.common.xp import to_host

Case = tuple[str, Callable[[], Iterator[str]]]
"""A name, and a function that runs the case and yields what is wrong."""

ROUNDING = 1e-4
"""The tolerance of f32 results that depend on the order of sums, or on a math library."""


def differences(name: str, actual: Any, expected: Any, tolerance: float = 0) -> Iterator[str]:
    """Yield a description if two arrays differ. All NaNs are equal.

    tolerance: for floats, relative to the largest expected magnitude or 1. Unless it is 0, it
        grows by two roundings to the dtype of `actual`.
    """
    actual = np.ravel(to_host(actual))
    expected = np.ravel(expected).astype(actual.dtype)
    is_right = (actual == expected) | ((actual != actual) & (expected != expected))
    if tolerance and actual.dtype.kind not in "biu":
        tolerance += 2 * float(np.spacing(actual.dtype.type(1)))
        wide = expected.astype(float)
        is_right |= abs(actual - wide) <= tolerance * abs(wide[np.isfinite(wide)]).max(initial=1)
    wrong = np.flatnonzero(~is_right)
    if wrong.size:
        at = wrong[0]
        yield (
            f"{name}: expected {expected[at]} at index {at}, got {actual[at]}; {wrong.size} of "
            f"{counted(actual.size, 'element')} differ"
        )
