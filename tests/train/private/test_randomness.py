"""Samples are Poisson samples, noise is Gaussian, and no seed repeats either."""

import numpy as np
import pytest

from hpcai.train.optional.private import randomness

stats = pytest.importorskip("scipy.stats")
pytestmark = pytest.mark.slow


@pytest.mark.parametrize("n, rate", [(4, 0.3), (3, 0.95), (5, 0.02)])
def test_each_subset_has_the_probability_of_independent_coins(seeded, n, rate):
    draws = 5000
    subsets = [int((1 << randomness.poisson_sample(n, rate)).sum()) for _ in range(draws)]
    sizes = np.array([subset.bit_count() for subset in range(1 << n)])
    expected = draws * rate**sizes * (1 - rate) ** (n - sizes)
    seen = np.bincount(subsets, minlength=1 << n)
    assert (np.abs(seen - expected) <= 4 * np.sqrt(expected) + 1).all()


def test_a_batch_may_be_much_larger_than_expected(monkeypatch):
    monkeypatch.setattr(randomness, "secret_bytes", lambda count: b"\xff" * count)
    assert randomness.poisson_sample(100, 0.01).tolist() == list(range(100))
    assert randomness.poisson_sample(3, 1.0).tolist() == [0, 1, 2]


@pytest.mark.parametrize("dtype", [np.float32, np.float64])
def test_noise_is_gaussian_and_independent(seeded, dtype):
    noise = (randomness.add_noise_into(np.ones(200_001, dtype), 3.0).astype(np.float64) - 1) / 3
    assert stats.kstest(noise, "norm").pvalue > 0.001
    assert noise.std() == pytest.approx(1, abs=0.005)
    for lag in (1, randomness.PAIRS, 2 * randomness.PAIRS):
        assert (
            max(
                abs(np.corrcoef(noise[lag:] ** power, noise[:-lag] ** power)[0, 1])
                for power in (1, 2)
            )
            < 0.01
        )
    assert randomness.add_noise_into(np.zeros(1, dtype), 1.0)[0] != 0


def test_the_tails_reach_far_beyond_what_32_bits_give(monkeypatch):
    monkeypatch.setattr(randomness, "secret_bytes", bytes)
    assert 11 < randomness.add_noise_into(np.zeros(2, np.float32), 1.0)[0] < 12
