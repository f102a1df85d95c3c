"""Refuses a walltime that leaves no time to work before the signal."""

from __future__ import annotations

import contextlib
import json
import statistics
from pathlib import Path

from hpcai.errors import UsageError
from hpcai.submit.durations import LONGEST_S, seconds

FEW_STEPS = 5
"""The least number of steps that must fit between the start and the signal.

With fewer, the job would spend its allocations on starting and saving.
"""

MEASURED_STEPS = 50
"""The step time is the median over this many of a run's last steps, so outliers do not count."""

TAIL_BYTES = 1 << 16
"""The most that is read from the end of a run's metrics.jsonl, which grows with the run."""

UNREADABLE = (OSError, ValueError, KeyError, TypeError, OverflowError, RecursionError)
"""Errors of reading a file that another program wrote, or that was damaged."""


def measured(folder: Path) -> float:
    """Return the step time of a run's earlier starts, in seconds; 0 if it is not known."""
    path = folder / "metrics.jsonl"
    with contextlib.suppress(*UNREADABLE):
        # Opening a named pipe would block.
        if not path.is_file():
            return 0
        with path.open("rb") as file:
            file.seek(max(0, path.stat().st_size - TAIL_BYTES))
            lines = file.read().splitlines()[-MEASURED_STEPS:]
        # The tail may begin within a line, and a killed run may have left half a line at the end.
        records = [
            json.loads(line) for line in lines if line.startswith(b"{") and line.endswith(b"}")
        ]
        step_s = statistics.median(float(record["step_ms"]) for record in records) / 1e3
        # JSON allows NaN and infinity.
        if 0 <= step_s < LONGEST_S:
            return step_s
    return 0


def check(time: str, lead_s: int, step_s: float = 0) -> None:
    """Raise UsageError unless FEW_STEPS fit before the signal, which has a lead of `lead_s`."""
    if seconds(time) - lead_s <= FEW_STEPS * step_s:
        steps = f" and {FEW_STEPS} steps of {step_s:.3g} s, as in its last start" if step_s else ""
        raise UsageError(
            f"--time {time} is too short for the signal {lead_s} s before its end{steps}; ask "
            "for more time"
        )
