"""The ledger of a private run: its steps and their noise, including steps in no checkpoint.

A step spends privacy when it is made, since metrics and callbacks see its result. So the file
privacy.json in the run's folder reserves steps before they are made, and a resumed run counts all
that the file lists. Checkpoints hold a copy of the ledger.

A ledger is JSON: {"delta", "starts": [...]}, with an entry for each start of the run, the current
start last. An entry has an id, sample_rate, noise_multiplier, steps (made, or in the file
reserved), limit (the most steps that the budget allows this start, or null), and plan (the epsilon,
delta and length of the run for which the noise was chosen, or null).
"""

from __future__ import annotations

import json
import uuid
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from hpcai.checkpoint.privacy import Start as Start
from hpcai.common import files
from hpcai.common.text import counted
from hpcai.errors import UsageError
from hpcai.train.optional.private import accounting

Ledger = dict[str, Any]

RESERVATIONS = 200
"""A run reserves its steps in about this many parts. A killed run loses the rest of a part."""

MIN_RESERVED = 4
"""The minimum steps of a part."""

NEARLY_ALL = 0.99
"""A budget of which this fraction is spent allows no new plan."""


def write(path: Path, ledger: Ledger, steps: int) -> None:
    """Write the ledger durably, with this number of steps for the current start.

    Raises: OSError.
    """
    *earlier, current = ledger["starts"]
    updated = ledger | {"starts": [*earlier, current | {"steps": steps}]}
    files.write_durably(path, json.dumps(updated, indent=1), old=files.predecessor(path))


def counts(starts: Sequence[Start]) -> accounting.StepCounts:
    """Return the number of steps of each sample rate and noise multiplier."""
    steps = Counter[tuple[float, float]]()
    for start in starts:
        steps[start["sample_rate"], start["noise_multiplier"]] += start["steps"]
    return steps


def opened(
    earlier: Sequence[Start], settings: dict[str, float], rate: float, step: int, total: int
) -> Ledger:
    """Return the ledger with a new start, which continues after `step` of `total` steps.

    With a budget, a run that continues its plan keeps its noise, and ends early by the steps that
    were lost. Another plan gets the noise that the rest of the budget allows.

    Args:
        earlier: the earlier starts.
        settings: the values of --private.
        rate: the sample rate of the new start.
    Raises: UsageError if the budget allows no step.
    """
    budget = settings.get("epsilon")
    delta = settings["delta"]
    steps_left = max(0, total - step)
    earlier_steps = counts(earlier)
    noise = settings.get("noise_multiplier")
    limit = None
    plan = None
    if budget is not None:
        plan = [budget, delta, total]
        spent_epsilon = accounting.epsilon(earlier_steps, delta)
        last_start = earlier[-1] if earlier else None
        if last_start is not None and (
            (last_start["plan"], last_start["sample_rate"]) == (plan, rate) or not steps_left
        ):
            noise = last_start["noise_multiplier"]
            plan = last_start["plan"]
        elif spent_epsilon < NEARLY_ALL * budget:
            noise = accounting.calibrate_noise(budget, delta, earlier_steps, rate, steps_left)
        limit = 0
        if noise is not None:
            limit = accounting.max_steps_within(
                budget, delta, earlier_steps, rate, noise, steps_left
            )
        if steps_left and not limit:
            raise UsageError(
                f"--private: {counted(sum(earlier_steps.values()), 'earlier step')} have spent "
                f"epsilon {spent_epsilon:.4g} of {budget:g}, which leaves nothing for the "
                f"{counted(steps_left, 'step')} after step {step:,}; give a larger epsilon to "
                "continue"
            )
    start = {
        "id": uuid.uuid4().hex,
        "sample_rate": rate,
        "noise_multiplier": noise,
        "steps": 0,
        "limit": limit,
        "plan": plan,
    }
    return {"delta": delta, "starts": [*earlier, start]}


def last_step(ledger: Ledger, step: int, total: int) -> int:
    """Return the step after which the run must end.

    Args:
        step: the steps done.
        total: the steps that the options ask for.
    """
    start = ledger["starts"][-1]
    return total if start["limit"] is None else min(total, step + start["limit"] - start["steps"])


def count_repetition(ledger: Ledger) -> None:
    """Count the step in which a rank failed, which the others may make again."""
    start = ledger["starts"][-1]
    if start["limit"] is None or start["steps"] < start["limit"]:  # otherwise no step was begun
        start["steps"] += 1


def reservation(ledger: Ledger, total: int) -> int:
    """Return how many steps of the current start, made and future, the file should list now."""
    start = ledger["starts"][-1]
    steps: int = start["steps"] + max(MIN_RESERVED, total // RESERVATIONS)
    return steps if start["limit"] is None else min(steps, start["limit"])


def statement(ledger: Ledger) -> dict[str, Any]:
    """Return the privacy guarantee after the ledger's steps, as JSON."""
    steps = counts(ledger["starts"])
    current = ledger["starts"][-1]
    return {
        "epsilon": accounting.epsilon(steps, ledger["delta"]),
        "delta": ledger["delta"],
        "steps": sum(steps.values()),
        "noise_multiplier": current["noise_multiplier"],
        "sample_rate": current["sample_rate"],
    }
