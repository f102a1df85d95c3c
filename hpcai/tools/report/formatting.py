"""Formats the figures of a run, for both the page and the terminal."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from hpcai.tools.report import figures
from hpcai.tools.report.reading import RunRecord

COLUMNS = {
    "test_accuracy": "test accuracy",
    "test_loss": "test loss",
    "loss": "last loss",
    "steps": "steps done",
    "ranks": "ranks",
    "samples_per_s": "samples/s",
    "steps_per_s": "steps/s",
    "seconds": "time",
    "joules": "energy",
    "state": "state",
}
"""The labels of a run's figures (see figures.result), in the order of the tables' columns."""


def figure(name: str, value: Any) -> str:
    """Return a figure of a run as reports show it; a dash if it is not known.

    >>> figure("seconds", 3700.0), figure("joules", 5.4e6)
    ('1 h 1 min', '1.5 kWh')
    >>> figure("test_accuracy", 0.98765), figure("loss", None)
    ('98.77 %', '-')
    """
    if value is None:
        return "-"
    if name == "seconds":
        return in_two_units(value)
    if name == "joules":
        return joules(value)
    if name == "test_accuracy":
        return f"{value:.2%}".replace("%", " %")
    if name in ("steps", "ranks", "samples_per_s"):
        return f"{value:,.0f}"
    if name == "steps_per_s":
        return number(value)
    return f"{value:.4g}" if isinstance(value, float) else str(value)


def number(value: float | None) -> str:
    """Return a logged value, about whose unit nothing is known; a dash if there is none.

    >>> number(0.012346), number(123456.7), number(1e300), number(None)
    ('0.01235', '123,457', '1e+300', '-')
    """
    if value is None:
        return "-"
    return f"{value:,.0f}" if 1e3 <= abs(value) < 1e15 else f"{value:.4g}"


def in_two_units(seconds: float) -> str:
    """Return a time in its two largest units.

    >>> in_two_units(42.31), in_two_units(300), in_two_units(100_000)
    ('42.3 s', '5 min 0 s', '1 d 3 h')
    """
    if not seconds >= 60:  # or not a number
        return f"{seconds:.3g} s"
    units = ((86400, "d"), (3600, "h"), (60, "min"), (1, "s"))
    index = next(i for i, (size, _) in enumerate(units) if seconds >= size)
    large_s, large_name = units[index]
    small_s, small_name = units[index + 1]
    return (
        f"{int(seconds // large_s)} {large_name} {int(seconds % large_s // small_s)} {small_name}"
    )


def joules(value: float) -> str:
    """Return an energy, in kWh if it is large.

    >>> joules(0.0123), joules(2500.0), joules(7.2e6)
    ('0.0123 J', '2,500 J', '2 kWh')
    """
    joules_per_kwh = 3.6e6
    if value >= joules_per_kwh / 10:
        return f"{value / joules_per_kwh:.3g} kWh"
    return f"{value:,.0f} J" if value >= 100 else f"{value:.3g} J"


def energy(measured: dict[str, Any]) -> str:
    """Describe a run's energy by source, step and sample, or the reason why it was not measured."""
    if "joules" not in measured:
        return f"not measured: {measured['not_measured']}"
    parts = [f"{name} {joules(value)}" for name, value in measured["joules"].items()]
    text = f"{joules(measured['whole_joules'])} ({', '.join(parts)})"
    if "joules_per_step" in measured:
        text += (
            f"; {joules(measured['joules_per_step'])} a step, "
            f"{joules(measured['joules_per_sample'])} a sample"
        )
    if "grams_co2" in measured:
        text += f"; {measured['grams_co2']:,.3g} g of carbon dioxide"
    return text


def comparison(runs: Sequence[RunRecord]) -> tuple[list[list[str]], range]:
    """Return a table of runs, header first, and the indices of its columns of numbers.

    The results that any run has follow the name. The options that differ come last, since there
    may be more of them than fit on a screen.
    """
    varied = figures.differing(runs)
    results = [figures.result(run) for run in runs]
    columns = [name for name in COLUMNS if any(result[name] is not None for result in results)]
    logged_names = figures.logged_names(runs)
    labels = [f"last {name}" for name in logged_names] + [COLUMNS[name] for name in columns]
    rows = [["run", *labels, *(name.replace("_", "-") for name in varied)]]
    for run, result in zip(runs, results, strict=True):
        logged = [number(run.logged.get(name)) for name in logged_names]
        final = [figure(name, result[name]) for name in columns]
        options = [option(run.options.get(name)) for name in varied]
        rows.append([run.name, *logged, *final, *options])
    return rows, range(1, 1 + len(labels))


def option(value: Any) -> str:
    """Format an option's value as on the command line."""
    if isinstance(value, (list, tuple)):
        return ",".join(option(element) for element in value)
    return "" if value is None else str(value)
