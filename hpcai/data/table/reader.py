"""Reads a CSV table as a data set. Its named columns hold numbers or categories, and a model predicts one column, the label."""

from __future__ import annotations

import csv
import io
from collections.abc import Sequence
from functools import partial
from itertools import chain, islice, pairwise
from pathlib import Path
from typing import Literal

import numpy as np

from hpcai.core.memory import available
from hpcai.core.text import counted, quoted
from hpcai.data.dataset import Dataset, hold_out
from hpcai.data.files import opened
from hpcai.data.options import DataOptions
from hpcai.data.preprocessing import MAX_CLASSES, MAX_REQUESTED_CLASSES, Targets, Task, class_targets, make_targets
from hpcai.data.sparse import CsrMatrix, RowSplit, sparse_dataset
from hpcai.data.table import featurize
from hpcai.data.table.cells import Cells, LabelColumn, read_cells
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
from hpcai.data.table.schema import ColumnKind, Schema, is_missing, is_number
from hpcai.data.validation import Validation, split_off_validation, validation_split
from hpcai.errors import DataError

MAX_CATEGORIES = 1_000
"""The limit for different values in a categorical column, since each value becomes a feature."""

MIN_ROWS = 5
"""The smallest table: a fifth of the rows is for testing."""


def read_table(path: Path, options: DataOptions) -> Dataset:
    """Read a table with a header line, in one pass.

    The file is plain or compressed (see files.py), UTF-8 or UTF-16, with commas, semicolons, tabs or bars between cells.

    Numbers are standardised with the mean and deviation of the training rows, and categories become one-hot. A fifth of the rows,
    chosen by a fixed shuffle, is for testing; validation rows come from the remaining rows. Labels that are texts, or integers
    with few different values, are classes. Other labels are regression targets, and are standardised too.

    Raises: DataError that names line and column of a cell, a ragged row, an unknown or duplicate column, or the file's format.
    """
    options = options._replace(
        label=options.label and normalize_name(options.label),
        ignore={normalize_name(name) for name in options.ignore},
        categorical={normalize_name(name) for name in options.categorical},
    )
    with opened(path) as content, open_text(path, content) as (file, notes):
        named = [name for name in (options.label, *options.ignore, *options.categorical) if name is not None]
        header = read_header(path, file, named)
        _check_column_options(path, header.names, options)
        blocks = read_blocks(path, file, header.lines)
        first_block = list(islice(blocks, 1))
        positions, index_notes = _select_columns(path, header.names, _first_row(header, first_block), options)
        schema = _guess_schema(header, positions, first_block, options)
        cells = read_cells(path, schema, chain(first_block, blocks), available(), partial(fraction_read, file))
        if cells.rows < MIN_ROWS or len(positions) < 2:
            raise DataError(
                f"{path} has {counted(cells.rows, 'row')} and {counted(len(positions), 'column')}; "
                f"expected at least {MIN_ROWS} rows (a fifth is for testing) and a feature beside the label"
            )
        return _build_dataset(path, schema, cells, options, (*notes, *header.notes, *index_notes))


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


def _check_column_options(path: Path, names: list[str], options: DataOptions) -> None:
    """Raise DataError for columns that do not exist, or that two options name."""
    label = options.label
    unknown = sorted({name for name in (label, *options.ignore, *options.categorical) if name is not None} - {*names})
    if label is None or unknown:
        problem = f"has no column {unknown[0]!r}" if unknown else "needs --label-column COLUMN, the column to predict"
        hint = "; its first line must name them" if any(map(is_number, names)) else ""
        raise DataError(f"{path} {problem}; its columns are {list_columns(names) or '(none: the file is empty)'}{hint}")
    if label in options.ignore:
        raise DataError(f"--ignore-columns {label} leaves out the column that --label-column is to predict")
    if both := sorted({*options.ignore} & {*options.categorical}):
        raise DataError(f"column {both[0]!r} is given to both --categorical-columns and --ignore-columns")


def _first_row(header: Header, blocks: list[TextBlock], filled: int = -1) -> list[str]:
    """Return the first row, or the first row with a value at position `filled`; empty if it is absent or ragged."""
    try:
        rows = csv.reader(io.StringIO("".join(block.text for block in blocks), newline=""), delimiter=header.delimiter)
        first = next((row for row in rows if row and (filled < 0 or not is_missing("".join(row[filled : filled + 1])))), [])
    except csv.Error:
        return []
    return first if len(first) == len(header.names) else []


def _select_columns(path: Path, names: list[str], first_row: list[str], options: DataOptions) -> tuple[list[int], list[str]]:
    """Return the positions of the columns to read, and notes. Raises: DataError for missing or duplicate names."""
    if _header_is_data(names, first_row):
        raise DataError(
            f"{path} begins with {list_columns(names)}, which are numbers, not names of columns; add a first line with the names"
        )
    has_index = names[0] == "" and names.count("") == 1
    positions = [i for i, name in enumerate(names) if name not in options.ignore and not (has_index and i == 0)]
    by_name: dict[str, int] = {}
    for position in positions:
        name = names[position]
        if not name:
            raise DataError(f"{path}: column {position + 1} of {len(names)} has no name; give it one in the first line")
        if by_name.setdefault(name, position) != position:
            raise DataError(
                f"{path}: columns {by_name[name] + 1} and {position + 1} are both called {name!r}; rename one, or leave out both "
                f"with --ignore-columns {quoted(name)}"
            )
    return positions, ["its first column, which has no name, is taken for an index and left out"] if has_index else []


def _header_is_data(names: list[str], first_row: list[str]) -> bool:
    """Return whether the first line is a row of data: numbers above numbers, unless they rise as indices and years do."""
    above_numbers = [name for name, cell in zip(names, first_row, strict=False) if is_number(cell)]
    if not above_numbers or not all(map(is_number, above_numbers)):
        return False
    integers = [int(name) for name in above_numbers if name.isdigit() and len(name) < 20]
    return len(integers) < len(above_numbers) or any(after <= before for before, after in pairwise(integers))


def _guess_schema(header: Header, positions: list[int], first_block: list[TextBlock], options: DataOptions) -> Schema:
    """Return the schema. Options decide the kinds of the features, and the first label suggests the kind of the label."""
    label = header.names.index(str(options.label))
    row = (options.impute and _first_row(header, first_block, label)) or _first_row(header, first_block)
    force_classes = options.task == "classification" or options.label in options.categorical
    label_kind: ColumnKind = "any" if force_classes else "text"
    if options.label not in options.categorical and (
        options.task == "regression" or not row or not row[label].strip() or is_number(row[label])
    ):
        label_kind = "number"
    kinds: dict[int, ColumnKind] = {
        i: "any" if header.names[i] in options.categorical else "number" for i in positions if i != label
    }
    max_values = dict.fromkeys(kinds, featurize.MAX_HASHED_VALUES if options.hash_bits else MAX_CATEGORIES)
    max_values[label] = MAX_REQUESTED_CLASSES if force_classes else MAX_CLASSES
    return Schema(
        header.names, header.delimiter, kinds, max_values, label, label_kind, force_classes, imputes=bool(options.impute)
    )


def _build_dataset(path: Path, schema: Schema, cells: Cells, options: DataOptions, notes: tuple[str, ...]) -> Dataset:
    assert cells.label is not None
    rows, y = _split_and_encode(path, cells.label, options)
    if y.classes and cells.label.is_ambiguous():
        cells.label.reinterpret("any")
        rows, y = _split_and_encode(path, cells.label, options)
    numeric, categorical = ([schema.names[i] for i in schema.positions(numeric)] for numeric in (True, False))
    notes += featurize.imputation_notes(cells.numbers, numeric) if options.impute else ()
    if unlabelled := cells.rows - len(rows.train) - len(rows.others):
        notes += (f"rows without a label are left out: {unlabelled:,}",)
    summary = f"{path.name}: {counted(len(rows.train), 'row')} for training, {len(rows.others) - rows.held:,} for testing"
    label_note, label_encoding = f"label {options.label!r}: {y.description}", {"name": options.label} | y.encoding
    imputation = {"impute": options.impute} if options.impute else {}  # lets rows to be predicted have missing cells too

    if options.hash_bits:
        hashed = featurize.hashed_features(cells, numeric, categorical, rows, options.hash_bits)
        count, width = hashed.cells.shape
        matrix = CsrMatrix(hashed.cells.reshape(-1), np.arange(count + 1) * width, np.zeros(count))
        return sparse_dataset(f"csv:{path}", matrix, y, rows, 1 << options.hash_bits)._replace(
            warnings=(*y.warnings, *hashed.warnings),
            notes=(f"{summary}; {hashed.description}", *notes, label_note),
            encoding=featurize.table_encoding(hashed.encoding, label_encoding) | {"hash_bits": options.hash_bits} | imputation,
        )

    x = featurize.dense_features(cells, numeric, categorical, rows.train, rows.others)
    summary += f", {counted(x.train.shape[1], 'feature')}" + (f", {rows.held:,} for validation" if rows.held else "")
    dataset = Dataset(
        f"csv:{path}",
        x.train,
        y.train,
        x.test,
        y.test,
        (x.train.shape[1],),
        y.classes,
        target_unit=y.unit,
        warnings=(*y.warnings, *x.warnings, *featurize.leakage_warnings(x.train, y.train.reshape(-1), x.names, x.columns)),
        notes=(summary, *notes, *x.notes, label_note),
        encoding=featurize.table_encoding(x.encoding, label_encoding) | imputation,
    )
    return split_off_validation(dataset, rows.held)


def _split_and_encode(path: Path, column: LabelColumn, options: DataOptions) -> tuple[RowSplit, Targets]:
    """Split the labelled rows, and encode their labels. Raises: DataError if training or test rows have no valid labels."""
    labels, values, schema = column.to_array(), list(column.vocabulary.by_value), column.checks.schema
    train, others = hold_out(len(labels))
    if schema.imputes:
        labelled = ~np.isnan(labels) if column.kind == "number" else np.array([value != "" for value in values])[labels]
        train, others = train[labelled[train]], others[labelled[others]]
        if not len(train) or not len(others):
            count = counted(int(np.count_nonzero(labelled)), "row")
            raise DataError(f"column {options.label!r}: {count} with a label, too few to learn from and to test")
    rows = RowSplit(train, others, 0)
    if options.validation is not None:
        kept, held = validation_split(len(train), options.validation, None if options.task == "regression" else labels[train])
        rows = RowSplit(train[kept], np.concatenate([others, train[held]]), len(held))
    try:
        if column.kind == "number":
            return rows, make_targets(labels[rows.train], labels[rows.others], options.task)
        if column.kind == "integer":
            exact = np.array([int(value or 0) for value in values], object)[labels]
            task = "classification" if schema.force_classes else options.task
            return rows, make_targets(exact[rows.train], exact[rows.others], task)
        order = featurize.sort_codes(values, [code for code, value in enumerate(values) if value])  # "" is a missing label
        class_of_code = np.zeros(len(values), np.int64)
        class_of_code[order] = np.arange(len(order))
        classes, names = class_of_code[labels], [values[code] for code in order]
        return rows, class_targets(classes[rows.train], classes[rows.others], names, schema.force_classes)
    except DataError as error:
        raise DataError(f"{path} column {options.label!r}: {error}") from None
