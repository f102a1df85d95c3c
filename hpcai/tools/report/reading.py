"""Reads a run's steps, events and summary from its folder.

The run may still be running, or may have failed.
"""

from __future__ import annotations

import json
import math
from collections import defaultdict
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from hpcai.common.option_migration import migrated_options
from hpcai.errors import DataError
from hpcai.monitor.event import is_training
from hpcai.monitor.journal import FORMAT
from hpcai.tools.report.curve import Curve

METRICS = "metrics.jsonl"
EVENTS = "events.jsonl"
SUMMARY = "summary.json"

COLUMNS = ("step", "loss", "samples_per_s", "step_ms", "comm_ms")
"""The fields that are read from each step of hpcai.train. Of other runs all fields are read."""

MAX_NAMES = 1000
"""The maximum number of names in a metrics file. One start of a run logs at most a tenth."""

CHUNK_BYTES = 1 << 19
"""How much of the metrics is parsed at once."""


class Throughput(NamedTuple):
    """The samples of the steps that have a speed.

    `timed_samples` and `timed_s` leave out the very first step, which loads kernels.
    """

    samples: float = 0.0
    timed_samples: float = 0.0
    timed_s: float = 0.0


class RunRecord(NamedTuple):
    """The records of a run.

    Attributes:
        steps: a curve for each field of the metrics.
        events: as in events.jsonl.
        summary: empty unless a start of the run has ended successfully.
        files: from which these were read.
    """

    name: str
    steps: dict[str, Curve]
    events: list[dict[str, Any]]
    summary: dict[str, Any]
    throughput: Throughput = Throughput()
    files: Sequence[Path] = ()

    def curve(self, name: str) -> Curve:
        """Return the curve of a field; it is empty if no step has the field."""
        return self.steps.get(name) or Curve()

    def of(self, kind: str) -> list[dict[str, Any]]:
        """Return the events of a kind."""
        return [event for event in self.events if event["kind"] == kind]

    @property
    def options(self) -> dict[str, Any]:
        """The options of the run's last start."""
        starts = self.of("begin")
        options = dict(starts[-1]["options"] if starts else self.summary.get("options", {}))
        return migrated_options(options) if is_training(options) else options

    @property
    def is_training(self) -> bool:
        """Whether hpcai.train made the run.

        If the record of its start is gone, as after logrotate, its steps tell.
        """
        if self.options or self.of("begin"):
            return is_training(self.options)
        return "comm_ms" in self.steps

    @property
    def logged(self) -> dict[str, float]:
        """The last value of each name that the run's loop has logged, in its steps or after them.

        Training logs none.
        """
        if self.is_training:
            return {}
        last = {
            name: curve.last
            for name, curve in self.steps.items()
            if name not in ("step", "step_ms")
        }
        if self.state == "ended":  # otherwise the summary is that of an earlier start
            for name, value in self.summary.get("metrics", {}).items():
                last[name] = _number(value, self.summary, f"metrics.{name}")
        return last

    @property
    def epochs(self) -> list[dict[str, Any]]:
        """The epochs in order. If a resumed run has repeated an epoch, the repetition counts."""
        return list({event["epoch"]: event for event in self.of("epoch")}.values())

    @property
    def state(self) -> str:
        """How the run ended: "ended", "failed", or "not ended" (it may still be running)."""
        states = {"begin": "not ended", "end": "ended", "failure": "failed"}
        for event in reversed(self.events):
            if event["kind"] in ("begin", "end", "failure"):
                return states[event["kind"]]
        return "ended"


def folders(paths: Sequence[Path]) -> list[Path]:
    """Return the run folders for these paths.

    A folder that contains runs, such as a sweep's, stands for all its runs.

    Raises: DataError for a folder that is not a run and contains no runs.
    """
    runs = []
    for folder in paths:
        if not folder.is_dir():
            problem = "is not a folder" if folder.exists() else "does not exist"
            raise DataError(f"{folder} {problem}; give the folder of a run")
        children = [
            child
            for child in sorted(folder.iterdir())
            if _is_run(child) and not child.name.startswith("previous-")
        ]
        if not _is_run(folder) and not children:
            raise DataError(
                f"{folder} is not a run's folder: it has no {METRICS}, nor has a folder in it"
            )
        runs += [folder] if _is_run(folder) else children
    return list(dict.fromkeys(runs))


def _is_run(folder: Path) -> bool:
    return any((folder / name).is_file() for name in (METRICS, EVENTS))


def read(folder: Path) -> RunRecord:
    """Read a run. Raises: DataError for damaged files, and if its metrics are missing; OSError."""
    events = list(_events(folder / EVENTS)) if (folder / EVENTS).is_file() else []
    events = [event for event in events if {"kind", "at", "step"} <= event.keys()]
    run = RunRecord(str(folder), {}, events, _summary(folder / SUMMARY))
    for record in (run.summary, *events):
        version = record.get("format")
        if type(version) is int and version > FORMAT:
            raise DataError(
                f"{folder} was written by a newer version of hpcai: its files have format "
                f"{version}; update hpcai"
            )
    try:
        last_start = (run.of("begin") or [{}])[-1]
        metrics_file = last_start.get("metrics_file") or run.options.get("metrics_file")
        metrics = Path(metrics_file or folder / METRICS)
    except (LookupError, TypeError, ValueError):
        raise DataError(f"{folder} is damaged: its {EVENTS} or {SUMMARY} has no options") from None
    if not metrics.is_file():
        if metrics.parent == folder:
            raise DataError(f"{folder} has no {METRICS}")
        raise DataError(f"{metrics}, the run's metrics, is missing")
    steps, throughput = _read_metrics(metrics, COLUMNS if run.is_training else None)
    files = [metrics, folder / EVENTS, folder / SUMMARY]
    return run._replace(steps=steps, throughput=throughput, files=files)


def _read_metrics(path: Path, wanted: Sequence[str] | None) -> tuple[dict[str, Curve], Throughput]:
    """Return the curves of the wanted fields (None: of all), and the throughput.

    Raises: DataError for a damaged file.
    """
    curves = defaultdict[str, Curve](Curve)
    totals = np.zeros(len(Throughput._fields))
    lines_read = 0
    for records in _chunks(path):
        columns = _columns(records, wanted)
        if len(curves.keys() | columns.keys()) > MAX_NAMES:
            raise DataError(
                f"expected at most {MAX_NAMES:,} names in {path}, got more; give a name to a "
                "quantity, not to a step"
            )
        steps = _dense(columns.get("step"), len(records))
        samples_per_s = _dense(columns.get("samples_per_s"), len(records))
        step_ms = _dense(columns.get("step_ms"), len(records))
        for name, column in columns.items():
            curves[name].extend(steps[column.rows], column.values)
        # The run's first step loads kernels, so it does not count for the speed.
        totals += _throughput(samples_per_s, step_ms / 1e3, untimed=0 if lines_read else 1)
        lines_read += len(records)
    if lines_read == 1:  # a run of one step has no other speed
        totals = np.array(_throughput(samples_per_s, step_ms / 1e3, untimed=0))
    return dict(curves), Throughput(*totals.tolist())


def _throughput(speed: np.ndarray, seconds: np.ndarray, untimed: int) -> Throughput:
    """Return the throughput of steps. untimed: how many of the first do not count for the speed."""
    is_known = np.isfinite(speed) & np.isfinite(seconds)
    seconds = np.where(is_known, seconds, 0.0)
    samples = np.where(is_known, speed, 0.0) * seconds
    return Throughput(samples.sum(), samples[untimed:].sum(), seconds[untimed:].sum())


class _Column(NamedTuple):
    """A field of some records. rows: the indices of those that have it."""

    rows: np.ndarray
    values: np.ndarray


def _columns(records: Sequence[dict[str, Any]], wanted: Sequence[str] | None) -> dict[str, _Column]:
    """Turn records into a column for each wanted field; None stands for all fields."""
    rows_by_name = defaultdict[str, list[int]](list)
    for row, record in enumerate(records):
        for name in wanted or record:
            rows_by_name[name].append(row)
    rows_by_name.pop("not_finite", None)
    columns = {}
    for name, rows in rows_by_name.items():
        values = []
        for row in rows:
            value = records[row].get(name)
            if type(value) is not float:
                value = _number(value, records[row], name)
            values.append(value)
        columns[name] = _Column(np.array(rows), np.array(values, np.float64))
    return columns


def _dense(column: _Column | None, length: int) -> np.ndarray:
    """Return a value for each record, NaN where the field is missing."""
    values = np.full(length, np.nan)
    if column is not None:
        values[column.rows] = column.values
    return values


def _number(value: Any, record: dict[str, Any], path: str) -> float:
    """Return a value of a record as a number, NaN if it is none.

    path: its name in the record's "not_finite".
    """
    if isinstance(value, float) or (isinstance(value, int) and abs(value) < 2**63):
        return value
    not_finite = record.get("not_finite")
    spelled = not_finite.get(path) if isinstance(not_finite, dict) else None
    return float(spelled) if spelled in ("inf", "-inf") else math.nan


def _summary(path: Path) -> dict[str, Any]:
    """Return the content of summary.json; {} if there is none. Raises: DataError if damaged."""
    try:
        summary = json.loads(path.read_bytes()) if path.is_file() else {}
    except (ValueError, RecursionError):
        summary = None
    if not isinstance(summary, dict):
        raise DataError(f"{path} is damaged: it is not a JSON object")
    return summary


def _events(path: Path) -> Iterator[dict[str, Any]]:
    """Yield the events.

    Skip a line that a start left incomplete, which is the last one or comes before the next start.
    """
    damaged_line = 0
    with path.open("rb") as file:
        for number, line in enumerate(file, 1):
            if not line.endswith(b"\n"):
                break
            event = _parse(line)
            if damaged_line and not (isinstance(event, dict) and event.get("kind") == "begin"):
                break
            damaged_line = 0 if isinstance(event, dict) else number
            if not damaged_line:
                yield event
    if damaged_line:
        raise _damaged(path, damaged_line)


def _chunks(path: Path) -> Iterator[list[dict[str, Any]]]:
    """Yield the objects of a JSON Lines file in lists.

    Skip an incomplete last line, since the run may be writing it.
    """
    lines_read = 0
    with path.open("rb") as file:
        is_at_end = False
        while not is_at_end and (lines := file.readlines(CHUNK_BYTES)):
            is_at_end = not lines[-1].endswith(b"\n")
            if is_at_end:
                lines.pop()
            records = _parse(b"[" + b",".join(lines) + b"]")  # faster than a call for each line
            if records is None or len(records) != len(lines):
                records = [_parse(line) for line in lines]
            for number, record in enumerate(records, lines_read + 1):
                if not isinstance(record, dict):
                    raise _damaged(path, number)
            lines_read += len(lines)
            if records:
                yield records


def _parse(text: bytes) -> Any:
    """Return the value of a JSON text; None if it is damaged."""
    try:
        return json.loads(text)
    except (ValueError, RecursionError):
        return None


def _damaged(path: Path, line: int) -> DataError:
    return DataError(f"line {line} of {path} is damaged: it is not a JSON object")
