"""The figures that reports show of a run: its results, its time and its energy."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Sequence
from typing import Any, NamedTuple

from hpcai.monitor import energy
from hpcai.tools.report.reading import RunRecord
from hpcai.train.options.options import Options

OUTPUT_OPTIONS = {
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
    "complete_step",
    "auto_options",  # the options that it names have their own values
}
"""Options that set where a run writes or how it starts, and do not affect training."""

IMPLICIT_DEFAULTS = {"pipeline_chunks": 1, "redundancy": 0}
"""The values that a run records for these options if the user did not give them."""

SHARED_NAMES = ("loss", "test_loss", "test_accuracy", "samples_per_s")
"""Logged names that mean the same as in training, and replace its figures and curves."""

CRITERIA = {"test_accuracy": -1, "test_loss": 1, "loss": 1}
"""The figures that rank runs, by priority, each with the sign that makes the best the smallest."""


class TimeBudget(NamedTuple):
    """The seconds of a run: two parts within steps, and the rest, such as start and evaluation."""

    computing: float
    communication: float
    between: float


def budget(run: RunRecord) -> TimeBudget:
    """Return how a run spent its time. Pauses between its starts do not count."""
    step_s = run.curve("step_ms").total / 1e3
    comm_s = run.curve("comm_ms").total / 1e3
    comm_s = min(max(comm_s, 0.0), step_s)
    earlier_starts_s = 0.0
    started_at = 0.0
    last_event_at = 0.0
    for event in run.events:
        if event["kind"] == "begin":
            earlier_starts_s = earlier_starts_s + last_event_at - started_at
            started_at = event["at"]
        last_event_at = event["at"]
    total_s = earlier_starts_s + last_event_at - started_at
    return TimeBudget(step_s - comm_s, comm_s, max(0.0, total_s - step_s))


def times_communication(run: RunRecord) -> bool:
    """Return whether the run tells communication from computing."""
    return run.is_training or "comm_ms" in run.steps


def result(run: RunRecord) -> dict[str, Any]:
    """Return the final figures of a run by name; a missing figure is None."""
    final_values = run.summary | (run.epochs[-1] if run.epochs else {}) | run.logged
    steps = run.curve("step")
    loss = run.curve("loss")
    step_ms = run.curve("step_ms")
    throughput = run.throughput
    samples_per_s = run.logged.get("samples_per_s")
    steps_per_s = None
    if throughput.timed_s:
        samples_per_s = throughput.timed_samples / throughput.timed_s
    elif not run.is_training and step_ms.total:
        steps_per_s = 1e3 * step_ms.finite / step_ms.total
    rank_counts = [event["ranks"] for event in run.events if "ranks" in event]
    last_loss = loss.last if loss.finite else None  # a private run records no loss
    return {
        "state": run.state,
        "ranks": rank_counts[-1] if rank_counts else run.summary.get("ranks"),
        "steps": int(steps.last) if steps.count else 0,
        "loss": run.logged.get("loss", last_loss),
        "test_loss": final_values.get("test_loss"),
        "test_accuracy": final_values.get("test_accuracy"),
        "samples_per_s": samples_per_s,
        "steps_per_s": steps_per_s,
        "seconds": sum(budget(run)),
        "joules": energy_of(run).get("whole_joules"),
    }


def logged_names(runs: Sequence[RunRecord]) -> list[str]:
    """Return the names that any of the runs has logged, except SHARED_NAMES."""
    return list(
        dict.fromkeys(name for run in runs for name in run.logged if name not in SHARED_NAMES)
    )


def energy_of(run: RunRecord) -> dict[str, Any]:
    """Return the energy of all starts of a run, or under "not_measured" why it is unknown."""
    if not run.is_training and not any("energy" in event for event in run.events):
        return {"not_measured": "only hpcai.train measures it"}
    starts: list[dict[str, Any]] = []
    for event in run.events:
        if event["kind"] == "begin":
            reason = "nothing was read; a run reads its energy every 10 s and at its end"
            starts.append({"not_measured": reason})
        elif "energy" in event and starts:
            starts[-1] = event["energy"]
    if not starts:
        return {"not_measured": "the run has no events"}
    for start in starts:
        if "joules" not in start:
            return start
    joules = {
        source: sum(start["joules"].get(source, 0.0) for start in starts)
        for source in starts[-1]["joules"]
    }
    steps = run.curve("step").count
    return energy.with_rates(
        {"joules": joules}, steps, run.throughput.samples, run.options.get("carbon_intensity")
    )


def ranked(runs: Sequence[RunRecord]) -> tuple[list[RunRecord], str | None]:
    """Return the runs, best first, and the name of the figure that sorts them.

    Runs without that figure come last. If there is no such figure, the order stays.
    """
    results = {run.name: result(run) for run in runs}
    available_criteria = [
        name for name in CRITERIA if any(figures[name] is not None for figures in results.values())
    ]
    if all(run.is_training for run in runs) and "test_accuracy" not in available_criteria:
        available_criteria = ["test_loss"]  # they get one at the end of an epoch
    if not available_criteria:
        return list(runs), None
    name = available_criteria[0]

    def key(run: RunRecord) -> tuple[bool, float]:
        value = results[run.name][name]
        is_missing = value is None or math.isnan(value)
        return is_missing, 0.0 if is_missing else CRITERIA[name] * value

    return sorted(runs, key=key), name.replace("_", " ")


def changed(run: RunRecord) -> dict[str, Any]:
    """Return the options that differ from their known defaults, except OUTPUT_OPTIONS."""
    defaults = {}
    if run.is_training:
        defaults = {field.name: field.default for field in dataclasses.fields(Options)}
        defaults |= IMPLICIT_DEFAULTS
    options = {
        name: tuple(value) if isinstance(value, list) else value
        for name, value in run.options.items()
    }
    return {
        name: value
        for name, value in options.items()
        if name not in OUTPUT_OPTIONS and value != defaults.get(name)
    }


def differing(runs: Sequence[RunRecord]) -> list[str]:
    """Return the names of the options that differ between runs, except OUTPUT_OPTIONS.

    Only runs whose program has an option are compared on it.
    """
    options = [(run.options, run.is_training) for run in runs]
    training_names = {
        name for run_options, is_training in options if is_training for name in run_options
    }

    def values(name: str) -> set[str]:
        return {
            repr(run_options.get(name))
            for run_options, is_training in options
            if name in (training_names if is_training else run_options)
        }

    names = dict.fromkeys(
        name for run_options, _ in options for name in run_options if name not in OUTPUT_OPTIONS
    )
    return [name for name in names if len(values(name)) > 1]
