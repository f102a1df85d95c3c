"""The outputs of a run while it goes on: the metrics file, the progress line and the sinks.

Only rank 0 writes and prints.
"""

from __future__ import annotations

import contextlib
import copy
from collections import deque
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from hpcai.comm import Communicator
from hpcai.common import log
from hpcai.common.output import ignoring_write_errors
from hpcai.common.text import one_line
from hpcai.errors import Preempted
from hpcai.monitor import Event, Sink
from hpcai.monitor.event import Kind
from hpcai.monitor.journal import Journal
from hpcai.monitor.steps import KEPT_STEPS, MetricsFile
from hpcai.run.progress_line import ProgressLine
from hpcai.run.sinks import Monitoring


class Events:
    """The outputs of a run. Every rank reports the same events.

    Until `open` is called, only the last steps are kept, in case this rank becomes rank 0.

    Attributes:
        comm: the ranks that currently train.
        line: the progress line; None on ranks other than 0, and in a quiet run.
    """

    def __init__(self, folder: Path | None, monitoring: Monitoring, comm: Communicator):
        self.comm = comm
        self.line: ProgressLine | None = None
        self.is_open = False
        self._folder = folder
        self._monitoring = monitoring
        self._warned: set[str] = set()
        self._sinks: list[Sink] = []  # those that are open
        self._step_sinks: list[Sink] = []  # those that receive "step" events
        self._metrics: MetricsFile | None = None
        self._backlog: deque[dict[str, Any]] = deque(maxlen=KEPT_STEPS)

    def open(
        self,
        about: dict[str, Any],
        line: ProgressLine | None,
        must_write: bool,
        goes_back: bool = False,
    ) -> None:
        """Begin to write, on rank 0.

        `about` describes the run to the sinks. The metrics file loses the lines after
        about["step"], and gets the kept steps that it lacks. With `goes_back` those lines belong
        to newer checkpoints, which stay, so they are kept in another file.

        If the metrics file cannot be opened, that is an OSError with `must_write`, else a warning.
        """
        self.is_open = True
        self.line = line
        if path := self._monitoring.metrics_path(self._folder):
            self._metrics = MetricsFile(path, after_step=about["step"], backlog=self._backlog)
            self._metrics.keeps_cut_lines = goes_back
        self._backlog.clear()
        for sink in self._monitoring.all_sinks(self._folder, lambda: self.comm):
            sink.open(copy.deepcopy(about))
            self._sinks.append(sink)
        self._step_sinks = [sink for sink in self._sinks if not isinstance(sink, Journal)]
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
        for sink in self._step_sinks:
            sink.event(Event("step", record["step"], dict(record)))

    def emit(self, kind: Kind, step: int, values: dict[str, Any]) -> None:
        """Send an event to the sinks. Each gets its own copy of the values."""
        for sink in self._sinks:
            sink.event(Event(kind, step, copy.deepcopy(values)))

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

    def warn_once(self, message: str) -> None:
        """Log a warning on rank 0, also before `open`, unless it was logged already."""
        if message not in self._warned and self.comm.rank == 0:
            self.erase_line()
            log.warn(message)
        self._warned.add(message)

    def print(self, *values: object) -> None:
        """Print a line on rank 0's stdout."""
        if self.comm.rank == 0:
            self.erase_line()
            with ignoring_write_errors("stdout"):
                print(*values, flush=True)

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
        self._step_sinks = []
        with contextlib.ExitStack() as closing:  # closes all sinks, even if one fails
            while self._sinks:
                closing.callback(self._sinks.pop().close)

    @contextlib.contextmanager
    def closing(self, step: Callable[[], int]) -> Iterator[None]:
        """Close when the body ends.

        If it raises an error, the sinks receive that first. `step()` returns the steps done.
        """
        try:
            yield
        except Preempted:
            raise
        except Exception as error:
            values = {"error": type(error).__name__, "message": one_line(error)}
            for sink in self._sinks:
                with contextlib.suppress(Exception):  # a sink that caused the error may fail again
                    sink.event(Event("failure", step(), dict(values)))
            raise
        finally:
            self.close()
