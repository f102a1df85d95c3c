"""Applies the training encoding (columns, scales, categories) to new rows, for predictions.

A table is read in blocks of some thousand rows, so that any number of rows takes little memory.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from fnmatch import fnmatchcase
from functools import cache, partial
from pathlib import Path
from typing import Any

import numpy as np

from hpcai.common.text import counted, printable
from hpcai.common.xp import Array
from hpcai.data.dataset import Chunk, ReadChunk, merged_unseen
from hpcai.data.encoding.preprocessing import (
    MAX_DEVIATIONS,
    MAX_EXACT,
    encoded,
    label_columns,
    parse_integer,
    scale_of,
)
from hpcai.data.encoding.spec import class_positions
from hpcai.data.table import cells, columns, featurize, formats, guess, parts, splits
from hpcai.data.table.cells import Cells, CodedTexts, Notation, quote_cell
from hpcai.data.table.csv_text import codec_name
from hpcai.data.table.formats import OpenTable, TableReading
from hpcai.data.table.guess import SEMICOLONS, DecimalMark, Guess
from hpcai.data.table.layout import CHECKED_TOTAL, COMMENT, RowBlock, reads_verbatim
from hpcai.data.table.names import (
    find_columns,
    has_class_names,
    header_scorer,
    holds_dates,
    list_columns,
    match_names,
    normalize_name,
    source_name,
    unique_names,
)
from hpcai.data.table.split_record import (
    ROWS,
    TEST_FRACTION_FIELD,
    SplitRecord,
    are_same_rows,
    checksum,
    signatures,
)
from hpcai.errors import DataError

Encoding = Mapping[str, Any]
"""A checkpoint's description of columns and label (see featurize.table_encoding)."""

SKIP_LABELS = "leave labels unread (--no-labels, in Python labels=False)"
"""Advice for rows to be predicted whose labels are missing or unknown to the model."""


_SIGNED_ROWS = 2048
"""Signatures are computed for this many rows at a time, since one-hot features take much memory."""

Where = Callable[[int, str], str]
"""where(row, column) names a cell in a message."""

Unseen = dict[str, list[str]]
"""By column, the values that training did not see."""


def _in_batch(row: int, column: str) -> str:
    return f"column {printable(column)!r}, row {row + 1}"


def _in_sample(row: int, column: str) -> str:
    """Name only the column, for a caller that finds the sample itself."""
    return f"column {printable(column)!r}"


class RowEncoder:
    """Reads columns, which are cells or numpy arrays, as training did.

    Args:
        encoding: the checkpoint's.
        notations: of the columns whose notation differs from that in training.
    """

    def __init__(self, encoding: Encoding, notations: Mapping[str, Notation] = {}):
        self.encoding = encoding
        self.notations = notations
        self.missing = encoding.get("missing", ())
        self.numeric = [column for column in encoding["columns"] if column["kind"] == "number"]
        self.categorical = [
            column for column in encoding["columns"] if column["kind"] == "categories"
        ]
        self.scale = scale_of(self.numeric)

    def features(
        self, by_name: Mapping[str, Cells], rows: int, where: Where
    ) -> tuple[Callable[[Any], Array], Unseen]:
        """Return a function from row indices to the model's inputs, and the unseen values.

        Raises: DataError.
        """
        raw = self.numbers(by_name, rows, where)
        standardized = self.scale.apply(raw)
        is_in_range = np.abs(standardized) < MAX_DEVIATIONS
        if not is_in_range.all():
            row, column = np.argwhere(~is_in_range)[0]
            cell = where(int(row), source_name(self.numeric[column]))
            raise DataError(f"{cell}: {raw[row, column]} is beyond any scale of the training rows")
        if "hash_bits" in self.encoding:
            return self.hashed(by_name, standardized).__getitem__, {}
        features, width, unseen = self.one_hot(by_name)

        def inputs(index: Any) -> Array:
            return with_one_hot(
                standardized[index], [column[index] for column in features], width, np.float32
            )

        return inputs, unseen

    def values(self, column: Encoding, column_cells: Cells, where: Where) -> Array:
        """Parse a column as numbers, or its dates as seconds. Missing cells become NaN.

        Raises: DataError.
        """
        name = source_name(column)
        is_date = holds_dates(column)
        notation = self.notations.get(name) or Notation.of(column, self.missing)
        parse = cells.dates if is_date else cells.numbers
        values, invalid = parse(column_cells, notation)
        if invalid.any():
            row = int(invalid.argmax())
            if is_date and not parse(column_cells, notation._replace(zone="")).invalid[row]:
                expected = f"{cells.describe_zone(notation.zone)}, as in training"
            elif is_date:
                expected = "a date that shows the order of day and month, such as 2024-12-31"
            elif notation.unit:
                expected = f"a number in {notation.unit}, as in training"
            else:
                expected = "a number, as in training"
            actual = quote_cell(cells.cell_at(column_cells, row))
            raise DataError(f"{where(row, name)}: expected {expected}, got {actual}; correct it")
        if notation.unit == "%" and "mean" in column:
            # a spreadsheet saves 46% as 0.46, but a person may write 46
            tolerance = 10 * column["deviation"] + abs(column["mean"])
            is_far = np.abs(values - column["mean"]) > tolerance
            suspects = np.flatnonzero(is_far & ~cells.matches(column_cells, "%"))
            if len(suspects):
                row = int(suspects[0])
                number = values[row]
                raise DataError(
                    f"{where(row, name)}: expected a percentage, got {number:g}; write "
                    f"{number:g}% or {number / 100:g}"
                )
        return values

    def numbers(self, by_name: Mapping[str, Cells], rows: int, where: Where) -> Array:
        """Return the numeric features before scaling, (rows, columns) f64. Raises: DataError."""
        x = np.empty((rows, len(self.numeric)))
        seconds = dict[str, Array]()
        copied_columns = list[int]()
        for i, column in enumerate(self.numeric):
            name = source_name(column)
            source = by_name[name]
            is_numeric_array = isinstance(source, np.ndarray) and source.dtype.kind in "buif"
            if "date" in column:
                if name not in seconds:
                    seconds[name] = self.values(column, _as_cells(source), where)
                x[:, i] = cells.date_part(seconds[name], column["part"])
            elif is_numeric_array and "unit" not in column:
                x[:, i] = source
                copied_columns.append(i)
            else:
                x[:, i] = self.values(column, _as_cells(source), where)
        x[:, copied_columns], infinite = cells.finite_numbers(x[:, copied_columns], self.missing)
        if infinite.any():
            row, position = np.argwhere(infinite)[0]
            cell = where(int(row), self.numeric[copied_columns[position]]["name"])
            raise DataError(f"{cell}: expected a number, as in training, got infinity; correct it")
        if "impute" not in self.encoding and np.isnan(x).any():
            row, position = np.argwhere(np.isnan(x))[0]
            cell = where(int(row), source_name(self.numeric[position]))
            raise DataError(
                f"{cell}: expected a number, got a missing value; fill it, leave its row out, or "
                "train with --impute mean"
            )
        return x

    def one_hot(self, by_name: Mapping[str, Cells]) -> tuple[list[Array], int, Unseen]:
        """Look up the categories of the categorical columns.

        Returns: for each such column, each row's feature index or -1; the total number of
            features; and the values that training did not see.
        """
        features = list[Array]()
        unseen = Unseen()
        width = len(self.numeric)
        for column in self.categorical:
            codes, values = cells.texts(_as_cells(by_name[column["name"]]))
            index = cells.match(values, column["values"], self.missing)
            features.append(np.where(index < 0, -1, width + index)[codes])
            width += len(column["values"])
            unknown = [values[code] for code in np.flatnonzero(index < 0)]
            if unknown and (named := cells.unseen_values(unknown, column)):
                unseen[column["name"]] = named
        return features, width, unseen

    def hashed(self, by_name: Mapping[str, Cells], z: Array) -> Array:
        """Return the sparse cells of the rows. z: their standardized numbers."""
        is_raw = reads_verbatim(self.encoding)
        numeric = [column["name"] for column in self.numeric]
        keys = {}
        for column in self.encoding["columns"]:
            if column["kind"] == "hashed":
                name = column["name"]
                source = _as_cells(by_name[name])
                texts = cells.texts(source) if is_raw else cells.categories(source, self.missing)
                keys[name] = featurize.hashed_keys(texts, column, is_raw)
        return featurize.hashed_cells(z, numeric, keys, self.encoding["hash_bits"])

    def targets(self, by_name: Mapping[str, Cells], where: Where) -> tuple[Array, Array]:
        """Return the encoded labels, and whether each row has one.

        Raises: DataError for a label that the model cannot give.
        """
        label = self.encoding["label"]
        if label["kind"] != "classes":
            parsed = [
                self.values(column, by_name[column["name"]], where)
                for column in label_columns(label)
            ]
            values = np.stack(parsed, 1)
            return encoded(np.nan_to_num(values), label), ~np.isnan(values).any(1)
        coded = cells.texts(by_name[label["name"]])
        index = self._classes(label, coded)
        unknown = (coded.values[code] for code in np.flatnonzero(index < 0))
        if text := next((text for text in unknown if cells.canonical_form(text, self.missing)), ""):
            cell = where(coded.first_row(text), label["name"])
            classes = list_columns([str(value) for value in label["values"][:5]])
            if len(label["values"]) > 5:
                classes += ", ..."
            raise DataError(
                f"{cell}: {quote_cell(text)} is none of the model's classes "
                f"({classes}); correct it, or {SKIP_LABELS}"
            )
        return index[coded.codes], (index >= 0)[coded.codes]

    def _classes(self, label: Encoding, coded: CodedTexts) -> Array:
        """Return the class of each distinct label, or -1."""
        known = label["values"]
        if has_class_names(label):
            is_absent = [
                value not in known and not cells.canonical_form(value) for value in coded.values
            ]
            index = cells.match(coded.values, [*map(str, known)])
            unknown = np.flatnonzero(index < 0)
            index[unknown] = class_positions([coded.values[code] for code in unknown], known)
            return np.where(is_absent, -1, index)
        notation = self.notations.get(label["name"]) or Notation.of(label, self.missing)
        numbers = cells.numbers(cells.from_objects(coded.values), notation).values.tolist()
        index_of = {value: index for index, value in enumerate(known)}
        classes = []
        for text, number in zip(coded.values, numbers, strict=True):
            # A float cannot tell such large integers apart.
            integer = parse_integer(text) if abs(number) >= MAX_EXACT else None
            classes.append(index_of.get(number if integer is None else integer, -1))
        return np.array(classes, np.int64)


def _as_cells(column: Any) -> Cells:
    return cells.from_array(column) if isinstance(column, np.ndarray) else column


def source_columns(encoding: Encoding, names: Collection[str]) -> dict[str, str]:
    """Map each column of an encoding to the batch's column for it; address holds address.city.

    Raises: DataError that names a missing column.
    """
    written = {normalize_name(name): name for name in names}
    wanted = dict.fromkeys(map(source_name, encoding["columns"]))
    found = match_names(wanted, written)
    for column in wanted:
        if column not in found:
            parents = [
                name for name in written if name not in wanted and column.startswith(f"{name}.")
            ]
            if not parents:
                raise _no_column("the table", column, [*names])
            found[column] = max(parents, key=len)
    return {column: written[found[column]] for column in wanted}


def _no_column(table: str, column: str, names: Sequence[str]) -> DataError:
    return DataError(
        f"{table} has no column {printable(column)!r}, which the model was trained on; its "
        f"columns are {list_columns(names)}"
    )


def feature_encoder(encoding: Encoding) -> Callable[[Mapping[str, Array]], tuple[Array, Unseen]]:
    """Return a function from a batch of numpy columns to the model's inputs and the unseen values.

    It raises DataError.
    """
    encoder = RowEncoder(encoding)

    @cache
    def find(names: tuple[str, ...]) -> tuple[dict[str, str], list[str]]:
        """Return `source_columns`, and those columns that are fields of a column of dicts."""
        sources = source_columns(encoding, names)
        nested = [
            column
            for column, name in sources.items()
            if column.startswith(f"{normalize_name(name)}.")
        ]
        return sources, nested

    def encode(batch: Mapping[str, Array]) -> tuple[Array, Unseen]:
        """Return the model's inputs for a batch, and the values that training did not see."""
        sources, nested = find(tuple(batch))
        by_name = {column: batch[name] for column, name in sources.items()}
        if arrays := [column for column, values in by_name.items() if values.ndim > 1]:
            raise DataError(
                f"column {arrays[0]!r}: expected single values, as in training, got arrays; give "
                "the files as csv:PATH"
            )
        rows = len(next(iter(by_name.values())))
        fields = formats.flat_arrays({sources[column]: by_name[column] for column in nested})
        for column in nested:
            if by_name[column].dtype != object:
                raise _no_column("the table", column, [*batch])
            by_name[column] = fields.get(column, np.full(rows, None))
        take, unseen = encoder.features(by_name, rows, _in_batch if rows > 1 else _in_sample)
        return take(slice(None)), unseen

    return encode


class Table:
    """A table, read for a model that was trained on a table with the same columns."""

    def __init__(
        self,
        source: Any,
        encoding: Encoding,
        labeled: bool = True,
        *,
        name: str = "data",
        subset: str = "all",
        keep: Sequence[str] = (),
        decimal: str = "",
        text_encoding: str = "",
    ):
        """Open a file, a DataFrame, or the files of each split (parts.SplitFiles).

        Args:
            labeled: whether to read the label, if the table has that column.
            name: of a DataFrame or of several files, in messages.
            subset: "all" rows, or those that training took for "test" or "train".
            keep: columns, or patterns of their names, whose cells the chunks include.
            decimal, text_encoding: as the options of training, if the file needs them.
        Raises: DataError that names a missing column.
        """
        self.encoding = encoding
        self.subset = subset
        self.features = [*dict.fromkeys(map(source_name, encoding["columns"]))]
        labels = [column["name"] for column in label_columns(encoding["label"])]
        split = [encoding["split"]["name"]] if "split" in encoding and subset != "all" else []
        expected = {*self.features, *labels, *split}

        def open_one(one: Any) -> OpenTable:
            """Open one file or DataFrame, with the column and class names of training."""
            table = _open(one, name, encoding, expected, subset, bool(keep), text_encoding)
            table = table.named_like(expected)
            has_names = has_class_names(encoding["label"])
            return table.with_class_names(labels[0]) if has_names else table

        if isinstance(source, Mapping):
            opened = parts.open_parts(source, open_one)
            usable = [part for part in opened if subset == "all" or parts.is_usable(part, labels)]
            self.table = parts.join(name, usable or opened, {*self.features, *split})
        else:
            self.table = open_one(source)
        self.position = {column: i for i, column in enumerate(self.table.names)}
        has_labels = all(label in self.position for label in labels)
        self.labels = labels if labeled and has_labels else []
        self.record = SplitRecord(**encoding.get(ROWS, {}))
        # The split depends on the labels if training dropped unlabeled rows, or used strata.
        dropped_unlabeled = subset != "all" and "impute" in encoding
        was_stratified = subset == "train" and self.record.strata is not None
        self.splits_by_labels = dropped_unlabeled or was_stratified
        self.split_labels = labels if self.splits_by_labels and has_labels else []
        self._require_columns([*self.features, *self.labels, *split])
        has_numbers = any(column["kind"] == "number" for column in encoding["columns"])
        if self.table.rows == "data" and subset == "all" and not has_numbers and not self.labels:
            # a missing category is a category, so any row can be predicted
            self.table = self.table._replace(rows="empty")
        self.kept = kept_columns(self.table.name, unique_names(self.table.header.names), keep)
        kept = {column: self.table.aliases.get(column, column) for column in self.kept}
        needed = {*self.features, *self.labels, *self.split_labels, *split, *kept.values()}
        head, _ = columns.read_head(self.table, needed, rows=1)
        self.no_rows = {
            column: cells.decode_dictionary(head[alias][:0]) for column, alias in kept.items()
        }
        self.notations = self._notations(head, decimal)
        self.encoder = RowEncoder(encoding, self.notations)

    def _require_columns(self, needed: Sequence[str]) -> None:
        """Raise DataError if a column is absent, or is repeated though it was not in training."""
        table = self.table
        counts = Counter(table.aliases.get(column, column) for column in table.header.names)
        for column in needed:
            if column not in self.position:
                raise _no_column(table.name, column, table.names)
            if counts[column] > 1 and column not in self.encoding.get("repeated", ()):
                raise DataError(
                    f"{table.name} has two columns {printable(column)!r}; rename the one that "
                    "training did not have"
                )

    def _notations(self, head: Mapping[str, Cells], decimal: str) -> dict[str, Notation]:
        """Detect this table's notation of numbers and dates, which may differ from training's."""
        described = [
            *self.encoding["columns"],
            *label_columns(self.encoding["label"]),
            self.encoding.get("split", {"name": ""}),
        ]
        read = {source_name(column): column for column in described if source_name(column) in head}
        trained = {
            name: Notation.of(column, self.encoding.get("missing", ()))
            for name, column in read.items()
        }
        dates = [name for name, column in read.items() if holds_dates(column)]
        numeric = {
            name: head[name]
            for name, column in read.items()
            if name not in dates
            and column["kind"] in ("number", "classes")
            and not has_class_names(column)
        }
        # Only a training table with semicolons has said what 516.723 means among semicolons.
        are_semicolons_new = self.table.delimiter == ";" and SEMICOLONS not in self.encoding
        known = {
            name: trained[name]
            for name in numeric
            if trained[name].decimal == "," or not are_semicolons_new or self.subset != "all"
        }
        marks = guess.decimal_marks(numeric, self.table.delimiter, known)
        if decimal:
            marks = dict.fromkeys(marks, DecimalMark(decimal))
        notations = {
            name: trained[name]._replace(decimal=mark.mark) for name, mark in marks.items()
        }
        problems = [guess.decimal_problem(name, mark) for name, mark in marks.items()]
        for name in dates:
            date = guess.as_date(name, head[name], trained[name], required=True) or Guess("date")
            # If all cells parse and there is still a problem, it is the order of day and month.
            is_ambiguous = (
                date.problem is not None
                and not cells.dates(head[name], date.notation).invalid.any()
            )
            order = "" if is_ambiguous else (date.notation.order or trained[name].order)
            notations[name] = trained[name]._replace(order=order)
        if problem := next(filter(None, problems), None):
            raise DataError(
                f"{self.table.name} column {printable(problem.column)!r}: {problem.text}"
            )
        return notations

    def parts(self) -> Iterator[ReadChunk]:
        """Yield a reader for each chunk; the chunks depend only on the table. Raises: DataError."""
        if self.subset == "all":
            yield from (partial(self._read, read) for read in self.table.blocks())
            return
        lengths, selected = self._selected_rows()
        begins = np.cumsum([0, *lengths])
        for begin, end, read in zip(begins, begins[1:], self.table.blocks(), strict=False):
            numbers = selected[np.searchsorted(selected, begin) : np.searchsorted(selected, end)]
            yield partial(self._read, read, numbers, int(begin))

    def _cells(self, block: RowBlock) -> tuple[Where, dict[str, Cells]]:
        """Return a function that names a block's cell in messages, and its cells by column."""

        def where(row: int, column: str) -> str:
            return f"{self.table.name} {block.locate(row)}, column {printable(column)!r}"

        return where, dict(zip(self.position, block.columns, strict=True))

    def _selected_rows(self) -> tuple[list[int], Array]:
        """Return each block's length, and the sorted rows that training put into the subset."""
        split = self.encoding.get("split")
        present = []
        targets = []
        keys = []
        row_signatures = []
        for read in self.table.blocks():
            block = read()
            where, by_name = self._cells(block)
            has_label = np.ones(block.rows, bool)
            if self.split_labels:
                target, has_label = self.encoder.targets(by_name, where)
                targets.append(target)
            present.append(has_label)
            if split and split["by"] == "group":
                keys.append(cells.encode_texts(by_name[split["name"]]))
            elif split:
                keys.append(self.encoder.values(split, by_name[split["name"]], where))
            inputs, _ = self.encoder.features(by_name, block.rows, where)
            for begin in range(0, block.rows or 1, _SIGNED_ROWS):
                row_signatures.append(signatures(inputs(slice(begin, begin + _SIGNED_ROWS))))

        by = None
        if split and split["by"] == "group":
            by = splits.group_keys(split["name"], cells.texts(cells.concatenate(keys)))
        elif split:
            by = splits.SplitKeys("time", split["name"], np.concatenate(keys))
        all_targets = np.concatenate(targets) if targets else None
        fraction = self.encoding.get(TEST_FRACTION_FIELD)
        has_label = np.concatenate(present)
        selected = self.record.select(self.subset, has_label, by, all_targets, fraction)
        self._require_same_rows(checksum(np.concatenate(row_signatures)[selected]))
        return [*map(len, present)], selected

    def _require_same_rows(self, actual: Sequence[float]) -> None:
        """Raise DataError unless the rows with this checksum can be those of training."""
        expected = self.record.test if self.subset == "test" else self.record.train
        if expected and are_same_rows(expected, actual):
            return
        if self.splits_by_labels and not self.split_labels:
            problem = (
                f"they depend on the column {printable(self.encoding['label']['name'])!r}, which "
                "it lacks; add it"
            )
        elif expected:
            expected_rows, actual_rows = expected[0], actual[0]  # a checksum starts with its count
            got = "as many with other cells" if expected_rows == actual_rows else f"{actual_rows:,}"
            rows = counted(int(expected_rows), "row")
            problem = (
                f"expected the {rows} of training, got {got}; give the table as training read it"
            )
        else:
            return
        raise DataError(
            f"{self.table.name}: cannot find the rows for --rows {self.subset}: {problem}, or "
            "take --rows all"
        )

    def _read(
        self, read: Callable[[], RowBlock], numbers: Array | None = None, begin: int = 0
    ) -> Chunk:
        """Read a block, or only some of its rows.

        Args:
            read: reads the block.
            numbers: the rows' numbers in the table; None for all.
            begin: the number of the block's first row.
        """
        block = read() if numbers is None else read().select(numbers - begin)
        where, by_name = self._cells(block)
        inputs, unseen = self.encoder.features(by_name, block.rows, where)
        target = None
        if self.labels:
            target, present = self.encoder.targets(by_name, where)
            if not present.all():
                cell = where(int(present.argmin()), ",".join(self.labels))
                raise DataError(f"{cell}: a row has no label; leave it out, or {SKIP_LABELS}")

        def take(index: Array) -> tuple[Array, Array | None]:
            return inputs(index), None if target is None else target[index]

        kept = {
            name: cells.decode_dictionary(by_name[self.table.aliases.get(name, name)])
            for name in self.kept
        }
        return Chunk(block.rows, take, unseen, numbers, kept, block.notes)


def with_one_hot(numbers: Array, features: Sequence[Array], width: int, dtype: Any) -> Array:
    """Return rows of `width` features: the numbers, then a one-hot part per categorical column."""
    x = np.zeros((len(numbers), width), dtype)
    x[:, : numbers.shape[1]] = numbers
    for feature in features:
        x[np.flatnonzero(feature >= 0), feature[feature >= 0]] = 1
    return x


def _open(
    source: Any,
    name: str,
    encoding: Encoding,
    expected: Collection[str],
    subset: str,
    keeps_columns: bool,
    text_encoding: str,
) -> OpenTable:
    """Open a table.

    Each row of a DataFrame gets a prediction, and so does an empty row of a file if cells may be
    missing.

    Args:
        expected: the names of the columns that the model needs.
        keeps_columns: whether other columns are copied to the output.
    """
    marked = [
        column["name"]
        for column in encoding["columns"]
        if any(str(value).startswith(COMMENT) for value in column.get("values", ()))
    ]
    # Test rows come from the table of training. And text of 7 bits would pass for UTF-8.
    trained_encoding = codec_name(encoding.get("text_encoding", ""))
    if subset != "all" or trained_encoding.startswith(("iso2022", "hz", "utf-7")):
        text_encoding = text_encoding or trained_encoding
    reading = TableReading(
        expected=expected,
        marked_columns=marked,
        encoding=text_encoding,
        has_header=not encoding.get("no_header"),
        rows="empty" if "impute" in encoding else "data",
    )
    if subset != "all":
        # These rows come from the table of training, which is read as it was then.
        reading = reading._replace(
            rows="all" if reads_verbatim(encoding) else "data",
            totals_by_name=CHECKED_TOTAL not in encoding,
        )
    if not isinstance(source, Path):
        if subset == "all":
            reading = reading._replace(rows="all")
        needs_all_columns = keeps_columns or subset != "all"
        return formats.open_frame(name, source, reading, None if needs_all_columns else expected)
    if not reading.has_header:  # a program that saves the table again may add the names
        named = formats.open_file(source, reading._replace(has_header=True))
        reading = reading._replace(has_header=header_scorer(expected)(named.header.names) > 0)
    return formats.open_file(source, reading)


def kept_columns(table: str, names: Sequence[str], keep: Sequence[str]) -> list[str]:
    """Return the columns that --keep-columns names. Raises: DataError."""
    kept, patterns = find_columns(keep, names)
    for pattern in patterns:
        matching = [name for name in names if fnmatchcase(name, pattern)]
        matching = matching or [
            name for name in names if fnmatchcase(name.casefold(), pattern.casefold())
        ]
        if not matching:
            raise DataError(
                f"{table} has no column {printable(pattern)!r} to keep; its columns are "
                f"{list_columns(names)}"
            )
        kept += matching
    return [*dict.fromkeys(kept)]


def request_rows(
    encoding: Encoding, inputs: Mapping[str, Array], only_unseen: bool = False
) -> tuple[Array, dict[str, list[str]]]:
    """Return the arrays of a server request as unscaled features, and the unseen values.

    only_unseen: whether to skip the features, and return no rows.

    Raises: DataError.
    """
    encoder = RowEncoder(encoding)
    by_name = {name: cells.from_array(array.reshape(-1)) for name, array in inputs.items()}
    features, width, unseen = encoder.one_hot(by_name)
    if only_unseen:
        return np.empty((0, width)), unseen
    rows = next(iter(inputs.values())).size
    numbers = encoder.numbers(by_name, rows, _in_batch)
    return with_one_hot(numbers, features, width, np.float64), unseen


def frame_chunk(name: str, frame: Any, encoding: Encoding, labeled: bool = True) -> Chunk:
    """Return all rows of a DataFrame. Raises: DataError that names the cell that does not fit."""
    chunks = [read() for read in Table(frame, encoding, labeled, name=name).parts()]
    xs, targets = zip(*(chunk.take(np.arange(chunk.rows)) for chunk in chunks), strict=True)
    x = np.concatenate(xs)
    target = None if targets[0] is None else np.concatenate(targets)
    unseen = merged_unseen(chunk.unseen for chunk in chunks)

    def take(index: Array) -> tuple[Array, Array | None]:
        return x[index], None if target is None else target[index]

    return Chunk(len(x), take, unseen)
