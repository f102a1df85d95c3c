"""Features from a table's columns: numbers standardised, categories one-hot, and the encoding that predictions need."""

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
"""A checkpoint's manifest describes columns if there are at most this many; it does not describe those of a wider table."""

OUTLIER_DEVIATIONS = 1e4
"""A number more deviations than this from the mean gives a warning; 16-bit floats end at 65504."""

_DESCRIBED_BYTES = 4 << 20
"""The limit for the bytes of a description in a manifest."""

_GROUP = 1 << 20
"""How many numbers are scaled at a time."""


class DenseFeatures(NamedTuple):
    """train, test: (rows, features) f32; names: of the features; columns: the name of each one's column; encoding: a JSON-able
    dict for each column, in the order of the features.
    """

    train: Array
    test: Array
    names: list[str]
    columns: list[str]
    encoding: list[dict[str, Any]] | None
    notes: tuple[str, ...]
    warnings: tuple[str, ...]


def dense_features(cells: Cells, numbers: list[str], texts: list[str], train: Array, test: Array) -> DenseFeatures:
    """Return features: columns of numbers, scaled by the training rows alone, then a column for each category of training rows.

    numbers, texts: the columns' names; train, test: the rows' indices.
    Raises: DataError if features do not fit into memory, or if a number of a test row is beyond any scale.
    """
    numeric, coded = cells.numbers[:, : len(numbers)], cells.codes[: len(texts)]  # without the label, which comes last
    kept = [sort_codes(values, np.unique(codes[train]).tolist()) for codes, values in zip(coded, cells.values, strict=False)]
    width = len(numbers) + sum(map(len, kept))
    if 4 * cells.rows * width > available():
        raise DataError(f"one-hot, the table has {width:,} features in each of {cells.rows:,} rows, more than fit into memory")
    x = [np.zeros((len(rows), width), np.float32) for rows in (train, test)]
    encoding, constant, unusual = _scale_into(x, numeric, numbers, train, test)
    names, columns, notes, warnings = list(numbers), list(numbers), [], [*_said_of_constants(constant), *unusual]
    for name, codes, values, seen in zip(texts, coded, cells.values, kept, strict=False):
        place = np.full(len(values), -1)
        place[seen] = len(names) + np.arange(len(seen))
        for part, rows in zip(x, (train, test), strict=True):
            column = place[codes[rows]]
            part[np.flatnonzero(column >= 0), column[column >= 0]] = 1
        found = [values[code] for code in seen]
        names += [f"{name}={value}" for value in found]
        columns += [name] * len(found)
        encoding.append({"name": name, "kind": "categories", "values": found})
        notes.append(f"column {name!r}: one-hot, {len(found)} categories ({name_list(found)})")
        if unseen := [values[code] for code in np.setdiff1d(codes[test], seen)]:
            warnings.append(f"column {name!r}: only rows for testing have {name_list(unseen)}, which is none of its categories")
    told = encoding if len(numbers) + len(texts) <= MAX_ENCODED_COLUMNS else None
    return DenseFeatures(x[0], x[1], names, columns, told, tuple(notes), tuple(warnings))


class HashedFeatures(NamedTuple):
    """cells: (rows, columns), see hashed.cells; said: a description of them; encoding: as in Features."""

    cells: Array
    bits: int
    said: str
    encoding: list[dict[str, Any]] | None
    warnings: tuple[str, ...]


def hashed_features(cells: Cells, numbers: list[str], texts: list[str], rows: RowSplit, bits: int) -> HashedFeatures:
    """Return sparse features of all rows: numbers, scaled by the training rows alone, and categories, hashed."""
    z = np.zeros((cells.rows, len(numbers)), np.float32)
    parts = [np.zeros((len(some), len(numbers)), np.float32) for some in (rows.train, rows.others)]
    encoding, constant, unusual = _scale_into(parts, cells.numbers[:, : len(numbers)], numbers, rows.train, rows.others)
    z[rows.train], z[rows.others] = parts
    coded = cells.codes[: len(texts)]
    found = hashed_cells(z, numbers, coded, cells.values, texts, bits)
    encoding += [{"name": name, "kind": "hashed"} for name in texts]
    distinct = len(numbers) + sum(map(len, cells.values[: len(texts)]))
    used = len(np.unique(found >> 32))
    said = f"{counted(distinct, 'feature')}, hashed into {used:,} of {1 << bits:,}"
    told = encoding if len(numbers) + len(texts) <= MAX_ENCODED_COLUMNS else None
    return HashedFeatures(found, bits, said, told, (*_said_of_constants(constant), *unusual))


def table_encoding(columns: list[dict[str, Any]] | None, label: dict[str, Any]) -> dict[str, Any]:
    """Return the encoding that predictions need, with None in place of a part that is too long for a manifest."""
    found: dict[str, Any] = {"columns": columns, "label": label}
    for part in ("columns", "label"):
        if len(json.dumps(found)) > _DESCRIBED_BYTES:
            found[part] = None
    return found


def imputation_notes(numbers: Array, names: list[str]) -> tuple[str, ...]:
    """Return a note on the columns in which numbers are missing."""
    shares = np.isnan(numbers).mean(0)
    found = [f"{name} ({share:.1%})" for name, share in zip(names, shares, strict=False) if share]
    return (f"missing numbers are taken for the mean of the rows for training: {name_list(found)}",) if found else ()


def leakage_warnings(x: Array, y: Array, names: list[str], columns: list[str]) -> tuple[str, ...]:
    """Return warnings of features that determine the label: a model would look perfect and be useless.

    y: (n,) numbers; names, columns: see Features.
    """
    target, said = y - y.mean(), []
    for part in _groups(x):
        z = x[:, part].astype(np.float64)
        z -= z.mean(0)
        scale = np.sqrt((target**2).sum() * (z**2).sum(0))
        correlation = np.abs(target @ z) / np.where(scale > 0, scale, 1.0)
        said += [
            f"column {names[part.start + i]!r} determines the label (correlation {correlation[i]:.4f}); if it is the label in "
            f"disguise, leave it out with --ignore-columns {quoted(columns[part.start + i])}"
            for i in np.flatnonzero(correlation > 0.9999)
        ]
    return tuple(said[:10])


def _scale_into(
    x: list[Array], cells: Array, names: list[str], train: Array, test: Array
) -> tuple[list[dict[str, Any]], list[str], list[str]]:
    """Fill the columns of numbers of `x` (train, test); returns each column's scaling, constant columns' names, and warnings."""
    encoding: list[dict[str, Any]] = []
    constant: list[str] = []
    unusual: list[str] = []
    for part in _groups(cells):
        given = cells[train, part]
        scale = fit_scale(given)
        x[0][:, part] = scale.apply(given)
        given = cells[test, part]
        z = scale.apply(given)
        size = np.abs(z).max(0, initial=0)
        for i in np.flatnonzero(~(size < OUTLIER_DEVIATIONS)):
            row = int(np.argmax(np.abs(z[:, i])))
            said = f"column {names[part.start + i]!r}: {given[row, i]} in data row {test[row] + 1}, which is for testing, is "
            if not size[i] < MAX_DEVIATIONS:
                raise DataError(f"{said}beyond any scale of the training rows; correct it, or leave its row out")
            unusual.append(f"{said}{size[i]:.2g} deviations from the training rows' mean")
        x[1][:, part] = z
        constant += [names[part.start + i] for i in np.flatnonzero(scale.deviation == 0)]
        encoding += [
            {"name": names[part.start + i], "kind": "number"} | scale.described(i)
            for i in range(part.stop - part.start if len(names) <= MAX_ENCODED_COLUMNS else 0)
        ]
    return encoding, constant, unusual[:10]


def _said_of_constants(names: list[str]) -> list[str]:
    return [f"one value in all rows for training, and so left at 0: column {name_list(names)}"] if names else []


def sort_codes(values: list[str], codes: Iterable[int]) -> Array:
    """Return the codes in the order of their values: by number if all values are numbers, else by text."""
    given = list(codes)
    numeric = all(is_number(values[code]) for code in given)
    return np.array(sorted(given, key=lambda code: (float(values[code]) if numeric else 0, values[code])), np.int64)


def _groups(x: Array) -> list[slice]:
    """Return the columns in groups: large enough to be worth a pass, small enough to take little memory."""
    step = max(1, _GROUP // max(1, len(x)))
    return [slice(begin, min(begin + step, x.shape[1])) for begin in range(0, x.shape[1], step)]


# Feature hashing: a table's cells as sparse features, however many different values a column has.
#
# A column of numbers is one feature, whose value is the standardised number. Each value of a column of categories is a feature
# that
# is 1. A feature's number is a hash of its name, so that no list of values is kept, and those that training had not have a
# feature
# too. Source: Weinberger et al., ICML 2009, arXiv:0902.2206.


MAX_HASHED_VALUES = 1 << 24
"""The limit for different values of a column."""


def hash_feature(name: str, value: str | None, bits: int) -> int:
    """Return the feature, below 2**bits, of a column of numbers, or of a value of a column of categories.

    >>> hash_feature("age", None, 20), hash_feature("city", "Bern", 20)
    (518911, 54566)
    """
    text = name if value is None else f"{name}\0{value}"
    digest = hashlib.blake2b(text.encode("utf-8", "surrogatepass"), digest_size=8).digest()
    return int.from_bytes(digest, "little") >> (64 - bits)


def hashed_cells(
    z: Array, numbers: Sequence[str], codes: Sequence[Array], values: Sequence[list[str]], texts: Sequence[str], bits: int
) -> Array:
    """Return the cells of a table's rows, (rows, columns).

    z: (rows, numbers) standardised numbers; codes, values: of the columns of categories, as in cells.Cells; numbers, texts: the
    columns' names.
    """
    found = np.empty((len(z), len(numbers) + len(texts)), np.int64)
    found[:, : len(numbers)] = packed(np.broadcast_to([hash_feature(name, None, bits) for name in numbers], z.shape), z)
    for i, (name, one, known) in enumerate(zip(texts, codes, values, strict=False), start=len(numbers)):
        found[:, i] = packed(np.array([hash_feature(name, value, bits) for value in known], np.int64)[one], np.ones(len(z)))
    return found
