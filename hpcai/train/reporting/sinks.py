"""Who hears of a run on rank 0: the sinks that a program gives, and those that options ask for."""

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
    """The sinks of a run. They are made and opened on the rank that is rank 0."""

    def __init__(self, options: Options, given: Sequence[Sink], comm: Callable[[], Communicator]):
        """comm: returns the communicator of the ranks that train now."""
        self.options, self.given, self.comm, self._open = options, given, comm, list[Sink]()

    def open(self, about: dict[str, Any]) -> None:
        """Open all sinks."""
        for sink in (*self._own(), *self.given):
            sink.open(copy.deepcopy(about))
            self._open.append(sink)

    def tell(self, kind: Kind, step: int, values: dict[str, Any]) -> None:
        """Tell each sink of an event. A sink may change its copy of the values; those of steps are plain numbers."""
        for sink in self._open:
            sink.event(Event(kind, step, dict(values) if kind == "step" else copy.deepcopy(values)))

    @contextlib.contextmanager
    def failing(self, step: Callable[[], int]) -> Iterator[None]:
        """Tell of the error by which the run ends within this context. step: returns the number of steps done."""
        try:
            yield
        except Leave:
            raise
        except Exception as error:
            told = Event("failure", step(), {"error": type(error).__name__, "message": one_line(error)})
            for sink in self._open:
                with contextlib.suppress(Exception):  # one that has caused the error may fail again
                    sink.event(told._replace(values=dict(told.values)))
            raise

    def close(self) -> None:
        """Close all sinks, even if one fails."""
        with contextlib.ExitStack() as closing:
            while self._open:
                closing.callback(self._open.pop().close)

    def _own(self) -> list[Sink]:
        options = self.options
        made: list[Sink] = [Journal(Path(options.run_dir or "runs") / "events.jsonl")]
        if options.metrics_textfile or options.metrics_port:
            from hpcai.monitor.prometheus import Prometheus

            textfile = Path(options.metrics_textfile) if options.metrics_textfile else None
            address = outputs.address(options.metrics_port) if options.metrics_port else None
            made.append(Prometheus(os.path.abspath(options.run_dir or "runs"), textfile, address, lambda: waiting(self.comm())))
        if options.tensorboard:
            from hpcai.monitor.tensorboard import TensorBoard

            made.append(TensorBoard(outputs.tensorboard_folder(options)))
        return made


def waiting(comm: Communicator) -> Wait:
    """Return what this rank waits for in its present call, on any communicator of the job. May be called on any thread."""
    calls = [(one.waiting_since, one) for one in _family(comm)]
    since, late = min(((since, one) for since, one in calls if since), key=lambda call: call[0], default=(0.0, None))
    if late is None:
        return Wait(0.0, ())
    return Wait(time.monotonic() - since, [late.transport.ranks[rank] for rank in late.missing() or ()])


def _family(comm: Communicator) -> list[Communicator]:
    """Return all communicators of the job."""
    while True:
        with contextlib.suppress(RuntimeError):  # another thread has made one meanwhile
            return list(comm.family)
