"""Turns a table's columns into features, and records the encoding that predictions need.

Numbers are standardised. Categories become one-hot features, or are hashed into sparse features. Hashing takes any number of
different values, keeps no list of them, and also gives a feature to values that training did not see.

Source: Weinberger et al., ICML 2009, arXiv:0902.2206.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

import numpy as np

from hpcai.core.memory import available
from hpcai.core.text import counted, name_list, quoted
from hpcai.core.xp import Array
from hpcai.data.preprocessing import MAX_DEVIATIONS, fit_scale
from hpcai.data.sparse import RowSplit
from hpcai.data.table.cells import Cells
from hpcai.data.table.schema import is_number
from hpcai.errors import DataError
from hpcai.ops.reference.sparse import packed

MAX_ENCODED_COLUMNS = 20_000
"""A checkpoint's manifest describes the columns of a table only if there are at most this many."""

OUTLIER_DEVIATIONS = 1e4
"""A number further from the mean, in deviations, gives a warning; 16-bit floats end at 65504."""

MAX_HASHED_VALUES = 1 << 24
"""The limit for different values in a hashed column."""

_MAX_ENCODING_BYTES = 4 << 20
"""The limit for a table's encoding in a manifest."""

_GROUP = 1 << 20
"""How many numbers are scaled at a time."""


class DenseFeatures(NamedTuple):
    """Dense features of a table.

    Attributes:
        train, test: (rows, features) f32.
        names, columns: each feature's name, and the name of its column.
        encoding: a JSON-able dict for each column, in the order of the features.
    """

    train: Array
    test: Array
    names: list[str]
    columns: list[str]
    encoding: list[dict[str, Any]] | None
    notes: tuple[str, ...]
    warnings: tuple[str, ...]


def dense_features(cells: Cells, numeric: list[str], categorical: list[str], train: Array, test: Array) -> DenseFeatures:
    """Return the standardised numbers, followed by a one-hot feature for each category that occurs in the training rows.

    numeric, categorical: the columns' names; train, test: the rows' indices. Only the training rows determine the scale.
    Raises: DataError if the features do not fit into memory, or if a number in a test row is beyond any scale.
    """
    kept = [sort_codes(values, np.unique(codes[train]).tolist()) for codes, values in zip(cells.codes, cells.values, strict=True)]
    width = len(numeric) + sum(map(len, kept))
    if 4 * cells.rows * width > available():
        raise DataError(f"one-hot, the table has {width:,} features in each of {cells.rows:,} rows, more than fit into memory")
    x = [np.zeros((len(rows), width), np.float32) for rows in (train, test)]
    encoding, constant, outliers = _scale_into(x, cells.numbers, numeric, train, test)
    names, columns, notes, warnings = list(numeric), list(numeric), [], [*_constant_warnings(constant), *outliers]
    for name, codes, values, seen in zip(categorical, cells.codes, cells.values, kept, strict=True):
        feature_of_code = np.full(len(values), -1)
        feature_of_code[seen] = len(names) + np.arange(len(seen))
        for part, rows in zip(x, (train, test), strict=True):
            column = feature_of_code[codes[rows]]
            part[np.flatnonzero(column >= 0), column[column >= 0]] = 1
        categories = [values[code] for code in seen]
        names += [f"{name}={value}" for value in categories]
        columns += [name] * len(categories)
        encoding.append({"name": name, "kind": "categories", "values": categories})
        notes.append(f"column {name!r}: one-hot, {len(categories)} categories ({name_list(categories)})")
        if unseen := [values[code] for code in np.setdiff1d(codes[test], seen)]:
            warnings.append(f"column {name!r}: only rows for testing have {name_list(unseen)}, which is none of its categories")
    stored = encoding if len(numeric) + len(categorical) <= MAX_ENCODED_COLUMNS else None
    return DenseFeatures(x[0], x[1], names, columns, stored, tuple(notes), tuple(warnings))


class HashedFeatures(NamedTuple):
    """Sparse features of a table. cells: see `hashed_cells`; description: for the user; encoding: as in DenseFeatures."""

    cells: Array
    description: str
    encoding: list[dict[str, Any]] | None
    warnings: tuple[str, ...]


def hashed_features(cells: Cells, numeric: list[str], categorical: list[str], rows: RowSplit, bits: int) -> HashedFeatures:
    """Return sparse features of all rows: numbers, standardised by the training rows, and hashed categories."""
    z = np.zeros((cells.rows, len(numeric)), np.float32)
    parts = [np.zeros((len(indices), len(numeric)), np.float32) for indices in (rows.train, rows.others)]
    encoding, constant, outliers = _scale_into(parts, cells.numbers, numeric, rows.train, rows.others)
    z[rows.train], z[rows.others] = parts
    hashed = hashed_cells(z, numeric, cells.codes, cells.values, categorical, bits)
    encoding += [{"name": name, "kind": "hashed"} for name in categorical]
    distinct = len(numeric) + sum(map(len, cells.values))
    used = len(np.unique(hashed >> 32))
    description = f"{counted(distinct, 'feature')}, hashed into {used:,} of {1 << bits:,}"
    stored = encoding if len(numeric) + len(categorical) <= MAX_ENCODED_COLUMNS else None
    return HashedFeatures(hashed, description, stored, (*_constant_warnings(constant), *outliers))


def hash_feature(name: str, value: str | None, bits: int) -> int:
    """Return the feature, below 2**bits, of a numeric column (value None) or of one value of a categorical column.

    >>> hash_feature("age", None, 20), hash_feature("city", "Bern", 20)
    (518911, 54566)
    """
    text = name if value is None else f"{name}\0{value}"
    digest = hashlib.blake2b(text.encode("utf-8", "surrogatepass"), digest_size=8).digest()
    return int.from_bytes(digest, "little") >> (64 - bits)


def hashed_cells(
    z: Array, numeric: Sequence[str], codes: Sequence[Array], values: Sequence[list[str]], categorical: Sequence[str], bits: int
) -> Array:
    """Return the sparse cells of a table's rows, (rows, columns). A numeric column is one feature whose value is the standardised
    number; each value of a categorical column is a feature whose value is 1.

    z: (rows, numeric columns) standardised numbers; codes, values: as in Cells; numeric, categorical: the columns' names.
    """
    cells = np.empty((len(z), len(numeric) + len(categorical)), np.int64)
    cells[:, : len(numeric)] = packed(np.broadcast_to([hash_feature(name, None, bits) for name in numeric], z.shape), z)
    for i, (name, column, names) in enumerate(zip(categorical, codes, values, strict=False), start=len(numeric)):
        cells[:, i] = packed(np.array([hash_feature(name, value, bits) for value in names], np.int64)[column], np.ones(len(z)))
    return cells


def table_encoding(columns: list[dict[str, Any]] | None, label: dict[str, Any]) -> dict[str, Any]:
    """Return the encoding that predictions need, with None in place of a part that is too long for a manifest."""
    encoding: dict[str, Any] = {"columns": columns, "label": label}
    for part in ("columns", "label"):
        if len(json.dumps(encoding)) > _MAX_ENCODING_BYTES:
            encoding[part] = None
    return encoding


def imputation_notes(numbers: Array, names: list[str]) -> tuple[str, ...]:
    """Return a note on the columns in which numbers are missing."""
    fractions = np.isnan(numbers).mean(0)
    columns = [f"{name} ({fraction:.1%})" for name, fraction in zip(names, fractions, strict=True) if fraction]
    return (f"missing numbers are taken for the mean of the rows for training: {name_list(columns)}",) if columns else ()


def leakage_warnings(x: Array, y: Array, names: list[str], columns: list[str]) -> tuple[str, ...]:
    """Return warnings about features that determine the label: a model would look perfect and be useless.

    y: (n,) numbers; names, columns: see DenseFeatures.
    """
    target, warnings = y - y.mean(), []
    for group in _groups(x):
        z = x[:, group].astype(np.float64)
        z -= z.mean(0)
        scale = np.sqrt((target**2).sum() * (z**2).sum(0))
        correlation = np.abs(target @ z) / np.where(scale > 0, scale, 1.0)
        warnings += [
            f"column {names[group.start + i]!r} determines the label (correlation {correlation[i]:.4f}); if it is the label in "
            f"disguise, leave it out with --ignore-columns {quoted(columns[group.start + i])}"
            for i in np.flatnonzero(correlation > 0.9999)
        ]
    return tuple(warnings[:10])


def _scale_into(
    x: list[Array], numbers: Array, names: list[str], train: Array, test: Array
) -> tuple[list[dict[str, Any]], list[str], list[str]]:
    """Write the standardised numbers into `x` (train, test). Return each column's scale, the constant columns, and warnings."""
    encoding: list[dict[str, Any]] = []
    constant: list[str] = []
    outliers: list[str] = []
    for group in _groups(numbers):
        raw = numbers[train, group]
        scale = fit_scale(raw)
        x[0][:, group] = scale.apply(raw)
        raw = numbers[test, group]
        z = scale.apply(raw)
        size = np.abs(z).max(0, initial=0)
        for i in np.flatnonzero(~(size < OUTLIER_DEVIATIONS)):
            row = int(np.argmax(np.abs(z[:, i])))
            problem = f"column {names[group.start + i]!r}: {raw[row, i]} in data row {test[row] + 1}, which is for testing, is "
            if not size[i] < MAX_DEVIATIONS:
                raise DataError(f"{problem}beyond any scale of the training rows; correct it, or leave its row out")
            outliers.append(f"{problem}{size[i]:.2g} deviations from the training rows' mean")
        x[1][:, group] = z
        constant += [names[group.start + i] for i in np.flatnonzero(scale.deviation == 0)]
        encoding += [
            {"name": names[group.start + i], "kind": "number"} | scale.described(i)
            for i in range(group.stop - group.start if len(names) <= MAX_ENCODED_COLUMNS else 0)
        ]
    return encoding, constant, outliers[:10]


def _constant_warnings(names: list[str]) -> list[str]:
    return [f"one value in all rows for training, and so left at 0: column {name_list(names)}"] if names else []


def sort_codes(values: list[str], codes: Iterable[int]) -> Array:
    """Return the codes in the order of their values: by number if all values are numbers, else by text."""
    unsorted = list(codes)
    numeric = all(is_number(values[code]) for code in unsorted)
    return np.array(sorted(unsorted, key=lambda code: (float(values[code]) if numeric else 0, values[code])), np.int64)


def _groups(x: Array) -> list[slice]:
    """Return slices of columns that are large enough to be worth a pass, and small enough to take little memory."""
    step = max(1, _GROUP // max(1, len(x)))
    return [slice(begin, min(begin + step, x.shape[1])) for begin in range(0, x.shape[1], step)]
