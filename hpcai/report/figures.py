"""The figures that reports show of a run: its results, its time and its energy."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Sequence
from typing import Any, NamedTuple

from hpcai.monitor import energy
from hpcai.report.reading import RunRecord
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
    "auto_options",  # the options that it names have their own values
}
"""Options that set where a run writes or how it starts, and do not affect training."""

IMPLICIT_DEFAULTS = {"pipeline_chunks": 1, "redundancy": 0}
"""The values that a run records for these options if the user did not give them."""

SHARED_NAMES = ("loss", "test_loss", "test_accuracy", "samples_per_s")
"""Logged names that mean what they mean in training, and take the place of its figures and curves.
"""

CRITERIA = {"test_accuracy": -1, "test_loss": 1, "loss": 1}
"""The figures that rank runs, of which the first that any run has counts. -1: the greatest is best.
"""


class TimeBudget(NamedTuple):
    """The seconds of a run: computing and communicating within steps, and between steps (start-up,
    evaluations).
    """

    computing: float
    communication: float
    between: float


def budget(run: RunRecord) -> TimeBudget:
    """Return how a run spent its time. Pauses between its starts do not count."""
    step_s, comm_s = (run.curve(name).total / 1e3 for name in ("step_ms", "comm_ms"))
    comm_s = min(max(comm_s, 0.0), step_s)
    total = 0.0
    begun = 0.0
    last = 0.0
    for event in run.events:
        if event["kind"] == "begin":
            total = total + last - begun
            begun = event["at"]
        last = event["at"]
    return TimeBudget(step_s - comm_s, comm_s, max(0.0, total + last - begun - step_s))


def times_communication(run: RunRecord) -> bool:
    """Return whether the run tells communication from computing."""
    return run.is_training or "comm_ms" in run.steps


def result(run: RunRecord) -> dict[str, Any]:
    """Return the final figures of a run by name; a missing figure is None."""
    tested = run.summary | (run.epochs[-1] if run.epochs else {}) | run.logged
    steps = run.curve("step")
    loss = run.curve("loss")
    step_ms = run.curve("step_ms")
    throughput = run.throughput
    has_only_steps = not run.is_training and not throughput.timed_s
    return {
        "state": run.state,
        "ranks": next(
            (event["ranks"] for event in reversed(run.events) if "ranks" in event),
            run.summary.get("ranks"),
        ),
        "steps": int(steps.last) if steps.count else 0,
        # a private run has none
        "loss": run.logged.get("loss", loss.last if loss.finite else None),
        "test_loss": tested.get("test_loss"),
        "test_accuracy": tested.get("test_accuracy"),
        "samples_per_s": throughput.timed_samples / throughput.timed_s
        if throughput.timed_s
        else run.logged.get("samples_per_s"),
        "steps_per_s": 1e3 * step_ms.finite / step_ms.total
        if has_only_steps and step_ms.total
        else None,
        "seconds": sum(budget(run)),
        "joules": energy_of(run).get("whole_joules"),
    }


def own_names(runs: Sequence[RunRecord]) -> list[str]:
    """Return the names that any of the runs has logged, except SHARED_NAMES."""
    return list(
        dict.fromkeys(name for run in runs for name in run.logged if name not in SHARED_NAMES)
    )


def energy_of(run: RunRecord) -> dict[str, Any]:
    """Return the energy of all starts of a run in the form of monitor.energy.shares, or the reason
    why it was not measured.
    """
    if not run.is_training and not any("energy" in event for event in run.events):
        return {"not_measured": "only hpcai.train measures it"}
    starts: list[dict[str, Any]] = []
    for event in run.events:
        if event["kind"] == "begin":
            starts.append(
                {
                    "not_measured": (
                        "nothing was read; a run reads its energy every 10 s and at its end"
                    )
                }
            )
        elif "energy" in event and starts:
            starts[-1] = event["energy"]
    if not starts or (unknown := next((start for start in starts if "joules" not in start), None)):
        return unknown if starts and unknown else {"not_measured": "the run has no events"}
    joules = {
        source: sum(start["joules"].get(source, 0.0) for start in starts)
        for source in starts[-1]["joules"]
    }
    steps = run.curve("step").count
    return energy.with_rates(
        {"joules": joules}, steps, run.throughput.samples, run.options.get("carbon_intensity")
    )


def ranked(runs: Sequence[RunRecord]) -> tuple[list[RunRecord], str | None]:
    """Return the runs, best first, and the name of the figure that sorts them; None if there is
    none, and their order stays.

    Runs without that figure come last.
    """
    results = {run.name: result(run) for run in runs}
    known = [
        name for name in CRITERIA if any(figures[name] is not None for figures in results.values())
    ]
    if all(run.is_training for run in runs) and "test_accuracy" not in known:
        known = ["test_loss"]  # they get one at the end of an epoch
    if not known:
        return list(runs), None
    name = known[0]

    def key(run: RunRecord) -> tuple[bool, float]:
        value = results[run.name][name]
        is_missing = value is None or math.isnan(value)
        return is_missing, 0.0 if is_missing else CRITERIA[name] * value

    return sorted(runs, key=key), name.replace("_", " ")


def changed(run: RunRecord) -> dict[str, Any]:
    """Return the options of a run that differ from their defaults, if these are known, except
    OUTPUT_OPTIONS.
    """
    defaults = (
        {field.name: field.default for field in dataclasses.fields(Options)} | IMPLICIT_DEFAULTS
        if run.is_training
        else {}
    )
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
    """Return the names of the options that differ between the runs whose programs have them, except
    OUTPUT_OPTIONS.
    """
    options = [(run.options, run.is_training) for run in runs]
    of_training = {name for given, is_training in options if is_training for name in given}

    def values(name: str) -> set[str]:
        return {
            repr(given.get(name))
            for given, is_training in options
            if name in (of_training if is_training else given)
        }

    names = dict.fromkeys(
        name for given, _ in options for name in given if name not in OUTPUT_OPTIONS
    )
    return [name for name in names if len(values(name)) > 1]
