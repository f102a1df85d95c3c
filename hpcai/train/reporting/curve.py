"""Plots of a run: the loss over steps with the test metrics, and the learning-rate range test."""

from __future__ import annotations

import json
import textwrap
from itertools import pairwise
from math import inf, isfinite, nan
from pathlib import Path
from typing import Any

from hpcai.common import files, plots
from hpcai.data.dataset import Dataset
from hpcai.monitor.steps import lines
from hpcai.nn.metrics import escape_mathtext

UNITS = {
    "softmax_cross_entropy": "nats a sample",
    "token_cross_entropy": "nats a token",
    "mean_squared_error": "squared deviations of the target",
}
"""The units of hpcai's losses by name; for squared errors, the unit if targets are scaled."""

DECADE = 10.0
"""Losses that differ by at least this factor are drawn on a logarithmic axis."""


def loss_unit(loss: str, dataset: Dataset) -> str:
    """Return the unit of a loss of that name; empty if it is not known."""
    label = (dataset.encoding or {}).get("label") or {}
    if loss == "mean_squared_error" and label.get("kind") != "number":  # targets are not scaled
        return ""
    return UNITS.get(loss, "")


def plot(
    metrics: Path,
    history: list[dict[str, Any]],
    path: Path,
    title: str,
    unit: str = "",
    target: str = "",
) -> None:
    """Write a PNG with the loss of every step, its mean in every epoch, and the test loss.

    Test accuracy, or regression errors in the target's unit, are drawn below if they are known.

    Args:
        metrics: the metrics file.
        history: the records of the epochs.
        path: the PNG file.
        title: the title of the plot.
        unit: the loss's unit.
        target: the name of the regression target.
    """
    from matplotlib import ticker

    test_metrics = {}
    for key in ("test_accuracy", "test_mae", "test_rmse"):
        values = [_number(record.get(key)) for record in history]
        if any(map(isfinite, values)):
            test_metrics[key] = values
    height_ratios = [3, 2] if test_metrics else [3]
    figure = plots.new_figure(7, 6 if test_metrics else 4)
    panels = figure.subplots(
        len(height_ratios), sharex=True, squeeze=False, height_ratios=height_ratios
    )
    records = map(json.loads, lines(metrics))
    steps = [(record["step"], _number(record["loss"])) for record in records]
    _draw_losses(panels[0, 0], steps, history)
    panels[0, 0].set_ylabel(f"loss ({unit})" if unit else "loss")
    if test_metrics:
        epoch_ends = [record["step"] for record in history]
        _draw_test_metrics(panels[1, 0], epoch_ends, test_metrics, target)
    for axes in panels[:, 0]:
        axes.grid(alpha=0.3, which="both")
    panels[-1, 0].set_xlabel("step")
    panels[-1, 0].xaxis.set_major_locator(ticker.MaxNLocator(integer=True))
    set_title(panels[0, 0], title)
    files.create_successor(path)
    figure.savefig(path, dpi=150)


def set_title(axes: Any, title: str) -> None:
    """Give the axes a title, in as many lines as its width needs. Call it after drawing the rest.

    Matplotlib wraps only at spaces, and a title is often a long path.
    """
    axes.figure.draw_without_rendering()  # lays the figure out, which decides the axes' width
    max_width = axes.get_window_extent().width
    for columns in range(max(1, len(title)), 0, -1):
        wrapped = textwrap.fill(title, columns)
        text = axes.set_title("\n".join(map(escape_mathtext, wrapped.splitlines())))
        if text.get_window_extent().width <= max_width:
            return


def _draw_losses(axes: Any, steps: list[tuple[int, float]], history: list[dict[str, Any]]) -> None:
    """Draw the losses: an epoch's mean at its middle, and the test loss at its end.

    steps: (step number, training loss) pairs.
    """
    epoch_ends = [record["step"] for record in history]
    epoch_middles = [(start + end) / 2 for start, end in pairwise([0, *epoch_ends])]
    mean_losses = [_number(record.get("loss")) for record in history]
    test_losses = [_number(record.get("test_loss")) for record in history]
    axes.plot(
        [step for step, _ in steps],
        [loss for _, loss in steps],
        color="0.75",
        linewidth=0.8,
        label="step",
    )
    axes.plot(
        epoch_middles,
        mean_losses,
        color="tab:blue",
        marker="o",
        markersize=4,
        label="mean of epoch",
    )
    axes.plot(epoch_ends, test_losses, color="tab:orange", marker="s", markersize=4, label="test")
    finite = [loss for loss in mean_losses + test_losses if isfinite(loss)]
    spans_decade = finite and min(finite) > 0 and max(finite) / min(finite) >= DECADE
    axes.set_yscale("log" if spans_decade else "linear")
    axes.legend()


def _draw_test_metrics(
    axes: Any, ends: list[int], series: dict[str, list[float]], target: str
) -> None:
    """Draw the test accuracy, or else the regression errors, at the ends of the epochs."""
    if "test_accuracy" in series:
        accuracies = series["test_accuracy"]
        # Without clip_on, half of a marker at 0 or 1 would be hidden.
        axes.plot(ends, accuracies, color="tab:orange", marker="s", markersize=4, clip_on=False)
        bottom, top = axes.get_ylim()
        axes.set(ylabel="test accuracy (fraction)", ylim=(max(bottom, 0), min(top, 1)))
        return
    errors = (
        ("test_mae", "mean absolute", "tab:green"),
        ("test_rmse", "root mean square", "tab:orange"),
    )
    for key, label, color in errors:
        axes.plot(
            ends,
            series.get(key, [nan] * len(ends)),
            color=color,
            marker="s",
            markersize=4,
            label=label,
        )
    axes.set(
        ylabel=f"test error (unit of {escape_mathtext(target) or 'the target'})", ylim=(0, None)
    )
    axes.yaxis.set_major_formatter("{x:,g}")
    axes.legend()


def _number(value: float | None) -> float:
    return nan if value is None or abs(value) == inf else float(value)


def range_test(
    rates: list[float],
    losses: list[float],
    smoothed: list[float],
    rate: float | None,
    path: Path,
    title: str,
) -> None:
    """Write a PNG of a learning-rate range test: losses over rates, and the suggested rate."""
    figure = plots.new_figure(7, 4)
    axes = figure.subplots()
    axes.plot(rates, losses, color="0.75", linewidth=0.8, label="step")
    axes.plot(rates, smoothed, color="tab:blue", label="smoothed")
    if rate is not None:
        axes.axvline(rate, color="tab:orange", linestyle="--", label=f"suggestion: {rate:.2g}")
    lowest_loss = min(smoothed)
    first_loss = smoothed[0]
    # a loss that only grows begins with its lowest value
    height = abs(first_loss - lowest_loss) or abs(first_loss) or 1.0
    axes.set(
        xscale="log",
        xlabel="learning rate",
        ylabel="loss",
        ylim=(lowest_loss - 0.1 * height, first_loss + height),
    )
    axes.legend()
    set_title(axes, title)
    figure.savefig(path, dpi=150)
