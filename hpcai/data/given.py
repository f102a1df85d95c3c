"""Data sets from a program's own objects: arrays, or objects that hand out samples."""

from __future__ import annotations

import warnings
from collections.abc import Sequence
from typing import Any

import numpy as np

from hpcai.core.xp import Array
from hpcai.data import arrays
from hpcai.data.dataset import Dataset, hold_out
from hpcai.data.files import printable
from hpcai.data.samples import Samples, taken
from hpcai.data.table.features import MOST_DESCRIBED
from hpcai.data.table.text import listed
from hpcai.data.targets import Task
from hpcai.data.validation import Validation
from hpcai.errors import DataError

_SAMPLED = 64
"""About how many rows, and values of each, ranks compare."""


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
        x: (n, ...) numbers or booleans. Bytes (uint8) are scaled to [-1, 1]; other numbers become f32 as they are.
        y: (n,) labels or quantities: numbers, booleans or texts.
        x_test, y_test: the same for testing. Without them a fixed fifth of the rows is for testing, and n must be 10 or more.
        task: "classification" or "regression". Without it texts, and whole numbers with few different values, are classes.
        name: the name of the data set in a run's output and in errors.
        validation: (x, y) for validation; or hpcai.data.validation.Validation(fraction, seed), the share of the rows for training
            to hold out, as `fit` does with its option `validation`.
    Raises: DataError that names arrays that do not belong together, or a value that a model cannot use.

    >>> found = from_arrays(np.arange(40.0).reshape(20, 2), np.arange(20) % 2)
    >>> found.x_train.shape, found.x_test.shape, found.classes
    ((16, 2), (4, 2), 2)
    """
    if (x_test is None) != (y_test is None):
        raise DataError(f"{name}: {'x_test' if x_test is None else 'y_test'} is given alone; give both, or neither")
    columns = column_names(x)
    pair = {"x": as_array(name, "x", x), "y": as_array(name, "y", y)}
    held = validation if isinstance(validation, Validation) else None
    theirs = {} if held is validation else _pair(name, validation, columns or ())
    if x_test is not None:
        tests = {"x_test": as_array(name, "x_test", x_test, columns or ()), "y_test": as_array(name, "y_test", y_test)}
        parts = {"x_train": pair["x"], "y_train": pair["y"], **tests}
        return _named(arrays.dataset(name, parts | theirs, task, held), columns)
    arrays.check_pair(name, pair, least=10)
    train, test = hold_out(len(pair["x"]))
    parts = {f"{key}_{side}": array[index] for side, index in (("train", train), ("test", test)) for key, array in pair.items()}
    return _named(arrays.dataset(name, parts | theirs, task, held), columns)


def _named(made: Dataset, columns: list[str] | None) -> Dataset:
    """Return the data set, whose description has the names of the columns, if there are any and not too many."""
    if columns is None or len(columns) > MOST_DESCRIBED:
        return made
    return made._replace(encoding=(made.encoding or {}) | {"names": columns})


def _pair(name: str, validation: Any, columns: Sequence[str]) -> dict[str, Any]:
    """Return x_validation and y_validation by name. Raises: DataError if `validation` is not a pair."""
    if not isinstance(validation, (tuple, list)) or len(validation) != 2:
        raise DataError(
            f"{name}: validation wants a pair (x, y), or hpcai.data.validation.Validation(fraction, seed), got "
            f"{type(validation).__name__}"
        )
    x, y = validation
    return {
        "x_validation": as_array(name, "x_validation", x, columns),
        "y_validation": as_array(name, "y_validation", y),
    }


def as_samples(name: str, x: Any, encoding: dict[str, Any]) -> Array:
    """Return samples to be predicted as an array, with the columns of training in their order. encoding: of the data set.

    Warns of an array for a model of a table unless it is f32, as features are: columns as they are would be taken for features.
    """
    if encoding.get("columns") and getattr(x, "dtype", None) != np.float32:
        warnings.warn(f"{name}: x is taken for standardised features; give the table's own columns as a DataFrame", stacklevel=5)
    return as_array(name, "x", x, encoding.get("names", ()))


def is_frame(value: Any) -> bool:
    """Return whether the value is a DataFrame, as of pandas or polars."""
    return hasattr(value, "columns") and hasattr(value, "__getitem__")


def column_names(value: Any) -> list[str] | None:
    """Return the names of the columns of a DataFrame; None for other values, and for columns that are only numbered."""
    if not is_frame(value):
        return None
    names = [str(one) for one in value.columns]
    return None if names == _numbered(names) or len(set(names)) < len(names) else names


def _numbered(columns: Sequence[Any]) -> list[str]:
    """Return the names that pandas gives to columns without names."""
    return [str(i) for i in range(len(columns))]


def as_array(name: str, key: str, value: Any, columns: Sequence[str] | None = None) -> Array:
    """Return the value as an array. columns: the names of the columns that are wanted, in this order, if the value is a
    DataFrame; () for columns that are only numbered, None for all columns as they are.

    Raises: DataError for masked values, rows of different lengths, what numpy cannot take, and columns that are missing.
    """
    if columns is not None and is_frame(value):
        theirs = {str(one): one for one in value.columns}
        wanted = [*columns] or _numbered(value.columns)
        lacking = [one for one in wanted if one not in theirs]
        if columns and lacking and column_names(value) is not None:
            raise DataError(
                f"{name}: {key} has no column {printable(lacking[0])!r}, which the rows for training have; its columns are "
                f"{listed([*theirs])}"
            )
        if not lacking and [*theirs] != wanted:
            value = value[[theirs[one] for one in wanted]]
    if isinstance(value, np.ma.MaskedArray) and np.ma.is_masked(value):
        raise DataError(f"{name}: {key} has masked values; wanted is a value in each place: fill them or leave their rows out")
    try:
        found = np.asarray(value)
        return found if found.dtype.kind != "O" else _of_objects(found)
    except (TypeError, ValueError, RuntimeError) as error:
        raise DataError(f"{name}: {key} is {type(value).__name__}, not an array, nor rows of one length: {error}") from None


def from_samples(
    train: Samples, test: Samples, *, classes: int = 0, name: str = "samples", validation: Samples | None = None
) -> Dataset:
    """Return a data set of objects with `__len__` and `take(index)`, which hand out samples.

    Args:
        train, test, validation: see samples.Samples. Every rank has its own objects, and asks them for its share of each batch.
        classes: the number of classes if targets are classes, numbered from 0; 0 if targets are quantities.
        name: the name of the data set in a run's output and in errors.
    Raises: DataError for an object without these methods or without samples, or whose first sample does not fit the protocol.
    """
    named = {"train": train, "test": test} | ({} if validation is None else {"validation": validation})
    for side, samples in named.items():
        if not hasattr(samples, "take") or not hasattr(samples, "__len__"):
            raise DataError(f"{name}: {side} is {type(samples).__name__}; wanted is an object with __len__ and take(index)")
        if not len(samples):
            raise DataError(f"{name}: {side} has no samples; wanted is one at least")
    x, _ = taken((train, test), np.zeros(1, np.int64), np.float64)
    rows, labels = np.zeros((0, int(np.prod(x.shape[1:])))), np.zeros(0, np.int64)
    return Dataset(name, rows, labels, rows, labels, x.shape[1:], classes, samples=tuple(named.values()))


def require_same(comm: Any, data: Any, advice: str) -> None:
    """Raise DataError on all ranks if a rank has other arrays than rank 0, judged by some of their rows. Collective.

    comm: a Communicator; data: arrays in a tuple, list, dict or Dataset, or None in their place on other ranks than 0. Objects
    that hand out samples, and functions, are not compared.
    """
    if comm.size == 1:
        return
    first, own = comm.on_root(lambda: _sample(data)), _sample(data)
    differs = comm.allgather_object(bool(first) and any(rows for rows, _ in own) and not _alike(first, own))
    if any(differs):
        raise DataError(f"rank {differs.index(True)} has other arrays than rank 0; {advice}")


def _sample(data: Any) -> list[tuple[int, Array]]:
    """Return the length and some values of each array; an empty list if there are none that can be compared."""
    if isinstance(data, Dataset):
        data = () if data.samples else (data.x_train, data.y_train, data.x_test, data.y_test)
    if isinstance(data, dict):
        data = [value for _, value in sorted(data.items())]
    if not isinstance(data, (tuple, list)):
        return []
    try:
        return [_some(one) for one in data]
    except (TypeError, ValueError, RuntimeError):  # no arrays, or such as from_arrays refuses
        return []


def _some(value: Any) -> tuple[int, Array]:
    """Return the length of an array, and some values of some rows. Raises: TypeError for what is no array."""
    rows = 0 if value is None else len(value)
    if not rows:
        return 0, np.zeros(0)
    if not isinstance(value, (tuple, list)) and not hasattr(value, "__array__"):
        raise TypeError(type(value).__name__)
    value = getattr(value, "iloc", value)  # of pandas, by place
    some = [np.asarray(value[at : at + 1]).reshape(-1) for at in range(0, rows, max(1, rows // _SAMPLED))]
    found = np.concatenate([row[:: max(1, len(row) // _SAMPLED)] for row in some])
    return rows, found.astype(str) if found.dtype.kind in "OS" else found


def _alike(one: list[tuple[int, Array]], other: list[tuple[int, Array]]) -> bool:
    """Return whether two samples are equal, but for rounding, which differs between processors."""
    if [rows for rows, _ in one] != [rows for rows, _ in other]:
        return False
    for (_, ours), (_, theirs) in zip(one, other, strict=True):
        if ours.shape != theirs.shape or ours.dtype.kind != theirs.dtype.kind:
            return False
        close = np.sqrt(np.finfo(ours.dtype).eps) if ours.dtype.kind == "f" else 0
        if not (np.allclose(ours, theirs, close, close, equal_nan=True) if close else (ours == theirs).all()):
            return False
    return True


def _of_objects(found: Array) -> Array:
    """Return an array of objects, as pandas makes them, as texts, booleans or f64 if all of it is one kind; else unchanged."""
    kinds = {type(one) for one in found.flat}
    if kinds == {str}:
        return found.astype(np.str_)
    if kinds == {bool}:
        return found.astype(np.bool_)
    return found.astype(np.float64) if kinds and kinds <= {int, float} else found
