"""dynamiq: bits go where they lower the error most, and the error does not grow with the number of
ranks.
"""

import itertools

import numpy as np
import pytest

from hpcai.comm import threads
from hpcai.compress import quantize
from hpcai.compress.dynamiq_codec import BITS, _widths, dynamiq
from hpcai.errors import UsageError
from hpcai.reduce.reducers.codec_table import by_name, codec_by_name


def uneven(seed, blocks=200):
    """Values whose scale differs between blocks, as between the rows of a gradient."""
    scales = np.exp(np.random.default_rng(0).normal(size=(blocks, 1)))
    return (
        (scales * np.random.default_rng([1, seed]).normal(size=(blocks, 256)))
        .astype(np.float32)
        .ravel()
    )


def decoded(codec, x):
    return codec.decode(codec.encode(x, codec.init(x))[0], x.size)


def error(y, x):
    return float(((y - x.astype(np.float64)) ** 2).sum() / (x.astype(np.float64) ** 2).sum())


def test_each_bit_lowers_the_error_and_five_bits_are_far_better_than_int4():
    x = uneven(0)
    errors = [error(decoded(dynamiq(bits), x), x) for bits in BITS]
    assert all(fewer > 2 * more for fewer, more in itertools.pairwise(errors))
    assert errors[2] < error(decoded(quantize.int4(), x), x) / 8


@pytest.mark.parametrize("planes", [8, 9, 14, 19, 31, 32, 40])
def test_no_other_widths_have_a_smaller_predicted_error(planes):
    tops = np.float32([1, 0, 30, 0.2, 1, np.nan])
    shares = np.full((6, 16), 255, np.uint8)
    shares[2, 1:] = 9
    squares = (tops.astype(np.float64) ** 2 * (shares.astype(np.float64) ** 2).sum(1))[[0, 2, 3, 4]]
    candidates = np.array(
        [widths for widths in itertools.product(range(2, 9), repeat=4) if sum(widths) <= planes]
    )
    widths = _widths(tops, shares, planes)
    assert widths[1] == widths[5] == 0
    assert widths.sum() == min(planes, 32)
    predicted = [
        (squares / (2.0 ** (some - 1) - 1) ** 2).sum(-1).min()
        for some in (widths[[0, 2, 3, 4]], candidates)
    ]
    assert predicted[0] == pytest.approx(predicted[1], rel=1e-12)


def test_zeros_stay_zeros_and_a_small_block_beside_large_ones_keeps_its_largest_values():
    x = uneven(0, 8)
    x[::3] = 0
    x[:256] = 0
    x[256:512] *= np.float32(1e-12)
    y = decoded(dynamiq(3), x)
    assert not y[x == 0].any()
    assert error(y[256:512], x[256:512]) < 0.5


@pytest.mark.parametrize("value", [np.nan, np.inf, -np.inf])
def test_a_value_that_is_not_finite_spoils_only_its_block(value):
    x = uneven(0, 3)
    x[300] = value
    assert np.flatnonzero(~np.isfinite(decoded(dynamiq(), x))).tolist() == list(range(256, 512))


@pytest.mark.slow
def test_the_error_of_a_mean_does_not_grow_with_the_ranks():
    def mean_error(size):
        reducer = by_name("dynamiq", size, feedback=False)
        xs = [uneven(rank, 1200) for rank in range(size)]
        means = threads.run(
            size, lambda comm: reducer.reduce(xs[comm.rank].copy(), comm, reducer.init(xs[0])).mean
        )
        return error(means[0], np.mean(xs, 0))

    assert mean_error(12) < 1.2 * mean_error(3) < 0.005


def test_the_name_takes_the_bits():
    assert by_name("dynamiq", 4).name == "dynamiq:5, error feedback"
    assert codec_by_name("dynamiq:3").name == "dynamiq:3"
    for bits in ("2", "9", "4.5", "-5", "05", "five", " 5", "5:5"):
        with pytest.raises(
            UsageError, match=f"expected 3 to 8 bits, as in dynamiq:5; got 'dynamiq:{bits}'"
        ):
            by_name(f"dynamiq:{bits}", 2)
    for bits in (2, 9, 5.0, "5", True, None):
        with pytest.raises(ValueError, match="expected bits to be an integer from 3 to 8, got"):
            dynamiq(bits)


def test_each_further_bit_goes_to_the_largest_gain_and_then_to_the_first_block():
    rng = np.random.default_rng(0)
    tops = np.tile(rng.lognormal(size=6).astype(np.float32), 2)
    scales = np.tile(rng.integers(1, 256, (6, 16), np.uint8), (2, 1))
    squares = np.square(tops[:, None] * scales.astype(float)).sum(1)
    widths = np.full(12, 2)
    for planes in range(2 * 12, 8 * 12 + 1):
        assert _widths(tops, scales, planes).tolist() == widths.tolist()
        gains = squares / (2 ** (widths - 1) - 1) ** 2 - squares / (2**widths - 1) ** 2
        widths[np.argmax(gains * (widths < 8))] += 1
