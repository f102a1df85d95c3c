"""Preprocessing that is fitted on the training rows: standardization, and encoding of labels."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from decimal import Decimal
from math import prod
from typing import Any, Literal, NamedTuple

import numpy as np

from hpcai.common.text import counted, name_list, printable
from hpcai.common.xp import Array
from hpcai.data.encoding.channels import rearranged
from hpcai.errors import DataError

FEW_CLASSES = 20
"""Integer labels with at most this many distinct values are classes.

With more, they are only if they count from 0 without a gap. In either case a class must have at
least two labels on average.
"""

MAX_CLASSES = 1_000
"""The limit for different classes, unless --task classification is given."""

MAX_REQUESTED_CLASSES = 100_000
"""The limit with --task classification."""

MAX_EXACT = 2**53
"""Above this number f64 cannot represent all integers."""

MAX_DEVIATIONS = 1e15
"""The limit for distances from the mean, in standard deviations.

No model can use larger numbers: their squares soon overflow f32.
"""

_MAX_PLAIN_EXPONENT = 300
"""A column with magnitudes from 2^-300 to 2^300 needs no exponent: its squares fit f64."""

MAX_ENCODED_COLUMNS = 20_000
"""A checkpoint's manifest describes the columns of an array only if there are at most this many."""

INTEGER = re.compile(r"\s*[+-]?[0-9]+\s*")

_MAX_DIGITS = 1000
"""The longest integer; Python itself parses up to 4,300 digits."""

_GROUP = 1 << 20
"""How many numbers are scaled at a time."""

UNSCALED = {"mean": 0.0, "deviation": 1.0}

Task = Literal["classification", "regression"]


def is_number(cell: str) -> bool:
    """Return whether a cell is a number in ASCII digits; `1_2`, which Python accepts, is not."""
    try:
        float(cell)
    except ValueError:
        return False
    return cell.isascii() and "_" not in cell


def parse_integer(cell: str) -> int | None:
    """Return the exact integer in a cell, in any notation; None if there is none, or it is huge.

    >>> parse_integer("9007199254740993.0"), parse_integer("9.007199254740993e15")
    (9007199254740993, 9007199254740993)
    >>> parse_integer("0.5"), parse_integer("1e5000")
    (None, None)
    """
    if len(cell) > _MAX_DIGITS or not is_number(cell):
        return None
    exact = Decimal(cell.strip())
    if not exact.is_finite() or exact.adjusted() >= _MAX_DIGITS:
        return None
    integer = int(exact)
    return integer if exact == integer else None


def round_trips(cell: str, number: float) -> bool:
    """Return whether the f64 parsed from a cell keeps all of the cell's digits.

    >>> round_trips("6.02e23", 6.02e23), round_trips("9007199254740993.0", 9007199254740992.0)
    (True, False)
    """
    if INTEGER.fullmatch(cell):
        return parse_integer(cell) == int(number)
    if len(cell) > _MAX_DIGITS:
        return False
    exact = Decimal(cell.strip())
    shortest = Decimal(repr(float(number)))
    digits = len(exact.as_tuple().digits)
    same_precision = Decimal(f"{number:.{digits - 1}e}")
    return exact in (shortest, same_precision)


class Scale(NamedTuple):
    """Standardizes each column: z = (x * 2^-exponent - mean) / deviation.

    z is 0 in a column whose deviation is 0, which has no information, and where x is NaN: a missing
    number counts as the mean. For a field the attributes broadcast to the shape of a sample.

    Attributes:
        mean: (columns,) f64.
        deviation: (columns,) f64, the standard deviation.
        exponent: (columns,) integers, 0 except for columns of huge or tiny numbers.
    """

    mean: Array
    deviation: Array
    exponent: Array

    def apply(self, x: Array) -> Array:
        """Return z for x, both (rows, columns), in f64; infinite where z overflows."""
        with np.errstate(over="ignore", invalid="ignore"):
            z = np.array(x, np.float64)
            if self.exponent.any():
                z = np.ldexp(z, -self.exponent)
            z -= self.mean
            z /= np.where(self.deviation > 0, self.deviation, np.inf)
        np.copyto(z, 0, where=np.isnan(x) | (self.deviation == 0))
        return z

    def restore(self, z: Any) -> Array:
        """Return x for z, in f64."""
        x: Array = np.multiply(z, self.deviation, dtype=np.float64) + self.mean
        return np.ldexp(x, self.exponent) if self.exponent.any() else x

    @property
    def unit(self) -> Array:
        """The deviation in the unit of x."""
        return np.asarray(np.ldexp(self.deviation, self.exponent))

    def flat(self, shape: Sequence[int]) -> Scale:
        """Return the scale of each number in a flattened sample of this shape."""
        return Scale(*(np.broadcast_to(field, shape).ravel() for field in self))

    def described(self, column: int) -> dict[str, Any]:
        """Return one column's scale as a JSON-able dict."""
        fields = {"mean": float(self.mean[column]), "deviation": float(self.deviation[column])}
        if self.exponent[column]:
            fields["exponent"] = int(self.exponent[column])
        return fields


def scale_of(columns: Sequence[Mapping[str, Any]]) -> Scale:
    """Return the scale of columns from their dicts: the inverse of `Scale.described`."""
    return Scale(
        mean=np.array([column["mean"] for column in columns], np.float64),
        deviation=np.array([column["deviation"] for column in columns], np.float64),
        exponent=np.array([column.get("exponent", 0) for column in columns], np.int64),
    )


def array_scale(fields: Mapping[str, Any]) -> Scale:
    """Return the "scales" of an encoding or a label, in their "scale_shape"."""
    shape = fields.get("scale_shape", -1)
    scale = Scale(*(field.reshape(shape) for field in scale_of(fields["scales"])))
    if "cell_means" in fields:
        offsets = fields["cell_means"].values.reshape(fields["shape"])
        scale = scale._replace(mean=scale.mean + offsets * scale.deviation)
    return scale


def label_shape(label: Mapping[str, Any]) -> tuple[int, ...]:
    """Return the shape of one sample's regression target."""
    return (len(label["columns"]),) if "columns" in label else tuple(label.get("shape", ()))


def label_scale(label: Mapping[str, Any]) -> Scale:
    """Return the scale of each output of a regression."""
    if label["kind"] == "array":
        return array_scale(label).flat(label["shape"])
    return scale_of(label_columns(label))


def shaped_scale(label: Mapping[str, Any]) -> Scale:
    """Return the scale of a regression in arrays that broadcast to `label_shape`."""
    return array_scale(label) if label["kind"] == "array" else label_scale(label)


def label_unit(label: Mapping[str, Any]) -> Any:
    """Return Dataset.target_unit for a regression's label."""
    shape = label_shape(label)
    unit = shaped_scale({key: label[key] for key in label.keys() - {"cell_means"}}).unit
    unit = np.broadcast_to(unit, shape) if shape else unit.reshape(())
    if not unit.ndim:
        return float(unit)
    return unit if unit.ndim > 1 else tuple(unit.tolist())


def fit_scale(x: Array) -> Scale:
    """Fit the scale of x: (rows >= 1, columns), finite numbers or NaN for missing ones.

    A constant column has the deviation 0, however its sum is rounded. For other columns the mean is
    computed twice, the second time after the first mean is subtracted, so that columns with little
    variation keep their digits.
    """
    x = np.asarray(x, np.float64)
    present: Any = True
    if np.isnan(x).any():
        x = np.where(np.isnan(x).all(0), 0.0, x)
        present = ~np.isnan(x)
    minimum = x.min(0, where=present, initial=np.inf)
    maximum = x.max(0, where=present, initial=-np.inf)
    _mantissa, exponent = np.frexp(np.maximum(-minimum, maximum))
    exponent = np.where(np.abs(exponent) > _MAX_PLAIN_EXPONENT, exponent, 0).astype(np.int64)
    scaled = np.ldexp(x, -exponent) if exponent.any() else x
    rough_mean = scaled.mean(0, where=present)
    centered = scaled - rough_mean
    correction = centered.mean(0, where=present)
    centered -= correction
    constant = minimum == maximum
    sum_of_squares = np.square(centered, out=centered).sum(0, where=present)
    std = np.where(constant, 0.0, np.sqrt(sum_of_squares / len(x)))
    mean = np.where(constant, np.ldexp(minimum, -exponent), rough_mean + correction)
    return Scale(mean, std, exponent)


def column_groups(rows: int, columns: int) -> list[slice]:
    """Split columns into slices of about _GROUP numbers each, to bound temporary memory."""
    step = max(1, _GROUP // max(1, rows))
    return [slice(begin, min(begin + step, columns)) for begin in range(0, columns, step)]


class Targets(NamedTuple):
    """Encoded labels.

    Attributes:
        train, test: (n,) i64 class numbers; for regression (n, labels) f64 distances from the
            training mean, in `unit`.
        classes: their number; 0 for regression.
        encoding: a JSON-able dict by which predictions are decoded: {"kind": "classes", "values":
            [...]} in the order of the class numbers, or {"kind": "number", "mean": ...,
            "deviation": ...}; for several numbers see `joined_label` and `array_label`.
        description: a phrase for the user.
    """

    train: Array
    test: Array
    classes: int
    unit: Any
    encoding: dict[str, Any]
    description: str
    warnings: tuple[str, ...] = ()


def make_targets(train: Array, test: Array, task: Task | None = None) -> Targets:
    """Encode labels, (n,) finite numbers or booleans, as classes or regression targets.

    Without `task` their values decide.

    Integers are classes if they have at most FEW_CLASSES different values or are 0, 1, ... without
    a gap, and if each value occurs twice on average. All other numbers, such as ages and counts,
    are regression targets. Classes differ by exact value, also beyond 2^53.

    Raises: DataError for too many classes, and for regression targets that f64 cannot represent or
        that are too far from the mean.
    """
    train, test = _to_common_dtype(train, test)
    if task == "regression" or (task is None and not _are_integers(train[:100])):
        # without sorting millions of labels
        return _regression_targets(train, test)
    values = np.unique(np.concatenate([train, test]))
    is_classification = task == "classification" or (
        task is None and are_classes(values, len(train) + len(test))
    )
    if is_classification:
        train = np.searchsorted(values, train)
        test = np.searchsorted(values, test)
        classes = [_plain(value) for value in values.tolist()]
        targets = class_targets(train, test, classes, requested=task is not None)
    else:
        targets = _regression_targets(train, test)
    if task:
        return targets
    advice = _other_task_advice(values, is_classification)
    return targets._replace(description=targets.description + advice)


def _other_task_advice(values: Array, is_classification: bool) -> str:
    """Return advice on how to choose the other task for integer labels; empty for other labels."""
    if not _are_integers(values) or len(values) < 3:
        return ""
    if max(-float(values[0]), float(values[-1])) > MAX_EXACT:
        return ""
    if is_classification:
        return "; --task regression takes its values as numbers"
    return "; --task classification takes its values as classes"


def class_targets(train: Array, test: Array, values: list[Any], requested: bool = False) -> Targets:
    """Return class targets.

    Args:
        train, test: indices into `values`.
        values: the classes.
        requested: whether the user asked for classification.

    Raises: DataError for too many classes.
    """
    if len(values) > (MAX_REQUESTED_CLASSES if requested else MAX_CLASSES):
        advice = (
            "; --task classification takes more" if len(values) <= MAX_REQUESTED_CLASSES else ""
        )
        raise DataError(
            f"the label has {len(values):,} different values, too many to be classes{advice}"
        )
    seen = np.unique(train)
    names = [str(value) for value in values]
    absent = [str(values[i]) for i in np.setdiff1d(test, seen)]
    warnings = []
    if absent:
        warnings.append(
            f"only rows for testing have {name_list(absent)} as their label: no model can learn "
            "these classes"
        )
    if len(seen) < 2:
        warnings.append(
            f"all rows for training have the label {names[seen[0]]}: there is nothing to learn"
        )
    description = (
        f"classification with {counted(len(values), 'class', 'classes')} ({name_list(names)})"
    )
    encoding = {"kind": "classes", "values": values}
    return Targets(
        train.astype(np.int64),
        test.astype(np.int64),
        classes=max(2, len(values)),
        unit=1.0,
        encoding=encoding,
        description=description,
        warnings=tuple(warnings),
    )


def joined_label(columns: Sequence[dict[str, Any]]) -> dict[str, Any]:
    """Return the encoding of one or several columns of regression targets."""
    if len(columns) == 1:
        return columns[0]
    names = [column["name"] for column in columns]
    return {"name": ",".join(names), "kind": "numbers", "values": names, "columns": [*columns]}


def joined_targets(parts: Sequence[Targets]) -> Targets:
    """Return several regression targets as one."""
    label = joined_label([part.encoding for part in parts])
    train = np.concatenate([part.train for part in parts], 1)
    test = np.concatenate([part.test for part in parts], 1)
    warnings = tuple(warning for part in parts for warning in part.warnings)
    return Targets(train, test, 0, label_unit(label), label, "regression", warnings)


def encoded_targets(train: Array, test: Array, label: dict[str, Any]) -> Targets:
    """Return regression targets in this encoding."""
    z_train = encoded(train, label)
    return Targets(z_train, encoded(test, label), 0, label_unit(label), label, "regression")


def label_columns(label: Mapping[str, Any]) -> list[Mapping[str, Any]]:
    """Return the encoding of each label: a table may have several regression targets."""
    return list(label["columns"]) if label.get("kind") == "numbers" else [label]


def num_outputs(encoding: Mapping[str, Any]) -> int:
    """Return the number of values that a model predicts for a row.

    encoding: has the fields of Dataset.inputs.
    """
    return int(encoding["classes"] or encoding.get("targets", 1))


def decode_labels(scores: Array, classes: int, label: dict[str, Any] | None) -> Array:
    """Convert a model's outputs to labels, as they are written in the data.

    Args:
        scores: (n, outputs), logits or regression outputs.
        classes: their number; 0 for regression.
        label: the label's encoding. Without one, return class numbers, or for regression the
            outputs unchanged.

    Returns: (n,), or (n, *shape) for targets of several numbers.
    """
    label = label or {}
    if not classes:
        shape = label_shape(label)
        # A user's own loss may compare targets with any number of outputs.
        if not label or (label["kind"] == "array" and prod(scores.shape[1:]) != prod(shape)):
            return scores
        outputs = scores.reshape(len(scores), prod(scores.shape[1:]))[:, : prod(shape)]
        values = shaped_scale(label).restore(outputs.reshape(len(scores), *shape))
        if "mask" in label:
            values[:, label["mask"].values.reshape(shape) != 0] = np.nan
        return rearranged(values, label, for_model=False)
    best = scores.argmax(1)
    if "values" not in label:
        return best
    # A model of a single class still has two outputs.
    return np.asarray(class_values(label))[np.minimum(best, len(label["values"]) - 1)]


def class_values(label: Mapping[str, Any]) -> list[Any]:
    """Return the classes in the type of the data.

    A manifest stores booleans as numbers or texts, with the field "boolean".
    """
    if label.get("boolean") and len(label["values"]) <= 2:
        return [str(value).lower() in ("1", "true") for value in label["values"]]
    return list(label["values"])


def encoded(values: Array, label: Mapping[str, Any], scale: Scale | None = None) -> Array:
    """Encode labels (n, ...) as training did: the inverse of `decode_labels`.

    scale: `shaped_scale(label)`, if the caller has it.
    Raises: DataError for a label that is none of the classes.
    """
    if label["kind"] != "classes":
        flat = flat_targets(rearranged(values, label, for_model=True), label)
        shaped = flat.reshape(len(flat), *(label_shape(label) or (1,)))
        z = (scale or shaped_scale(label)).apply(shaped).reshape(flat.shape)
        if "mask" in label:  # without one, a model learns 0 for a missing target
            z[np.isnan(flat) | (label["mask"].values != 0)] = np.nan
        return z
    if values.size != len(values):
        raise DataError(f"expected one class for each row, got the shape {values.shape[1:]}")
    values = values.reshape(-1)
    known = np.asarray(label["values"])
    if (known.dtype.kind in "US") != (values.dtype.kind in "US"):
        raise DataError(f"labels are {values.dtype}, but those of training were {known.dtype}")
    order = np.argsort(known)
    position = np.minimum(np.searchsorted(known, values, sorter=order), len(known) - 1)
    classes = order[position]
    wrong = np.flatnonzero(known[classes] != values)
    if len(wrong):
        raise DataError(
            f"{printable(str(values[wrong[0]]))!r} is none of the model's classes "
            f"({name_list(list(map(str, known.tolist())))})"
        )
    return classes


def flat_targets(values: Array, label: Mapping[str, Any]) -> Array:
    """Return regression targets as (n, outputs) f64.

    Raises: DataError unless they are flat or have the label's shape, apart from dims of length 1.
    """
    shape = label_shape(label)
    expected, actual = ([n for n in dims if n != 1] for dims in (shape, values.shape[1:]))
    if actual not in (expected, [prod(shape)]):
        raise DataError(f"expected targets of the shape {shape}, got {values.shape[1:]}")
    flat = _exact_floats(values).reshape(len(values), prod(shape))
    if (
        "masked" in label
        and "mask" not in label
        and (np.isnan(flat).sum(1) != label["masked"]).any()
    ):
        raise DataError(
            "expected targets that are missing in all samples or in none, got one that only some "
            "lack; leave these samples out, since a model would learn what fills the gap"
        )
    return flat


def require_finite(where: str, x: Array, impute: Any = None, can_impute: bool = True) -> None:
    """Raise DataError for infinity in an array, and without `impute` for NaN."""
    if x.dtype.kind != "f" or np.isfinite(x).all():
        return
    wrong = np.isinf(x) if impute else ~np.isfinite(x)
    if wrong.any():
        place = np.unravel_index(wrong.argmax(), x.shape)
        row = f" in row {place[0]:,} (from 0)" if len(x) > 1 else ""
        advice = "fill it, or leave its row out"
        if can_impute and np.isnan(x[place]):
            advice += "; a new model with --impute mean takes missing values"
        raise DataError(f"{where} has {x[place]}{row}; expected finite numbers: {advice}")


def _are_integers(values: Array) -> bool:
    return values.dtype.kind != "f" or bool((values == np.floor(values)).all())


def _plain(value: Any) -> Any:
    """Return a class as people write it: 3, not 3.0."""
    return int(value) if value == int(value) else value


def are_classes(values: Array, labels: int) -> bool:
    """Return whether this many labels with these sorted, distinct values are classes.

    See `make_targets`.
    """
    if not _are_integers(values) or 2 * len(values) > labels:
        return False
    count_from_zero = (
        len(values) <= MAX_CLASSES and values[0] == 0 and values[-1] == len(values) - 1
    )
    return len(values) <= FEW_CLASSES or bool(count_from_zero)


def _regression_targets(train: Array, test: Array) -> Targets:
    """Standardize numeric labels by the mean and std of the training rows."""
    scale = fit_scale(_exact_floats(train)[:, None])
    warnings = []
    if not scale.deviation[0]:
        warnings.append(
            f"all rows for training have the label {train[0]}: there is nothing to learn"
        )
        scale = scale._replace(deviation=np.ones(1))
    targets = encoded_targets(train, test, {"kind": "number"} | scale.described(0))
    if not (np.abs(targets.test) < MAX_DEVIATIONS).all():
        worst = test[np.abs(targets.test).argmax()]
        raise DataError(
            f"the label {worst} of a row for testing is too far from the training rows' to be "
            "predicted; leave it out"
        )
    return targets._replace(warnings=tuple(warnings))


def _exact_floats(values: Array) -> Array:
    """Return values as f64.

    Raises: DataError for integers that f64 cannot represent, and for numbers beyond its range.
    """
    with np.errstate(over="ignore"):
        floats = values.astype(np.float64)
    if values.dtype.kind in "iuO":
        suspects = values[np.abs(floats) >= MAX_EXACT]
    else:
        suspects = values[np.isinf(floats)]
    for value in suspects.tolist():
        if not np.isfinite(np.float64(value)) or int(float(value)) != value:
            raise DataError(
                f"the label {value} is beyond what f64 holds exactly, so regression would change "
                "it; if it names a class, give --task classification"
            )
    return floats


def _to_common_dtype(train: Array, test: Array) -> tuple[Array, Array]:
    """Convert both arrays to one dtype that holds all their values.

    numpy would promote i64 and u64 to f64, which merges large values.
    """
    train, test = (
        part.astype(np.int64) if part.dtype.kind == "b" else np.asarray(part)
        for part in (train, test)
    )
    kinds = {train.dtype.kind, test.dtype.kind}
    if kinds == {"i", "u"}:
        train = train.astype(object)
        test = test.astype(object)
        dtype: Any = object
        if max(train.max(), test.max()) < 2**63:
            dtype = np.int64
        elif min(train.min(), test.min()) >= 0:
            dtype = np.uint64
        return train.astype(dtype), test.astype(dtype)
    if kinds == {"i"} or kinds == {"u"} or "O" in kinds:
        return train, test
    return _exact_floats(train), _exact_floats(test)
