"""Data sets from arrays, DataFrames and objects that produce samples, with their checks."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from math import ceil, prod
from typing import Any

import numpy as np

from hpcai.common.text import counted
from hpcai.common.xp import Array
from hpcai.data.dataset import (
    Dataset,
    Samples,
    empty_dataset,
    hold_out,
    map_splits,
    split_arrays,
)
from hpcai.data.encoding import array_scales
from hpcai.data.encoding.preprocessing import (
    MAX_ENCODED_COLUMNS,
    Targets,
    Task,
    class_targets,
    encoded_targets,
    make_targets,
    require_finite,
)
from hpcai.data.encoding.spec import DataSpec, label_like, match_columns
from hpcai.data.in_memory import labeled_cells
from hpcai.data.options import DataOptions
from hpcai.data.source import take_samples, unmasked
from hpcai.data.validation import Validation, split_off_validation, validation_split
from hpcai.errors import DataError
from hpcai.ops import foreign

NamedArrays = dict[str, Array]

MAX_PIXEL = 255

MIN_IMAGE_PIXELS = 16
"""Integer samples count as images only if they have at least this many values."""

MAX_SCALED = 10
"""Training data count as already scaled if no magnitude exceeds this."""

SCALED = "bytes are scaled to [-1, 1]"
"""The beginning of the note that bytes are scaled."""

_UNSCALED = "subtract the mean and divide by the deviation"
"""Part of each warning that standardizing settles."""

MIN_NEGATIVE_FRACTION = 0.2
"""Samples count as standardized if more of their values are negative.

Enlarging or rotating an image produces fewer.
"""


def raw_dataset(name: str, parts: NamedArrays, options: DataOptions) -> Dataset:
    """Return a data set of named arrays. x keeps all its digits, for `with_scales` or `as_f32`.

    Args:
        name: the name of the data set, also used in errors.
        parts: x and y, of which a fifth is for testing; or x_train, y_train, x_test and y_test;
            optionally x_validation and y_validation. See `from_arrays`.
        options: the task, the validation split and `impute`. No scale is ever fitted on
            validation rows.
    Raises: DataError that names arrays that do not match, or a value that a model cannot use.
    """
    from hpcai.data.table.indices import fill_warning

    if "x" in parts:
        check_pair(name, {key: parts[key] for key in "xy"}, 10, options.impute)
        for split, rows in zip(("train", "test"), hold_out(len(parts["x"])), strict=True):
            parts = parts | {f"{key}_{split}": parts[key][rows] for key in "xy"}
    check_pair(name, {key: parts[key] for key in ("x_train", "y_train")}, impute=options.impute)
    for split in ("test", "validation"):
        if f"x_{split}" in parts:
            require_like_training(name, parts, split, options.impute)
    parts = {key: flat_labels(array) if key[0] == "y" else array for key, array in parts.items()}
    parts, validation_rows = _with_validation(parts, options.task, options.validation)
    x_train = parts["x_train"]
    y = _encode_labels(name, parts["y_train"], parts["y_test"], options)
    max_byte = _largest_byte(x_train) if x_train.dtype == np.uint8 else 0
    are_pixels = not max_byte and _are_pixels(x_train)
    train_rows, test_rows = (
        np.ascontiguousarray(x).reshape(len(x), -1) for x in (x_train, parts["x_test"])
    )
    x_warnings = _rounding_warning(train_rows) or _scale_warning(x_train, max_byte, are_pixels)
    x_warnings += fill_warning("x", x_train) + fill_warning("y", parts["y_train"])

    notes = [f"y: {y.description}"]
    encoding: dict[str, Any] = {"label": y.encoding}
    if max_byte:
        notes.insert(0, f"x: {SCALED} from 0 to {max_byte}")
    else:
        # The stored key "whole" says whether all values are integers.
        encoding |= {"largest": _magnitude(train_rows), "whole": _are_integers(x_train)}
    if are_pixels:
        encoding["pixels"] = True
    dataset = Dataset(
        name,
        train_rows,
        y.train,
        test_rows,
        y.test,
        shape=x_train.shape[1:] or (1,),
        classes=y.classes,
        scale=2 / max_byte if max_byte else 1.0,
        shift=-1.0 if max_byte else 0.0,
        target_unit=y.unit,
        warnings=(*y.warnings, *x_warnings),
        notes=tuple(notes),
        encoding=encoding,
    )
    require_scale(f"{name}: x_test", parts["x_test"], dataset.scale, dataset.encoding or {})
    return split_off_validation(dataset, validation_rows)


def flat_labels(y: Array) -> Array:
    """Return labels of shape (n, 1) as (n,)."""
    return y.reshape(-1) if prod(y.shape[1:]) == 1 else y


def as_f32(dataset: Dataset) -> Dataset:
    """Finish a data set of `raw_dataset`, and leave any other as it is. Raises: DataError."""
    if "largest" not in (dataset.encoding or {}):
        return dataset
    rows: dict[str, Any] = {
        key: flat_rows(dataset.name, key, x) for key, x in split_arrays(dataset, "x").items()
    }
    return dataset._replace(**rows)


def _largest_byte(x: Array) -> int:
    """Return the byte that is scaled to 1: 255, or the largest value if none is above 127."""
    largest = int(x.max())
    return MAX_PIXEL if largest > MAX_PIXEL // 2 else max(1, largest)


def require_scale(where: str, x: Array, scale: float, encoding: Mapping[str, Any]) -> None:
    """Raise DataError for samples on another scale than in training, as pixels up to 1, not 255.

    Args:
        where: names the samples in the message.
        x: the samples.
        scale, encoding: those of the training data set.
    """
    if not x.size or x.dtype.kind not in "buif":
        return
    magnitude = _magnitude(x)
    max_byte = 0  # the largest pixel value in training, if it had pixels
    if scale != 1:
        max_byte = round(2 / scale)
    elif encoding.get("pixels"):
        max_byte = MAX_PIXEL

    # Training had pixels, but these are normalized.
    if max_byte > 1 and magnitude > 0 and _look_normalized(x, max_byte):
        advice = "give numbers of the same scale"
        if scale != 1:
            advice += ", which hpcai scales itself"
        raise DataError(
            f"{where} has numbers from {x.min():.3g} to {x.max():.3g}, but those for training are "
            f"integers from 0 to {max_byte}; {advice}"
        )

    # Training had normalized values, but these are pixels.
    largest = max_byte or encoding.get("largest", 1.0 if "columns" in encoding else np.inf)
    lacks_fractions = x.dtype == np.uint8 and magnitude > 1 and not encoding.get("whole", True)
    if lacks_fractions or (largest <= MAX_SCALED and _are_bright_pixels(x)):
        facts = []
        advice = "give numbers of the same scale"
        if lacks_fractions:
            facts.append("have fractions")
            advice += " (if these are, as float32)"
        if np.isfinite(largest):
            facts.append(f"reach {largest:.3g}")
        raise DataError(
            f"{where} has integers up to {magnitude:.3g}, but those for training "
            f"{' and '.join(facts)}; {advice}"
        )


def _look_normalized(x: Array, max_byte: int) -> bool:
    """Return whether pixel values look divided by `max_byte`, or standardized."""
    if x.dtype == np.uint8:
        return False
    if x.max() <= max(1, max_byte / 50):
        ends_at_one = max_byte > MAX_PIXEL // 2 and x.max() == 1
        if ends_at_one or not _are_integers(x):
            return True
    return x.dtype.kind == "f" and bool((x < 0).mean() > MIN_NEGATIVE_FRACTION)


def _are_integers(x: Array) -> bool:
    """Return whether all values are integers. The first row is tried first, as a shortcut."""
    return x.dtype.kind != "f" or all(bool((part % 1 == 0).all()) for part in (x[:1], x))


def _are_pixels(x: Array) -> bool:
    """Return whether values look like pixels, although they are not uint8."""
    return (
        prod(x.shape[1:]) >= MIN_IMAGE_PIXELS
        and bool(x.min() >= 0 and MAX_PIXEL // 2 < x.max() <= MAX_PIXEL)
        and _are_integers(x)
    )


def _are_bright_pixels(x: Array) -> bool:
    """Return whether values look like pixels, and most nonzero ones exceed MAX_SCALED."""
    return _are_pixels(x) and bool(np.median(x[x > 0]) > MAX_SCALED)


def _magnitude(x: Array) -> float:
    """Return the largest absolute value, apart from NaN."""
    extremes = np.array([np.fmin.reduce(x, None), np.fmax.reduce(x, None)], np.float64)
    return float(np.abs(np.nan_to_num(extremes)).max())


def require_like_training(name: str, parts: NamedArrays, split: str, impute: Any = None) -> None:
    """Raise DataError unless a split's x and y match each other and the training arrays."""
    pair = {key: parts[key] for key in (f"x_{split}", f"y_{split}")}
    check_pair(name, pair, min_rows=2 if split == "test" else 1, impute=impute)
    x_train = parts["x_train"]
    x = parts[f"x_{split}"]
    y_train = flat_labels(parts["y_train"])
    y = flat_labels(parts[f"y_{split}"])
    for key, train, other in (("x", x_train, x), ("y", y_train, y)):
        if train.shape[1:] != other.shape[1:]:
            raise DataError(
                f"{name}: {key}_train has rows of shape {train.shape[1:]}, {key}_{split} of "
                f"{other.shape[1:]}; expected one shape"
            )
    if (x_train.dtype == np.uint8) != (x.dtype == np.uint8):
        raise DataError(
            f"{name}: x_train is {x_train.dtype}, x_{split} {x.dtype}, but bytes (uint8) are "
            "scaled and others are not; give both the same dtype"
        )
    train_text_kind, text_kind = (
        labels.dtype.kind if labels.dtype.kind in "US" else "" for labels in (y_train, y)
    )
    if split == "validation" and train_text_kind != text_kind:
        raise DataError(
            f"{name}: y_train is {y_train.dtype}, y_{split} is {y.dtype}; expected texts in both, "
            "or numbers in both"
        )


def _with_validation(
    parts: NamedArrays, task: Task | None, validation: Validation | None
) -> tuple[NamedArrays, int]:
    """Append the validation rows to the test rows. Return the arrays and the number appended."""
    if "x_validation" in parts:
        x, y = parts["x_validation"], parts["y_validation"]
    elif validation is None:
        return parts, 0
    else:
        x, y = parts["x_train"], parts["y_train"]
        strata = None if task == "regression" or y.ndim > 1 else y
        train, held = validation_split(len(y), validation, strata)
        parts = parts | {"x_train": x[train], "y_train": y[train]}
        x, y = x[held], y[held]
    joined = {
        "x_test": np.concatenate([parts["x_test"], x]),
        "y_test": np.concatenate([parts["y_test"], y]),
    }
    return parts | joined, len(x)


def check_pair(name: str, pair: NamedArrays, min_rows: int = 2, impute: Any = None) -> None:
    """Check x and y: enough rows, one y for each row, supported dtypes and finite values.

    Raises: DataError.
    """
    (x_name, x), (y_name, y) = pair.items()
    for key, array, kinds, expected in (
        (x_name, x, "buif", "numbers"),
        (y_name, y, "buifUS", "numbers or texts"),
    ):
        if array.dtype.kind not in kinds:
            raise DataError(f"{name}: {key} is {str(array.dtype)[:60]}; expected {expected}")
    if x.ndim < 1 or y.ndim < 1 or len(x) != len(y) or not prod(y.shape[1:]):
        raise DataError(
            f"{name}: {x_name} of shape {x.shape} and {y_name} of shape {y.shape} do not belong "
            "together; expected the same number of rows in both, and a label in each row of "
            f"{y_name}"
        )
    if len(x) < min_rows:
        held_out = ", of which two are for testing" if min_rows > 2 else ""
        raise DataError(
            f"{name}: {x_name} has {counted(len(x), 'row')}; expected at least {min_rows}{held_out}"
        )
    if not prod(x.shape[1:]):
        raise DataError(
            f"{name}: {x_name} of shape {x.shape} has no features; expected at least one number "
            "in each row"
        )
    require_finite(f"{name}: {x_name}", x, impute)
    is_array = y.size > len(y)
    require_finite(f"{name}: {y_name}", y, is_array and impute, can_impute=is_array)


def flat_rows(name: str, key: str, x: Array) -> Array:
    """Return x as (n, features) u8 or f32, contiguous and in this machine's byte order.

    Raises: DataError beyond f32's range.
    """
    if x.dtype.kind == "b" or x.dtype == np.uint8:
        return np.ascontiguousarray(x.reshape(len(x), prod(x.shape[1:])), np.uint8)
    with np.errstate(over="ignore"):
        rows = np.ascontiguousarray(x.reshape(len(x), prod(x.shape[1:])), np.float32)
    if not np.isfinite(rows).all():
        require_finite(f"{name}: {key}", x, can_impute=False)
        row, column = np.argwhere(~np.isfinite(rows))[0]
        raise DataError(
            f"{name}: {key} has {x.reshape(len(x), -1)[row, column]} in row {row:,} (from 0), "
            "beyond what 32 bits hold; scale it"
        )
    return rows


def _rounding_warning(rows: Array) -> tuple[str, ...]:
    """Return a warning if f32 rounds away differences within a feature, as in Unix times."""
    if np.can_cast(rows.dtype, np.float32):
        return ()
    with np.errstate(all="ignore"):
        rounding_error = np.abs(rows - rows.astype(np.float32)).max(0)
        is_coarse = (rows.max(0) > rows.min(0)) & (rounding_error > rows.std(0) / 100)
    if not is_coarse.any():
        return ()
    features = counted(rows.shape[1], "feature")
    return (
        f"x reaches {_magnitude(rows):.3g}, and in {is_coarse.sum():,} of {features} 32 bits "
        f"round differences away: {_UNSCALED} first",
    )


def are_pixel_values(x: Array) -> bool:
    """Return whether numbers look like unscaled bytes: integers up to 255, not only 0 and 1."""
    are_integers = np.allclose(x, x.round(), atol=1e-3)
    return bool(are_integers and x.min() > -0.5 and 1 < x.max().round() <= MAX_PIXEL)


def _scale_warning(x: Array, max_byte: int, pixels: bool) -> tuple[str, ...]:
    """Return a warning if features are far from 1 in size, as the raw columns of a table are.

    Args:
        max_byte: see `_largest_byte`; 0 if the rows are not bytes.
        pixels: whether they look like pixels, although they are not bytes.
    """
    if pixels:
        return (
            f"x are integers up to {x.max():.0f}, from which models learn badly; as uint8 "
            "hpcai scales them",
        )
    if max_byte:
        inspected = x[:: ceil(len(x) / array_scales.INSPECTED_ROWS)]
        mean = inspected.mean(0, np.float64)
        largest = inspected.max(0)
        faint = (largest < max_byte / 50) & (mean > largest / 10) & (inspected.min(0) < largest)
        warning = (
            f"x has features that hardly differ beside others ({np.count_nonzero(faint):,} of "
            f"{faint.size:,}), since all bytes from 0 to {max_byte} are scaled alike; if x is "
            "no image, subtract each feature's mean and divide by its deviation"
        )
        return (warning,) if faint.any() else ()
    return far_warning(x)


def far_warning(x: Array) -> tuple[str, ...]:
    """Return a warning if samples need the standardizing that they do not get."""
    far = array_scales.far_features(x)
    if not far.any():
        return ()
    return (
        f"x has features far from 1 in size or spread ({np.count_nonzero(far):,} of {far.size:,}), "
        f"from which models learn badly: {_UNSCALED}, also of what is predicted later",
    )


def standardize_if_needed(
    dataset: Dataset, impute: str | None = None, convolves: bool = False
) -> Dataset:
    """Standardize a data set of arrays if a model would learn badly from it, or to `impute`."""
    encoding = dataset.encoding or {}
    if "largest" not in encoding or "pixels" in encoding or "scales" in encoding:
        return dataset
    x = dataset.x_train.reshape(-1, *dataset.shape)
    is_forced = convolves and np.ndim(dataset.target_unit) > 1
    fields = array_scales.input_scales(x, impute, is_forced=is_forced)
    return with_scales(dataset, fields) if fields else dataset


def with_scales(dataset: Dataset, fields: dict[str, Any]) -> Dataset:
    """Standardize the features by these fields of an encoding, and record them."""
    encoding = (dataset.encoding or {"label": None}) | fields
    scaler = array_scales.Scaler(dataset.inputs | encoding)
    return map_splits(dataset, "x", lambda x: scaler.inputs(f"{dataset.name}: x", x))._replace(
        encoding=encoding,
        warnings=tuple(warning for warning in dataset.warnings if _UNSCALED not in warning),
        notes=(array_scales.STANDARDIZED, *dataset.notes),
    )


def with_flat_labels(dataset: Dataset) -> Dataset:
    """Return a data set whose class numbers have the shape (n,) if they had (n, 1)."""
    if not dataset.classes or dataset.context:
        return dataset
    return map_splits(dataset, "y", lambda y: y[:, 0] if np.shape(y)[1:] == (1,) else y)


def _array_targets(train: Array, test: Array, options: DataOptions) -> Targets:
    """Encode targets of several numbers each. Raises: DataError if they seem to be classes."""
    is_one_hot = (
        train.ndim == 2
        and ((train == 1).sum(1) == 1).all()
        and np.count_nonzero(train) == len(train)
    )
    task = options.task or ("classification" if is_one_hot else "regression")
    if task == "classification" or {train.dtype.kind, test.dtype.kind} & {"U", "S"}:
        raise DataError(
            f"expected one class for each row, got the shape {train.shape[1:]}; if rows are "
            "one-hot, give y_train.argmax(1), and for numbers --task regression"
        )
    for_fcn = "standard" if options.convolves and train.ndim > 2 else None
    label = array_scales.array_label(train, options.impute, options.target_scale or for_fcn)
    return encoded_targets(train, test, label_like(DataSpec.parse(options.like or {}), label))


def _encode_labels(name: str, train: Array, test: Array, options: DataOptions) -> Targets:
    """Return the labels as classes or regression targets, after checking that both splits agree."""
    task = options.task
    try:
        if train.ndim > 1:
            return _array_targets(train, test, options)
        if train.dtype.kind in "US" or test.dtype.kind in "US":
            targets = _text_targets(train, test, task)
        else:
            targets = make_targets(train, test, task)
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
    texts = np.concatenate([_as_unicode(train), _as_unicode(test)])
    values, labels = np.unique(texts, return_inverse=True)
    return class_targets(labels[: len(train)], labels[len(train) :], values.tolist())


def _as_unicode(y: Array) -> Array:
    """Return an array of texts as Unicode. Raises: DataError for values that are not texts."""
    try:
        if y.dtype.kind == "S":
            return np.char.decode(y, "utf-8")
        codes = y.dtype.newbyteorder("<")
        y.astype(codes).tobytes().decode("utf-32-le")  # raises for invalid code points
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
        y: (n,) classes or regression targets: numbers, booleans or texts; or (n, ...) targets of
            several numbers, such as a field.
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
    return as_f32(user_dataset(name, DataOptions(task=task), validation, x, y, x_test, y_test))


def user_dataset(
    name: str,
    options: DataOptions,
    validation: Any,
    x: Any,
    y: Any,
    x_test: Any = None,
    y_test: Any = None,
) -> Dataset:
    """Return the `raw_dataset` of the arguments of `from_arrays`."""
    if (x_test is None) != (y_test is None):
        missing = "x_test" if x_test is None else "y_test"
        raise DataError(f"{name}: {missing} is missing; pass both x_test and y_test, or neither")
    columns = column_names(x)
    parts = {"x": x, "y": y}
    if x_test is not None:
        parts = {"x_train": x, "y_train": y, "x_test": x_test, "y_test": y_test}
    if isinstance(validation, Validation | None):
        options = options._replace(validation=validation)
    elif isinstance(validation, (tuple, list)) and len(validation) == 2:
        parts["x_validation"], parts["y_validation"] = validation
    else:
        raise DataError(
            f"{name}: validation must be a pair (x, y), or "
            f"hpcai.data.validation.Validation(fraction, seed), got {type(validation).__name__}"
        )
    cells = {labeled_cells.FIELD: labeled_cells.described(x)}
    if not options.resumes:
        labeled_cells.require_cells(f"{name}: x", x, options.like or {})
        for key in "x_test", "x_validation":
            labeled_cells.require_cells(f"{name}: {key}", parts.get(key), cells)
    for key, value in parts.items():
        order = (columns or ()) if key in ("x_test", "x_validation") else None
        parts[key] = as_array(name, key.removesuffix("_train"), value, order, options.impute)
    dataset = raw_dataset(name, parts, options)
    if cells[labeled_cells.FIELD]:
        dataset = dataset._replace(encoding=(dataset.encoding or {}) | cells)
    if columns is None or len(columns) > MAX_ENCODED_COLUMNS:
        return dataset
    return dataset._replace(encoding=(dataset.encoding or {}) | {"names": columns})


def as_samples(name: str, x: Any, encoding: dict[str, Any]) -> Array:
    """Return samples to be predicted as an array, with the columns in the order of training.

    For a model of a table an array must be its features, which are f32, or i64 if they are hashed.

    Args:
        encoding: of the training data.
    Raises: DataError.
    """
    dtype = "int64" if "hash_bits" in encoding else "float32"
    if encoding.get("columns") and not str(getattr(x, "dtype", "")).endswith(dtype):
        raise DataError(
            f"{name}: expected the table's columns by name, got numbers without names; give a "
            f"DataFrame or a dict of columns, or the features of hpcai.data.sources.load as {dtype}"
        )
    return as_array(name, "x", x, DataSpec.parse(encoding).inputs, encoding.get("impute"))


def as_frame(value: Any) -> Any:
    """Convert a dict of columns, a structured array or a record batch to an Arrow table.

    Other values are returned unchanged.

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
    """Return whether a value beside a DataFrame names its label columns, instead of holding y."""
    is_list = (
        isinstance(value, (list, tuple))
        and 0 < len(value) < len(frame)
        and all(isinstance(name, str) for name in value)
    )
    return is_list or isinstance(value, (str, int))


def is_table(data: Any, options: DataOptions) -> bool:
    """Return whether a user's data are read as a table, and not as arrays.

    A table is a DataFrame with the name of its label, or with cells or options that arrays cannot
    have. A DataFrame of numbers without an identifier, beside its labels, counts as an array.
    """
    from hpcai.data.table.indices import index_reason, is_identifier

    first_item = data[0] if isinstance(data, (tuple, list)) and data else data
    if hasattr(first_item, "collect") and not hasattr(first_item, "__len__"):
        raise DataError(
            f"expected a DataFrame, got a {type(first_item).__name__}; call its collect() first"
        )
    if not isinstance(data, (tuple, list)):
        return is_frame(data)
    if len(data) not in (2, 4) or not is_frame(data[0]):
        return False
    frame, y = data[:2]
    named = (
        options.ignore,
        options.categorical,
        options.columns,
        options.group,
        options.time,
        options.weight,
        options.missing,
    )
    if is_label_name(y, frame) or any(named) or options.impute or options.hash_bits:
        return True
    try:
        x = as_array("", "x", frame)
    except DataError:
        return True
    if np.ndim(y) > 2:
        return False
    has_several_labels = np.ndim(y) == 2 and np.shape(y)[1] > 1
    if x.dtype.kind not in "buif" or np.isnan(x).any() or has_several_labels:
        return True
    if options.like is not None or not len(x):  # follow the checkpoint
        return "columns" in (options.like or {})
    names = column_names(frame) or ()
    return any(
        is_identifier(name) and index_reason(name, x[:, i].astype(np.float64))
        for i, name in enumerate(names)
    )


def column_names(value: Any) -> list[str] | None:
    """Return a DataFrame's column names; None for other values, or numbered or repeated names."""
    if not is_frame(value):
        return None
    names = [*map(str, _column_keys(value))]
    return None if names == _default_names(names) or len(set(names)) < len(names) else names


def _column_keys(frame: Any) -> list[Any]:
    """Return the keys of a DataFrame's columns. Those of an Arrow table are not in `columns`."""
    return list(frame.column_names if hasattr(type(frame), "column_names") else frame.columns)


def _select_columns(frame: Any, columns: Sequence[str], where: str) -> Any:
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


def as_array(
    name: str, key: str, value: Any, columns: Sequence[str] | None = None, impute: Any = None
) -> Array:
    """Return the value as an array.

    Args:
        name, key: the data set and the argument, for messages.
        value: anything array-like.
        columns: for a DataFrame, the columns to take, in order; () for columns that are only
            numbered; None for all columns as they are.
        impute: see `unmasked`.

    Raises: DataError for rows of different lengths, missing columns, and values that numpy cannot
        convert.
    """
    if columns:
        value = as_frame(value)
    if columns is not None and is_frame(value):
        value = _select_columns(value, columns, f"{name}: {key}")
    value = unmasked(f"{name}: {key}", value, impute)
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
    """Return a data set of objects that produce samples on request, with `__len__` and `take`.

    Args:
        train, test, validation: see Samples. Every rank has its own objects, and asks them for its
            shard of each batch.
        classes: the number of classes, which are numbered from 0; 0 for regression.
        name: the name of the data set in a run's output and in errors.
    Raises: DataError for an object without these methods or without samples, or whose first sample
        does not fit the protocol.
    """
    named = {"train": train, "test": test}
    if validation is not None:
        named["validation"] = validation
    for split, samples in named.items():
        if not hasattr(samples, "take") or not hasattr(samples, "__len__"):
            raise DataError(
                f"{name}: {split} is {type(samples).__name__}; expected an object with __len__ and "
                "take(index)"
            )
        if not len(samples):
            raise DataError(f"{name}: {split} has no samples; expected at least one")
    x, y = take_samples(train, np.zeros(1, np.int64), np.float64, allows_masks=True)
    dataset = empty_dataset(name, x.shape[1:], classes)
    unit = (1.0,) * y.size if y.size > 1 and not classes else 1.0
    return dataset._replace(samples=tuple(named.values()), target_unit=unit)


def _from_objects(objects: Array) -> Array:
    """Convert an object array to texts, booleans or f64 if all elements are of that kind."""
    kinds = {type(element) for element in objects.flat}
    if kinds == {str}:
        return objects.astype(np.str_)
    if kinds == {bool}:
        return objects.astype(np.bool_)
    return objects.astype(np.float64) if kinds and kinds <= {int, float} else objects
