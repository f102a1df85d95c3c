"""The functions of kernels/cuda/warp.hpp whose code depends on the GPU."""

import numpy as np

from tests.cuda.emulator import compiled_text
from tests.support.kernels.launched import needs_compiler

pytestmark = needs_compiler

WARP_MAX = """
#define __reduce_max_sync is_not_available
#include "warp.hpp"
extern "C" __global__ void warp_max(unsigned* x) { x[threadIdx.x] = hpcai::Warp::max(x[threadIdx.x]); }
"""


def test_before_sm_80_every_lane_gets_the_maximum_from_any_lane():
    x = np.random.default_rng(0).integers(0, 2**31, (32, 32), np.uint32)
    # warp i has its maximum in lane i; a signed comparison would miss it
    x[np.diag_indices(32)] += np.uint32(2**31)
    expected = np.repeat(x.max(1), 32)
    compiled_text(WARP_MAX, (("__CUDA_ARCH__", "750"),)).launch("warp_max", 1, 1024, [x])
    np.testing.assert_array_equal(x.ravel(), expected)
