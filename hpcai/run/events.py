"""The outputs of a run while it goes on: the metrics file, the progress line and the sinks.

A *sink* receives a run's events, as TensorBoard does (see sinks.py). Only rank 0 writes and prints,
so that the load on the shared file system does not grow with the number of ranks.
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

    Only rank 0 calls `open`. The other ranks keep the last steps in a backlog: if rank 0 fails, the
    new rank 0 writes the lines that had not been flushed.

    Attributes:
        comm: the ranks that currently train.
        line: the progress line; None on ranks other than 0, and in a quiet run.
    """

    def __init__(self, folder: Path | None, monitoring: Monitoring, comm: Communicator):
        self.comm = comm
        self.line: ProgressLine | None = None
        self.is_open = False
        self.folder = folder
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
        about["step"], since those steps are trained again, and gets the backlog's missing steps.
        With `goes_back` the cut lines belong to newer checkpoints, which stay, so the lines are
        kept in another file.

        If the metrics file cannot be opened, that is an OSError with `must_write`, else a warning.
        """
        self.is_open = True
        self.line = line
        if path := self._monitoring.metrics_path(self.folder):
            self._metrics = MetricsFile(path, after_step=about["step"], backlog=self._backlog)
            self._metrics.keeps_cut_lines = goes_back
        self._backlog.clear()
        for sink in self._monitoring.all_sinks(self.folder, lambda: self.comm):
            # A copy, since a program's own sink may keep or change the dict.
            sink.open(copy.deepcopy(about))
            # Listed only once open, so that `close` skips a sink that failed to open.
            self._sinks.append(sink)
        # The journal ignores steps, so a step need not pay for making it an event.
        self._step_sinks = [sink for sink in self._sinks if not isinstance(sink, Journal)]
        # Otherwise the file opens on first use, where a failure is only a warning.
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
            # A copy, since the metrics file formats `record` later, and a sink may change it.
            sink.event(Event("step", record["step"], dict(record)))

    def emit(self, kind: Kind, step: int, values: dict[str, Any]) -> None:
        """Send an event to the sinks.

        Each sink gets a copy of the values, since a program's own sink may keep or change them.
        """
        for sink in self._sinks:
            sink.event(Event(kind, step, copy.deepcopy(values)))

    def say(self, text: str) -> None:
        """Print a permanent line on stderr, where the progress line is.

        The text replaces the progress line. Quiet runs and ranks other than 0 have no progress
        line, and so print nothing.
        """
        if self.line is not None:
            self.line.print(text)

    def erase_line(self) -> None:
        """Erase the progress line, which other output would run into. An update redraws it."""
        if self.line is not None:
            self.line.close()

    def warn(self, message: str) -> None:
        """Log a warning, on rank 0."""
        self.erase_line()
        # Only rank 0 opens the outputs, so a warning of all ranks is logged once.
        if self.is_open:
            log.warn(message)

    def warn_once(self, message: str) -> None:
        """Log a warning on rank 0, also before `open`, unless it was logged already.

        All ranks remember the message, so that a new rank 0 does not repeat it after a failure.
        """
        if message not in self._warned and self.comm.rank == 0:
            self.erase_line()
            log.warn(message)
        self._warned.add(message)

    def print(self, *values: object) -> None:
        """Print a line on rank 0's stdout."""
        if self.comm.rank == 0:
            self.erase_line()
            # A closed pipe or a full disk under the log must not end the training.
            with ignoring_write_errors("stdout"):
                # Under a launcher stdout may be a pipe, whose buffer would hold the line back.
                print(*values, flush=True)

    def flush(self) -> None:
        """Flush the metrics, so that the file has all steps of the checkpoint that follows."""
        if self._metrics is not None:
            self._metrics.flush()

    def close_metrics(self) -> None:
        """Flush and close the metrics file, so that sinks find all steps there at the end."""
        if self._metrics is not None:
            self._metrics.close()

    def close(self) -> None:
        """Close the metrics file, the progress line and the sinks. May be called again."""
        self.close_metrics()
        self.erase_line()
        # A step that is reported later must not reach a closed sink.
        self._step_sinks = []
        with contextlib.ExitStack() as closing:  # closes all sinks, even if one fails
            while self._sinks:
                closing.callback(self._sinks.pop().close)

    @contextlib.contextmanager
    def closing(self, step: Callable[[], int]) -> Iterator[None]:
        """Close when the body ends.

        If the body raises an error, the sinks first receive a "failure" event. `step` is a function
        because the event needs the number of steps done at the time of the error.
        """
        try:
            yield
        except Preempted:  # an orderly stop, which monitoring must not show as a failure
            raise
        # Not BaseException: sys.exit and Ctrl-C are the user's choice, and no failure.
        except Exception as error:
            values = {"error": type(error).__name__, "message": one_line(error)}
            for sink in self._sinks:
                with contextlib.suppress(Exception):  # a sink that caused the error may fail again
                    sink.event(Event("failure", step(), dict(values)))
            raise
        finally:
            self.close()
