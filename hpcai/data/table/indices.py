"""Recognizes numbers that are not quantities: indices, identifiers and missing-value sentinels."""

from __future__ import annotations

import re

import numpy as np

from hpcai.common.text import quoted
from hpcai.common.xp import Array

MIN_INDEX_ROWS = 12
"""Fewer numbers may count the rows by chance."""

ROW_NAME = re.compile(
    r"unnamed: 0(\.\d+|_level_\d+)?|__index_level_\d+__|row[ ._]?names?|\.\.\.1", re.IGNORECASE
)
"""The names that pandas, Arrow and R give to an index."""

_IDENTIFIER = re.compile(
    r"(?i:(^|[ ._-])(id|idx|uid|uuid)\.?$|^id[ ._-]"
    r"|^(index|level_0|row|obs|record|case|serial)[ ._-]?(num|number|no|code)?$"
    r"|(user|customer|client|patient|item|product|order|record|row|person|member|student|employee"
    r"|subject|sample|case)id$)"
    r"|[a-z]I[dD]$|^[PS]ID$|^No\.?$|^Nr\.?$|^#$"
)
"""Names of columns that identify rows."""

_PERHAPS_IDENTIFIER = re.compile(r"(?i:[ ._-](no|nr|num|number|key)\.?$|^sample$)|#$")

_CODE_NAME = re.compile(
    r"(^|[ ._-])(code|zip|zipcode|postcode|plz|subject|patient|individual|participant)$",
    re.IGNORECASE,
)

_SENTINELS = (
    -99.0,
    -200.0,
    -999.0,
    -9999.0,
    -32767.0,
    -99999.0,
    -999.9,
    -99.9,
    -99.99,
    -999.25,
    999.0,
    9999.0,
    99999.0,
    999999.0,
    999.9,
)
"""Numbers by which instruments and surveys mark a missing value."""

MIN_FILL_VALUE = 1e19
"""NetCDF and solvers mark gaps by larger numbers, such as 1e20 and 9.96921e36."""


def is_identifier(name: str) -> bool:
    """Return whether a column's name says that it identifies rows."""
    return bool(_IDENTIFIER.search(name) or ROW_NAME.fullmatch(name))


def index_reason(name: str, values: Array) -> str:
    """Return why a numeric column only identifies the rows; "" if it does not."""
    is_named = is_identifier(name)
    if is_named and 10 * np.isnan(values).sum() < len(values):
        values = values[~np.isnan(values)]
    first_values = values[:1000]
    if not (first_values == np.floor(first_values)).all():
        return ""
    low = values.min()
    high = values.max()
    are_years = low > 1500 and high < 2200
    may_count_rows = high - low == len(values) - 1 and len(values) >= MIN_INDEX_ROWS
    if not is_named and (not may_count_rows or are_years):
        return ""
    steps = np.diff(np.sort(values))
    if (steps == 1).all() and (is_named or low in (0, 1) or (np.diff(values) == 1).all()):
        return f"an index: it counts the rows from {low:.0f} to {high:.0f}"
    is_unique = (
        is_named
        and (values == np.floor(values)).all()
        and np.count_nonzero(steps) >= 0.9 * len(steps)
    )
    return "an identifier: nearly every row has another" if is_unique else ""


def number_warning(name: str, values: Array, is_guessed: bool) -> str:
    """Return a warning if a numeric column seems to hold identifiers or a missing-value code."""
    low = np.fmin.reduce(values)
    high = np.fmax.reduce(values)
    if fill := _sentinel(values):
        return (
            f"{fill:g} lies far from all other numbers; if it means missing, give "
            f"--missing-values={fill:g} --impute mean"
        )
    if not is_guessed:
        return ""
    patterns = (_IDENTIFIER, _PERHAPS_IDENTIFIER, _CODE_NAME)
    has_id_name = any(pattern.search(name) for pattern in patterns)
    if has_id_name and high - low > 2 and (values[:1000] == np.floor(values[:1000])).all():
        if 2 * len(np.unique(values)) > len(values):
            return (
                "its numbers are read as a quantity; if they name the rows, give --ignore-columns "
                f"{quoted(name)}"
            )
        kind = quoted(f"{name}=category")
        return (
            f"its numbers are read as a quantity; if they are names, give --columns {kind} or "
            f"--group-column {quoted(name)}"
        )
    has_default_name = name in ("X", "V1", "column1")
    if has_default_name and (np.diff(values) >= 1).all() and not (values % 1).any():
        return f"its numbers rise from row to row; if it is an index, give --columns {name}=ignore"
    return ""


def fill_warning(name: str, x: Array) -> tuple[str, ...]:
    """Return a warning if an array of floats seems to have a fill value."""
    if x.dtype.kind != "f" or not (fill := _sentinel(x.reshape(-1))):
        return ()
    return (
        f"{name}: {fill:g} lies far from all other numbers; if it means missing, mask it or store "
        "NaN, and give --impute mean",
    )


def _sentinel(values: Array) -> float:
    """Return the number that seems to stand for a missing value; 0 if there is none."""
    for extreme in map(float, (np.fmin.reduce(values), np.fmax.reduce(values))):
        is_huge = abs(extreme) > MIN_FILL_VALUE
        if not is_huge and extreme not in _SENTINELS:
            continue
        ratios = values / extreme
        others = ratios[abs(ratios - 1) > 1e-5]
        # Densities are huge too, so a fill value needs a wider gap.
        is_far = abs(others) < 1e-6 if is_huge else others < 0.5
        if len(others) and is_far.all():
            return extreme
    return 0
