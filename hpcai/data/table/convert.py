"""Converts a table's cells into numbers, categories and labels, and collects all problems."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import numpy as np

from hpcai.common.text import counted, name_list
from hpcai.common.xp import Array
from hpcai.data.options import DataOptions
from hpcai.data.table import cells, columns, featurize, guess, indices, labels, splits
from hpcai.data.table.cells import Cells, CodedTexts, Notation
from hpcai.data.table.columns import FullColumns
from hpcai.data.table.featurize import CategoryColumn, NumberColumn
from hpcai.data.table.formats import OpenTable
from hpcai.data.table.guess import (
    IMPUTE,
    MAX_CATEGORIES,
    DecimalMark,
    Guess,
    Problem,
)
from hpcai.data.table.labels import Labels
from hpcai.data.table.layout import reads_verbatim
from hpcai.data.table.names import group_by
from hpcai.data.table.roles import ColumnRoles
from hpcai.data.table.splits import SplitKeys


class ConvertedTable(NamedTuple):
    """A table's columns, converted to their kinds.

    Attributes:
        guesses: of all columns, in their order.
        keys: of the split, unless it is random.
    """

    guesses: dict[str, Guess]
    numbers: list[NumberColumn]
    categories: list[CategoryColumn]
    labels: list[Labels]
    keys: SplitKeys | None
    weights: Array | None


def column_guesser(table: OpenTable, roles: ColumnRoles, options: DataOptions) -> columns.Guesser:
    """Return the function that guesses the kinds of columns.

    The first rows of all columns count for the decimal marks.
    """
    head = dict[str, Cells]()
    trained = {name: Notation.of(column, ()) for name, column in roles.saved_columns.items()}
    zones = roles.saved_zones

    def guess_column(name: str, column: Cells, mark: DecimalMark) -> Guess:
        """Guess how to read one column, by its role and by any kind that is prescribed for it."""
        kind, reason = roles.kinds.get(name, ("", ""))
        if name in roles.labels:
            return labels.guess_label(name, column, mark, options, kind)
        if name in (roles.group, roles.weight):
            role_kind = "category" if name == roles.group else "number"
            return guess.guess_feature(name, column, mark, options, role_kind)
        if kind == "ignore":  # it is read only as the time column
            kind = ""
        return guess.guess_feature(name, column, mark, options, kind, reason, zones.get(name, ""))

    def guess_kinds(by_name: Mapping[str, Cells]) -> dict[str, Guess]:
        """Return the guess for each of these columns, and keep their cells for later calls."""
        head.update(by_name)
        marks = {}
        if by_name and not options.decimal:
            maybe_numeric = {
                name: column for name, column in head.items() if roles.kind_of(name) != "category"
            }
            marks = guess.decimal_marks(maybe_numeric, table.delimiter, trained)
        default = DecimalMark(options.decimal or ".")
        return {
            name: guess_column(name, column, marks.get(name, default))
            for name, column in by_name.items()
        }

    return guess_kinds


def convert_columns(
    table: OpenTable, full: FullColumns, roles: ColumnRoles, options: DataOptions
) -> tuple[ConvertedTable, list[Problem]]:
    """Convert the columns to their kinds, and return them with all problems.

    The columns are removed from `full`, so that their memory can be freed.
    """
    unread = {name: Guess("ignore", reason) for name, (_, reason) in roles.kinds.items()}
    guesses = {name: full.guesses.get(name) or unread[name] for name in table.names}
    problems = [entry.problem for entry in guesses.values() if entry.problem]
    like = roles.saved_columns
    values = full.values
    coded = dict[str, CodedTexts]()
    by_label = dict[str, Labels]()
    for name, entry in guesses.items():
        column = full.cells.pop(name, None)
        kept = like.get(name, {}).get("values", ())
        if entry.problem or (column is None and name not in values):
            values.pop(name, None)
        elif name in roles.labels and column is None:
            present = ~np.isnan(values[name])
            by_label[name] = Labels(values.pop(name), None, present)
        elif name in roles.labels:
            by_label[name] = labels.read_labels(column, entry, options, kept)
        elif entry.kind == "category":
            is_hashed = like.get(name, {}).get("kind") == "hashed"
            if is_hashed and reads_verbatim(roles.like):  # see `featurize.hashed_keys`
                coded[name] = cells.texts(column)
            else:
                coded[name] = cells.categories(column, guess.missing_texts(options), kept)
            if name != roles.group:
                problems += _category_problems(name, coded[name], options)
        elif entry.kind != "ignore" and column is not None:
            values[name] = columns.parse(column, entry).values
    named = coded | {
        name: label.names
        for name, label in by_label.items()
        if label.names and label.numbers is None
    }

    # These calls take the columns that are not features out of `values` and `coded`.
    keys = _split_keys(roles, guesses, values, coded, problems)
    weights = _weights(roles, guesses, values, problems)
    _leave_out_indices(guesses, values, roles, has_categories=bool(coded))
    problems += _missing_cells(values, by_label, options)
    numeric = values | {
        name: label.numbers
        for name, label in by_label.items()
        if label.numbers is not None and label.numbers.dtype != object
    }
    _add_warnings(guesses, numeric, named, roles)

    numbers = []
    for name in table.names:
        if name in values:
            numbers += _number_features(name, values.pop(name), guesses, like)
    categories = [
        CategoryColumn(name, column, like.get(name), is_guessed=roles.kind_of(name) != "category")
        for name, column in coded.items()
    ]
    # A checkpoint's weights expect its order of features.
    position = {name: i for i, name in enumerate(like)}
    numbers.sort(key=lambda column: position.get(column.fields["name"], len(position)))
    categories.sort(key=lambda column: position.get(column.name, len(position)))
    in_order = [by_label[name] for name in roles.labels if name in by_label]
    return ConvertedTable(guesses, numbers, categories, in_order, keys, weights), problems


def _add_warnings(
    guesses: dict[str, Guess],
    numeric: Mapping[str, Array],
    named: Mapping[str, CodedTexts],
    roles: ColumnRoles,
) -> None:
    """Add warnings about numbers that are no quantities, and about texts spelled almost alike."""
    for name, entry in guesses.items():
        warnings = [entry.warning]
        if name in named:
            # 1 and 1.0 are one group.
            key = str.casefold if name == roles.group else cells.spelling_key
            warnings.append(_spelling_warning(named[name].values, key))
        elif name in numeric and entry.kind == "number" and not entry.warning:
            is_guessed = name not in roles.kinds and name not in roles.labels
            warnings.append(indices.number_warning(name, numeric[name], is_guessed))
        guesses[name] = entry._replace(warning="; ".join(filter(None, warnings)))


def _spelling_warning(values: list[str], key: Callable[[str], str]) -> str:
    """Return a warning about different values with one key. They stay apart, since mA is not MA."""
    if len({*map(key, values)}) == len(values):
        return ""
    groups = group_by(key, values).values()
    lookalikes = sorted(sorted(group) for group in groups if len(group) > 1)
    listed = ", ".join(" and ".join(map(cells.quote_cell, group[:4])) for group in lookalikes[:3])
    more = f", as in {counted(len(lookalikes) - 3, 'more case')}" if len(lookalikes) > 3 else ""
    return f"{listed} count as different values{more}; if they mean the same, spell them alike"


def _category_problems(name: str, coded: CodedTexts, options: DataOptions) -> list[Problem]:
    """Return why a column that the user calls categorical cannot be."""
    leave_out = (("--columns", f"{name}=ignore"),)
    limit = featurize.MAX_HASHED_VALUES if options.hash_bits else MAX_CATEGORIES
    if len(coded.values) > limit:
        text = (
            f"more than {limit:,} different values are too many to be categories; --model fm or "
            "logistic takes them"
        )
        return [Problem(name, f"{text}, or leave the column out", options=leave_out)]
    if problem := guess.long_name_problem(name, coded):
        return [problem._replace(options=leave_out)]
    return []


def _split_keys(
    roles: ColumnRoles,
    guesses: dict[str, Guess],
    values: dict[str, Array],
    coded: dict[str, CodedTexts],
    problems: list[Problem],
) -> SplitKeys | None:
    """Return the keys by which the rows are split; None if no usable column gives them.

    A column that is not a feature, as that of groups, is removed from `values` or `coded`. Its
    guess is updated, and missing keys are added to `problems`.
    """
    if roles.group:
        groups = coded.pop(roles.group)
        if "" in groups.values:
            text = "expected a group, got a missing value; fill it, or leave its row out"
            problems.append(Problem(roles.group, text, groups.first_row("")))
        guesses[roles.group] = Guess(
            "ignore", f"{counted(len(groups.values), 'group')}, each on one side of the split"
        )
        return splits.group_keys(roles.group, groups)
    if not roles.time or guesses[roles.time].problem:
        return None
    if roles.time not in values or np.isnan(values[roles.time]).any():
        row = int(np.isnan(values[roles.time]).argmax()) if roles.time in values else -1
        text = "expected a date or a number in every row, as --time-column needs"
        problems.append(Problem(roles.time, text, row))
        return None
    keys = SplitKeys("time", roles.time, values[roles.time], guesses[roles.time])
    if roles.kind_of(roles.time) == "ignore":
        del values[roles.time]
        _, reason = roles.kinds[roles.time]
        guesses[roles.time] = Guess("ignore", reason)
    return keys


def _weights(
    roles: ColumnRoles, guesses: dict[str, Guess], values: dict[str, Array], problems: list[Problem]
) -> Array | None:
    """Return the weight of each row, or None, and remove that column from `values`.

    A weight that is negative or missing is added to `problems`.
    """
    if roles.weight not in values:
        return None
    weights = values.pop(roles.weight)
    wrong = np.flatnonzero(~(weights >= 0))  # also NaN
    if len(wrong):
        row = int(wrong[0])
        actual = "a missing value" if np.isnan(weights[row]) else f"{weights[row]:g}"
        text = f"expected a weight of at least 0, got {actual}; correct it"
        problems.append(Problem(roles.weight, text, row))
    guesses[roles.weight] = Guess("ignore", "the weights of the rows")
    return weights


def _leave_out_indices(
    guesses: dict[str, Guess], values: dict[str, Array], roles: ColumnRoles, has_categories: bool
) -> None:
    """Leave out numeric columns that only identify rows, unless there is no other feature."""
    guessed = {
        name for name in values if guesses[name].kind == "number" and name not in roles.kinds
    }
    reasons = {
        name: reason for name in guessed if (reason := indices.index_reason(name, values[name]))
    }
    has_other_features = len(reasons) < len(values) or has_categories
    for name, reason in reasons.items():
        if has_other_features:
            guesses[name] = Guess("ignore", reason)
            del values[name]
        elif not guesses[name].warning:
            warning = f"{reason}; it is kept, since the table has no other feature"
            guesses[name] = guesses[name]._replace(warning=warning)


def _missing_cells(
    values: Mapping[str, Array], by_label: Mapping[str, Labels], options: DataOptions
) -> list[Problem]:
    """Return the problems of missing numbers, dates and labels, unless --impute accepts them."""
    if options.impute:
        return []
    problems = []
    for name, label in by_label.items():
        rows = np.flatnonzero(~label.present)
        if len(rows):
            text = (
                f"expected a label, got a missing value ({counted(len(rows), 'row')}); --impute "
                "mean leaves such rows out"
            )
            if label.numbers is None:
                text += "; if NA or ? is a class, give --missing-values ''"
            problems.append(Problem(name, text, int(rows[0]), (IMPUTE,)))
    first_missing_row = {
        name: int(missing.argmax())
        for name, column in values.items()
        if (missing := np.isnan(column)).any()
    }
    if first_missing_row:
        first_column, *others = first_missing_row
        also = f", as in {name_list(others)}" if others else ""
        text = (
            f"expected a number, got a missing value{also}; fill it, or --impute mean takes the "
            "column's mean"
        )
        problems.append(Problem(first_column, text, first_missing_row[first_column], (IMPUTE,)))
    return problems


def _number_features(
    name: str, values: Array, guesses: dict[str, Guess], like: Mapping[str, Any]
) -> list[NumberColumn]:
    """Return the features of a column of numbers or dates, and describe them in its guess."""
    entry = guesses[name]
    reasons = [entry.reason]
    missing = np.count_nonzero(np.isnan(values))
    if missing:
        reasons.append(f"{missing / len(values):.1%} missing, taken for the mean")
    if entry.kind == "date":
        parts = _date_parts(name, values, like)
        fields = {"kind": "number", "date": name} | entry.notation.fields
        features = [
            NumberColumn({"name": f"{name}:{part}", "part": part} | fields, part_values)
            for part, part_values in parts.items()
        ]
        reasons.insert(0, ", ".join(parts))
    else:
        features = [NumberColumn({"name": name, "kind": "number"} | entry.notation.fields, values)]
    guesses[name] = entry._replace(reason="; ".join(filter(None, reasons)))

    # A checkpoint's weights expect its scales.
    for feature in features:
        saved = like.get(feature.fields["name"], {})
        for key in ("mean", "deviation", "exponent"):
            if key in saved:
                feature.fields[key] = saved[key]
    return features


def _date_parts(name: str, seconds: Array, like: Mapping[str, Any]) -> dict[str, Array]:
    """Return the parts of a date that become features: the checkpoint's, else those that vary."""
    saved = [column["part"] for column in like.values() if column.get("date") == name]
    if saved:
        return {part: cells.date_part(seconds, part) for part in saved}
    parts = {part: cells.date_part(seconds, part) for part in cells.DATE_PARTS}
    varying = {
        part: values
        for part, values in parts.items()
        if np.fmin.reduce(values) < np.fmax.reduce(values)
    }
    return varying or {"days": parts["days"]}
