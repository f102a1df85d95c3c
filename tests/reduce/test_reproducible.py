"""The largest magnitude, which decides the unit of a sum in fixed point."""

import numpy as np
import pytest

from hpcai.reduce.reducers.reproducible import exponent_of, largest_magnitude
from tests.support import device


@pytest.mark.parametrize("library", ["numpy", pytest.param("cupy", marks=pytest.mark.slow)])
@pytest.mark.parametrize("dtype, stride", [("f4", 1), ("f4", 2), ("f8", 1)])
def test_the_largest_magnitude_of_any_array(library, dtype, stride):
    for values, expected in [([], 0), ([1, -3], 3), ([-1, 2], 2), ([1, np.nan], np.nan)]:
        x = device.library(library).asarray(np.array(values, dtype).repeat(stride))
        np.testing.assert_equal(largest_magnitude(x[::stride]), expected)


def test_zero_has_the_exponent_below_that_of_the_smallest_f32():
    assert [exponent_of(x) for x in (0.0, 2.0**-149, 0.75, 1.0)] == [-149, -148, 0, 1]
