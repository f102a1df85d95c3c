"""Applies the encoding of training (columns, scales, categories) to new rows of a table, for
predictions.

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

from hpcai.core.text import counted, printable
from hpcai.core.xp import Array
from hpcai.data.dataset import Chunk, ReadChunk, merged_unseen
from hpcai.data.preprocessing import (
    MAX_DEVIATIONS,
    MAX_EXACT,
    encoded,
    label_columns,
    parse_integer,
    scale_of,
)
from hpcai.data.spec import class_positions
from hpcai.data.table import cells, columns, featurize, formats, guess, parts, splits
from hpcai.data.table.cells import Cells, CodedTexts, Notation, quote_cell
from hpcai.data.table.formats import OpenTable, TableReading
from hpcai.data.table.guess import DecimalMark, Guess
from hpcai.data.table.layout import CHECKED_TOTAL, RowBlock
from hpcai.data.table.names import (
    find_columns,
    header_scorer,
    list_columns,
    match_names,
    normalize_name,
    source_name,
    unique_names,
)
from hpcai.data.table.split_record import ROWS, SplitRecord, are_same_rows, checksum, signatures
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
        """Return a function that gives the model's inputs for an index of rows, and the unseen
        values.

        Raises: DataError.
        """
        raw = self.numbers(by_name, rows, where)
        z = self.scale.apply(raw)
        is_near = np.abs(z) < MAX_DEVIATIONS
        if not is_near.all():
            row, column = np.argwhere(~is_near)[0]
            cell = where(int(row), source_name(self.numeric[column]))
            raise DataError(f"{cell}: {raw[row, column]} is beyond any scale of the training rows")
        if "hash_bits" in self.encoding:
            return self.hashed(by_name, z).__getitem__, {}
        features, width, unseen = self.one_hot(by_name)
        return lambda index: with_one_hot(
            z[index], [column[index] for column in features], width, np.float32
        ), unseen

    def values(self, column: Encoding, column_cells: Cells, where: Where) -> Array:
        """Return the numbers, or the seconds of the dates, of a column; NaN where a cell is
        missing.

        Raises: DataError.
        """
        name = source_name(column)
        is_date = "date" in column or column["kind"] == "date"
        notation = self.notations.get(name) or Notation.of(column, self.missing)
        values, invalid = (cells.dates if is_date else cells.numbers)(column_cells, notation)
        if invalid.any():
            row = int(invalid.argmax())
            expected = (
                "a date that shows the order of day and month, such as 2024-12-31"
                if is_date
                else f"a number{f' in {notation.unit}' * bool(notation.unit)}"
            )
            actual = quote_cell(cells.cell_at(column_cells, row))
            raise DataError(
                f"{where(row, name)}: expected {expected}{', as in training' * (not is_date)}, "
                f"got {actual}; correct it"
            )
        if notation.unit == "%" and "mean" in column:
            # a spreadsheet saves 46% as 0.46, but a person may write 46
            is_far = np.abs(values - column["mean"]) > 10 * column["deviation"] + abs(
                column["mean"]
            )
            if len(rows := np.flatnonzero(is_far & ~cells.matches(column_cells, "%"))):
                row = int(rows[0])
                number = values[rows[0]]
                raise DataError(
                    f"{where(row, name)}: expected a percentage, got {number:g}; write "
                    f"{number:g}% or {number / 100:g}"
                )
        return values

    def numbers(self, by_name: Mapping[str, Cells], rows: int, where: Where) -> Array:
        """Return the numeric features before scaling, (rows, columns) f64. Raises: DataError."""
        x = np.empty((rows, len(self.numeric)))
        seconds = dict[str, Array]()
        copied = list[int]()
        for i, column in enumerate(self.numeric):
            name = source_name(column)
            source = by_name[name]
            if "date" in column:
                if name not in seconds:
                    seconds[name] = self.values(column, _as_cells(source), where)
                x[:, i] = cells.date_part(seconds[name], column["part"])
            elif (
                isinstance(source, np.ndarray)
                and source.dtype.kind in "buif"
                and "unit" not in column
            ):
                x[:, i] = source
                copied.append(i)
            else:
                x[:, i] = self.values(column, _as_cells(source), where)
        x[:, copied], infinite = cells.finite_numbers(x[:, copied], self.missing)
        if infinite.any():
            row, position = np.argwhere(infinite)[0]
            cell = where(int(row), self.numeric[copied[position]]["name"])
            raise DataError(f"{cell}: expected a number, as in training, got infinity; correct it")
        if "impute" not in self.encoding and len(gaps := np.argwhere(np.isnan(x))):
            raise DataError(
                f"{where(int(gaps[0, 0]), source_name(self.numeric[gaps[0, 1]]))}: expected a "
                "number, got a missing value; fill it, leave its row out, or train with --impute "
                "mean"
            )
        return x

    def one_hot(
        self, by_name: Mapping[str, Cells]
    ) -> tuple[list[Array], int, dict[str, list[str]]]:
        """Return, for each categorical column, the feature of each row or -1; the number of all
        features; and by column the values that training did not see.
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
        is_raw = "missing" not in self.encoding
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
            values = np.stack(
                [
                    self.values(column, by_name[column["name"]], where)
                    for column in label_columns(label)
                ],
                1,
            )
            return encoded(np.nan_to_num(values), label), ~np.isnan(values).any(1)
        coded = cells.texts(by_name[label["name"]])
        index = self._classes(label, coded)
        is_missing = np.array(
            [not cells.meaning(value, self.missing) for value in coded.values], bool
        )
        if len(unknown := np.flatnonzero((index < 0) & ~is_missing)):
            cell = where(int(np.argmax(coded.codes == unknown[0])), label["name"])
            classes = [*map(str, label["values"])]
            raise DataError(
                f"{cell}: {quote_cell(coded.values[unknown[0]])} is none of the model's classes "
                f"({list_columns(classes[:5])}{', ...' * (len(classes) > 5)}); correct it, or "
                f"{SKIP_LABELS}"
            )
        return index[coded.codes], (index >= 0)[coded.codes]

    def _classes(self, label: Encoding, coded: CodedTexts) -> Array:
        """Return the class of each different label, or -1."""
        known = label["values"]
        if any(isinstance(value, str) for value in known):
            is_absent = np.array(
                [value not in known and not cells.meaning(value) for value in coded.values], bool
            )
            index = cells.match(coded.values, [*map(str, known)])
            unknown = np.flatnonzero(index < 0)
            index[unknown] = class_positions([coded.values[code] for code in unknown], known)
            return np.where(is_absent, -1, index)
        notation = self.notations.get(label["name"]) or Notation.of(label, self.missing)
        numbers = cells.numbers(cells.from_objects(coded.values), notation).values.tolist()
        exact = [
            parse_integer(text) if abs(number) >= MAX_EXACT else None
            for text, number in zip(coded.values, numbers, strict=True)
        ]
        index_of = {value: index for index, value in enumerate(known)}
        return np.array(
            [
                index_of.get(integer, index_of.get(number, -1) if integer is None else -1)
                for integer, number in zip(exact, numbers, strict=True)
            ],
            np.int64,
        )


def _as_cells(column: Any) -> Cells:
    return cells.from_array(column) if isinstance(column, np.ndarray) else column


def source_columns(encoding: Encoding, names: Collection[str]) -> dict[str, str]:
    """Return, for each column of an encoding, which of a batch's columns holds it: address holds
    address.city.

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
        sources = source_columns(encoding, names)
        return sources, [
            column
            for column, name in sources.items()
            if column.startswith(f"{normalize_name(name)}.")
        ]

    def encode(batch: Mapping[str, Array]) -> tuple[Array, Unseen]:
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
        labelled: bool = True,
        *,
        name: str = "data",
        subset: str = "all",
        keep: Sequence[str] = (),
        decimal: str = "",
        text_encoding: str = "",
    ):
        """Open a file, a DataFrame, or the files of each split (parts.SplitFiles).

        Args:
            labelled: whether to read the label, if the table has that column.
            name: of a DataFrame or of several files, in messages.
            subset: "all" rows, or those that training took for "test" or "train".
            keep: columns, or patterns of their names, whose cells the chunks carry.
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
            table = _open(
                one, name, encoding, expected, subset, bool(keep), text_encoding
            ).named_like(expected)
            has_names = encoding["label"]["kind"] == "classes" and not _holds_numbers(
                encoding["label"]
            )
            return table.with_class_names(labels[0]) if has_names else table

        if isinstance(source, Mapping):
            opened = parts.open_parts(source, open_one)
            usable = [part for part in opened if subset == "all" or parts.is_usable(part, labels)]
            self.table = parts.join(name, usable or opened, {*self.features, *split})
        else:
            self.table = open_one(source)
        names = self.table.names
        self.position = {column: i for i, column in enumerate(names)}
        has_labels = all(label in self.position for label in labels)
        self.labels = labels if labelled and has_labels else []
        self.record = SplitRecord(**encoding.get(ROWS, {}))
        self.splits_by_labels = subset != "all" and "impute" in encoding
        self.splits_by_labels |= subset == "train" and self.record.strata is not None
        self.split_labels = labels if self.splits_by_labels and has_labels else []
        written = Counter(
            self.table.aliases.get(column, column) for column in self.table.header.names
        )
        for column in (*self.features, *self.labels, *split):
            if column not in self.position:
                raise _no_column(self.table.name, column, names)
            if written[column] > 1 and column not in encoding.get("repeated", ()):
                raise DataError(
                    f"{self.table.name} has two columns {printable(column)!r}; rename the one "
                    "that training did not have"
                )
        has_numbers = any(column["kind"] == "number" for column in encoding["columns"])
        if self.table.rows == "data" and subset == "all" and not has_numbers and not self.labels:
            # a missing category is a category, so any row can be predicted
            self.table = self.table._replace(rows="empty")
        self.kept = kept_columns(self.table.name, unique_names(self.table.header.names), keep)
        kept = {column: self.table.aliases.get(column, column) for column in self.kept}
        head, _ = columns.read_head(
            self.table,
            {*self.features, *self.labels, *self.split_labels, *split, *kept.values()},
            1,
        )
        self.no_rows = {column: cells.kept(head[alias][:0]) for column, alias in kept.items()}
        self.notations = self._notations(head, decimal)
        self.encoder = RowEncoder(encoding, self.notations)

    def _notations(self, head: Mapping[str, Cells], decimal: str) -> dict[str, Notation]:
        """Return how this table spells numbers and dates: a program that saved it again may have
        changed that.
        """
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
        dates = [
            name for name, column in read.items() if "date" in column or column["kind"] == "date"
        ]
        numeric = {
            name: head[name]
            for name, column in read.items()
            if name not in dates and _holds_numbers(column)
        }
        delimiter = self.table.dialect.delimiter if self.table.dialect else ""
        marks = guess.decimal_marks(numeric, delimiter, {name: trained[name] for name in numeric})
        marks = dict.fromkeys(marks, DecimalMark(decimal)) if decimal else marks
        notations = {
            name: trained[name]._replace(decimal=mark.mark) for name, mark in marks.items()
        }
        problems = [guess.doubt_of(name, mark) for name, mark in marks.items()]
        for name in dates:
            date = guess.as_date(name, head[name], trained[name], True) or Guess("date")
            is_open = (
                date.problem is not None
                and not cells.dates(head[name], date.notation).invalid.any()
            )
            notations[name] = trained[name]._replace(
                order="" if is_open else date.notation.order or trained[name].order
            )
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
        def where(row: int, column: str) -> str:
            return f"{self.table.name} {block.locate(row)}, column {printable(column)!r}"

        return where, dict(zip(self.position, block.columns, strict=True))

    def _selected_rows(self) -> tuple[list[int], Array]:
        """Return the length of each block, and the sorted numbers of the labeled rows that training
        took for the subset.
        """
        lengths, present, targets, keys, row_signatures = zip(
            *(self._survey(read()) for read in self.table.blocks()), strict=True
        )
        split = self.encoding.get("split")
        by = None
        if split and split["by"] == "group":
            by = splits.group_keys(split["name"], cells.texts(cells.joined(keys)))
        elif split:
            by = splits.SplitKeys("time", split["name"], np.concatenate(keys))
        all_targets = np.concatenate(targets) if self.split_labels else None
        selected = self.record.select(self.subset, np.concatenate(present), by, all_targets)
        self._require_same_rows(checksum(np.concatenate(row_signatures)[selected]))
        return [*lengths], selected

    def _survey(self, block: RowBlock) -> tuple[int, Array, Array | None, Any, Array]:
        """Return a block's length, and of each row: whether it has a label, its target, its group
        or time, and its signature.
        """
        where, by_name = self._cells(block)
        targets, present = (
            self.encoder.targets(by_name, where)
            if self.split_labels
            else (None, np.ones(block.rows, bool))
        )
        keys = None
        if split := self.encoding.get("split"):
            column = by_name[split["name"]]
            keys = (
                cells.compacted(column)
                if split["by"] == "group"
                else self.encoder.values(split, column, where)
            )
        inputs, _ = self.encoder.features(by_name, block.rows, where)
        pieces = [
            signatures(inputs(slice(begin, begin + _SIGNED_ROWS)))
            for begin in range(0, block.rows or 1, _SIGNED_ROWS)
        ]
        return block.rows, present, targets, keys, np.concatenate(pieces)

    def _require_same_rows(self, actual: Sequence[float]) -> None:
        """Raise DataError if the rows with this checksum are not those of training, or if that
        cannot be known.
        """
        expected = self.record.test if self.subset == "test" else self.record.train
        if expected and are_same_rows(expected, actual):
            return
        if self.splits_by_labels and not self.split_labels:
            problem = (
                f"they depend on the column {printable(self.encoding['label']['name'])!r}, which "
                "it lacks; add it"
            )
        elif expected:
            got = "as many with other cells" if expected[0] == actual[0] else f"{actual[0]:,}"
            rows = counted(int(expected[0]), "row")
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
        """Read a block, or its rows with these numbers. begin: the number of the block's first row."""
        block = read() if numbers is None else read().select(numbers - begin)
        where, by_name = self._cells(block)
        inputs, unseen = self.encoder.features(by_name, block.rows, where)
        target, present = (
            self.encoder.targets(by_name, where) if self.labels else (None, np.ones(0, bool))
        )
        if not present.all():
            cell = where(int(present.argmin()), ",".join(self.labels))
            raise DataError(f"{cell}: a row has no label; leave it out, or {SKIP_LABELS}")

        def take(index: Array) -> tuple[Array, Array | None]:
            return inputs(index), None if target is None else target[index]

        kept = {name: cells.kept(by_name[self.table.aliases.get(name, name)]) for name in self.kept}
        return Chunk(block.rows, take, unseen, numbers, kept, block.notes)


def _holds_numbers(column: Encoding) -> bool:
    """Return whether a column of an encoding, or its label, is read as numbers."""
    are_classes = column["kind"] == "classes" and not any(
        isinstance(value, str) for value in column["values"]
    )
    return are_classes or column["kind"] == "number"


def with_one_hot(numbers: Array, features: Sequence[Array], width: int, dtype: Any) -> Array:
    """Return rows of `width` features: the numbers, and a 1 at each row's feature of each
    categorical column.
    """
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
    keeps: bool,
    text_encoding: str,
) -> OpenTable:
    """Open a table.

    Each row of a DataFrame gets a prediction, and so does an empty row of a file if cells may be
    missing.
    """
    reading = TableReading(
        expected,
        text_encoding,
        not encoding.get("no_header"),
        "empty" if "impute" in encoding else "data",
    )
    if subset != "all":
        reading = reading._replace(
            rows="data" if "missing" in encoding else "all",
            totals_by_name=CHECKED_TOTAL not in encoding,
        )
    if not isinstance(source, Path):
        reading = reading._replace(rows="all") if subset == "all" else reading
        return formats.open_frame(
            name, source, reading, None if keeps or subset != "all" else expected
        )
    if not reading.has_header:  # a program that saves the table again may add the names
        named = formats.open_file(
            source, reading._replace(has_header=True), encoding.get("text_encoding", "")
        )
        reading = reading._replace(has_header=header_scorer(expected)(named.header.names) > 0)
    return formats.open_file(source, reading, encoding.get("text_encoding", ""))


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
    """Return the arrays of a request to the server as rows of features before scaling, and the
    unseen values.

    Raises: DataError.
    """
    encoder = RowEncoder(encoding)
    by_name = {name: cells.from_array(array.reshape(-1)) for name, array in inputs.items()}
    features, width, unseen = encoder.one_hot(by_name)
    if only_unseen:
        return np.empty((0, width)), unseen
    return with_one_hot(
        encoder.numbers(by_name, next(iter(inputs.values())).size, _in_batch),
        features,
        width,
        np.float64,
    ), unseen


def frame_chunk(name: str, frame: Any, encoding: Encoding, labelled: bool = True) -> Chunk:
    """Return all rows of a DataFrame. Raises: DataError that names the cell that does not fit."""
    chunks = [read() for read in Table(frame, encoding, labelled, name=name).parts()]
    xs, targets = zip(*(chunk.take(np.arange(chunk.rows)) for chunk in chunks), strict=True)
    x = np.concatenate(xs)
    target = None if targets[0] is None else np.concatenate(targets)
    unseen = merged_unseen(chunk.unseen for chunk in chunks)
    return Chunk(
        len(x), lambda index: (x[index], None if target is None else target[index]), unseen
    )
