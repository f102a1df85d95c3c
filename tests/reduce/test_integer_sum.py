"""The lanes in which int8sum adds levels."""

import numpy as np
import pytest

from hpcai.comm import threads
from hpcai.reduce.reducers.integer_sum import integer_sum, lanes_for


@pytest.mark.parametrize("ranks, bits", [(1, 8), (31, 8), (32, 16), (32767, 16)])
def test_the_limit_is_the_largest_whose_sum_fits_the_lane(ranks, bits):
    limit, lane = lanes_for(ranks)
    assert lane == np.dtype(f"uint{bits}")
    assert 0 < 2 * limit * ranks < 2**bits <= 2 * (limit + 1) * ranks


def test_more_ranks_than_a_lane_has_levels_are_refused():
    with pytest.raises(ValueError, match="up to 32,767 ranks, got 32768"):
        lanes_for(32768)


@pytest.mark.parametrize("scale, is_sent", [(2.0**-126, True), (2.0**-127, False)])
def test_a_block_with_a_subnormal_scale_stays_in_the_residual(scale, is_sent):
    mean, residual, _ = integer_sum().reduce(np.float32([127 * scale]), threads.alone(), None)
    assert (mean[0], residual[0]) == ((127 * scale, 0) if is_sent else (0, 127 * scale))
