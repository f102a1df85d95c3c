"""The outputs of a run while it goes on: the metrics file, the progress line and the sinks.

Only rank 0 writes and prints.
"""

from __future__ import annotations

import contextlib
from collections import deque
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from hpcai.core import log
from hpcai.monitor.event import Kind
from hpcai.monitor.steps import KEPT_STEPS, MetricsFile
from hpcai.run.progress_line import ProgressLine
from hpcai.run.sinks import Sinks


class Events:
    """The outputs of a run. Every rank reports the same events.

    Until `open` is called, only the last steps are kept, in case this rank becomes rank 0.

    Attributes:
        line: the progress line; None on ranks other than 0, and in a quiet run.
    """

    def __init__(self, metrics_path: Path | None, sinks: Sinks):
        self.metrics_path = metrics_path
        self.line: ProgressLine | None = None
        self.is_open = False
        self._sinks = sinks
        self._metrics: MetricsFile | None = None
        self._backlog: deque[dict[str, Any]] = deque(maxlen=KEPT_STEPS)

    def open(self, about: dict[str, Any], line: ProgressLine | None, must_write: bool) -> None:
        """Begin to write, on rank 0.

        `about` describes the run to the sinks. The metrics file loses the lines after
        about["step"], and gets the kept steps that it lacks.

        If the metrics file cannot be opened, that is an OSError with `must_write`, else a warning.
        """
        self.is_open = True
        self.line = line
        if self.metrics_path is not None:
            self._metrics = MetricsFile(
                self.metrics_path, after_step=about["step"], backlog=self._backlog
            )
        self._backlog.clear()
        self._sinks.open(about)
        if self._metrics is not None and must_write:
            self._metrics.open()

    def step(self, record: dict[str, Any]) -> None:
        """Report a step's line of metrics, which has the step's number under "step".

        The caller must not change the dict afterwards.
        """
        if not self.is_open:
            self._backlog.append(record)
            return
        if self._metrics is not None:
            self._metrics.write(record)
        if self._sinks.take_steps:
            self._sinks.emit_step(record)

    def emit(self, kind: Kind, step: int, values: dict[str, Any]) -> None:
        """Send an event to the sinks."""
        self._sinks.emit(kind, step, values)

    def say(self, text: str) -> None:
        """Print a permanent line on stderr, where the progress line is."""
        if self.line is not None:
            self.line.print(text)

    def erase_line(self) -> None:
        """Erase the progress line, before other output. Its next update draws it again."""
        if self.line is not None:
            self.line.close()

    def warn(self, message: str) -> None:
        """Log a warning, on rank 0."""
        self.erase_line()
        if self.is_open:
            log.warn(message)

    def flush(self) -> None:
        """Flush the metrics, so that the file has all steps of the checkpoint that follows."""
        if self._metrics is not None:
            self._metrics.flush()

    def close_metrics(self) -> None:
        """Flush and close the metrics file."""
        if self._metrics is not None:
            self._metrics.close()

    def close(self) -> None:
        """Close the metrics file, the progress line and the sinks. May be called again."""
        self.close_metrics()
        self.erase_line()
        self._sinks.close()

    @contextlib.contextmanager
    def closing(self, step: Callable[[], int]) -> Iterator[None]:
        """Close when the body ends.

        If it raises an error, the sinks receive that first. `step()` returns the steps done.
        """
        with contextlib.closing(self), self._sinks.reporting_failure(step):
            yield
