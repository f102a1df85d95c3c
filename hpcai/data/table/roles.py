"""Finds the columns that options name: labels, groups, times, weights, and prescribed kinds."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import partial
from typing import Any, NamedTuple

from hpcai.common.text import did_you_mean, printable
from hpcai.data.encoding.preprocessing import label_columns
from hpcai.data.encoding.spec import DataSpec, choose_label
from hpcai.data.options import DataOptions
from hpcai.data.table.cells import Notation
from hpcai.data.table.formats import OpenTable
from hpcai.data.table.names import (
    find_columns,
    has_class_names,
    holds_dates,
    list_columns,
    match_names,
    normalize_name,
    source_name,
)
from hpcai.errors import DataError, UsageError


class ColumnRoles(NamedTuple):
    """What each column of a table is for.

    Attributes:
        labels: the columns to predict.
        group, time, weight: the column with that role, or "".
        kinds: (kind, reason) for the columns whose kind is not guessed.
        like: the checkpoint's encoding, which the table follows.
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

    @property
    def saved_columns(self) -> dict[str, Any]:
        """The checkpoint's encoding of each feature and of the label, by name."""
        columns = [*self.like["columns"], self.like["label"]] if self.like else []
        return {column["name"]: column for column in columns}

    @property
    def saved_zones(self) -> dict[str, str]:
        """The zone of each column of dates in the checkpoint, also of one that only splits rows."""
        like = self.like or {}
        columns = [*like.get("columns", ()), *filter(None, [like.get("split")])]
        dates = filter(holds_dates, columns)
        return {source_name(column): Notation.of(column, ()).zone for column in dates}

    def kind_of(self, column: str) -> str:
        """Return the prescribed kind of a column; "" if it is to be guessed."""
        kind, _ = self.kinds.get(column, ("", ""))
        return kind

    def is_read(self, column: str) -> bool:
        """Return whether the cells of a column are needed."""
        has_role = column in (*self.labels, self.group, self.time, self.weight)
        return has_role or self.kind_of(column) != "ignore"


def expected_names(options: DataOptions) -> set[str]:
    """Return the names by which the header is recognized."""
    labels = _label_parts(options) or checkpoint_labels(options)
    named = (
        ",".join(labels),
        *labels,
        options.group,
        options.time,
        options.weight,
        *options.ignore,
        *options.categorical,
        *(name for name, _ in options.columns),
    )
    return {normalize_name(name) for name in named if name}


def _label_parts(options: DataOptions) -> list[str]:
    return options.label.split(",") if isinstance(options.label, str) else [*(options.label or ())]


def checkpoint_labels(options: DataOptions) -> list[str]:
    """Return the names of the checkpoint's labels, as far as it has any."""
    label = DataSpec.parse(options.like or {}).label
    return [column["name"] for column in label_columns(label) if "name" in column]


def find_labels(table: OpenTable, options: DataOptions) -> tuple[list[str], tuple[str, ...]]:
    """Return the labels and notes: by the options, else the checkpoint, else by a usual name.

    Raises: DataError.
    """
    saved = checkpoint_labels(options)
    matches = match_names(saved, table.names)
    inherited = [matches[name] for name in saved] if len(matches) == len(saved) else []
    if options.label is not None:
        labels = [*dict.fromkeys(_find(table, _label_parts(options)))]
        if {*labels} == {*inherited}:
            labels = inherited  # the checkpoint's order
        return labels, ()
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
            f"{_describe_columns(table)}"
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
            f"{table.name} has no column {printable(unknown[0])!r}{hint}; "
            f"{_describe_columns(table)}"
        )
    return columns


def named_like_model(table: OpenTable, options: DataOptions) -> OpenTable:
    """Return the table with its column names in the case that the checkpoint knows."""
    return table.named_like(
        [*DataSpec.parse(options.like or {}).inputs, *checkpoint_labels(options)]
    )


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
    header = [table.aliases.get(name, name) for name in table.header.names]
    for label in labels:
        places = [number for number, name in enumerate(header, 1) if name == label]
        if len(places) > 1:
            raise DataError(
                f"{table.name}: columns {places[0]} and {places[1]} are both called {label!r}; "
                "rename one"
            )
        if label in (group, time, weight):
            raise DataError(
                f"column {label!r} is the label, and cannot also give groups, times or weights"
            )

    # The kinds that the options prescribe. Ignoring a name that occurs twice drops both columns.
    named = {*ignored}
    ignored += [
        name for name, written in zip(names, table.header.names, strict=True) if written in named
    ]
    prescribed = dict.fromkeys(ignored, "ignore") | dict.fromkeys(categorical, "category")
    prescribed |= {find([name])[0]: kind for name, kind in options.columns}
    if left_out := [label for label in labels if prescribed.get(label) == "ignore"]:
        raise DataError(
            f"--ignore-columns {left_out[0]} leaves out the column that --label-column is to "
            "predict"
        )

    # They override the kinds of the checkpoint or the file.
    like = _followed_encoding(options, names, labels)
    if like is None:
        kinds = dict.fromkeys(table.categorical, ("declared", ""))
        if options.has_header and table.header.names[:1] == [""]:
            kinds[names[0]] = "ignore", "an index: the first column has no name"
        if options.like is not None and options.like.get("label") is None:
            # A checkpoint without an encoding was trained on numbers only.
            kinds = dict.fromkeys(names, ("number", "as in the checkpoint")) | kinds
        excluded = {group, weight, *labels}
    else:
        kinds = _kinds_like(like, names, labels)
        excluded = {group, weight}
        for name in map(source_name, like["columns"]):
            if name in excluded:
                raise DataError(
                    f"column {name!r} is a feature of the checkpoint's model, and cannot give "
                    "groups or weights"
                )
    kinds = {name: kind for name, kind in kinds.items() if name not in excluded}
    kinds |= {name: (kind, "as given") for name, kind in prescribed.items()}

    classes: Sequence[str] = ()
    if all(prescribed.get(label) != "number" for label in labels):
        classes = _listed_classes(table, labels, options)
    if classes:
        kinds[labels[0]] = ("category", "")
    return ColumnRoles(labels, group, time, weight, kinds, like, notes, classes)


def _listed_classes(table: OpenTable, labels: Sequence[str], options: DataOptions) -> Sequence[str]:
    """Return the file's names of the classes, unless this run or the checkpoint uses numbers."""
    model = DataSpec.parse(options.like or {})
    took_numbers = options.like is not None and not has_class_names(model.label)
    if len(labels) != 1 or options.task == "regression" or took_numbers:
        return ()
    return table.classes.get(table.names.index(labels[0]), ())


def _describe_columns(table: OpenTable) -> str:
    """List the columns, and say where they were found, such as in which sheet."""
    columns = list_columns(table.names) or "(none: the file is empty)"
    return "; ".join([f"its columns are {columns}", *table.header.notes])


def _followed_encoding(
    options: DataOptions, names: Sequence[str], labels: list[str]
) -> dict[str, Any] | None:
    """Return the checkpoint's encoding if the table has all its features.

    If this run predicts another label, the encoding's label gets the kind "".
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
    """Return the kinds that the columns have in a checkpoint's encoding."""
    kinds = dict.fromkeys(names, "ignore")
    for column in like["columns"]:
        if "date" in column:
            kind = f"date:{column.get('order', '')}"
        elif column["kind"] == "number":
            kind = "number"
        else:
            kind = "category"
        kinds[source_name(column)] = kind
    for name in labels:
        kinds[name] = "category" if has_class_names(like["label"]) else ""
    return {name: (kind, "as in the checkpoint") for name, kind in kinds.items() if kind}
