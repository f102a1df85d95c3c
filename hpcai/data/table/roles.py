"""Finds the columns that options name: labels, groups, times, weights, and columns of a given kind."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import partial
from typing import Any, NamedTuple

from hpcai.core.text import did_you_mean, printable
from hpcai.data.options import DataOptions
from hpcai.data.preprocessing import label_columns
from hpcai.data.spec import DataSpec, choose_label
from hpcai.data.table.formats import OpenTable
from hpcai.data.table.names import (
    find_columns,
    list_columns,
    match_names,
    normalize_name,
    source_name,
)
from hpcai.errors import DataError, UsageError


class ColumnRoles(NamedTuple):
    """kinds: of the columns whose kind is not guessed, each with the reason.

    like: the encoding that the table follows.
    classes: of the label, if the file lists them.
    """

    labels: list[str]
    group: str
    time: str
    weight: str
    kinds: dict[str, tuple[str, str]]
    like: dict[str, Any] | None
    notes: tuple[str, ...] = ()
    classes: Sequence[str] = ()

    def is_read(self, column: str) -> bool:
        """Return whether the cells of a column are needed."""
        return (
            column in (*self.labels, self.group, self.time, self.weight)
            or self.kinds.get(column, ("",))[0] != "ignore"
        )


def expected_names(options: DataOptions) -> set[str]:
    """Return the names by which the header is recognized."""
    labels = _label_parts(options)
    named = (
        ",".join(labels),
        *labels,
        options.group,
        options.time,
        options.weight,
        *options.ignore,
        *options.categorical,
    )
    return {
        normalize_name(name) for name in (*named, *(name for name, _ in options.columns)) if name
    }


def _label_parts(options: DataOptions) -> list[str]:
    return options.label.split(",") if isinstance(options.label, str) else [*(options.label or ())]


def earlier_labels(options: DataOptions) -> list[str]:
    """Return the names of the earlier model's labels; none if it has no names for them."""
    return [
        column["name"]
        for column in label_columns(DataSpec.parse(options.like or {}).label)
        if "name" in column
    ]


def find_labels(table: OpenTable, options: DataOptions) -> tuple[list[str], tuple[str, ...]]:
    """Return the labels, and notes: those of the options, else of the earlier model, else by their
    name.

    Raises: DataError.
    """
    earlier = earlier_labels(options)
    matches = match_names(earlier, table.names)
    inherited = [matches[name] for name in earlier] if len(matches) == len(earlier) else []
    if options.label is not None:
        labels = [*dict.fromkeys(_find(table, _label_parts(options)))]
        return inherited if {*labels} == {*inherited} else labels, ()
    if inherited:
        return inherited, ()
    ignored = _find(table, options.ignore)
    try:
        chosen = choose_label(
            [name for name in table.names if name not in ignored], None, table.name
        )
    except UsageError:
        raise DataError(
            f"{table.name} needs --label-column COLUMN, the column to predict; "
            f"{_columns(table.names)}"
        ) from None
    return [chosen.name], chosen.notes


def _find(table: OpenTable, parts: Iterable[str]) -> list[str]:
    """Return the columns that an option's list means. Raises: DataError."""
    names = table.names
    columns, unknown = find_columns(parts, names)
    if unknown:
        near = " or ".join(name for name in names if name.casefold() == unknown[0].casefold())
        hint = f" (is {printable(near)} meant?)" if near else did_you_mean(unknown[0], names[:1000])
        raise DataError(
            f"{table.name} has no column {printable(unknown[0])!r}{hint}; {_columns(names)}"
        )
    return columns


def named_like_model(table: OpenTable, options: DataOptions) -> OpenTable:
    """Return the table with the names of its columns in the case that the earlier model knows."""
    return table.named_like([*DataSpec.parse(options.like or {}).inputs, *earlier_labels(options)])


def find_roles(table: OpenTable, options: DataOptions) -> ColumnRoles:
    """Return the roles of a table's columns.

    Raises: DataError for columns that do not exist, or that two options name.
    """
    names = table.names
    find = partial(_find, table)
    labels, notes = find_labels(table, options)
    group, time, weight = (
        find([name])[0] if name else "" for name in (options.group, options.time, options.weight)
    )
    if group and time:
        raise DataError(
            "--group-column and --time-column each decide the test rows; give one of them"
        )
    ignored = find(options.ignore)
    categorical = find(options.categorical)
    if both := sorted({*ignored} & {*categorical}):
        raise DataError(
            f"column {both[0]!r} is given to both --categorical-columns and --ignore-columns"
        )
    for label in labels:
        places = [
            i + 1
            for i, name in enumerate(table.header.names)
            if table.aliases.get(name, name) == label
        ]
        if len(places) > 1:
            raise DataError(
                f"{table.name}: columns {places[0]} and {places[1]} are both called {label!r}; "
                "rename one"
            )
        if label in (group, time, weight):
            raise DataError(
                f"column {label!r} is the label, and cannot also give groups, times or weights"
            )
    named = {*ignored}  # a name that stands twice means both columns
    ignored += [
        name for name, written in zip(names, table.header.names, strict=True) if written in named
    ]
    given = dict.fromkeys(ignored, "ignore") | dict.fromkeys(categorical, "category")
    given |= {find([name])[0]: kind for name, kind in options.columns}
    if left_out := [label for label in labels if given.get(label) == "ignore"]:
        raise DataError(
            f"--ignore-columns {left_out[0]} leaves out the column that --label-column is to "
            "predict"
        )
    like = _followed_encoding(options, names, labels)
    kinds = _declared_kinds(table, options) if like is None else _kinds_like(like, names, labels)
    if options.like is not None and like is None and options.like.get("label") is None:
        # the first version read only numbers
        kinds = dict.fromkeys(names, ("number", "as in the checkpoint")) | kinds
    kinds = {
        name: kind
        for name, kind in kinds.items()
        if name not in (group, weight) and (like or name not in labels)
    }
    if like and (
        used := [name for name in map(source_name, like["columns"]) if name in (group, weight)]
    ):
        raise DataError(
            f"column {used[0]!r} is a feature of the checkpoint's model, and cannot give groups "
            "or weights"
        )
    kinds |= {name: (kind, "as given") for name, kind in given.items()}
    classes = (
        _listed_classes(table, labels, options)
        if all(given.get(label) != "number" for label in labels)
        else ()
    )
    if classes:
        kinds[labels[0]] = "category", ""
    return ColumnRoles(labels, group, time, weight, kinds, like, notes, classes)


def _listed_classes(table: OpenTable, labels: Sequence[str], options: DataOptions) -> Sequence[str]:
    """Return the names that the file gives to the label's classes, unless this run or the earlier
    one takes their numbers.
    """
    model = DataSpec.parse(options.like or {})
    took_numbers = options.like is not None and not any(
        isinstance(name, str) for name in model.class_names
    )
    if len(labels) != 1 or options.task == "regression" or took_numbers:
        return ()
    return table.classes.get(table.names.index(labels[0]), ())


def _columns(names: Sequence[str]) -> str:
    return f"its columns are {list_columns(names) or '(none: the file is empty)'}"


def _declared_kinds(table: OpenTable, options: DataOptions) -> dict[str, tuple[str, str]]:
    """Return the kinds that the file itself gives."""
    kinds = dict.fromkeys(table.categorical, ("declared", ""))
    if options.has_header and table.header.names[:1] == [""]:
        kinds[table.names[0]] = "ignore", "an index: the first column has no name"
    return kinds


def _followed_encoding(
    options: DataOptions, names: Sequence[str], labels: list[str]
) -> dict[str, Any] | None:
    """Return the earlier model's encoding if the table has all its features.

    Its label has no kind if this run has another.
    """
    model = DataSpec.parse(options.like or {})
    target = ",".join(labels)
    if not model.inputs or not {*model.inputs} <= {*names} - {*labels}:
        return None
    like = model.table_encoding(target) or {}
    label = like.get("label") or {}
    if label.get("name") != target or len(label_columns(label)) != len(labels):
        like["label"] = {"name": target, "kind": ""}
    return like


def _kinds_like(
    like: dict[str, Any], names: Sequence[str], labels: Sequence[str]
) -> dict[str, tuple[str, str]]:
    """Return the kinds that the columns had in an earlier run."""
    kinds = dict.fromkeys(names, "ignore")
    label = like["label"]
    for column in like["columns"]:
        kind = (
            f"date:{column.get('order', '')}"
            if "date" in column
            else "number"
            if column["kind"] == "number"
            else "category"
        )
        kinds[source_name(column)] = kind
    has_names = label["kind"] == "classes" and any(
        isinstance(value, str) for value in label["values"]
    )
    for name in labels:
        kinds[name] = "category" if has_names else ""
    return {name: (kind, "as in the checkpoint") for name, kind in kinds.items() if kind}
