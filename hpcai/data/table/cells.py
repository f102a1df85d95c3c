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

from hpcai.core.xp import Array
from hpcai.data.preprocessing import is_number, parse_integer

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


def _number_pattern(decimal: str, thousands: str) -> str:
    grouped = f"[1-9]\\d{{0,2}}(?:(?:[{thousands}'\u2019]|{_SPACE})\\d{{3}})+|[1-9]\\d?(?:[{thousands}]\\d\\d)+[{thousands}]\\d{{3}}"
    digits = f"(?:(?:{grouped}|\\d+)(?:[{decimal}]\\d*)?|[{decimal}]\\d+)(?:[eE][-+]?\\d+)?"
    prefix = f"(?P<sign>[-+(\u2212\u2013]?){_SPACE}?(?P<before>{_CURRENCY})?{_SPACE}*(?P<inner>[-(\u2212]?)"
    return f"^{prefix}(?P<digits>{digits}){_SPACE}*(?P<after>[%\u2030\u00b0\\p{{Sc}}\\pL][^\\d()]{{0,11}})?(?P<close>\\)?)$"


_NUMBER = {".": _number_pattern(".", ","), ",": _number_pattern(",", ".")}
"""A number with separators of thousands, a currency or a unit, by its decimal mark.

Accountants write -5 as (5).
"""

_TIME = (
    r"^(?:(?:Mon|Tue|Wed|Thu|Fri|Sat|Sun)[a-z]*,? )?(?P<date>.*?)"
    r"(?:(?:T|,? +)(?P<hour>[01]?\d|2[0-4]):(?P<minute>[0-5]\d)(?::(?P<second>[0-6]\d)(?:[.,]\d+)?)?"
    r" ?(?P<half>[AaPp][Mm])? ?(?:Z|UTC|[A-Z]{1,3}T|[-+]\d\d(?::?\d\d)?)?)?$"
)
"""Splits the time of day from a date.

The time counts as it is written: its zone and fractions of a second are dropped.
"""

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
]
_DATE_FORMS = {
    order: [
        *_UNAMBIGUOUS_DATES,
        (r"^\d\d?\.\d\d?\.\d{4}$", "%d %m %Y"),
        *[(r"^\d\d\.\d\d\.\d\d$", "%d %m %y")] * (order == "dmy"),
        *[(r"^\d\d?[-/]\d\d?[-/]\d{4}$", f"{fields} %Y"), (r"^\d\d?/\d\d?/\d\d$", f"{fields} %y")]
        * bool(order),
    ]
    for order, fields in (("", ""), ("dmy", "%d %m"), ("mdy", "%m %d"))
}
"""By the order of day and month: patterns of dates, each with its format for strptime once
separators have become spaces.
"""


class Notation(NamedTuple):
    """How a column spells its values.

    Attributes:
        decimal: the decimal mark; the other one of point and comma separates thousands.
        unit: the currency or unit that may stand beside a number. 12% is 0.12, as in a spreadsheet.
        order: "dmy" or "mdy" for dates such as 01/02/2024; with "" such dates are invalid.
        missing: further spellings of a missing value.
        grouped: whether some numbers have a separator of thousands.
    """

    decimal: str = "."
    unit: str = ""
    order: str = ""
    missing: tuple[str, ...] = ()
    grouped: bool = False

    @property
    def fields(self) -> dict[str, Any]:
        """The fields by which an encoding records this notation for a column."""
        fields = {
            "decimal": self.decimal.strip("."),
            "unit": self.unit,
            "order": self.order,
            "grouped": self.grouped,
        }
        return {key: value for key, value in fields.items() if value}

    @classmethod
    def of(cls, column: Mapping[str, Any], missing: Sequence[str]) -> Notation:
        """Return the notation that an encoding records for a column."""
        return cls(
            column.get("decimal", "."),
            column.get("unit", ""),
            column.get("order", ""),
            tuple(missing),
            "grouped" in column,
        )


class ParsedCells(NamedTuple):
    """values: (rows,) f64, NaN for missing and invalid cells. invalid: (rows,) bool."""

    values: Array
    invalid: Array


def is_text(cells: Cells) -> bool:
    """Return whether the cells are spelled out, and not stored as numbers, truth values or times."""
    kind = cells.type.value_type if pa.types.is_dictionary(cells.type) else cells.type
    return not (_is_numeric(kind) or is_time(cells))


def is_time(cells: Cells) -> bool:
    """Return whether the cells are stored as dates or times."""
    return bool(pa.types.is_timestamp(cells.type) or pa.types.is_date(cells.type))


def is_boolean(cells: Cells) -> bool:
    """Return whether the cells are stored as truth values."""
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


def spelled(cells: Cells) -> Cells:
    """Return the cells as strings; a null or NaN becomes the empty string."""
    if pa.types.is_dictionary(cells.type):
        cells = cells.dictionary_decode()
    if pa.types.is_boolean(cells.type):
        cells = pc.if_else(cells, "True", "False")
    elif pa.types.is_floating(cells.type):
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
    return pc.utf8_trim_whitespace(spelled(cells))


def _mask(flags: Cells) -> Array:
    return np.asarray(
        (flags.fill_null(False) if flags.null_count else flags).to_numpy(zero_copy_only=False)
    )


@functools.lru_cache(16)
def _marks(declared: tuple[str, ...]) -> Cells:
    return pa.array(sorted(MISSING | {mark.lower() for mark in declared}))


def _is_missing(texts: Cells, declared: tuple[str, ...]) -> Cells:
    return pc.is_in(pc.utf8_lower(texts), _marks(declared))


def is_blank(cells: Cells) -> Array:
    """Return, for each cell, whether it is empty or holds only spaces."""
    return _mask(
        pc.equal(_trimmed(cells), "") if is_text(cells) else pc.is_null(cells, nan_is_null=True)
    )


def equals(cells: Cells, text: str) -> Array:
    """Return, for each cell, whether it is this text."""
    return _mask(pc.equal(spelled(cells), text)) if is_text(cells) else np.zeros(len(cells), bool)


def has_comma(texts: Cells) -> bool:
    """Return whether a comma may occur in some strings.

    This looks at their bytes at once, and perhaps at their neighbors'.
    """
    content = texts.buffers()[2]
    return content is not None and bool((np.frombuffer(content, np.uint8) == ord(",")).any())


def matches(cells: Cells, pattern: str) -> Array:
    """Return, for each cell, whether a regular expression occurs in it."""
    return _mask(pc.match_substring_regex(spelled(cells), pattern))


def numbers(cells: Cells, notation: Notation, needs_unit: bool = False) -> ParsedCells:
    """Return the cells as finite numbers, correctly rounded. Truth values are 0 and 1.

    needs_unit: whether a number other than 0 is invalid without the column's unit, as 730 is beside
    511K or 46%. A currency sign may always be absent.

    >>> numbers(pa.array(["1.234,5 €", "(3)", "NA", "TRUE", "five"]), Notation(",", "€")).values.tolist()
    [1234.5, -3.0, nan, 1.0, nan]
    """
    (values, invalid), units = numbers_and_units(cells, notation)
    if units is not None:
        invalid = invalid | ~_mask(pc.is_in(units, pa.array(["", notation.unit])))
    if (
        needs_unit
        and notation.unit
        and not matches(pa.array([notation.unit]), f"^(?:{_CURRENCY})$")[0]
    ):
        invalid = invalid | (
            (True if units is None else equals(units, "")) & (np.nan_to_num(values) != 0)
        )
    return ParsedCells(np.where(invalid, np.nan, values) if invalid.any() else values, invalid)


def numbers_and_units(cells: Cells, notation: Notation) -> tuple[ParsedCells, Cells | None]:
    """Return the cells as numbers of any unit, and each cell's unit; None if all numbers are plain."""
    cells = cells.dictionary_decode() if pa.types.is_dictionary(cells.type) else cells
    units = None
    invalid = np.zeros(len(cells), bool)
    if _is_numeric(cells.type) and not pa.types.is_decimal(cells.type):
        # a decimal is rounded correctly only from its digits
        floats = cells.cast(pa.float64(), safe=False)
    else:
        notation = notation if is_text(cells) else notation._replace(decimal=".")
        floats = _plain_numbers(texts := spelled(cells), notation.decimal)
        if floats is None:
            texts = pc.utf8_trim_whitespace(texts)
            texts = pc.if_else(_is_missing(texts, notation.missing), "nan", texts)
            floats = _plain_numbers(texts, notation.decimal)
        if floats is None:
            floats, units = _decorated_numbers(texts, notation.decimal)
            invalid = _mask(floats.is_null())
    values, infinite = finite_numbers(floats.to_numpy(zero_copy_only=False), notation.missing)
    return ParsedCells(values, invalid | infinite), units


def finite_numbers(values: Array, missing: Collection[str]) -> ParsedCells:
    """Return f64 values with NaN for those that are declared `missing`, and for infinite ones,
    which are invalid.
    """
    if declared := [float(mark) for mark in missing if is_number(mark)]:
        values = np.where(np.isin(values, declared), np.nan, values)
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
            texts[:10].cast(pa.float64())  # a cast that fails is slow
        return texts.cast(pa.float64())
    except pa.ArrowInvalid:
        return None


def _decorated_numbers(texts: Cells, decimal: str) -> tuple[Cells, Cells]:
    """Return texts as f64, null where a text is no number, and their units."""
    # in accounts
    texts = pc.replace_substring_regex(
        texts, f"^(?:{_CURRENCY}){_SPACE}*-$|^-{_SPACE}*(?:{_CURRENCY})$", "0"
    )
    truth = pc.index_in(pc.utf8_lower(texts), pa.array([*TRUTH]))
    parts = pc.extract_regex(
        pc.coalesce(pa.array([*TRUTH.values()]).take(truth), texts), _NUMBER[decimal]
    )
    sign, before, inner, digits, after, close = parts.flatten()
    digits = pc.replace_substring(
        pc.replace_substring_regex(digits, f"[^-+\\deE{decimal}]", ""), ",", "."
    )
    signs = pc.binary_join_element_wise(sign, inner, close, "")
    units = pc.binary_join_element_wise(before, after, "")
    has_exponent = pc.match_substring(digits, "e", ignore_case=True)
    is_percent = pc.equal(units, "%")
    digits = pc.if_else(
        pc.and_not(is_percent, has_exponent), pc.binary_join_element_wise(digits, "e-2", ""), digits
    )
    is_valid = pc.and_not(
        pc.match_substring_regex(signs, "^(?:[-+\u2212\u2013]?|\\(\\))$"),
        pc.and_(is_percent, has_exponent),
    )
    floats = pc.if_else(is_valid, digits, None).cast(pa.float64())
    floats = pc.if_else(pc.is_in(signs, pa.array(["", "+"])), floats, pc.negate(floats))
    return pc.if_else(pc.equal(texts, "nan"), np.nan, floats), pc.if_else(
        is_valid, units, None
    ).fill_null("")


def dates(cells: Cells, notation: Notation) -> ParsedCells:
    """Return the cells as whole seconds since 1970 in their local time.

    >>> cells = pa.array(["1970-01-02", "3/1/1970 12:00 PM", "Jan 4, 1970", "30/2/1970"])
    >>> (dates(cells, Notation(order="dmy")).values / DAY_S).tolist()
    [1.0, 2.5, 3.0, nan]
    """
    if is_time(cells):
        times = (pc.local_timestamp(cells) if getattr(cells.type, "tz", None) else cells).to_numpy(
            zero_copy_only=False
        )
        seconds = times.astype("datetime64[s]").astype(np.int64)
        return ParsedCells(np.where(np.isnat(times), np.nan, seconds), np.zeros(len(cells), bool))
    coded = _trimmed(cells).dictionary_encode()
    texts = coded.dictionary
    codes = coded.indices.to_numpy()
    date, hour, minute, second, half = pc.extract_regex(texts, _TIME).flatten()
    hours, minutes, seconds = (
        np.nan_to_num(numbers(part, Notation()).values) for part in (hour, minute, second)
    )
    hours = np.where(is_blank(half), hours, hours % 12 + 12 * matches(half, "[Pp]"))
    days = spelled(date).dictionary_encode()
    values = (
        _midnights(days.dictionary, notation.order)[days.indices.to_numpy()]
        + 3600 * hours
        + 60 * minutes
        + seconds
    )
    if (counted := matches(texts, r"^-?\d{11,13}$|^0$")).any():
        # milliseconds, as pandas writes JSON
        values = np.where(counted, np.floor(numbers(texts, Notation()).values / 1000), values)
    missing = _mask(_is_missing(texts, notation.missing))
    return ParsedCells(
        np.where(missing, np.nan, values)[codes], (np.isnan(values) & ~missing)[codes]
    )


def _midnights(texts: Cells, order: str) -> Array:
    """Return dates without a time of day as seconds since 1970; NaN for other texts."""
    values = np.full(len(texts), np.nan)
    may_name_months = (matches(texts, r"\d") & matches(texts, r"[^-/.\d]")).any()
    for pattern, form in _DATE_FORMS[order]:
        if "%b" in form and not may_name_months:
            # a pattern with letters takes milliseconds to compile
            continue
        if len(rows := np.flatnonzero(matches(texts, pattern))):
            fields = pc.replace_substring_regex(texts.take(rows), "[-/., ]+", " ")
            times = pc.strptime(fields, form, "s", error_is_null=True)
            values[rows] = times.cast(pa.int64()).to_numpy(zero_copy_only=False)
            if "%d" in form:  # strptime turns 30 February into 2 March
                index = form.split().index("%d") if " " in form else 0
                day = (
                    f"^(?:\\S+ ){{{index}}}(?P<day>\\d\\d?)"
                    if form != "%Y%m%d"
                    else r"(?P<day>\d\d)$"
                )
                written = pc.extract_regex(fields, day).flatten()[0].cast(pa.int64())
                values[rows[~_mask(pc.equal(pc.day(times), written))]] = np.nan
    return values


DATE_PARTS = ("year", "month", "weekday", "hour", "days")
"""The features of a date. weekday: 0 is Monday; hour: with its fraction; days: since 1970-01-01."""


def date_part(seconds: Array, part: str) -> Array:
    """Return one of DATE_PARTS for each result of `dates`."""
    days = np.floor(seconds / DAY_S)
    if part in ("year", "month"):
        months = (
            np.nan_to_num(days).astype("datetime64[D]").astype("datetime64[M]").astype(np.int64)
        )
        return np.where(
            np.isnan(days), np.nan, 1970 + months // 12 if part == "year" else 1 + months % 12
        )
    return (
        days
        if part == "days"
        else (days + 3) % 7
        if part == "weekday"
        else (seconds - days * DAY_S) / 3600
    )


class CodedTexts(NamedTuple):
    """codes: (rows,) i32, indices into `values`, the different texts."""

    codes: Array
    values: list[str]

    @property
    def counts(self) -> Array:
        """The number of rows with each value."""
        return np.bincount(self.codes, minlength=len(self.values))

    def renamed(self, names: Sequence[str]) -> CodedTexts:
        """Return the texts with a new name for each value; values that get the same name become
        one.
        """
        code_of = {name: code for code, name in enumerate(dict.fromkeys(names))}
        if len(code_of) == len(names):
            return CodedTexts(self.codes, [*names])
        return CodedTexts(
            np.array([code_of[name] for name in names], np.int32)[self.codes], [*code_of]
        )


def texts(cells: Cells) -> CodedTexts:
    """Return the cells as texts without spaces around them."""
    coded = (
        cells
        if pa.types.is_dictionary(cells.type) and not cells.null_count
        else spelled(cells).dictionary_encode()
    )
    codes = coded.indices.to_numpy().astype(np.int32, copy=False)
    values = [value.strip() for value in spelled(coded.dictionary).to_pylist()]
    # a DataFrame lists categories that no row has
    used = np.bincount(codes, minlength=len(values)) > 0
    if not used.all():
        codes = (np.cumsum(used, dtype=np.int32) - 1)[codes]
        values = [values[code] for code in np.flatnonzero(used)]
    return CodedTexts(codes, values).renamed(values)


def count_different(cells: Cells) -> int:
    """Return the number of different spellings."""
    return (
        len(cells.unique())
        if is_text(cells) and not pa.types.is_nested(cells.type)
        else len(spelled(cells).unique())
    )


def categories(cells: Cells, missing: Collection[str], kept: Collection[str] = ()) -> CodedTexts:
    """Return the cells as names in NFC, with one spelling of each truth value.

    missing: the texts that become ""; kept: texts that stay as they are.

    >>> categories(pa.array(["TRUE", " true", "NA", "-1.0"]), {"NA", "-1"}).values
    ['TRUE', '']
    """
    coded = texts(cells)
    kept = set(kept)
    missing_numbers = {float(mark) for mark in missing if is_number(mark)}
    truths = {
        value.lower(): value
        for value in sorted(coded.values, reverse=True)
        if value.lower() in TRUTH
    }

    def name(value: str) -> str:
        if value in missing or (
            missing_numbers and is_number(value) and float(value) in missing_numbers
        ):
            return ""
        return (
            truths.get(value.lower(), value)
            if value.isascii()
            else unicodedata.normalize("NFC", value)
        )

    return coded.renamed([value if value in kept else name(value) for value in coded.values])


def meaning(text: str, missing: Collection[str] = ()) -> str:
    """Return what remains of a name when a spreadsheet or pandas saves it again.

    >>> [meaning(text) for text in ("007", "7.0", "TRUE", "NA", "2,50", "Bern")]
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
    """Return what is equal for names that differ only in case, or as 1 and 1.0."""
    return (meaning(text) if "." in text or "," in text else text).casefold()


def unseen_values(values: Sequence[str], column: Mapping[str, Any]) -> list[str]:
    """Return which values without a feature the user is to hear of. column: its encoding.

    Where rare values have no feature, these are only other spellings of the frequent ones.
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
        meanings = [meaning(name) for name in known]
        counts = Counter(meanings)
        by_meaning = {name: index for index, name in enumerate(meanings) if counts[name] == 1}
        by_meaning |= {"": index_of[""]} if "" in index_of else {}
        index_of |= {value: by_meaning.get(meaning(value, missing), -1) for value in others}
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
    if (len(kinds) <= 1 and not kinds & {datetime.time, datetime.timedelta}) or kinds == {
        int,
        float,
    }:
        with suppress(pa.ArrowException, OverflowError, UnicodeError):
            return pa.array(objects, from_pandas=True)
    strings = (
        "" if cell is None or str(cell) in ("nan", "NaT", "<NA>") else str(cell) for cell in objects
    )
    return pa.array([string.encode("utf-8", "replace") for string in strings], pa.binary()).cast(
        pa.string()
    )


def from_array(array: Array) -> Cells:
    """Return a numpy array as cells."""
    return (
        from_objects(array.tolist())
        if array.dtype == object
        else pa.array(array.astype(array.dtype.newbyteorder("=")))
    )


def typed(array: Array, dtype: Any) -> Cells:
    """Return a numpy array of a dtype, or of texts if that is None, in a type that does not depend
    on missing cells.
    """
    if array.dtype != object:
        return from_array(array)
    return pa.array(array, pa.string() if dtype is None else pa.from_numpy_dtype(dtype))


def joined(parts: Sequence[Cells]) -> Cells:
    """Return the parts of a column as one array; as texts if their types differ."""
    if any(part.type != parts[0].type for part in parts):
        parts = [spelled(part) for part in parts]
    return (
        parts[0]
        if len(parts) == 1
        else pa.chunked_array(parts, None if parts else pa.string()).combine_chunks()
    )


def compacted(cells: Cells) -> Cells:
    """Return the cells with each different text stored once."""
    return spelled(cells).dictionary_encode() if is_text(cells) else cells


def kept(cells: Cells) -> Cells:
    """Return cells for an output file, in a type that does not depend on their values."""
    return cells.dictionary_decode() if pa.types.is_dictionary(cells.type) else cells


def is_missing(cell: str) -> bool:
    """Return whether a cell of a numeric column stands for a missing value."""
    return cell.strip().lower() in MISSING


def quote_cell(cell: str) -> str:
    """Return a cell in quotes for a message, shortened if it is long."""
    return repr(cell) if len(cell) <= 60 else f"{cell[:60]!r}... ({len(cell):,} characters)"


def cell_at(cells: Cells, row: int) -> str:
    """Return one cell as a text."""
    return str(spelled(cells[row : row + 1])[0].as_py().strip())
