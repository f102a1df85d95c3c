"""Finds the columns that options name: labels, groups, times, weights, and columns of a given kind."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

from hpcai.core.text import did_you_mean, printable
from hpcai.data.options import DataOptions
from hpcai.data.table.formats import OpenTable
from hpcai.data.table.names import find_columns, list_columns, normalize_name, source_name
from hpcai.errors import DataError


class ColumnRoles(NamedTuple):
    """kinds: of the columns whose kind is not guessed, each with the reason. like: the encoding that the table follows."""

    labels: list[str]
    group: str
    time: str
    weight: str
    kinds: dict[str, tuple[str, str]]
    like: dict[str, Any] | None


def expected_names(options: DataOptions) -> set[str]:
    """Return the names by which the header is recognised."""
    labels = _label_parts(options)
    named = (",".join(labels), *labels, options.group, options.time, options.weight, *options.ignore, *options.categorical)
    return {normalize_name(name) for name in (*named, *(name for name, _ in options.columns)) if name}


def _label_parts(options: DataOptions) -> list[str]:
    return options.label.split(",") if isinstance(options.label, str) else [*(options.label or ())]


def find_roles(table: OpenTable, options: DataOptions) -> ColumnRoles:
    """Return the roles of a table's columns. Raises: DataError for columns that do not exist, or that two options name."""
    names = table.names
    if options.label is None:
        raise DataError(f"{table.name} needs --label-column COLUMN, the column to predict; {_columns(names)}")

    def find(parts: Iterable[str]) -> list[str]:
        columns, unknown = find_columns(parts, names)
        if unknown:
            near = next((name for name in names if name.lower() == unknown[0].lower()), "")
            hint = f" (is {printable(near)} meant?)" if near else did_you_mean(unknown[0], names[:1000])
            raise DataError(f"{table.name} has no column {printable(unknown[0])!r}{hint}; {_columns(names)}")
        return columns

    labels = [*dict.fromkeys(find(_label_parts(options)))]
    group, time, weight = (find([name])[0] if name else "" for name in (options.group, options.time, options.weight))
    if group and time:
        raise DataError("--group-column and --time-column each decide the test rows; give one of them")
    ignored, categorical = find(options.ignore), find(options.categorical)
    if both := sorted({*ignored} & {*categorical}):
        raise DataError(f"column {both[0]!r} is given to both --categorical-columns and --ignore-columns")
    for label in labels:
        places = [i + 1 for i, name in enumerate(table.header.names) if name == label]
        if len(places) > 1:
            raise DataError(f"{table.name}: columns {places[0]} and {places[1]} are both called {label!r}; rename one")
        if label in (group, time, weight):
            raise DataError(f"column {label!r} is the label, and cannot also give groups, times or weights")
    named = {*ignored}  # a name that stands twice means both columns
    ignored += [name for name, written in zip(names, table.header.names, strict=True) if written in named]
    given = dict.fromkeys(ignored, "ignore") | dict.fromkeys(categorical, "category")
    given |= {find([name])[0]: kind for name, kind in options.columns}
    if left_out := [label for label in labels if given.get(label) == "ignore"]:
        raise DataError(f"--ignore-columns {left_out[0]} leaves out the column that --label-column is to predict")
    like = options.like if _fits(options.like, names, labels) else None
    kinds = _declared_kinds(table, options) if like is None else _kinds_like(like, names)
    if options.like is not None and options.like["label"] is None:  # the first version read only numbers
        kinds = dict.fromkeys(names, ("number", "as in the checkpoint")) | kinds
    kinds = {name: kind for name, kind in kinds.items() if name not in (group, weight) and (like or name not in labels)}
    if like and (used := [name for name in map(source_name, like["columns"]) if name in (group, weight)]):
        raise DataError(f"column {used[0]!r} is a feature of the checkpoint's model, and cannot give groups or weights")
    return ColumnRoles(labels, group, time, weight, kinds | {name: (kind, "as given") for name, kind in given.items()}, like)


def _columns(names: Sequence[str]) -> str:
    return f"its columns are {list_columns(names) or '(none: the file is empty)'}"


def _declared_kinds(table: OpenTable, options: DataOptions) -> dict[str, tuple[str, str]]:
    """Return the kinds that the file itself gives."""
    kinds = dict.fromkeys(table.categorical, ("declared", ""))
    if options.has_header and table.header.names[:1] == [""]:
        kinds[table.names[0]] = "ignore", "an index: the first column has no name"
    return kinds


def _fits(like: dict[str, Any] | None, names: Sequence[str], labels: list[str]) -> bool:
    """Return whether an earlier run's encoding describes this table."""
    if not like or not like.get("columns") or not like.get("label"):
        return False
    return (not labels or like["label"]["name"] == ",".join(labels)) and {*map(source_name, like["columns"])} <= {*names}


def _kinds_like(like: dict[str, Any], names: Sequence[str]) -> dict[str, tuple[str, str]]:
    """Return the kinds that the columns had in an earlier run."""
    kinds, label = dict.fromkeys(names, "ignore"), like["label"]
    for column in like["columns"]:
        kind = f"date:{column.get('order', '')}" if "date" in column else "number" if column["kind"] == "number" else "category"
        kinds[source_name(column)] = kind
    has_names = label["kind"] == "classes" and any(isinstance(value, str) for value in label["values"])
    for name in label["values"] if label["kind"] == "numbers" else [label["name"]]:
        kinds[name] = "category" if has_names else ""
    return {name: (kind, "as in the checkpoint") for name, kind in kinds.items() if kind}
