"""The report as text for terminals."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from hpcai.common.text import counted, printable
from hpcai.tools.report import figures, formatting
from hpcai.tools.report.chart import downsample
from hpcai.tools.report.curve import Curve
from hpcai.tools.report.reading import RunRecord
from hpcai.tools.report.timeline import LANES

BARS = "▁▂▃▄▅▆▇█"
LENGTH = 48
"""The length of a curve in characters."""


def text(runs: Sequence[RunRecord]) -> str:
    """Return the report of a run, or a table of several with the best one first."""
    return _single_run(runs[0]) if len(runs) == 1 else _comparison(runs)


def _single_run(run: RunRecord) -> str:
    """Return one run's results, curves and events as aligned lines."""
    results = figures.result(run)
    time_budget = figures.budget(run)
    total_s = sum(time_budget) or 1.0
    rows = [
        (label, formatting.figure(name, results[name]))
        for name, label in formatting.COLUMNS.items()
        if results[name] is not None and name != "joules"
    ]
    if run.is_training:
        rows.append(("loss", sparkline(run.curve("loss").bins.mean)))
        rows.append(("speed", sparkline(run.curve("samples_per_s").bins.mean)))
    rows += [(name, _describe_logged(run.curve(name), last)) for name, last in run.logged.items()]
    if figures.times_communication(run):
        spans = {
            "computing": time_budget.computing,
            "communication": time_budget.communication,
            "between steps": time_budget.between,
        }
    else:
        spans = {"steps": time_budget.computing, "between steps": time_budget.between}
    shares = ", ".join(f"{name} {seconds / total_s:.0%}" for name, seconds in spans.items())
    rows.append(("time went to", shares))
    for kind in ("recovery", "checkpoint"):
        if events := run.of(kind):
            label, _ = LANES[kind]
            rows.append((label, str(len(events))))
    if failures := run.of("failure"):
        rows.append(("failure", failures[-1]["message"]))
    rows.append(("energy", formatting.energy(figures.energy_of(run))))
    rows = [(printable(name), printable(value)) for name, value in rows]
    width = max(len(name) for name, _ in rows)
    lines = [f"  {name:<{width}}  {value}" for name, value in rows]
    return "\n".join([printable(run.name), *lines])


def _describe_logged(curve: Curve, last: float) -> str:
    """Describe a logged name by its curve, if it has one, and its last value."""
    parts = [sparkline(curve.bins.mean)] if curve.finite > 1 else []
    parts.append(f"last {formatting.number(last)}")
    if not_finite := curve.count - curve.finite:
        parts.append(f"not finite in {counted(not_finite, 'step')}")
    return "; ".join(parts)


def sparkline(values: np.ndarray) -> str:
    """Return values as a sparkline from their minimum to their maximum. Gaps are not finite.

    >>> sparkline(np.array([3.0, 2.0, np.nan, 0.0]))
    '█▆ ▁  3 to 0'
    """
    _, mean, _, _ = downsample(np.arange(len(values)), values, LENGTH)
    finite = mean[np.isfinite(mean)]
    if not len(finite):
        return "-"
    low = float(finite.min())
    high = float(finite.max())
    extent = (high - low) or 1.0
    bars = ""
    for point in mean:
        if np.isfinite(point):
            bars += BARS[round((point - low) / extent * (len(BARS) - 1))]
        else:
            bars += " "
    return f"{bars}  {formatting.number(finite[0])} to {formatting.number(finite[-1])}"


def _comparison(runs: Sequence[RunRecord]) -> str:
    """Return an aligned table of several runs, best first, and the figure that sorts them."""
    order, criterion = figures.ranked(runs)
    table, _ = formatting.comparison(order)
    rows = [[printable(cell) for cell in row] for row in table]
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    lines = ["  ".join(map(str.ljust, row, widths)).rstrip() for row in rows]
    return "\n".join(lines if criterion is None else [*lines, f"sorted by {criterion}"])
