"""Converts a table's cells into columns of numbers, categories and labels, and collects the
problems of all columns.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import numpy as np

from hpcai.core.text import counted, name_list
from hpcai.core.xp import Array
from hpcai.data.options import DataOptions
from hpcai.data.table import cells, columns, featurize, guess, indices, labels, splits
from hpcai.data.table.cells import Cells, CodedTexts, Notation
from hpcai.data.table.columns import WholeColumns
from hpcai.data.table.featurize import CategoryColumn, NumberColumn
from hpcai.data.table.formats import OpenTable
from hpcai.data.table.guess import (
    IMPUTE,
    MAX_CATEGORIES,
    MAX_NAME_CHARS,
    DecimalMark,
    Guess,
    Problem,
)
from hpcai.data.table.labels import Labels
from hpcai.data.table.names import group_by
from hpcai.data.table.roles import ColumnRoles
from hpcai.data.table.splits import SplitKeys


class JudgedTable(NamedTuple):
    """A table's columns in their kinds.

    guesses: of all columns, in their order. keys: of the split, unless it is random.
    """

    guesses: dict[str, Guess]
    numbers: list[NumberColumn]
    categories: list[CategoryColumn]
    labels: list[Labels]
    keys: SplitKeys | None
    weights: Array | None


def judge_of(table: OpenTable, roles: ColumnRoles, options: DataOptions) -> columns.Judge:
    """Return the function that guesses the kinds of columns.

    The first rows of all columns count for the decimal marks.
    """
    delimiter = table.dialect.delimiter if table.dialect else ""
    head = dict[str, Cells]()
    described = [*roles.like["columns"], roles.like["label"]] if roles.like else []
    trained = {column["name"]: Notation.of(column, ()) for column in described}

    def guess_column(name: str, column: Cells, mark: DecimalMark) -> Guess:
        kind, reason = roles.kinds.get(name, ("", ""))
        if name in roles.labels:
            return labels.guess_label(name, column, mark, options, kind)
        if name in (roles.group, roles.weight):
            return guess.guess_feature(
                name, column, mark, options, "category" if name == roles.group else "number"
            )
        if kind == "declared":
            return guess.guess_declared(column, options)
        return guess.guess_feature(
            name, column, mark, options, "" if kind == "ignore" else kind, reason
        )

    def judge(some: Mapping[str, Cells]) -> dict[str, Guess]:
        head.update(some)
        measured = {
            name: column
            for name, column in head.items()
            if roles.kinds.get(name, ("",))[0] != "category"
        }
        marks = (
            {} if options.decimal or not some else guess.decimal_marks(measured, delimiter, trained)
        )
        return {
            name: guess_column(
                name, some[name], marks.get(name, DecimalMark(options.decimal or "."))
            )
            for name in some
        }

    return judge


def convert_columns(
    table: OpenTable, whole: WholeColumns, roles: ColumnRoles, options: DataOptions
) -> tuple[JudgedTable, list[Problem]]:
    """Return the columns in their kinds, and all problems.

    The columns leave `whole`, so that their memory can be freed.
    """
    guesses = {
        name: whole.guesses.get(name) or Guess("ignore", roles.kinds[name][1])
        for name in table.names
    }
    problems = [entry.problem for entry in guesses.values() if entry.problem]
    like = (
        {column["name"]: column for column in (*roles.like["columns"], roles.like["label"])}
        if roles.like
        else {}
    )
    values = whole.values
    coded = dict[str, CodedTexts]()
    by_label = dict[str, Labels]()
    for name, entry in guesses.items():
        column = whole.cells.pop(name, None)
        kept = like.get(name, {}).get("values", ())
        if entry.problem or (column is None and name not in values):
            values.pop(name, None)
        elif name in roles.labels and column is None:
            by_label[name] = Labels(values[name], None, ~np.isnan(values.pop(name)))
        elif name in roles.labels:
            by_label[name] = labels.read_labels(column, entry, options, kept)
        elif entry.kind == "category":
            is_raw = like.get(name, {}).get("kind") == "hashed" and "missing" not in (
                roles.like or {}
            )
            coded[name] = (
                cells.texts(column)
                if is_raw
                else cells.categories(column, guess.missing_texts(options), kept)
            )
            problems += (
                _category_problems(name, coded[name], options) if name != roles.group else []
            )
        elif entry.kind != "ignore" and column is not None:
            values[name] = columns.parse(column, entry).values
    named = coded | {
        name: label.names
        for name, label in by_label.items()
        if label.names and label.numbers is None
    }
    keys = _split_keys(roles, guesses, values, coded, problems)
    weights = _weights(roles, guesses, values, problems)
    _leave_out_indices(guesses, values, roles, bool(coded))
    problems = _with_joined_headers(table, problems) + _missing_cells(values, by_label, options)
    for name, label in by_label.items():
        if (
            label.numbers is not None
            and label.numbers.dtype != object
            and not guesses[name].warning
        ):
            guesses[name] = guesses[name]._replace(
                warning=indices.number_warning(name, label.numbers, is_guessed=False)
            )
    for name, texts in named.items():
        key = str.casefold if name == roles.group else cells.spelling_key  # 1 and 1.0 are one group
        warnings = (guesses[name].warning, _spelling_warning(texts.values, key))
        guesses[name] = guesses[name]._replace(warning="; ".join(filter(None, warnings)))
    numbers = [
        feature
        for name in table.names
        if name in values
        for feature in _number_features(name, values.pop(name), guesses, like)
    ]
    categories = [
        CategoryColumn(name, column, like.get(name), roles.kinds.get(name, ("",))[0] != "category")
        for name, column in coded.items()
    ]
    place = {name: i for i, name in enumerate(like)}  # the earlier model's weights expect its order
    numbers.sort(key=lambda column: place.get(column.fields["name"], len(place)))
    categories.sort(key=lambda column: place.get(column.name, len(place)))
    in_order = [by_label[name] for name in roles.labels if name in by_label]
    return JudgedTable(guesses, numbers, categories, in_order, keys, weights), problems


def _spelling_warning(values: list[str], key: Callable[[str], str]) -> str:
    """Return a warning about different values with one key. They stay apart, since mA is not MA."""
    if len({*map(key, values)}) == len(values):
        return ""
    twins = sorted(sorted(group) for group in group_by(key, values).values() if len(group) > 1)
    listed = ", ".join(" and ".join(map(cells.quote_cell, group[:4])) for group in twins[:3])
    more = f", as in {counted(len(twins) - 3, 'more case')}" if len(twins) > 3 else ""
    return f"{listed} count as different values{more}; if they mean the same, spell them alike"


def _with_joined_headers(table: OpenTable, problems: list[Problem]) -> list[Problem]:
    """Return the problems without the advice to declare a column's name missing: that row is a
    header in another order.
    """
    harmful = {("--missing-values", name) for name in table.names}
    rows = Counter(problem.row for problem in problems if harmful & {*(problem.options or ())})
    text = "a row names the columns in another order; give all parts of the file one order"
    return [
        problem._replace(text=text, options=None) if rows[problem.row] > 1 else problem
        for problem in problems
    ]


def _category_problems(name: str, coded: CodedTexts, options: DataOptions) -> list[Problem]:
    """Return why a column that the user calls categorical cannot be."""
    leave_out = (("--columns", f"{name}=ignore"),)
    if len(coded.values) > (
        limit := featurize.MAX_HASHED_VALUES if options.hash_bits else MAX_CATEGORIES
    ):
        text = (
            f"more than {limit:,} different values are too many to be categories; --model fm or "
            "logistic takes them"
        )
        return [Problem(name, f"{text}, or leave the column out", options=leave_out)]
    if long := next((value for value in coded.values if len(value) > MAX_NAME_CHARS), ""):
        row = int(np.argmax(coded.codes == coded.values.index(long)))
        return [
            Problem(
                name,
                f"{cells.quote_cell(long)} is too long for a name; leave the column out",
                row,
                leave_out,
            )
        ]
    return []


def _split_keys(
    roles: ColumnRoles,
    guesses: dict[str, Guess],
    values: dict[str, Array],
    coded: dict[str, CodedTexts],
    problems: list[Problem],
) -> SplitKeys | None:
    """Return the keys of the split. The column of groups is no feature."""
    if roles.group:
        groups = coded.pop(roles.group)
        if "" in groups.values:
            row = int(np.argmax(groups.codes == groups.values.index("")))
            problems.append(
                Problem(
                    roles.group,
                    "expected a group, got a missing value; fill it, or leave its row out",
                    row,
                )
            )
        guesses[roles.group] = Guess(
            "ignore", f"{counted(len(groups.values), 'group')}, each on one side of the split"
        )
        return splits.group_keys(roles.group, groups)
    if not roles.time or guesses[roles.time].problem:
        return None
    if roles.time not in values or np.isnan(values[roles.time]).any():
        row = int(np.isnan(values[roles.time]).argmax()) if roles.time in values else -1
        problems.append(
            Problem(
                roles.time, "expected a date or a number in every row, as --time-column needs", row
            )
        )
        return None
    keys = SplitKeys("time", roles.time, values[roles.time], guesses[roles.time])
    if roles.kinds.get(roles.time, ("",))[0] == "ignore":
        del values[roles.time]
        guesses[roles.time] = Guess("ignore", roles.kinds[roles.time][1])
    return keys


def _weights(
    roles: ColumnRoles, guesses: dict[str, Guess], values: dict[str, Array], problems: list[Problem]
) -> Array | None:
    """Return the weight of each row. Their column is no feature."""
    if roles.weight not in values:
        return None
    weights = values.pop(roles.weight)
    if len(wrong := np.flatnonzero(~(weights >= 0))):
        actual = "a missing value" if np.isnan(weights[wrong[0]]) else f"{weights[wrong[0]]:g}"
        problems.append(
            Problem(
                roles.weight,
                f"expected a weight of at least 0, got {actual}; correct it",
                int(wrong[0]),
            )
        )
    guesses[roles.weight] = Guess("ignore", "the weights of the rows")
    return weights


def _leave_out_indices(
    guesses: dict[str, Guess], values: dict[str, Array], roles: ColumnRoles, has_categories: bool
) -> None:
    """Leave out the columns of numbers that only name the rows, unless the table has no other
    feature.
    """
    guessed = {
        name for name in values if guesses[name].kind == "number" and name not in roles.kinds
    }
    reasons = {
        name: reason for name in guessed if (reason := indices.why_index(name, values[name]))
    }
    if len(reasons) < len(values) or has_categories:
        for name, reason in reasons.items():
            guesses[name] = Guess("ignore", reason)
            del values[name]
    for name in values:
        if guesses[name].kind == "number" and not guesses[name].warning:
            only = (
                f"{reasons[name]}; it is kept, since the table has no other feature"
                if name in reasons
                else ""
            )
            guesses[name] = guesses[name]._replace(
                warning=only or indices.number_warning(name, values[name], name in guessed)
            )


def _missing_cells(
    values: Mapping[str, Array], by_label: Mapping[str, Labels], options: DataOptions
) -> list[Problem]:
    """Return the problems of missing numbers, dates and labels, unless --impute accepts them."""
    if options.impute:
        return []
    problems = []
    for name, label in by_label.items():
        if len(rows := np.flatnonzero(~label.present)):
            text = (
                f"expected a label, got a missing value ({counted(len(rows), 'row')}); --impute "
                "mean leaves such rows out"
            )
            text += (
                "; if NA or ? is a class, give --missing-values ''" if label.numbers is None else ""
            )
            problems.append(Problem(name, text, int(rows[0]), (IMPUTE,)))
    gaps = {
        name: int(missing.argmax())
        for name, column in values.items()
        if (missing := np.isnan(column)).any()
    }
    if gaps:
        first, *others = gaps
        also = f", as in {name_list(others)}" if others else ""
        text = (
            f"expected a number, got a missing value{also}; fill it, or --impute mean takes the "
            "column's mean"
        )
        problems.append(Problem(first, text, gaps[first], (IMPUTE,)))
    return problems


def _number_features(
    name: str, values: Array, guesses: dict[str, Guess], like: Mapping[str, Any]
) -> list[NumberColumn]:
    """Return the features of a column of numbers or dates, and add them and the missing cells to
    the column's reason.
    """
    entry = guesses[name]
    missing = np.count_nonzero(np.isnan(values))
    reasons = [
        entry.reason,
        f"{missing / len(values):.1%} missing, taken for the mean" * bool(missing),
    ]
    features = [NumberColumn({"name": name, "kind": "number"} | entry.notation.fields, values)]
    if entry.kind == "date":
        earlier = [column["part"] for column in like.values() if column.get("date") == name]
        parts = {part: cells.date_part(values, part) for part in earlier or cells.DATE_PARTS}
        kept = (
            earlier
            or [part for part in parts if np.fmin.reduce(parts[part]) < np.fmax.reduce(parts[part])]
            or ["days"]
        )
        fields = {"kind": "number", "date": name} | entry.notation.fields
        features = [
            NumberColumn({"name": f"{name}:{part}", "part": part} | fields, parts[part])
            for part in kept
        ]
        reasons.insert(0, ", ".join(kept))
    guesses[name] = entry._replace(reason="; ".join(filter(None, reasons)))
    # the earlier weights expect them
    earlier_scales = [like.get(feature.fields["name"], {}) for feature in features]
    return [
        feature._replace(
            fields=feature.fields
            | {key: scale[key] for key in ("mean", "deviation", "exponent") if key in scale}
        )
        for feature, scale in zip(features, earlier_scales, strict=True)
    ]
