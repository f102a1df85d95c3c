"""Reads a table as a data set: some columns are the labels, and the others become features."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from hpcai.common.text import counted, name_list, printable
from hpcai.common.xp import Array
from hpcai.data.dataset import Dataset
from hpcai.data.encoding.preprocessing import (
    MAX_ENCODED_COLUMNS,
    Targets,
    joined_targets,
    label_columns,
)
from hpcai.data.encoding.spec import DataSpec, class_positions
from hpcai.data.in_memory.arrays import is_label_name
from hpcai.data.in_memory.sparse import CsrMatrix, RowSplit, sparse_dataset
from hpcai.data.options import SMALL_TABLE_ROWS, DataOptions
from hpcai.data.table import columns, featurize, formats, guess, labels, parts, splits
from hpcai.data.table.convert import ConvertedTable, column_guesser, convert_columns
from hpcai.data.table.formats import OpenTable, TableReading
from hpcai.data.table.guess import Guess, Problem
from hpcai.data.table.layout import CHECKED_TOTAL, NO_TOTAL, reads_verbatim
from hpcai.data.table.names import find_columns, list_columns, match_names, numbered
from hpcai.data.table.parts import SplitFiles, TablePart
from hpcai.data.table.roles import (
    ColumnRoles,
    checkpoint_labels,
    expected_names,
    find_roles,
    named_like_model,
)
from hpcai.data.table.split_record import (
    ROWS,
    TEST_FRACTION_FIELD,
    SplitRecord,
    checksum,
    signatures,
)
from hpcai.data.table.splits import SplitKeys
from hpcai.data.validation import Validation, split_off_validation
from hpcai.errors import DataError

MIN_ROWS = 5
"""The smallest table: a fifth of the rows is for testing."""

_LISTED_COLUMNS = 60
"""The list of columns at the start of a run has about this many lines at most."""


def read_tables(name: str, files: SplitFiles, options: DataOptions) -> Dataset:
    """Read files as one table; see `_table_dataset`, and formats.py for the formats.

    Without test files those for validation are for testing.

    Raises: DataError.
    """
    opened = parts.open_parts(files, partial(formats.open_file, reading=table_reading(options)))
    table = opened[0].table
    if not table.header.is_data:
        return _read_parts(name, opened, options)
    # The header looks like data, so this ends in an error. The table is read without a header only
    # to report its other problems at the same time.
    names = table.header.names
    label = str(options.label)
    if not re.fullmatch(r"column\d+", label):
        label = numbered(names.index(label) if label in names else len(names) - 1)
    text = (
        f"it begins with {list_columns(names[:8])}, which look like data, not names of columns; "
        "add a first line with the names, or let the columns be called column1 to "
        f"{numbered(len(names) - 1)}, and check which is the label"
    )
    problem = Problem("", text, options=(("--no-header", ""), ("--label-column", label)))
    options = options._replace(label=label, has_header=False)
    opened = parts.open_parts(files, partial(formats.open_file, reading=table_reading(options)))
    _, unknown = find_columns(expected_names(options), opened[0].table.names)
    if unknown:
        raise guess.combined_error(table.name, [problem], {}, options)
    return _read_parts(name, opened, options, [problem])


def _read_parts(
    name: str, opened: Sequence[TablePart], options: DataOptions, known: Sequence[Problem] = ()
) -> Dataset:
    """Return the data set of some files or DataFrames. known: see `_table_dataset`."""
    opened = [part._replace(table=named_like_model(part.table, options)) for part in opened]
    options = _with_saved_split(options, opened)
    roles = find_roles(opened[0].table, options)
    if roles.classes:
        opened = [
            part._replace(table=part.table.with_class_names(roles.labels[0])) for part in opened
        ]
    usable = [part for part in opened if parts.is_usable(part, roles.labels)]
    table = parts.join(name, usable, {*filter(roles.is_read, opened[0].table.names)})
    dataset = _table_dataset(name, table, roles, options, known)
    if unusable := [part.table.name for part in opened if not parts.is_usable(part, roles.labels)]:
        warning = (
            f"left out, for lack of the column {name_list(roles.labels)}: "
            f"{printable(', '.join(unusable[:5]))}"
        )
        return dataset._replace(warnings=(warning, *dataset.warnings))
    return dataset


def _with_saved_split(options: DataOptions, opened: Sequence[TablePart]) -> DataOptions:
    """Return the options with the checkpoint's column of groups or times, if nothing else splits.

    A random split would test the model on rows that it has learned from.
    """
    saved = (options.like or {}).get("split")
    is_split = options.group or options.time or any(part.split != "train" for part in opened)
    if not saved or is_split or not match_names([saved["name"]], opened[0].table.names):
        return options
    return options._replace(**{saved["by"]: saved["name"]})


def read_frames(name: str, data: Sequence[Any], options: DataOptions) -> Dataset:
    """Read a DataFrame as `_table_dataset` does. Raises: DataError.

    data: (frame,), (frame, the name or names of its labels), (x, y), or (x, y, x_test, y_test).
    """
    frame, *others = data
    if not others or is_label_name(others[0], frame):
        label = others[0] if others else options.label
        options = options._replace(label=str(label) if isinstance(label, int) else label)
        table = formats.open_frame(name, frame, table_reading(options))
        return _read_parts(name, [TablePart("train", table)], options)
    y, *test_pair = others
    inherited = checkpoint_labels(options)
    is_unnamed = not hasattr(y, "columns") and getattr(y, "name", None) is None
    if not is_unnamed or np.size(y) != len(frame) * len(inherited):
        inherited = []
    frames = {"train": formats.with_labels(name, frame, y, inherited)}
    label = inherited or frames["train"].column_names[len(frame.columns) :]
    if len(test_pair) == 2:
        x_test, y_test = test_pair
        frames["test"] = formats.with_labels(name, x_test, y_test, label)
    names = {"train": "x" if "test" in frames else name, "test": "x_test"}
    reading = TableReading(rows="all")
    opened = [
        TablePart(split, formats.open_frame(names[split], rows, reading))
        for split, rows in frames.items()
    ]
    return _read_parts(name, opened, options._replace(label=label))


def table_reading(options: DataOptions) -> TableReading:
    """Return how to find the table in a file.

    A run that continues a checkpoint selects rows as that checkpoint did.
    """
    like = options.like
    if like is not None and "columns" not in like and DataSpec.parse(like).inputs:
        like = None  # that run read no table
    return TableReading(
        expected=expected_names(options),
        encoding=options.encoding or "",
        has_header=options.has_header,
        rows="all" if reads_verbatim(like) else "data",
        totals_by_name=like is not None and CHECKED_TOTAL not in like,
        keeps_comments=options.keeps_comments,
    )


def _table_dataset(
    name: str, table: OpenTable, roles: ColumnRoles, options: DataOptions, known: Sequence[Problem]
) -> Dataset:
    """Return a table as a data set, whose notes say how each column was read.

    Numbers are standardized with the mean and std of the training rows, dates become numbers, and
    categories become one-hot. A fifth of the rows is for testing (see splits.py), unless the
    table's parts give the split.

    Args:
        known: problems that the caller has found already.

    Raises: one DataError with all that is wrong with the cells, and the options that help.
    """
    options = _with_label_kind(options, roles)
    options = _with_saved_missing_values(options, roles)
    read_names = {*filter(roles.is_read, table.names)}
    full = columns.read_columns(table, read_names, column_guesser(table, roles, options))
    if full.rows < MIN_ROWS or len(read_names) <= len(roles.labels):
        raise DataError(
            f"{table.name} has {counted(full.rows, 'row')} and "
            f"{counted(len(read_names), 'column')}; expected at least {MIN_ROWS} rows (a fifth is "
            "for testing) and a feature beside the label"
        )
    converted, problems = convert_columns(table, full, roles, options)
    problems = [*known, *problems]
    if problems:
        places = columns.locate(table, [problem.row for problem in problems])
        raise guess.combined_error(table.name, problems, places, options)
    if not converted.numbers and not converted.categories:
        reasons = [
            f"{column} ({entry.reason})"
            for column, entry in converted.guesses.items()
            if entry.kind == "ignore"
        ]
        raise DataError(
            f"{table.name}: expected a feature beside the label, but all columns are left out: "
            f"{printable(', '.join(reasons[:5])[:600])}; --columns NAME=category or NAME=number "
            "keeps a column"
        )
    try:
        given = _given_split(full.sizes, options)
        if not given and not options.test_fraction:
            # Another fraction would test a model on rows that it has learned from.
            options = options._replace(test_fraction=(roles.like or {}).get(TEST_FRACTION_FIELD))
        split = _split(converted, roles, options, given)
    except DataError as error:
        raise DataError(f"{table.name}: {error}") from None
    notes = (*table.header.notes, *full.notes, *roles.notes)
    dataset = _build_dataset(name, table.name, converted, split, roles, options)
    summary, *column_notes = dataset.notes
    encoding = dict(dataset.encoding or {})
    if any(note.endswith(NO_TOTAL) for note in notes):
        encoding[CHECKED_TOTAL] = True
    marks = {
        entry.notation.decimal for entry in converted.guesses.values() if entry.kind == "number"
    }
    if table.delimiter == ";" and "." in marks:
        encoding[guess.SEMICOLONS] = True
    name_counts = Counter(table.header.names)
    if repeated := [column for column, count in name_counts.items() if column and count > 1]:
        encoding["repeated"] = repeated[:MAX_ENCODED_COLUMNS]
    notes = (summary, *dict.fromkeys(notes), *column_notes)
    return dataset._replace(encoding=encoding, notes=notes)


class FittedColumns(NamedTuple):
    """The result of `fit_columns`.

    Attributes:
        encoding: a table's, without its label.
        width: the number of features; 0 if no column can be used.
    """

    encoding: dict[str, Any]
    width: int
    notes: tuple[str, ...]
    warnings: tuple[str, ...]


def fit_columns(name: str, frame: Mapping[str, Array], options: DataOptions) -> FittedColumns:
    """Fit the kinds, scales and categories as `_table_dataset` does, with all rows for training.

    Args:
        frame: numpy columns, each (rows,), without the label. A column of bytes or lists is left
            out, unless the options give its kind.

    Raises: DataError.
    """
    arrays = formats.flat_arrays(frame)
    table = named_like_model(formats.open_arrays(name, arrays), options)
    options = options._replace(label=(), group=None, time=None, weight=None, hash_bits=0)
    roles = find_roles(table, options)
    options = _with_saved_missing_values(options, roles)
    for column, array in zip(table.names, arrays.values(), strict=True):
        is_object = array.dtype == object
        if is_object and any(isinstance(cell, (bytes, list, np.ndarray)) for cell in array):
            roles.kinds.setdefault(column, ("ignore", "neither numbers nor texts"))
    read_names = {*filter(roles.is_read, table.names)}
    full = columns.read_columns(table, read_names, column_guesser(table, roles, options))
    converted, problems = convert_columns(table, full, roles, options)
    if problems:
        raise guess.combined_error(name, problems, {}, options)
    all_for_training = RowSplit(train=np.arange(full.rows), others=np.arange(0), held=0)
    x = featurize.dense_features(converted.numbers, converted.categories, all_for_training)
    described = featurize.table_encoding(x.encoding, {})["columns"]
    encoding = {"columns": described} | _reading_fields(None, roles, options)
    notes = _list_columns(converted.guesses, x.reasons, roles)
    warnings = (*_column_warnings(converted.guesses), *x.warnings)
    return FittedColumns(encoding, len(x.names), tuple(notes), warnings)


def _with_saved_missing_values(options: DataOptions, roles: ColumnRoles) -> DataOptions:
    """Return the options with the checkpoint's --missing-values, unless they set their own."""
    if options.missing is None and roles.like and roles.like.get("missing"):
        return options._replace(missing=roles.like["missing"])
    return options


def _column_warnings(guesses: Mapping[str, Guess]) -> list[str]:
    """Return the first five columns' warnings, and a line that counts the others."""
    warnings = [
        f"column {printable(column)!r}: {entry.warning}"
        for column, entry in guesses.items()
        if entry.warning
    ]
    if len(warnings) > 5:
        return [*warnings[:5], f"and such warnings for {counted(len(warnings) - 5, 'more column')}"]
    return warnings


def _with_label_kind(options: DataOptions, roles: ColumnRoles) -> DataOptions:
    """Return the options with the task that the kind of the label implies.

    Raises: DataError for several classes a row.
    """
    kinds = {roles.kind_of(label) for label in roles.labels}
    if any(kind.startswith("date") for kind in kinds):
        raise DataError(
            "a label cannot be a date; write it as a number, such as days since a start"
        )
    if len(roles.labels) > 1 and (options.task == "classification" or "category" in kinds):
        raise DataError(
            f"several labels ({name_list(roles.labels)}) must be regression targets; train a "
            "model for each class column"
        )
    if len(roles.labels) > 1 or "number" in kinds:
        return options._replace(task="regression")
    if roles.like and not options.task and "category" not in kinds:
        was_regression = roles.like["label"]["kind"] in ("number", "numbers")
        return options._replace(task="regression") if was_regression else options
    return options


class _TableSplit(NamedTuple):
    """The result of `splits.split_rows`, and its arguments."""

    rows: RowSplit
    validation: Validation | None
    strata: Array | None
    given: list[int]


def _given_split(sizes: Counter[str], options: DataOptions) -> list[int]:
    """Return where the test and the validation rows start if the files give the split, else [].

    Args:
        sizes: the number of rows in each split.

    Raises: DataError for options that split too.
    """
    if len(sizes) == 1:
        return []
    if "train" not in sizes:
        raise DataError(
            "expected rows for training, got only files for testing and validation; add one, such "
            "as train.csv"
        )
    if options.group or options.time:
        raise DataError(
            "a test file or x_test gives the test rows; leave --group-column and --time-column out"
        )
    if options.test_fraction:
        raise DataError("a test file or x_test gives the test rows; leave --test-fraction out")
    if options.validation and sizes["test"] and sizes["validation"]:
        raise DataError("a file gives the validation rows; leave --validation out")
    return [sizes["train"], sizes["train"] + (sizes["test"] or sizes["validation"])]


def _split(
    converted: ConvertedTable, roles: ColumnRoles, options: DataOptions, given: list[int]
) -> _TableSplit:
    """Split the labeled rows. A small table gets validation rows by default.

    given: where the test and the validation rows start, if the files give the split.
    """
    present = np.logical_and.reduce([label.present for label in converted.labels])
    validation = options.validation
    has_validation_file = bool(given) and given[1] < len(present)
    is_small = 10 * MIN_ROWS <= np.count_nonzero(present) <= SMALL_TABLE_ROWS
    if validation is None and not has_validation_file and is_small:
        few_keys = converted.keys is not None and len(np.unique(converted.keys.keys[present])) < 10
        validation = None if few_keys else options.validation_if_small
    strata = None
    if validation and converted.keys is None:
        strata = _strata(converted.labels[0], roles, options)
    rows = splits.split_rows(
        present, converted.keys, validation, strata, given, options.test_fraction
    )
    return _TableSplit(rows, validation, strata, given)


def _strata(label: labels.Labels, roles: ColumnRoles, options: DataOptions) -> Array | None:
    """Return the strata for drawing validation rows; those of the checkpoint if it has any."""
    like = roles.like or {}
    saved = SplitRecord(**like.get(ROWS, {}))
    if saved.strata is None or not like["label"]["kind"]:
        return None if options.task == "regression" else label.strata
    if label.names is not None and like["label"]["kind"] == "classes":
        class_of_code = np.array(class_positions(label.names.values, like["label"]["values"]))
        classes = class_of_code[label.names.codes]
        if (classes[label.present] >= 0).all():
            return saved.strata_of(classes)
    return label.strata


def _split_record(
    split: _TableSplit, x: featurize.TableFeatures, y: Targets, is_hashed: bool
) -> SplitRecord:
    """Return the record by which predictions find the rows of the split."""
    rows = split.rows
    train = signatures(x.train)
    others = train[rows.others] if is_hashed else signatures(x.test)
    strata: list[int] | None = None if split.strata is None else []
    if split.strata is not None and y.classes:
        stratum_of_class = np.zeros(y.classes, split.strata.dtype)
        stratum_of_class[y.train] = split.strata[rows.train]
        stratum_of_class[y.test] = split.strata[rows.others]
        _, numbered_strata = np.unique(stratum_of_class, return_inverse=True)
        strata = numbered_strata.tolist()
    return SplitRecord(
        train=checksum(train[rows.train] if is_hashed else train),
        test=checksum(others[: len(others) - rows.held]),
        given=split.given,
        validation=[*(split.validation or ())],
        strata=strata,
    )


def _encode_targets(
    table: str, converted: ConvertedTable, rows: RowSplit, roles: ColumnRoles, options: DataOptions
) -> Targets:
    """Encode the labels. Raises: DataError."""
    targets = list[Targets]()
    model = DataSpec.parse(options.like or {"label": {"kind": "classes", "values": roles.classes}})
    saved = {}
    if roles.like:
        saved = {label["name"]: label for label in label_columns(roles.like["label"])}
    for name in roles.labels:
        try:
            y = labels.encode_labels(
                converted.labels.pop(0), rows.train, rows.others, options, saved.get(name, {})
            )
            y = labels.numbered_like(model, y)
        except DataError as error:
            raise DataError(f"{table} column {name!r}: {error}") from None
        entry = converted.guesses[name]
        reason = "; ".join(filter(None, (y.description, entry.reason)))
        converted.guesses[name] = entry._replace(reason=reason)
        encoding = {"name": name} | y.encoding
        if entry.kind == "number":
            encoding |= entry.notation.fields
        targets.append(y._replace(encoding=encoding))
    return targets[0] if len(targets) == 1 else joined_targets(targets)


def _build_dataset(
    name: str,
    table: str,
    converted: ConvertedTable,
    split: _TableSplit,
    roles: ColumnRoles,
    options: DataOptions,
) -> Dataset:
    """Encode the features and the labels, and assemble the data set with its notes."""
    rows = split.rows
    total = len(converted.labels[0].present)
    if options.hash_bits:
        is_raw = reads_verbatim(roles.like)
        x = featurize.hashed_features(
            converted.numbers, converted.categories, rows, total, options.hash_bits, is_raw
        )
    else:
        x = featurize.dense_features(converted.numbers, converted.categories, rows)
    y = _encode_targets(table, converted, rows, roles, options)
    if options.hash_bits:
        count, width = x.train.shape
        matrix = CsrMatrix(x.train.reshape(-1), np.arange(count + 1) * width, np.zeros(count))
        dataset = sparse_dataset(name, matrix, y, rows, 1 << options.hash_bits)
        leaks = tuple[str, ...]()
    else:
        dataset = Dataset(
            name,
            x.train,
            y.train,
            x.test,
            y.test,
            (x.train.shape[1],),
            y.classes,
            target_unit=y.unit,
        )
        dataset = split_off_validation(dataset, rows.held)
        first_target = y.train.reshape(len(y.train), -1)[:, 0]
        leaks = featurize.leakage_warnings(x.train, first_target, x.names, x.columns)

    notes = _split_notes(table, converted.keys, rows, total, x.description)
    notes += _list_columns(converted.guesses, x.reasons, roles)
    warnings = _column_warnings(converted.guesses)
    encoding = featurize.table_encoding(x.encoding, y.encoding)
    if options.like and options.like.get("columns", ()) is None:
        encoding["columns"] = None  # a run keeps its encoding
    encoding |= _reading_fields(converted.keys, roles, options)
    if options.test_fraction:
        encoding[TEST_FRACTION_FIELD] = options.test_fraction
    if encoding["columns"]:
        encoding[ROWS] = _split_record(split, x, y, bool(options.hash_bits))._asdict()
    else:
        warnings.append(
            "the columns are too many for the checkpoint to describe, so predictions cannot read "
            "a table; train on fewer columns, or on arrays"
        )
    weights = None
    if converted.weights is not None:
        weights = converted.weights[rows.train]
        if not weights.any():
            raise DataError(
                f"{table}: all training rows have the weight 0; expected at least one larger weight"
            )
        weights /= weights.max()  # so that their sum cannot overflow
        weights /= weights.mean()
    return dataset._replace(
        warnings=(*warnings, *y.warnings, *x.warnings, *leaks),
        notes=tuple(notes),
        encoding=encoding,
        sample_weights=weights,
    )


def _split_notes(
    table: str, keys: SplitKeys | None, rows: RowSplit, total_rows: int, features: str
) -> list[str]:
    """Return the lines that tell the user how the rows were split."""
    summary = (
        f"{Path(table).name}: {counted(len(rows.train), 'row')} for training, "
        f"{len(rows.others) - rows.held:,} for testing, {features}"
    )
    if rows.held:
        summary += f", {rows.held:,} for validation"
    notes = [summary]
    unlabeled = total_rows - len(rows.train) - len(rows.others)
    if unlabeled:
        notes.append(f"rows without a label are left out: {unlabeled:,}")
    if keys is not None and keys.by == "time":
        notes.append(f"the test rows are the latest by {printable(keys.column)!r}")
    return notes


def _reading_fields(
    keys: SplitKeys | None, roles: ColumnRoles, options: DataOptions
) -> dict[str, Any]:
    """Return the encoding's fields by which predictions read and split a table as training did."""
    fields: dict[str, Any] = {
        "hash_bits": options.hash_bits,
        "impute": options.impute,
        "split": keys and keys.fields,
        "no_header": not options.has_header,
        "text_encoding": options.encoding,
    }
    fields = {key: value for key, value in fields.items() if value}
    # A run that reads verbatim goes on so, and says it by the absence of this field.
    if options.missing or not reads_verbatim(roles.like):
        fields["missing"] = [*(options.missing or ())]
    return fields


class _ColumnLine(NamedTuple):
    """A line in the list of columns that a run prints."""

    name: str
    kind: str
    reason: str

    @property
    def is_plain_number(self) -> bool:
        return self.kind == "number" and self.reason in ("", "as in the checkpoint")


def _list_columns(
    guesses: Mapping[str, Guess], reasons: Mapping[str, str], roles: ColumnRoles
) -> list[str]:
    """Return a line for each column: its name, its kind, and the reason."""
    lines = []
    for name, entry in guesses.items():
        kind: str = entry.kind
        if name in roles.labels:
            kind = "label"
        elif kind == "ignore":
            kind = "left out"
        short_name = name if len(name) <= 40 else f"{name[:37]}..."
        reason = "; ".join(filter(None, (reasons.get(name, ""), entry.reason)))
        lines.append(_ColumnLine(printable(short_name), kind, reason))
    hint = "(--columns NAME=number, category, date or ignore changes this)"
    lines = [_ColumnLine("column", "read as", hint), *_abridge(lines)]
    width = max(len(line.name) for line in lines)
    return [f"  {name:<{width}}  {kind:<8}  {reason}".rstrip() for name, kind, reason in lines]


def _abridge(lines: list[_ColumnLine]) -> list[_ColumnLine]:
    """Shorten the list of a wide table: plain numbers share a line, and so does the overflow."""
    plain = [line.name for line in lines if line.is_plain_number]
    if len(plain) > 20:
        others = [line for line in lines if not line.is_plain_number]
        lines = [_ColumnLine(counted(len(plain), "column"), "number", name_list(plain)), *others]
    overflow = lines[_LISTED_COLUMNS:]
    hidden = Counter(line.kind for line in overflow if line.kind != "label")
    if not hidden:
        return lines
    kinds = ", ".join(f"{count:,} {kind}" for kind, count in hidden.items())
    summary = _ColumnLine(counted(hidden.total(), "more column"), "", kinds)
    return [*lines[:_LISTED_COLUMNS], summary, *(line for line in overflow if line.kind == "label")]
