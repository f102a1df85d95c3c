"""Guesses the kind of each column from all its cells: number, category, date, or left out.

What cannot be guessed is collected as problems, which the user resolves with options.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Literal, NamedTuple

import numpy as np

from hpcai.common.text import counted, name_list, printable, quoted
from hpcai.common.xp import Array
from hpcai.data.encoding.preprocessing import FEW_CLASSES, MAX_EXACT
from hpcai.data.options import ADVICE, DataOptions
from hpcai.data.table import cells
from hpcai.data.table.cells import Cells, CodedTexts, Notation, quote_cell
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
        options: (flag, value) pairs with which the table is read; None if no option helps, or if
            only the user can choose among those that the text names.
    """

    column: str
    text: str
    row: int = -1
    options: tuple[tuple[str, str], ...] | None = None


class Guess(NamedTuple):
    """How to read a column.

    Attributes:
        reason: for the user.
        is_settled: whether more rows cannot change the kind, as long as their cells are valid.
    """

    kind: Kind
    reason: str = ""
    notation: Notation = Notation()
    is_settled: bool = True
    problem: Problem | None = None
    warning: str = ""


IMPUTE = ("--impute", "mean")

SEMICOLONS = "semicolons"
"""The field of an encoding whose table had semicolons, and numbers with a decimal point."""


class DecimalMark(NamedTuple):
    """A column's decimal mark.

    Attributes:
        mark: "." or ",".
        ambiguous_cell: a cell such as 1.234, if the user must confirm the mark with --decimal.
    """

    mark: str = "."
    ambiguous_cell: str = ""


class _MarkEvidence(NamedTuple):
    """What the cells of one column say about its decimal mark.

    Attributes:
        proven_mark: the mark with which more cells parse; "" if there is none.
        ambiguous_cell: a cell that parses with both marks, if none is proven.
        has_small_integers: whether such a column also has numbers below 1000 without any mark.
    """

    proven_mark: str = ""
    ambiguous_cell: str = ""
    has_small_integers: bool = False


def decimal_marks(
    columns: Mapping[str, Cells], delimiter: str, trained: Mapping[str, Notation] = {}
) -> dict[str, DecimalMark]:
    """Return the decimal mark of each column.

    A column's own cells decide, else the other columns, else training. Otherwise the mark is a
    point, unless semicolons or the column's cells put that in doubt.

    Args:
        trained: the notations of these columns in training.
    """
    spelled = {
        name: cells.as_strings(column) for name, column in columns.items() if cells.is_text(column)
    }
    marks = dict.fromkeys(columns, DecimalMark())
    expects_commas = delimiter in (";", "\t") or any(
        notation.decimal == "," for notation in trained.values()
    )
    if not expects_commas and not any(map(cells.has_comma, spelled.values())):
        return marks
    evidence = {name: _mark_evidence(column) for name, column in spelled.items()}
    proven = {found.proven_mark for found in evidence.values() if found.proven_mark}
    has_ungrouped = delimiter == ";" and any(
        cells.matches(column, r"^\s*[1-9]\d{4,}\s*$").any() for column in spelled.values()
    )
    for name, (mark, cell, has_small_integers) in evidence.items():
        if mark or len(proven) == 1:
            marks[name] = DecimalMark(mark or next(iter(proven)))
        elif not cell:
            marks[name] = DecimalMark(trained.get(name, Notation()).decimal)
        elif name in trained:
            is_certain = _is_as_trained(cell, has_small_integers, delimiter, trained[name])
            marks[name] = DecimalMark(trained[name].decimal, "" if is_certain else cell)
        elif delimiter == ";":
            # 364 beside 68.525 suggests thousands, unless the table also has 65556
            is_grouped = has_small_integers and not has_ungrouped
            cell_mark = "," if "," in cell else "."
            decimal = _other_mark(cell_mark) if is_grouped else cell_mark
            marks[name] = DecimalMark(decimal, cell)
        elif _may_have_decimal_comma(cell, has_small_integers, delimiter):
            marks[name] = DecimalMark(".", cell)
    return marks


def _may_have_decimal_comma(cell: str, has_small_integers: bool, delimiter: str) -> bool:
    """Return whether a column with a cell such as 1,234 or 1.234 is as likely to be European.

    A format with three decimals writes no 364, and one with separators of thousands does.
    """
    if "." in cell:
        return has_small_integers and delimiter != ","
    return not has_small_integers and not re.search("[$£]", cell)


def _other_mark(mark: str) -> str:
    return "." if mark == "," else ","


def _is_as_trained(cell: str, has_small_integers: bool, delimiter: str, trained: Notation) -> bool:
    """Return whether a cell such as 1,234 can only be in the notation of training.

    pandas saves it as 1.234, and a spreadsheet swaps both marks and the delimiter if its language
    differs.
    """
    if trained.decimal == "." and "." in cell and not trained.grouped:
        return not (delimiter == ";" and has_small_integers)
    has_trained_mark = trained.decimal in cell or trained.grouped
    has_matching_delimiter = (delimiter == ";") == (trained.decimal == ",")
    return has_trained_mark and has_matching_delimiter


def _mark_evidence(column: Cells) -> _MarkEvidence:
    """Parse the cells that have a point or a comma with both marks, and compare the failures."""
    has_mark = cells.matches(column, "[.,].*[0-9]")
    if not has_mark.any():
        return _MarkEvidence()
    marked = column.filter(has_mark)
    point_fails, comma_fails = (parsed.invalid for parsed in cells.with_each_mark(marked))
    if 2 * np.count_nonzero(point_fails & comma_fails) > len(marked):
        return _MarkEvidence()  # most of them are not numbers
    point_lead = np.count_nonzero(comma_fails) - np.count_nonzero(point_fails)
    if point_lead:
        return _MarkEvidence(proven_mark="." if point_lead > 0 else ",")
    ambiguous = np.flatnonzero(~point_fails & ~comma_fails)
    is_small_integer = cells.matches(column, r"^\D*[1-9]\d?\d?\D*$") & ~has_mark
    return _MarkEvidence(
        ambiguous_cell=cells.cell_at(marked, int(ambiguous[0])) if len(ambiguous) else "",
        has_small_integers=bool(is_small_integer.any()),
    )


def decimal_problem(name: str, mark: DecimalMark) -> Problem | None:
    """Return the problem of a column whose decimal mark the user must give."""
    if not mark.ambiguous_cell:
        return None
    cell = cells.from_objects([mark.ambiguous_cell])
    point, comma = (parsed.values[0] for parsed in cells.with_each_mark(cell))
    text = (
        f"{quote_cell(mark.ambiguous_cell)} may have decimals or a separator of thousands; check "
        f"the file, and give --decimal . if it is {point:.12g}, or --decimal , if it is "
        f"{comma:.12g}"
    )
    return Problem(name, text)


class NumberCells(NamedTuple):
    """A column read as numbers of its most common unit.

    Attributes:
        invalid: (rows,) bool, the cells that are not such numbers.
        valid: the number of cells that are.
        is_plain: whether all cells are bare numbers, without units or separators.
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
        counts = coded.counts(coded.present)
        unit = coded.values[int(counts.argmax())]
        # A unit that few numbers have is not the column's, and makes those cells invalid.
        is_common = 2 * counts.max() >= np.count_nonzero(np.nan_to_num(values))
        notation = notation._replace(unit=unit if is_common else "")
        values, invalid = cells.numbers(column, notation, needs_unit=True)
        thousands = _other_mark(notation.decimal)
        is_grouped = bool(cells.matches(column, rf"\d[{thousands}]\d\d").any())
        notation = notation._replace(grouped=is_grouped)
    valid = int(np.count_nonzero(~np.isnan(values)))
    return NumberCells(notation, values, invalid, valid, is_plain=units is None)


def as_number(
    name: str, column: Cells, read: NumberCells, mark: DecimalMark, reason: str = ""
) -> Guess:
    """Return the guess for a column of numbers, with a problem if some cells are invalid."""
    if read.invalid.any():
        problem = _invalid_cells_problem(name, column, read.invalid, "a number")
        return Guess("number", reason, read.notation, is_settled=False, problem=problem)
    if not read.is_plain or read.notation.decimal == ",":
        rows = np.flatnonzero(cells.matches(column, r"[^-+\d\s]") & ~np.isnan(read.values))
        if len(rows):
            example = f"{cells.cell_at(column, int(rows[0]))!r} is {read.values[rows[0]]:.12g}"
            reason = f"{reason}; {example}" if reason else example
    doubt = decimal_problem(name, mark)
    return Guess("number", reason, read.notation, is_settled=not doubt, problem=doubt)


def _invalid_cells_problem(name: str, column: Cells, invalid: Array, expected: str) -> Problem:
    """Return the problem of invalid cells among numbers or dates.

    If they are only a few distinct words, they probably mark missing values.
    """
    rows = np.flatnonzero(invalid)
    first_row = int(rows[0])
    strays = cells.texts(column.take(rows)).values
    text = f"expected {expected}, got {quote_cell(cells.cell_at(column, first_row))}"
    if len(rows) > 1:
        text += f" ({len(rows):,} such cells)"
    are_marks = all(
        stray.isprintable() and re.fullmatch(r"[^\d,]{0,40}", stray) for stray in strays
    )
    if len(strays) > 5 or not are_marks:
        text += "; correct it, or leave the column out"
        return Problem(name, text, first_row, options=(("--columns", f"{name}=ignore"),))
    if "-" in strays or "\u2013" in strays:
        text += "; if it stands for 0, write 0"
    text += "; correct it, or declare it missing"
    declarations = [("--missing-values", stray) for stray in strays]
    return Problem(name, text, first_row, options=(*declarations, IMPUTE))


def as_date(
    name: str, column: Cells, notation: Notation, required: bool, reason: str = ""
) -> Guess | None:
    """Return the guess for a column of dates.

    The cells decide the order of day and month; else `notation.order` does. They also decide the
    zone, unless `notation` has one.

    Args:
        required: whether the column must be dates. If not, return None when a tenth or more of its
            cells are not.
    """
    may_be_text = not required and cells.is_text(column)
    if may_be_text and (not cells.matches(column, _DATE_LIKE).any() or _are_seasons(column)):
        return None
    by_order = {}
    for order in ("", "dmy", "mdy"):
        by_order[order], zones = cells.dates_and_zones(column, notation._replace(order=order))
    failures = {order: np.count_nonzero(parsed.invalid) for order, parsed in by_order.items()}
    best = min(by_order, key=lambda order: (failures[order], order != notation.order))
    values, invalid = by_order[best]
    if not required and 9 * failures[best] >= np.count_nonzero(~np.isnan(values)):
        return None
    guess = Guess("date", reason, notation._replace(order=best))
    if failures[best]:
        problem = _invalid_cells_problem(name, column, invalid, "a date")
        return guess._replace(is_settled=False, problem=problem)

    ambiguous_rows = np.flatnonzero(np.nan_to_num(by_order["dmy"].values - by_order["mdy"].values))
    is_tie = failures["dmy"] == failures["mdy"]
    if best and not notation.order and is_tie and len(ambiguous_rows):
        row = int(ambiguous_rows[0])
        text = (
            f"the date {quote_cell(cells.cell_at(column, row))} may begin with the day or the "
            f"month; check the file, and add {quoted(f'{name}=date:dmy')} to --columns for day "
            f"first, or {quoted(f'{name}=date:mdy')} for month first"
        )
        return guess._replace(is_settled=False, problem=Problem(name, text, row))
    has_late_years = np.fmax.reduce(values, initial=0) > _YEAR_2040_S
    if has_late_years and not required and not cells.matches(column, r"\d{4}").any():
        row = int(np.nanargmax(values))
        text = (
            f"the year of {quote_cell(cells.cell_at(column, row))} may be 19xx or 20xx; write four "
            f"digits, or give --columns {quoted(f'{name}=date')} if all years below 69 are 20xx"
        )
        return guess._replace(is_settled=False, problem=Problem(name, text, row))
    guess = _with_zone(name, column, guess, zones, np.flatnonzero(~np.isnan(values)))
    return guess._replace(reason=reason or {"": "", "dmy": "day first", "mdy": "month first"}[best])


def _with_zone(name: str, column: Cells, date: Guess, zones: CodedTexts, rows: Array) -> Guess:
    """Give dates the zone of the first of these rows, and a problem if a row cannot have it."""
    clocks = np.array(zones.values)
    codes = zones.codes[rows]
    known = codes[(clocks != cells.ANY_ZONE)[codes]]
    zone = date.notation.zone or (zones.values[known[0]] if len(known) else cells.ANY_ZONE)
    date = date._replace(notation=date.notation._replace(zone=zone))
    misfits = rows[~np.isin(clocks, [zone, cells.ANY_ZONE])[codes]]
    if zone in (cells.ANY_ZONE, cells.AS_WRITTEN) or not len(misfits):
        return date
    row = int(misfits[0])
    text = (
        f"expected {cells.describe_zone(zone)}, got {quote_cell(cells.cell_at(column, row))}; "
        "write an offset such as +09:00 in all times of the column or in none, as in any checkpoint"
    )
    return date._replace(is_settled=False, problem=Problem(name, text, row))


def _are_seasons(column: Cells) -> bool:
    """Return whether the first cells are two or more different pairs of years, as in 2004-05.

    A single such text may as well be a month.
    """
    pairs = [
        re.fullmatch(r"\d\d(\d\d)[-/](\d\d)", value)
        for value in cells.texts(column[:_SAMPLED_CELLS]).values
        if value
    ]
    return len(pairs) > 1 and all(
        pair and (int(pair[1]) + 1) % 100 == int(pair[2]) for pair in pairs
    )


def _are_numeric_dates(name: str, values: Array) -> bool:
    """Return whether numbers are dates.

    They are either like 20240331, in a column with a date's name, or milliseconds since 1970, as
    pandas writes JSON.
    """
    low = np.fmin.reduce(values)
    high = np.fmax.reduce(values)
    is_named = high > 1e7 and _DATE_NAME.search(name) is not None
    if is_named and 1800_00_00 < low <= high < 2200_00_00:
        return True
    if not (low > -5e12 and 1e11 < high < 5e12):  # milliseconds: 1811, 1973 and 2128
        return False
    # Without a telling name they must be multiples of a day, and not just of a second.
    resolution_ms = 1000 if is_named else 86_400_000
    return not np.nan_to_num(values % resolution_ms).any()


def guess_feature(
    name: str,
    column: Cells,
    mark: DecimalMark,
    options: DataOptions,
    kind: str = "",
    reason: str = "",
    zone: str = "",
) -> Guess:
    """Return how to read a column that is not a label.

    Args:
        kind: the kind that --columns or a checkpoint prescribes; "" to guess it.
        reason: why it is prescribed.
        zone: of the column in a checkpoint; "" to take that of the cells.
    """
    notation = Notation(
        mark.mark, order=kind.partition(":")[2], missing=tuple(options.missing or ()), zone=zone
    )
    if kind == "declared":  # as categorical, by its file or DataFrame
        return _guess_text(column, Notation(), options)
    if kind == "category":
        return Guess("category", reason, notation)
    if kind.startswith("date") or (not kind and cells.is_time(column)):
        return as_date(name, column, notation, required=True, reason=reason) or Guess("date")
    if not kind and ROW_NAME.fullmatch(name):
        return Guess("ignore", "an index")
    if not kind and _is_plainly_text(column, notation):
        return _guess_text(column, notation, options)
    read = read_numbers(column, notation)
    has_invalid = read.invalid.any()
    all_numbers = read.valid > 0 and not has_invalid
    if not kind and all_numbers and _are_numeric_dates(name, read.values):
        date = as_date(name, column, notation, required=True)
        if date and not date.problem:
            return date
    if kind or (all_numbers and not _are_long_integers(column, read.values)):
        return as_number(name, column, read, mark, reason)
    if not read.valid and not has_invalid:
        return Guess("ignore", "empty", notation, is_settled=False)
    if has_invalid and (date := as_date(name, column, notation, required=False)):
        return date
    if are_strays(column, read):
        return as_number(name, column, read, mark)
    return _guess_text(column, notation, options)


def _is_plainly_text(column: Cells, notation: Notation) -> bool:
    """Return whether a random sample of a long column is nearly all neither numbers nor dates.

    That saves parsing the rest.
    """
    if len(column) < 10 * _SAMPLED_CELLS or not cells.is_text(column):
        return False
    sample = column.take(np.random.default_rng(0).integers(0, len(column), _SAMPLED_CELLS))
    parsed, _ = cells.numbers_and_units(sample, notation)
    invalid = parsed.invalid
    has_few_words = cells.count_distinct(sample.filter(invalid)) <= 5
    if has_few_words and cells.matches(column, r"^\s*[-+]?[\d.,]+([eEdD][-+]\d+)?\s*$").any():
        return False  # perhaps numbers, most of which are marked missing
    if invalid.mean() < 0.8:
        return False
    if not cells.matches(sample, _DATE_LIKE).any():
        return True
    return all(
        (invalid & cells.dates(sample, notation._replace(order=order)).invalid).mean() > 0.7
        for order in ("dmy", "mdy")
    )


def long_name_problem(name: str, coded: CodedTexts) -> Problem | None:
    """Return the problem of a text that is too long for a class or a category."""
    for value in coded.values:
        if len(value) > MAX_NAME_CHARS:
            text = (
                f"{quote_cell(value)} is too long for a name; expected at most {MAX_NAME_CHARS} "
                "characters"
            )
            return Problem(name, text, coded.first_row(value))
    return None


def missing_texts(options: DataOptions, is_label: bool = False) -> frozenset[str]:
    """Return the texts that stand for a missing name.

    pandas also takes None for one, but a class may be called so.
    """
    if options.missing is not None and not options.missing:
        return frozenset({""})
    texts = {*cells.MISSING_TEXT, *(options.missing or ())}
    if not is_label:
        texts.add("None")
    return frozenset(texts)


def _are_long_integers(column: Cells, values: Array) -> bool:
    """Return whether a column holds integers that f64 cannot tell apart, which are identifiers."""
    return (
        bool((np.abs(values) >= MAX_EXACT).any())
        and not cells.is_float(column)
        and not cells.matches(column, "[.eE]").any()
    )


def are_strays(column: Cells, read: NumberCells) -> bool:
    """Return whether the texts among a column's numbers are typos or marks of missing values.

    Otherwise they are names such as 5more or A/5, and the column is categorical.
    """
    if not read.valid or not read.invalid.any():
        return False
    strays = cells.texts(column.filter(read.invalid)).values
    invalid_fraction = float(read.invalid.mean())
    is_mostly_numbers = read.valid > invalid_fraction * len(column)
    if cells.count_distinct(column) > FEW_CLASSES:
        return bool(len(strays) <= 5 or (invalid_fraction < 0.1 and is_mostly_numbers))
    if not is_mostly_numbers:
        return False
    known = read.values[~np.isnan(read.values)]
    if 2 * len(np.unique(known)) > len(known):  # a few rows of measurements
        return True
    characters = "".join(strays)
    are_symbols = not any(map(str.isalnum, characters))
    are_rare_words = invalid_fraction < 0.05 and not any(map(str.isdigit, characters))
    return are_symbols or are_rare_words


def _guess_text(column: Cells, notation: Notation, options: DataOptions) -> Guess:
    """Guess whether texts are categories or are left out. Hashing takes any number of values."""
    hashes = options.hash_bits > 0
    too_many = f"more than {MAX_CATEGORIES:,} different texts; --model logistic or fm takes them"
    if not hashes and cells.count_distinct(column) > 2 * MAX_CATEGORIES:
        return Guess("ignore", too_many)
    coded = cells.categories(column, missing_texts(options))
    counts = coded.counts(coded.present)
    distinct = int(np.count_nonzero(counts))
    present = int(counts.sum())
    if max(map(len, coded.values)) > MAX_NAME_CHARS:
        return Guess("ignore", "long texts")
    if len(coded.values) == 1:
        return Guess("ignore", "the same text in every row", notation, is_settled=False)
    warning = ""
    if total := next(filter(TOTAL.fullmatch, coded.values), None):
        warning = f"a row has {quote_cell(total)} here; if it sums other rows, remove it"
    elif 0 < sum(value.startswith("#") for value in coded.values) < distinct:
        warning = "some texts begin with #; if their rows are commented out, remove them"
    exceeds_limit = distinct > MAX_CATEGORIES and not hashes
    is_mostly_unique = 2 * distinct > present and distinct > 5
    can_hash_repeats = hashes and distinct < present
    if is_mostly_unique and not can_hash_repeats:
        reason = f"nearly every row has another text ({distinct:,} in {counted(present, 'row')})"
        return Guess("ignore", reason, notation, is_settled=exceeds_limit, warning=warning)
    if exceeds_limit:
        return Guess("ignore", too_many)
    return Guess("category", "", notation, is_settled=False, warning=warning)


def combined_error(
    table: str, problems: list[Problem], places: Mapping[int, str], options: DataOptions
) -> DataError:
    """Return one error for all problems of a table, with the options that resolve them.

    Args:
        places: the line of each problem's row.
    """
    if len(problems) == 1:
        (problem,) = problems
        separator = " " if problem.column or problem.row >= 0 else ": "
        message = f"{table}{separator}{_describe(problem, places)}"
    else:
        message = f"{table} has {len(problems)} problems."
        for number, problem in enumerate(problems[:_SHOWN_PROBLEMS], 1):
            message += f" ({number}) {_describe(problem, places)}."
        if hidden := [problem.column for problem in problems[_SHOWN_PROBLEMS:]]:
            message += f" Also: {name_list(hidden)}."
    if any(problem.options is None for problem in problems):
        return DataError(message)
    return DataError(f"{message.removesuffix('.')}. {ADVICE}{_suggested_flags(problems, options)}")


def _describe(problem: Problem, places: Mapping[int, str]) -> str:
    """Return a problem's text after its line and column, as far as they are known."""
    location = []
    if line := places.get(problem.row):
        location.append(line)
    if problem.column:
        location.append(f"column {printable(problem.column[:60])!r}")
    return f"{', '.join(location)}: {problem.text}" if location else problem.text


def _suggested_flags(problems: list[Problem], options: DataOptions) -> str:
    """Return the flags that resolve all problems, as a shell takes them."""
    # A repeated flag replaces the earlier one, so these lists must include the user's values.
    current = {
        "--missing-values": [*(options.missing or ())],
        "--columns": [f"{name}={kind}" for name, kind in options.columns],
    }
    suggestions = dict.fromkeys(pair for problem in problems for pair in problem.options or ())
    values: dict[str, list[str]] = {}
    for flag, value in suggestions:
        if flag in current:
            values.setdefault(flag, current[flag]).append(value)
        else:
            values[flag] = [value]
    flags = []
    for flag, parts in values.items():
        value = ",".join(parts)
        separator = "=" if value.startswith("-") else " "
        flags.append(f"{flag}{separator}{quoted(value)}" if value else flag)
    return " ".join(flags)
