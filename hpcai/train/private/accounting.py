"""Epsilon of DP-SGD steps, and the noise that a budget needs, by the package dp-accounting.

Neighboring data sets differ by one sample that is added or removed.
Source: Doroshenko et al., arXiv:2207.04380.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Mapping
from importlib.util import find_spec
from typing import Any

from hpcai.checkpoint.privacy import MAX_NOISE_MULTIPLIER, MIN_NOISE_MULTIPLIER
from hpcai.errors import UsageError

StepCounts = Mapping[tuple[float, float], int]
"""(sample rate, noise multiplier) -> the number of such steps."""

LARGE_EPSILON = 500.0
"""Above this value epsilon is the bound from Renyi divergences: privacy loss distributions would
take too much memory.
"""

ORDERS = (2, 3, 4, 8, 16, 32)


def require_library() -> None:
    """Raise UsageError if dp-accounting is not installed."""
    if find_spec("dp_accounting") is None:
        raise UsageError("--private needs the package dp-accounting: pip install dp-accounting")


def interval(steps: StepCounts) -> float:
    """Return the grid on which privacy losses are rounded up.

    Steps with small losses need a finer grid.
    """
    return 1e-3 if min(rate / noise for rate, noise in steps) >= 5e-3 else 1e-4


def epsilon(steps: StepCounts, delta: float) -> float:
    """Return an upper bound of epsilon after these steps, as dp_accounting.pld.PLDAccountant gives
    it.

    Cost: about 0.1 s.
    """
    import dp_accounting as dp

    steps = {kind: count for kind, count in steps.items() if count}
    if not steps:
        return 0.0
    renyi = dp.rdp.RdpAccountant(ORDERS)
    for (rate, noise), count in steps.items():
        renyi.compose(dp.PoissonSampledDpEvent(rate, dp.GaussianDpEvent(noise)), count)
    bound = float(renyi.get_epsilon(delta))
    if bound > LARGE_EPSILON and any(
        rate * count > LARGE_EPSILON for (rate, _), count in steps.items()
    ):
        return bound
    parts = (_one_step(*kind, interval(steps)).self_compose(count) for kind, count in steps.items())
    return min(
        bound,
        float(functools.reduce(lambda a, b: a.compose(b), parts).get_epsilon_for_delta(delta)),
    )


@functools.lru_cache(maxsize=8)
def _one_step(rate: float, noise: float, grid: float) -> Any:
    """Return the privacy loss distribution of one step."""
    from dp_accounting.pld import privacy_loss_distribution

    return privacy_loss_distribution.from_gaussian_mechanism(
        noise, value_discretization_interval=grid, sampling_prob=rate
    )


def rounded_up(value: float) -> float:
    """Return an epsilon for display, with three decimals.

    >>> rounded_up(7.9951)
    7.996
    """
    return math.ceil(1000 * value) / 1000


def with_more(steps: StepCounts, rate: float, noise: float, count: int) -> StepCounts:
    """Return the steps with `count` further steps."""
    return {**steps, (rate, noise): steps.get((rate, noise), 0) + count}


def noise_for(budget: float, delta: float, before: StepCounts, rate: float, count: int) -> float:
    """Return about the smallest noise multiplier with which `count` further steps keep epsilon
    within the budget.

    Raises: UsageError if no multiplier suffices.
    Cost: about 8 calls of `epsilon`.
    """
    from scipy.optimize import brentq  # comes with dp-accounting

    @functools.cache
    def excess(log_noise: float) -> float:
        return math.log(
            (epsilon(with_more(before, rate, math.exp(log_noise), count), delta) + 1e-9) / budget
        )

    least = math.log(MIN_NOISE_MULTIPLIER)
    most = math.log(MAX_NOISE_MULTIPLIER)
    low = high = 0.0
    while excess(high) > 0:
        if high == most:
            raise UsageError(
                f"--private: no noise multiplier up to {MAX_NOISE_MULTIPLIER:g} gives epsilon "
                f"{budget:g}; raise epsilon"
            )
        low = high
        high = min(most, high + 1)
    while excess(low) <= 0:
        if low == least:
            return MIN_NOISE_MULTIPLIER
        low, high = max(least, low - 0.5), low
    noise = round(math.exp(brentq(excess, low, high, xtol=1e-4)) * 1.0002, 4)
    while epsilon(with_more(before, rate, noise, count), delta) > budget:
        noise = round(noise * 1.001, 4)
    return noise


def steps_within(
    budget: float, delta: float, before: StepCounts, rate: float, noise: float, most: int
) -> int:
    """Return how many further steps, up to `most`, keep epsilon within the budget."""
    fit = 0
    count = most
    too_many = most + 1
    while too_many - fit > 1:
        if epsilon(with_more(before, rate, noise, count), delta) <= budget:
            fit = count
        else:
            too_many = count
        count = (fit + too_many) // 2
    return fit
