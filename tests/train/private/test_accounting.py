"""Epsilon is that of dp-accounting, and a budget gets the least noise that keeps it."""

import pytest

from hpcai.errors import UsageError
from hpcai.train.optional.private import accounting

dp = pytest.importorskip("dp_accounting")

pytestmark = pytest.mark.slow


def of_the_library(steps, delta, **settings):
    accountant = dp.pld.PLDAccountant(**settings)
    for (rate, noise), count in steps.items():
        accountant.compose(dp.PoissonSampledDpEvent(rate, dp.GaussianDpEvent(noise)), count)
    return accountant.get_epsilon(delta)


@pytest.mark.parametrize(
    "steps",
    [
        {(0.01, 1.1): 6000},
        {(1.0, 5.0): 10},
        {(0.001, 2.0): 50_000},
        {(0.1, 2.0): 99, (0.1, 3.0): 7},
    ],
)
def test_epsilon_is_that_of_dp_accounting(steps):
    epsilon = accounting.epsilon(steps, 1e-5)
    assert epsilon == pytest.approx(
        of_the_library(steps, 1e-5, value_discretization_interval=accounting.interval(steps)), 1e-7
    )
    assert 1 - 1e-7 <= epsilon / of_the_library(steps, 1e-5) < 1.005  # with its default, finer grid


def test_a_hopeless_run_gets_a_bound_at_once():
    assert 1e6 < accounting.epsilon({(1.0, 0.3): 10**7}, 1e-5) < 1e9


def test_the_noise_is_the_least_that_keeps_the_budget():
    before = {(0.05, 3.0): 100}
    noise = accounting.calibrate_noise(2.0, 1e-5, before, 0.05, 300)
    assert 1.998 < accounting.epsilon(before | {(0.05, noise): 300}, 1e-5) <= 2
    assert accounting.max_steps_within(2.0, 1e-5, before, 0.05, noise, 1000) == 300
    with pytest.raises(UsageError, match="no noise multiplier up to 1000"):
        accounting.calibrate_noise(0.01, 1e-9, {}, 1.0, 10**4)


def test_a_budget_that_any_noise_keeps_gets_the_smallest_multiplier(monkeypatch):
    monkeypatch.setattr(accounting, "epsilon", lambda steps, delta: 0.5)
    assert accounting.calibrate_noise(1.0, 1e-5, {}, 0.1, 1) == accounting.MIN_NOISE_MULTIPLIER
