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
from hpcai.common import progress
from hpcai.errors import UsageError

StepCounts = Mapping[tuple[float, float], int]
"""(sample rate, noise multiplier) -> the number of such steps."""

LARGE_EPSILON = 500.0
"""Above this, epsilon is the RDP bound, since privacy loss distributions would be too large."""

ORDERS = (2, 3, 4, 8, 16, 32)
"""The orders of the Renyi divergences in the RDP bound."""

COARSE_GRID = 1e-3
FINE_GRID = 1e-4
SMALL_LOSS = 5e-3
"""Privacy losses need FINE_GRID if a step's sample rate over its noise multiplier is below this."""


def require_library() -> None:
    """Raise UsageError if dp-accounting is not installed."""
    if find_spec("dp_accounting") is None:
        raise UsageError("--private needs the package dp-accounting: pip install dp-accounting")


def interval(steps: StepCounts) -> float:
    """Return the grid on which privacy losses are rounded up.

    Steps with small losses need a finer grid.
    """
    return COARSE_GRID if min(rate / noise for rate, noise in steps) >= SMALL_LOSS else FINE_GRID


def epsilon(steps: StepCounts, delta: float) -> float:
    """Return an upper bound of epsilon after these steps, as dp_accounting's PLDAccountant does.

    Cost: about 0.1 s.
    """
    import dp_accounting as dp

    steps = {kind: count for kind, count in steps.items() if count}
    if not steps:
        return 0.0
    renyi = dp.rdp.RdpAccountant(ORDERS)
    for (rate, noise), count in steps.items():
        renyi.compose(dp.PoissonSampledDpEvent(rate, dp.GaussianDpEvent(noise)), count)
    rdp_bound = float(renyi.get_epsilon(delta))
    has_many_epochs = any(rate * count > LARGE_EPSILON for (rate, _), count in steps.items())
    if rdp_bound > LARGE_EPSILON and has_many_epochs:
        return rdp_bound
    grid = interval(steps)
    distributions = (
        _one_step(rate, noise, grid).self_compose(count) for (rate, noise), count in steps.items()
    )
    composed = functools.reduce(lambda a, b: a.compose(b), distributions)
    return min(rdp_bound, float(composed.get_epsilon_for_delta(delta)))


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


def add_steps(steps: StepCounts, rate: float, noise: float, count: int) -> StepCounts:
    """Return the steps with `count` further steps."""
    return {**steps, (rate, noise): steps.get((rate, noise), 0) + count}


def calibrate_noise(
    budget: float, delta: float, before: StepCounts, rate: float, count: int
) -> float:
    """Return about the smallest noise multiplier that keeps `count` more steps within the budget.

    Args:
        budget: the largest epsilon.
        before: the steps that were made already.
        rate: the sample rate of the new steps.
    Raises: UsageError if no multiplier suffices.
    Cost: about 8 calls of `epsilon`.
    """
    from scipy.optimize import brentq  # comes with dp-accounting

    @functools.cache
    def excess(log_noise: float) -> float:
        """Return log(epsilon / budget), which falls as the noise grows."""
        progress.advance()
        spent = epsilon(add_steps(before, rate, math.exp(log_noise), count), delta)
        return math.log((spent + 1e-9) / budget)  # the small term avoids log(0)

    # Bracket the root, starting from a multiplier of 1.
    min_log_noise = math.log(MIN_NOISE_MULTIPLIER)
    max_log_noise = math.log(MAX_NOISE_MULTIPLIER)
    low = 0.0
    high = 0.0
    while excess(high) > 0:
        if high == max_log_noise:
            raise UsageError(
                f"--private: no noise multiplier up to {MAX_NOISE_MULTIPLIER:g} gives epsilon "
                f"{budget:g}; raise epsilon"
            )
        low = high
        high = min(max_log_noise, high + 1)
    while excess(low) <= 0:
        if low == min_log_noise:
            return MIN_NOISE_MULTIPLIER
        high = low
        low = max(min_log_noise, low - 0.5)

    # Round the root to four decimals, a little above it; then add 0.1% until the budget holds.
    noise = round(math.exp(brentq(excess, low, high, xtol=1e-4)) * 1.0002, 4)
    while epsilon(add_steps(before, rate, noise, count), delta) > budget:
        noise = round(noise * 1.001, 4)
    return noise


def max_steps_within(
    budget: float, delta: float, before: StepCounts, rate: float, noise: float, max_steps: int
) -> int:
    """Return how many further steps, up to `max_steps`, keep epsilon within the budget.

    before: the steps that were made already.
    """
    # Bisect between a count that is allowed and one that is too many.
    allowed = 0
    count = max_steps
    too_many = max_steps + 1
    while too_many - allowed > 1:
        if epsilon(add_steps(before, rate, noise, count), delta) <= budget:
            allowed = count
        else:
            too_many = count
        count = (allowed + too_many) // 2
    return allowed
