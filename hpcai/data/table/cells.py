"""What a cell means: a missing value, a number, a truth value, a date or a text.

Training, predictions and the server read all cells with these functions, whatever file or DataFrame
the cells come from.
"""

from __future__ import annotations

import datetime
import functools
import re
import unicodedata
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from hpcai.common.xp import Array
from hpcai.data.encoding.preprocessing import is_number, parse_integer
from hpcai.data.table.indices import MIN_FILL_VALUE
from hpcai.data.table.names import AROUND_NAME, bare_name

Cells = Any
"""The cells of one column: an Arrow array of any type."""

MISSING_TEXT = frozenset(
    {"", "NA", "N/A", "n/a", "#N/A", "<NA>", "NaN", "nan", "NaT", "NULL", "null", "\\N", "?", ".."}
    | {"N/a", "Null", "n.a.", "#NA", "#NV", "#DIV/0!", "#VALUE!", "#NUM!", "#NULL!", "#REF!"}
)
"""The spellings of a missing value in a column of texts. `Na` and `none` may be names."""

MISSING = frozenset({*map(str.lower, MISSING_TEXT), "none", ".", "..."})
"""The spellings of a missing number or date, in lower case."""

TRUTH = {
    "false": "0",
    "true": "1",
    "falsch": "0",
    "wahr": "1",
    "faux": "0",
    "vrai": "1",
    "falso": "0",
    "verdadero": "1",
}
"""Truth values as programs and spreadsheets write them, in lower case."""

DAY_S = 86_400

_CURRENCY = r"[A-Z]{0,2}\p{Sc}|USD|EUR|GBP|CHF|JPY|CNY|INR|CAD|AUD|SEK|NOK|DKK|Rs\.?|kr\.?"
_SPACE = "[ \xa0\u202f\u2009]"
_APOSTROPHE = "\u2019"


def _number_pattern(decimal: str, thousands: str) -> str:
    """Return the regex of a formatted number: sign, currency, grouped digits and unit."""
    separator = f"[{thousands}]"
    western = rf"[1-9]\d{{0,2}}(?:(?:[{thousands}'{_APOSTROPHE}]|{_SPACE})\d{{3}})+"  # 1,234,567
    indian = rf"[1-9]\d?(?:{separator}\d\d)+{separator}\d{{3}}"  # 12,34,567
    mantissa = rf"(?:(?:{western}|{indian}|\d+)(?:[{decimal}]\d*)?|[{decimal}]\d+)"
    return (
        f"^(?P<sign>[-+(\u2212\u2013]?){_SPACE}?"
        f"(?P<before>{_CURRENCY})?{_SPACE}*"
        "(?P<inner>[-(\u2212]?)"
        rf"(?P<digits>{mantissa}(?:[eE][-+]?\d+)?){_SPACE}*"
        "(?P<after>[%\u2030\u00b0\\p{Sc}\\pL][^\\d()]{0,11})?"
        r"(?P<close>\)?)$"
    )


_NUMBER = {".": _number_pattern(".", ","), ",": _number_pattern(",", ".")}
"""A number with separators of thousands, a currency or a unit, by its decimal mark.

Accountants write -5 as (5).
"""

FORTRAN_NUMBER = r"^([-+]?(?:\d*[.,]\d+|\d\.))(?:[dDqQ]([-+]?\d+)|([-+][1-3]\d\d))$"
"""A number such as 0.15D+04, or 1.500-104: an exponent of three digits displaces its letter."""

_FORTRAN_EVIDENCE = r"[.,]\d*[eEdDqQ][-+]?\d+$|^[-+]?\d?[.,]\d{3,}[-+]\d{3}$"
"""A column without such a cell may hold versions or ranges, such as 5.15-101."""

_TIME = (
    r"^(?:(?:Mon|Tue|Wed|Thu|Fri|Sat|Sun)[a-z]*,? )?(?P<date>.*?)"
    r"(?:(?:T|,? +)(?P<hour>[01]?\d|2[0-4]):(?P<minute>[0-5]\d)"
    r"(?::(?P<second>[0-6]\d)(?:[.,]\d+)?)?"
    r" ?(?P<half>[AaPp][Mm])? ?(?P<zone>Z|UTC|[A-Z]{1,3}T|[-+]\d\d(?::?\d\d)?)?)?$"
)
"""Splits the time of day and its zone from a date. Fractions of a second are dropped."""

_ZONE_HOURS = {"Z": 0, "UTC": 0, "UT": 0, "GMT": 0, "WET": 0, "WEST": 1, "CET": 1, "CEST": 2}
_ZONE_HOURS |= {"EET": 2, "EEST": 3, "JST": 9, "KST": 9}
_ZONE_HOURS |= {"EST": -5, "EDT": -4, "MST": -7, "MDT": -6, "PST": -8, "PDT": -7}
"""The offsets from UTC. Names such as CST, IST and BST are absent, since several zones use them."""

UTC = "UTC"
NO_ZONE = "none"
ANY_ZONE = "any"
AS_WRITTEN = "as written"
"""Values of Notation.zone."""

_UNAMBIGUOUS_DATES = [
    (r"^\d{4}[-/.]\d\d?[-/.]\d\d?$", "%Y %m %d"),
    (r"^\d{4}[-/]\d\d$", "%Y %m"),
    (r"^\d\d?\.?[- /]\pL{3,9}\.?,?[- /]\d{4}$", "%d %b %Y"),
    (r"^\d\d?[- /]\pL{3}[- /]\d\d$", "%d %b %y"),
    (r"^\pL{3,9}\.? \d\d?,? \d{4}$", "%b %d %Y"),
    (r"^\pL{3,9}[- ]\d{4}$", "%b %Y"),
    (r"^\pL{3}-\d\d$", "%b %y"),
    (r"^\d\d\pL{3}\d{4}$", "%d%b%Y"),
    (r"^\d{8}$", "%Y%m%d"),
    (r"^\d\d?\.\d\d?\.\d{4}$", "%d %m %Y"),
]
_DATE_FORMS = {
    "": _UNAMBIGUOUS_DATES,
    "dmy": [
        *_UNAMBIGUOUS_DATES,
        (r"^\d\d\.\d\d\.\d\d$", "%d %m %y"),
        (r"^\d\d?[-/]\d\d?[-/]\d{4}$", "%d %m %Y"),
        (r"^\d\d?/\d\d?/\d\d$", "%d %m %y"),
    ],
    "mdy": [
        *_UNAMBIGUOUS_DATES,
        (r"^\d\d?[-/]\d\d?[-/]\d{4}$", "%m %d %Y"),
        (r"^\d\d?/\d\d?/\d\d$", "%m %d %y"),
    ],
}
"""By the order of day and month: (pattern, strptime format once separators are spaces)."""


class Notation(NamedTuple):
    """How a column spells its values.

    Attributes:
        decimal: the decimal mark; the other one of point and comma separates thousands.
        unit: the currency or unit that may stand beside a number. 12% is 0.12, as in a spreadsheet.
        order: "dmy" or "mdy" for dates such as 01/02/2024; with "" such dates are invalid.
        missing: further spellings of a missing value.
        grouped: whether some numbers have a separator of thousands.
        zone: the clock on which times count; a time that cannot be converted to it is invalid. It
            is UTC for times with a known offset, NO_ZONE, or a name such as IST. ANY_ZONE takes all
            times, and so does "" until the cells have decided. AS_WRITTEN, which an encoding says
            by having no zone, also ignores their offsets.
    """

    decimal: str = "."
    unit: str = ""
    order: str = ""
    missing: tuple[str, ...] = ()
    grouped: bool = False
    zone: str = ""

    @property
    def fields(self) -> dict[str, Any]:
        """The fields by which an encoding records this notation for a column."""
        fields = {
            "decimal": self.decimal.strip("."),
            "unit": self.unit,
            "order": self.order,
            "grouped": self.grouped,
            "zone": "" if self.zone == AS_WRITTEN else self.zone,
        }
        return {key: value for key, value in fields.items() if value}

    @classmethod
    def of(cls, column: Mapping[str, Any], missing: Sequence[str]) -> Notation:
        """Return the notation that an encoding records for a column."""
        return cls(
            decimal=column.get("decimal", "."),
            unit=column.get("unit", ""),
            order=column.get("order", ""),
            missing=tuple(missing),
            grouped="grouped" in column,
            zone=column.get("zone", AS_WRITTEN),
        )


class ParsedCells(NamedTuple):
    """A column as numbers.

    Attributes:
        values: (rows,) f64, NaN for missing and invalid cells.
        invalid: (rows,) bool.
    """

    values: Array
    invalid: Array


def is_text(cells: Cells) -> bool:
    """Return whether the cells are stored as text, and not as numbers, booleans or times."""
    kind = cells.type.value_type if pa.types.is_dictionary(cells.type) else cells.type
    return not (_is_numeric(kind) or is_time(cells))


def is_time(cells: Cells) -> bool:
    """Return whether the cells are stored as dates or times."""
    return bool(pa.types.is_timestamp(cells.type) or pa.types.is_date(cells.type))


def is_boolean(cells: Cells) -> bool:
    """Return whether the cells are stored as booleans."""
    return bool(pa.types.is_boolean(cells.type))


def is_float(cells: Cells) -> bool:
    """Return whether the cells are stored as floating-point numbers."""
    return bool(pa.types.is_floating(cells.type))


def _is_numeric(kind: Any) -> bool:
    return bool(
        pa.types.is_floating(kind)
        or pa.types.is_integer(kind)
        or pa.types.is_boolean(kind)
        or pa.types.is_decimal(kind)
    )


def as_strings(cells: Cells) -> Cells:
    """Return the cells as strings; a null or NaN becomes the empty string."""
    cells = decode_dictionary(cells)
    if is_boolean(cells):
        cells = pc.if_else(cells, "True", "False")
    elif is_float(cells):
        cells = pc.if_else(pc.is_nan(cells), None, cells)
    if cells.type != pa.string():
        try:
            cells = cells.cast(pa.string())
        except (pa.ArrowInvalid, pa.ArrowNotImplementedError):  # lists, structs, bytes
            cells = pa.array(
                [None if cell is None else str(cell) for cell in cells.to_pylist()], pa.string()
            )
    return cells.fill_null("") if cells.null_count else cells


def _trimmed(cells: Cells) -> Cells:
    return pc.utf8_trim_whitespace(as_strings(cells))


def _to_mask(flags: Cells) -> Array:
    """Convert Arrow booleans to numpy, with False for null."""
    if flags.null_count:
        flags = flags.fill_null(False)
    return flags.to_numpy(zero_copy_only=False)


@functools.lru_cache(maxsize=16)
def _missing_marks(declared: tuple[str, ...]) -> Cells:
    return pa.array(sorted(MISSING | {mark.lower() for mark in declared}))


def _is_missing(texts: Cells, declared: tuple[str, ...]) -> Cells:
    return pc.is_in(pc.utf8_lower(texts), _missing_marks(declared))


def is_blank(cells: Cells) -> Array:
    """Return, for each cell, whether it is empty or holds only spaces."""
    if is_text(cells):
        return _to_mask(pc.equal(_trimmed(cells), ""))
    return _to_mask(pc.is_null(cells, nan_is_null=True))


def equals(cells: Cells, text: str) -> Array:
    """Return, for each cell, whether it is this text."""
    if not is_text(cells):
        return np.zeros(len(cells), bool)
    return _to_mask(pc.equal(as_strings(cells), text))


def is_among(cells: Cells, names: Sequence[str]) -> Array:
    """Return, for each cell, whether it is one of these column names, apart from case and units."""
    bare = pc.utf8_lower(_trimmed(cells))
    if any(_may_contain(bare, mark) for mark in ":(["):  # much faster than the pattern
        bare = pc.replace_substring_regex(bare, AROUND_NAME, r"\1")
    return _to_mask(pc.is_in(bare, pa.array(map(bare_name, names), pa.string())))


def has_comma(texts: Cells) -> bool:
    """Return whether a comma may occur in some strings."""
    return _may_contain(texts, ",")


def _may_contain(texts: Cells, mark: str) -> bool:
    """Return whether an ASCII character may occur in some strings.

    This scans their entire buffer, which may include other strings.
    """
    _validity, _offsets, content = texts.buffers()
    return content is not None and bool((np.frombuffer(content, np.uint8) == ord(mark)).any())


def matches(cells: Cells, pattern: str) -> Array:
    """Return, for each cell, whether a regular expression occurs in it."""
    return _to_mask(pc.match_substring_regex(as_strings(cells), pattern))


def numbers(cells: Cells, notation: Notation, needs_unit: bool = False) -> ParsedCells:
    """Parse the cells as finite numbers, correctly rounded. Booleans are 0 and 1.

    Args:
        needs_unit: whether a nonzero number is invalid without the column's unit, as 730 is beside
            511K or 46%. A currency sign may always be absent.

    >>> cells = pa.array(["1.234,5 €", "(3)", "NA", "TRUE", "five"])
    >>> numbers(cells, Notation(",", "€")).values.tolist()
    [1234.5, -3.0, nan, 1.0, nan]
    """
    (values, invalid), units = numbers_and_units(cells, notation)
    unit = notation.unit
    if units is not None:
        invalid = invalid | ~_to_mask(pc.is_in(units, pa.array(["", unit])))
    if needs_unit and unit and not matches(pa.array([unit]), f"^(?:{_CURRENCY})$")[0]:
        lacks_unit = True if units is None else equals(units, "")
        invalid = invalid | (lacks_unit & (np.nan_to_num(values) != 0))
    if invalid.any():
        values = np.where(invalid, np.nan, values)
    return ParsedCells(values, invalid)


def with_each_mark(cells: Cells) -> list[ParsedCells]:
    """Return the cells as numbers of any unit: with a decimal point, and with a decimal comma."""
    return [numbers_and_units(cells, Notation(decimal))[0] for decimal in ".,"]


def numbers_and_units(cells: Cells, notation: Notation) -> tuple[ParsedCells, Cells | None]:
    """Return the cells as numbers of any unit, and each cell's unit (None if all are plain)."""
    cells = decode_dictionary(cells)
    units = None
    invalid = np.zeros(len(cells), bool)
    # Arrow's decimals are rounded correctly only by way of their digits.
    if _is_numeric(cells.type) and not pa.types.is_decimal(cells.type):
        floats = cells.cast(pa.float64(), safe=False)
    else:
        # Try ever slower parsers: plain numbers, missing values, Fortran's exponents, units.
        if not is_text(cells):
            notation = notation._replace(decimal=".")
        texts = as_strings(cells)
        floats = _plain_numbers(texts, notation.decimal)
        if floats is None:
            texts = pc.utf8_trim_whitespace(texts)
            texts = pc.if_else(_is_missing(texts, notation.missing), "nan", texts)
            floats = _plain_numbers(texts, notation.decimal)
        if floats is None and matches(texts, _FORTRAN_EVIDENCE).any():
            texts = pc.replace_substring_regex(texts, FORTRAN_NUMBER, r"\1e\2\3")
            floats = _plain_numbers(texts, notation.decimal)
        if floats is None:
            floats, units = _decorated_numbers(texts, notation.decimal)
            invalid = _to_mask(floats.is_null())
    values, infinite = finite_numbers(floats.to_numpy(zero_copy_only=False), notation.missing)
    return ParsedCells(values, invalid | infinite), units


def finite_numbers(values: Array, missing: Collection[str]) -> ParsedCells:
    """Replace declared-missing and infinite values by NaN. The infinite ones count as invalid."""
    for mark in map(float, filter(is_number, missing)):
        # The last digits of a fill value depend on its dtype and on the format that printed it.
        tolerance = 1e-5 if abs(mark) > MIN_FILL_VALUE else 0
        values = np.where(np.isclose(values, mark, tolerance, atol=0), np.nan, values)
    infinite = np.isinf(values)
    return ParsedCells(np.where(infinite, np.nan, values) if infinite.any() else values, infinite)


def _plain_numbers(texts: Cells, decimal: str) -> Cells | None:
    """Return texts as f64 if all are plain numbers with this decimal mark, else None."""
    if decimal == ",":
        if pc.any(pc.match_substring(texts, ".")).as_py():
            return None
        texts = pc.replace_substring(texts, ",", ".")
    try:
        if len(texts) > 1000:
            texts[:10].cast(pa.float64())  # to fail early, since a long cast that fails is slow
        return texts.cast(pa.float64())
    except pa.ArrowInvalid:
        return None


def _decorated_numbers(texts: Cells, decimal: str) -> tuple[Cells, Cells]:
    """Parse numbers with signs, separators and units. Return f64 (null if invalid) and units."""
    # Accountants write zero as a currency sign and a dash.
    accounting_zero = f"^(?:{_CURRENCY}){_SPACE}*-$|^-{_SPACE}*(?:{_CURRENCY})$"
    texts = pc.replace_substring_regex(texts, accounting_zero, "0")
    truth_index = pc.index_in(pc.utf8_lower(texts), pa.array([*TRUTH]))
    truth_digits = pa.array([*TRUTH.values()]).take(truth_index)
    parts = pc.extract_regex(pc.coalesce(truth_digits, texts), _NUMBER[decimal])
    sign, before, inner, digits, after, close = parts.flatten()
    digits = pc.replace_substring_regex(digits, f"[^-+\\deE{decimal}]", "")
    digits = pc.replace_substring(digits, ",", ".")
    signs = pc.binary_join_element_wise(sign, inner, close, "")
    units = pc.binary_join_element_wise(before, after, "")

    # A percentage gets the exponent e-2, which rounds correctly, unlike a division by 100.
    has_exponent = pc.match_substring(digits, "e", ignore_case=True)
    is_percent = pc.equal(units, "%")
    hundredths = pc.binary_join_element_wise(digits, "e-2", "")
    digits = pc.if_else(pc.and_not(is_percent, has_exponent), hundredths, digits)

    has_valid_sign = pc.match_substring_regex(signs, "^(?:[-+\u2212\u2013]?|\\(\\))$")
    is_valid = pc.and_not(has_valid_sign, pc.and_(is_percent, has_exponent))
    floats = pc.if_else(is_valid, digits, None).cast(pa.float64())
    is_positive = pc.is_in(signs, pa.array(["", "+"]))
    floats = pc.if_else(is_positive, floats, pc.negate(floats))
    floats = pc.if_else(pc.equal(texts, "nan"), np.nan, floats)
    return floats, pc.if_else(is_valid, units, None).fill_null("")


def dates(cells: Cells, notation: Notation) -> ParsedCells:
    """Return the cells as integer seconds since 1970, on the clock of `notation.zone`.

    >>> cells = pa.array(["1970-01-02", "3/1/1970 12:00 PM", "Jan 4, 1970", "30/2/1970"])
    >>> (dates(cells, Notation(order="dmy")).values / DAY_S).tolist()
    [1.0, 2.5, 3.0, nan]
    """
    (values, invalid), zones = dates_and_zones(cells, notation)
    if notation.zone in ("", ANY_ZONE, AS_WRITTEN):
        return ParsedCells(values, invalid)
    fits = np.isin(zones.values, [notation.zone, ANY_ZONE])[zones.codes]
    return ParsedCells(np.where(fits, values, np.nan), invalid | ~(fits | np.isnan(values)))


def dates_and_zones(cells: Cells, notation: Notation) -> tuple[ParsedCells, CodedTexts]:
    """Return the cells as seconds on any clock, and each cell's clock (see Notation.zone)."""
    if is_time(cells):
        zone = UTC if getattr(cells.type, "tz", None) else NO_ZONE
        if zone == UTC and notation.zone == AS_WRITTEN:
            cells = pc.local_timestamp(cells)
        times = cells.to_numpy(zero_copy_only=False)
        seconds = times.astype("datetime64[s]").astype(np.int64)
        parsed = ParsedCells(np.where(np.isnat(times), np.nan, seconds), np.zeros(len(cells), bool))
        return parsed, CodedTexts(np.zeros(len(cells), np.int32), [zone])
    coded = _trimmed(cells).dictionary_encode()
    texts = coded.dictionary
    codes = coded.indices.to_numpy()
    date, hour, minute, second, am_pm, suffix = pc.extract_regex(texts, _TIME).flatten()
    hours, minutes, seconds = (
        np.nan_to_num(numbers(part, Notation()).values) for part in (hour, minute, second)
    )
    hours = np.where(is_blank(am_pm), hours, hours % 12 + 12 * matches(am_pm, "[Pp]"))
    days = as_strings(date).dictionary_encode()
    midnights = _midnights(days.dictionary, notation.order)[days.indices.to_numpy()]
    values = midnights + 3600 * hours + 60 * minutes + seconds
    suffixes = as_strings(suffix).dictionary_encode()
    zones = [_parse_zone(text) for text in suffixes.dictionary.to_pylist()]
    zone_codes = suffixes.indices.to_numpy()
    if notation.zone != AS_WRITTEN:
        values -= np.array([offset for _, offset in zones])[zone_codes]
    # pandas writes dates to JSON as milliseconds since 1970, with or without a zone.
    is_epoch_ms = matches(texts, r"^-?\d{11,13}$|^0$")
    if is_epoch_ms.any():
        values = np.where(is_epoch_ms, np.floor(numbers(texts, Notation()).values / 1000), values)
        zone_codes = np.where(is_epoch_ms, len(zones), zone_codes)
    missing = _to_mask(_is_missing(texts, notation.missing))
    invalid = np.isnan(values) & ~missing
    parsed = ParsedCells(np.where(missing, np.nan, values)[codes], invalid[codes])
    return parsed, CodedTexts(zone_codes[codes], [*(clock for clock, _ in zones), ANY_ZONE])


def _parse_zone(suffix: str) -> tuple[str, int]:
    """Return the clock of a time with this suffix, and the seconds by which the time is ahead.

    >>> [_parse_zone(suffix) for suffix in ("-00:30", "CET", "IST", "")]
    [('UTC', -1800), ('UTC', 3600), ('IST', 0), ('none', 0)]
    """
    if suffix in _ZONE_HOURS:
        return UTC, 3600 * _ZONE_HOURS[suffix]
    if not suffix.startswith(("+", "-")):
        return suffix or NO_ZONE, 0
    hours = int(suffix[1:3])
    minutes = int(suffix[3:].lstrip(":") or 0)
    seconds = 3600 * hours + 60 * minutes
    return UTC, -seconds if suffix.startswith("-") else seconds


def describe_zone(zone: str) -> str:
    """Return the times that are valid on a clock, for a message."""
    if zone == UTC:
        return "a time with an offset from UTC, such as Z or +09:00"
    return "a time without a zone" if zone == NO_ZONE else f"a time in {zone}"


def _midnights(texts: Cells, order: str) -> Array:
    """Return dates without a time of day as seconds since 1970; NaN for other texts."""
    values = np.full(len(texts), np.nan)
    may_name_months = (matches(texts, r"\d") & matches(texts, r"[^-/.\d]")).any()
    for pattern, form in _DATE_FORMS[order]:
        if "%b" in form and not may_name_months:
            # a pattern with letters takes milliseconds to compile
            continue
        rows = np.flatnonzero(matches(texts, pattern))
        if not len(rows):
            continue
        fields = pc.replace_substring_regex(texts.take(rows), "[-/., ]+", " ")
        times = pc.strptime(fields, form, "s", error_is_null=True)
        values[rows] = times.cast(pa.int64()).to_numpy(zero_copy_only=False)
        if "%d" in form:  # strptime turns 30 February into 2 March
            written_day = pc.extract_regex(fields, _day_pattern(form)).flatten()[0].cast(pa.int64())
            values[rows[~_to_mask(pc.equal(pc.day(times), written_day))]] = np.nan
    return values


def _day_pattern(form: str) -> str:
    """Return the regular expression that extracts the day from a date in this strptime format."""
    if form == "%Y%m%d":
        return r"(?P<day>\d\d)$"
    fields_before = form.split().index("%d") if " " in form else 0
    return rf"^(?:\S+ ){{{fields_before}}}(?P<day>\d\d?)"


DATE_PARTS = ("year", "month", "weekday", "hour", "days")
"""The features of a date. weekday: 0 is Monday; hour: with its fraction; days: since 1970-01-01."""


def date_part(seconds: Array, part: str) -> Array:
    """Return one of DATE_PARTS for each result of `dates`."""
    days = np.floor(seconds / DAY_S)
    if part in ("year", "month"):
        dates = np.nan_to_num(days).astype("datetime64[D]")
        months = dates.astype("datetime64[M]").astype(np.int64)
        values = 1970 + months // 12 if part == "year" else 1 + months % 12
        return np.where(np.isnan(days), np.nan, values)
    if part == "days":
        return days
    if part == "weekday":
        return (days + 3) % 7  # 1970-01-01 was a Thursday
    return (seconds - days * DAY_S) / 3600


class CodedTexts(NamedTuple):
    """A dictionary-encoded column of texts.

    Attributes:
        codes: (rows,) i32, indices into `values`.
        values: the distinct texts.
    """

    codes: Array
    values: list[str]

    @property
    def present(self) -> Array:
        """Whether each row has a text that is not empty."""
        return np.array([*map(bool, self.values)], bool)[self.codes]

    def counts(self, rows: Array) -> Array:
        """Return how many of these rows have each value."""
        return np.bincount(self.codes[rows], minlength=len(self.values))

    def first_row(self, value: str) -> int:
        """Return the first row that has this value."""
        return int(np.argmax(self.codes == self.values.index(value)))

    def renamed(self, names: Sequence[str]) -> CodedTexts:
        """Return the texts with a new name for each value. Values with equal names merge."""
        code_of = {name: code for code, name in enumerate(dict.fromkeys(names))}
        if len(code_of) == len(names):
            return CodedTexts(self.codes, [*names])
        new_codes = np.array([code_of[name] for name in names], np.int32)
        return CodedTexts(new_codes[self.codes], [*code_of])


def texts(cells: Cells) -> CodedTexts:
    """Return the cells as texts without spaces around them."""
    is_coded = pa.types.is_dictionary(cells.type) and not cells.null_count
    coded = cells if is_coded else as_strings(cells).dictionary_encode()
    codes = coded.indices.to_numpy().astype(np.int32, copy=False)
    values = [value.strip() for value in as_strings(coded.dictionary).to_pylist()]
    # a DataFrame lists categories that no row has
    used = np.bincount(codes, minlength=len(values)) > 0
    if not used.all():
        codes = (np.cumsum(used, dtype=np.int32) - 1)[codes]
        values = [values[code] for code in np.flatnonzero(used)]
    return CodedTexts(codes, values).renamed(values)


def count_distinct(cells: Cells) -> int:
    """Return the number of distinct spellings."""
    if is_text(cells) and not pa.types.is_nested(cells.type):
        return len(cells.unique())
    return len(as_strings(cells).unique())


def categories(cells: Cells, missing: Collection[str], kept: Collection[str] = ()) -> CodedTexts:
    """Return the cells as names in NFC, with one spelling of each boolean.

    Args:
        missing: the texts that become "".
        kept: texts that stay as they are.

    >>> categories(pa.array(["TRUE", " true", "NA", "-1.0"]), {"NA", "-1"}).values
    ['TRUE', '']
    """
    coded = texts(cells)
    kept = set(kept)
    missing_numbers = {float(mark) for mark in missing if is_number(mark)}
    boolean_spellings = {
        value.lower(): value
        for value in sorted(coded.values, reverse=True)
        if value.lower() in TRUTH
    }

    def name(value: str) -> str:
        """Return a value's final name: "" if it is missing, else in one spelling."""
        if value in missing:
            return ""
        if missing_numbers and is_number(value) and float(value) in missing_numbers:
            return ""
        if value.isascii():
            return boolean_spellings.get(value.lower(), value)
        return unicodedata.normalize("NFC", value)

    return coded.renamed([value if value in kept else name(value) for value in coded.values])


def canonical_form(text: str, missing: Collection[str] = ()) -> str:
    """Return the canonical form of a name, which survives saving by a spreadsheet or pandas.

    >>> [canonical_form(text) for text in ("007", "7.0", "TRUE", "NA", "2,50", "Bern")]
    ['7', '7', '1', '', '2.5', 'Bern']
    """
    if text in MISSING_TEXT or text == "None" or text in missing:
        return ""
    text = TRUTH.get(text.lower(), text)
    if not re.fullmatch(r"[-+]?[0-9]*[.,]?[0-9]+", text):
        return unicodedata.normalize("NFC", text)
    number = text.replace(",", ".")
    integer = parse_integer(number)
    text = repr(float(number)) if integer is None else str(integer)
    return "" if text in missing else text


def spelling_key(text: str) -> str:
    """Return a key that is equal for names that differ only in case, or as 1 and 1.0 do."""
    return (canonical_form(text) if "." in text or "," in text else text).casefold()


def unseen_values(values: Sequence[str], column: Mapping[str, Any]) -> list[str]:
    """Return the values without a feature that are worth a warning.

    If the column's encoding drops rare values, these are only respellings of the frequent ones.
    """
    if "rare" not in column:
        return sorted(values)
    known = {*map(spelling_key, column["values"])}
    return sorted(value for value in values if spelling_key(value) in known)


def match(values: Sequence[str], known: Sequence[str], missing: Collection[str] = ()) -> Array:
    """Return the index of each value among the known names, or -1.

    A value that is not spelled like a known name matches the only name with the same meaning.

    >>> match(["7.0", "NA", "true", "c"], ["007", "", "True"]).tolist()
    [0, 1, 2, -1]
    """
    index_of = {name: index for index, name in enumerate(known)}
    if others := [value for value in values if value not in index_of]:
        meanings = [canonical_form(name) for name in known]
        counts = Counter(meanings)
        by_meaning = {name: index for index, name in enumerate(meanings) if counts[name] == 1}
        if "" in index_of:
            by_meaning[""] = index_of[""]
        index_of |= {value: by_meaning.get(canonical_form(value, missing), -1) for value in others}
    return np.array([index_of[value] for value in values], np.int64)


def from_objects(objects: Sequence[Any]) -> Cells:
    """Return Python objects as cells: in their own type if all have the same, else as texts.

    None and NaN are missing.
    """
    kinds = {
        type(cell)
        for cell in objects
        if cell is not None and not (isinstance(cell, float) and cell != cell)
    }
    is_uniform = len(kinds) <= 1 and not kinds & {datetime.time, datetime.timedelta}
    if is_uniform and any(issubclass(kind, datetime.datetime) for kind in kinds):
        # Arrow would take times without a zone for UTC, or drop the zones of the others.
        times = (cell for cell in objects if type(cell) in kinds)
        is_uniform = len({time.tzinfo is None for time in times}) == 1
    if is_uniform or kinds == {int, float}:
        with suppress(pa.ArrowException, OverflowError, UnicodeError):
            return pa.array(objects, from_pandas=True)
    strings = (
        "" if cell is None or str(cell) in ("nan", "NaT", "<NA>") else str(cell) for cell in objects
    )
    encoded = [string.encode("utf-8", "backslashreplace") for string in strings]
    return pa.array(encoded, pa.binary()).cast(pa.string())


def from_array(array: Array) -> Cells:
    """Return a numpy array as cells."""
    if array.dtype == object:
        return from_objects(array.tolist())
    return pa.array(array.astype(array.dtype.newbyteorder("=")))


def typed(array: Array, dtype: Any) -> Cells:
    """Like `from_array`, but objects get this dtype (None for text), even if all are missing."""
    if array.dtype != object:
        return from_array(array)
    return pa.array(array, pa.string() if dtype is None else pa.from_numpy_dtype(dtype))


def concatenate(parts: Sequence[Cells]) -> Cells:
    """Return the parts of a column as one array; as texts if their types differ."""
    if any(part.type != parts[0].type for part in parts):
        parts = [as_strings(part) for part in parts]
    if len(parts) == 1:
        return parts[0]
    return pa.chunked_array(parts, None if parts else pa.string()).combine_chunks()


def encode_texts(cells: Cells) -> Cells:
    """Return the cells with texts dictionary-encoded."""
    return as_strings(cells).dictionary_encode() if is_text(cells) else cells


def decode_dictionary(cells: Cells) -> Cells:
    """Return the cells in a type that does not depend on their values."""
    return cells.dictionary_decode() if pa.types.is_dictionary(cells.type) else cells


def is_missing(cell: str) -> bool:
    """Return whether a cell of a numeric column stands for a missing value."""
    return cell.strip().lower() in MISSING


def quote_cell(cell: str) -> str:
    """Return a cell in quotes for a message, shortened if it is long."""
    return repr(cell) if len(cell) <= 60 else f"{cell[:60]!r}... ({len(cell):,} characters)"


def cell_at(cells: Cells, row: int) -> str:
    """Return one cell as a text."""
    return str(as_strings(cells[row : row + 1])[0].as_py().strip())
