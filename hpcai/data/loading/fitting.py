"""Fits the spec of training files: the inputs' scales and categories, and the label's encoding."""

from __future__ import annotations

import copy
import functools
from collections.abc import Sequence
from decimal import Decimal
from typing import Any, NamedTuple

import numpy as np

from hpcai.common.text import counted, name_list, short_repr
from hpcai.common.xp import Array
from hpcai.data.encoding import array_scales
from hpcai.data.encoding.channels import Channels, channels_in, outputs_in, rearranged
from hpcai.data.encoding.preprocessing import (
    MAX_REQUESTED_CLASSES,
    UNSCALED,
    are_classes,
    encoded,
    is_number,
    joined_label,
    make_targets,
    require_finite,
)
from hpcai.data.encoding.spec import (
    DataSpec,
    choose_label,
    classes_like,
    column_positions,
    has_other_target,
    label_like,
    match_columns,
)
from hpcai.data.in_memory import arrays
from hpcai.data.in_memory.arrays import flat_labels
from hpcai.data.loading import columns as columnar
from hpcai.data.loading import fields
from hpcai.data.loading.batches import Decoder
from hpcai.data.loading.columns import FileColumn, Rows
from hpcai.data.loading.encoders import ADDED_COLUMNS, Columns, input_columns, label_names, stacked
from hpcai.data.loading.file_source import FileSource
from hpcai.data.loading.index import SourceIndex
from hpcai.data.loading.order import numbering
from hpcai.data.loading.survey import survey
from hpcai.data.options import DataOptions
from hpcai.data.table.indices import fill_warning
from hpcai.errors import DataError, UsageError
from hpcai.ops import random

PROBED = 64
"""The number of samples from which the columns' shapes are judged."""

MIN_FITTED_ROWS = 256
MAX_FITTED_ROWS = 100_000
MAX_FITTED_CELLS = 1 << 21
"""Scales and categories are fitted on all training rows, or on a random sample of these sizes."""

FITTED_BYTES = 64 << 20
MIN_FITTED_BLOCKS = 8
MAX_FITTED_BLOCKS = 512
"""The random rows come from a few blocks, of about FITTED_BYTES in total."""

FITTING_STREAM = 2**63 + 2
"""The random stream that draws those rows."""

BYTE_SCALE = 2 / 255
BYTE_SHIFT = -1.0

INPUTS = "input_columns"
"""The field of an encoding with the columns of numbers that the model takes."""

ARRAYS = "input_arrays"
"""The field with the columns of arrays."""

MAX_CLASSES = MAX_REQUESTED_CLASSES

BLANK_LABELS = ("", "N/A", "n/a", "NaN", "nan", "NULL", "null", "?")
"""Names of classes that probably stand for a missing label."""

ONLY_LABELED = "if these files have no labels, name only the others, as in --data 'FOLDER/train*'"

_TOO_MANY = Ellipsis
"""Stands for more than MAX_CLASSES values in a set.

No column has it, and it keeps its identity in a pickle.
"""


class FileOptions(NamedTuple):
    """What decides how the columns of files become samples.

    Attributes:
        name: of the data set.
        dtype: of the model's inputs.
        reading: the options on columns and labels, and the checkpoint's model to follow.
        for_own_model: whether a user's model gets the samples. Only bytes are then scaled, and
            arrays of targets that no loader of the user has prepared.
        numbers_only: whether texts and dates are inputs only if the options or the checkpoint ask
            for them.
    """

    name: str
    dtype: Any
    reading: DataOptions = DataOptions()
    for_own_model: bool = False
    numbers_only: bool = False

    @property
    def model(self) -> DataSpec:
        """The spec of the checkpoint's model; without a shape if there is none."""
        return DataSpec.parse(self.reading.like or {}, self.reading.impute)

    @property
    def has_table_options(self) -> bool:
        """Whether an option is set that applies only to tables."""
        reading = self.reading
        return bool(
            reading.categorical
            or reading.columns
            or reading.impute
            or reading.missing
            or reading.decimal
        )


class FittedInputs(NamedTuple):
    """The inputs of a model.

    Attributes:
        names: their columns.
        encoding: the fields of an encoding that describe them.
        first_dtype: the dtype of the first samples; None for a table.
    """

    names: list[str]
    shape: tuple[int, ...]
    encoding: dict[str, Any]
    first_dtype: np.dtype[Any] | None = None
    scale: float = 1.0
    shift: float = 0.0
    notes: tuple[str, ...] = ()
    warnings: tuple[str, ...] = ()


class FittedLabel(NamedTuple):
    """The label of a model.

    Attributes:
        outputs: the number of regression targets; 0 for classes.
        encoding: of a regression; for classes see `with_classes`.
        is_transformed: whether the transforms make or change the label, so that the files do not
            tell its classes.
        by_cell: whether the cells of a field may get means of their own.
    """

    name: str
    outputs: int
    encoding: dict[str, Any] | None
    is_transformed: bool = False
    notes: tuple[str, ...] = ()
    warnings: tuple[str, ...] = ()
    by_cell: bool = True


class TrainingRows:
    """Some training samples by column, read by one rank.

    They depend neither on the ranks nor on their memory.
    """

    def __init__(self, source: FileSource):
        self.source = source
        self.axes = source.feed.index.format.options.axes or {}
        self.has_dims = bool(self.axes.get("variables"))
        affordable = FITTED_BYTES * len(source) // source.feed.index.size
        self.first_ids = np.arange(min(PROBED, len(source), 1 + affordable))
        self.first = source.values(self.first_ids)

    @functools.cached_property
    def ids(self) -> Array:
        """The sorted numbers of the samples on which scales and categories are fitted."""
        cells_per_sample = sum(np.size(column[0]) for column in self.first.values())
        index = self.source.feed.index
        count = min(
            MAX_FITTED_ROWS,
            MAX_FITTED_CELLS // cells_per_sample,
            FITTED_BYTES // 4 * index.samples // index.size,
        )
        return _random_samples(index, max(MIN_FITTED_ROWS, count))

    @functools.cached_property
    def drawn(self) -> dict[str, Array]:
        """The samples of `ids`."""
        return self.source.values(self.ids)

    @property
    def is_complete(self) -> bool:
        """Whether all training samples are drawn."""
        return len(self.ids) == len(self.source)

    def channels(
        self,
        names: Sequence[str],
        label: Sequence[str],
        model: DataSpec,
        earlier: Channels | None,
        for_model: bool = True,
    ) -> Channels | None:
        """Return the layout of these columns, unless the checkpoint's model goes by positions.

        label: its columns.
        earlier: the checkpoint's layout, which stays if it has these columns.
        for_model: whether the dims have the order of the first input's.
        """
        if not self.axes or (model.shape and "channels" not in {*model.encoding, *model.label}):
            return None
        arrays = [name for name, cells in self.first.items() if cells.ndim > 1]
        inputs = [name for name in arrays if name not in label]
        first = "x" if "x" in inputs else next(iter(inputs), "")
        return fields.channels_of(self.first, names, self.axes, first if for_model else "", earlier)

    def stacked(
        self,
        names: Sequence[str],
        impute: Any = None,
        can_impute: bool = True,
        channels: Channels | None = None,
    ) -> Array:
        """Return some columns of the drawn samples as one array; of fields, fewer samples.

        Raises: DataError, which names the sample.
        """

        def finite(batch: dict[str, Array]) -> Array:
            values = stacked(batch, names, channels)
            require_finite(name_list(names), values, impute, can_impute)
            return values

        shape = self.source.encoded(finite, self.first, self.first_ids).shape
        if not array_scales.grid_axes(shape[1:]):
            return self.source.encoded(finite, self.drawn, self.ids)
        ids = self.ids[:: array_scales.stride(len(self.ids), shape[1:])]
        return self.source.encoded(finite, self.source.values(ids), ids)


def _random_samples(index: SourceIndex, count: int) -> Array:
    """Return the sorted numbers of at most `count` random samples, from a few random blocks."""
    if index.samples <= count:
        return np.arange(index.samples)
    rng = random.generator(0, FITTING_STREAM)
    blocks = rng.permutation(len(index.rows))[:MAX_FITTED_BLOCKS]
    affordable_blocks = int(np.searchsorted(np.cumsum(index.sizes[blocks]), FITTED_BYTES))
    needed_blocks = 1 + np.searchsorted(
        np.cumsum(index.rows[blocks]), array_scales.MIN_INSPECTED_FIELDS
    )
    blocks = np.sort(blocks[: max(affordable_blocks, int(needed_blocks), MIN_FITTED_BLOCKS)])
    samples = int(index.rows[blocks].sum())
    chosen = np.sort(rng.choice(samples, min(count, samples), replace=False))
    return numbering(index.starts, blocks)(chosen)


def fit_label(rows: TrainingRows, options: FileOptions) -> FittedLabel:
    """Choose the label column and its task, and fit the scale of a regression target.

    The column is the one that the options name, else the checkpoint's, else one with a usual name.

    Raises: UsageError, DataError.
    """
    model = options.model
    columns = [*rows.first]
    requested = options.reading.label
    if not requested and model.target and has_label(model.target, columns):
        requested = model.target
    if requested is not None and not isinstance(requested, str):
        requested = ",".join(requested)
    if len(names := label_names(requested or "", columns)) > 1:
        names = [choose_label(columns, name, options.name).name for name in names]
        if options.reading.task == "classification" or len({*names}) < len(names):
            raise UsageError(
                f"--label-column: expected different columns of a regression, got {requested}"
            )
        return _regression_label(rows, names, options)
    name, notes = choose_label(columns, requested, options.name)
    cells = rows.first[name]
    if isinstance(cells[0], Decimal):
        cells = cells.astype(np.float64)
    if _is_regression(cells, name, options):
        _require_numbers(rows, name, cells)
        return _regression_label(rows, [name], options)._replace(notes=notes)

    if flat_labels(cells).ndim > 1 or cells.dtype.kind not in "buifOU":
        raise DataError(
            f"column {name!r}: expected one class for each sample, got {cells.dtype} of shape "
            f"{cells.shape[1:]}; for numbers give --task regression"
        )
    encoding: dict[str, Any] = {"name": name, "kind": "classes"}
    if cells.dtype == bool:
        encoding["boolean"] = True
    return FittedLabel(
        name, outputs=0, encoding=encoding, is_transformed=_is_transformed(rows, name), notes=notes
    )


def has_label(label: str, columns: Sequence[str]) -> bool:
    """Return whether all columns of a label are among these."""
    return -1 not in column_positions(label_names(label, columns), columns)


def _require_numbers(rows: TrainingRows, name: str, cells: Array) -> None:
    """Raise DataError or UsageError unless a column can be a regression target."""
    if cells.dtype.kind not in "buif":
        if cells.dtype == object:
            found = short_repr(cells[0])
        else:
            found = f"{cells.dtype} of shape {cells.shape[1:]}"
        raise DataError(
            f"column {name!r}: expected numbers to predict, got {found}; store them as numbers"
        )
    classes = declared_classes(rows.source.feed.index, name)
    are_numbers = all(map(is_number, classes))
    if are_numbers and any(float(text) != position for position, text in enumerate(classes)):
        raise UsageError(
            f"column {name!r}: expected numbers to predict, got the classes {name_list(classes)}, "
            "which are stored by position; store the numbers in a column of their own, or leave "
            "--task out"
        )


def _regression_label(rows: TrainingRows, names: list[str], options: FileOptions) -> FittedLabel:
    """Return a regression label, with the checkpoint's scale if it applies, else a fitted one."""
    name = ",".join(names)
    reading = options.reading
    is_array = any(np.size(rows.first[column][0]) > 1 for column in names)
    impute = reading.impute if is_array else None
    layouts = _target_layouts(rows, names, options) if is_array else {}
    channels = outputs_in(layouts)
    values = rows.stacked(channels.names if channels else names, impute, is_array, channels)
    is_prepared = options.for_own_model and (options.numbers_only or not is_array)
    is_scaled = not is_prepared or bool(options.model.label or impute)
    warnings = fill_warning(name, values)
    if reading.target_scale:
        is_scaled = reading.target_scale != "none"
    elif not is_scaled and array_scales.far_features(values).any():
        warnings += (
            f"{name} is far from 1 in size, and is not scaled for your own model; scale it, or "
            "give --target-scale standard",
        )
    by_cell = True
    if is_array:
        raw_inputs = (
            rows.stacked([other], "mean").reshape(values.shape)
            for other, cells in rows.first.items()
            if options.for_own_model and not impute and other not in names
            if cells.dtype.kind == "f" and cells[0].size == values[0].size
        )
        by_cell = not any(array_scales.brings_means(x, values) for x in raw_inputs)
        is_field = (channels or reading.convolves) and values.ndim > 2
        target_scale = "standard" if is_field and not options.for_own_model else None
        target_scale = reading.target_scale or (target_scale if is_scaled else "none")
        axes = fields.shared_axes(values, channels, rows.axes) if channels else None
        label = array_scales.array_label(values, impute, target_scale, by_cell, axes) | layouts
        label |= {"name": name, "values": names} if names[1:] else {"name": name}
    else:
        columns = []
        for column, numbers in zip(names, values.reshape(len(values), -1).T, strict=True):
            targets = make_targets(numbers, numbers[:1], "regression")
            scale = targets.encoding if is_scaled else UNSCALED
            columns.append({"name": column, "kind": "number", **scale})
            warnings += targets.warnings if rows.is_complete else ()
        label = joined_label(columns)
    is_guessed = is_scaled and not options.reading.task and not options.model.shape
    if is_guessed and values[0].size == 1 and are_classes(np.unique(values), len(values)):
        warnings += (
            f"column {name!r} has floats, so this is a regression; --task classification takes "
            "its values as classes",
        )
    label = label_like(options.model, label)
    z = encoded(rearranged(values, label, for_model=False), label)
    if options.model.shape and not options.for_own_model:
        warnings += array_scales.far_target_warning(z)
    return FittedLabel(name, values[0].size, label, warnings=warnings, by_cell=by_cell)


def _target_layouts(rows: TrainingRows, names: list[str], options: FileOptions) -> dict[str, Any]:
    """Return the label's "channels" as in the files, and the model's "outputs" if they differ.

    A built-in model has the variables sorted, so that their order in the options does not matter.
    """
    model = options.model
    stored = rows.channels(names, names, model, channels_in(model.label), for_model=False)
    if not stored or any({*stored.dims} - {*dims} for _, dims, _ in stored.variables):
        return {}  # a single number beside fields is predicted for each cell
    earlier = outputs_in(model.label)
    if earlier and {*earlier.names} == {*names}:
        names = earlier.names
    elif not options.for_own_model:
        names = sorted(names)
    for_model = not options.for_own_model
    outputs = rows.channels(names, names, model, earlier, for_model) or stored
    layouts = {"channels": stored._asdict()}
    return layouts if outputs == stored else layouts | {"outputs": outputs._asdict()}


def _is_regression(cells: Array, name: str, options: FileOptions) -> bool:
    """Decide the task: by the options, else by a checkpoint with this label, else by the dtype."""
    if options.reading.task:
        return options.reading.task == "regression"
    model = options.model
    is_float = cells.dtype.kind == "f"
    is_same_target = model.shape and not has_other_target(
        model, DataSpec.parse({"label": {"name": name}})
    )
    if not is_same_target or cells.dtype.kind not in "uif":
        return is_float
    if model.classes:
        return is_float and bool((cells % 1).any())
    return is_float or model.target == name


def _is_transformed(rows: TrainingRows, name: str) -> bool:
    """Return whether the transforms make the label, or change it in one of the drawn samples."""
    source = rows.source
    column = _stored_column(source.feed.index, name)
    if not source.plain.steps or column is None:
        return bool(source.plain.steps)
    stored = columnar.from_stored(column, source.feed.peek(rows.ids)[name])
    return not np.array_equal(flat_labels(stored), flat_labels(rows.drawn[name]))


def _stored_column(index: SourceIndex, name: str) -> FileColumn | None:
    """Return the files' column with this name; None if they have none."""
    [position] = column_positions([name], [column.name for column in index.columns])
    return index.columns[position] if position >= 0 else None


def declared_classes(index: SourceIndex, label: str) -> tuple[str, ...]:
    """Return the class names that the files declare for an integer label, if any."""
    column = _stored_column(index, label)
    return column.classes if column else ()


def classes_in(source: FileSource, label: FittedLabel) -> list[Any]:
    """Return the classes of a split.

    Collective. Unless the files state them, this reads the label of each sample.
    """
    index = source.feed.index
    decoder = source.plain
    name = label.name
    if not label.is_transformed:
        column = _stored_column(index, label.name)
        if column is None:
            raise DataError(
                f"{index.name}: expected a column {label.name!r}, as the training data have, got "
                f"none; {ONLY_LABELED}"
            )
        if column.kind not in ("numbers", "nullable", "text", "list"):
            raise UsageError(
                f"{index.name}: expected classes as numbers or texts in a column {label.name!r} "
                "of the files"
            )
        if column.classes:
            return [*column.classes]
        index = copy.copy(index)
        index.columns = (column,)
        decoder = Decoder(index, ())
        name = column.name

    def distinct(rows: Rows, ids: Array, broken: Any) -> set[Any]:
        """Return the distinct labels of some rows."""
        found: set[Any] = set()
        for batch in decoder.in_parts(rows, ids):
            if name not in batch.values:
                raise DataError(
                    f"{index.name}: expected a column {name!r}, as the training data have, got none"
                )
            found |= _distinct(name, batch.values[name])
        return found

    values = survey(index, source.feed.ranks, distinct, _union, set[Any]())
    expected = f"{index.name}: expected a class for each sample in column {label.name!r}"
    if None in values:
        raise DataError(f"{expected}, got a missing one")
    if _TOO_MANY in values:
        raise DataError(
            f"{expected}, got more than {MAX_CLASSES:,} classes; for numbers give --task regression"
        )
    if len({isinstance(value, str) for value in values}) > 1:
        raise DataError(f"{expected}, got both names and numbers")
    return [int(value) if isinstance(value, bool) else value for value in sorted(values)]


def _distinct(name: str, cells: Array) -> set[Any]:
    """Return the different labels, with None for a missing one.

    Raises: DataError for cells that are not scalars.
    """
    cells = flat_labels(cells)
    labels = (cells if cells.dtype == object else np.unique(cells)).tolist()
    if cells.ndim > 1 or not all(label is None or np.isscalar(label) for label in labels):
        raise DataError(f"column {name!r}: expected one class for each sample, got several values")
    plain = (label.item() if isinstance(label, np.generic) else label for label in labels)
    return {label if label == label else None for label in plain}  # NaN differs from itself


def _union(first: set[Any], second: set[Any]) -> set[Any]:
    """Return the values of both.

    Too many become _TOO_MANY, so that no rank collects all ranks' numbers; None stays.
    """
    values = first | second
    if _TOO_MANY in values or len(values) > MAX_CLASSES:
        return {_TOO_MANY} | (values & {None})
    return values


def with_classes(
    label: FittedLabel, by_split: Sequence[list[Any]], samples: int, options: FileOptions
) -> FittedLabel:
    """Return the label with the classes of all splits.

    The training classes come first, unless a checkpoint gives the order.

    Args:
        by_split: the classes of each split, with the training split first.
        samples: the number of training samples.

    Raises: DataError.
    """
    classes = [*dict.fromkeys(name for split in by_split for name in split)]
    are_names = {isinstance(name, str) for name in classes}
    if len(are_names) > 1:
        raise DataError(
            f"column {label.name!r}: expected classes of one kind for training and testing, got "
            "names and numbers"
        )
    if not all({*by_split[0]} & {*split} for split in by_split):
        raise DataError(
            f"column {label.name!r}: expected the training data's classes in all splits, got a "
            f"split with none of them; for numbers give --task regression; {ONLY_LABELED}"
        )
    warnings = []
    if unlearned := classes[len(by_split[0]) :]:
        names = name_list([str(name) for name in unlearned])
        warnings.append(
            f"only samples for testing have {names} as their label: no model can learn these "
            "classes"
        )
    is_guessed = not options.reading.task and not options.model.shape
    are_many_integers = are_names == {False} and len(classes) > 2
    if is_guessed and are_many_integers and not _look_like_classes(classes, samples):
        count = counted(len(classes), "different integer")
        warnings.append(
            f"column {label.name!r} has {count}, which count as classes; --task regression takes "
            "them as numbers"
        )
    if blanks := [repr(name) for name in classes if name in BLANK_LABELS]:
        warnings.append(
            f"column {label.name!r} has {name_list(blanks)} as a class; remove those samples if "
            "it means missing"
        )
    if options.model.classes:
        classes = classes_like(options.model, classes)
    return label._replace(
        encoding=(label.encoding or {}) | {"values": classes}, warnings=tuple(warnings)
    )


def _look_like_classes(values: list[Any], samples: int) -> bool:
    """Return whether distinct integer labels seem to be classes, and not amounts."""
    counts_from_zero = min(values) == 0 and max(values) == len(values) - 1
    return counts_from_zero or are_classes(np.array(sorted(values), np.float64), samples)


def fit_inputs(rows: TrainingRows, label: str, options: FileOptions) -> FittedInputs:
    """Return the inputs: a table's columns, or else a column of arrays.

    Raises: UsageError, DataError.
    """
    model = options.model
    unused = (*label_names(label, [*rows.first]), *ADDED_COLUMNS)
    others = [name for name in rows.first if name not in unused]
    has_models_columns = bool(model.inputs) and min(column_positions(model.inputs, others)) >= 0
    names = (
        model.inputs
        if has_models_columns
        else match_columns(sorted(options.reading.inputs), others, options.name)
        or unnamed_inputs(model, rows.first, label, options.name, rows.has_dims)
    )
    has_arrays = not has_models_columns and any(
        isinstance(rows.first[name][0], np.ndarray) for name in names
    )
    without_impute = options._replace(reading=options.reading._replace(impute=None))
    if has_arrays and without_impute.has_table_options:
        raise UsageError(
            f"{options.name}: options such as --columns and --decimal are for tables, but the "
            f"column {names[0]!r} has arrays; leave them out"
        )
    if has_models_columns:
        is_table = "columns" in model.encoding
    else:
        is_by_position = bool(model.shape) and not model.inputs
        is_table = not has_arrays and not is_by_position and not options.for_own_model
    if is_table or (options.has_table_options and not has_arrays):
        as_numbers = (
            options.numbers_only and not options.has_table_options and not has_models_columns
        )
        chosen = names if as_numbers else others
        return _table_inputs(rows, chosen, others, options)
    if not names:
        raise _no_inputs(options)
    field = rows.first[unused[0]].shape[1:]
    convolves = options.reading.convolves and has_arrays and len(field) > 1
    if convolves and not model.shape and not options.reading.inputs:
        numbers = [name for name in others if rows.first[name].ndim == 1]
        names += [name for name in numbers if rows.first[name].dtype.kind == "f"]
    options = options._replace(reading=options.reading._replace(convolves=convolves))
    follows_model = has_models_columns or not model.inputs or has_arrays
    earlier = channels_in(model.encoding)
    channels = rows.channels(names, unused, model, earlier) if has_arrays else None
    inputs = _array_inputs(rows, names, has_arrays, options, follows_model, channels, bool(field))
    return inputs._replace(notes=(*inputs.notes, *_unused_note(others, names)))


def unnamed_inputs(
    model: DataSpec, batch: Columns, label: str | None, where: str, has_dims: bool = False
) -> list[str]:
    """Return the arrays on which a model was trained. A single one may have another name here."""
    names: list[str] = model.encoding.get(ARRAYS, [])
    if names[1:] or (names and names[0] in batch and names[0] != label):
        return match_columns(names, [*batch], where)
    return input_columns(batch, label, where, has_dims)


def _no_inputs(options: FileOptions) -> UsageError:
    return UsageError(
        f"{options.name}: expected one column of arrays or columns of numbers beside the label, "
        "got no numbers"
    )


def _unused_note(columns: Sequence[str], used: Sequence[str]) -> list[str]:
    """Return a note that names the columns that are not in `used`; none if all are."""
    unused = [
        name
        for name, position in zip(columns, column_positions(columns, used), strict=True)
        if position < 0
    ]
    return [f"not used: {name_list(unused)}"] if unused else []


def _array_inputs(
    rows: TrainingRows,
    names: list[str],
    has_arrays: bool,
    options: FileOptions,
    follows_model: bool,
    channels: Channels | None = None,
    predicts_field: bool = False,
) -> FittedInputs:
    """Return inputs that are a column of arrays or columns of numbers.

    They have the checkpoint's scales if `follows_model` and the shapes agree.
    """
    stack = functools.partial(stacked, names=names, channels=channels)
    x = rows.source.encoded(stack, rows.first, rows.first_ids)
    model = options.model
    follows_model = follows_model and model.is_numeric and x[0].size == np.prod(model.shape or (0,))
    inputs = FittedInputs(names, x.shape[1:], {ARRAYS if has_arrays else INPUTS: names}, x.dtype)
    if channels:
        inputs.encoding["channels"] = channels._asdict()
    if x.dtype.kind == "f" and (x % 1).any():
        # Not all values are integers. Predictions then refuse bytes that have missed the transforms
        inputs.encoding["whole"] = False

    has_saved_scale = follows_model and model.scale != 1
    if has_saved_scale and (x.dtype == np.uint8 or not has_arrays or arrays.are_pixel_values(x)):
        note = "x: scaled as in the checkpoint"
        return inputs._replace(scale=model.scale, shift=model.shift, notes=(note,))
    if x.dtype == np.uint8:
        return inputs._replace(scale=BYTE_SCALE, shift=BYTE_SHIFT, notes=(f"x: {arrays.SCALED}",))
    if follows_model and model.scales and (x.ndim == 2 or "scale_shape" in model.encoding):
        inputs.encoding.update(model.input_scales)
        return inputs._replace(notes=("x: each feature is standardized as in the checkpoint",))
    impute = options.reading.impute
    is_prepared = options.for_own_model or (x.ndim > 2 and rows.source.plain.steps)
    if not follows_model and (impute or not is_prepared):
        x = rows.stacked(names, impute, channels=channels)
        is_forced = has_arrays and options.reading.convolves
        axes = None
        if channels:
            is_forced |= x.ndim > 2 and (predicts_field or len(names) > 1)
            axes = fields.shared_axes(x, channels, rows.axes)
        scales = array_scales.input_scales(x, impute, rows.is_complete, is_forced, axes)
        inputs.encoding.update(scales)
        notes = (array_scales.STANDARDIZED,) if scales else ()
        return inputs._replace(notes=notes, warnings=fill_warning(name_list(names), x))
    if options.for_own_model and x.dtype.kind in "iu":
        return inputs  # probably ids for an embedding
    return inputs._replace(warnings=arrays.far_warning(x))


def _table_inputs(
    rows: TrainingRows, names: Sequence[str], others: Sequence[str], options: FileOptions
) -> FittedInputs:
    """Return the inputs that the reader of tables finds in these columns.

    Args:
        names: the columns to encode.
        others: all columns that may be inputs, for the note on unused ones.
    """
    from hpcai.data.table.reader import fit_columns  # here, since it imports Arrow

    if not names:
        raise _no_inputs(options)
    where = rows.source.feed.index.name
    frame = {name: rows.drawn[name] for name in names if rows.drawn[name].ndim == 1}
    fitted = fit_columns(where, frame, options.reading._replace(ignore=()))
    if not fitted.width:
        raise _no_inputs(options)
    encoding = fitted.encoding
    if encoding["columns"] is None:
        raise DataError(
            f"{where}: expected up to about 80,000 columns, got {fitted.width:,}; "
            "store them as one column of arrays"
        )
    if encoding["columns"] != options.model.columns and not rows.is_complete:
        encoding["columns"] = array_scales.without_zero_deviation(encoding["columns"])
    spec = DataSpec.parse(encoding)
    notes = (*fitted.notes, *_unused_note(others, [*frame]))
    if not rows.is_complete and not options.model.shape:
        notes = (
            f"scales and categories are those of {len(rows.ids):,} random training rows",
            *notes,
        )
    are_plain = all(name in frame and frame[name].dtype.kind in "buif" for name in spec.inputs)
    needs_table = options.has_table_options or encoding.get("missing")
    if spec.is_numeric and are_plain and not needs_table:
        if (
            not options.model.shape
            and not array_scales.far_features(rows.stacked(spec.inputs)).any()
        ):
            # Small numbers stay unscaled, as they do in arrays.
            unscaled = _array_inputs(
                rows, spec.inputs, has_arrays=False, options=options, follows_model=False
            )
            return unscaled._replace(
                notes=tuple(_unused_note(others, spec.inputs)), warnings=fitted.warnings
            )
        # so that predictions take arrays of these numbers too
        encoding = {INPUTS: spec.inputs, "scales": spec.scales}
    return FittedInputs(
        spec.inputs, (fitted.width,), encoding, notes=notes, warnings=fitted.warnings
    )
