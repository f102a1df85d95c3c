"""Horovod's timeline: a Chrome trace of how long ranks waited for each call, and how long it took.

Rank 0 writes it, line by line, so that even a killed program leaves a trace. chrome://tracing and
ui.perfetto.dev show it.
"""

from __future__ import annotations

import atexit
import json
import os
import time
from collections.abc import Callable, Iterable
from typing import Any

from hpcai.errors import UsageError


class Trace:
    """A file of events. Each name has a row, which the format calls a process."""

    def __init__(self, path: str, marks_meetings: bool):
        """marks_meetings: whether each meeting of the ranks has an event.

        Raises: UsageError (the file cannot be written).
        """
        try:
            self._file = open(path, "w", buffering=1)  # noqa: SIM115  # open until `close`
        except OSError as error:
            raise UsageError(f"the timeline cannot be written: {error}") from None
        self.marks_meetings = marks_meetings
        self._rows = dict[str, int]()
        self._began_ns = time.time_ns()
        self._file.write("[\n")
        self._write_metadata(0, start_time_since_epoch_in_micros=self._began_ns // 1000)

    def row(self, name: str) -> int:
        """Return the number of a name's row."""
        if name not in self._rows:
            self._rows[name] = len(self._rows) + 1
            self._file.write(",\n")
            self._write_metadata(self._rows[name], name=name)
        return self._rows[name]

    def put(self, row: int, phase: str, at_ns: int, **fields: Any) -> None:
        """Write an event.

        phase: "B" begins a span that the row's next "E" ends; "X" is a named instant; "i" marks all
        rows.
        """
        at_us = max(0, at_ns - self._began_ns) / 1000
        event = {"ph": phase, "pid": row, "tid": 0, "ts": at_us, **fields}
        self._file.write(f",\n{json.dumps(event)}")

    def flush(self) -> None:
        """Write all events so far."""
        self._file.flush()

    def close(self) -> None:
        """Complete the file."""
        self._file.write("\n]\n")
        self._file.close()

    def _write_metadata(self, row: int, **fields: Any) -> None:
        self._file.write(
            json.dumps({"name": "process_name", "ph": "M", "pid": row, "args": fields})
        )


_traces: list[Trace] = []
"""The trace that this rank writes, if any."""


def begin(path: str, marks_meetings: bool) -> None:
    """Start a trace in this file, and end an earlier trace.

    Raises: UsageError (the file cannot be written).
    """
    end()
    _traces.append(Trace(path, marks_meetings))


@atexit.register
def end() -> None:
    """End the trace, if there is one."""
    while _traces:
        _traces.pop().close()


def _flush() -> None:
    for trace in _traces:
        trace.flush()


if hasattr(os, "register_at_fork"):
    # otherwise a forked child would write the buffered events and the file's end on exit
    os.register_at_fork(before=_flush, after_in_child=_traces.clear)


def record_meeting() -> None:
    """Record that the ranks have met."""
    for trace in _traces:
        if trace.marks_meetings:
            trace.put(0, "i", time.time_ns(), name="CYCLE_START", s="g")


def record_call(
    name: str,
    kind: str,
    describe: Callable[[], str],
    asked_ns: int,
    begun_ns: int,
    arrival_ns: Iterable[int],
) -> None:
    """Record a call that has just finished.

    Args:
        describe: returns the call's description; called only if there is a trace.
        asked_ns: when this rank requested it.
        begun_ns: when it began to run.
        arrival_ns: when each rank arrived.
    """
    for trace in _traces:
        row = trace.row(name)
        trace.put(row, "B", asked_ns, name=f"NEGOTIATE_{kind.upper()}")
        # The clocks of hosts differ, so clamp the arrivals to this rank's span.
        clamped_ns = [min(max(asked_ns, int(at_ns)), begun_ns) for at_ns in arrival_ns]
        for rank, at_ns in sorted(enumerate(clamped_ns), key=lambda arrival: arrival[1]):
            trace.put(row, "X", at_ns, name=str(rank), dur=0)
        trace.put(row, "E", begun_ns)
        trace.put(row, "B", begun_ns, name=kind.upper())
        trace.put(row, "E", time.time_ns(), args={"call": describe()})
