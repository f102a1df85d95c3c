"""Reads a table as a data set: its columns become features, and a model predicts one or more of
them, the labels.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Literal, NamedTuple

import numpy as np

from hpcai.core.text import counted, name_list, printable, quoted
from hpcai.core.xp import Array
from hpcai.data.arrays import is_label_name
from hpcai.data.dataset import Dataset
from hpcai.data.options import SMALL_TABLE_ROWS, DataOptions
from hpcai.data.preprocessing import (
    MAX_ENCODED_COLUMNS,
    Targets,
    Task,
    joined_targets,
    label_columns,
)
from hpcai.data.sparse import CsrMatrix, RowSplit, sparse_dataset
from hpcai.data.spec import DataSpec, class_positions
from hpcai.data.table import columns, featurize, formats, guess, labels, parts, splits
from hpcai.data.table.convert import JudgedTable, convert_columns, judge_of
from hpcai.data.table.formats import OpenTable, TableReading
from hpcai.data.table.guess import Guess, Problem
from hpcai.data.table.layout import CHECKED_TOTAL, NO_TOTAL
from hpcai.data.table.names import find_columns, list_columns, numbered
from hpcai.data.table.parts import SplitFiles, TablePart
from hpcai.data.table.roles import (
    ColumnRoles,
    earlier_labels,
    expected_names,
    find_roles,
    named_like_model,
)
from hpcai.data.table.split_record import ROWS, SplitRecord, checksum, signatures
from hpcai.data.table.splits import SplitKeys
from hpcai.data.validation import Validation, split_off_validation
from hpcai.errors import DataError

MIN_ROWS = 5
"""The smallest table: a fifth of the rows is for testing."""

_LISTED_COLUMNS = 60
"""The list of columns at the start of a run has about this many lines at most."""


def read_table(path: Path, options: DataOptions) -> Dataset:
    """Read a file as `table_dataset` does; formats.py lists the formats. Raises: DataError."""
    return read_tables(f"csv:{path}", {"all": [path]}, options)


def read_tables(name: str, files: SplitFiles, options: DataOptions) -> Dataset:
    """Read several files as one table. Without test files those for validation are for testing.

    Raises: DataError.
    """
    opened = parts.open_parts(files, partial(formats.open_file, reading=reading_of(options)))
    table = opened[0].table
    if not table.header.is_data:
        return _read_parts(name, opened, options)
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
    opened = parts.open_parts(files, partial(formats.open_file, reading=reading_of(options)))
    if find_columns(expected_names(options), opened[0].table.names)[1]:
        raise guess.refusal(table.name, [problem], {}, options)
    return _read_parts(name, opened, options, [problem])


def _read_parts(
    name: str, opened: Sequence[TablePart], options: DataOptions, known: Sequence[Problem] = ()
) -> Dataset:
    """Return the data set of some files or DataFrames. known: see `table_dataset`."""
    opened = [part._replace(table=named_like_model(part.table, options)) for part in opened]
    roles = find_roles(opened[0].table, options)
    if roles.classes:
        opened = [
            part._replace(table=part.table.with_class_names(roles.labels[0])) for part in opened
        ]
    usable = [part for part in opened if parts.is_usable(part, roles.labels)]
    table = parts.join(name, usable, {*filter(roles.is_read, opened[0].table.names)})
    dataset = table_dataset(name, table, options, known)
    if unusable := [part.table.name for part in opened if not parts.is_usable(part, roles.labels)]:
        warning = (
            f"left out, for lack of the column {name_list(roles.labels)}: "
            f"{printable(', '.join(unusable[:5]))}"
        )
        return dataset._replace(warnings=(warning, *dataset.warnings))
    return dataset


def read_frames(name: str, data: Sequence[Any], options: DataOptions) -> Dataset:
    """Read a DataFrame as `table_dataset` does. Raises: DataError.

    data: (frame,), (frame, the name or names of its labels), (x, y), or (x, y, x_test, y_test).
    """
    frame, *others = data
    if not others or is_label_name(others[0], frame):
        label = others[0] if others else options.label
        options = options._replace(label=str(label) if isinstance(label, int) else label)
        return table_dataset(name, formats.open_frame(name, frame, reading_of(options)), options)
    y = others[0]
    inherited = earlier_labels(options)
    is_unnamed = not hasattr(y, "columns") and getattr(y, "name", None) is None
    if not is_unnamed or np.size(y) != len(frame) * len(inherited):
        inherited = []
    frames = {"train": formats.with_labels(name, frame, y, inherited)}
    label = inherited or frames["train"].column_names[len(frame.columns) :]
    if len(data) == 4:
        frames["test"] = formats.with_labels(name, data[2], data[3], label)
    names = {"train": "x" if "test" in frames else name, "test": "x_test"}
    reading = TableReading(rows="all")
    opened = [
        TablePart(split, formats.open_frame(names[split], rows, reading))
        for split, rows in frames.items()
    ]
    return _read_parts(name, opened, options._replace(label=label))


def reading_of(options: DataOptions) -> TableReading:
    """Return how to find the table.

    A run of an earlier version took every row, so a run that continues it does too.
    """
    like = options.like
    if like is not None and "columns" not in like and DataSpec.parse(like).inputs:
        # that run read no table
        like = None
    is_older = like is not None and "missing" not in like
    by_name = like is not None and CHECKED_TOTAL not in like
    rows: Literal["all", "data"] = "all" if is_older else "data"
    return TableReading(
        expected_names(options), options.encoding or "", options.has_header, rows, by_name
    )


def load(
    path: Path,
    label: str | None,
    ignore: Sequence[str] = (),
    categorical: Sequence[str] = (),
    task: Task | None = None,
    validation: Validation | None = None,
    hash_bits: int = 0,
    impute: Literal["mean"] | None = None,
) -> Dataset:
    """Call `read_table` with these fields of DataOptions."""
    options = DataOptions(label, ignore, categorical=categorical, task=task, validation=validation)
    return read_table(path, options._replace(hash_bits=hash_bits, impute=impute))


load_csv = load
"""An earlier name of `load`."""


def table_dataset(
    name: str, table: OpenTable, options: DataOptions, known: Sequence[Problem] = ()
) -> Dataset:
    """Return a table as a data set, whose notes say how each column was read.

    Numbers are standardized with the mean and deviation of the training rows, dates become numbers,
    and categories become one-hot. A fifth of the rows is for testing (see splits.py), unless the
    table's parts give the split.

    Raises: one DataError with all that is wrong with the cells, and the options that help. known:
        problems that were found before.
    """
    table = named_like_model(table, options)
    roles = find_roles(table, options)
    options = _with_label_kind(options, roles)
    options = _with_earlier_marks(options, roles)
    read = {*filter(roles.is_read, table.names)}
    whole = columns.read_columns(table, read, judge_of(table, roles, options))
    if whole.rows < MIN_ROWS or len(read) <= len(roles.labels):
        raise DataError(
            f"{table.name} has {counted(whole.rows, 'row')} and {counted(len(read), 'column')}; "
            f"expected at least {MIN_ROWS} rows (a fifth is for testing) and a feature beside the "
            "label"
        )
    judged, problems = convert_columns(table, whole, roles, options)
    if problems := [*known, *problems]:
        places = columns.locate(table, [problem.row for problem in problems])
        raise guess.refusal(table.name, problems, places, options)
    if not judged.numbers and not judged.categories:
        reasons = [
            f"{column} ({entry.reason})"
            for column, entry in judged.guesses.items()
            if entry.kind == "ignore"
        ]
        raise DataError(
            f"{table.name}: expected a feature beside the label, but all columns are left out: "
            f"{printable(', '.join(reasons[:5])[:600])}; --columns NAME=category or NAME=number "
            "keeps a column"
        )
    try:
        split = _split(judged, roles, options, _given_split(whole.sizes, options))
    except DataError as error:
        raise DataError(f"{table.name}: {error}") from None
    notes = (*table.header.notes, *whole.notes, *roles.notes)
    dataset = _build_dataset(name, table.name, judged, split, roles, options)
    dataset = dataset._replace(notes=(dataset.notes[0], *dict.fromkeys(notes), *dataset.notes[1:]))
    if any(note.endswith(NO_TOTAL) for note in notes):
        dataset = dataset._replace(encoding=(dataset.encoding or {}) | {CHECKED_TOTAL: True})
    if repeated := [
        name for name, count in Counter(table.header.names).items() if name and count > 1
    ]:
        return dataset._replace(
            encoding=(dataset.encoding or {}) | {"repeated": repeated[:MAX_ENCODED_COLUMNS]}
        )
    return dataset


class FittedColumns(NamedTuple):
    """encoding: a table's, without its label.

    width: the number of features; 0 if no column can be used.
    """

    encoding: dict[str, Any]
    width: int
    notes: tuple[str, ...]
    warnings: tuple[str, ...]


def fit_columns(name: str, frame: Mapping[str, Array], options: DataOptions) -> FittedColumns:
    """Return the kinds, scales and categories that `table_dataset` finds if all these rows are for
    training.

    frame: numpy columns, each (rows,), without the label. A column of objects that cannot be read
        is left out, unless the options give its kind.
    Raises: DataError.
    """
    arrays = formats.flat_arrays(frame)
    table = named_like_model(formats.open_arrays(name, arrays), options)
    options = options._replace(label=(), group=None, time=None, weight=None, hash_bits=0)
    roles = find_roles(table, options)
    options = _with_earlier_marks(options, roles)
    objects = {
        column: array
        for column, array in zip(table.names, arrays.values(), strict=True)
        if array.dtype == object
    }
    for column, array in objects.items():
        if any(isinstance(cell, (bytes, list, np.ndarray)) for cell in array):
            roles.kinds.setdefault(column, ("ignore", "neither numbers nor texts"))
    read = {*filter(roles.is_read, table.names)}
    whole = columns.read_columns(table, read, judge_of(table, roles, options))
    for column, entry in whole.guesses.items():
        if entry.problem and column in objects and column not in roles.kinds:
            whole.guesses[column] = Guess(
                "ignore", "unreadable cells", warning=f"it is left out: {entry.problem.text}"
            )
            whole.values.pop(column, None)
    judged, problems = convert_columns(table, whole, roles, options)
    if problems:
        raise guess.refusal(name, problems, {}, options)
    x = featurize.dense_features(
        judged.numbers, judged.categories, RowSplit(np.arange(whole.rows), np.arange(0), 0)
    )
    encoding = {"columns": x.encoding} | _reading_fields(None, roles, options)
    notes = _list_columns(judged.guesses, x.reasons, roles)
    return FittedColumns(
        encoding, len(x.names), tuple(notes), (*_column_warnings(judged.guesses), *x.warnings)
    )


def _with_earlier_marks(options: DataOptions, roles: ColumnRoles) -> DataOptions:
    """Return the options with the earlier run's marks of missing values, unless they have their
    own.
    """
    if options.missing is None and roles.like and roles.like.get("missing"):
        return options._replace(missing=roles.like["missing"])
    return options


def _column_warnings(guesses: Mapping[str, Guess]) -> list[str]:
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
    kinds = {roles.kinds.get(label, ("",))[0] for label in roles.labels}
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
    """Return `given` of `splits.split_rows`. sizes: the rows of each split.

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
    if options.validation and sizes["test"] and sizes["validation"]:
        raise DataError("a file gives the validation rows; leave --validation out")
    return [sizes["train"], sizes["train"] + (sizes["test"] or sizes["validation"])]


def _split(
    judged: JudgedTable, roles: ColumnRoles, options: DataOptions, given: list[int]
) -> _TableSplit:
    present = np.logical_and.reduce([label.present for label in judged.labels])
    validation = options.validation
    has_validation = validation is not None or (given and given[1] < len(present))
    if not has_validation and 10 * MIN_ROWS <= np.count_nonzero(present) <= SMALL_TABLE_ROWS:
        few_keys = judged.keys is not None and len(np.unique(judged.keys.keys[present])) < 10
        validation = None if few_keys else options.validation_if_small
    strata = (
        _strata(judged.labels[0], roles, options) if validation and judged.keys is None else None
    )
    return _TableSplit(
        splits.split_rows(present, judged.keys, validation, strata, given),
        validation,
        strata,
        given,
    )


def _strata(label: labels.Labels, roles: ColumnRoles, options: DataOptions) -> Array | None:
    """Return the strata of the validation rows: as in the earlier run, which may have guessed the
    kind that it now gives.
    """
    like = roles.like or {}
    earlier = SplitRecord(**like.get(ROWS, {}))
    if earlier.strata is None or not like["label"]["kind"]:
        return None if options.task == "regression" else label.strata
    if label.names is not None and like["label"]["kind"] == "classes":
        classes = np.array(class_positions(label.names.values, like["label"]["values"]))[
            label.names.codes
        ]
        if (classes[label.present] >= 0).all():
            return earlier.strata_of(classes)
    return label.strata


def _record(
    split: _TableSplit, x: featurize.TableFeatures, y: Targets, is_hashed: bool
) -> SplitRecord:
    """Return the record by which predictions find the rows of the split."""
    rows = split.rows
    train = signatures(x.train)
    others = train[rows.others] if is_hashed else signatures(x.test)
    strata: list[int] | None = None if split.strata is None else []
    if split.strata is not None and y.classes:
        of_class = np.zeros(y.classes, split.strata.dtype)
        of_class[y.train] = split.strata[rows.train]
        of_class[y.test] = split.strata[rows.others]
        strata = np.unique(of_class, return_inverse=True)[1].tolist()
    return SplitRecord(
        train=checksum(train[rows.train] if is_hashed else train),
        test=checksum(others[: len(others) - rows.held]),
        given=split.given,
        validation=[*(split.validation or ())],
        strata=strata,
    )


def _targets(
    table: str, judged: JudgedTable, rows: RowSplit, roles: ColumnRoles, options: DataOptions
) -> Targets:
    """Encode the labels. Raises: DataError."""
    targets = list[Targets]()
    model = DataSpec.parse(options.like or {"label": {"kind": "classes", "values": roles.classes}})
    earlier = (
        {label["name"]: label for label in label_columns(roles.like["label"])} if roles.like else {}
    )
    for name in roles.labels:
        try:
            y = labels.encode_labels(
                judged.labels.pop(0), rows.train, rows.others, options, earlier.get(name, {})
            )
            y = labels.numbered_like(model, y)
        except DataError as error:
            raise DataError(f"{table} column {name!r}: {error}") from None
        entry = judged.guesses[name]
        judged.guesses[name] = entry._replace(
            reason="; ".join(filter(None, (y.description, entry.reason)))
        )
        targets.append(
            y._replace(
                encoding={"name": name}
                | y.encoding
                | (entry.notation.fields if entry.kind == "number" else {})
            )
        )
    return targets[0] if len(targets) == 1 else joined_targets(targets)


def _build_dataset(
    name: str,
    table: str,
    judged: JudgedTable,
    split: _TableSplit,
    roles: ColumnRoles,
    options: DataOptions,
) -> Dataset:
    rows = split.rows
    total = len(judged.labels[0].present)
    if options.hash_bits:
        is_raw = roles.like is not None and "missing" not in roles.like
        x = featurize.hashed_features(
            judged.numbers, judged.categories, rows, total, options.hash_bits, is_raw
        )
    else:
        x = featurize.dense_features(judged.numbers, judged.categories, rows)
    y = _targets(table, judged, rows, roles, options)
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
        leaks = featurize.leakage_warnings(
            x.train, y.train.reshape(len(y.train), -1)[:, 0], x.names, x.columns
        )
    sizes = (
        f"{counted(len(rows.train), 'row')} for training, {len(rows.others) - rows.held:,} for "
        "testing"
    )
    sizes += f", {x.description}" + (f", {rows.held:,} for validation" if rows.held else "")
    notes = [f"{Path(table).name}: {sizes}"]
    if unlabelled := total - len(rows.train) - len(rows.others):
        notes.append(f"rows without a label are left out: {unlabelled:,}")
    if judged.keys is not None and judged.keys.by == "time":
        notes.append(f"the test rows are the latest by {printable(judged.keys.column)!r}")
    warnings = _column_warnings(judged.guesses)
    if (earlier := (roles.like or {}).get("split")) and earlier["name"].casefold() != (
        roles.group or roles.time
    ).casefold():
        flag = f"--{earlier['by']}-column {quoted(earlier['name'])}"
        warnings.insert(
            0,
            f"the checkpoint's run had {flag}; without it the test rows include rows that it "
            "learned from",
        )
    encoding = featurize.table_encoding(x.encoding, y.encoding)
    record = (
        {ROWS: _record(split, x, y, bool(options.hash_bits))._asdict()}
        if encoding["columns"]
        else {}
    )
    return dataset._replace(
        warnings=(*warnings, *y.warnings, *x.warnings, *leaks),
        notes=(*notes, *_list_columns(judged.guesses, x.reasons, roles)),
        encoding=encoding | _reading_fields(judged.keys, roles, options) | record,
        sample_weights=None
        if judged.weights is None
        else _normalized(table, judged.weights[rows.train]),
    )


def _normalized(table: str, weights: Array) -> Array:
    """Return the weights of the training rows with the mean 1. Raises: DataError."""
    if not weights.any():
        raise DataError(
            f"{table}: all training rows have the weight 0; expected at least one larger weight"
        )
    weights = weights / weights.max()
    return weights / weights.mean()


def _reading_fields(
    keys: SplitKeys | None, roles: ColumnRoles, options: DataOptions
) -> dict[str, Any]:
    """Return the fields of an encoding by which predictions read and split a table as training did."""
    fields: dict[str, Any] = {
        "hash_bits": options.hash_bits,
        "impute": options.impute,
        "split": keys and keys.fields,
    }
    fields |= {"no_header": not options.has_header, "text_encoding": options.encoding}
    is_older = roles.like is not None and "missing" not in roles.like and not options.missing
    return {key: value for key, value in fields.items() if value} | (
        {} if is_older else {"missing": [*(options.missing or ())]}
    )


def _list_columns(
    guesses: Mapping[str, Guess], reasons: Mapping[str, str], roles: ColumnRoles
) -> list[str]:
    """Return a line for each column: its name, its kind, and the reason.

    A wide table's plain numbers share a line.
    """
    rows = list[tuple[str, str, list[str]]]()
    for name, entry in guesses.items():
        kind = (
            "label"
            if name in roles.labels
            else "left out"
            if entry.kind == "ignore"
            else entry.kind
        )
        rows.append(
            (
                printable(name if len(name) <= 40 else f"{name[:37]}..."),
                kind,
                [reasons.get(name, ""), entry.reason],
            )
        )
    lines = [(name, kind, "; ".join(filter(None, reason))) for name, kind, reason in rows]
    plain = [
        name
        for name, kind, reason in lines
        if kind == "number" and reason in ("", "as in the checkpoint")
    ]
    if len(plain) > 20:
        others = [
            line
            for line in lines
            if line[1] != "number" or line[2] not in ("", "as in the checkpoint")
        ]
        lines = [(counted(len(plain), "column"), "number", name_list(plain)), *others]
    if hidden := [line for line in lines[_LISTED_COLUMNS:] if line[1] != "label"]:
        kinds = ", ".join(
            f"{sum(line[1] == kind for line in hidden):,} {kind}"
            for kind in dict.fromkeys(line[1] for line in hidden)
        )
        labelled = [line for line in lines[_LISTED_COLUMNS:] if line[1] == "label"]
        lines = [
            *lines[:_LISTED_COLUMNS],
            (counted(len(hidden), "more column"), "", kinds),
            *labelled,
        ]
    lines.insert(
        0, ("column", "read as", "(--columns NAME=number, category, date or ignore changes this)")
    )
    width = max(len(name) for name, _, _ in lines)
    return [f"  {name:<{width}}  {kind:<8}  {reason}".rstrip() for name, kind, reason in lines]
