"""What the summary and the progress line need to know of the steps, in constant memory."""

from __future__ import annotations

import random
import statistics
from collections import deque
from math import isfinite

from hpcai.strategies.strategy import StepReport

THROUGHPUT_STEPS = 50
"""The progress line shows the throughput of this many last steps."""

MEDIAN_STEPS = 4096
"""The medians of a longer run are those of a uniform sample of this many steps."""


class StepStats:
    """Sums and medians of the steps of one start.

    Attributes:
        skipped: the steps whose gradient overflowed, so that they changed no parameter.
        samples: the targets of all steps.
        recent: the last reports, without the first step's.
    """

    def __init__(self) -> None:
        self.steps = 0
        self.skipped = 0
        self.samples = 0
        self.first: StepReport | None = None
        self.recent: deque[StepReport] = deque(maxlen=THROUGHPUT_STEPS)
        self._later_s = 0.0  # without the first step, which compiles or loads kernels
        self._times: list[tuple[float, float]] = []
        self._random = random.Random(0)  # the global generator belongs to the user's model

    def add(self, report: StepReport) -> None:
        """Count a step."""
        self.steps += 1
        self.skipped += not isfinite(report.grad_norm)
        self.samples += report.targets
        if self.first is None:
            self.first = report
        else:
            self.recent.append(report)
            self._later_s += report.step_s

        # Reservoir sampling. Every n-th step would be biased where every n-th step communicates.
        times = report.step_s, report.comm_s
        if self.steps <= MEDIAN_STEPS:
            self._times.append(times)
        elif (index := self._random.randrange(self.steps)) < MEDIAN_STEPS:
            self._times[index] = times

    def samples_per_s(self) -> float:
        """Return the throughput of all steps. The first counts only if it is the only one."""
        if self.first is None:
            return 0.0
        if not self.recent:
            return self.first.targets / self.first.step_s
        return (self.samples - self.first.targets) / self._later_s

    def recent_samples_per_s(self) -> float:
        """Return the throughput of the last steps."""
        if not self.recent:
            return self.samples_per_s()
        samples = sum(report.targets for report in self.recent)
        return samples / sum(report.step_s for report in self.recent)

    def medians(self) -> tuple[float, float]:
        """Return the median seconds of a step, and of its communication."""
        if not self._times:
            return 0.0, 0.0
        step_s, comm_s = zip(*self._times, strict=True)
        return statistics.median(step_s), statistics.median(comm_s)
