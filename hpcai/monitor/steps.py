"""The metrics of a run: a file of JSON lines, one per step."""

from __future__ import annotations

import functools
import itertools
import json
import math
import os
import shutil
from collections.abc import Iterable
from pathlib import Path
from time import perf_counter
from typing import Any

from hpcai.common import files, log, strict_json
from hpcai.monitor.append import AppendFile

FLUSH_S = 1.0

KEPT_STEPS = 8192
"""How many of the last steps every rank keeps in memory, more than a run makes between two flushes.

If rank 0 dies, the next rank 0 writes the lines that are missing in the file.
"""

TAIL_BYTES = 1 << 16
"""The number of bytes at a file's end in which the search for its last step begins."""


class MetricsFile(AppendFile):
    """The metrics file of a run.

    When a run resumes, the lines of steps after `after_step` are cut off. `backlog` holds the
    records of the last steps up to that step; the records that the file lacks are then written.

    Attributes:
        keeps_cut_lines: first append the lines that are cut off to the file NAME.later.
    """

    keeps_cut_lines = False

    def __init__(self, path: Path, after_step: int, backlog: Iterable[dict[str, Any]] = ()):
        super().__init__(path)
        self.after_step = after_step
        self._backlog = list(backlog)
        self._begun = False
        self.flushed = perf_counter()
        self._records: list[dict[str, Any]] = []

    def open(self) -> None:
        """Open the file for appending.

        The first call cuts off the lines after the resumed step, or all lines in a new run, and
        queues the backlog's records of later steps.

        Raises: OSError if the file cannot be opened.
        """
        if self._begun:
            super().open()
            return
        valid_bytes = last_step = 0
        if self.after_step and self.path.is_file():
            valid_bytes, last_step = _find_resume_point(self.path, self.after_step)
        if self.keeps_cut_lines and self.path.is_file() and self.path.stat().st_size > valid_bytes:
            self._keep_lines(valid_bytes)
        super().open()
        if valid_bytes:
            os.truncate(self.path, valid_bytes)
        else:
            self.path.open("wb").close()  # empties the file
        missing = [record for record in self._backlog if record["step"] > last_step]
        self._buffer[:0] = b"".join(map(_format_line, missing))  # before all other buffered lines
        self._begun = True

    def _keep_lines(self, start: int) -> None:
        """Append the file's end to NAME.later. A full disk must not prevent the resume."""
        kept = Path(f"{self.path}.later")
        try:
            is_new = not kept.exists()
            with self.path.open("rb") as lines, kept.open("ab") as later:
                if is_new:
                    files.keep_permissions(self.path, kept)
                lines.seek(start)
                shutil.copyfileobj(lines, later)
        except OSError as error:
            log.warn(f"{self.path} loses its lines after step {self.after_step:,}: {error}")

    def write(self, record: dict[str, Any]) -> None:
        """Add one line.

        The caller must not change the dict afterwards. Lines are flushed about once a second, when
        a line is added.
        """
        self._records.append(record)
        if len(self._records) >= KEPT_STEPS // 2 or perf_counter() - self.flushed > FLUSH_S:
            self.flush()

    def flush(self) -> None:
        """Flush the lines, and record the time."""
        self.flushed = perf_counter()
        records = self._records
        self._records = []
        self.add(_format_lines(records))
        super().flush()


def _format_lines(records: list[dict[str, Any]]) -> bytes:
    """Return a line for each record.

    Records of plain numbers fill a template, which is faster than the encoder.
    """
    values = tuple(itertools.chain.from_iterable(map(dict.values, records)))
    if set(map(type, values)) <= {int, float} and math.isfinite(sum(values)):
        template = "".join(map(_template, map(tuple, records)))  # by each record's keys
        return (template % values).encode()
    return b"".join(map(_format_line, records))


@functools.lru_cache(maxsize=256)
def _template(names: tuple[str, ...]) -> str:
    fields = [json.dumps(name).replace("%", "%%") + ": %r" for name in names]
    return "{" + ", ".join(fields) + "}\n"


def _format_line(record: dict[str, Any]) -> bytes:
    return strict_json.dumps(record).encode() + b"\n"


def _find_resume_point(path: Path, after_step: int) -> tuple[int, int]:
    """Find the last complete line of a step up to `after_step`.

    The search begins at the end, since a long run has a long file.

    Returns: the offset at which that line ends, and its step; (0, 0) if there is none.
    """
    with path.open("rb") as file:
        size = file.seek(0, os.SEEK_END)
        tail_bytes = TAIL_BYTES
        while True:
            tail_offset = file.seek(max(0, size - tail_bytes))
            line_end = size
            tail_lines = file.read(size - tail_offset).splitlines(keepends=True)
            if tail_offset:
                del tail_lines[:1]  # the first line may be incomplete
            for line in reversed(tail_lines):
                step = _parse_step(line) if line.endswith(b"\n") else None
                if step is not None and step <= after_step:
                    return line_end, step
                line_end -= len(line)
            if not tail_offset:
                return 0, 0
            tail_bytes *= 4


def _parse_step(line: bytes) -> int | None:
    """Return the step of a line of metrics; None if the line is not valid."""
    try:
        return int(json.loads(line)["step"])
    except (ValueError, TypeError, KeyError):
        return None


def lines(path: Path) -> list[str]:
    """Return the complete lines of a metrics file, without one that a crash has cut short."""
    if not path.exists():
        return []
    with path.open(encoding="utf-8") as file:
        return [line for line in file if line.endswith("}\n")]
