"""Turns a table's columns into features, and records the encoding that predictions need.

Numbers are standardized. Categories become one-hot features, or are hashed into sparse features.
Hashing takes any number of different values, keeps no list of them, and also gives a feature to
values that training did not see.

Source: Weinberger et al., ICML 2009, arXiv:0902.2206.
"""

from __future__ import annotations

import hashlib
import json
from collections import Counter, deque
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

from hpcai.core.memory import available
from hpcai.core.text import counted, name_list, quoted
from hpcai.core.xp import Array
from hpcai.data.preprocessing import (
    MAX_DEVIATIONS,
    MAX_ENCODED_COLUMNS,
    Scale,
    column_groups,
    fit_scale,
    is_number,
    scale_of,
)
from hpcai.data.sparse import RowSplit
from hpcai.data.table.cells import TRUTH, CodedTexts, match, meaning, unseen_values
from hpcai.data.table.columns import in_threads
from hpcai.errors import DataError
from hpcai.ops.reference.sparse import packed

OUTLIER_DEVIATIONS = 1e4
"""A number further from the mean, in deviations, gives a warning; 16-bit floats end at 65504."""

MAX_HASHED_VALUES = 1 << 24
"""The limit for different values in a hashed column."""

MAX_VERBATIM = 1_000
"""The encoding of a hashed column lists at most so many numbers that are hashed as they are
spelled; else all numbers are.
"""

GUESSED_CATEGORIES, GUESSED_FEATURES, GUESSED_CELLS = 100, 2_000, 1 << 29
"""Limits for the one-hot features of columns that were guessed to be categorical: in a column, in
all columns, and in all rows together.

Beyond them the columns with the most values keep only their most frequent ones, and at least two.
"""

_MAX_ENCODING_BYTES = 4 << 20
"""The limit for a table's encoding in a manifest."""

_COMPARED_CELLS = 1 << 21
"""Features are compared with the label in about this many cells."""

_COPIED_ROWS = 16_384
"""Columns are copied into this many rows at a time, which stay in the cache."""


class NumberColumn(NamedTuple):
    """fields: of the column in the encoding; with a scale only if an earlier run gives it.

    values: (rows,) f64, NaN where a number is missing.
    """

    fields: dict[str, Any]
    values: Array


class CategoryColumn(NamedTuple):
    """like: the column in an earlier run's encoding, whose categories it takes.

    is_guessed: whether no option names its kind.
    """

    name: str
    texts: CodedTexts
    like: Mapping[str, Any] | None
    is_guessed: bool


class TableFeatures(NamedTuple):
    """The features of a table.

    Attributes:
        train, test: (rows, features) f32. If features are hashed, `train` has the cells of all rows
            (see `hashed_cells`).
        names, columns: each feature's name, and the name of its column.
        encoding: a JSON-able dict for each column, in the order of the features.
        description, reasons: for the user, of all features and of each categorical column.
    """

    train: Array
    test: Array
    names: list[str]
    columns: list[str]
    encoding: list[dict[str, Any]] | None
    description: str
    reasons: dict[str, str]
    warnings: tuple[str, ...]


def dense_features(
    numbers: list[NumberColumn], categories: Sequence[CategoryColumn], rows: RowSplit
) -> TableFeatures:
    """Return the standardized numbers, followed by a one-hot feature for each category that occurs
    in the training rows.

    Only the training rows determine the scale. The list `numbers` is emptied, so that each column's
    memory is freed early.
    Raises: DataError if the features do not fit into memory, or if a number in a test row is beyond
        any scale.
    """
    names = [column.fields["name"] for column in numbers]
    columns = [column.fields.get("date", column.fields["name"]) for column in numbers]
    one_hot = _one_hot_columns(categories, rows)
    width = len(names) + sum(len(column["values"]) for column in one_hot)
    count = len(rows.train) + len(rows.others)
    if 4 * count * (width - len(names)) > available():
        raise DataError(
            f"one-hot, the table has {width:,} features in each of {count:,} rows, more than fit "
            "into memory"
        )
    x, encoding, warnings = _standardized(numbers, rows, width)
    reasons = {}
    for (name, (codes, values), like, _), column in zip(categories, one_hot, strict=True):
        index = match(values, column["values"])
        for part, selected in zip(x, (rows.train, rows.others), strict=True):
            feature = index[codes[selected]]
            part[np.flatnonzero(feature >= 0), len(names) + feature[feature >= 0]] = 1
        shown = [value or "(missing)" for value in column["values"]]
        names += [f"{name}={value}" for value in shown]
        columns += [name] * len(shown)
        amount = (
            f"the {len(shown):,} most frequent of {len(values):,} values"
            if "rare" in column
            else counted(len(shown), "value")
        )
        reasons[name] = f"{amount}: {name_list(shown)}"
        unknown = (
            [
                values[code] or "(missing)"
                for code in np.unique(codes[rows.train])
                if index[code] < 0
            ]
            if like
            else []
        )
        if unknown := unseen_values(unknown, column):
            warnings += (
                f"column {name!r}: the checkpoint's model has no feature for {name_list(unknown)}",
            )
        unseen = [
            values[code] or "(missing)" for code in np.unique(codes[rows.others]) if index[code] < 0
        ]
        if unseen and "rare" not in column:
            reasons[name] += f"; not in the training rows: {name_list(unseen)}"
    stored = encoding + one_hot if len(encoding) + len(one_hot) <= MAX_ENCODED_COLUMNS else None
    return TableFeatures(
        x[0], x[1], names, columns, stored, counted(width, "feature"), reasons, warnings
    )


def _one_hot_columns(categories: Sequence[CategoryColumn], rows: RowSplit) -> list[dict[str, Any]]:
    """Return the encoding of each categorical column. "rare" marks a column whose rare values have
    no feature.
    """
    counts = [
        np.bincount(column.texts.codes[rows.train], minlength=len(column.texts.values))
        for column in categories
    ]
    sizes = np.array(
        [
            np.count_nonzero(count)
            for column, count in zip(categories, counts, strict=True)
            if column.is_guessed
        ]
    )
    budget = min(GUESSED_FEATURES, GUESSED_CELLS // (len(rows.train) + len(rows.others)))
    limit = next(
        (
            limit
            for limit in range(GUESSED_CATEGORIES, 2, -1)
            if np.minimum(sizes, limit).sum() <= budget
        ),
        2,
    )
    encoding = []
    for (name, (_, values), like, is_guessed), count in zip(categories, counts, strict=True):
        seen = sort_codes(values, np.flatnonzero(count).tolist())
        is_cut = is_guessed and len(seen) > limit
        kept = seen[np.sort(np.argsort(-count[seen], kind="stable")[:limit])] if is_cut else seen
        column = {"name": name, "kind": "categories", "values": [values[code] for code in kept]} | (
            {"rare": True} if is_cut else {}
        )
        encoding.append(dict(like) if like and like["kind"] == "categories" else column)
    return encoding


def hashed_features(
    numbers: list[NumberColumn],
    categories: Sequence[CategoryColumn],
    rows: RowSplit,
    count: int,
    bits: int,
    is_raw: bool,
) -> TableFeatures:
    """Return sparse features of all `count` rows: numbers, standardized by the training rows, and
    hashed categories.

    is_raw: see `hashed_keys`.
    """
    names = [column.fields["name"] for column in numbers]
    z = np.zeros((count, len(numbers)), np.float32)
    (z[rows.train], z[rows.others]), encoding, warnings = _standardized(numbers, rows, len(names))
    described = [_hashed_column(column, is_raw) for column in categories]
    keys = {
        column.name: hashed_keys(column.texts, fields, is_raw)
        for column, fields in zip(categories, described, strict=True)
    }
    hashed = hashed_cells(z, names, keys, bits)
    encoding += described
    reasons = {column.name: counted(len(column.texts.values), "value") for column in categories}
    distinct = len(names) + sum(len(column.texts.values) for column in categories)
    description = (
        f"{counted(distinct, 'feature')}, hashed into {len(np.unique(hashed >> 32)):,} of "
        f"{1 << bits:,}"
    )
    stored = encoding if len(encoding) <= MAX_ENCODED_COLUMNS else None
    return TableFeatures(hashed, hashed[:0], [], [], stored, description, reasons, warnings)


def _hashed_column(column: CategoryColumn, is_raw: bool) -> dict[str, Any]:
    """Return the encoding of a hashed column. "verbatim" lists the codes that their meaning would
    merge, as 007 beside 7.
    """
    if column.like and column.like["kind"] == "hashed":
        return dict(column.like)
    fields: dict[str, Any] = {"name": column.name, "kind": "hashed"}
    values = [] if is_raw else column.texts.values
    meanings = [meaning(value) for value in values]
    counts = Counter(meanings)
    twins = [
        value
        for value, meant in zip(values, meanings, strict=True)
        if counts[meant] > 1 and value != meant
    ]
    verbatim = sorted(map(_spelling, twins))
    if len(verbatim) > MAX_VERBATIM:
        fields["verbatim_numbers"] = True
        verbatim = [value for value in verbatim if not _is_code(value)]
    if verbatim:
        fields["verbatim"] = verbatim
    return fields


def _spelling(value: str) -> str:
    """Return a truth value in lower case, since a column has only one spelling of each; any other
    text as it is.
    """
    return value.lower() if value.lower() in TRUTH else value


def _is_code(value: str) -> bool:
    return value[-1:].isdigit()


def hashed_keys(texts: CodedTexts, column: Mapping[str, Any], is_raw: bool) -> CodedTexts:
    """Return the texts that are hashed for a column's values: their meanings, which outlast a
    spreadsheet, or their spellings.

    column: its encoding. is_raw: hash all spellings, as the first version did.

    >>> hashed_keys(CodedTexts(np.arange(3), ["007", "7.0", "08"]), {"verbatim": ["007"]}, False).values
    ['007', '7', '8']
    """
    if is_raw:
        return texts
    verbatim = set(column.get("verbatim", ()))
    keeps_numbers = "verbatim_numbers" in column

    def key(value: str) -> str:
        if verbatim and _spelling(value) in verbatim:
            return _spelling(value)
        return value if keeps_numbers and _is_code(value) else meaning(value)

    return CodedTexts(texts.codes, [key(value) for value in texts.values])


def hash_feature(name: str, value: str | None, bits: int) -> int:
    """Return the feature, below 2**bits, of a numeric column (value None) or of one value of a
    categorical column.

    >>> hash_feature("age", None, 20), hash_feature("city", "Bern", 20)
    (518911, 54566)
    """
    text = name if value is None else f"{name}\0{value}"
    digest = hashlib.blake2b(text.encode("utf-8", "surrogatepass"), digest_size=8).digest()
    return int.from_bytes(digest, "little") >> (64 - bits)


def hashed_cells(
    z: Array, numeric: Sequence[str], categories: Mapping[str, CodedTexts], bits: int
) -> Array:
    """Return the sparse cells of a table's rows, (rows, columns).

    A numeric column is one feature whose value is the standardized number; each value of a
    categorical column is a feature whose value is 1.

    z: (rows, numeric columns) standardised numbers; numeric: their names. categories: from
    `hashed_keys`.
    """
    cells = np.empty((len(z), len(numeric) + len(categories)), np.int64)
    cells[:, : len(numeric)] = packed(
        np.broadcast_to([hash_feature(name, None, bits) for name in numeric], z.shape), z
    )
    for i, (name, (codes, values)) in enumerate(categories.items(), start=len(numeric)):
        features = [hash_feature(name, value, bits) for value in values]
        cells[:, i] = packed(np.array(features, np.int64)[codes], np.ones(len(z)))
    return cells


def table_encoding(columns: list[dict[str, Any]] | None, label: dict[str, Any]) -> dict[str, Any]:
    """Return the encoding that predictions need, with None in place of a part that is too long for
    a manifest.
    """
    encoding: dict[str, Any] = {"columns": columns, "label": label}
    for part in ("columns", "label"):
        if len(json.dumps(encoding)) > _MAX_ENCODING_BYTES:
            encoding[part] = None
    return encoding


def leakage_warnings(x: Array, y: Array, names: list[str], columns: list[str]) -> tuple[str, ...]:
    """Return warnings about features that determine the label: a model would look perfect and be
    useless.

    y: (n,) numbers; names, columns: see TableFeatures.
    """
    step = -(-len(x) // max(1000, _COMPARED_CELLS // x.shape[1]))
    x = np.ascontiguousarray(x[::step])
    y = y[::step]
    target = y - y.mean()
    warnings = []
    for group in column_groups(*x.shape):
        z = x[:, group].astype(np.float64)
        z -= z.mean(0)
        scale = np.sqrt((target**2).sum() * (z**2).sum(0))
        correlation = np.abs(target @ z) / np.where(scale > 0, scale, 1.0)
        warnings += [
            f"column {names[group.start + i]!r} determines the label (correlation "
            f"{correlation[i]:.4f}); if it is the label in disguise, leave it out with "
            f"--ignore-columns {quoted(columns[group.start + i])}"
            for i in np.flatnonzero(correlation > 0.9999)
        ]
    return tuple(warnings[:10])


def _standardized(
    numbers: list[NumberColumn], rows: RowSplit, width: int
) -> tuple[list[Array], list[dict[str, Any]], tuple[str, ...]]:
    """Return (train, others), each (rows, width) f32 with the standardized numbers first; each
    column's encoding; and warnings.
    """
    encoding = list[dict[str, Any]]()
    constant = list[str]()
    outliers = list[str]()
    parts = list[tuple[slice, Array, Array]]()
    count = len(numbers[0].values) if numbers else 0
    groups = column_groups(count, len(numbers))
    taken = ([numbers.pop(0) for _ in range(group.stop - group.start)] for group in groups)

    def fit(some: list[NumberColumn]) -> tuple[list[dict[str, Any]], Scale, Array, Array]:
        fields = [column.fields for column in some]
        train = _gather(some, rows.train)
        others = _gather(some, rows.others)
        some.clear()
        is_known = all("mean" in column for column in fields)
        scale = scale_of(fields) if is_known else fit_scale(train)
        z = np.empty(train.shape, np.float32)
        for part in column_groups(16 * len(fields), len(z)):  # parts that stay in the cache
            z[part] = scale.apply(train[part])
        return fields, scale, z, others

    for group, (fields, scale, train, others) in zip(
        groups, in_threads(fit, taken, 1), strict=True
    ):
        z = scale.apply(others)
        size = np.abs(z).max(0, initial=0)
        for i in np.flatnonzero(~(size < OUTLIER_DEVIATIONS)):
            row = int(np.argmax(np.abs(z[:, i])))
            problem = (
                f"column {fields[i]['name']!r}: {others[row, i]} in data row "
                f"{rows.others[row] + 1}, which is for testing, is "
            )
            if not size[i] < MAX_DEVIATIONS:
                raise DataError(
                    f"{problem}beyond any scale of the training rows; correct it, or leave its "
                    "row out"
                )
            outliers.append(f"{problem}{size[i]:.2g} deviations from the training rows' mean")
        parts.append((group, train, z.astype(np.float32)))
        constant += [
            fields[i]["name"]
            for i in np.flatnonzero(scale.deviation == 0)
            if "date" not in fields[i]
        ]
        encoding += [column | scale.described(i) for i, column in enumerate(fields)]
    x = [np.zeros((len(selected), width), np.float32) for selected in (rows.train, rows.others)]

    def copy(task: tuple[int, slice]) -> None:
        side, some = task
        for group, train, others in parts:
            x[side][some, group] = (others if side else train)[some]

    tasks = [
        (side, slice(begin, begin + _COPIED_ROWS))
        for side in (0, 1)
        for begin in range(0, len(x[side]), _COPIED_ROWS)
    ]
    deque(in_threads(copy, tasks), 0)
    warnings = (
        [f"one value in all rows for training, and so left at 0: column {name_list(constant)}"]
        if constant
        else []
    )
    return x, encoding, (*warnings, *outliers[:10])


def _gather(columns: Sequence[NumberColumn], rows: Array) -> Array:
    """Return some rows of some columns, (rows, columns)."""
    gathered = [column.values.take(rows) for column in columns]
    return gathered[0][:, None] if len(gathered) == 1 else np.stack(gathered, 1)


def sort_codes(values: list[str], codes: Iterable[int]) -> Array:
    """Return the codes in the order of their values: by number if all values are numbers, else by
    text.
    """
    unsorted = list(codes)
    numeric = all(is_number(values[code]) for code in unsorted)
    return np.array(
        sorted(unsorted, key=lambda code: (float(values[code]) if numeric else 0, values[code])),
        np.int64,
    )
