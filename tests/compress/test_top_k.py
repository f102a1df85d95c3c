"""A sample leaves top-k few candidates, and a misleading one does not change the result."""

import sys
from unittest import mock

import numpy as np
import pytest

from hpcai import ops
from hpcai.compress.top_k_codec import SAMPLE_SIZE, _candidates, largest


@pytest.mark.parametrize("n, k", [(1001, 50), (4001, 1000), (100_003, 1000)])
def test_a_typical_sample_leaves_four_standard_deviations_more_than_k(n, k):
    x = np.random.default_rng(0).standard_normal(n, np.float32) / 100
    deviation = np.sqrt(k * max(1, n / SAMPLE_SIZE))
    for memory in (None, 2 * x):
        index, _ = _candidates(x, k, memory)
        assert (len(index) - k) / deviation == pytest.approx(4, abs=0.6 if n < 5000 else 3)


@pytest.mark.parametrize("n, k, fill", [(1000, 1, 1), (4000, 1000, 1), (4000, 1, 0)])
def test_short_arrays_large_ratios_and_zeros_take_no_threshold(monkeypatch, n, k, fill):
    monkeypatch.setattr(ops, "select_above", None)
    assert largest(np.full(n, fill, np.float32), k)[0].tolist() == list(range(k))


@pytest.mark.parametrize("factor, k, passes", [(1e6, 40, 2), (1e-6, 40, 5), (1e6, 400, 2)])
def test_a_misleading_sample_adds_the_residual_once(monkeypatch, factor, k, passes):
    """The sample is every fourth line. Its share doubles from 2.2% or 14% until it reaches 50%."""
    monkeypatch.setattr(sys.modules[largest.__module__], "SAMPLE_SIZE", 1024)
    x = np.random.default_rng(0).uniform(1, 2, 4096).astype(np.float32)
    x.reshape(-1, 16)[::4] *= factor
    memory = x.copy()
    with mock.patch.object(ops, "select_above", wraps=ops.select_above) as select:
        index, value = largest(x, k, memory)
    assert select.call_count == passes
    assert index.tolist() == sorted(np.argsort(-x, kind="stable")[:k])
    assert np.array_equal(value, 2 * x[index])
    assert np.array_equal(memory, 2 * x)
