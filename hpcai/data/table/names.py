"""The names of a table's columns: their normal form, and matching them with options' values."""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from itertools import groupby
from typing import Any

from hpcai.common.text import printable

_SHOWN = 30
_SHOWN_OF_NAME = 60

_MAX_COMMAS = 20
"""The maximum number of commas in a name within a comma-separated list."""

AROUND_NAME = r"^[^(\[]*:\s*|(\S)\s*[(\[].*"
"""A label before a name, as in `2:x`, or a unit after it. Replace it by group 1."""

_NAME = re.compile(r"[^\W\d][\w./-]*")


def normalize_name(name: str) -> str:
    """Return a column's name for comparisons: stripped, and in Unicode's form NFC."""
    return unicodedata.normalize("NFC", name.strip("\ufeff \t\r\n\v\f\xa0"))


def numbered(position: int) -> str:
    """Return the name of a column that has none.

    >>> numbered(0)
    'column1'
    """
    return f"column{position + 1}"


def unique_names(names: Sequence[str]) -> list[str]:
    """Return a unique name for each column. Repeated names get a number, as in pandas.

    >>> unique_names(["a", "", "a", "a.1"])
    ['a', 'column2', 'a.2', 'a.1']
    """
    used = set(names)
    last_number = dict[str, int]()
    unique = []
    for position, name in enumerate(names):
        base = candidate = name or numbered(position)
        if base in last_number or (not name and base in used):
            while candidate in used:
                last_number[base] = last_number.get(base, 0) + 1
                candidate = f"{base}.{last_number[base]}"
        last_number.setdefault(base, 0)
        used.add(candidate)
        unique.append(candidate)
    return unique


def match_names(
    wanted: Iterable[Any], names: Collection[Any], key: Callable[[Any], str] = str.casefold
) -> dict[Any, Any]:
    """Map each wanted name to its column: an exact match, else the only one that differs in case.

    Args:
        key: normalizes names for the inexact match.

    >>> match_names(["price", "x", "X", "id"], ["PRICE", "x", "Id", "ID"])
    {'x': 'x', 'price': 'PRICE'}
    """
    wanted = dict.fromkeys(wanted)
    matches = {name: name for name in names if name in wanted}
    absent = [name for name in wanted if name not in matches]
    if not absent:
        return matches
    candidates = group_by(key, (name for name in names if name not in matches))
    for normalized, absent_names in group_by(key, absent).items():
        if len(absent_names) == len(candidates.get(normalized, ())) == 1:
            matches[absent_names[0]] = candidates[normalized][0]
    return matches


def group_by(key: Callable[[str], str], names: Iterable[str]) -> dict[str, list[str]]:
    """Return the names that have each key."""
    groups = dict[str, list[str]]()
    for name in names:
        groups.setdefault(key(name), []).append(name)
    return groups


def header_scorer(expected: Collection[str]) -> Callable[[Iterable[str]], int]:
    """Return a function that scores a row as a header.

    An expected name counts 2, or 1 if its case differs.
    """
    folded = {name.casefold() for name in expected}

    def score(names: Iterable[str]) -> int:
        return sum(2 if name in expected else 1 for name in names if name.casefold() in folded)

    return score


def _folded(name: str) -> str:
    """Return a name in lower case, without the mark of its comment or its quotes."""
    return normalize_name(name.strip("#%!/'")).lower()


def bare_name(name: str) -> str:
    """Return a name without its case, label and unit.

    >>> bare_name("2:Speed [m/s]")
    'speed'
    """
    return re.sub(AROUND_NAME, r"\1", _folded(name))


def renames(words: Sequence[str], names: Sequence[str]) -> bool:
    """Return whether a word for each column gives any of them another name.

    Another case does not count, nor does a unit that only one side has.
    """
    exact = {*names}
    for word, name in zip(words, names, strict=True):
        if not name or word == name:
            continue
        is_alike = _folded(word) in (_folded(name), bare_name(name))
        if word in exact or not (is_alike or bare_name(word) == _folded(name)):
            return True
    return False


def is_other_header(words: Sequence[str], names: Sequence[str]) -> bool:
    """Return whether the words of a line name a table's columns, but not as its header does.

    They do if they have all names in a row in another order, or are a name for each column and
    one of these is the header's. That may be prose, but a refusal costs less than wrong columns.

    >>> lines = ("now T y(m) x(m)", "time y x", "t = 10", "y depends on x and t")
    >>> [is_other_header(line.split(), ["t", "x", "y"]) for line in lines]
    [True, True, False, False]
    """
    if len(words) < len(names):
        return False
    known = {*map(bare_name, names)}
    groups = groupby(words, lambda word: bare_name(word) in known)
    runs = [[*run] for is_known, run in groups if is_known]
    for candidate in (words, *runs):
        new = [word for word in map(bare_name, candidate) if word not in known]
        are_names = len(new) < len(names) and all(map(_NAME.fullmatch, new))
        if are_names and len(candidate) == len(names) and renames(candidate, names):
            return True
    return False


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
        """Return the column that a name means, ignoring case if that is unambiguous."""
        similar = by_case.get(_loose(name).casefold(), [])
        return by_loose_name.get(similar[0] if len(similar) == 1 else _loose(name))

    columns = []
    unknown = []
    while remaining:
        # Take the longest run of parts that names a column.
        for count in range(min(len(remaining), _MAX_COMMAS + 1), 0, -1):
            name = ",".join(remaining[:count])
            column = find(name)
            if column is not None:
                columns.append(name if name in names else column)
                del remaining[:count]
                break
        else:
            unknown.append(remaining.pop(0))
    return columns, unknown


def _loose(name: str) -> str:
    """Return a name as an option can spell it.

    Line breaks become spaces, also where a message has escaped them. Spaces at commas and brackets
    at the ends are dropped.
    """
    spaced = re.sub(r"(?:\s|\\[nrt])+", " ", name)
    return re.sub(r" ?, ?", ",", spaced).strip("[] ")


def source_name(column: Mapping[str, Any]) -> str:
    """Return the table's column that an encoding's column comes from; a date gives several."""
    return str(column.get("date", column["name"]))


def holds_dates(column: Mapping[str, Any]) -> bool:
    """Return whether an encoding's column, or its split, comes from a column of dates."""
    return "date" in column or column["kind"] == "date"


def has_class_names(label: Mapping[str, Any]) -> bool:
    """Return whether an encoding's label has classes that are texts, not numbers."""
    classes = label.get("values", ()) if label.get("kind") == "classes" else ()
    return any(isinstance(value, str) for value in classes)


def list_columns(names: Sequence[str]) -> str:
    """Return the first column names, for a message."""
    text = ", ".join(printable(name[:_SHOWN_OF_NAME]) or "(no name)" for name in names[:_SHOWN])
    if len(names) > _SHOWN:
        text += f" and {len(names) - _SHOWN:,} more"
    return text
