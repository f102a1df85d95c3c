"""The figures of a run that reports show: how it went, where its time went, what it needed."""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np

from hpcai.monitor import energy
from hpcai.report.reading import Run
from hpcai.train.options.options import Options

OF_PLACES = {
    "run_dir",
    "tensorboard",
    "plot",
    "metrics_file",
    "metrics_textfile",
    "metrics_port",
    "checkpoint_dir",
    "trace_file",
    "resume",
    "signals",
}
"""Options that say where a run writes or how it began, not what it trains."""

FILLED_IN = {"pipeline_chunks": 1, "redundancy": 0}
"""What these options are in a run for which nobody gave them."""


class Budget(NamedTuple):
    """Seconds of a run: in steps computing and communicating, and between steps, as for evaluations and the start."""

    computing: float
    communication: float
    between: float


def budget(run: Run) -> Budget:
    """Return where the time of a run went. Pauses between its starts do not count."""
    step_s, comm_s = (float(np.nansum(run.steps[name])) / 1e3 for name in ("step_ms", "comm_ms"))
    comm_s = min(max(comm_s, 0.0), step_s)
    whole, begun, last = 0.0, 0.0, 0.0
    for event in run.events:
        if event["kind"] == "begin":
            whole, begun = whole + last - begun, event["at"]
        last = event["at"]
    return Budget(step_s - comm_s, comm_s, max(0.0, whole + last - begun - step_s))


def result(run: Run) -> dict[str, Any]:
    """Return the last figures of a run by name; those that it does not have are None."""
    last = run.epochs[-1] if run.epochs else {}
    steps = len(run.steps["step"])
    counted = slice(int(steps > 1), None)  # as in summary.json: the very first step compiles or loads kernels
    step_ms, speed = run.steps["step_ms"][counted], run.steps["samples_per_s"][counted]
    whole_ms = float(np.nansum(step_ms))
    return {
        "state": run.state,
        "ranks": next((event["ranks"] for event in reversed(run.events) if "ranks" in event), run.summary.get("ranks")),
        "steps": int(run.steps["step"][-1]) if steps else 0,
        "loss": float(run.steps["loss"][-1]) if steps else None,
        "test_loss": last.get("test_loss", run.summary.get("test_loss")),
        "test_accuracy": last.get("test_accuracy", run.summary.get("test_accuracy")),
        "samples_per_s": float(np.nansum(speed * step_ms)) / whole_ms if whole_ms else None,
        "seconds": sum(budget(run)),
        "joules": energy_of(run).get("whole_joules"),
    }


def energy_of(run: Run) -> dict[str, Any]:
    """Return the energy of all starts of a run as monitor.energy.shares does, or why it is not measured."""
    starts: list[dict[str, Any]] = []
    for event in run.events:
        if event["kind"] == "begin":
            starts.append({"not_measured": "nothing was read; a run reads its energy every 10 s and at its end"})
        elif "energy" in event and starts:
            starts[-1] = event["energy"]
    if not starts or (unknown := next((one for one in starts if "joules" not in one), None)):
        return unknown if starts and unknown else {"not_measured": "the run has no events"}
    joules = {source: sum(one["joules"].get(source, 0.0) for one in starts) for source in starts[-1]["joules"]}
    samples = float(np.nansum(run.steps["samples_per_s"] * run.steps["step_ms"])) / 1e3
    return energy.with_rates({"joules": joules}, len(run.steps["step"]), samples, run.options.get("carbon_intensity"))


def ranked(runs: Sequence[Run]) -> tuple[list[Run], str]:
    """Return runs with the best one first, and in words by what they are sorted. Runs without that figure come last."""
    found = {run.name: result(run) for run in runs}
    by_accuracy = any(one["test_accuracy"] is not None for one in found.values())
    name, sign = ("test_accuracy", -1) if by_accuracy else ("test_loss", 1)

    def key(run: Run) -> tuple[bool, float]:
        value = found[run.name][name]
        return value is None, 0.0 if value is None else sign * value

    return sorted(runs, key=key), name.replace("_", " ")


def changed(run: Run) -> dict[str, Any]:
    """Return the options of a run that differ from their defaults, but for places."""
    defaults = {field.name: field.default for field in dataclasses.fields(Options)} | FILLED_IN
    told = {name: tuple(value) if isinstance(value, list) else value for name, value in run.options.items()}
    return {name: value for name, value in told.items() if name not in OF_PLACES and value != defaults.get(name)}


def differing(runs: Sequence[Run]) -> list[str]:
    """Return the names of the options that are not the same in all runs, but for places."""
    names = dict.fromkeys(name for run in runs for name in run.options if name not in OF_PLACES)
    return [name for name in names if len({repr(run.options.get(name)) for run in runs}) > 1]
