"""Reads a table as a data set: its columns become features, and a model predicts one or more of them, the labels."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Literal, NamedTuple

import numpy as np

from hpcai.core.text import counted, name_list, printable, quoted
from hpcai.core.xp import Array
from hpcai.data.arrays import is_label_name
from hpcai.data.dataset import Dataset
from hpcai.data.options import SMALL_TABLE_ROWS, DataOptions
from hpcai.data.preprocessing import MAX_ENCODED_COLUMNS, Targets, Task, joined_targets, label_columns
from hpcai.data.sparse import CsrMatrix, RowSplit, sparse_dataset
from hpcai.data.table import columns, featurize, formats, guess, labels, splits
from hpcai.data.table.convert import JudgedTable, convert_columns, judge_of
from hpcai.data.table.formats import OpenTable, TableReading
from hpcai.data.table.guess import Guess, Problem
from hpcai.data.table.layout import CHECKED_TOTAL, NO_TOTAL
from hpcai.data.table.names import list_columns, numbered
from hpcai.data.table.roles import ColumnRoles, expected_names, find_roles
from hpcai.data.table.splits import SplitKeys
from hpcai.data.validation import Validation, split_off_validation
from hpcai.errors import DataError

MIN_ROWS = 5
"""The smallest table: a fifth of the rows is for testing."""

_LISTED_COLUMNS = 60
"""The list of columns at the start of a run has about this many lines at most."""


def read_table(path: Path, options: DataOptions) -> Dataset:
    """Read a file as `table_dataset` does; formats.py lists the formats. Raises: DataError."""
    table = formats.open_file(path, reading_of(options))
    if not table.header.is_data:
        return table_dataset(f"csv:{path}", table, options)
    names, label = table.header.names, str(options.label)
    if not re.fullmatch(r"column\d+", label):
        label = numbered(names.index(label) if label in names else len(names) - 1)
    text = (
        f"it begins with {list_columns(names[:8])}, which look like data, not names of columns; add a first line with the names, "
        f"or let the columns be called column1 to {numbered(len(names) - 1)}, and check which is the label"
    )
    problem = Problem("", text, options=(("--no-header", ""), ("--label-column", label)))
    options = options._replace(label=label, has_header=False)
    table = formats.open_file(path, reading_of(options))
    if not {*expected_names(options)} <= {*table.names}:
        raise guess.refusal(table.name, [problem], {}, options)
    return table_dataset(f"csv:{path}", table, options, known=[problem])


def read_frames(name: str, parts: Sequence[Any], options: DataOptions) -> Dataset:
    """Read a DataFrame as `table_dataset` does. Raises: DataError.

    parts: (frame,), (frame, the name or names of its labels), (x, y), or (x, y, x_test, y_test).
    """
    frame, *others = parts
    if not others or is_label_name(others[0], frame):
        label = others[0] if others else options.label
        options = options._replace(label=str(label) if isinstance(label, int) else label)
        return table_dataset(name, formats.open_frame(name, frame, reading_of(options)), options)
    if len(parts) == 4 and (options.group or options.time):
        raise DataError(f"{name}: x_test gives the test rows; leave --group-column and --time-column out")
    table, label = formats.open_pairs(name, [*zip(parts[::2], parts[1::2], strict=True)])
    return table_dataset(name, table, options._replace(label=label), len(parts[2]) if len(parts) == 4 else 0)


def reading_of(options: DataOptions) -> TableReading:
    """Return how to find the table. A run of an earlier version took every row, so a run that continues it does too."""
    is_older = options.like is not None and "missing" not in options.like
    by_name = options.like is not None and CHECKED_TOTAL not in options.like
    rows: Literal["all", "data"] = "all" if is_older else "data"
    return TableReading(expected_names(options), options.encoding or "", options.has_header, rows, by_name)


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
    name: str, table: OpenTable, options: DataOptions, test_rows: int = 0, known: Sequence[Problem] = ()
) -> Dataset:
    """Return a table as a data set, whose notes say how each column was read.

    Numbers are standardised with the mean and deviation of the training rows, dates become numbers, and categories become
    one-hot. A fifth of the rows is for testing (see splits.py), or the last `test_rows`.

    Raises: one DataError with all that is wrong with the cells, and the options that help. known: problems that were
    found before.
    """
    roles = find_roles(table, options)
    options = _with_label_kind(options, roles)
    options = _with_earlier_marks(options, roles)
    needed = {*roles.labels, roles.group, roles.time, roles.weight}
    read = {column for column in table.names if column in needed or roles.kinds.get(column, ("",))[0] != "ignore"}
    whole = columns.read_columns(table, read, judge_of(table, roles, options))
    if whole.rows < MIN_ROWS or len(read) <= len(roles.labels):
        raise DataError(
            f"{table.name} has {counted(whole.rows, 'row')} and {counted(len(read), 'column')}; "
            f"expected at least {MIN_ROWS} rows (a fifth is for testing) and a feature beside the label"
        )
    judged, problems = convert_columns(table, whole, roles, options)
    if problems := [*known, *problems]:
        places = columns.locate(table, [problem.row for problem in problems])
        raise guess.refusal(table.name, problems, places, options)
    if not judged.numbers and not judged.categories:
        reasons = [f"{column} ({entry.reason})" for column, entry in judged.guesses.items() if entry.kind == "ignore"]
        raise DataError(
            f"{table.name}: expected a feature beside the label, but all columns are left out: "
            f"{printable(', '.join(reasons[:5])[:600])}; --columns NAME=category or NAME=number keeps a column"
        )
    try:
        rows = _split(judged, options, test_rows)
    except DataError as error:
        raise DataError(f"{table.name}: {error}") from None
    notes = (*table.header.notes, *whole.notes)
    dataset = _build_dataset(name, table.name, judged, rows, roles, options)
    dataset = dataset._replace(notes=(dataset.notes[0], *dict.fromkeys(notes), *dataset.notes[1:]))
    if any(note.endswith(NO_TOTAL) for note in notes):
        dataset = dataset._replace(encoding=(dataset.encoding or {}) | {CHECKED_TOTAL: True})
    if repeated := [name for name, count in Counter(table.header.names).items() if name and count > 1]:
        return dataset._replace(encoding=(dataset.encoding or {}) | {"repeated": repeated[:MAX_ENCODED_COLUMNS]})
    return dataset


class FittedColumns(NamedTuple):
    """encoding: a table's, without its label. width: the number of features; 0 if no column can be used."""

    encoding: dict[str, Any]
    width: int
    notes: tuple[str, ...]
    warnings: tuple[str, ...]


def fit_columns(name: str, frame: Mapping[str, Array], options: DataOptions) -> FittedColumns:
    """Return the kinds, scales and categories that `table_dataset` finds if all these rows are for training.

    frame: numpy columns, each (rows,), without the label. A column of objects that cannot be read is left out, unless the
        options give its kind.
    Raises: DataError.
    """
    arrays = formats.flat_arrays(frame)
    table = formats.open_arrays(name, arrays)
    options = options._replace(label=(), group=None, time=None, weight=None, hash_bits=0)
    roles = find_roles(table, options)
    options = _with_earlier_marks(options, roles)
    objects = {column: array for column, array in zip(table.names, arrays.values(), strict=True) if array.dtype == object}
    for column, array in objects.items():
        if any(isinstance(cell, (bytes, list, np.ndarray)) for cell in array):
            roles.kinds.setdefault(column, ("ignore", "neither numbers nor texts"))
    read = {column for column in table.names if roles.kinds.get(column, ("",))[0] != "ignore"}
    whole = columns.read_columns(table, read, judge_of(table, roles, options))
    for column, entry in whole.guesses.items():
        if entry.problem and column in objects and column not in roles.kinds:
            whole.guesses[column] = Guess("ignore", "unreadable cells", warning=f"it is left out: {entry.problem.text}")
            whole.values.pop(column, None)
    judged, problems = convert_columns(table, whole, roles, options)
    if problems:
        raise guess.refusal(name, problems, {}, options)
    x = featurize.dense_features(judged.numbers, judged.categories, RowSplit(np.arange(whole.rows), np.arange(0), 0))
    encoding = {"columns": x.encoding} | _reading_fields(None, roles, options)
    notes = _list_columns(judged.guesses, x.reasons, roles)
    return FittedColumns(encoding, len(x.names), tuple(notes), (*_column_warnings(judged.guesses), *x.warnings))


def _with_earlier_marks(options: DataOptions, roles: ColumnRoles) -> DataOptions:
    """Return the options with the earlier run's marks of missing values, unless they have their own."""
    if options.missing is None and roles.like and roles.like.get("missing"):
        return options._replace(missing=roles.like["missing"])
    return options


def _column_warnings(guesses: Mapping[str, Guess]) -> list[str]:
    warnings = [f"column {printable(column)!r}: {entry.warning}" for column, entry in guesses.items() if entry.warning]
    if len(warnings) > 5:
        return [*warnings[:5], f"and such warnings for {counted(len(warnings) - 5, 'more column')}"]
    return warnings


def _with_label_kind(options: DataOptions, roles: ColumnRoles) -> DataOptions:
    """Return the options with the task that the kind of the label implies. Raises: DataError for several classes a row."""
    kinds = {roles.kinds.get(label, ("",))[0] for label in roles.labels}
    if any(kind.startswith("date") for kind in kinds):
        raise DataError("a label cannot be a date; write it as a number, such as days since a start")
    if len(roles.labels) > 1 and (options.task == "classification" or "category" in kinds):
        raise DataError(
            f"several labels ({name_list(roles.labels)}) must be regression targets; train a model for each class column"
        )
    if len(roles.labels) > 1 or "number" in kinds:
        return options._replace(task="regression")
    if roles.like and not options.task and "category" not in kinds:
        was_regression = roles.like["label"]["kind"] != "classes"
        return options._replace(task="regression") if was_regression else options
    return options


def _split(judged: JudgedTable, options: DataOptions, test_rows: int) -> RowSplit:
    present = np.logical_and.reduce([label.present for label in judged.labels])
    validation = options.validation
    if validation is None and 10 * MIN_ROWS <= np.count_nonzero(present) <= SMALL_TABLE_ROWS:
        few_keys = judged.keys is not None and len(np.unique(judged.keys.keys[present])) < 10
        validation = None if few_keys else options.validation_if_small
    strata = None if options.task == "regression" else judged.labels[0].strata
    return splits.split_rows(present, judged.keys, validation, strata, test_rows)


def _targets(table: str, judged: JudgedTable, rows: RowSplit, roles: ColumnRoles, options: DataOptions) -> Targets:
    """Encode the labels. Raises: DataError."""
    parts, earlier = [], {label["name"]: label for label in label_columns(roles.like["label"])} if roles.like else {}
    for name in roles.labels:
        try:
            y = labels.encode_labels(judged.labels.pop(0), rows.train, rows.others, options, earlier.get(name, {}))
        except DataError as error:
            raise DataError(f"{table} column {name!r}: {error}") from None
        entry = judged.guesses[name]
        judged.guesses[name] = entry._replace(reason="; ".join(filter(None, (y.description, entry.reason))))
        parts.append(y._replace(encoding={"name": name} | y.encoding | (entry.notation.fields if entry.kind == "number" else {})))
    return parts[0] if len(parts) == 1 else joined_targets(parts)


def _build_dataset(
    name: str, table: str, judged: JudgedTable, rows: RowSplit, roles: ColumnRoles, options: DataOptions
) -> Dataset:
    total = len(judged.labels[0].present)
    if options.hash_bits:
        is_raw = roles.like is not None and "missing" not in roles.like
        x = featurize.hashed_features(judged.numbers, judged.categories, rows, total, options.hash_bits, is_raw)
    else:
        x = featurize.dense_features(judged.numbers, judged.categories, rows)
    y = _targets(table, judged, rows, roles, options)
    if options.hash_bits:
        count, width = x.train.shape
        matrix = CsrMatrix(x.train.reshape(-1), np.arange(count + 1) * width, np.zeros(count))
        dataset, leaks = sparse_dataset(name, matrix, y, rows, 1 << options.hash_bits), tuple[str, ...]()
    else:
        dataset = Dataset(name, x.train, y.train, x.test, y.test, (x.train.shape[1],), y.classes, target_unit=y.unit)
        dataset = split_off_validation(dataset, rows.held)
        leaks = featurize.leakage_warnings(x.train, y.train.reshape(len(y.train), -1)[:, 0], x.names, x.columns)
    sizes = f"{counted(len(rows.train), 'row')} for training, {len(rows.others) - rows.held:,} for testing"
    sizes += f", {x.description}" + (f", {rows.held:,} for validation" if rows.held else "")
    notes = [f"{Path(table).name}: {sizes}"]
    if unlabelled := total - len(rows.train) - len(rows.others):
        notes.append(f"rows without a label are left out: {unlabelled:,}")
    if judged.keys is not None and judged.keys.by == "time":
        notes.append(f"the test rows are the latest by {printable(judged.keys.column)!r}")
    warnings = _column_warnings(judged.guesses)
    if (earlier := (roles.like or {}).get("split")) and earlier["name"] not in (roles.group, roles.time):
        flag = f"--{earlier['by']}-column {quoted(earlier['name'])}"
        warnings.insert(0, f"the checkpoint's run had {flag}; without it the test rows include rows that it learnt from")
    return dataset._replace(
        warnings=(*warnings, *y.warnings, *x.warnings, *leaks),
        notes=(*notes, *_list_columns(judged.guesses, x.reasons, roles)),
        encoding=featurize.table_encoding(x.encoding, y.encoding) | _reading_fields(judged.keys, roles, options),
        sample_weights=None if judged.weights is None else _normalized(table, judged.weights[rows.train]),
    )


def _normalized(table: str, weights: Array) -> Array:
    """Return the weights of the training rows with the mean 1. Raises: DataError."""
    if not weights.any():
        raise DataError(f"{table}: all training rows have the weight 0; expected at least one larger weight")
    weights = weights / weights.max()
    return weights / weights.mean()


def _reading_fields(keys: SplitKeys | None, roles: ColumnRoles, options: DataOptions) -> dict[str, Any]:
    """Return the fields of an encoding by which predictions read and split a table as training did."""
    fields: dict[str, Any] = {"hash_bits": options.hash_bits, "impute": options.impute, "split": keys and keys.fields}
    fields |= {"no_header": not options.has_header, "text_encoding": options.encoding}
    is_older = roles.like is not None and "missing" not in roles.like and not options.missing
    return {key: value for key, value in fields.items() if value} | ({} if is_older else {"missing": [*(options.missing or ())]})


def _list_columns(guesses: Mapping[str, Guess], reasons: Mapping[str, str], roles: ColumnRoles) -> list[str]:
    """Return a line for each column: its name, its kind, and the reason. A wide table's plain numbers share a line."""
    rows = list[tuple[str, str, list[str]]]()
    for name, entry in guesses.items():
        kind = "label" if name in roles.labels else "left out" if entry.kind == "ignore" else entry.kind
        rows.append((printable(name if len(name) <= 40 else f"{name[:37]}..."), kind, [reasons.get(name, ""), entry.reason]))
    lines = [(name, kind, "; ".join(filter(None, reason))) for name, kind, reason in rows]
    plain = [name for name, kind, reason in lines if kind == "number" and reason in ("", "as in the checkpoint")]
    if len(plain) > 20:
        others = [line for line in lines if line[1] != "number" or line[2] not in ("", "as in the checkpoint")]
        lines = [(counted(len(plain), "column"), "number", name_list(plain)), *others]
    if hidden := [line for line in lines[_LISTED_COLUMNS:] if line[1] != "label"]:
        kinds = ", ".join(
            f"{sum(line[1] == kind for line in hidden):,} {kind}" for kind in dict.fromkeys(line[1] for line in hidden)
        )
        labelled = [line for line in lines[_LISTED_COLUMNS:] if line[1] == "label"]
        lines = [*lines[:_LISTED_COLUMNS], (counted(len(hidden), "more column"), "", kinds), *labelled]
    lines.insert(0, ("column", "read as", "(--columns NAME=number, category, date or ignore changes this)"))
    width = max(len(name) for name, _, _ in lines)
    return [f"  {name:<{width}}  {kind:<8}  {reason}".rstrip() for name, kind, reason in lines]
