"""Charts of curves over steps, which matplotlib draws as SVG.

Captions and legends are HTML, so matplotlib gets no text from a run, and cannot take it for a
formula.
"""

from __future__ import annotations

import io
import math
import re
from collections.abc import Sequence
from html import escape
from typing import Any, NamedTuple

import numpy as np

from hpcai.tools.report.curve import Bins

POINTS = 400
"""The largest number of points of a curve.

A longer curve is drawn as the mean and the range of each bin.
"""

DECADE = 10.0
"""Positive values that differ by at least this factor are drawn on a logarithmic axis."""

LARGEST = 1e150
"""Values are clipped to this magnitude, so that a diverged run overflows no margin and no tick."""

COLORS = 8
"""This many curves get their own color; further curves are gray."""

PALETTE = {f"c{i}": f"#00000{i + 1}" for i in range(COLORS)} | {
    "rest": "#0000a0",
    "line": "#0000b0",
}
"""A placeholder for each color variable of page.css, which has a light and a dark theme."""

STYLE = {
    "figure.figsize": (480 / 72, 230 / 72),
    "figure.subplot.left": 0.11,
    "figure.subplot.right": 0.98,
    "figure.subplot.bottom": 0.1,
    "figure.subplot.top": 0.96,
    "axes.grid": True,
    "axes.grid.axis": "y",
    "axes.linewidth": 0,
    "grid.color": PALETTE["line"],
    "font.size": 11,
    "xtick.labelcolor": PALETTE["rest"],
    "ytick.labelcolor": PALETTE["rest"],
    "xtick.bottom": False,
    "ytick.left": False,
    "lines.markersize": 4,
    "svg.fonttype": "none",  # text stays text
    "svg.hashsalt": "hpcai",  # equal runs give equal pages
}


class Series(NamedTuple):
    """A curve over steps.

    Attributes:
        marked: draw the points too, if there are few.
        low, high: the range at each point, where y is a mean over steps.
    """

    name: str
    x: np.ndarray
    y: np.ndarray
    marked: bool = False
    low: np.ndarray | None = None
    high: np.ndarray | None = None

    def bounds(self) -> tuple[np.ndarray, np.ndarray]:
        """Return the lowest and the highest value at each point."""
        if self.low is None or self.high is None:
            return self.y, self.y
        return self.low, self.high


def chart(
    title: str,
    curves: Sequence[Series],
    unit: str = "",
    from_zero: bool = False,
    keep_colors: bool = False,
    ceiling: float = math.inf,
) -> str:
    """Return a figure with these curves, or an empty string if they have no points.

    Args:
        title, unit: the caption.
        curves: values that are not finite leave gaps in them.
        from_zero: the y axis includes 0.
        keep_colors: a curve without points still uses up its color, so that a run has the same
            color in every chart.
        ceiling: the y axis ends here, unless a value is greater.
    """
    shown = {i: curve for i, curve in enumerate(curves) if np.isfinite(curve.y).any()}
    if not shown:
        return ""
    if not keep_colors:
        curves = list(shown.values())
        shown = dict(enumerate(curves))
    caption = f"{escape(title)}<small>{escape(unit)}</small>"
    legend = _legend(shown) if len(curves) > 1 else ""
    svg = _svg(shown, from_zero, ceiling)
    picture = f'<div role="img" aria-label="{escape(title)}">{svg}</div>'
    return f"<figure><figcaption>{caption}</figcaption>{picture}{legend}</figure>"


def _color(index: int) -> str:
    return f"c{index}" if index < COLORS else "rest"


def _legend(curves: dict[int, Series]) -> str:
    """Return the legend of curves, given by the indices of their colors."""
    entries = [
        f'<span><i class="{_color(i)}"></i>{escape(curve.name)}</span>'
        for i, curve in curves.items()
        if i < COLORS
    ]
    if gray := len(curves) - len(entries):
        entries.append(f'<span><i class="rest"></i>{gray} more</span>')
    return f'<div class="legend">{"".join(entries)}</div>'


def _svg(curves: dict[int, Series], from_zero: bool, ceiling: float) -> str:
    """Return the <svg> element of curves, given by the indices of their colors."""
    from matplotlib import style
    from matplotlib.figure import Figure

    file = io.StringIO()
    with style.context(["default", STYLE]):  # "default" sets the user's matplotlibrc aside
        figure = Figure()
        axes = figure.add_subplot()
        for i, curve in curves.items():
            _draw(axes, curve, PALETTE[_color(i)])
        _scale(axes, from_zero, ceiling)
        no_metadata = dict.fromkeys(["Creator", "Date", "Format", "Type"])
        figure.savefig(file, format="svg", transparent=True, metadata=no_metadata)
    svg = file.getvalue()
    svg = svg[svg.index("<svg") :]
    svg = re.sub(r' xmlns\S*="[^"]*"', "", svg)  # HTML needs no namespaces
    svg = re.sub(r"(\.\d)\d+ ", r"\1 ", svg)  # one decimal in coordinates halves the page's size
    for name, placeholder in PALETTE.items():
        svg = svg.replace(placeholder, f"var(--{name})")
    return svg


def _draw(axes: Any, curve: Series, color: str) -> None:
    """Draw a curve: a band for the range of its bins, its line, and its points."""
    steps, mean, _, _ = downsample(curve.x, _clipped(curve.y))
    lows, highs = curve.bounds()
    _, _, low, _ = downsample(curve.x, _clipped(lows))
    _, _, _, high = downsample(curve.x, _clipped(highs))
    if (low < high).any():
        axes.fill_between(steps, low, high, color=color, alpha=0.16, linewidth=0)
    marker = "o" if curve.marked and len(curve.x) <= POINTS / 4 else ""
    axes.plot(steps, mean, color=color, marker=marker, clip_on=False)


def _clipped(values: np.ndarray) -> np.ndarray:
    """Return the values within LARGEST, and NaN for those that are not finite."""
    return np.where(np.isfinite(values), values.clip(-LARGEST, LARGEST), np.nan)


def _scale(axes: Any, from_zero: bool, ceiling: float) -> None:
    """Choose the limits, ticks and labels of both axes for what has been drawn."""
    from matplotlib import ticker

    low, high = map(float, axes.dataLim.intervaly)
    if from_zero and low >= 0:
        axes.update_datalim([(0, 0)])
        axes.set_ylim(bottom=0)
    elif low > 0 and high / low >= DECADE:
        axes.set_yscale("log")
        axes.minorticks_off()
        factors = (1, 2, 5) if high / low < DECADE**3 else (1,)
        axes.yaxis.set_major_locator(ticker.LogLocator(subs=factors, numticks=12))
    if high <= ceiling < axes.get_ylim()[1]:
        axes.set_ylim(top=ceiling)
    axes.set_xlim(left=0)
    axes.xaxis.set_major_locator(ticker.MaxNLocator(6, steps=[1, 2, 5], integer=True))
    for axis in (axes.xaxis, axes.yaxis):
        axis.set_major_formatter(lambda value, _: tick_label(value))


def tick_label(value: float) -> str:
    """Format a number as a tick label.

    >>> tick_label(20000.0), tick_label(0.05), tick_label(1500000.0), tick_label(1e-7)
    ('20k', '0.05', '1.5M', '1e-07')
    """
    for size, letter in ((1e9, "G"), (1e6, "M"), (1e3, "k")):
        if size <= abs(value) < 1e15:
            return f"{value / size:g}{letter}"
    return f"{value:g}"


def downsample(
    x: np.ndarray, y: np.ndarray, max_bins: int = POINTS
) -> tuple[np.ndarray, np.ndarray, np.ndarray, np.ndarray]:
    """Return at most `max_bins` bins as x and the mean, minimum and maximum of y.

    A bin without finite values has NaN.
    """
    if len(x) <= max_bins:
        return x, y, y, y
    bin_starts = np.linspace(0, len(x), max_bins + 1).astype(int)[:-1]
    bins = Bins.of(x, y).merged_at(bin_starts)
    return bins.step, bins.mean, bins.low, bins.high
