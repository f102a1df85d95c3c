"""The sinks that receive a run's events on rank 0: the program's own sinks, and the built-in sinks that options select."""

from __future__ import annotations

import contextlib
import copy
import os
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

from hpcai.comm.communicator import Communicator
from hpcai.core.text import one_line
from hpcai.errors import Leave
from hpcai.monitor import Event, Sink
from hpcai.monitor.event import Kind, Wait
from hpcai.monitor.journal import Journal
from hpcai.train.options.options import Options
from hpcai.train.reporting import outputs


class Sinks:
    """The sinks of a run. They are created and opened on whichever rank is rank 0."""

    def __init__(self, options: Options, user_sinks: Sequence[Sink], comm: Callable[[], Communicator]):
        """comm: returns the communicator of the ranks that currently train."""
        self.options, self.user_sinks, self.comm, self._open = options, user_sinks, comm, list[Sink]()

    def open(self, about: dict[str, Any]) -> None:
        """Open all sinks."""
        for sink in (*self._built_in(), *self.user_sinks):
            sink.open(copy.deepcopy(about))
            self._open.append(sink)

    def emit(self, kind: Kind, step: int, values: dict[str, Any]) -> None:
        """Send an event to each sink. Each sink gets its own copy of the values; a step's values are plain numbers."""
        for sink in self._open:
            sink.event(Event(kind, step, dict(values) if kind == "step" else copy.deepcopy(values)))

    @contextlib.contextmanager
    def reporting_failure(self, step: Callable[[], int]) -> Iterator[None]:
        """Send a "failure" event if the body raises an error. step: returns the number of steps done."""
        try:
            yield
        except Leave:
            raise
        except Exception as error:
            failure = Event("failure", step(), {"error": type(error).__name__, "message": one_line(error)})
            for sink in self._open:
                with contextlib.suppress(Exception):  # a sink that caused the error may fail again
                    sink.event(failure._replace(values=dict(failure.values)))
            raise

    def close(self) -> None:
        """Close all sinks, even if one fails."""
        with contextlib.ExitStack() as closing:
            while self._open:
                closing.callback(self._open.pop().close)

    def _built_in(self) -> list[Sink]:
        options = self.options
        sinks: list[Sink] = [Journal(Path(options.run_dir or "runs") / "events.jsonl")]
        if options.metrics_textfile or options.metrics_port:
            from hpcai.monitor.prometheus import Prometheus

            textfile = Path(options.metrics_textfile) if options.metrics_textfile else None
            address = outputs.address(options.metrics_port) if options.metrics_port else None
            sinks.append(
                Prometheus(os.path.abspath(options.run_dir or "runs"), textfile, address, lambda: current_wait(self.comm()))
            )
        if options.tensorboard:
            from hpcai.monitor.tensorboard import TensorBoard

            sinks.append(TensorBoard(outputs.tensorboard_folder(options)))
        return sinks


def current_wait(comm: Communicator) -> Wait:
    """Return this rank's longest current wait on any communicator of the job. May be called on any thread."""
    calls = [(member.waiting_since, member) for member in _family(comm)]
    since, blocked = min(((since, member) for since, member in calls if since), key=lambda call: call[0], default=(0.0, None))
    if blocked is None:
        return Wait(0.0, ())
    return Wait(time.monotonic() - since, [blocked.transport.ranks[rank] for rank in blocked.missing() or ()])


def _family(comm: Communicator) -> list[Communicator]:
    """Return all communicators of the job."""
    while True:
        with contextlib.suppress(RuntimeError):  # another thread has added a communicator meanwhile
            return list(comm.family)
