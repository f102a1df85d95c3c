"""The journal of a run: events.jsonl, a JSON line for each event but steps, which have the metrics file.

A run that is resumed writes on, so the file tells what happened, also what a later start repeated.
"""

from __future__ import annotations

import os
from pathlib import Path
from time import time
from typing import Any

from hpcai.core import strict_json
from hpcai.monitor import Event
from hpcai.monitor.append import Appended

FORMAT = 1
"""The number of the form of a run's files: metrics.jsonl, events.jsonl and summary.json. Files without a number have this one."""


class Journal:
    """A sink."""

    def __init__(self, path: Path):
        self._lines = Appended(path)

    def open(self, about: dict[str, Any]) -> None:
        """Write where the run begins, with its options."""
        if _is_cut(self._lines.path):
            self._lines.add(b"\n")
        self._write("begin", about["step"], {"format": FORMAT, **about})

    def event(self, event: Event) -> None:
        """Write an event. The end has no values, since the summary has them."""
        if event.kind != "step":
            self._write(event.kind, event.step, {} if event.kind == "end" else event.values)

    def close(self) -> None:
        """Write what still waits. The file is open only while lines are written."""
        self._lines.close()

    def _write(self, kind: str, step: int, values: dict[str, Any]) -> None:
        self._lines.add(strict_json.dumps({"kind": kind, "at": time(), **values, "step": step}).encode() + b"\n")
        self._lines.flush()
        self._lines.let_go()


def _is_cut(path: Path) -> bool:
    """Whether a process that was killed has left a part of a line at the file's end."""
    try:
        with path.open("rb") as file:
            file.seek(-1, os.SEEK_END)
            return file.read() != b"\n"
    except OSError:  # there is no file, or nothing in it
        return False
