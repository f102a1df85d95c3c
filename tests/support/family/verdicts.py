"""Decides whether the tree's run of a member is as good as that of the releases."""

import math
import re
from collections.abc import Sequence
from typing import NamedTuple

WORSE_FACTOR, WORSE_MARGIN = 1.5, 0.02
"""An error is clearly worse if it exceeds this multiple of another by this margin."""

RESUME_TOLERANCE = 1e-3
"""The losses and the error of a resumed run may differ by this fraction, for rounding."""

NO_CURES = {"model", "channels", "hidden", "epochs", "steps", "lr", "skip-broken"}
"""These options may help any poor run, or drop samples of sound files, so they explain nothing."""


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


def named_cures(outcome):
    """Return each `--option value` in a run's messages, as keywords of `fit`."""
    text = "\n".join([*outcome.warnings, outcome.refusal])
    pairs = dict.fromkeys(re.findall(r"--([a-z][a-z-]*)[ =](\w+(?:[,/.=-]\w+)*)", text))
    return [
        {option.replace("-", "_"): int(value) if value.isdigit() else value}
        for option, value in pairs
        if option not in NO_CURES
    ]


def find_cure(outcome, best, train_with):
    """Return the options in a run's messages with which it is not clearly worse; else None."""
    cures = (cure for cure in named_cures(outcome) if not is_clearly_worse(train_with(cure), best))
    return next(cures, None)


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
