"""Metrics of a model on test data besides loss and accuracy: for each class, or for regression in
the target's unit.

Each rank counts its own predictions, and the counts of all ranks are combined afterwards. Counts of
classes are summed. Regression errors are merged as moments, to avoid cancellation of sums of
squares.
Source: Chan, Golub & LeVeque, The American Statistician 37(3), 1983,
    doi:10.1080/00031305.1983.10483115.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import Any, NamedTuple

import numpy as np

from hpcai.core.text import counted, printable
from hpcai.core.xp import Array, to_host
from hpcai.nn.external import is_external
from hpcai.nn.losses import weights_of
from hpcai.nn.models import Model

MAX_CONFUSION_CLASSES = 100
"""With more classes than this there is no confusion matrix, only metrics of each class."""

MAX_LISTED = 1000
"""With more classes than this the summary lists the worst ones; with more outputs, the first ones.
"""

MAX_SHOWN, WORST_SHOWN = 20, 5
"""With up to MAX_SHOWN classes all are printed; with more, the WORST_SHOWN worst ones."""

MAX_NAME_LENGTH = 24


class RegressionMoments(NamedTuple):
    """Moments of n samples for each of k outputs, arrays of (k,) f64.

    mean, spread: the mean of the targets, and the sum of their squared deviations from it;
    absolute, squared: sums of absolute and squared errors.
    """

    n: int
    mean: Array
    spread: Array
    absolute: Array
    squared: Array

    def merge(self, other: RegressionMoments) -> RegressionMoments:
        """Return the moments of both parts together."""
        n = self.n + other.n
        delta = other.mean - self.mean
        return RegressionMoments(
            n,
            self.mean + delta * (other.n / n),
            self.spread + other.spread + delta**2 * (self.n * other.n / n),
            self.absolute + other.absolute,
            self.squared + other.squared,
        )


class MetricAccumulator:
    """This rank's counts during an evaluation.

    weight: (1,) the total weight of the targets if targets have weights, else (0,). counts:
    (classes, predicted classes) int64; with more than MAX_CONFUSION_CLASSES classes (3, classes):
    correct, predicted and true samples of each class; None without classification. moments: None
    without regression.
    """

    def __init__(self, model: Model, classes: int, context: int = 0):
        """classes: of the data, 0 for regression.

        context: of a text, for which only the loss is counted.
        """
        self.classes = classes
        self.loss = model.loss
        self.predicts = not context and (model.loss.counts or not is_external(model))
        square = self.classes <= MAX_CONFUSION_CLASSES
        self.counts: Array | None = None
        if self.classes and self.predicts and model.loss.counts:
            self.counts = np.zeros((self.classes if square else 3, self.classes), np.int64)
        self.weight = np.zeros(int(model.loss.is_weighted))
        self.moments: RegressionMoments | None = None

    def add(self, y: Array, target: Array | None) -> None:
        """Count the predictions y, (b, outputs), of a batch with these targets, if it has any."""
        if target is None:
            return
        target = to_host(target)
        self.weight += weights_of(self.loss, target)
        if not self.predicts or not len(y):
            return
        y = to_host(y)  # only here, since a language model's logits are large
        if self.counts is not None and target.ndim == 1 and y.shape == (len(target), self.classes):
            self._count(np.asarray(y).argmax(1), target)
        elif not self.classes and len(y) == len(target) and y.size == target.size:
            part = _batch_moments(
                *(np.asarray(array, np.float64).reshape(len(y), -1) for array in (y, target))
            )
            self.moments = part if self.moments is None else self.moments.merge(part)

    def _count(self, predicted: Array, target: Array) -> None:
        assert self.counts is not None
        k = self.classes
        if len(self.counts) == k:
            self.counts += np.bincount(target * k + predicted, minlength=k * k).reshape(k, k)
        else:
            correct = target[target == predicted]
            self.counts += np.stack(
                [np.bincount(labels, minlength=k) for labels in (correct, predicted, target)]
            )


def _batch_moments(y: Array, target: Array) -> RegressionMoments:
    mean = target.mean(0)
    errors = y - target
    return RegressionMoments(
        len(y), mean, ((target - mean) ** 2).sum(0), np.abs(errors).sum(0), (errors**2).sum(0)
    )


def regression_metrics(
    parts: Iterable[RegressionMoments | None], unit: Any
) -> tuple[dict[str, float | None], list[dict[str, float | None]]]:
    """Return mean absolute error, root mean square error and R2 of all ranks' parts: as means over
    outputs, and for each output.

    unit: the size of 1 in the targets, in the target's unit, or a tuple with that of each target.
    R2 is that of sklearn.metrics.r2_score, relative to the mean of these targets. If all targets
    are equal, R2 is 1 for an exact model and else 0; for fewer than two samples it is None.
    """
    total: RegressionMoments | None = None
    for part in parts:
        total = part if total is None else total if part is None else total.merge(part)
    if total is None:
        return {}, []
    with np.errstate(over="ignore", invalid="ignore", divide="ignore"):
        unit = np.asarray(unit)
        mae = unit * total.absolute / total.n
        rmse = unit * np.sqrt(total.squared / total.n)
        r2 = np.where(
            total.spread > 0,
            1 - total.squared / total.spread,
            np.where(total.squared == 0, 1.0, 0.0),
        )
    per_output = np.stack([mae, rmse, r2], 1)
    records = [
        {"test_mae": row[0], "test_rmse": row[1], "test_r2": row[2] if total.n > 1 else None}
        for row in [per_output.mean(0).tolist(), *per_output.tolist()]
    ]
    return records[0], records[1:]


def class_metrics(total: Array | None, names: list[str]) -> dict[str, Any]:
    """Return the summary's metrics of classes, from all ranks' counts: `classes`, and `confusion`
    if it is small.

    classes: name, precision, recall, f1 and support of each, as in
    sklearn.metrics.precision_recall_fscore_support with zero_division=0, in the order of the
    labels; of more than MAX_LISTED classes, those with the lowest f1 and some support.
    confusion: rows are classes, columns are predicted classes.
    """
    if total is None:
        return {}
    square = total.shape[0] == total.shape[1]
    correct, predicted, support = (
        (total.diagonal(), total.sum(0), total.sum(1)) if square else total
    )
    if not support.sum():
        return {}
    precision = correct / np.maximum(predicted, 1)
    recall = correct / np.maximum(support, 1)
    f1 = 2 * correct / np.maximum(predicted + support, 1)
    listed = (
        range(len(names)) if len(names) <= MAX_LISTED else _worst_classes(f1, support, MAX_LISTED)
    )
    columns = zip(precision.tolist(), recall.tolist(), f1.tolist(), support.tolist(), strict=True)
    per_class = [
        dict(zip(("precision", "recall", "f1", "support"), row, strict=True)) for row in columns
    ]
    summary: dict[str, Any] = {"classes": [{"name": names[i]} | per_class[i] for i in listed]}
    return summary | ({"confusion": total.tolist()} if square else {})


def _worst_classes(f1: Array, support: Array, count: int) -> list[int]:
    """Return the `count` classes with the lowest f1 among the classes with support; on a tie,
    larger support first.
    """
    order = np.lexsort((-support, f1))
    return [int(i) for i in order if support[i]][:count]


def format_class_table(summary: dict[str, Any], classes: int) -> str:
    """Return the table of classes that is printed at the end; empty if the summary has none.

    classes: their number.
    """
    listed = summary.get("classes")
    if not listed:
        return ""
    show_all = classes <= MAX_SHOWN
    confusion = summary.get("confusion")
    if show_all:
        shown = list(range(len(listed)))
    else:
        f1, support = (np.array([entry[key] for entry in listed]) for key in ("f1", "support"))
        shown = _worst_classes(f1, support, WORST_SHOWN)
    rows = [
        [
            "class",
            "precision",
            "recall",
            "f1",
            "support",
            *["mostly taken for"] * (confusion is not None),
        ]
    ]
    for i in shown:
        entry = listed[i]
        cells = [f"{entry[key]:.4f}" for key in ("precision", "recall", "f1")]
        taken_for = [_most_confused_with(confusion[i], i, listed)] if confusion is not None else []
        rows.append([shorten_name(entry["name"]), *cells, f"{entry['support']:,}", *taken_for])
    widths = [max(map(len, column)) for column in zip(*(row[:5] for row in rows), strict=True)]
    lines = [_format_row(row, widths) for row in rows]
    if not show_all:
        lines.insert(
            0, f"  the {counted(len(shown), 'worst class', 'worst classes')} of {classes:,}, by f1:"
        )
    return "\n".join(lines)


def _format_row(row: list[str], widths: list[int]) -> str:
    cells = [
        row[0].ljust(widths[0]),
        *(cell.rjust(width) for cell, width in zip(row[1:5], widths[1:], strict=True)),
        *row[5:],
    ]
    return f"  {'  '.join(cells)}".rstrip()


def _most_confused_with(row: list[int], i: int, listed: list[dict[str, Any]]) -> str:
    """Return the wrong class that was predicted most often, and how often."""
    wrong = [0 if j == i else count for j, count in enumerate(row)]
    largest = max(wrong)
    return f"{shorten_name(listed[wrong.index(largest)]['name'])} ({largest:,})" if largest else ""


def shorten_name(name: str) -> str:
    """Return a class's name for a table: printable, and not too long."""
    text = printable(name)
    return text if len(text) <= MAX_NAME_LENGTH else f"{text[: MAX_NAME_LENGTH - 3]}..."


def escape_mathtext(text: str) -> str:
    """Escape a text so that matplotlib draws it literally: matplotlib reads text between two $ as a
    formula.

    >>> escape_mathtext("$ 0 - $ 10")
    '\\\\$ 0 - \\\\$ 10'
    """
    return printable(text).replace("$", "\\$")


def format_regression(record: dict[str, Any], target: str) -> str:
    """Format the regression metrics of an epoch's record; "" if it has none.

    target: the name of the target's column, or "".

    >>> format_regression({"test_mae": 12.345678, "test_rmse": 20.0, "test_r2": 0.98765}, "price")
    'test price: MAE 12.35, RMSE 20, R2 0.9877'
    """
    if record.get("test_mae") is None:
        return ""
    r2 = record["test_r2"]
    fit = "" if r2 is None else f", R2 {r2:.4f}" if math.isfinite(r2) else ", R2 not finite"
    name = f" {shorten_name(target)}" if target else ""
    return (
        f"test{name}: MAE {format_amount(record['test_mae'])}, RMSE "
        f"{format_amount(record['test_rmse'])}{fit}"
    )


def format_amount(value: float | None) -> str:
    """Return a number as text, rounded for reading.

    >>> format_amount(1234567.8), format_amount(12.3456), format_amount(None)
    ('1,234,568', '12.35', 'not finite')
    """
    if value is None or not math.isfinite(value):
        return "not finite"
    return f"{value:,.0f}" if 1e3 <= abs(value) < 1e10 else f"{value:.4g}"
