"""Decides whether the tree's run of a member is as good as that of the releases."""

import math
from collections.abc import Sequence
from typing import NamedTuple

WORSE_FACTOR, WORSE_MARGIN = 1.5, 0.02
"""An error is clearly worse if it exceeds this multiple of another by this margin."""

RESUME_TOLERANCE = 1e-3
"""The losses and the error of a resumed run may differ by this fraction, for rounding."""


class Outcome(NamedTuple):
    """What a run gave. After an exception or a crash it has only `refusal` and `warnings`."""

    error: float = math.inf
    shape: Sequence[int] = ()
    samples: Sequence[int] = ()
    steps: int = 0
    losses: Sequence[float] = ()
    warnings: Sequence[str] = ()
    refusal: str = ""

    def __str__(self):
        if self.refusal:
            return f"refused ({self.refusal})"
        return f"error {self.error:.3f} with {sum(self.samples)} samples of {(*self.shape,)}"


def is_clearly_worse(outcome, other):
    if outcome.refusal or other.refusal:
        return not other.refusal
    # Of two runs that are both no better than the mean, neither is the better one.
    return min(outcome.error, 1) > WORSE_FACTOR * other.error + WORSE_MARGIN


def resume_differences(expected, got):
    """Yield a line for each way in which a resume differs from that under the run's release."""
    if got.refusal:
        yield str(got)
        return
    for field in "shape", "samples", "steps":
        if getattr(got, field) != getattr(expected, field):
            yield f"{field} {getattr(got, field)}, not {getattr(expected, field)}"
    numbers = {
        "training loss": (got.losses[0], expected.losses[0]),
        "test loss": (got.losses[1], expected.losses[1]),
        "error": (got.error, expected.error),
    }
    for name, (new, old) in numbers.items():
        if not math.isclose(new, old, rel_tol=RESUME_TOLERANCE, abs_tol=1e-7):
            yield f"{name} {new:.5g}, not {old:.5g}"
