"""Drawn tokens follow the model's probabilities, one position after another."""

import numpy as np
import pytest

from hpcai.tools.inference.sampling import SamplingParams, draw_token

P = np.array([0.5, 0.3, 0.15, 0.05])


@pytest.mark.parametrize(
    "params, expected",
    [
        (SamplingParams(1.0), P),
        (SamplingParams(0.5), P**2 / (P**2).sum()),
        (SamplingParams(1.0, top_k=2), [0.625, 0.375, 0, 0]),
        (SamplingParams(1.0, top_p=0.7), [0.625, 0.375, 0, 0]),
    ],
)
def test_tokens_come_as_often_as_they_are_likely(params, expected):
    drawn = [draw_token(np.log(P), params._replace(seed=3), position) for position in range(4000)]
    np.testing.assert_allclose(np.bincount(drawn, minlength=4) / 4000, expected, atol=0.03)


@pytest.mark.parametrize(
    "params, expected",
    [
        (SamplingParams(0.5, top_k=3), [0.25, 0.09, 0.0225, 0]),
        (SamplingParams(0.5, top_p=0.9), [0.25, 0.09, 0, 0]),  # at this temperature two reach it
        (SamplingParams(2.0, top_k=3, top_p=0.6), [0.5**0.5, 0.3**0.5, 0, 0]),
        (SamplingParams(1.0, top_k=2, top_p=0.9), [0.5, 0.3, 0, 0]),
        (SamplingParams(1.0, top_k=3, top_p=0.5), [0.5, 0, 0, 0]),  # of 0.95
    ],
)
def test_temperature_top_k_and_top_p_combine(params, expected):
    drawn = [draw_token(np.log(P), params._replace(seed=5), position) for position in range(4000)]
    np.testing.assert_allclose(
        np.bincount(drawn, minlength=4) / 4000, np.array(expected) / sum(expected), atol=0.03
    )
