"""The encoding of labels: classes, or a quantity in units of its standard deviation."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Literal, NamedTuple

import numpy as np

from hpcai.core.text import counted, name_list
from hpcai.core.xp import Array
from hpcai.data.files import printable
from hpcai.errors import DataError

FEW_CLASSES = 20
"""Whole numbers with at most this many different values are classes; with more, only if they count from 0 without a gap. In
either case a class has two labels or more on average.
"""

MAX_CLASSES = 1_000
"""A label with more different values than this is not classes, unless --task classification is given."""

MAX_REQUESTED_CLASSES = 100_000
"""The limit with --task classification."""

MAX_EXACT = 2**53
"""From this number on f64 does not hold all whole numbers."""

Task = Literal["classification", "regression"]


class Targets(NamedTuple):
    """train, test: (n,) i64 labels below `classes`, or if classes = 0 (n, 1) f64 distances from the training mean, in `unit`.

    encoding: for turning predictions back, JSON-able: {"kind": "classes", "values": [...]} in the order of the labels, or
    {"kind": "number", "mean": ..., "deviation": ...}. said: a description of the targets, for the user.
    """

    train: Array
    test: Array
    classes: int
    unit: float
    encoding: dict[str, Any]
    said: str
    warnings: tuple[str, ...] = ()


def make_targets(train: Array, test: Array, task: Task | None = None) -> Targets:
    """Return targets of (n,) finite numbers or booleans: classes or a quantity, as `task` says, else as the values suggest.

    Whole numbers are classes if they have at most FEW_CLASSES different values, or are 0, 1, ... without a gap, and if each value
    comes twice on average. All other numbers are a quantity, as are ages and counts. Classes differ by exact value, also beyond
    2^53.

    Raises: DataError: too many classes, or a quantity with numbers that f64 does not hold or that are too far from the mean.
    """
    train, test = _of_one_dtype(train, test)
    values = np.unique(np.concatenate([train, test]))
    classes = task == "classification" or (task is None and _are_classes(values, len(train) + len(test)))
    if classes:
        train, test = np.searchsorted(values, train), np.searchsorted(values, test)
        found = class_targets(train, test, [_plain(value) for value in values.tolist()], given=task is not None)
    else:
        found = _quantity(train, test)
    return found if task else found._replace(said=found.said + _otherwise(values, classes))


def _otherwise(values: Array, classes: bool) -> str:
    """Return advice on how to have whole numbers read the other way; empty for other numbers."""
    if not _are_whole(values) or len(values) < 3 or max(-float(values[0]), float(values[-1])) > MAX_EXACT:
        return ""
    return "; --task regression takes it as a quantity" if classes else "; --task classification takes its values as classes"


def class_targets(train: Array, test: Array, values: list[Any], given: bool = False) -> Targets:
    """Return targets that are classes. train, test: labels below len(values); values: the classes'; given: whether the user asked
    for classes. Raises: DataError for too many classes.
    """
    if len(values) > (MAX_REQUESTED_CLASSES if given else MAX_CLASSES):
        more = "; --task classification takes more" if len(values) <= MAX_REQUESTED_CLASSES else ""
        raise DataError(f"the label has {len(values):,} different values, too many to be classes{more}")
    seen = np.unique(train)
    names, absent = [str(value) for value in values], [str(values[i]) for i in np.setdiff1d(test, seen)]
    warnings = []
    if absent:
        warnings.append(f"of the label's classes only rows for testing have {name_list(absent)}: no model can learn that")
    if len(seen) < 2:
        warnings.append(f"all rows for training have the label {names[seen[0]]}: there is nothing to learn")
    said = f"classification with {counted(len(values), 'class', 'classes')} ({name_list(names)})"
    encoding = {"kind": "classes", "values": values}
    return Targets(train.astype(np.int64), test.astype(np.int64), max(2, len(values)), 1.0, encoding, said, tuple(warnings))


def decoded(scores: Array, classes: int, label: dict[str, Any] | None) -> Array:
    """Return the label of each row of scores, (n, outputs), as in the data, or its quantity in the data's unit: (n,).

    label: its encoding. Without one, return class numbers, (n,), or for quantities the scores as they are, (n, outputs).
    """
    label = label or {}
    if label.get("kind") == "number":
        return np.ldexp(scores[:, 0] * label["deviation"] + label["mean"], label.get("exponent", 0))
    if not classes:
        return scores
    best = scores.argmax(1)
    return best if "values" not in label else np.asarray(label["values"])[np.minimum(best, len(label["values"]) - 1)]


def encoded(values: Array, label: dict[str, Any]) -> Array:
    """Return targets as training made them of labels or quantities like these, (n,): the inverse of `decoded`.

    Raises: DataError for a label that is none of the classes.
    """
    if label["kind"] == "number":
        return scale_of([label]).apply(_exact_floats(np.asarray(values))[:, None])
    known = np.asarray(label["values"])
    if (known.dtype.kind in "US") != (values.dtype.kind in "US"):
        raise DataError(f"labels are {values.dtype}, but those of training were {known.dtype}")
    order = np.argsort(known)
    place = np.minimum(np.searchsorted(known, values, sorter=order), len(known) - 1)
    found = order[place]
    if len(wrong := np.flatnonzero(known[found] != values)):
        raise DataError(
            f"{printable(str(values[wrong[0]]))!r} is none of the model's classes ({name_list(list(map(str, known.tolist())))})"
        )
    return found


def _are_whole(values: Array) -> bool:
    return values.dtype.kind != "f" or bool((values == np.floor(values)).all())


def _plain(value: Any) -> Any:
    """Return a class as people write it: 3, not 3.0."""
    return int(value) if value == int(value) else value


def _are_classes(values: Array, labels: int) -> bool:
    if not _are_whole(values) or 2 * len(values) > labels:
        return False
    counted = len(values) <= MAX_CLASSES and values[0] == 0 and values[-1] == len(values) - 1
    return len(values) <= FEW_CLASSES or bool(counted)


def _quantity(train: Array, test: Array) -> Targets:
    both = [_exact_floats(part) for part in (train, test)]
    scale = fit_scale(both[0][:, None])
    warnings = []
    if not scale.deviation[0]:
        warnings.append(f"all rows for training have the label {train[0]}: there is nothing to learn")
        scale = scale._replace(deviation=np.ones(1))
    z = [scale.apply(part[:, None]) for part in both]
    if not (np.abs(z[1]) < MAX_DEVIATIONS).all():
        worst = test[np.abs(z[1][:, 0]).argmax()]
        raise DataError(
            f"the label {worst} of a row for testing is too far from the training rows' to be predicted; leave it out"
        )
    unit = float(np.ldexp(scale.deviation[0], scale.exponent[0]))
    return Targets(z[0], z[1], 0, unit, {"kind": "number"} | scale.described(0), "regression", tuple(warnings))


def _exact_floats(values: Array) -> Array:
    """Return values as f64. Raises: DataError for whole numbers that f64 does not represent, and for numbers beyond its range."""
    with np.errstate(over="ignore"):
        floats = values.astype(np.float64)
    doubtful = values[np.abs(floats) >= MAX_EXACT] if values.dtype.kind in "iuO" else values[~np.isfinite(floats)]
    wrong = next((value for value in doubtful.tolist() if not np.isfinite(np.float64(value)) or int(float(value)) != value), None)
    if wrong is not None:
        raise DataError(
            f"the label {wrong} is beyond what f64 holds exactly, so as a quantity it would change; "
            "if it names a class, give --task classification"
        )
    return floats


def _of_one_dtype(train: Array, test: Array) -> tuple[Array, Array]:
    """Return both in one dtype that holds all their values: numpy would make f64 of i64 and u64, which merges large values."""
    parts = [part.astype(np.int64) if part.dtype.kind == "b" else np.asarray(part) for part in (train, test)]
    kinds = {part.dtype.kind for part in parts}
    if kinds == {"i", "u"}:
        exact = [part.astype(object) for part in parts]
        low, high = min(part.min() for part in exact), max(part.max() for part in exact)
        return tuple(part.astype(np.int64 if high < 2**63 else np.uint64 if low >= 0 else object) for part in exact)  # type: ignore
    if kinds <= {"i"} or kinds <= {"u"} or "O" in kinds:
        return parts[0], parts[1]
    floats = [_exact_floats(part) for part in parts]
    return floats[0], floats[1]


# Standardisation: numbers as deviations from their mean, for columns of any size and spread that f64 holds.


MAX_DEVIATIONS = 1e15
"""The limit for distances from the mean, in deviations. No model can use numbers beyond it, whose squares soon leave f32."""

_ORDINARY = 300
"""A column whose largest magnitude is between 2^-300 and 2^300 needs no exponent: its squares and differences fit f64."""


class Scale(NamedTuple):
    """z = (x * 2^-exponent - mean) / deviation, for each column; 0 if the deviation is 0, since such a column has no information,
    and where x is NaN, as for a missing number, which is taken for the mean.

    mean, deviation: (columns,) f64; exponent: (columns,) integers, 0 but for columns of huge or tiny numbers.
    """

    mean: Array
    deviation: Array
    exponent: Array

    def apply(self, x: Array) -> Array:
        """Return z for x, both (rows, columns), in f64; infinite where f64 does not hold z."""
        with np.errstate(over="ignore", invalid="ignore"):
            z = np.ldexp(x, -self.exponent) if self.exponent.any() else np.array(x, np.float64)
            z -= self.mean
            z /= np.where(self.deviation > 0, self.deviation, np.inf)
        z[:, self.deviation == 0] = 0
        z[np.isnan(x)] = 0
        return z

    def described(self, column: int) -> dict[str, Any]:
        """Return one column's scaling, JSON-able."""
        found = {"mean": float(self.mean[column]), "deviation": float(self.deviation[column])}
        return found | ({"exponent": int(self.exponent[column])} if self.exponent[column] else {})


def scale_of(columns: Sequence[Mapping[str, Any]]) -> Scale:
    """Return the scale that `described` gave of each of these columns."""
    mean, deviation = (np.array([one[key] for one in columns], np.float64) for key in ("mean", "deviation"))
    return Scale(mean, deviation, np.array([one.get("exponent", 0) for one in columns], np.int64))


def fit_scale(x: Array) -> Scale:
    """Return the scale of x, (rows, columns) of finite numbers, or NaN for the column's mean, with at least one row.

    A column of one value has the deviation 0, however its sum is rounded. For other columns the mean is computed twice, the
    second time after the first mean is subtracted, so that columns with little variation keep their digits.
    """
    x = np.asarray(x, np.float64)
    there: Any = True
    if np.isnan(x).any():
        x = np.where(np.isnan(x).all(0), 0.0, x)
        there = ~np.isnan(x)
    exponent = np.frexp(np.abs(x).max(0, where=there, initial=0))[1]
    exponent = np.where(np.abs(exponent) > _ORDINARY, exponent, 0).astype(np.int64)
    scaled = np.ldexp(x, -exponent) if exponent.any() else x
    rough = scaled.mean(0, where=there)
    left = scaled - rough
    more = left.mean(0, where=there)
    left -= more
    least = x.min(0, where=there, initial=np.inf)
    constant = least == x.max(0, where=there, initial=-np.inf)
    deviation = np.where(constant, 0.0, np.sqrt((left**2).sum(0, where=there) / len(x)))
    return Scale(np.where(constant, np.ldexp(least, -exponent), rough + more), deviation, exponent)
