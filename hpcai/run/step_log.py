"""The reports of a loop that uses `Run.log`: each step's metrics, the progress and the summary."""

from __future__ import annotations

import json
import platform
from pathlib import Path
from time import perf_counter
from typing import Any

import numpy as np

from hpcai.comm import Communicator
from hpcai.common import files, strict_json
from hpcai.common.version import __version__
from hpcai.monitor import journal
from hpcai.run.events import Events
from hpcai.run.progress_line import REDRAW_S


class StepLog:
    """Reports the steps of one start of a run, on all ranks.

    A *start* is one execution of the program, fresh or resumed. The line of an epoch's last step is
    *held* back, so that values which the program logs after that loop, such as a validation loss,
    get into it.

    Attributes:
        latest: the last mean of each logged name.
    """

    def __init__(self, events: Events):
        self.latest: dict[str, float] = {}
        self._events = events
        self._start_time = self._step_start_time = perf_counter()
        self._next_show_time = 0.0
        self._steps = 0
        self._steps_s = 0.0
        self._held: dict[str, Any] = {}

    def start_clock(self) -> None:
        """Count the next step's time from now, and not from the end of the step before.

        Checkpoints and the code between loops then do not count as part of a step.
        """
        self._step_start_time = perf_counter()

    def end_step(self, step: int, means: dict[str, float], holds: bool) -> None:
        """Report step number `step`, counted from 1, with the means of its logged values.

        With `holds`, its line of metrics waits for `release`.
        """
        now = perf_counter()
        step_s = now - self._step_start_time
        self._step_start_time = now
        self._steps += 1
        self._steps_s += step_s
        self.latest.update(means)
        events = self._events
        step_ms = step_s // 1e-6 / 1e3  # whole microseconds keep the line short
        line = {"step": step, **means, "step_ms": step_ms}
        if holds:
            self._held = line
        else:
            events.step(line)
        # `show` limits its own rate too, but this spares most steps the call.
        if now >= self._next_show_time and events.line is not None:
            events.line.show(step, self.latest, self._steps_per_s)
            self._next_show_time = now + REDRAW_S

    def add(self, means: dict[str, float]) -> None:
        """Add values that were logged after the last step to the summary, and to a held line."""
        self.latest.update(means)
        if self._held:
            self._held.update(means)

    def release(self) -> None:
        """Report the line that is held, if there is one.

        Call it before a checkpoint or the next step, so that the file is complete and in order.
        """
        if self._held:
            self._events.step(self._held)
        self._held = {}

    def summary(self, step: int, comm: Communicator, earlier: dict[str, Any]) -> dict[str, Any]:
        """Return the content of summary.json.

        `earlier` is the summary of the previous start. It is kept if no step was left to do, or
        starting a finished run again would erase its metrics and times.
        """
        # With another step, `earlier` is outdated: a start that wrote no summary has trained on.
        had_nothing_to_do = not self._steps and earlier.get("steps") == step
        # An edited or foreign summary may have no metrics to merge with, and is replaced.
        if had_nothing_to_do and isinstance(earlier.get("metrics"), dict):
            # The program may still have logged values after its loop, such as a new test loss.
            return earlier | {"metrics": earlier["metrics"] | self.latest}
        return {
            **common_fields(comm, step),
            "metrics": self.latest,
            "step_ms": 1e3 * self._steps_s / max(self._steps, 1),
            "wall_s": perf_counter() - self._start_time,
        }

    def _steps_per_s(self) -> float:
        return self._steps / max(self._steps_s, 1e-9)


def common_fields(comm: Communicator, step: int) -> dict[str, Any]:
    """Return the fields that the summaries of all runs have.

    The trainer writes a summary of its own, and shares these fields so that one reader serves both.
    """
    return {
        "ranks": comm.size,
        "versions": {
            "hpcai": __version__,
            "python": platform.python_version(),
            "numpy": np.__version__,
        },
        "mpi": comm.transport.describe(),
        "steps": step,
        "format": journal.FORMAT,
    }


def read_summary(path: Path) -> dict[str, Any]:
    """Return the content of a summary.json; empty if there is none that can be read.

    A damaged summary must not stop a run, which writes a new one at its end.
    """
    try:
        summary = json.loads(path.read_text(encoding="utf-8"))
    except (OSError, ValueError, RecursionError):
        return {}
    return summary if isinstance(summary, dict) else {}


def write_summary(path: Path, summary: dict[str, Any]) -> None:
    """Write summary.json atomically, by renaming a temporary file.

    A kill then leaves the old summary or the new one. A restart reads the file to learn whether the
    run has ended.
    """
    with files.atomic_write(path, old=files.predecessor(path)) as temporary:
        temporary.write_text(strict_json.dumps(summary, indent=1) + "\n", encoding="utf-8")
