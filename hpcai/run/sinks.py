"""The sinks that receive a run's events on rank 0: the program's own, and the built-in ones."""

from __future__ import annotations

import contextlib
import copy
import os
import time
from collections.abc import Callable, Iterator, Sequence
from importlib.util import find_spec
from pathlib import Path
from typing import Any, NamedTuple

from hpcai.comm import Communicator
from hpcai.core.arguments import require_file
from hpcai.core.text import one_line, short_repr
from hpcai.errors import Preempted, UsageError
from hpcai.monitor import Event, Sink
from hpcai.monitor.event import Kind, Wait
from hpcai.monitor.journal import Journal

LOOPBACK = "127.0.0.1"
MAX_PORT = 65535


class Monitoring(NamedTuple):
    """Where a run's events go, besides events.jsonl.

    Attributes:
        metrics_file: None: metrics.jsonl in the run's folder.
        textfile, port: for Prometheus.
        tensorboard: whether to write TensorBoard's event files.
        sinks: the program's own sinks.
        quiet: whether there is no progress line.
    """

    metrics_file: str | Path | None = None
    textfile: str | Path | None = None
    port: int | str | None = None
    tensorboard: bool = False
    sinks: Sequence[Sink] = ()
    quiet: bool = False

    def metrics_path(self, folder: Path | None) -> Path | None:
        """Return the path of the metrics file of a run in this folder."""
        if self.metrics_file is not None:
            return Path(self.metrics_file)
        return None if folder is None else folder / "metrics.jsonl"

    def require_packages(self) -> None:
        """Raise UsageError if a package that a sink needs is not installed."""
        uses_prometheus = self.textfile is not None or self.port is not None
        if uses_prometheus and find_spec("prometheus_client") is None:
            raise UsageError(
                "--metrics-textfile and --metrics-port need prometheus_client: pip install "
                "prometheus_client"
            )
        if self.tensorboard and find_spec("tensorboardX") is None:
            raise UsageError("--tensorboard needs tensorboardX: pip install tensorboardX")

    def require_possible(self, folder: Path | None) -> None:
        """Raise UsageError for a sink that cannot work, or a file that cannot be written.

        Call it on rank 0.
        """
        self.require_packages()
        if self.tensorboard and folder is None:
            raise UsageError(
                "--tensorboard expected a local folder as --run-dir, got none; give a URL as "
                "--checkpoint-dir"
            )
        if self.port is not None:
            from hpcai.monitor.exposition import require_free

            require_free(*address(self.port))
        in_folder = [] if folder is None else [folder / "summary.json", folder / "events.jsonl"]
        for path in (*in_folder, self.metrics_path(folder), self.textfile):
            if path is not None:
                require_file(Path(os.path.realpath(path)))


def address(port: int | str) -> tuple[str, int]:
    """Return host and port of PORT or HOST:PORT. Raises: UsageError."""
    host, _, number = str(port).rpartition(":")
    is_short_integer = number.isascii() and number.isdigit() and len(number) <= len(str(MAX_PORT))
    if not (is_short_integer and int(number) <= MAX_PORT):
        raise UsageError(
            f"--metrics-port: expected a port from 0 to 65535, or HOST:PORT, got {short_repr(port)}"
        )
    return host.strip("[]") or LOOPBACK, int(number)


class Sinks:
    """The sinks of a run. They are created and opened on whichever rank is rank 0."""

    def __init__(
        self, folder: Path | None, monitoring: Monitoring, comm: Callable[[], Communicator]
    ):
        """comm: returns the communicator of the ranks that currently train."""
        self._folder = folder
        self._monitoring = monitoring
        self._comm = comm
        self._open: list[Sink] = []
        self.take_steps: list[Sink] = []
        """The open sinks that receive "step" events."""

    def open(self, about: dict[str, Any]) -> None:
        """Open all sinks."""
        for sink in (*self._built_in(), *self._monitoring.sinks):
            sink.open(copy.deepcopy(about))
            self._open.append(sink)
        self.take_steps = [sink for sink in self._open if not isinstance(sink, Journal)]

    def emit(self, kind: Kind, step: int, values: dict[str, Any]) -> None:
        """Send an event to each sink. Each sink gets its own copy of the values."""
        for sink in self._open:
            sink.event(Event(kind, step, copy.deepcopy(values)))

    def emit_step(self, record: dict[str, Any]) -> None:
        """Send a "step" event with this line of the metrics."""
        for sink in self.take_steps:
            sink.event(Event("step", record["step"], dict(record)))

    @contextlib.contextmanager
    def reporting_failure(self, step: Callable[[], int]) -> Iterator[None]:
        """Send a "failure" event if the body raises an error.

        `step()` returns the number of steps done.
        """
        try:
            yield
        except Preempted:
            raise
        except Exception as error:
            values = {"error": type(error).__name__, "message": one_line(error)}
            failure = Event("failure", step(), values)
            for sink in self._open:
                with contextlib.suppress(Exception):  # a sink that caused the error may fail again
                    sink.event(failure._replace(values=dict(failure.values)))
            raise

    def close(self) -> None:
        """Close all sinks, even if one fails."""
        self.take_steps = []
        with contextlib.ExitStack() as closing:
            while self._open:
                closing.callback(self._open.pop().close)

    def _built_in(self) -> list[Sink]:
        """Return the sinks that the settings ask for: journal, Prometheus and TensorBoard."""
        folder = self._folder
        monitoring = self._monitoring
        sinks: list[Sink] = [] if folder is None else [Journal(folder / "events.jsonl")]
        if monitoring.textfile is not None or monitoring.port is not None:
            from hpcai.monitor.prometheus import Prometheus

            textfile = None if monitoring.textfile is None else Path(monitoring.textfile)
            host_and_port = None if monitoring.port is None else address(monitoring.port)
            run_name = os.path.abspath(folder or ".")
            sinks.append(
                Prometheus(run_name, textfile, host_and_port, lambda: current_wait(self._comm()))
            )
        if monitoring.tensorboard and folder is not None:
            from hpcai.monitor.tensorboard import TensorBoard

            sinks.append(TensorBoard(folder / "tensorboard"))
        return sinks


def current_wait(comm: Communicator) -> Wait:
    """Return this rank's longest current wait on any communicator of the job.

    May be called on any thread.
    """
    waits = []  # pairs of a wait's start time and its communicator
    for member in _family(comm):
        start_time = member.waiting_since  # read once, since another thread changes it
        if start_time:
            waits.append((start_time, member))
    if not waits:
        return Wait(0.0, ())
    start_time, blocked_comm = min(waits, key=lambda wait: wait[0])
    seconds = time.monotonic() - start_time
    missing_ranks = [blocked_comm.transport.ranks[rank] for rank in blocked_comm.missing() or ()]
    return Wait(seconds, missing_ranks)


def _family(comm: Communicator) -> list[Communicator]:
    """Return all communicators of the job."""
    while True:
        with contextlib.suppress(RuntimeError):  # another thread has added a communicator meanwhile
            return list(comm.family)
