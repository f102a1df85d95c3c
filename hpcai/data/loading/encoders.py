"""Turns a batch of columns into a model's inputs and targets, as its spec says.

Training and predictions share this.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Mapping, Sequence
from decimal import Decimal
from typing import Any

import numpy as np

from hpcai.common import log
from hpcai.common.text import name_list, short_repr
from hpcai.common.xp import Array
from hpcai.data.dataset import unseen_warnings
from hpcai.data.encoding.array_scales import Scaler
from hpcai.data.encoding.channels import Channels, channels_in
from hpcai.data.encoding.preprocessing import is_number, num_outputs
from hpcai.data.encoding.spec import DataSpec, class_positions, match_columns
from hpcai.data.in_memory.arrays import flat_labels
from hpcai.data.language.text import token_dtype as token_dtype
from hpcai.data.loading.batches import SAMPLE_RATE
from hpcai.data.loading.formats.npy import TOKENS
from hpcai.data.loading.reading import num_rows
from hpcai.errors import DataError, UsageError

Columns = Mapping[str, Array]
"""A batch as a loader gives it."""

ADDED_COLUMNS = (
    SAMPLE_RATE,
    "file",
    "__key__",
    *(f"__index_level_{level}__" for level in range(8)),
)
"""The columns that formats and pandas add. They are not inputs."""


def input_columns(
    batch: Columns, label: str | None, where: str, has_dims: bool = False
) -> list[str]:
    """Return the array x, else all columns of arrays, else all columns of single numbers.

    Raises: UsageError if the arrays have several shapes, and no names of dims to join them by.
    """
    unused = (*label_names(label or "", [*batch]), *ADDED_COLUMNS)
    others = {name: cells for name, cells in batch.items() if name not in unused}
    of_arrays = [name for name, cells in others.items() if isinstance(cells[0], np.ndarray)]
    if "x" in of_arrays:
        return ["x"]
    if not has_dims and len({others[name][0].shape for name in of_arrays}) > 1:
        raise UsageError(
            f"{where}: expected arrays of one shape or columns of numbers beside the label, got "
            f"arrays in {name_list(of_arrays)}; leave the others out with --ignore-columns"
        )
    return of_arrays or [name for name, cells in others.items() if cells.dtype.kind in "buif"]


def label_names(label: str, columns: Sequence[str]) -> list[str]:
    """Return the columns that a label's name stands for: itself, or those of a list A,B,..."""
    return [label] if label in columns else label.split(",")


def _column(batch: Columns, name: str) -> Array:
    """Return a batch's column by its exact name, or else by a loosely matching one."""
    return batch[name] if name in batch else batch[match_columns([name], [*batch], "the sample")[0]]


def stacked(batch: Columns, names: Sequence[str], channels: Channels | None = None) -> Array:
    """Return columns of at least one sample as one array; several along its last dim.

    channels: their layout, if the spec has one.
    Raises: DataError unless they are numbers of one shape.
    """
    columns = [_column(batch, name) for name in names]
    for name, cells in zip(names, columns, strict=True):
        if cells.dtype.kind in "buif":
            continue
        if cells.dtype == object and isinstance(cells[0], np.ndarray):
            shapes = dict.fromkeys(str(getattr(cell, "shape", "no array")) for cell in cells)
            raise DataError(
                f"column {name!r}: expected samples of one shape, got {name_list([*shapes])}; "
                "give hpcai.fit loaders with a transform such as resize or fixed_length"
            )
        if cells.dtype != object:
            raise DataError(f"column {name!r}: expected real numbers, got {cells.dtype}")
        for cell in cells:
            if not isinstance(cell, (int, float, Decimal, np.number, np.bool_)):
                raise DataError(f"column {name!r}: expected numbers, got {short_repr(cell)}")
    if channels:
        return channels.stack(columns)
    field = max((cells.shape for cells in columns), key=len)
    # A number for each sample becomes a channel.
    columns = [
        np.broadcast_to(cells, field[::-1]).T if cells.ndim == 1 else cells for cells in columns
    ]
    if len({cells.shape for cells in columns}) > 1:
        dims = name_list([str(cells.shape[1:]) for cells in columns])
        raise DataError(f"expected one shape in {name_list(names)}, got {dims}; leave some out")
    if len(columns) == 1 and columns[0].ndim > 1:
        return columns[0]
    return np.stack(columns, -1, dtype=np.float64, casting="unsafe")


class ArrayInputs:
    """The inputs of a model that takes a column of arrays, or columns of numbers by position.

    Args:
        spec: has the shape and the scales.
        names: the columns.
        first_dtype: the dtype of the first training samples. Bytes are scaled, so all samples must
            be bytes or none.
        dtype: of the result.
    """

    def __init__(
        self, spec: DataSpec, names: Sequence[str], first_dtype: np.dtype[Any], dtype: Any
    ):
        self.spec = spec
        self.scaler = Scaler(spec.encoding)
        self.names = names
        self.first_dtype = first_dtype
        self.dtype = dtype

    def __call__(self, batch: Columns) -> Array:
        """Return x. Raises: DataError."""
        spec = self.spec
        if not num_rows(batch):
            return np.zeros((0, *spec.shape), self.dtype)
        x = stacked(batch, self.names, channels_in(spec.encoding))
        if x.shape[1:] != spec.shape or (x.dtype == np.uint8) != (self.first_dtype == np.uint8):
            raise DataError(
                f"column {self.names[0]!r}: expected samples like the first, {self.first_dtype} of "
                f"shape {spec.shape}, got {x.dtype} of shape {x.shape[1:]}"
            )
        x = self.scaler.inputs(name_list(self.names), x)
        x = x.astype(self.dtype, order="C", copy=spec.scale != 1)
        if spec.scale != 1:
            x *= spec.scale
            x += spec.shift
        return x


class TableInputs:
    """Encodes named columns as for an in-memory table: scaled numbers, dates, one-hot categories.

    Attributes:
        unseen: by column, some of the values that have no feature.
        warns: whether to print a warning for the first such value of each column.
    """

    def __init__(self, spec: DataSpec, warns: bool = False):
        self.spec = spec
        self.warns = warns
        self.unseen: dict[str, list[str]] = {}

    def __reduce__(self) -> tuple[Any, ...]:
        return TableInputs, (self.spec,)

    @functools.cached_property
    def encode(self) -> Callable[[Columns], tuple[Array, dict[str, list[str]]]]:
        """The function that returns the features of a batch, and its unseen values."""
        from hpcai.data.table.apply import feature_encoder  # here, since it imports Arrow

        return feature_encoder(self.spec.table_encoding() or {})

    def __call__(self, batch: Columns) -> Array:
        """Return x. Raises: DataError."""
        x, unseen = self.encode(batch)
        new = {name: values for name, values in unseen.items() if name not in self.unseen}
        self.unseen |= new
        if self.warns:
            for warning in unseen_warnings(new):
                log.warn(warning)
        return x


class ClassTargets:
    """The class numbers of a label's column.

    Args:
        name: of the column.
        classes: the model's, in the order of its outputs.
        stated: the class names that the files declare for the column's integers, if any.
    """

    def __init__(self, name: str, classes: Sequence[Any], stated: Sequence[str] = ()):
        self.name = name
        self.classes = classes
        self._numbers: dict[Any, int] = {value: number for number, value in enumerate(classes)}
        if stated:
            self._numbers = {
                value: number
                for value, number in enumerate(class_positions(stated, classes))
                if number >= 0
            }
        self._stated = dict(enumerate(stated))

    def __call__(self, batch: Columns) -> Array:
        """Return the targets, (n,) i64.

        Raises: DataError for a label that is none of the classes.
        """
        cells = flat_labels(_column(batch, self.name))
        if len(cells) and (cells.ndim > 1 or isinstance(cells[0], (np.ndarray, list, dict))):
            raise DataError(
                f"column {self.name!r}: expected one class for each sample, got "
                f"{short_repr(cells[0])}"
            )
        labels = cells.tolist()
        if unknown := [label for label in dict.fromkeys(labels) if label not in self._numbers]:
            self._learn_spellings(unknown)
        return np.array([self._numbers[label] for label in labels], np.int64)

    def _learn_spellings(self, labels: list[Any]) -> None:
        """Map labels that are other spellings of a class, as "1" is of 1. Raises: DataError."""
        for label in labels:
            is_missing = label is None or label != label  # only NaN differs from itself
            number = -1
            if not self._stated and not is_missing:
                [number] = class_positions([label], self.classes)
            if number < 0:
                known = name_list([str(name) for name in self.classes])
                actual = short_repr(self._stated.get(label, label))
                raise DataError(
                    f"column {self.name!r}: expected one of the classes {known}, got {actual}"
                )
            self._numbers[label] = number


def _number_targets(name: str, scaler: Scaler, outputs: int, batch: Columns) -> Array:
    """Return the regression targets of a label's columns, (n, outputs) f64, in a model's unit.

    Raises: DataError unless they are as many finite numbers.
    """
    if not num_rows(batch):
        return np.zeros((0, outputs))
    channels = channels_in(scaler.encoding["label"])
    values = stacked(batch, label_names(name, [*batch]), channels)
    return scaler.targets(f"column {name!r}", values)


def target_encoder(name: str, spec: DataSpec, stated: Sequence[str]) -> Callable[[Columns], Array]:
    """Return the function that gives the targets of a batch. stated: see ClassTargets."""
    targets: Callable[[Columns], Array]
    if spec.classes:
        targets = ClassTargets(name, spec.class_names or range(spec.classes), stated)
    else:
        scaler = Scaler({"label": spec.output_label})
        targets = functools.partial(_number_targets, name, scaler, num_outputs(spec.encoding))
    marks = spec.encoding.get("missing")
    return functools.partial(without_missing_labels, name, marks, targets) if marks else targets


def without_missing_labels(
    name: str, marks: Sequence[str], targets: Callable[[Columns], Array], batch: Columns
) -> Array:
    """Return targets(batch).

    Raises: DataError for a label that is one of the marks of --missing-values.
    """
    cells = np.ravel([_column(batch, part) for part in label_names(name, [*batch])])
    if len(cells) and isinstance(cells[0], Decimal):
        cells = cells.astype(np.float64)
    if cells.dtype.kind in "uif":
        numeric_marks = np.array([float(mark) for mark in marks if is_number(mark)])
        found = cells[np.isin(cells, numeric_marks)].tolist()
    else:
        found = [cell for cell in cells.tolist() if isinstance(cell, str) and cell in marks]
    if found:
        raise DataError(
            f"column {name!r}: expected a label, got {short_repr(found[0])}, which "
            "--missing-values declares missing; remove such samples, or give csv:PATH, which can "
            "leave them out"
        )
    return targets(batch)


def token_windows(name: str, vocabulary: int, batch: Columns) -> tuple[Array, Array]:
    """Return the tokens that a model sees, and those that follow them.

    Raises: DataError for a token beyond the vocabulary.
    """
    windows = batch[TOKENS].astype(np.int64)
    if windows.size and not 0 <= windows.min() <= windows.max() < vocabulary:
        wrong = windows.min() if windows.min() < 0 else windows.max()
        raise DataError(
            f"{name}: expected tokens from 0 to below the tokenizer's {vocabulary:,}, got {wrong:,}"
        )
    return np.ascontiguousarray(windows[:, :-1]), np.ascontiguousarray(windows[:, 1:])


def sample_of(
    inputs: Callable[[Columns], Array], targets: Callable[[Columns], Array], batch: Columns
) -> tuple[Array, Array]:
    """Return x and the targets.

    With its first two arguments it is a FileSource's `convert`, which pickle can store.
    """
    return inputs(batch), targets(batch)
