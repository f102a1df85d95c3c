"""Plots of a run: the loss over steps with test metrics below it, and the learning-rate range test."""

from __future__ import annotations

import json
from math import inf, isfinite, nan
from pathlib import Path
from typing import Any

from hpcai.data.dataset import Dataset
from hpcai.errors import UsageError
from hpcai.inference.metrics import escape_mathtext
from hpcai.monitor.steps import lines

UNITS = {
    "softmax_cross_entropy": "nats a sample",
    "token_cross_entropy": "nats a token",
    "mean_squared_error": "squared deviations of the target",
}
"""The units of hpcai's losses by name; for squared errors, the unit if targets are scaled."""

DECADE = 10.0
"""Losses that differ by at least this factor are drawn on a logarithmic axis."""


def require_matplotlib() -> None:
    """Raise UsageError if matplotlib is missing, so that --plot fails before training instead of
    after it.
    """
    from importlib.util import find_spec

    if find_spec("matplotlib") is None:
        raise UsageError("--plot needs matplotlib: pip install matplotlib")


def loss_unit(loss: str, dataset: Dataset) -> str:
    """Return the unit of a loss of that name; empty if it is not known."""
    known = (
        loss != "mean_squared_error"
        or ((dataset.encoding or {}).get("label") or {}).get("kind") == "number"
    )
    return UNITS.get(loss, "") if known else ""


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

    metrics: the metrics file. history: the records of epochs. unit: the loss's unit. target: the
    name of the regression target.
    """
    import matplotlib

    matplotlib.use("Agg")
    from matplotlib import pyplot, ticker

    scores = _scores(history)
    figure, panels = pyplot.subplots(
        1 + bool(scores),
        figsize=(7, 6 if scores else 4),
        layout="constrained",
        sharex=True,
        squeeze=False,
        height_ratios=[3, 2][: 1 + bool(scores)],
    )
    steps = [
        (record["step"], _number(record["loss"])) for record in map(json.loads, lines(metrics))
    ]
    _draw_losses(panels[0, 0], steps, history)
    panels[0, 0].set(ylabel=f"loss ({unit})" if unit else "loss", title=escape_mathtext(title))
    if scores:
        _draw_scores(panels[1, 0], [record["step"] for record in history], scores, target)
    for axes in panels[:, 0]:
        axes.grid(alpha=0.3, which="both")
    panels[-1, 0].set_xlabel("step")
    panels[-1, 0].xaxis.set_major_locator(ticker.MaxNLocator(integer=True))
    figure.savefig(path, dpi=150)
    pyplot.close(figure)


def _draw_losses(axes: Any, steps: list[tuple[int, float]], history: list[dict[str, Any]]) -> None:
    """Draw the losses of steps and of epochs: an epoch's mean is in its middle, and the test loss
    at its end.
    """
    ends = [record["step"] for record in history]
    middles = [(a + b) / 2 for a, b in zip([0, *ends], ends, strict=False)]
    means, tests = (
        [_number(record.get(key)) for record in history] for key in ("loss", "test_loss")
    )
    axes.plot(
        [step for step, _ in steps],
        [loss for _, loss in steps],
        color="0.75",
        linewidth=0.8,
        label="step",
    )
    axes.plot(middles, means, color="tab:blue", marker="o", markersize=4, label="mean of epoch")
    axes.plot(ends, tests, color="tab:orange", marker="s", markersize=4, label="test")
    finite = [loss for loss in means + tests if isfinite(loss)]
    axes.set_yscale(
        "log" if finite and min(finite) > 0 and max(finite) / min(finite) >= DECADE else "linear"
    )
    axes.legend()


def _scores(history: list[dict[str, Any]]) -> dict[str, list[float]]:
    """Return the epochs' test metrics other than the loss, by key.

    A metric that no epoch has is left out.
    """
    keys = ("test_accuracy", "test_mae", "test_rmse")
    series = {key: [_number(record.get(key)) for record in history] for key in keys}
    return {key: values for key, values in series.items() if any(map(isfinite, values))}


def _draw_scores(axes: Any, ends: list[int], scores: dict[str, list[float]], target: str) -> None:
    if "test_accuracy" in scores:
        axes.plot(ends, scores["test_accuracy"], color="tab:orange", marker="s", markersize=4)
        axes.set_ylabel("test accuracy (fraction)")
        return
    for key, label, color in (
        ("test_mae", "mean absolute", "tab:green"),
        ("test_rmse", "root mean square", "tab:orange"),
    ):
        axes.plot(
            ends,
            scores.get(key, [nan] * len(ends)),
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
    """Write a PNG of a learning-rate range test: losses over rates, and the suggested rate, if any."""
    import matplotlib

    matplotlib.use("Agg")
    from matplotlib import pyplot

    figure, axes = pyplot.subplots(figsize=(7, 4), layout="constrained")
    axes.plot(rates, losses, color="0.75", linewidth=0.8, label="step")
    axes.plot(rates, smoothed, color="tab:blue", label="smoothed")
    if rate is not None:
        axes.axvline(rate, color="tab:orange", linestyle="--", label=f"suggestion: {rate:.2g}")
    low = min(smoothed)
    high = smoothed[0]
    # a loss that only grows begins with its lowest value
    height = abs(high - low) or abs(high) or 1.0
    axes.set(
        xscale="log",
        xlabel="learning rate",
        ylabel="loss",
        title=escape_mathtext(title),
        ylim=(low - 0.1 * height, high + height),
    )
    axes.legend()
    figure.savefig(path, dpi=150)
    pyplot.close(figure)
