"""SVG charts of curves over steps.

The page's style sheet sets the colors, so that they suit light and dark themes.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from html import escape
from typing import NamedTuple

import numpy as np

from hpcai.report.curve import LARGEST

WIDTH, HEIGHT, LEFT, RIGHT, TOP, BOTTOM = 480, 230, 52, 10, 10, 24
"""The size of the picture, and the margins around its axes."""

POINTS = 400
"""The largest number of points of a curve.

A longer curve is drawn as the mean and the range of each bin.
"""

DECADE = 10.0
"""Positive values that differ by at least this factor are drawn on a logarithmic axis."""

COLOURS = 8
"""This many curves get their own color; further curves are gray."""


class Series(NamedTuple):
    """A curve over steps.

    marked: draw the points too, if there are few. low, high: the range, where y is a mean of steps.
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
    keep_colours: bool = False,
) -> str:
    """Return a figure with these curves, empty if there are no points.

    Values that are not finite leave gaps.

    keep_colours: curves without points keep their colours, and the legend names even a single one
    that has some.
    """
    shown = {i: curve for i, curve in enumerate(curves) if np.isfinite(curve.y).any()}
    if not shown:
        return ""
    if not keep_colours:
        curves = list(shown.values())
        shown = dict(enumerate(curves))
    x, y = _axes(list(shown.values()), from_zero)
    drawn = "".join(_draw(curve, x, y, _colour(i)) for i, curve in shown.items())
    caption = f"{escape(title)}<small>{escape(unit)}</small>"
    legend = _legend(shown) if len(curves) > 1 else ""
    return (
        f'<figure><figcaption>{caption}</figcaption><svg viewBox="0 0 {WIDTH} {HEIGHT}" role="img" aria-label="{escape(title)}">'
        f"{_grid(x, y)}{drawn}</svg>{legend}</figure>"
    )


def _colour(index: int) -> str:
    return f"c{index}" if index < COLOURS else "rest"


def _legend(curves: dict[int, Series]) -> str:
    """Return the legend of curves, given by the indices of their colors."""
    entries = [
        f'<span><i class="{_colour(i)}"></i>{escape(curve.name)}</span>'
        for i, curve in curves.items()
        if i < COLOURS
    ]
    if grey := len(curves) - len(entries):
        entries.append(f'<span><i class="rest"></i>{grey} more</span>')
    return f'<div class="legend">{"".join(entries)}</div>'


def _axes(curves: Sequence[Series], from_zero: bool) -> tuple[Axis, Axis]:
    last = max(float(curve.x.max()) for curve in curves)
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
    low, high = (min(0.0, low), high) if from_zero else (low, high)
    if not logarithmic:
        margin = 0.04 * (high - low) or abs(high) / 10 or 1.0
        low = low - margin * (not from_zero or low < 0)
        high = high + margin
    return (
        _axis(0.0, max(last, 6.0), LEFT, WIDTH - RIGHT, False),
        _axis(low, high, HEIGHT - BOTTOM, TOP, logarithmic),
    )


def _axis(low: float, high: float, begin: float, end: float, logarithmic: bool) -> Axis:
    scale = np.log10 if logarithmic else np.asarray
    a = float(scale(low))
    b = float(scale(high))
    ticks = decades(low, high) if logarithmic else round_numbers(low, high)
    return Axis(lambda values: begin + (scale(values) - a) / (b - a) * (end - begin), ticks)


def round_numbers(low: float, high: float, most: int = 6) -> list[float]:
    """Return up to `most` evenly spaced round numbers within the bounds.

    >>> round_numbers(0, 97), round_numbers(0.31, 0.39)
    ([0.0, 20.0, 40.0, 60.0, 80.0], [0.32, 0.34, 0.36, 0.38])
    """
    ideal = (high - low) / most
    power = 10.0 ** math.floor(math.log10(ideal))
    spacing = next(power * factor for factor in (1, 2, 5, 10) if power * factor >= ideal)
    return [
        float(f"{i * spacing:.12g}")
        for i in range(math.ceil(low / spacing), math.floor(high / spacing) + 1)
    ]


def decades(low: float, high: float) -> list[float]:
    """Return the powers of ten within the bounds, and also their multiples by 2 and 5 if there are
    few powers.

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
    lines = "".join(
        f"M{LEFT} {height:.1f}H{WIDTH - RIGHT}" for height in y.position(np.array(y.ticks))
    )
    texts = [
        f'<text x="{LEFT - 6}" y="{y.position(np.array(tick)):.1f}" '
        f'class="y">{tick_label(tick)}</text>'
        for tick in y.ticks
    ]
    texts += [
        f'<text x="{x.position(np.array(tick)):.1f}" y="{HEIGHT - 6}" '
        f'class="x">{tick_label(tick)}</text>'
        for tick in x.ticks
    ]
    return f'<path class="grid" d="{lines}"/>{"".join(texts)}'


def _draw(curve: Series, x: Axis, y: Axis, colour: str) -> str:
    steps, mean, _, _ = downsample(curve.x, curve.y)
    svg = ""
    if len(curve.x) > POINTS:
        lows, highs = curve.bounds()
        _, _, low, _ = downsample(curve.x, lows)
        _, _, _, high = downsample(curve.x, highs)
        finite = np.isfinite(low) & np.isfinite(high)
        outline = (
            np.concatenate([steps[finite], steps[finite][::-1]]),
            np.concatenate([low[finite], high[finite][::-1]]),
        )
        svg = (
            f'<path class="range {colour}" '
            f'd="{_path(x.position(outline[0]), y.position(outline[1]))}Z"/>'
        )
    svg += f'<path class="curve {colour}" d="{_path(x.position(steps), y.position(mean))}"/>'
    if curve.marked and len(curve.x) <= POINTS / 4:
        for step, value in zip(curve.x, curve.y, strict=True):
            if math.isfinite(value):
                centre = f'cx="{x.position(step):.1f}" cy="{y.position(value):.1f}"'
                tooltip = f"{escape(curve.name)}, step {step:,.0f}: {value:.4g}"
                svg += (
                    f'<circle class="{colour}" r="2.5" {centre}><title>{tooltip}</title></circle>'
                )
    return svg


def _path(x: np.ndarray, y: np.ndarray) -> str:
    """Return the points as SVG path data, with a new subpath after each gap."""
    commands = []
    pen = "M"
    for a, b in zip(x.tolist(), y.tolist(), strict=True):
        if math.isfinite(b):
            commands.append(f"{pen}{a:.1f} {b:.1f}")
        pen = "L" if math.isfinite(b) else "M"
    return "".join(commands)


def downsample(
    x: np.ndarray, y: np.ndarray, most: int = POINTS
) -> tuple[np.ndarray, np.ndarray, np.ndarray, np.ndarray]:
    """Return at most `most` bins as x and the mean, minimum and maximum of y.

    A bin without finite values has NaN.
    """
    if len(x) <= most:
        return x, y, y, y
    cuts = np.linspace(0, len(x), most + 1).astype(int)[:-1]
    finite = np.isfinite(y)
    count = np.add.reduceat(finite.astype(float), cuts)
    count[count == 0] = np.nan
    mean = np.add.reduceat(np.where(finite, y, 0.0), cuts) / count
    low = np.minimum.reduceat(np.where(finite, y, np.inf), cuts)
    high = np.maximum.reduceat(np.where(finite, y, -np.inf), cuts)
    return (
        x[cuts],
        mean,
        np.where(np.isfinite(low), low, np.nan),
        np.where(np.isfinite(high), high, np.nan),
    )
