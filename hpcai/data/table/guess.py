"""Guesses the kind of each column from all its cells: number, category, date, or left out.

Collects what cannot be guessed.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Mapping
from typing import Literal, NamedTuple

import numpy as np

from hpcai.core.text import counted, name_list, printable
from hpcai.core.xp import Array
from hpcai.data.options import ADVICE, DataOptions
from hpcai.data.preprocessing import FEW_CLASSES, MAX_EXACT
from hpcai.data.table import cells
from hpcai.data.table.cells import Cells, Notation, quote_cell
from hpcai.data.table.indices import ROW_NAME
from hpcai.data.table.layout import TOTAL
from hpcai.errors import DataError

Kind = Literal["number", "category", "date", "ignore"]

MAX_CATEGORIES = 1_000
"""The limit for different values in a categorical column, since each value becomes a feature."""

MAX_NAME_CHARS = 200
"""The longest name of a class or category."""

_SHOWN_PROBLEMS = 6

_SAMPLED_CELLS = 200

_DATE_NAME = re.compile(r"date|datum|time|(^|[ _])day$|_at$", re.IGNORECASE)

_YEAR_2040_S = 70 * 365 * cells.DAY_S

_DATE_LIKE = r"(?i)\d[-/.]\d|jan|feb|mar|apr|may|jun|jul|aug|sep|oct|nov|dec"


class Problem(NamedTuple):
    """A reason to refuse a table.

    Attributes:
        text: the reason, with its remedy.
        row: the row that shows it; -1 for none.
        options: (flag, value) pairs with which the table is read; None if no option helps.
    """

    column: str
    text: str
    row: int = -1
    options: tuple[tuple[str, str], ...] | None = None


class Guess(NamedTuple):
    """reason: for the user.

    is_settled: whether more rows cannot change the kind, as long as their cells are valid.
    """

    kind: Kind
    reason: str = ""
    notation: Notation = Notation()
    is_settled: bool = True
    problem: Problem | None = None
    warning: str = ""


IMPUTE = ("--impute", "mean")


class DecimalMark(NamedTuple):
    """doubt: a cell such as 1.234 that the mark decides and no other cell supports.

    is_open: whether the user must decide.
    """

    mark: str = "."
    doubt: str = ""
    is_open: bool = False


def decimal_marks(
    columns: Mapping[str, Cells], delimiter: str, trained: Mapping[str, Notation] = {}
) -> dict[str, DecimalMark]:
    """Return the decimal mark of each column.

    A column's own cells decide, else the other columns, else the delimiter.

    trained: the notations of these columns in training.
    """
    spelled = {
        name: cells.spelled(column) for name, column in columns.items() if cells.is_text(column)
    }
    marks = dict.fromkeys(columns, DecimalMark())
    expects_commas = delimiter in (";", "\t") or any(
        notation.decimal == "," for notation in trained.values()
    )
    if not expects_commas and not any(map(cells.has_comma, spelled.values())):
        return marks
    evidence = {name: _evidence(column) for name, column in spelled.items()}
    proven = {mark for mark, _, _ in evidence.values() if mark}
    has_ungrouped = delimiter == ";" and any(
        cells.matches(column, r"^\s*[1-9]\d{4,}\s*$").any() for column in spelled.values()
    )
    for name, (mark, cell, has_bare) in evidence.items():
        if mark or len(proven) == 1:
            marks[name] = DecimalMark(mark or next(iter(proven)))
        elif not cell:
            marks[name] = DecimalMark(trained.get(name, Notation()).decimal)
        elif name in trained:
            marks[name] = DecimalMark(
                trained[name].decimal,
                cell,
                not _is_as_trained(cell, has_bare, delimiter, trained[name]),
            )
        elif delimiter == ";":
            # 364 beside 68.525 suggests thousands, unless the table also has 65556
            is_grouped = has_bare and not has_ungrouped
            marks[name] = DecimalMark("," if ("," in cell) != is_grouped else ".", cell, has_bare)
        elif delimiter != "," and has_bare == ("." in cell):
            marks[name] = DecimalMark(".", cell)
    return marks


def _is_as_trained(cell: str, has_bare: bool, delimiter: str, trained: Notation) -> bool:
    """Return whether a cell such as 1,234 can only be spelled as in training.

    pandas saves it as 1.234, and a spreadsheet swaps both marks and the delimiter if its language
    differs.
    """
    if trained.decimal == "." and "." in cell and not trained.grouped:
        return not (delimiter == ";" and has_bare)
    return (trained.decimal in cell or trained.grouped) and (delimiter == ";") == (
        trained.decimal == ","
    )


def _evidence(column: Cells) -> tuple[str, str, bool]:
    """Return the mark that a column's cells prove, a cell that can be read with both, and whether
    other numbers have no mark.
    """
    marked = cells.matches(column, "[.,].*[0-9]")
    if not marked.any():
        return "", "", False
    rows = np.flatnonzero(marked)
    column, bare = column.take(rows), cells.matches(column, r"^\D*[1-9]\d?\d?\D*$")
    point, comma = (cells.numbers_and_units(column, Notation(mark))[0].invalid for mark in ".,")
    if 2 * np.count_nonzero(point & comma) > len(rows):
        return "", "", False
    if (more := np.count_nonzero(comma) - np.count_nonzero(point)) != 0:
        return "." if more > 0 else ",", "", False
    both = np.flatnonzero(~point & ~comma)
    return (
        "",
        cells.cell_at(column, int(both[0])) if len(both) else "",
        bool((bare & ~marked).any()),
    )


def doubt_of(name: str, mark: DecimalMark) -> Problem | None:
    """Return the problem of a column whose decimal mark the user must give."""
    if not mark.is_open:
        return None
    point, comma = (
        cells.numbers_and_units(cells.from_objects([mark.doubt]), Notation(sign))[0].values[0]
        for sign in ".,"
    )
    text = (
        f"{quote_cell(mark.doubt)} may have decimals or a separator of thousands; check the file, "
        f"and give --decimal . if it is {point:.12g}, or --decimal , if it is {comma:.12g}"
    )
    return Problem(name, text, options=(("--decimal", mark.mark),))


class NumberCells(NamedTuple):
    """A column read as numbers of its most common unit.

    invalid: the cells that are no such numbers. valid: counts the numbers.
    """

    notation: Notation
    values: Array
    invalid: Array
    valid: int
    is_plain: bool


def read_numbers(column: Cells, notation: Notation) -> NumberCells:
    """Read a column as numbers, and find its unit."""
    (values, invalid), units = cells.numbers_and_units(column, notation)
    if units is not None:
        coded = cells.texts(units)
        counts = coded.counts * np.array([bool(unit) for unit in coded.values])
        unit = coded.values[int(counts.argmax())]
        # else the cells with a unit are the strays
        is_common = 2 * counts.max() >= np.count_nonzero(np.nan_to_num(values))
        notation = notation._replace(unit=unit if is_common else "")
        values, invalid = cells.numbers(column, notation, needs_unit=True)
        notation = notation._replace(
            grouped=bool(
                cells.matches(column, f"\\d[{'.,'.replace(notation.decimal, '')}]\\d\\d").any()
            )
        )
    return NumberCells(
        notation, values, invalid, int(np.count_nonzero(~np.isnan(values))), units is None
    )


def as_number(
    name: str, column: Cells, read: NumberCells, mark: DecimalMark, reason: str = ""
) -> Guess:
    """Return the guess for a column of numbers, with a problem if some cells are invalid."""
    if read.invalid.any():
        return Guess(
            "number",
            reason,
            read.notation,
            False,
            _stray_cells(name, column, read.invalid, "a number"),
        )
    warning = ""
    if not read.is_plain or read.notation.decimal == ",":
        rows = np.flatnonzero(cells.matches(column, r"[^-+\d\s]") & ~np.isnan(read.values))
        example = (
            f"{cells.cell_at(column, int(rows[0]))!r} is {read.values[rows[0]]:.12g}"
            if len(rows)
            else ""
        )
        reason = "; ".join(filter(None, (reason, example)))
    if mark.doubt and not mark.is_open:
        other = "." if mark.mark == "," else ","
        read_as, else_as = (
            ("decimals", "separates thousands")
            if mark.mark in mark.doubt
            else ("thousands", "begins decimals")
        )
        warning = (
            f"{mark.doubt!r} is read with {read_as}; if that mark {else_as}, give --decimal {other}"
        )
    return Guess("number", reason, read.notation, not mark.doubt, doubt_of(name, mark), warning)


def _stray_cells(name: str, column: Cells, invalid: Array, expected: str) -> Problem:
    """Return the problem of invalid cells among numbers or dates.

    A few words among them probably mark missing values.
    """
    rows = np.flatnonzero(invalid)
    strays = cells.texts(column.take(rows)).values
    text = f"expected {expected}, got {quote_cell(cells.cell_at(column, int(rows[0])))}"
    text += f" ({len(rows):,} such cells)" if len(rows) > 1 else ""
    if len(strays) <= 5 and not any(
        re.search(r"[\d,]", stray) or len(stray) > 40 or not stray.isprintable() for stray in strays
    ):
        options = (*(("--missing-values", stray) for stray in strays), IMPUTE)
        text += "; if it stands for 0, write 0" * any(stray in ("-", "\u2013") for stray in strays)
        return Problem(name, f"{text}; correct it, or declare it missing", int(rows[0]), options)
    return Problem(
        name,
        f"{text}; correct it, or leave the column out",
        int(rows[0]),
        (("--columns", f"{name}=ignore"),),
    )


def as_date(
    name: str, column: Cells, notation: Notation, must: bool, reason: str = ""
) -> Guess | None:
    """Return the guess for a column of dates; None if most cells are no dates, unless they `must`
    be.

    The cells decide the order of day and month; else notation.order does.
    """
    if not must and cells.is_text(column) and not cells.matches(column, _DATE_LIKE).any():
        return None
    if not must and cells.is_text(column) and _are_seasons(column):
        return None
    read = {
        order: cells.dates(column, notation._replace(order=order)) for order in ("", "dmy", "mdy")
    }
    invalid = {order: np.count_nonzero(parsed.invalid) for order, parsed in read.items()}
    best = min(read, key=lambda order: (invalid[order], order != notation.order))
    values, bad = read[best]
    if not must and 9 * invalid[best] >= np.count_nonzero(~np.isnan(values)):
        return None
    guess = Guess("date", reason, notation._replace(order=best))
    if invalid[best]:
        return guess._replace(is_settled=False, problem=_stray_cells(name, column, bad, "a date"))
    differ = np.flatnonzero(np.nan_to_num(read["dmy"].values - read["mdy"].values))
    if best and not notation.order and invalid["dmy"] == invalid["mdy"] and len(differ):
        # The dates of a series lie closer together in the right order, except in series of months.
        days = {order: cells.date_part(read[order].values, "days") for order in ("dmy", "mdy")}
        likely = min(days, key=lambda order: float(np.nansum(np.abs(np.diff(days[order])))))
        cell = cells.cell_at(column, int(differ[0]))
        text = (
            f"the date {quote_cell(cell)} may begin with the day or the month; check the file, and "
            "give its kind as "
        )
        text += "date:dmy or date:mdy"
        problem = Problem(name, text, int(differ[0]), (("--columns", f"{name}=date:{likely}"),))
        return guess._replace(is_settled=False, problem=problem)
    if (
        np.fmax.reduce(values, initial=0) > _YEAR_2040_S
        and not cells.matches(column, r"\d{4}").any()
    ):
        guess = guess._replace(
            warning=(
                "years of two digits below 69 are read as 20xx; if some are 19xx, write four digits"
            )
        )
    return guess._replace(reason=reason or {"": "", "dmy": "day first", "mdy": "month first"}[best])


def _are_seasons(column: Cells) -> bool:
    """Return whether the first cells are pairs of years such as 2004-05, and not months."""
    pairs = [
        re.fullmatch(r"\d\d(\d\d)[-/](\d\d)", value)
        for value in cells.texts(column[:_SAMPLED_CELLS]).values
        if value
    ]
    return len(pairs) > 1 and all(
        pair and (int(pair[1]) + 1) % 100 == int(pair[2]) for pair in pairs
    )


def _are_counted_dates(name: str, values: Array) -> bool:
    """Return whether numbers are dates: 20240331 in a column called so, or milliseconds since 1970
    as pandas writes JSON.
    """
    low = np.fmin.reduce(values)
    high = np.fmax.reduce(values)
    is_named = high > 1e7 and _DATE_NAME.search(name) is not None
    if is_named and 1800_00_00 < low <= high < 2200_00_00:
        return True
    return bool(
        low > -5e12
        and 1e11 < high < 5e12
        and not np.nan_to_num(values % (1000 if is_named else 86_400_000)).any()
    )


def guess_feature(
    name: str,
    column: Cells,
    mark: DecimalMark,
    options: DataOptions,
    kind: str = "",
    reason: str = "",
) -> Guess:
    """Return how to read a column that is not a label.

    kind: as --columns gives it, if it does; reason: of that kind.
    """
    notation = Notation(
        mark.mark, order=kind.partition(":")[2], missing=tuple(options.missing or ())
    )
    if kind == "category":
        return Guess("category", reason, notation)
    if kind.startswith("date") or (not kind and cells.is_time(column)):
        return as_date(name, column, notation, True, reason) or Guess("date")
    if not kind and ROW_NAME.fullmatch(name):
        return Guess("ignore", "an index")
    if not kind and _is_plainly_text(column, notation):
        return _guess_text(column, notation, options)
    read = read_numbers(column, notation)
    strays = np.count_nonzero(read.invalid)
    if not kind and read.valid and not strays and _are_counted_dates(name, read.values):
        date = as_date(name, column, notation, True)
        if date and not date.problem:
            return date
    if kind or (read.valid and not strays and not _are_long_integers(column, read.values)):
        return as_number(name, column, read, mark, reason)
    if not read.valid and not strays:
        return Guess("ignore", "empty", notation, False)
    if strays and (date := as_date(name, column, notation, False)):
        return date
    if are_strays(column, read):
        return as_number(name, column, read, mark)
    return _guess_text(column, notation, options)


def _is_plainly_text(column: Cells, notation: Notation) -> bool:
    """Return whether cells from all over a long column are nearly all neither numbers nor dates.

    That saves parsing the rest.
    """
    if len(column) < 10 * _SAMPLED_CELLS or not cells.is_text(column):
        return False
    sample = column.take(np.random.default_rng(0).integers(0, len(column), _SAMPLED_CELLS))
    invalid = cells.numbers_and_units(sample, notation)[0].invalid
    if (
        cells.count_different(sample.filter(invalid)) <= 5
        and cells.matches(column, r"^\s*[-+]?[\d.,]+\s*$").any()
    ):
        return False  # perhaps a mark in most cells, among numbers
    if invalid.mean() < 0.8 or not cells.matches(sample, _DATE_LIKE).any():
        return bool(invalid.mean() >= 0.8)
    return all(
        (invalid & cells.dates(sample, notation._replace(order=order)).invalid).mean() > 0.7
        for order in ("dmy", "mdy")
    )


def guess_declared(column: Cells, options: DataOptions) -> Guess:
    """Return how to read a column that its file or DataFrame declares as categorical."""
    return _guess_text(column, Notation(), options)


def missing_texts(options: DataOptions, is_label: bool = False) -> frozenset[str]:
    """Return the texts that stand for a missing name.

    pandas also takes None for one, but a class may be called so.
    """
    if options.missing is not None and not options.missing:
        return frozenset({""})
    return frozenset(
        {*cells.MISSING_TEXT, *(options.missing or ()), *(() if is_label else ("None",))}
    )


def _are_long_integers(column: Cells, values: Array) -> bool:
    """Return whether a column holds integers that f64 cannot tell apart, which are identifiers."""
    return (
        bool((np.abs(values) >= MAX_EXACT).any())
        and not cells.is_float(column)
        and not cells.matches(column, "[.eE]").any()
    )


def are_strays(column: Cells, read: NumberCells) -> bool:
    """Return whether a column has numbers and texts, and the texts are mistakes or marks, not names
    like 5more or A/5.
    """
    if not read.valid or not read.invalid.any():
        return False
    strays = cells.texts(column.take(np.flatnonzero(read.invalid))).values
    share = int(np.count_nonzero(read.invalid)) / len(column)
    if cells.count_different(column) > FEW_CLASSES:
        return bool(len(strays) <= 5 or (share < 0.1 and read.valid > share * len(column)))
    if read.valid <= share * len(column):
        return False
    known = read.values[~np.isnan(read.values)]
    if 2 * len(np.unique(known)) > len(known):  # a few rows of measurements
        return True
    return not any(map(str.isalnum, "".join(strays))) or (
        share < 0.05 and not any(map(str.isdigit, "".join(strays)))
    )


def _guess_text(column: Cells, notation: Notation, options: DataOptions) -> Guess:
    """Return whether texts are categories. A model that hashes them takes any number."""
    hashes = options.hash_bits > 0
    too_many = f"more than {MAX_CATEGORIES:,} different texts; --model logistic or fm takes them"
    if not hashes and cells.count_different(column) > 2 * MAX_CATEGORIES:
        return Guess("ignore", too_many)
    coded = cells.categories(column, missing_texts(options))
    counts = coded.counts * np.array([bool(value) for value in coded.values])
    different = int(np.count_nonzero(counts))
    present = int(counts.sum())
    if max(map(len, coded.values)) > MAX_NAME_CHARS:
        return Guess("ignore", "long texts")
    if len(coded.values) == 1:
        return Guess("ignore", "the same text in every row", notation, False)
    totals = [value for value in coded.values if TOTAL.fullmatch(value)]
    warning = (
        f"a row has {quote_cell(totals[0])} here; if it sums other rows, remove it"
        if totals
        else ""
    )
    if 2 * different > present and different > 5 and not (hashes and different < present):
        reason = f"nearly every row has another text ({different:,} in {counted(present, 'row')})"
        return Guess(
            "ignore", reason, notation, different > MAX_CATEGORIES and not hashes, warning=warning
        )
    if different > MAX_CATEGORIES and not hashes:
        return Guess("ignore", too_many)
    return Guess("category", "", notation, False, warning=warning)


def refusal(
    table: str, problems: list[Problem], places: Mapping[int, str], options: DataOptions
) -> DataError:
    """Return one error for all problems of a table, with the options that read it.

    places: the line of each problem's row.
    """

    def described(problem: Problem) -> str:
        where = [
            places.get(problem.row, ""),
            problem.column and f"column {printable(problem.column[:60])!r}",
        ]
        return ": ".join(filter(None, (", ".join(filter(None, where)), problem.text)))

    if len(problems) == 1:
        message = f"{table}{' ' if problems[0].column or problems[0].row >= 0 else ': '}{described(problems[0])}"
    else:
        shown = problems[:_SHOWN_PROBLEMS]
        hidden = [problem.column for problem in problems[_SHOWN_PROBLEMS:]]
        listed = " ".join(f"({i}) {described(problem)}." for i, problem in enumerate(shown, 1))
        message = (
            f"{table} has {len(problems)} problems. {listed}"
            + f" Also: {name_list(hidden)}." * bool(hidden)
        )
    if any(problem.options is None for problem in problems):
        return DataError(message)
    values = dict[str, list[str]]()
    given = {
        "--missing-values": [*(options.missing or ())],
        "--columns": [f"{name}={kind}" for name, kind in options.columns],
    }
    for flag, value in dict.fromkeys(
        pair for problem in problems for pair in problem.options or ()
    ):
        if flag in given:  # a second flag replaces the first
            values.setdefault(flag, given[flag]).append(value)
        else:
            values[flag] = [value]
    words = [_option(flag, ",".join(parts)) for flag, parts in values.items()]
    return DataError(f"{message.removesuffix('.')}. {ADVICE}{' '.join(words)}")


def _option(flag: str, value: str) -> str:
    """Return an option as a shell takes it."""
    return (
        flag
        if not value
        else f"{flag}{'=' if value[0] == '-' else ' '}{shlex.quote(printable(value))}"
    )
