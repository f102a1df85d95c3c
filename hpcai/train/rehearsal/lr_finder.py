"""The learning-rate range test.

The rate grows from step to step, and the rate where the loss falls steepest is suggested.

Source: Smith, arXiv:1506.01186; smoothing, end and suggestion as in fastai and Lightning.
"""

from __future__ import annotations

import math
from typing import NamedTuple

import numpy as np

from hpcai.common import strict_json
from hpcai.errors import UsageError
from hpcai.train.reporting import curve
from hpcai.train.settings import TrainingSettings

MIN_LR = 1e-7
MAX_LR = 10.0

STEPS = 120
"""The steps in which the learning rate grows exponentially from MIN_LR to MAX_LR."""

SMOOTHING = 0.9
"""The decay of the exponential moving average of the losses."""

DIVERGENCE_RATIO = 4.0
"""The test ends when that average exceeds its minimum by this factor."""

SKIPPED = 10
"""The steps at the start that are ignored, since the average has not settled."""

MIN_STEPS = 20
"""A shorter test gives no suggestion."""

PRINTED_ROWS = 12
"""About how many rows are printed."""


class RateTrial(NamedTuple):
    """A step: its rate, its loss, and the running mean of losses."""

    lr: float
    loss: float
    smoothed: float


class RangeTest:
    """Gives the learning rate of each step, and records the losses until they diverge."""

    def __init__(self) -> None:
        self.tried: list[RateTrial] = []
        self._mean = 0.0
        self._best = math.inf

    @property
    def lr(self) -> float:
        """Return the learning rate of the next step."""
        return MIN_LR * (MAX_LR / MIN_LR) ** (len(self.tried) / (STEPS - 1))

    def record(self, loss: float) -> bool:
        """Record the loss of a step made with `lr`; return whether to make another step."""
        if not math.isfinite(loss):
            return False
        self._mean = SMOOTHING * self._mean + (1 - SMOOTHING) * loss
        bias_correction = 1 - SMOOTHING ** (len(self.tried) + 1)
        smoothed = self._mean / bias_correction
        self.tried.append(RateTrial(self.lr, loss, smoothed))
        if len(self.tried) > SKIPPED:
            self._best = min(self._best, smoothed)
        return len(self.tried) < STEPS and smoothed <= DIVERGENCE_RATIO * self._best


def suggested(tried: list[RateTrial]) -> float | None:
    """Return the rate at which the smoothed loss falls steepest over the rate's logarithm.

    Return None if the loss falls nowhere, or there are fewer than MIN_STEPS steps.

    A running mean lags behind by SMOOTHING / (1 - SMOOTHING) steps, in which the rate grows several
    times. So the mean is smoothed once more backwards, from its lowest point.
    """
    if len(tried) < MIN_STEPS:
        return None
    losses = np.array([trial.smoothed for trial in tried])
    end = SKIPPED + int(losses[SKIPPED:].argmin()) + 1
    centered = np.empty(end)
    mean = losses[end - 1]
    for i in reversed(range(end)):
        mean = SMOOTHING * mean + (1 - SMOOTHING) * losses[i]
        centered[i] = mean
    slopes = np.diff(centered)[SKIPPED:]
    if len(slopes) and slopes.min() < 0:
        return tried[SKIPPED + int(slopes.argmin())].lr
    return None


def report(tried: list[RateTrial], settings: TrainingSettings) -> None:
    """Print the rates and the suggestion; write find-lr.json, and any plot. On rank 0.

    Raises: UsageError if not even the first step had a finite loss.
    """
    rate = suggested(tried)
    folder = settings.folder
    if not tried:
        raise UsageError(
            f"the loss is not finite even at --lr {MIN_LR:g}; check the data, or begin with other "
            "parameters"
        )
    print(f"  {'lr':>9}  {'loss':>10}  smoothed")
    for trial in tried[:: max(1, len(tried) // PRINTED_ROWS)]:
        print(f"  {trial.lr:9.2e}  {trial.loss:10.4f}  {trial.smoothed:.4f}")
    folder.mkdir(parents=True, exist_ok=True)
    record = {
        "suggestion": rate,
        "optimizer": settings.optimizer,
        "batch": settings.batch,
        "tried": [trial._asdict() for trial in tried],
    }
    (folder / "find-lr.json").write_text(
        strict_json.dumps(record, indent=1) + "\n", encoding="utf-8"
    )
    written = [folder / "find-lr.json"]
    if settings.plot:
        written.append(folder / "find-lr.png")
        rates, losses, smoothed = (list(column) for column in zip(*tried, strict=True))
        title = f"{settings.optimizer}, batch {settings.batch}"
        curve.range_test(rates, losses, smoothed, rate, folder / "find-lr.png", title)
    if rate is None:
        verdict = "no suggestion: the loss does not fall at any rate"
    else:
        verdict = f"suggestion: --lr {rate:.2g}"
    print(f"{verdict}   (written: {', '.join(map(str, written))})", flush=True)
