"""The lanes in which int8sum adds levels."""

import numpy as np
import pytest

from hpcai.reduce.integer_sum import lanes_for


@pytest.mark.parametrize("ranks, bits", [(1, 8), (31, 8), (32, 16), (32767, 16)])
def test_the_limit_is_the_largest_whose_sum_fits_the_lane(ranks, bits):
    limit, lane = lanes_for(ranks)
    assert lane == np.dtype(f"uint{bits}")
    assert 0 < 2 * limit * ranks < 2**bits <= 2 * (limit + 1) * ranks


def test_more_ranks_than_a_lane_has_levels_are_refused():
    with pytest.raises(ValueError, match="up to 32,767 ranks, got 32768"):
        lanes_for(32768)
