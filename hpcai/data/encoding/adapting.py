"""Adapts an in-memory data set to a checkpoint: column order, scales, classes and target scale."""

from __future__ import annotations

import re
from collections.abc import Callable
from math import prod
from typing import Any

import numpy as np

from hpcai.common.text import name_list
from hpcai.common.xp import Array
from hpcai.data.dataset import Dataset, map_splits, split_arrays
from hpcai.data.encoding.array_scales import INSPECTED_ROWS, far_target_warning
from hpcai.data.encoding.preprocessing import (
    UNSCALED,
    Task,
    decode_labels,
    encoded,
    label_unit,
    scale_of,
)
from hpcai.data.encoding.spec import (
    DataSpec,
    class_positions,
    classes_like,
    column_positions,
    has_other_target,
    label_like,
    with_scale,
)
from hpcai.data.in_memory import arrays, sparse
from hpcai.data.options import DataOptions

MAX_GROWTH = 10
"""Unnamed inputs count as in a model's unit if they exceed its training data by at most this."""


def load_like(load: Callable[[DataOptions], Dataset], options: DataOptions) -> Dataset:
    """Return the data set that `load` reads, like the model of `options.like` if there is one."""
    dataset = load(options)
    if options.like is None:
        return dataset
    model = DataSpec.parse(options.like, options.impute)
    before = DataSpec.of(dataset)
    dataset = read_like(dataset, model, options.task)
    after = DataSpec.of(dataset)
    was_rescaled = before.scales != after.scales or (
        not after.classes and before.label != after.label
    )
    if "columns" in after.encoding and was_rescaled:
        # A resumed run scales the table's cells once, and must get the same bits.
        return read_like(load(options._replace(like=dict(after.encoding))), model, options.task)
    return dataset


def read_like(dataset: Dataset, model: DataSpec, task: Task | None = None) -> Dataset:
    """Return the data set as the model's run would have read it.

    What does not fit stays as it is, for `require_match`. Guesses rest on the test samples, since
    the training samples may be private.

    Args:
        task: the one that the user asked for.
    """
    if dataset.context or model.context or not model.shape:
        return dataset
    if dataset.samples is None:
        dataset = _inputs_like(dataset, model)
    elif not all(isinstance(part, sparse.SparseRows) for part in dataset.samples):
        return dataset
    elif not DataSpec.of(dataset).inputs:  # a file may lack the last features
        dataset = dataset._replace(features=max(dataset.features, model.features))
    if task and bool(model.classes) != bool(dataset.classes):
        return dataset
    return _classes_like(dataset, model) if model.classes else _target_like(dataset, model)


def _inputs_like(dataset: Dataset, model: DataSpec) -> Dataset:
    """Give the inputs the model's columns and scales, matching them by name, else by position."""
    data = DataSpec.of(dataset)
    model_names = [column["name"] for column in model.columns]
    positions = column_positions(model_names, [column["name"] for column in data.columns])
    if not positions or min(positions) < 0:
        return _scaled_like(dataset, model) if _has_same_unit(dataset, model) else dataset
    model_kinds = [column["kind"] for column in model.columns]
    data_kinds = [column["kind"] for column in data.columns]
    if model_kinds != [data_kinds[position] for position in positions]:
        return dataset
    return _scaled_like(_with_columns(dataset, model, positions), model)


def _new_encoding(dataset: Dataset) -> dict[str, Any]:
    """Return a copy of the encoding without the row checksums, which changes would invalidate."""
    encoding = dataset.encoding or {"label": None}
    return {key: value for key, value in encoding.items() if key != "rows"}


def _with_columns(dataset: Dataset, model: DataSpec, positions: list[int]) -> Dataset:
    """Return the data set with the model's columns and categories.

    positions: of these columns in the data set.
    """
    columns = DataSpec.of(dataset).columns
    names = [
        f"{column['name']}={value}" if value else column["name"]
        for column in columns
        for value in column.get("values", [""])
    ]
    starts = np.cumsum([0, *(len(column.get("values", [""])) for column in columns)])
    features: list[int] = []  # -1 for a category that the data lack
    for expected, position in zip(model.columns, positions, strict=True):
        offsets = [0]
        if "values" in expected:
            offsets = class_positions(expected["values"], columns[position]["values"])
            columns[position] = expected
        features += [-1 if offset < 0 else int(starts[position] + offset) for offset in offsets]
    if features == [*range(len(names))]:
        return dataset
    encoding = _new_encoding(dataset)
    if "columns" in encoding:
        encoding["columns"] = columns
    for key in {"columns", "names", "scales"} & set(encoding):
        encoding[key] = [encoding[key][position] for position in positions]
    is_absent = np.less(features, 0)
    dataset = map_splits(dataset, "x", lambda x: np.where(is_absent, 0, x.take(features, 1)))
    unused = [names[feature] for feature in sorted(set(range(len(names))) - set(features))]
    if unused:
        warning = f"not used, since the checkpoint's model does not take them: {name_list(unused)}"
        dataset = dataset._replace(warnings=(*dataset.warnings, warning))
    return dataset._replace(shape=(len(features),), encoding=encoding)


def _has_same_unit(dataset: Dataset, model: DataSpec) -> bool:
    """Return whether inputs that are matched by position are raw numbers, as the model's were."""
    data = DataSpec.of(dataset)
    if dataset.x_test.dtype == np.uint8 and model.scale != 1 and model.shift == data.shift:
        return True
    is_other_table = "columns" in data.encoding and (model.inputs or not data.inputs)
    has_same_size = prod(model.shape) == prod(data.shape)
    if not has_same_size or model.features or not data.is_numeric or is_other_table:
        return False
    if "scales" in model.encoding:
        return len(model.scales) == prod(data.shape) or model.shape == data.shape
    x = _unscaled(dataset.x_test[:INSPECTED_ROWS], data)
    if model.scales:  # a model of a table also takes arrays of standardized features
        scaled = scale_of(model.scales).apply(x)
        return _distance_from_standard(scaled) <= _distance_from_standard(x) + 1
    if model.scale != 1:
        return arrays.are_pixel_values(x)
    is_in_range = float(np.abs(x).max()) <= MAX_GROWTH * model.encoding.get("largest", 0)
    return bool(is_in_range and (data.scale == 1 or model.encoding.get("whole")))


def _distance_from_standard(x: Array) -> float:
    """Return the sum of |log2(root mean square)| over the columns that vary."""
    varying = x[:, x.min(0) < x.max(0)].astype(np.float64)
    return float(np.abs(np.log2(np.square(varying).mean(0))).sum() / 2)


def _unscaled(x: Array, data: DataSpec) -> Array:
    """Return rows as they were before they were standardized."""
    return scale_of(data.scales).restore(x) if data.scales else x


def _scaled_like(dataset: Dataset, model: DataSpec) -> Dataset:
    """Return the data set with the model's scales, by position."""
    data = DataSpec.of(dataset)
    encoding = _new_encoding(dataset)
    if "columns" in encoding:
        scales = model.scales or [model.common_scale] * len(data.inputs)
        if scales == data.scales:
            return dataset
        # The numeric columns come first, and the categories after them.
        numbers = [column for column in data.columns if column["kind"] == "number"]
        encoding["columns"] = [*map(with_scale, numbers, scales), *data.columns[len(numbers) :]]
        dataset = map_splits(
            dataset, "x", lambda x: scale_of(scales).apply(_unscaled(x, data)).astype(np.float32)
        )
        return dataset._replace(encoding=encoding)
    if data.scale != model.scale:
        notes = [note for note in dataset.notes if arrays.SCALED not in note]
        if model.scale == 1:
            encoding |= {"largest": float(dataset.x_test.max()), "whole": True}
            dataset = dataset._replace(encoding=encoding)
        else:
            notes.append(
                f"x: {arrays.SCALED} from 0 to {2 / model.scale:.0f}, as in the checkpoint"
            )
        dataset = dataset._replace(scale=model.scale, shift=model.shift, notes=tuple(notes))
    if model.scales and not data.scales:
        return arrays.with_scales(dataset, model.input_scales)
    return dataset


def _classes_like(dataset: Dataset, model: DataSpec) -> Dataset:
    """Number the classes as the model does."""
    data = DataSpec.of(dataset)
    if not data.classes:
        return _as_classes(dataset, model) if data.label.get("kind") == "number" else dataset
    data_classes = data.class_names or [*range(data.classes)]
    if not data.class_names and min(class_positions(data_classes, model.class_names)) < 0:
        return dataset
    classes = classes_like(model, data_classes)
    if classes == data_classes:
        return dataset
    numbers = np.array(class_positions(data_classes, classes))
    if dataset.class_weights is not None:
        weights = np.ones(len(classes))
        weights[numbers] = dataset.class_weights[: len(data_classes)]
        dataset = dataset._replace(class_weights=weights)
    label = data.label | {"kind": "classes", "values": classes}
    return _with_label(dataset, label, lambda y: numbers[y])


def _as_classes(dataset: Dataset, model: DataSpec) -> Dataset:
    """Turn a regression into a classification if all its targets are classes of the model.

    With few rows, integer classes are mistaken for a regression target.
    """
    label = DataSpec.of(dataset).label
    classes = model.class_names or [*range(model.classes)]

    def numbers(y: Array) -> Array:
        """Return the class number of each regression target, or -1."""
        labels = decode_labels(y, classes=0, label=label).round(6)
        values, inverse = np.unique(labels, return_inverse=True)
        return np.array(class_positions(values.tolist(), classes), np.int64)[inverse]

    if any((numbers(y) < 0).any() for y in _targets(dataset).values()):
        return dataset
    kept = {key: value for key, value in label.items() if key not in UNSCALED}
    return _with_label(dataset, kept | {"kind": "classes", "values": classes}, numbers)


def _target_like(dataset: Dataset, model: DataSpec) -> Dataset:
    """Scale the regression target as the model does."""
    data = DataSpec.of(dataset)
    has_names = any(isinstance(name, str) for name in data.class_names)
    if not model.label or not data.label or has_names or has_other_target(model, data):
        return dataset
    label = data.label
    if data.classes and model.label["kind"] == "number":
        kept = {key: value for key, value in label.items() if key not in ("values", "boolean")}
        label = kept | {"kind": "number"}
    if label["kind"] != "classes":
        label = label_like(model, label)
    if label == data.label and label["kind"] != "array":  # arrays are read in the model's scale
        return dataset

    def rescaled(y: Array) -> Array:
        """Return class numbers or regression targets as targets in the model's scale."""
        if data.classes:
            values = np.array(data.class_names, np.float64)[y]
        else:
            values = decode_labels(y, classes=0, label=data.label)
        return encoded(values, label)

    if label != data.label:
        dataset = _with_label(dataset, label, rescaled)
    if dataset.samples is not None:
        return dataset
    return dataset._replace(warnings=dataset.warnings + far_target_warning(dataset.y_test))


def _targets(dataset: Dataset) -> dict[str, Array]:
    """Return the arrays of targets by their fields. The splits of sparse rows share one matrix."""
    if dataset.samples is not None:
        return {"labels": dataset.samples[0].matrix.labels}
    return split_arrays(dataset, "y")


def _with_label(
    dataset: Dataset, label: dict[str, Any], convert: Callable[[Array], Array]
) -> Dataset:
    """Return the data set with another encoding of its label.

    convert: turns the old targets into the new ones.
    """
    fields: dict[str, Any] = {name: convert(y) for name, y in _targets(dataset).items()}
    if dataset.samples is not None:
        matrix = dataset.samples[0].matrix._replace(**fields)
        fields = {
            "samples": tuple(sparse.SparseRows(matrix, part.index) for part in dataset.samples)
        }
    if label["kind"] == "classes":
        fields |= {"classes": max(2, len(label["values"])), "target_unit": 1.0}
        note = (
            f"y: the classes {name_list([*map(str, label['values'])])}, numbered as in the "
            "checkpoint"
        )
    else:
        fields |= {"classes": 0, "target_unit": label_unit(label)}
        note = "y: regression, scaled as in the checkpoint"
    others = filter(None, (re.sub(r"(^|; )y: .*", "", other) for other in dataset.notes))
    return dataset._replace(
        **fields, encoding=_new_encoding(dataset) | {"label": label}, notes=(*others, note)
    )
