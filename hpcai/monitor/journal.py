"""The journal of a run, events.jsonl: a JSON line for each event except steps.

Steps go to the metrics file. A resumed run appends to the journal, so it also shows the events that
a later start repeated.
"""

from __future__ import annotations

import os
from pathlib import Path
from time import time
from typing import Any

from hpcai.common import strict_json
from hpcai.monitor import Event
from hpcai.monitor.append import AppendFile

FORMAT = 1
"""The format version of a run's metrics.jsonl, events.jsonl and summary.json.

Files without a version have this format.
"""


class Journal:
    """The sink that writes events.jsonl."""

    def __init__(self, path: Path):
        self._lines = AppendFile(path)

    def open(self, about: dict[str, Any]) -> None:
        """Write the "begin" event, with the run's first step and options."""
        if _ends_mid_line(self._lines.path):
            self._lines.add(b"\n")
        self._write("begin", about["step"], {"format": FORMAT, **about})

    def event(self, event: Event) -> None:
        """Write an event. The end has no values, since the summary has them."""
        if event.kind != "step":
            self._write(event.kind, event.step, {} if event.kind == "end" else event.values)

    def close(self) -> None:
        """Write the lines that are still buffered. The file is open only during a write."""
        self._lines.close()

    def _write(self, kind: str, step: int, values: dict[str, Any]) -> None:
        record = {"kind": kind, "at": time(), **values, "step": step}
        self._lines.add(strict_json.dumps(record).encode() + b"\n")
        self._lines.flush()
        self._lines.release()


def _ends_mid_line(path: Path) -> bool:
    """Return whether the file ends with an incomplete line, which a killed process has left."""
    try:
        with path.open("rb") as file:
            file.seek(-1, os.SEEK_END)
            return file.read() != b"\n"
    except OSError:  # there is no file, or nothing in it
        return False
