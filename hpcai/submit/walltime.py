"""Predicts whether a run fits into its walltime, from the step time of earlier runs.

The prediction is only a note to the user. So a file that is missing or damaged means "not known",
and never fails a submission.
"""

from __future__ import annotations

import json
import statistics
from math import ceil
from pathlib import Path
from typing import NamedTuple

from hpcai.common.option_migration import migrated_options
from hpcai.common.text import counted
from hpcai.errors import UsageError
from hpcai.submit.durations import LONGEST_S, seconds, slurm_time
from hpcai.train.checkpoints.identity import IDENTITY, IDENTITY_OF
from hpcai.train.options.options import Options

FEW_STEPS = 5
"""The least number of steps that must fit between the start and the signal.

With fewer, the job would spend its allocations on starting and saving.
"""

MEASURED_STEPS = 50
"""The step time is the median over this many of a run's last steps, so outliers do not count."""

TAIL_BYTES = 1 << 16
"""The most that is read from the end of a run's metrics.jsonl, which grows with the run."""

SUMMARY_BYTES = 1 << 26
"""The most that is read of a run's summary.json."""

_OF_MODELS = [name for names in IDENTITY_OF.values() for name in names]
MUST_MATCH = [
    name for name in ("data", *IDENTITY, *_OF_MODELS, "mesh", "compress") if name != "seed"
]
"""Options that another run must share for its step time to be used. A seed changes no speed."""


UNREADABLE = (OSError, ValueError, KeyError, TypeError, IndexError, OverflowError, RecursionError)
"""Errors of reading a file that another program wrote, or that was damaged."""


class StepTime(NamedTuple):
    """A step time in seconds, the folder of the run that measured it, and that run's last step."""

    step_s: float
    folder: Path
    steps: int


def measured(options: Options, ranks: int) -> StepTime | None:
    """Return the step time of this run's earlier starts, else of a similar run beside it.

    A similar run has finished, with the same number of ranks and the same MUST_MATCH options.
    """
    folder = Path(options.run_dir or "runs")
    own_timing = _read(folder, None, ranks)
    if own_timing is not None:
        return own_timing
    try:
        # Sorted, so that every submission takes its estimate from the same run.
        siblings = sorted(
            path for path in folder.parent.iterdir() if path.is_dir() and path.name != folder.name
        )
    except OSError:
        return None
    timings = (_read(path, options, ranks) for path in siblings)
    return next((timing for timing in timings if timing is not None), None)


def _read(folder: Path, like: Options | None, ranks: int) -> StepTime | None:
    """Return the step time from metrics.jsonl, or None.

    With `like`, accept only a finished run with these options and `ranks`: only a finished run has
    a summary that tells its options. None is for the run's own folder, which needs no comparison.
    """
    try:
        if like is not None and not _matches(summary(folder), like, ranks):
            return None
        lines = _tail(folder / "metrics.jsonl", TAIL_BYTES).decode().splitlines()[-MEASURED_STEPS:]
        # The tail may begin within a line, and a killed run may have left half a line at the end.
        records = [
            json.loads(line) for line in lines if line.startswith("{") and line.endswith("}")
        ]
        step_s = statistics.median(float(record["step_ms"]) for record in records) / 1e3
        last_step = records[-1]["step"]
        # JSON allows NaN, infinity and any type, which would break the arithmetic of `check`.
        if 0 <= step_s < LONGEST_S and type(last_step) is int and last_step >= 0:
            return StepTime(step_s, folder, last_step)
        return None
    except UNREADABLE:
        return None


def summary(folder: Path) -> dict:
    """Return the contents of a finished run's summary.json. Raises: one of UNREADABLE."""
    path = folder / "summary.json"
    fields = json.loads(_tail(path, SUMMARY_BYTES))
    if not isinstance(fields, dict) or not isinstance(fields["options"], dict):
        raise ValueError(f"{path} is not the summary of a run")
    return fields | {"options": migrated_options(fields["options"])}


def _tail(path: Path, nbytes: int) -> bytes:
    """Return the last `nbytes` bytes of a regular file.

    Anything else is refused, since opening a named pipe would block.
    """
    if not path.is_file():
        raise ValueError(f"{path} is not a file")
    with path.open("rb") as file:
        file.seek(max(0, path.stat().st_size - nbytes))
        return file.read(nbytes)


def _matches(summary: dict, like: Options, ranks: int) -> bool:
    """Return whether a run's summary has this many ranks, and the MUST_MATCH options of `like`."""
    recorded = summary["options"]
    # The round trip turns tuples into lists, as in the summary.
    expected = json.loads(json.dumps({name: getattr(like, name) for name in MUST_MATCH}))
    if summary["ranks"] != ranks:
        return False
    return all(recorded.get(name) == value for name, value in expected.items())


def check(
    time: str, lead_s: int, timing: StepTime | None, total_steps: int | None, resumes: bool
) -> str:
    """Describe the expected duration of a run.

    Args:
        time: the walltime of one allocation.
        lead_s: how long before its end the run is signaled.
        timing: the step time of an earlier run, if there is one.
        total_steps: the steps of the whole run, if they are known.
        resumes: whether `timing` is of this run, so that its steps are done already.
    Raises: UsageError if the walltime is too short for FEW_STEPS steps.
    """
    # Training stops at the signal. Without a timing, this still refuses a signal before the start.
    usable_s = seconds(time) - lead_s
    step_s = timing.step_s if timing else 0.0
    if usable_s <= FEW_STEPS * step_s:
        detail = ""
        if timing:
            detail = f" and {FEW_STEPS} steps of {step_s:.3g} s (measured in {timing.folder})"
        raise UsageError(
            f"--time {time} is too short for the signal {lead_s} s before its end{detail}; ask "
            "for more time"
        )
    if timing is None:
        return "step time not known: no earlier run like this one beside its folder"
    step_time = f"{1e3 * step_s:.1f} ms a step (measured in {timing.folder})"
    if total_steps is None:
        return step_time
    # The run may already have more steps than the new --steps asks for.
    steps_left = max(0, total_steps - (timing.steps if resumes else 0))
    total_s = steps_left * step_s
    allocations = max(1, ceil(total_s / usable_s))
    fits = "fits"
    if allocations > 1:
        fits = f"takes about {allocations} allocations of {time}, requeued by itself"
    verb = "takes" if steps_left == 1 else "take"
    duration = slurm_time(total_s)
    return f"{counted(steps_left, 'step')} of {step_time} {verb} {duration} and start-up: it {fits}"
