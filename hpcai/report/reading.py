"""A run as its folder tells it: steps, events and summary. The run may still be going on, or have failed."""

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
"""What is read of each step."""


class Run(NamedTuple):
    """A run. steps: arrays by the names of COLUMNS, NaN where a value is missing. events: as in events.jsonl. summary: empty if
    the run has not ended well.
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
        found = dict(begun[-1]["options"] if begun else self.summary.get("options", {}))
        return {RENAMED.get(name, name): value for name, value in found.items()}

    @property
    def epochs(self) -> list[dict[str, Any]]:
        """The epochs in order. If a resumed run has repeated one, the later one counts."""
        return list({event["epoch"]: event for event in self.of("epoch")}.values())

    @property
    def state(self) -> str:
        """How the run ended: "ended", "failed", or "not ended", which it may still do."""
        last = next((event["kind"] for event in reversed(self.events) if event["kind"] in ("begin", "end", "failure")), "end")
        return {"end": "ended", "failure": "failed"}.get(last, "not ended")


def folders(given: Sequence[Path]) -> list[Path]:
    """Return the folders of runs: those given, and for a folder with runs in it, as of a sweep, all of these.

    Raises: DataError for a folder that is neither.
    """
    found = []
    for folder in given:
        if not folder.is_dir():
            raise DataError(f"{folder} {'is no folder' if folder.exists() else 'does not exist'}; give the folder of a run")
        below = [one for one in sorted(folder.iterdir()) if _is_run(one) and not one.name.startswith("previous-")]
        if not _is_run(folder) and not below:
            raise DataError(f"{folder} is no run's folder: it has no {METRICS}, nor has a folder in it")
        found += [folder] if _is_run(folder) else below
    return list(dict.fromkeys(found))


def _is_run(folder: Path) -> bool:
    return any((folder / name).is_file() for name in (METRICS, EVENTS))


def read(folder: Path) -> Run:
    """Read a run. Raises: DataError for damaged files, and if its metrics are missing; OSError."""
    events = list(_records(folder / EVENTS)) if (folder / EVENTS).is_file() else []
    events = [event for event in events if {"kind", "at", "step"} <= event.keys()]
    run = Run(str(folder), {}, events, _summary(folder / SUMMARY))
    if newer := [one["format"] for one in (run.summary, *events) if type(one.get("format")) is int and one["format"] > FORMAT]:
        raise DataError(f"{folder} was written by a newer version of hpcai: its files have format {newer[0]}; update hpcai")
    try:
        metrics = Path(run.options.get("metrics_file") or folder / METRICS)
    except (LookupError, TypeError, ValueError):
        raise DataError(f"{folder} is damaged: its {EVENTS} or {SUMMARY} has no options") from None
    if not metrics.is_file():
        raise DataError(f"{folder} has no {METRICS}" if metrics.parent == folder else f"{metrics}, the run's metrics, is missing")
    found = {name: array("d") for name in COLUMNS}  # a list would take four times the memory
    for record in _records(metrics):
        for name, values in found.items():
            value = record.get(name)
            values.append(value if isinstance(value, float) or (isinstance(value, int) and abs(value) < 2**63) else np.nan)
    return run._replace(steps={name: np.array(values, np.float64) for name, values in found.items()})


def _summary(path: Path) -> dict[str, Any]:
    try:
        found = json.loads(path.read_bytes()) if path.is_file() else {}
    except (ValueError, RecursionError):
        found = None
    if not isinstance(found, dict):
        raise DataError(f"{path} is damaged: it is no JSON object")
    return found


def _records(path: Path) -> Iterator[dict[str, Any]]:
    """Yield the objects of a file of JSON lines. A last line that is not complete is left out: the run may be writing it."""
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
