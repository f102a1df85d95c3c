"""Prints the metrics of predictions, and plots the confusion matrix."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np

from hpcai.common import plots
from hpcai.errors import UsageError
from hpcai.nn import metrics

MAX_PRINTED_CLASSES = 20
"""The confusion matrix of more classes is not printed."""

_METRIC_LABELS = {"test_loss": "loss", "test_accuracy": "accuracy", "bits_per_byte": "bits a byte"}
_REGRESSION_LABELS = {"test_mae": "MAE", "test_rmse": "RMSE", "test_r2": "R2"}


def format_summary(summary: dict[str, Any]) -> str:
    """Return the metrics, the table of classes and the confusion matrix as text, or ""."""
    lines = []
    variables = summary.get("variables", ())
    for key, label in _METRIC_LABELS.items():
        if key in summary:
            lines.append(f"  {label:<14} {summary[key]:.4f}")
    for key, label in _REGRESSION_LABELS.items():
        if key in summary and len(variables) < 2:  # several have different units
            lines.append(f"  {label:<14} {metrics.format_amount(summary[key])}")
    lines += [f"  {name:<14} {text}" for name, text in metrics.format_variables(variables)]
    for number, errors in enumerate(summary.get("outputs", ())[: metrics.MAX_SHOWN], 1):
        lines.append("  " + metrics.format_regression(errors, f"target {number}"))
    names = [entry["name"] for entry in summary.get("classes", [])]
    class_table = metrics.format_class_table(summary, len(names))
    if class_table:
        lines += ["", class_table]
    matrix = summary.get("confusion")
    if matrix and len(names) == len(matrix) <= MAX_PRINTED_CLASSES:
        lines += ["", *_format_matrix(matrix, names)]
    return "\n".join(lines)


def _format_matrix(matrix: list[list[int]], names: list[str]) -> list[str]:
    """Return the lines of the confusion matrix: true classes as rows, predicted ones as columns."""
    rows = [["true \\ predicted", *map(str, range(len(names)))]]
    for i, (name, counts) in enumerate(zip(names, matrix, strict=True)):
        label = name if name == str(i) else f"{i} {metrics.shorten_name(name)}"
        rows.append([label, *(f"{count:,}" for count in counts)])
    return metrics.align_rows(rows, 1 + len(names))


def plot(summary: dict[str, Any], path: Path) -> None:
    """Write a PNG of the confusion matrix, with each row normalized.

    Raises: UsageError if the summary has no matrix.
    """
    if "confusion" not in summary:
        raise UsageError(
            f"--plot {path} draws the confusion matrix of up to {metrics.MAX_CONFUSION_CLASSES} "
            "classes, and there is none"
        )
    matrix = np.array(summary["confusion"])
    names = [
        metrics.escape_mathtext(metrics.shorten_name(entry["name"])) for entry in summary["classes"]
    ]
    fractions = matrix / np.maximum(matrix.sum(1, keepdims=True), 1)
    side = min(14.0, 3 + 0.45 * len(names))
    figure = plots.new_figure(side, side)
    axes = figure.subplots()
    axes.imshow(fractions, cmap="Blues", vmin=0, vmax=1)
    axes.set(
        xlabel="predicted",
        ylabel="class",
        xticks=range(len(names)),
        yticks=range(len(names)),
        yticklabels=names,
    )
    axes.set_xticklabels(names, rotation=90 if max(map(len, names)) > 2 else 0)
    if len(names) <= MAX_PRINTED_CLASSES:
        for (i, j), count in np.ndenumerate(matrix):
            if count:
                color = "white" if fractions[i, j] > 0.5 else "black"
                axes.text(j, i, f"{count:,}", ha="center", va="center", color=color, fontsize=8)
    # Without a format, matplotlib would add a suffix to a name that has none.
    figure.savefig(path, format=path.suffix[1:] or "png")
