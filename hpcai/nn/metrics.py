"""Test metrics besides loss and accuracy: for each class, or for regression in the target's unit.

Each rank counts its own predictions, and the counts of all ranks are combined afterwards. Counts of
classes are summed. Regression errors are merged as moments, to avoid cancellation of sums of
squares.
Source: Chan, Golub & LeVeque, The American Statistician 37(3), 1983,
    doi:10.1080/00031305.1983.10483115.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

from hpcai.common.text import counted, printable
from hpcai.common.xp import Array, to_host
from hpcai.nn.external_model import is_external
from hpcai.nn.losses import weights_of
from hpcai.nn.models import Model

MAX_CONFUSION_CLASSES = 100
"""With more classes than this there is no confusion matrix, only metrics of each class."""

MAX_LISTED = 1000
"""The summary lists at most this many classes (the worst ones) or outputs (the first ones)."""

MAX_SHOWN = 20
"""Up to this many classes are all printed."""

WORST_SHOWN = 5
"""Of more classes, this many worst ones are printed."""

MAX_NAME_LENGTH = 24


class RegressionMoments(NamedTuple):
    """Moments of n samples for each of k outputs, arrays of (k,) f64.

    Of a Field, `n` and `mean` have its shape, and the sums have its `pooled` shape.

    Attributes:
        n: the number of samples; an array if some lack some targets.
        mean: of the targets.
        spread: the sum of the targets' squared deviations from their mean.
        absolute: the sum of absolute errors.
        squared: the sum of squared errors.
        persisted: the same for persistence, which repeats the inputs; 0 without.
    """

    n: Any
    mean: Array
    spread: Array
    absolute: Array
    squared: Array
    persisted: Any = 0.0

    def merge(self, other: RegressionMoments) -> RegressionMoments:
        """Return the moments of both parts together."""
        n = self.n + other.n
        delta = other.mean - self.mean
        between = pooled(delta**2 * (self.n * other.n / np.maximum(n, 1)), self.spread.shape)
        return RegressionMoments(
            n=n,
            mean=self.mean + delta * (other.n / np.maximum(n, 1)),
            spread=self.spread + other.spread + between,
            absolute=self.absolute + other.absolute,
            squared=self.squared + other.squared,
            persisted=self.persisted + other.persisted,
        )


class Field(NamedTuple):
    """Targets whose errors are summed over cells.

    Attributes:
        pooled: `shape` with 1 for each axis that is summed over.
        persistence: returns the targets that repeat a batch's inputs; None if they cannot.
    """

    shape: tuple[int, ...]
    pooled: tuple[int, ...]
    persistence: Callable[[Array], Array] | None


def pooled(cells: Array, shape: tuple[int, ...]) -> Array:
    """Return the sums along each axis that has the length 1 in `shape`."""
    axes = tuple(axis for axis, length in enumerate(shape) if length == 1)
    return np.asarray(cells.sum(axes, keepdims=True)) if axes else cells


class MetricAccumulator:
    """This rank's counts during an evaluation.

    Args:
        model: the model that is evaluated.
        classes: their number in the data; 0 for regression.
        context: of a language model, for which only the loss is counted.
        field: describes targets that are one.

    Attributes:
        weight: (1,) the total weight of the targets if targets have weights, else (0,).
        counts: the confusion matrix, (classes, predicted classes) int64. With more than
            MAX_CONFUSION_CLASSES classes (3, classes): the correct, predicted and true samples of
            each class. None without classification.
    """

    def __init__(self, model: Model, classes: int, context: int = 0, field: Field | None = None):
        self.field = field
        self.classes = classes
        self.loss = model.loss
        self.predicts = not context and (model.loss.counts or not is_external(model))
        self.counts: Array | None = None
        if classes and self.predicts and model.loss.counts:
            rows = classes if classes <= MAX_CONFUSION_CLASSES else 3
            self.counts = np.zeros((rows, classes), np.int64)
        self.weight = np.zeros(1 if model.loss.is_weighted else 0)
        self._moments: RegressionMoments | None = None
        self._persisted: Any = 0.0

    @property
    def moments(self) -> RegressionMoments | None:
        """The moments of all batches; None without regression."""
        return self._moments and self._moments._replace(persisted=self._persisted)

    def add_inputs(self, x: Array, target: Array | None) -> None:
        """Count the errors of persistence in a batch."""
        if self.field and self.field.persistence and target is not None:
            errors = self.field.persistence(to_host(x))
            errors -= to_host(target).reshape(errors.shape)
            self._persisted += pooled(np.nansum(errors**2, 0), self.field.pooled)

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
            shape = self.field.shape if self.field else (y[0].size,)
            targets = np.asarray(target, np.float64).reshape(len(y), *shape)
            outputs = np.asarray(y, np.float64).reshape(targets.shape)
            part = _batch_moments(outputs, targets, self.field.pooled if self.field else shape)
            self._moments = part if self._moments is None else self._moments.merge(part)

    def _count(self, predicted: Array, target: Array) -> None:
        """Add a batch's predicted and true class indices to `counts`.

        `counts` is the confusion matrix (true, predicted). With too many classes for that, its
        three rows count the correct, predicted and true samples of each class.
        """
        assert self.counts is not None
        classes = self.classes
        if len(self.counts) == classes:
            self.counts += np.bincount(
                target * classes + predicted, minlength=classes * classes
            ).reshape(classes, classes)
        else:
            correct = target[target == predicted]
            self.counts += np.stack(
                [np.bincount(labels, minlength=classes) for labels in (correct, predicted, target)]
            )


def _batch_moments(y: Array, target: Array, shape: tuple[int, ...]) -> RegressionMoments:
    """Return the moments of one batch of predictions and targets, with sums of this shape."""
    is_present = ~np.isnan(target)
    n = len(y) if is_present.all() else is_present.sum(0)
    mean = np.nansum(target, 0) / np.maximum(n, 1)
    errors = np.where(is_present, y - target, 0)
    return RegressionMoments(
        n=n,
        mean=mean,
        spread=pooled(np.nansum((target - mean) ** 2, 0), shape),
        absolute=pooled(np.abs(errors).sum(0), shape),
        squared=pooled((errors**2).sum(0), shape),
    )


def regression_metrics(
    parts: Iterable[RegressionMoments | None], unit: Any
) -> tuple[dict[str, float | None], list[dict[str, float | None]]]:
    """Return MAE, RMSE and R2 of all ranks' parts: their means over outputs, and for each output.

    R2 is that of sklearn.metrics.r2_score, relative to the mean of these targets. If all targets
    are equal, R2 is 1 for an exact model and else 0; for fewer than two samples it is None.

    Args:
        parts: each rank's moments, or None if it has no samples.
        unit: the factor from standardized targets to the target's unit, or a tuple with that of
            each target. An array of several dims stands for a field. Its cells are not listed, and
            count in R2 by their variance, since some are constant.
    """
    present = [part for part in parts if part is not None]
    if not present:
        return {}, []
    total = functools.reduce(RegressionMoments.merge, present)
    if np.ndim(unit) > 1 or np.ndim(total.n):
        return pooled_metrics(total, unit), []
    with np.errstate(over="ignore", invalid="ignore", divide="ignore"):
        mae = np.ravel(unit) * total.absolute / total.n
        rmse = np.ravel(unit) * np.sqrt(total.squared / total.n)
        r2_if_constant = np.where(total.squared == 0, 1.0, 0.0)
        r2 = np.where(total.spread > 0, 1 - total.squared / total.spread, r2_if_constant)
    per_output = np.stack([mae, rmse, r2], 1)
    means = _record(total, *per_output.mean(0).tolist())
    return means, [_record(total, *row) for row in per_output.tolist()]


def _record(total: RegressionMoments, mae: float, rmse: float, r2: float) -> dict[str, Any]:
    return {"test_mae": mae, "test_rmse": rmse, "test_r2": r2 if np.max(total.n) > 1 else None}


def pooled_metrics(total: RegressionMoments, unit: Any, part: Any = ...) -> dict[str, Any]:
    """Return MAE, RMSE and R2 of all cells together, or of this part of the sums."""
    shape = total.spread.shape
    units = np.reshape(unit, total.mean.shape)[tuple(map(slice, shape))][part]
    count = max(1, pooled(np.broadcast_to(total.n, total.mean.shape), shape)[part].sum())
    spread = total.spread[part].sum()
    with np.errstate(over="ignore", invalid="ignore"):
        mae = (units * (total.absolute[part] / count)).sum()
        rmse = np.hypot.reduce(units * np.sqrt(total.squared[part] / count), None)
        r2 = 1 - total.squared[part].sum() / spread if spread else 0
    return _record(total, float(mae), float(rmse), float(r2))


def class_metrics(total: Array | None, names: list[str]) -> dict[str, Any]:
    """Return the summary's metrics of classes, from the sum of all ranks' counts.

    Returns: a dict with these keys, or an empty one without samples.
        classes: name, precision, recall, f1 and support of each class, in the order of the labels,
            as in sklearn.metrics.precision_recall_fscore_support with zero_division=0. Of more than
            MAX_LISTED classes, those with the lowest f1 and some support.
        confusion: rows are classes, columns are predicted classes. Only if it is small.
    """
    if total is None:
        return {}
    is_confusion_matrix = total.shape[0] == total.shape[1]
    if is_confusion_matrix:
        correct = total.diagonal()
        predicted = total.sum(0)
        support = total.sum(1)
    else:
        correct, predicted, support = total
    if not support.sum():
        return {}
    precision = correct / np.maximum(predicted, 1)
    recall = correct / np.maximum(support, 1)
    f1 = 2 * correct / np.maximum(predicted + support, 1)
    listed: Iterable[int] = range(len(names))
    if len(names) > MAX_LISTED:
        listed = _worst_classes(f1, support, MAX_LISTED)
    entries = [
        {
            "name": names[i],
            "precision": precision[i].item(),
            "recall": recall[i].item(),
            "f1": f1[i].item(),
            "support": support[i].item(),
        }
        for i in listed
    ]
    summary: dict[str, Any] = {"classes": entries}
    if is_confusion_matrix:
        summary["confusion"] = total.tolist()
    return summary


def _worst_classes(f1: Array, support: Array, count: int) -> list[int]:
    """Return the `count` classes with support and the lowest f1; on a tie, larger support first."""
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
        f1 = np.array([entry["f1"] for entry in listed])
        support = np.array([entry["support"] for entry in listed])
        shown = _worst_classes(f1, support, WORST_SHOWN)

    header = ["class", "precision", "recall", "f1", "support"]
    aligned_columns = len(header)
    if confusion is not None:
        header.append("most confused with")
    rows = [header]
    for i in shown:
        entry = listed[i]
        ratios = [f"{entry[key]:.4f}" for key in ("precision", "recall", "f1")]
        row = [shorten_name(entry["name"]), *ratios, f"{entry['support']:,}"]
        if confusion is not None:
            row.append(_most_confused_with(confusion[i], i, listed))
        rows.append(row)

    lines = align_rows(rows, aligned_columns)
    if not show_all:
        worst = counted(len(shown), "worst class", "worst classes")
        lines.insert(0, f"  the {worst} of {classes:,}, by f1:")
    return "\n".join(lines)


def align_rows(rows: list[list[str]], columns: int) -> list[str]:
    """Return indented lines, with the name to the left and the numbers to the right.

    Cells after the first `columns` stay as they are.
    """
    name_width, *widths = (max(len(row[column]) for row in rows) for column in range(columns))
    lines = []
    for row in rows:
        cells = [row[0].ljust(name_width), *map(str.rjust, row[1:], widths), *row[columns:]]
        lines.append(f"  {'  '.join(cells)}".rstrip())
    return lines


def _most_confused_with(row: list[int], true_class: int, listed: list[dict[str, Any]]) -> str:
    """Return the wrong class that was predicted most often, and how often."""
    wrong_counts = [0 if j == true_class else count for j, count in enumerate(row)]
    max_count = max(wrong_counts)
    if not max_count:
        return ""
    name = listed[wrong_counts.index(max_count)]["name"]
    return f"{shorten_name(name)} ({max_count:,})"


def shorten_name(name: str) -> str:
    """Return a class's name for a table: printable, and not too long."""
    text = printable(name)
    return text if len(text) <= MAX_NAME_LENGTH else f"{text[: MAX_NAME_LENGTH - 3]}..."


def escape_mathtext(text: str) -> str:
    """Escape each $, since matplotlib reads the text between two of them as a formula.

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
    name = f" {shorten_name(target)}" if target else ""
    mae = format_amount(record["test_mae"])
    rmse = format_amount(record["test_rmse"])
    text = f"test{name}: MAE {mae}, RMSE {rmse}"
    r2 = record["test_r2"]
    if r2 is not None:
        text += f", R2 {r2:.4f}" if math.isfinite(r2) else ", R2 not finite"
    return text


def format_variables(variables: Sequence[Mapping[str, Any]]) -> list[tuple[str, str]]:
    """Return the name and the errors of each variable of a field, beside the trivial rule's."""
    rows = []
    for variable in variables:
        units = f" {shorten_name(variable['units'])}".rstrip()
        rivals = {f"the {variable['mean_of']} mean": variable["mean_rmse"]}
        if variable["baseline"] == "persistence":
            rivals = {"persistence": variable["baseline_rmse"]} | rivals
        rmse = variable["test_rmse"]
        beside = ", ".join(f"of {rule} {format_amount(error)}" for rule, error in rivals.items())
        text = f"RMSE {format_amount(rmse)}{units}   ({beside})"
        for rule, error in rivals.items():
            if isinstance(rmse, float) and isinstance(error, float) and rmse > error:
                text += f": the model is worse than {rule}"
                break
        rows.append((shorten_name(variable["name"]), text))
    return rows


def format_amount(value: float | None) -> str:
    """Return a number as text, rounded for reading.

    >>> format_amount(1234567.8), format_amount(12.3456), format_amount(None)
    ('1,234,568', '12.35', 'not finite')
    """
    if value is None or not math.isfinite(value):
        return "not finite"
    return f"{value:,.0f}" if 1e3 <= abs(value) < 1e10 else f"{value:.4g}"
