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

from hpcai.common.integers import ceil_div
from hpcai.common.memory import available
from hpcai.common.text import counted, name_list, quoted
from hpcai.common.xp import Array
from hpcai.data.encoding.preprocessing import (
    MAX_DEVIATIONS,
    Scale,
    column_groups,
    fit_scale,
    is_number,
    scale_of,
)
from hpcai.data.in_memory.sparse import RowSplit
from hpcai.data.table.cells import TRUTH, CodedTexts, canonical_form, match, unseen_values
from hpcai.data.table.columns import in_threads
from hpcai.errors import DataError
from hpcai.ops.reference.sparse import packed

OUTLIER_DEVIATIONS = 1e4
"""A number more standard deviations from the mean gives a warning; fp16 ends at 65504."""

MAX_HASHED_VALUES = 1 << 24
"""The limit for different values in a hashed column."""

MAX_VERBATIM = 1_000
"""The maximum number of values that a hashed column's encoding lists as hashed verbatim.

Beyond that, all its numbers are hashed verbatim.
"""

GUESSED_CATEGORIES = 100
"""The limit for the one-hot features of a column that was guessed to be categorical.

Beyond this and the next two limits, the largest columns keep only their most frequent values, but
at least two.
"""

GUESSED_FEATURES = 2_000
"""The limit for the features of all such columns together."""

GUESSED_CELLS = 1 << 29
"""The limit for those features times the number of rows."""

_MAX_ENCODING_BYTES = 10 << 20
_MAX_ENCODING_VALUES = 700_000
"""The limits for a table's encoding, which leave room in a manifest. A number column takes 8."""

_COMPARED_CELLS = 1 << 21
"""Features are compared with the label in about this many cells."""

_COPIED_ROWS = 16_384
"""Columns are copied into this many rows at a time, which stay in the cache."""


class NumberColumn(NamedTuple):
    """A numeric feature.

    Attributes:
        fields: its entry in the encoding; with a scale only if a checkpoint gives one.
        values: (rows,) f64, NaN where a number is missing.
    """

    fields: dict[str, Any]
    values: Array


class CategoryColumn(NamedTuple):
    """A categorical column.

    Attributes:
        like: its entry in a checkpoint's encoding, whose categories it takes.
        is_guessed: whether its kind was guessed, and not set by an option.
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
    encoding: list[dict[str, Any]]
    description: str
    reasons: dict[str, str]
    warnings: tuple[str, ...]


def dense_features(
    numbers: list[NumberColumn], categories: Sequence[CategoryColumn], rows: RowSplit
) -> TableFeatures:
    """Return the standardized numbers, then a one-hot feature per category of the training rows.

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
    one_hot_bytes = count * (width - len(names)) * np.dtype(np.float32).itemsize
    if one_hot_bytes > available():
        raise DataError(
            f"one-hot, the table has {width:,} features in each of {count:,} rows, more than fit "
            "into memory"
        )
    x, encoding, warnings = _standardize(numbers, rows, width)
    reasons = {}
    for category, column in zip(categories, one_hot, strict=True):
        name = category.name
        codes, values = category.texts
        index = match(values, column["values"])
        for part, selected in zip(x, (rows.train, rows.others), strict=True):
            feature = index[codes[selected]]
            part[np.flatnonzero(feature >= 0), len(names) + feature[feature >= 0]] = 1
        shown = [value or "(missing)" for value in column["values"]]
        names += [f"{name}={value}" for value in shown]
        columns += [name] * len(shown)

        amount = counted(len(shown), "value")
        if "rare" in column:
            amount = f"the {len(shown):,} most frequent of {len(values):,} values"
        reasons[name] = f"{amount}: {name_list(shown)}"
        if category.like:
            unknown = unseen_values(_without_feature(category.texts, rows.train, index), column)
            if unknown:
                warnings += (
                    f"column {name!r}: the checkpoint's model has no feature for "
                    f"{name_list(unknown)}",
                )
        unseen = _without_feature(category.texts, rows.others, index)
        if unseen and "rare" not in column:
            reasons[name] += f"; not in the training rows: {name_list(unseen)}"
    encoding += one_hot
    train, others = x
    description = counted(width, "feature")
    return TableFeatures(train, others, names, columns, encoding, description, reasons, warnings)


def _without_feature(texts: CodedTexts, rows: Array, feature_index: Array) -> list[str]:
    """Return the values in these rows whose feature index is -1, for a message."""
    codes = np.unique(texts.codes[rows])
    return [texts.values[code] or "(missing)" for code in codes if feature_index[code] < 0]


def _one_hot_columns(categories: Sequence[CategoryColumn], rows: RowSplit) -> list[dict[str, Any]]:
    """Return the encoding of each categorical column.

    The key "rare" marks a column whose rare values have no feature.
    """
    counts = [column.texts.counts(rows.train) for column in categories]
    guessed_sizes = [
        np.count_nonzero(count)
        for column, count in zip(categories, counts, strict=True)
        if column.is_guessed
    ]
    # Find the largest limit per column with which all guessed columns fit the budget.
    budget = min(GUESSED_FEATURES, GUESSED_CELLS // (len(rows.train) + len(rows.others)))
    limit = max(GUESSED_CATEGORIES, 2)
    sizes = np.array(guessed_sizes)
    while limit > 2 and np.minimum(sizes, limit).sum() > budget:
        limit -= 1

    encoding = []
    for category, count in zip(categories, counts, strict=True):
        if category.like and category.like["kind"] == "categories":
            encoding.append(dict(category.like))
            continue
        values = category.texts.values
        codes = sort_codes(values, np.flatnonzero(count).tolist())
        drops_rare = category.is_guessed and len(codes) > limit
        if drops_rare:
            most_frequent = np.argsort(-count[codes], kind="stable")[:limit]
            codes = codes[np.sort(most_frequent)]
        column: dict[str, Any] = {
            "name": category.name,
            "kind": "categories",
            "values": [values[code] for code in codes],
        }
        if drops_rare:
            column["rare"] = True
        encoding.append(column)
    return encoding


def hashed_features(
    numbers: list[NumberColumn],
    categories: Sequence[CategoryColumn],
    rows: RowSplit,
    count: int,
    bits: int,
    is_raw: bool,
) -> TableFeatures:
    """Return the sparse features of all `count` rows: standardized numbers and hashed categories.

    Args:
        bits: features are hashed into 2**bits buckets.
        is_raw: see `hashed_keys`.
    """
    names = [column.fields["name"] for column in numbers]
    z = np.zeros((count, len(numbers)), np.float32)
    (train, others), encoding, warnings = _standardize(numbers, rows, len(names))
    z[rows.train] = train
    z[rows.others] = others
    del train, others  # `z` has copies
    described = [_hashed_column(column, is_raw) for column in categories]
    keys = {
        column.name: hashed_keys(column.texts, fields, is_raw)
        for column, fields in zip(categories, described, strict=True)
    }
    hashed = hashed_cells(z, names, keys, bits)
    encoding += described
    reasons = {column.name: counted(len(column.texts.values), "value") for column in categories}
    distinct = len(names) + sum(len(column.texts.values) for column in categories)
    used_buckets = len(np.unique(hashed >> 32))  # a sparse cell has its feature in the high half
    description = f"{counted(distinct, 'feature')}, hashed into {used_buckets:,} of {1 << bits:,}"
    return TableFeatures(
        train=hashed,
        test=hashed[:0],
        names=[],
        columns=[],
        encoding=encoding,
        description=description,
        reasons=reasons,
        warnings=warnings,
    )


def _hashed_column(column: CategoryColumn, is_raw: bool) -> dict[str, Any]:
    """Return the encoding of a hashed column.

    Its key "verbatim" lists the values that canonicalizing would merge, as 007 beside 7.
    """
    if column.like and column.like["kind"] == "hashed":
        return dict(column.like)
    fields: dict[str, Any] = {"name": column.name, "kind": "hashed"}
    values = [] if is_raw else column.texts.values
    meanings = [canonical_form(value) for value in values]
    counts = Counter(meanings)
    colliding = [
        value
        for value, canonical_value in zip(values, meanings, strict=True)
        if counts[canonical_value] > 1 and value != canonical_value
    ]
    verbatim = sorted(map(_spelling, colliding))
    if len(verbatim) > MAX_VERBATIM:
        fields["verbatim_numbers"] = True
        verbatim = [value for value in verbatim if not _is_code(value)]
    if verbatim:
        fields["verbatim"] = verbatim
    return fields


def _spelling(value: str) -> str:
    """Return a boolean's text in lower case, as a column has one spelling of each; others as is."""
    return value.lower() if value.lower() in TRUTH else value


def _is_code(value: str) -> bool:
    return value[-1:].isdigit()


def hashed_keys(texts: CodedTexts, column: Mapping[str, Any], is_raw: bool) -> CodedTexts:
    """Return the texts to hash for a column's values.

    These are their canonical forms, which survive a spreadsheet, except for the verbatim ones.

    Args:
        column: the column's encoding.
        is_raw: hash all values as they are written; see `layout.reads_verbatim`.

    >>> texts = CodedTexts(np.arange(3), ["007", "7.0", "08"])
    >>> hashed_keys(texts, {"verbatim": ["007"]}, False).values
    ['007', '7', '8']
    """
    if is_raw:
        return texts
    verbatim = set(column.get("verbatim", ()))
    keeps_numbers = "verbatim_numbers" in column

    def key(value: str) -> str:
        if verbatim and _spelling(value) in verbatim:
            return _spelling(value)
        return value if keeps_numbers and _is_code(value) else canonical_form(value)

    return CodedTexts(texts.codes, [key(value) for value in texts.values])


def hash_feature(name: str, value: str | None, bits: int) -> int:
    """Return the bucket, below 2**bits, of a numeric column (value None) or of a category.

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

    Args:
        z: (rows, numeric columns), the standardized numbers.
        numeric: the names of those columns.
        categories: by column, from `hashed_keys`.
        bits: features are hashed into 2**bits buckets.
    """
    cells = np.empty((len(z), len(numeric) + len(categories)), np.int64)
    numeric_features = [hash_feature(name, None, bits) for name in numeric]
    cells[:, : len(numeric)] = packed(np.broadcast_to(numeric_features, z.shape), z)
    for i, (name, (codes, values)) in enumerate(categories.items(), start=len(numeric)):
        features = [hash_feature(name, value, bits) for value in values]
        cells[:, i] = packed(np.array(features, np.int64)[codes], np.ones(len(z)))
    return cells


def table_encoding(columns: list[dict[str, Any]] | None, label: dict[str, Any]) -> dict[str, Any]:
    """Return the encoding that predictions need. A part too long for a manifest becomes None."""
    encoding: dict[str, Any] = {"columns": columns, "label": label}
    for part in ("columns", "label"):
        text = json.dumps(encoding)
        values = text.count(",") + text.count(":")
        if len(text) > _MAX_ENCODING_BYTES or values > _MAX_ENCODING_VALUES:
            encoding[part] = None
    return encoding


def leakage_warnings(x: Array, y: Array, names: list[str], columns: list[str]) -> tuple[str, ...]:
    """Return warnings about features that leak the label.

    Args:
        x: (n, features).
        y: (n,) numbers.
        names, columns: see TableFeatures.
    """
    step = ceil_div(len(x), max(1000, _COMPARED_CELLS // x.shape[1]))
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


def _standardize(
    numbers: list[NumberColumn], rows: RowSplit, width: int
) -> tuple[list[Array], list[dict[str, Any]], tuple[str, ...]]:
    """Standardize the numeric columns, a few at a time, and empty the list `numbers`.

    Returns: [train, others], each (rows, width) f32 with the numbers in the first columns; each
        column's encoding; and warnings.
    """
    encoding = list[dict[str, Any]]()
    constant = list[str]()
    outliers = list[str]()
    parts = list[tuple[slice, Array, Array]]()
    count = len(numbers[0].values) if numbers else 0
    groups = column_groups(count, len(numbers))
    column_batches = ([numbers.pop(0) for _ in range(group.stop - group.start)] for group in groups)

    def fit(group_columns: list[NumberColumn]) -> tuple[list[dict[str, Any]], Scale, Array, Array]:
        """Fit the scale of some columns, unless a checkpoint gives it, and empty their list.

        Return their fields, the scale, the standardized training rows, and the raw other rows.
        """
        fields = [column.fields for column in group_columns]
        train = _gather(group_columns, rows.train)
        others = _gather(group_columns, rows.others)
        group_columns.clear()
        is_known = all("mean" in column for column in fields)
        scale = scale_of(fields) if is_known else fit_scale(train)
        z = np.empty(train.shape, np.float32)
        for part in column_groups(16 * len(fields), len(z)):  # parts that stay in the cache
            z[part] = scale.apply(train[part])
        return fields, scale, z, others

    fitted = in_threads(fit, column_batches, ahead=1)
    for group, (fields, scale, train, others) in zip(groups, fitted, strict=True):
        z = scale.apply(others)
        max_abs_z = np.abs(z).max(0, initial=0)
        for i in np.flatnonzero(~(max_abs_z < OUTLIER_DEVIATIONS)):
            row = int(np.argmax(np.abs(z[:, i])))
            problem = (
                f"column {fields[i]['name']!r}: {others[row, i]} in data row "
                f"{rows.others[row] + 1}, which is for testing, is "
            )
            if not max_abs_z[i] < MAX_DEVIATIONS:
                raise DataError(
                    f"{problem}beyond any scale of the training rows; correct it, or leave its "
                    "row out"
                )
            outliers.append(f"{problem}{max_abs_z[i]:.2g} deviations from the training rows' mean")
        parts.append((group, train, z.astype(np.float32)))
        constant += [
            fields[i]["name"]
            for i in np.flatnonzero(scale.deviation == 0)
            if "date" not in fields[i]
        ]
        encoding += [column | scale.described(i) for i, column in enumerate(fields)]
    x = [np.zeros((len(selected), width), np.float32) for selected in (rows.train, rows.others)]

    def copy(begin: int) -> None:
        """Copy some rows of all column groups into `x`."""
        copied = slice(begin, begin + _COPIED_ROWS)
        for group, train, others in parts:
            x[0][copied, group] = train[copied]
            x[1][copied, group] = others[copied]

    begins = range(0, max(map(len, x)), _COPIED_ROWS)
    deque(in_threads(copy, begins), maxlen=0)  # runs all copies
    warnings = []
    if constant:
        warnings.append(
            f"one value in all rows for training, and so left at 0: column {name_list(constant)}"
        )
    return x, encoding, (*warnings, *outliers[:10])


def _gather(columns: Sequence[NumberColumn], rows: Array) -> Array:
    """Return some rows of some columns, (rows, columns)."""
    gathered = [column.values.take(rows) for column in columns]
    return gathered[0][:, None] if len(gathered) == 1 else np.stack(gathered, 1)


def sort_codes(values: list[str], codes: Iterable[int]) -> Array:
    """Sort codes by their values: numerically if all values are numbers, else as text."""
    unsorted = list(codes)
    is_numeric = all(is_number(values[code]) for code in unsorted)

    def key(code: int) -> tuple[float, str]:
        return float(values[code]) if is_numeric else 0, values[code]

    return np.array(sorted(unsorted, key=key), np.int64)
