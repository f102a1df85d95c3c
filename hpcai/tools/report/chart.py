"""SVG charts of curves over steps.

The page's style sheet sets the colors, so that they suit light and dark themes.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from html import escape
from typing import NamedTuple

import numpy as np

from hpcai.tools.report.curve import LARGEST, Bins

# The size of the picture, and the margins around its axes.
WIDTH = 480
HEIGHT = 230
LEFT = 52
RIGHT = 10
TOP = 10
BOTTOM = 24

POINTS = 400
"""The largest number of points of a curve.

A longer curve is drawn as the mean and the range of each bin.
"""

DECADE = 10.0
"""Positive values that differ by at least this factor are drawn on a logarithmic axis."""

COLORS = 8
"""This many curves get their own color; further curves are gray."""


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
        return self.low.clip(-LARGEST, LARGEST), self.high.clip(-LARGEST, LARGEST)


class Axis(NamedTuple):
    """position: maps values to the picture's coordinates. ticks: the labeled values."""

    position: Callable[[np.ndarray], np.ndarray]
    ticks: Sequence[float]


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
    x, y = _axes(list(shown.values()), from_zero, ceiling)
    drawn = "".join(_draw(curve, x, y, _color(i)) for i, curve in shown.items())
    caption = f"{escape(title)}<small>{escape(unit)}</small>"
    legend = _legend(shown) if len(curves) > 1 else ""
    attributes = f'viewBox="0 0 {WIDTH} {HEIGHT}" role="img" aria-label="{escape(title)}"'
    svg = f"<svg {attributes}>{_grid(x, y)}{drawn}</svg>"
    return f"<figure><figcaption>{caption}</figcaption>{svg}{legend}</figure>"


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


def _axes(curves: Sequence[Series], from_zero: bool, ceiling: float) -> tuple[Axis, Axis]:
    """Return the x and the y axis that hold all finite points."""
    last_step = max(float(curve.x.max()) for curve in curves)
    values = np.concatenate(
        [bound[np.isfinite(bound)] for curve in curves for bound in curve.bounds()]
    )
    low = float(values.min())
    high = float(values.max())
    if max(-low, high) < 1 / LARGEST:
        low = high = 0.0
    elif math.isclose(low, high):  # a constant with errors of rounding
        low = high
    logarithmic = not from_zero and low > 0 and high / low >= DECADE
    if from_zero:
        low = min(0.0, low)
    if not logarithmic:
        margin = 0.04 * (high - low) or abs(high) / 10 or 1.0
        if low < 0 or not from_zero:
            low -= margin
        high = min(high + margin, ceiling) if high <= ceiling else high + margin
    # At least 6 steps, so that no tick falls between two steps.
    x = _axis(0.0, max(last_step, 6.0), LEFT, WIDTH - RIGHT, logarithmic=False)
    y = _axis(low, high, HEIGHT - BOTTOM, TOP, logarithmic)
    return x, y


def _axis(low: float, high: float, begin: float, end: float, logarithmic: bool) -> Axis:
    """Return the axis that maps values from low to high onto coordinates from begin to end."""
    scale = np.log10 if logarithmic else np.asarray
    origin = float(scale(low))
    extent = float(scale(high)) - origin
    ticks = decades(low, high) if logarithmic else round_numbers(low, high)
    return Axis(lambda values: begin + (scale(values) - origin) / extent * (end - begin), ticks)


def round_numbers(low: float, high: float, max_count: int = 6) -> list[float]:
    """Return up to `max_count` evenly spaced round numbers within the bounds.

    >>> round_numbers(0, 97), round_numbers(0.31, 0.39)
    ([0.0, 20.0, 40.0, 60.0, 80.0], [0.32, 0.34, 0.36, 0.38])
    """
    ideal = (high - low) / max_count
    power = 10.0 ** math.floor(math.log10(ideal))
    spacing = next(power * factor for factor in (1, 2, 5, 10) if power * factor >= ideal)
    multiples = range(math.ceil(low / spacing), math.floor(high / spacing) + 1)
    return [float(f"{i * spacing:.12g}") for i in multiples]


def decades(low: float, high: float) -> list[float]:
    """Return the ticks of a logarithmic axis: powers of ten, times 2 and 5 too if they are few.

    >>> decades(0.02, 3)
    [0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 2.0]
    """
    powers = range(math.floor(math.log10(low)), math.ceil(math.log10(high)) + 1)
    factors = (1, 2, 5) if len(powers) <= 4 else (1,)
    stride = 1 if len(powers) <= 12 else 4 * math.ceil(len(powers) / 48)
    ticks = [
        float(f"{factor}e{power}") for power in powers if power % stride == 0 for factor in factors
    ]
    return [value for value in ticks if low <= value <= high]


def tick_label(value: float) -> str:
    """Format a number as a tick label.

    >>> tick_label(20000.0), tick_label(0.05), tick_label(1500000.0), tick_label(1e-7)
    ('20k', '0.05', '1.5M', '1e-07')
    """
    for size, letter in ((1e9, "G"), (1e6, "M"), (1e3, "k")):
        if size <= abs(value) < 1e15:
            return f"{value / size:g}{letter}"
    return f"{value:g}"


def _grid(x: Axis, y: Axis) -> str:
    """Return the SVG of the horizontal grid lines, and of the tick labels of both axes."""
    lines = ""
    labels = ""
    for tick in y.ticks:
        height = y.position(np.array(tick))
        lines += f"M{LEFT} {height:.1f}H{WIDTH - RIGHT}"
        labels += f'<text x="{LEFT - 6}" y="{height:.1f}" class="y">{tick_label(tick)}</text>'
    for tick in x.ticks:
        left = x.position(np.array(tick))
        labels += f'<text x="{left:.1f}" y="{HEIGHT - 6}" class="x">{tick_label(tick)}</text>'
    return f'<path class="grid" d="{lines}"/>{labels}'


def _draw(curve: Series, x: Axis, y: Axis, color: str) -> str:
    """Return a curve as SVG: a band for its range if it is long, its line, and its points."""
    steps, mean, _, _ = downsample(curve.x, curve.y)
    svg = ""
    if len(curve.x) > POINTS:
        lows, highs = curve.bounds()
        _, _, low, _ = downsample(curve.x, lows)
        _, _, _, high = downsample(curve.x, highs)
        finite = np.isfinite(low) & np.isfinite(high)
        outline_x = np.concatenate([steps[finite], steps[finite][::-1]])
        outline_y = np.concatenate([low[finite], high[finite][::-1]])
        outline = _path(x.position(outline_x), y.position(outline_y))
        svg = f'<path class="range {color}" d="{outline}Z"/>'
    svg += f'<path class="curve {color}" d="{_path(x.position(steps), y.position(mean))}"/>'
    if curve.marked and len(curve.x) <= POINTS / 4:
        for step, value in zip(curve.x, curve.y, strict=True):
            if math.isfinite(value):
                center = f'cx="{x.position(step):.1f}" cy="{y.position(value):.1f}"'
                tooltip = f"{escape(curve.name)}, step {step:,.0f}: {value:.4g}"
                svg += f'<circle class="{color}" r="2.5" {center}><title>{tooltip}</title></circle>'
    return svg


def _path(x: np.ndarray, y: np.ndarray) -> str:
    """Return the points as SVG path data, with a new subpath after each gap."""
    commands = []
    pen = "M"
    for left, top in zip(x.tolist(), y.tolist(), strict=True):
        if math.isfinite(top):
            commands.append(f"{pen}{left:.1f} {top:.1f}")
            pen = "L"
        else:
            pen = "M"
    return "".join(commands)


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
