"""The names of a table's columns: their normal form, and the columns that an option's value means."""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import Any

from hpcai.core.text import printable

_SHOWN = 30
_SHOWN_OF_NAME = 60

_MAX_COMMAS = 20
"""The most commas in a name that a list of names can hold."""


def normalize_name(name: str) -> str:
    """Return a column's name for comparisons: without spaces around it, and with accents in one
    form (NFC).
    """
    return unicodedata.normalize("NFC", name.strip("\ufeff \t\r\n\v\f\xa0"))


def numbered(position: int) -> str:
    """Return the name of a column that has none.

    >>> numbered(0)
    'column1'
    """
    return f"column{position + 1}"


def unique_names(names: Sequence[str]) -> list[str]:
    """Return a name of its own for each column. Repeated names get a number, as in pandas.

    >>> unique_names(["a", "", "a", "a.1"])
    ['a', 'column2', 'a.2', 'a.1']
    """
    taken = set(names)
    last_number = dict[str, int]()
    unique = []
    for position, name in enumerate(names):
        base = candidate = name or numbered(position)
        if base in last_number or (not name and base in taken):
            while candidate in taken:
                last_number[base] = last_number.get(base, 0) + 1
                candidate = f"{base}.{last_number[base]}"
        last_number.setdefault(base, 0)
        taken.add(candidate)
        unique.append(candidate)
    return unique


def match_names(
    wanted: Iterable[Any], names: Collection[Any], key: Callable[[Any], str] = str.casefold
) -> dict[Any, Any]:
    """Return the column for each wanted name that has one: that of this name, else the only one
    that differs in case.

    key: returns what two spellings of a name have in common.

    >>> match_names(["price", "x", "X", "id"], ["PRICE", "x", "Id", "ID"])
    {'x': 'x', 'price': 'PRICE'}
    """
    wanted = dict.fromkeys(wanted)
    matches = {name: name for name in names if name in wanted}
    absent = [name for name in wanted if name not in matches]
    if not absent:
        return matches
    candidates = group_by(key, (name for name in names if name not in matches))
    for shared, seekers in group_by(key, absent).items():
        if len(seekers) == len(candidates.get(shared, ())) == 1:
            matches[seekers[0]] = candidates[shared][0]
    return matches


def group_by(key: Callable[[str], str], names: Iterable[str]) -> dict[str, list[str]]:
    """Return the names that have each key."""
    groups = dict[str, list[str]]()
    for name in names:
        groups.setdefault(key(name), []).append(name)
    return groups


def header_scorer(expected: Collection[str]) -> Callable[[Iterable[str]], int]:
    """Return a function that scores a row as a header: 2 for each expected name, and 1 for each in
    another case.
    """
    folded = {name.casefold() for name in expected}
    return lambda names: sum(
        2 if name in expected else 1 for name in names if name.casefold() in folded
    )


def find_columns(parts: Iterable[str], names: Collection[str]) -> tuple[list[str], list[str]]:
    """Return the columns that an option's list means, and the parts that mean no column.

    A command line cuts a list at every comma, so neighboring parts may be one name. Case matters
    only between columns that differ in nothing else.

    >>> find_columns(["City", "state", "Depth [m]", "size"], ["City, state", "Depth [m]", "City"])
    (['City, state', 'Depth [m]'], ['size'])
    """
    remaining = [normalize_name(part) for part in parts]
    by_loose_name = {_loose(name): name for name in names} if remaining else {}
    by_case = group_by(str.casefold, by_loose_name)

    def find(name: str) -> str | None:
        similar = by_case.get(_loose(name).casefold(), [])
        return by_loose_name.get(similar[0] if len(similar) == 1 else _loose(name))

    columns = []
    unknown = []
    while remaining:
        joined = [
            ",".join(remaining[:count])
            for count in range(1, min(len(remaining), _MAX_COMMAS + 1) + 1)
        ]
        count = max((i + 1 for i, name in enumerate(joined) if find(name) is not None), default=0)
        if count:
            name = joined[count - 1]
            columns.append(name if name in names else str(find(name)))
        else:
            unknown.append(remaining[0])
        del remaining[: count or 1]
    return columns, unknown


def _loose(name: str) -> str:
    """Return a name as an option can spell it: with spaces for line breaks, also where a message
    has escaped them, and without spaces at commas or brackets at the ends.
    """
    return re.sub(r" ?, ?", ",", re.sub(r"(?:\s|\\[nrt])+", " ", name)).strip("[] ")


def source_name(column: Mapping[str, Any]) -> str:
    """Return the table's column from which a column of an encoding is computed: a date gives
    several.
    """
    return str(column.get("date", column["name"]))


def list_columns(names: Sequence[str]) -> str:
    """Return the first column names, for a message."""
    more = f" and {len(names) - _SHOWN:,} more" if len(names) > _SHOWN else ""
    return (
        ", ".join(printable(name[:_SHOWN_OF_NAME]) or "(no name)" for name in names[:_SHOWN]) + more
    )
