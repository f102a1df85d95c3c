"""The learning-rate range test.

The rate grows from step to step, and the rate where the loss falls steepest is suggested.

Source: Smith, arXiv:1506.01186; smoothing, end and suggestion as in fastai and Lightning.
"""

from __future__ import annotations

import math
from typing import NamedTuple

import numpy as np

from hpcai.comm.communicator import Communicator
from hpcai.core import strict_json
from hpcai.errors import UsageError
from hpcai.train.groups import Outputs
from hpcai.train.reporting import curve

LOWEST, HIGHEST, STEPS = 1e-7, 10.0, 120
"""The first rate, the last rate, and the number of steps."""

SMOOTHING, DIVERGENCE_RATIO = 0.9, 4.0
"""The weight of the past in the running mean of losses; the test ends when this mean is more than
DIVERGENCE_RATIO times the best mean.
"""

SKIPPED, MIN_STEPS = 10, 20
"""The steps at the start that are ignored, since the mean has not settled; the fewest steps that
allow a suggestion.
"""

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
        return LOWEST * (HIGHEST / LOWEST) ** (len(self.tried) / (STEPS - 1))

    def record(self, loss: float) -> bool:
        """Record the loss of a step made with `lr`; return whether to make another step."""
        if not math.isfinite(loss):
            return False
        self._mean = SMOOTHING * self._mean + (1 - SMOOTHING) * loss
        smoothed = self._mean / (1 - SMOOTHING ** (len(self.tried) + 1))
        self.tried.append(RateTrial(self.lr, loss, smoothed))
        if len(self.tried) > SKIPPED:
            self._best = min(self._best, smoothed)
        return len(self.tried) < STEPS and smoothed <= DIVERGENCE_RATIO * self._best


def suggested(tried: list[RateTrial]) -> float | None:
    """Return the rate at which the smoothed loss falls steepest over the rate's logarithm; None if
    the loss falls nowhere, or there are fewer than MIN_STEPS steps.

    A running mean lags behind by SMOOTHING / (1 - SMOOTHING) steps, in which the rate grows several
    times. So the mean is smoothed once more backwards, from its lowest point.
    """
    if len(tried) < MIN_STEPS:
        return None
    losses = np.array([trial.smoothed for trial in tried])
    upto = SKIPPED + int(losses[SKIPPED:].argmin()) + 1
    centred = np.empty(upto)
    mean = losses[upto - 1]
    for i in reversed(range(upto)):
        mean = SMOOTHING * mean + (1 - SMOOTHING) * losses[i]
        centred[i] = mean
    slopes = np.diff(centred)[SKIPPED:]
    return tried[SKIPPED + int(slopes.argmin())].lr if len(slopes) and slopes.min() < 0 else None


def report(
    tried: list[RateTrial], optimizer: str, batch: int, outputs: Outputs, comm: Communicator
) -> None:
    """Print the rates and the suggestion.

    Write find-lr.json, and with --plot find-lr.png. Collective.
    """
    comm.on_root(lambda: _report(tried, optimizer, batch, outputs))


def _report(tried: list[RateTrial], optimizer: str, batch: int, outputs: Outputs) -> None:
    rate = suggested(tried)
    folder = outputs.folder
    if not tried:
        raise UsageError(
            f"the loss is not finite even at --lr {LOWEST:g}; check the data, or begin with other "
            "parameters"
        )
    print(f"  {'lr':>9}  {'loss':>10}  smoothed")
    for trial in tried[:: max(1, len(tried) // PRINTED_ROWS)]:
        print(f"  {trial.lr:9.2e}  {trial.loss:10.4f}  {trial.smoothed:.4f}")
    folder.mkdir(parents=True, exist_ok=True)
    record = {
        "suggestion": rate,
        "optimizer": optimizer,
        "batch": batch,
        "tried": [trial._asdict() for trial in tried],
    }
    (folder / "find-lr.json").write_text(
        strict_json.dumps(record, indent=1) + "\n", encoding="utf-8"
    )
    written = [folder / "find-lr.json"]
    if outputs.plot:
        written.append(folder / "find-lr.png")
        rates, losses, smoothed = (list(column) for column in zip(*tried, strict=True))
        title = f"{optimizer}, batch {batch}"
        curve.range_test(rates, losses, smoothed, rate, folder / "find-lr.png", title)
    verdict = (
        "no suggestion: the loss does not fall at any rate"
        if rate is None
        else f"suggestion: --lr {rate:.2g}"
    )
    print(f"{verdict}   (written: {', '.join(map(str, written))})", flush=True)
