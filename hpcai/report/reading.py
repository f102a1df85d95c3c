"""Reads a run's steps, events and summary from its folder. The run may still be running, or may have failed."""

from __future__ import annotations

import json
from array import array
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from hpcai.errors import DataError
from hpcai.monitor.journal import FORMAT
from hpcai.train.options.options import RENAMED

METRICS, EVENTS, SUMMARY = "metrics.jsonl", "events.jsonl", "summary.json"

COLUMNS = ("step", "loss", "samples_per_s", "step_ms", "comm_ms")
"""The fields that are read from each step's record."""


class RunRecord(NamedTuple):
    """The records of a run.

    steps: an array for each of COLUMNS, NaN where a value is missing. events: as in events.jsonl. summary: empty unless the run
    has ended successfully.
    """

    name: str
    steps: dict[str, np.ndarray]
    events: list[dict[str, Any]]
    summary: dict[str, Any]

    def of(self, kind: str) -> list[dict[str, Any]]:
        """Return the events of a kind."""
        return [event for event in self.events if event["kind"] == kind]

    @property
    def options(self) -> dict[str, Any]:
        """The options of the run's last start."""
        begun = self.of("begin")
        options = dict(begun[-1]["options"] if begun else self.summary.get("options", {}))
        return {RENAMED.get(name, name): value for name, value in options.items()}

    @property
    def epochs(self) -> list[dict[str, Any]]:
        """The epochs in order. If a resumed run has repeated an epoch, the repetition counts."""
        return list({event["epoch"]: event for event in self.of("epoch")}.values())

    @property
    def state(self) -> str:
        """How the run ended: "ended", "failed", or "not ended" (it may still be running)."""
        last = next((event["kind"] for event in reversed(self.events) if event["kind"] in ("begin", "end", "failure")), "end")
        return {"end": "ended", "failure": "failed"}.get(last, "not ended")


def folders(paths: Sequence[Path]) -> list[Path]:
    """Return the run folders for these paths. A folder that contains runs, such as a sweep's, stands for all its runs.

    Raises: DataError for a folder that is no run and contains no runs.
    """
    runs = []
    for folder in paths:
        if not folder.is_dir():
            raise DataError(f"{folder} {'is no folder' if folder.exists() else 'does not exist'}; give the folder of a run")
        children = [child for child in sorted(folder.iterdir()) if _is_run(child) and not child.name.startswith("previous-")]
        if not _is_run(folder) and not children:
            raise DataError(f"{folder} is no run's folder: it has no {METRICS}, nor has a folder in it")
        runs += [folder] if _is_run(folder) else children
    return list(dict.fromkeys(runs))


def _is_run(folder: Path) -> bool:
    return any((folder / name).is_file() for name in (METRICS, EVENTS))


def read(folder: Path) -> RunRecord:
    """Read a run. Raises: DataError for damaged files, and if its metrics are missing; OSError."""
    events = list(_records(folder / EVENTS)) if (folder / EVENTS).is_file() else []
    events = [event for event in events if {"kind", "at", "step"} <= event.keys()]
    run = RunRecord(str(folder), {}, events, _summary(folder / SUMMARY))
    if newer := [
        record["format"] for record in (run.summary, *events) if type(record.get("format")) is int and record["format"] > FORMAT
    ]:
        raise DataError(f"{folder} was written by a newer version of hpcai: its files have format {newer[0]}; update hpcai")
    try:
        metrics = Path(run.options.get("metrics_file") or folder / METRICS)
    except (LookupError, TypeError, ValueError):
        raise DataError(f"{folder} is damaged: its {EVENTS} or {SUMMARY} has no options") from None
    if not metrics.is_file():
        raise DataError(f"{folder} has no {METRICS}" if metrics.parent == folder else f"{metrics}, the run's metrics, is missing")
    columns = {name: array("d") for name in COLUMNS}  # a list would take four times the memory
    for record in _records(metrics):
        for name, values in columns.items():
            value = record.get(name)
            values.append(value if isinstance(value, float) or (isinstance(value, int) and abs(value) < 2**63) else np.nan)
    return run._replace(steps={name: np.array(values, np.float64) for name, values in columns.items()})


def _summary(path: Path) -> dict[str, Any]:
    try:
        summary = json.loads(path.read_bytes()) if path.is_file() else {}
    except (ValueError, RecursionError):
        summary = None
    if not isinstance(summary, dict):
        raise DataError(f"{path} is damaged: it is no JSON object")
    return summary


def _records(path: Path) -> Iterator[dict[str, Any]]:
    """Yield the objects of a JSON Lines file. Skip an incomplete last line, since the run may be writing it."""
    with path.open("rb") as file:
        for number, line in enumerate(file, 1):
            if not line.endswith(b"\n"):
                return
            try:
                record = json.loads(line)
            except (ValueError, RecursionError):
                record = None
            if not isinstance(record, dict):
                raise DataError(f"line {number} of {path} is damaged: it is no JSON object")
            yield record
