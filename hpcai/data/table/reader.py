"""Tables: CSV with named columns of numbers and categories. A model predicts one of the columns, the label."""

from __future__ import annotations

import csv
import io
from collections.abc import Sequence
from functools import partial
from itertools import chain, islice, pairwise
from pathlib import Path
from typing import Literal, NamedTuple, TextIO

import numpy as np

from hpcai.core.memory import available
from hpcai.core.text import counted, quoted
from hpcai.core.xp import Array
from hpcai.data import sparse
from hpcai.data.dataset import Dataset, hold_out
from hpcai.data.files import opened
from hpcai.data.npz import load as load_npz  # noqa: F401  which was here
from hpcai.data.preprocessing import MAX_CLASSES, MAX_REQUESTED_CLASSES, Targets, Task, class_targets, make_targets
from hpcai.data.sparse import CsrMatrix, RowSplit
from hpcai.data.table import cells as table_cells
from hpcai.data.table import featurize as columns
from hpcai.data.table import featurize as hashed
from hpcai.data.table.cells import Cells
from hpcai.data.table.csv_text import (
    Header,
    TextBlock,
    fraction_read,
    list_columns,
    normalize_name,
    open_text,
    read_blocks,
    read_header,
)
from hpcai.data.table.featurize import dense_features, imputation_notes, leakage_warnings, sort_codes, table_encoding
from hpcai.data.table.schema import ColumnKind, LabelKindMismatch, Schema, is_missing, is_number
from hpcai.data.validation import Validation, split_off_validation, validation_split
from hpcai.errors import DataError

MAX_CATEGORIES = 1_000
"""The limit for different values of a column of categories: each value becomes a feature."""

MIN_ROWS = 5
"""The least number of rows, as a fifth of them is for testing."""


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
    """Read a table with a header line. `label` names the column to predict, `ignore` columns to leave out, `categorical` columns
    whose values are names. The file is plain or compressed (see opening.py), UTF-8 or UTF-16, with commas, semicolons, tabs or
    bars between cells.

    Numbers are standardised with the training rows' mean and deviation, categories become one-hot. A fifth of the rows, by a
    fixed shuffle, is for testing; `validation` holds out a share of the others. A label of texts, or of whole numbers with few
    different values, makes a classification, any other label a regression (its target is standardised too). `task` overrides
    this (see targets.py). hash_bits: not 0 for sparse samples, with all features hashed into 2**hash_bits ones (see hashed.py).
    impute: "mean" to take missing numbers for the mean of the training rows, and missing names for a category of their own; rows
    without a label are left out. Otherwise missing cells are refused.

    Raises: DataError that names line and column of a cell, a ragged row, an unknown or duplicate column, or the kind of the file.
    """
    wanted = Asked(
        label if label is None else normalize_name(label),
        {normalize_name(name) for name in ignore},
        {normalize_name(name) for name in categorical},
        task,
        validation,
        hash_bits,
        impute,
    )
    kind: ColumnKind | None = "any" if wanted.label in wanted.categorical else None
    for _ in range(3):
        try:
            with opened(path) as content, open_text(path, content) as (file, notes):
                return _load(path, file, notes, wanted, kind)
        except LabelKindMismatch as other:
            kind = other.kind
    raise AssertionError("a label has been of three kinds")


load_csv = load
"""An earlier name of `load`."""


class Asked(NamedTuple):
    """The options of `load`, with plain names of columns."""

    label: str | None
    ignore: set[str]
    categorical: set[str]
    task: Task | None
    validation: Validation | None
    hash_bits: int
    impute: Literal["mean"] | None


def _load(path: Path, file: TextIO, notes: tuple[str, ...], asked: Asked, kind: ColumnKind | None) -> Dataset:
    head = read_header(
        path, file, [name for name in (asked.label, *sorted(asked.ignore | asked.categorical)) if name is not None]
    )
    _check_asked(path, head.names, asked)
    rest = read_blocks(path, file, head.lines)
    ahead = list(islice(rest, 1))
    first = _first_row(head, ahead)
    places, more = _places(path, head.names, first, asked)
    if asked.impute:
        first = _first_row(head, ahead, head.names.index(str(asked.label))) or first
    plan = _plan(head, places, first, asked, kind)
    cells = table_cells.read_cells(path, plan, chain(ahead, rest), available(), partial(fraction_read, file))
    if cells.rows < MIN_ROWS or len(places) < 2:
        raise DataError(
            f"{path} has {counted(cells.rows, 'row')} and {counted(len(places), 'column')}; "
            f"wanted {MIN_ROWS} rows (a fifth is for testing) and a feature beside the label at least"
        )
    return _dataset(path, plan, cells, asked, (*notes, *head.notes, *more))


def _check_asked(path: Path, names: list[str], asked: Asked) -> None:
    """Raise DataError for columns that do not exist, or that two options name."""
    label, unknown = asked.label, sorted(({asked.label} | asked.ignore | asked.categorical) - {None, *names})  # type: ignore[type-var]
    if label is None or unknown:
        wanted = f"has no column {unknown[0]!r}" if unknown else "needs --label-column COLUMN, the column to predict"
        hint = "; its first line must name them" if any(map(is_number, names)) else ""
        raise DataError(f"{path} {wanted}; its columns are {list_columns(names) or '(none: the file is empty)'}{hint}")
    if label in asked.ignore:
        raise DataError(f"--ignore-columns {label} leaves out the column that --label-column is to predict")
    if both := sorted(asked.ignore & asked.categorical):
        raise DataError(f"column {both[0]!r} is given to both --categorical-columns and --ignore-columns")


def _first_row(head: Header, ahead: list[TextBlock], place: int = -1) -> list[str]:
    """Return the first row of cells, or the first that has something at this place; empty if there is none, or if it does not fit
    the header.
    """
    try:
        rows = csv.reader(io.StringIO("".join(block.text for block in ahead), newline=""), delimiter=head.delimiter)
        found = next((row for row in rows if row and (place < 0 or not is_missing("".join(row[place : place + 1])))), [])
    except csv.Error:
        return []
    return found if len(found) == len(head.names) else []


def _places(path: Path, names: list[str], first: list[str], asked: Asked) -> tuple[list[int], tuple[str, ...]]:
    """Return the positions of the columns to keep, and remarks on others. Raises: DataError for unknown or duplicate names."""
    if _are_data(names, first):
        raise DataError(
            f"{path} begins with {list_columns(names)}, which are numbers, not names of columns; a table wants a line of names first"
        )
    index = names[0] == "" and names.count("") == 1
    places = [place for place, name in enumerate(names) if name not in asked.ignore and not (index and place == 0)]
    at: dict[str, int] = {}
    for place in places:
        name = names[place]
        if not name:
            raise DataError(f"{path}: column {place + 1} of {len(names)} has no name; give it one in the first line")
        if at.setdefault(name, place) != place:
            raise DataError(
                f"{path}: columns {at[name] + 1} and {place + 1} are both called {name!r}; rename one, or leave out both with "
                f"--ignore-columns {quoted(name)}"
            )
    return places, ("its first column, which has no name, is taken for an index and left out",) if index else ()


def _are_data(names: list[str], first: list[str]) -> bool:
    """Return whether the first line is a row of data: numbers above numbers, unless they rise as indices and years do."""
    above = [name for name, cell in zip(names, first, strict=False) if is_number(cell)]
    if not above or not all(map(is_number, above)):
        return False
    whole = [int(name) for name in above if name.isdigit() and len(name) < 20]
    return len(whole) < len(above) or any(after <= before for before, after in pairwise(whole))


def _plan(head: Header, places: list[int], first: list[str], asked: Asked, kind: ColumnKind | None) -> Schema:
    """Return the plan: the kind of each column, the label last. kind: the label's, if known already."""
    where = head.names.index(str(asked.label))
    given = asked.task == "classification" or asked.label in asked.categorical
    if kind is None:
        number = asked.task == "regression" or not first or not first[where].strip() or is_number(first[where])
        kind = "number" if number else "any" if given else "text"
    kinds: dict[int, ColumnKind] = {
        place: "any" if head.names[place] in asked.categorical else "number" for place in places if place != where
    }
    most = dict.fromkeys(kinds, hashed.MAX_HASHED_VALUES if asked.hash_bits else MAX_CATEGORIES)
    most[where] = MAX_REQUESTED_CLASSES if given else MAX_CLASSES
    return Schema(head.names, head.delimiter, kinds | {where: kind}, most, where, given, imputes=asked.impute is not None)


def _dataset(path: Path, plan: Schema, cells: Cells, asked: Asked, notes: tuple[str, ...]) -> Dataset:
    train, test, held = _parted(plan, cells, asked)
    label = plan.names[plan.label]
    try:
        y = _label(plan, cells, asked.task, train, test)
    except DataError as error:
        raise DataError(f"{path} column {label!r}: {error}") from None
    numbers, texts = ([plan.names[p] for p in plan.places(number) if p != plan.label] for number in (True, False))
    notes += imputation_notes(cells.numbers, numbers) if asked.impute else ()
    if unlabelled := cells.rows - len(train) - len(test):
        notes += (f"rows without a label are left out: {unlabelled:,}",)
    if asked.hash_bits:
        rows = RowSplit(train, test, held)
        found = _sparse(path, columns.hashed_features(cells, numbers, texts, rows, asked.hash_bits), y, rows, notes, label)
        return _noted(found, asked)
    x = dense_features(cells, numbers, texts, train, test)
    width = counted(x.train.shape[1], "feature")
    said = f"{path.name}: {counted(len(train), 'row')} for training, {len(test) - held:,} for testing, {width}"
    if held:
        said += f", {held:,} for validation"
    made = Dataset(
        f"csv:{path}",
        x.train,
        y.train,
        x.test,
        y.test,
        (x.train.shape[1],),
        y.classes,
        target_unit=y.unit,
        warnings=(*y.warnings, *x.warnings, *leakage_warnings(x.train, y.train.reshape(-1), x.names, x.columns)),
        notes=(said, *notes, *x.notes, f"label {label!r}: {y.said}"),
        encoding=table_encoding(x.encoding, {"name": label} | y.encoding),
    )
    return _noted(split_off_validation(made, held), asked)


def _noted(made: Dataset, asked: Asked) -> Dataset:
    """Return the data set, whose description says whether rows to be predicted may lack cells."""
    return made._replace(encoding=(made.encoding or {}) | {"impute": asked.impute}) if asked.impute else made


def _sparse(path: Path, x: columns.HashedFeatures, y: Targets, rows: RowSplit, notes: tuple[str, ...], label: str) -> Dataset:
    """Return a table's rows as sparse samples."""
    count, width = x.cells.shape
    matrix = CsrMatrix(x.cells.reshape(-1), np.arange(count + 1) * width, np.zeros(count))
    said = f"{path.name}: {counted(len(rows.train), 'row')} for training, {len(rows.others) - rows.held:,} for testing; {x.said}"
    return sparse.sparse_dataset(f"csv:{path}", matrix, y, rows, 1 << x.bits)._replace(
        warnings=(*y.warnings, *x.warnings),
        notes=(said, *notes, f"label {label!r}: {y.said}"),
        encoding=table_encoding(x.encoding, {"name": label} | y.encoding) | {"hash_bits": x.bits},
    )


def _parted(plan: Schema, cells: Cells, asked: Asked) -> tuple[Array, Array, int]:
    """Return the rows for training, the rows for testing followed by the rows for validation, and the number of rows for
    validation. Nothing is measured on rows for testing or validation. Raises: DataError if rows of one kind have no label.
    """
    train, test = hold_out(cells.rows)
    number = plan.kinds[plan.label] == "number"
    labels = cells.numbers[:, -1] if number else cells.codes[-1]
    if plan.imputes:
        labelled = ~np.isnan(labels) if number else np.array([value != "" for value in cells.values[-1]])[labels]
        train, test = train[labelled[train]], test[labelled[test]]
        if not len(train) or not len(test):
            said = counted(int(np.count_nonzero(labelled)), "row")
            raise DataError(f"column {plan.names[plan.label]!r}: {said} with a label, too few to learn from and to test")
    if asked.validation is None:
        return train, test, 0
    stratified = None if asked.task == "regression" else labels[train]
    kept, held = validation_split(len(train), asked.validation, stratified)
    return train[kept], np.concatenate([test, train[held]]), len(held)


def _label(plan: Schema, cells: Cells, task: Task | None, train: Array, test: Array) -> Targets:
    kind = plan.kinds[plan.label]
    if kind == "number":
        found = make_targets(cells.numbers[train, -1], cells.numbers[test, -1], task)
        if found.classes and cells.has_codes:
            raise LabelKindMismatch("any")
        return found
    codes, values = cells.codes[-1], cells.values[-1]
    if kind == "whole":
        exact = np.array([int(value or 0) for value in values], object)[codes]
        return make_targets(exact[train], exact[test], "classification" if plan.classes else task)
    order = sort_codes(values, [code for code, value in enumerate(values) if value])  # without that of missing labels
    place = np.zeros(len(values), np.int64)
    place[order] = np.arange(len(order))
    place = place[codes]
    return class_targets(place[train], place[test], [values[i] for i in order], plan.classes)
