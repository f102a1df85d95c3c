"""The report as text for terminals."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from hpcai.core.text import printable
from hpcai.report import figures, formatting
from hpcai.report.chart import downsample
from hpcai.report.reading import RunRecord
from hpcai.report.timeline import LANES

BARS = "▁▂▃▄▅▆▇█"
LENGTH = 48
"""The length of a curve in characters."""


def text(runs: Sequence[RunRecord]) -> str:
    """Return the report of a run, or a table of several with the best one first."""
    return _single_run(runs[0]) if len(runs) == 1 else _comparison(runs)


def _single_run(run: RunRecord) -> str:
    results, spent = figures.result(run), figures.budget(run)
    total = sum(spent) or 1.0
    rows = [
        (formatting.COLUMNS[name], formatting.figure(name, results[name]))
        for name in formatting.COLUMNS
        if results[name] is not None and name != "joules"
    ]
    rows = [(name or "the run has", value) for name, value in rows]
    rows.append(("loss", sparkline(run.steps["loss"])))
    rows.append(("speed", sparkline(run.steps["samples_per_s"])))
    spans = zip(("computing", "communication", "between steps"), spent, strict=True)
    rows.append(("time went to", ", ".join(f"{name} {seconds / total:.0%}" for name, seconds in spans)))
    rows += [(LANES[kind][0], str(len(run.of(kind)))) for kind in ("recovery", "checkpoint") if run.of(kind)]
    rows += [("failure", event["message"]) for event in run.of("failure")[-1:]]
    rows.append(("energy", formatting.energy(figures.energy_of(run))))
    width = max(len(name) for name, _ in rows)
    return "\n".join([printable(run.name), *(f"  {name:<{width}}  {printable(value)}" for name, value in rows)])


def sparkline(values: np.ndarray) -> str:
    """Return values as a sparkline, scaled from their minimum to their maximum, with a space for each non-finite value.

    >>> sparkline(np.array([3.0, 2.0, np.nan, 0.0]))
    '█▆ ▁  3 to 0'
    """
    _, mean, _, _ = downsample(np.arange(len(values)), values, LENGTH)
    finite = mean[np.isfinite(mean)]
    if not len(finite):
        return "-"
    low, high = float(finite.min()), float(finite.max())
    heights = [-1 if not np.isfinite(point) else round((point - low) / ((high - low) or 1.0) * (len(BARS) - 1)) for point in mean]
    first, last = (f"{point:,.0f}" if abs(point) >= 1e3 else f"{point:.4g}" for point in (finite[0], finite[-1]))
    return f"{''.join(' ' if height < 0 else BARS[height] for height in heights)}  {first} to {last}"


def _comparison(runs: Sequence[RunRecord]) -> str:
    order, criterion = figures.ranked(runs)
    rows = [[printable(cell) for cell in row] for row in formatting.comparison(order)[0]]
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    lines = ["  ".join(f"{cell:<{width}}" for cell, width in zip(row, widths, strict=True)).rstrip() for row in rows]
    return "\n".join([*lines, f"sorted by {criterion}"])
