"""`by_sum` neither truncates nor overflows payloads of integers."""

import numpy as np
import pytest

from hpcai.comm import threads
from hpcai.common.xp import namespace
from hpcai.compress.codec import Codec
from hpcai.reduce.buckets.counting import Counting
from hpcai.reduce.reducers.combine import by_sum, error_feedback
from hpcai.reduce.verify import Verified
from tests.support import device

DTYPES = ["bool", "i1", "u1", "i2", "u2", "i4", "u4", "i8", "u8"]


def rounding(dtype, scale, zero_point=0):
    def encode(x, state):
        return ((namespace(x).rint(x * scale) + zero_point).astype(dtype),), state

    def decode(payload, n):
        assert payload[0].dtype == dtype
        return (payload[0].astype(np.float32) - zero_point) / scale

    return Codec("rounding", encode, decode, summable=True)


def assert_nothing_is_lost(codec, lowest, where, n=50):
    xp = device.library("cupy") if where == "gpu" else np
    gradients = np.random.default_rng(0).uniform(lowest, 1, (3, 3, n)).astype(np.float32)

    def program(comm):
        group = Verified(comm) if where == "verified" else comm
        first, *later = (xp.array(x) for x in gradients[comm.rank])
        delivered, residual, _ = by_sum(codec).reduce(first, group, None)
        reducer = error_feedback(by_sum(codec))
        state = reducer.init(first)._replace(memory=residual)
        for x in later:
            mean, residual, state = reducer.reduce(x, group, state)
            delivered += mean
        return device.off(delivered), device.off(residual)

    delivered, residuals = zip(*threads.run(3, program), strict=True)
    assert len({x.tobytes() for x in delivered}) == 1
    expected = gradients.mean(0).sum(0)
    np.testing.assert_allclose(delivered[0] + np.mean(residuals, 0), expected, atol=1e-5)


@pytest.mark.each_value
@pytest.mark.parametrize("where", ["cpu", "verified", pytest.param("gpu", marks=pytest.mark.slow)])
@pytest.mark.parametrize("overflows", [False, True])
@pytest.mark.parametrize("dtype", DTYPES)
def test_delivered_means_plus_residuals_are_the_true_sum(dtype, overflows, where):
    scale = 0.9 * np.iinfo(dtype).max if overflows and dtype != "bool" else 1.0
    assert_nothing_is_lost(rounding(dtype, scale), -1 if dtype.startswith("i") else 0, where)


@pytest.mark.parametrize("n", [0, 50])
def test_a_zero_point_counts_once(n):
    assert_nothing_is_lost(rounding("u1", 100.0, zero_point=128), -1, "cpu", n)


@pytest.mark.parametrize(("levels", "itemsize"), [((64, 63), 1), ((64, 64), 2), ((-128, -128), 2)])
def test_a_sum_is_widened_only_if_it_might_overflow(levels, itemsize):
    def program(comm):
        counting = Counting(comm)
        x = np.full(100, levels[comm.rank], np.float32)
        mean = by_sum(rounding("i1", 1.0)).reduce(x, counting, None).mean
        return mean[0], counting.calls[-1].nbytes

    assert threads.run(2, program) == [(sum(levels) / 2, 100 * itemsize)] * 2
