"""The report as text for terminals."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from hpcai.core.text import printable
from hpcai.report import figures, words
from hpcai.report.chart import thinned
from hpcai.report.reading import Run
from hpcai.report.timeline import LANES

BARS = "▁▂▃▄▅▆▇█"
LENGTH = 48
"""Characters of a curve."""


def text(runs: Sequence[Run]) -> str:
    """Return the report of a run, or a table of several with the best one first."""
    return _one(runs[0]) if len(runs) == 1 else _compared(runs)


def _one(run: Run) -> str:
    found, spent = figures.result(run), figures.budget(run)
    whole = sum(spent) or 1.0
    rows = [
        (words.COLUMNS[name], words.figure(name, found[name]))
        for name in words.COLUMNS
        if found[name] is not None and name != "joules"
    ]
    rows = [(name or "the run has", value) for name, value in rows]
    rows.append(("loss", curve(run.steps["loss"])))
    rows.append(("speed", curve(run.steps["samples_per_s"])))
    spans = zip(("computing", "communication", "between steps"), spent, strict=True)
    rows.append(("time went to", ", ".join(f"{name} {one / whole:.0%}" for name, one in spans)))
    rows += [(LANES[kind][0], str(len(run.of(kind)))) for kind in ("recovery", "checkpoint") if run.of(kind)]
    rows += [("failure", event["message"]) for event in run.of("failure")[-1:]]
    rows.append(("energy", words.energy(figures.energy_of(run))))
    width = max(len(name) for name, _ in rows)
    return "\n".join([printable(run.name), *(f"  {name:<{width}}  {printable(value)}" for name, value in rows)])


def curve(values: np.ndarray) -> str:
    """Return values as a line of bars from the least to the greatest, and a space where one is not finite.

    >>> curve(np.array([3.0, 2.0, np.nan, 0.0]))
    '█▆ ▁  3 to 0'
    """
    _, mean, _, _ = thinned(np.arange(len(values)), values, LENGTH)
    known = mean[np.isfinite(mean)]
    if not len(known):
        return "-"
    low, high = float(known.min()), float(known.max())
    heights = [-1 if not np.isfinite(one) else round((one - low) / ((high - low) or 1.0) * (len(BARS) - 1)) for one in mean]
    first, last = (f"{one:,.0f}" if abs(one) >= 1e3 else f"{one:.4g}" for one in (known[0], known[-1]))
    return f"{''.join(' ' if one < 0 else BARS[one] for one in heights)}  {first} to {last}"


def _compared(runs: Sequence[Run]) -> str:
    order, by = figures.ranked(runs)
    rows = [[printable(cell) for cell in row] for row in words.comparison(order)[0]]
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    lines = ["  ".join(f"{cell:<{width}}" for cell, width in zip(row, widths, strict=True)).rstrip() for row in rows]
    return "\n".join([*lines, f"sorted by {by}"])
