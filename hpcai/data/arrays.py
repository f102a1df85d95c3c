"""Data sets from arrays, DataFrames and objects that produce samples: their checks, and the values
that a model sees.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable, Mapping, Sequence
from math import ceil, prod
from typing import Any

import numpy as np

from hpcai.core.text import counted
from hpcai.core.xp import Array
from hpcai.data.dataset import Dataset, Samples, hold_out, take_samples
from hpcai.data.options import DataOptions
from hpcai.data.preprocessing import (
    MAX_ENCODED_COLUMNS,
    Targets,
    Task,
    class_targets,
    column_groups,
    fit_scale,
    make_targets,
    scale_of,
)
from hpcai.data.spec import DataSpec, match_columns
from hpcai.data.table.indices import is_identifier, why_index
from hpcai.data.validation import Validation, split_off_validation, validation_split
from hpcai.errors import DataError
from hpcai.ops import foreign

NamedArrays = dict[str, Array]

LARGE, SMALL = 10, 0.01
"""A feature is hard to learn from if its mean magnitude is above LARGE, or its largest magnitude
below SMALL.
"""

MAX_PIXEL = 255

MIN_IMAGE_PIXELS = 16
"""Integer samples count as images only if they have at least this many values."""

MAX_SCALED = 10
"""Training data count as already scaled if no magnitude exceeds this."""

SCALED = "bytes are scaled to [-1, 1]"
"""The beginning of the note that bytes are scaled."""

_FAR = "x has features far from 1 in size"

MIN_NEGATIVE_FRACTION = 0.2
"""Samples count as standardized if more of their values are negative.

Enlarging or rotating an image produces fewer.
"""

INSPECTED_ROWS = 1024
"""The number of rows on which the warning about unscaled features is based."""


def array_dataset(
    name: str, parts: NamedArrays, task: Task | None = None, validation: Validation | None = None
) -> Dataset:
    """Return a data set of named arrays.

    Args:
        name: the name of the data set, also used in errors.
        parts: x_train, x_test: (n, ...) numbers or booleans; y_train, y_test: (n,) numbers,
            booleans or texts, which are classes; optionally x_validation and y_validation. Bytes
            (uint8) are scaled to [-1, 1], see `_largest_byte`; other numbers become f32 unscaled,
            and booleans 0 and 1.
        task: see `make_targets`.
        validation: the fraction of the training rows to hold out. No scale is ever fitted on
            validation rows.
    Raises: DataError that names arrays that do not match, or a value that a model cannot use.
    """
    check_pair(name, {key: parts[key] for key in ("x_train", "y_train")})
    for side in ("test", "validation") if "x_validation" in parts else ("test",):
        require_like_training(name, parts, side)
    parts, held = _with_validation(parts, task, validation)
    x_train = parts["x_train"]
    y = _encode_labels(name, parts["y_train"].reshape(-1), parts["y_test"].reshape(-1), task)
    top = _largest_byte(x_train) if x_train.dtype == np.uint8 else 0
    pixels = not top and _are_pixels(x_train)
    flat = {key: flat_rows(name, key, parts[key]) for key in ("x_train", "x_test")}
    dataset = Dataset(
        name,
        flat["x_train"],
        y.train,
        flat["x_test"],
        y.test,
        x_train.shape[1:] or (1,),
        y.classes,
        2 / top if top else 1.0,
        -1.0 if top else 0.0,
        y.unit,
        warnings=(
            *y.warnings,
            *(
                _rounding_warning(x_train, flat["x_train"])
                or _scale_warning(flat["x_train"], top, pixels)
            ),
        ),
        notes=(*((f"x: {SCALED} from 0 to {top}",) if top else ()), f"y: {y.description}"),
        encoding={"label": y.encoding}
        | ({} if top else {"largest": _magnitude(flat["x_train"]), "whole": _are_integers(x_train)})
        | ({"pixels": True} if pixels else {}),
    )
    require_scale(f"{name}: x_test", parts["x_test"], dataset.scale, dataset.encoding or {})
    return split_off_validation(dataset, held)


def _largest_byte(x: Array) -> int:
    """Return the byte that is scaled to 1: 255 for pixels, or the largest training value if none is
    above 127.
    """
    largest = int(x.max())
    return MAX_PIXEL if largest > MAX_PIXEL // 2 else max(1, largest)


def require_scale(where: str, x: Array, scale: float, encoding: Mapping[str, Any]) -> None:
    """Raise DataError for samples on another scale than the training samples, such as pixels up to
    1 instead of 255.

    where: names the samples in the message; scale, encoding: those of the training data set.
    """
    if not x.size or x.dtype.kind not in "buif":
        return
    magnitude = _magnitude(x)
    top = round(2 / scale) if scale != 1 else MAX_PIXEL if encoding.get("pixels") else 0
    largest = top or encoding.get("largest", 1.0 if "columns" in encoding else np.inf)
    if top > 1 and magnitude > 0 and _look_normalized(x, top):
        raise DataError(
            f"{where} has numbers from {x.min():.3g} to {x.max():.3g}, but those for training are "
            f"whole ones from 0 to {top}; give numbers of the same "
            f"scale{', which hpcai scales itself' if scale != 1 else ''}"
        )
    fractions = x.dtype == np.uint8 and magnitude > 1 and not encoding.get("whole", True)
    if fractions or (largest <= MAX_SCALED and _are_pixels(x) and np.median(x[x > 0]) > MAX_SCALED):
        facts = ["have fractions"] * fractions + [f"reach {largest:.3g}"] * bool(
            np.isfinite(largest)
        )
        raise DataError(
            f"{where} has integers up to {magnitude:.3g}, but those for training "
            f"{' and '.join(facts)}; give numbers of the same "
            f"scale{' (if these are, as float32)' * fractions}"
        )


def _look_normalized(x: Array, top: int) -> bool:
    """Return whether values look divided by `top` (they end at 1 or have fractions) or standardized
    (many are negative).
    """
    if x.dtype == np.uint8:
        return False
    if x.max() <= max(1, top / 50) and (
        (top > MAX_PIXEL // 2 and x.max() == 1) or not _are_integers(x)
    ):
        return True
    return x.dtype.kind == "f" and bool((x < 0).mean() > MIN_NEGATIVE_FRACTION)


def _are_integers(x: Array) -> bool:
    """Return whether all values are integers. The first row is checked first, which mostly decides."""
    return x.dtype.kind != "f" or all(bool((part % 1 == 0).all()) for part in (x[:1], x))


def _are_pixels(x: Array) -> bool:
    """Return whether values look like pixels, although they are not uint8."""
    return (
        prod(x.shape[1:]) >= MIN_IMAGE_PIXELS
        and bool(x.min() >= 0 and MAX_PIXEL // 2 < x.max() <= MAX_PIXEL)
        and _are_integers(x)
    )


def _magnitude(x: Array) -> float:
    """Return the largest absolute value."""
    return max(abs(float(x.min())), abs(float(x.max())))


def require_like_training(name: str, parts: NamedArrays, side: str) -> None:
    """Raise DataError if x and y of a split do not match each other, or differ from the training
    arrays in shape or dtype.
    """
    check_pair(
        name,
        {f"{kind}_{side}": parts[f"{kind}_{side}"] for kind in "xy"},
        least=2 if side == "test" else 1,
    )
    x_train = parts["x_train"]
    x = parts[f"x_{side}"]
    if x_train.shape[1:] != x.shape[1:]:
        raise DataError(
            f"{name}: x_train has rows of shape {x_train.shape[1:]}, x_{side} of {x.shape[1:]}; "
            "expected one shape"
        )
    if (x_train.dtype == np.uint8) != (x.dtype == np.uint8):
        raise DataError(
            f"{name}: x_train is {x_train.dtype}, x_{side} {x.dtype}, but bytes (uint8) are "
            "scaled and others are not; give both the same dtype"
        )
    y_train = parts["y_train"]
    y = parts[f"y_{side}"]
    texts = [labels.dtype.kind if labels.dtype.kind in "US" else "" for labels in (y_train, y)]
    if side == "validation" and texts[0] != texts[1]:
        raise DataError(
            f"{name}: y_train is {y_train.dtype}, y_{side} is {y.dtype}; expected texts in both, "
            "or numbers in both"
        )


def _with_validation(
    parts: NamedArrays, task: Task | None, validation: Validation | None
) -> tuple[NamedArrays, int]:
    """Return the training and test arrays, with the validation rows after the test rows, and the
    number of validation rows.
    """
    if "x_validation" in parts:
        return _append_to_test(parts, parts["x_validation"], parts["y_validation"]), len(
            parts["x_validation"]
        )
    if validation is None:
        return parts, 0
    labels = parts["y_train"].reshape(-1)
    train, held = validation_split(
        len(labels), validation, None if task == "regression" else labels
    )
    kept = {f"{key}_train": parts[f"{key}_train"][train] for key in "xy"}
    return _append_to_test(parts | kept, parts["x_train"][held], parts["y_train"][held]), len(held)


def _append_to_test(parts: NamedArrays, x: Array, y: Array) -> NamedArrays:
    return {
        "x_train": parts["x_train"],
        "y_train": parts["y_train"],
        "x_test": np.concatenate([parts["x_test"], x]),
        "y_test": np.concatenate([parts["y_test"].reshape(-1), y.reshape(-1)]),
    }


def check_pair(name: str, pair: NamedArrays, least: int = 2) -> None:
    """Check x and y: at least `least` rows, one y for each row, supported dtypes and finite values.

    Raises: DataError.
    """
    (x_name, x), (y_name, y) = pair.items()
    one_hot = (
        f"; if rows are one-hot, give {y_name}.argmax(1)" if y.ndim == 2 and y.shape[1] > 1 else ""
    )
    for key, array, kinds, expected in (
        (x_name, x, "buif", "numbers"),
        (y_name, y, "buifUS", "numbers or texts"),
    ):
        if array.dtype.kind not in kinds:
            raise DataError(f"{name}: {key} is {str(array.dtype)[:60]}; expected {expected}")
    if x.ndim < 1 or y.ndim < 1 or len(x) != len(y) or y.size != len(y):
        raise DataError(
            f"{name}: {x_name} of shape {x.shape} and {y_name} of shape {y.shape} do not belong "
            f"together; expected (n, ...) and (n,){one_hot}"
        )
    if len(x) < least:
        held_out = ", of which two are for testing" if least > 2 else ""
        raise DataError(
            f"{name}: {x_name} has {len(x)} row{'s' * (len(x) != 1)}; expected at least "
            f"{least}{held_out}"
        )
    if not prod(x.shape[1:]):
        raise DataError(
            f"{name}: {x_name} of shape {x.shape} has no features; expected at least one number "
            "in each row"
        )
    for key, array in pair.items():
        if array.dtype.kind == "f" and not np.isfinite(array).all():
            where = np.argwhere(~np.isfinite(array))[0]
            raise DataError(
                f"{name}: {key} has {array[tuple(where)]} in row {where[0]:,} (from 0); expected "
                "finite numbers: fill it, or leave its row out"
            )


def flat_rows(name: str, key: str, x: Array) -> Array:
    """Return x as (n, features) u8 or f32, contiguous and in this machine's byte order.

    Raises: DataError beyond f32's range.
    """
    if x.dtype.kind == "b" or x.dtype == np.uint8:
        return np.ascontiguousarray(x.reshape(len(x), prod(x.shape[1:])), np.uint8)
    with np.errstate(over="ignore"):
        rows = np.ascontiguousarray(x.reshape(len(x), prod(x.shape[1:])), np.float32)
    if x.dtype.itemsize > 4 and not np.isfinite(rows).all():
        row, column = np.argwhere(~np.isfinite(rows))[0]
        raise DataError(
            f"{name}: {key} has {x.reshape(len(x), -1)[row, column]} in row {row:,} (from 0), "
            "beyond what 32 bits hold; scale it"
        )
    return rows


def _rounding_warning(x: Array, rows: Array) -> tuple[str, ...]:
    """Return a warning if f32 rounds away differences within features, such as times in seconds
    since 1970.
    """
    if rows.dtype != np.float32 or np.can_cast(x.dtype, np.float32):
        return ()
    flat = x.reshape(rows.shape).astype(np.float64, copy=False)
    lost = np.abs(flat - rows).max(0)
    differ = flat.max(0) > flat.min(0)
    coarse = int((differ & (lost > flat.std(0) / 100)).sum())
    if not coarse:
        return ()
    features = counted(rows.shape[1], "feature")
    return (
        f"x reaches {np.abs(rows).max():.3g}, and in {coarse:,} of {features} 32 bits round "
        "differences away: subtract the mean and divide by the deviation first",
    )


def _inspected(rows: Array) -> Array:
    """Return the magnitudes in at most INSPECTED_ROWS evenly spaced rows."""
    return np.abs(rows[:: ceil(len(rows) / INSPECTED_ROWS)])


def are_pixel_values(x: Array) -> bool:
    """Return whether numbers of any dtype look like unscaled bytes: integers from 0 to 255, and not
    only 0 and 1.
    """
    are_integers = np.allclose(x, x.round(), atol=1e-3)
    return bool(are_integers and x.min() > -0.5 and 1 < x.max().round() <= MAX_PIXEL)


def far_features(rows: Array) -> Array:
    """Return for each feature whether it is far from 1 in size."""
    inspected = _inspected(rows)
    largest = inspected.max(0)
    return (inspected.mean(0, np.float64) > LARGE) | ((largest < SMALL) & (largest > 0))


def _scale_warning(rows: Array, top: int, pixels: bool) -> tuple[str, ...]:
    """Return a warning if features are far from 1 in size, as the raw columns of a table are.

    top: see `_largest_byte`.
    """
    if pixels:
        return (
            f"x are integers up to {rows.max():.0f}, from which models learn badly; as uint8 "
            "hpcai scales them",
        )
    inspected = _inspected(rows)
    mean = inspected.mean(0, np.float64)
    largest = inspected.max(0)
    if top:
        faint = (largest < top / 50) & (mean > largest / 10) & (inspected.min(0) < largest)
        warning = (
            f"x has features that hardly differ beside others ({np.count_nonzero(faint):,} of "
            f"{rows.shape[1]:,}), since all bytes from 0 to {top} are scaled alike; if x is no "
            "image, subtract each feature's mean and divide by its deviation"
        )
        return (warning,) if faint.any() else ()
    if rows.dtype != np.float32:
        return ()
    far = far_features(rows)
    if not far.any():
        return ()
    return (
        f"{_FAR} ({np.count_nonzero(far):,} of {rows.shape[1]:,}; the first is {mean[far][0]:.3g} "
        "on average), from which models learn badly: subtract the mean and divide by the "
        "deviation, also of what is predicted later",
    )


def standardized(dataset: Dataset) -> Dataset:
    """Return a data set of rows of numbers with standardized features, if some feature is far from
    1 in size; else unchanged.
    """
    encoding = dataset.encoding or {}
    width = dataset.x_train.shape[-1]
    is_far = any(warning.startswith(_FAR) for warning in dataset.warnings)
    is_plain = (
        "largest" in encoding and dataset.shape == (width,) and dataset.x_train.dtype == np.float32
    )
    if not is_plain or not is_far or width > MAX_ENCODED_COLUMNS:
        return dataset
    return with_scales(dataset, fit_scales(dataset.x_train))


def fit_scales(rows: Array) -> list[dict[str, Any]]:
    """Return the scale of each feature, as an encoding stores it."""
    fitted = [fit_scale(rows[:, group]) for group in column_groups(*rows.shape)]
    return [scale.described(i) for scale in fitted for i in range(len(scale.mean))]


def with_scales(dataset: Dataset, scales: list[dict[str, Any]]) -> Dataset:
    """Return a data set whose features are standardized by these scales, which the encoding keeps
    for predictions.
    """
    encoding = (dataset.encoding or {"label": None}) | {"scales": scales}
    return map_inputs(dataset, lambda x: apply_scales(x, encoding))._replace(
        encoding=encoding,
        warnings=tuple(warning for warning in dataset.warnings if not warning.startswith(_FAR)),
        notes=(
            "x: each feature is standardized by the training rows, in predictions too",
            *dataset.notes,
        ),
    )


def with_flat_labels(dataset: Dataset) -> Dataset:
    """Return a data set whose class numbers have the shape (n,) if they had (n, 1)."""
    if not dataset.classes or dataset.context:
        return dataset
    sides = {side: getattr(dataset, side) for side in ("y_train", "y_test", "y_validation")}
    flat: dict[str, Any] = {side: y[:, 0] for side, y in sides.items() if np.shape(y)[1:] == (1,)}
    return dataset._replace(**flat)


def map_inputs(dataset: Dataset, convert: Callable[[Array], Array]) -> Dataset:
    """Return a data set with the rows of each split converted."""
    sides = {side: getattr(dataset, side) for side in ("x_train", "x_test", "x_validation")}
    converted: dict[str, Any] = {side: convert(x) for side, x in sides.items() if x is not None}
    return dataset._replace(**converted)


def apply_scales(x: Array, encoding: Mapping[str, Any]) -> Array:
    """Return rows of numbers, (n, features), as `standardized` gave them to the model; unchanged if
    it did not.
    """
    if "scales" not in encoding:
        return x
    scale = scale_of(encoding["scales"])
    z = np.empty((len(x), len(encoding["scales"])), np.float32)
    # training keeps arrays, but not files, as f32
    dtype = np.float64 if "input_columns" in encoding else np.float32
    with np.errstate(over="ignore"):
        for rows in column_groups(z.shape[1], len(z)):
            z[rows] = scale.apply(x[rows].reshape(-1, z.shape[1]).astype(dtype))
    return z


def _encode_labels(name: str, train: Array, test: Array, task: Task | None) -> Targets:
    try:
        targets = (
            _text_targets(train, test, task)
            if train.dtype.kind in "US" or test.dtype.kind in "US"
            else make_targets(train, test, task)
        )
        if task is None and not targets.classes and make_targets(train, train).classes:
            raise DataError(
                "y_train alone would be classes, but with y_test it is a regression target; "
                "give --task classification or regression"
            )
        if targets.classes and not np.isin(targets.test, targets.train).any():
            raise DataError(
                f"y_test has none of y_train's classes ({targets.description}); do both number "
                "the classes alike?"
            )
        if targets.classes and train.dtype.kind == test.dtype.kind == "b":
            return targets._replace(encoding=targets.encoding | {"boolean": True})
        return targets
    except DataError as error:
        raise DataError(f"{name}: {error}") from None


def _text_targets(train: Array, test: Array, task: Task | None) -> Targets:
    """Encode texts as classes.

    Raises: DataError if one array has numbers, or if `task` is regression.
    """
    if task == "regression" or {train.dtype.kind, test.dtype.kind} - {"U", "S"}:
        raise DataError(
            f"y_train is {train.dtype}, y_test {test.dtype}; texts are classes: expected texts in "
            "both, or numbers in both"
        )
    values, labels = np.unique(
        np.concatenate([_as_unicode(train), _as_unicode(test)]), return_inverse=True
    )
    return class_targets(labels[: len(train)], labels[len(train) :], values.tolist())


def _as_unicode(y: Array) -> Array:
    """Return an array of texts as Unicode. Raises: DataError for values that are not texts."""
    try:
        if y.dtype.kind == "S":
            return np.char.decode(y, "utf-8")
        codes = y.dtype.newbyteorder("<")
        y.astype(codes).tobytes().decode("utf-32-le")
        return y
    except UnicodeDecodeError as error:
        raise DataError(
            f"y has a text that is not Unicode ({error.reason}); write texts as str"
        ) from None


def from_arrays(
    x: Any,
    y: Any,
    x_test: Any = None,
    y_test: Any = None,
    *,
    task: Task | None = None,
    name: str = "arrays",
    validation: Validation | tuple[Any, Any] | None = None,
) -> Dataset:
    """Return a data set of arrays in memory, with the rules of npz:PATH.

    Args:
        x: (n, ...) numbers or booleans. Bytes (uint8) are scaled to [-1, 1]; other numbers become
            f32 as they are.
        y: (n,) classes or regression targets: numbers, booleans or texts.
        x_test, y_test: the same for testing. Without them a fixed fifth of the rows is for testing,
            and n must be 10 or more.
        task: "classification" or "regression". By default texts, and integers with few different
            values, are classes.
        name: the name of the data set in a run's output and in errors.
        validation: (x, y) for validation; or hpcai.data.validation.Validation(fraction, seed), the
            fraction of the training rows to hold out, as `fit` does with its option `validation`.
    Raises: DataError that names arrays that do not belong together, or a value that a model cannot
        use.

    >>> data = from_arrays(np.arange(40.0).reshape(20, 2), np.arange(20) % 2)
    >>> data.x_train.shape, data.x_test.shape, data.classes
    ((16, 2), (4, 2), 2)
    """
    if (x_test is None) != (y_test is None):
        raise DataError(
            f"{name}: {'x_test' if x_test is None else 'y_test'} is given alone; give both, or "
            "neither"
        )
    columns = column_names(x)
    pair = {"x": as_array(name, "x", x), "y": as_array(name, "y", y)}
    held = validation if isinstance(validation, Validation) else None
    validation_arrays = (
        {} if held is validation else _validation_arrays(name, validation, columns or ())
    )
    if x_test is not None:
        tests = {
            "x_test": as_array(name, "x_test", x_test, columns or ()),
            "y_test": as_array(name, "y_test", y_test),
        }
        parts = {"x_train": pair["x"], "y_train": pair["y"], **tests}
        return _with_column_names(
            array_dataset(name, parts | validation_arrays, task, held), columns
        )
    check_pair(name, pair, least=10)
    train, test = hold_out(len(pair["x"]))
    parts = {
        f"{key}_{side}": array[index]
        for side, index in (("train", train), ("test", test))
        for key, array in pair.items()
    }
    return _with_column_names(array_dataset(name, parts | validation_arrays, task, held), columns)


def _with_column_names(dataset: Dataset, columns: list[str] | None) -> Dataset:
    """Return the data set with the column names in its encoding, if there are any and not too many."""
    if columns is None or len(columns) > MAX_ENCODED_COLUMNS:
        return dataset
    return dataset._replace(encoding=(dataset.encoding or {}) | {"names": columns})


def _validation_arrays(name: str, validation: Any, columns: Sequence[str]) -> dict[str, Any]:
    """Return x_validation and y_validation by name.

    Raises: DataError if `validation` is not a pair.
    """
    if not isinstance(validation, (tuple, list)) or len(validation) != 2:
        raise DataError(
            f"{name}: validation must be a pair (x, y), or "
            f"hpcai.data.validation.Validation(fraction, seed), got {type(validation).__name__}"
        )
    x, y = validation
    return {
        "x_validation": as_array(name, "x_validation", x, columns),
        "y_validation": as_array(name, "y_validation", y),
    }


def as_samples(name: str, x: Any, encoding: dict[str, Any]) -> Array:
    """Return samples to be predicted as an array, with the columns in the order of training.

    encoding: of the training data.

    For a model of a table an array counts as standardized features, which are f32. Another dtype
    suggests raw columns, and gives a warning.
    """
    if encoding.get("columns") and getattr(x, "dtype", None) != np.float32:
        warnings.warn(
            f"{name}: x is taken for standardized features; give the table's own columns as a "
            "DataFrame",
            stacklevel=5,
        )
    return as_array(name, "x", x, DataSpec.parse(encoding).inputs)


def as_frame(value: Any) -> Any:
    """Return a dict of columns, a structured array or an Arrow record batch as an Arrow table;
    other values as they are.

    Raises: DataError for columns that make no table.
    """
    if isinstance(value, np.ndarray) and value.dtype.names:
        value = {
            name: value[name].astype(value.dtype[name].base.newbyteorder("="))
            for name in value.dtype.names
        }
    elif type(value).__name__ == "RecordBatch":
        value = dict(zip(value.column_names, value.columns, strict=True))
    if not isinstance(value, Mapping):
        return value
    from hpcai.data.table.formats import table_of  # here, since it imports Arrow

    return table_of(value)


def is_frame(value: Any) -> bool:
    """Return whether the value is a DataFrame of pandas, polars or the like."""
    return hasattr(value, "columns") and hasattr(value, "__getitem__")


def is_label_name(value: Any, frame: Any) -> bool:
    """Return whether a value beside a DataFrame names its label columns, and does not hold the
    labels.
    """
    is_list = (
        isinstance(value, (list, tuple))
        and 0 < len(value) < len(frame)
        and all(isinstance(name, str) for name in value)
    )
    return is_list or isinstance(value, (str, int))


def is_table(data: Any, options: DataOptions) -> bool:
    """Return whether a user's data are read as a table: a DataFrame with the name of its label, or
    with cells or options that arrays cannot have.

    A DataFrame of numbers without an identifier, beside its labels, counts as an array.
    """
    first = data[0] if isinstance(data, (tuple, list)) and data else data
    if hasattr(first, "collect") and not hasattr(first, "__len__"):
        raise DataError(
            f"expected a DataFrame, got a {type(first).__name__}; call its collect() first"
        )
    if not isinstance(data, (tuple, list)):
        return is_frame(data)
    if len(data) not in (2, 4) or not is_frame(data[0]):
        return False
    named = (
        options.ignore,
        options.categorical,
        options.columns,
        options.group,
        options.time,
        options.weight,
        options.missing,
    )
    if is_label_name(data[1], data[0]) or any(named) or options.impute or options.hash_bits:
        return True
    try:
        x = as_array("", "x", data[0])
    except DataError:
        return True
    has_several_labels = np.ndim(data[1]) == 2 and np.shape(data[1])[1] > 1
    if x.dtype.kind not in "buif" or np.isnan(x).any() or has_several_labels:
        return True
    if options.like is not None or not len(x):  # an earlier run has decided
        return "columns" in (options.like or {})
    names = column_names(data[0]) or ()
    return any(
        is_identifier(name) and why_index(name, x[:, i].astype(np.float64))
        for i, name in enumerate(names)
    )


def column_names(value: Any) -> list[str] | None:
    """Return the column names of a DataFrame; None for other values, and for columns that are only
    numbered.
    """
    if not is_frame(value):
        return None
    names = [*map(str, _column_keys(value))]
    return None if names == _default_names(names) or len(set(names)) < len(names) else names


def _column_keys(frame: Any) -> list[Any]:
    """Return the keys of a DataFrame's columns. Those of an Arrow table are not in `columns`."""
    return list(frame.column_names if hasattr(type(frame), "column_names") else frame.columns)


def _selected(frame: Any, columns: Sequence[str], where: str) -> Any:
    """Return these columns of a DataFrame. Columns that are only numbered go by their numbers.

    Raises: DataError.
    """
    keys = _column_keys(frame)
    names = [*map(str, keys)]
    numbers = _default_names(keys)
    if sorted(names) == sorted(numbers) and not (columns and set(columns) <= set(names)):
        columns = numbers
    if not columns or names == [*columns]:
        return frame
    key_of = dict(zip(names, keys, strict=True))
    selected = [key_of[name] for name in match_columns(columns, names, where)]
    return frame.select(selected) if hasattr(type(frame), "column_names") else frame[selected]


def _default_names(columns: Sequence[Any]) -> list[str]:
    """Return the names that pandas gives to columns without names."""
    return [str(i) for i in range(len(columns))]


def as_array(name: str, key: str, value: Any, columns: Sequence[str] | None = None) -> Array:
    """Return the value as an array.

    columns: for a DataFrame, the columns to take, in order; () for columns that are only numbered,
    None for all columns as they are.

    Raises: DataError for masked values, rows of different lengths, missing columns, and values that
        numpy cannot convert.
    """
    if columns:
        value = as_frame(value)
    if columns is not None and is_frame(value):
        value = _selected(value, columns, f"{name}: {key}")
    if isinstance(value, np.ma.MaskedArray) and np.ma.is_masked(value):
        raise DataError(f"{name}: {key} has masked values; fill them or leave their rows out")
    try:
        array = foreign.as_numpy(value)
        return array if array.dtype.kind != "O" else _from_objects(array)
    except (TypeError, ValueError, RuntimeError) as error:
        raise DataError(
            f"{name}: {key} is {type(value).__name__}, not an array, nor rows of one length: "
            f"{error}"
        ) from None


def from_samples(
    train: Samples,
    test: Samples,
    *,
    classes: int = 0,
    name: str = "samples",
    validation: Samples | None = None,
) -> Dataset:
    """Return a data set of objects with `__len__` and `take(index)`, which produce samples on
    request.

    Args:
        train, test, validation: see Samples. Every rank has its own objects, and asks them for its
            shard of each batch.
        classes: the number of classes, which are numbered from 0; 0 for regression.
        name: the name of the data set in a run's output and in errors.
    Raises: DataError for an object without these methods or without samples, or whose first sample
        does not fit the protocol.
    """
    named = {"train": train, "test": test} | (
        {} if validation is None else {"validation": validation}
    )
    for side, samples in named.items():
        if not hasattr(samples, "take") or not hasattr(samples, "__len__"):
            raise DataError(
                f"{name}: {side} is {type(samples).__name__}; expected an object with __len__ and "
                "take(index)"
            )
        if not len(samples):
            raise DataError(f"{name}: {side} has no samples; expected at least one")
    x, _ = take_samples((train, test), np.zeros(1, np.int64), np.float64)
    rows = np.zeros((0, int(np.prod(x.shape[1:]))))
    labels = np.zeros(0, np.int64)
    return Dataset(
        name, rows, labels, rows, labels, x.shape[1:], classes, samples=tuple(named.values())
    )


def _from_objects(objects: Array) -> Array:
    """Convert an array of objects, as pandas makes them, to texts, booleans or f64 if all are of
    that kind.
    """
    kinds = {type(element) for element in objects.flat}
    if kinds == {str}:
        return objects.astype(np.str_)
    if kinds == {bool}:
        return objects.astype(np.bool_)
    return objects.astype(np.float64) if kinds and kinds <= {int, float} else objects
