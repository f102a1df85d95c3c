"""Formatters that put errors, values, names, counts and durations into messages."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from typing import Any

MAX_LINE_LENGTH = 1500
"""`one_line` shortens an error message that has more characters."""

MAX_VALUE_LENGTH = 80
"""`short_repr` shortens a value that has more characters."""

MAX_WORD_LENGTH = 60
"""`did_you_mean` compares only this many characters of a word."""

LISTED_NAMES = 5
"""`name_list` prints this many names and counts the rest."""

_SIZE = r"(?i)\s*(\d{1,15}(?:\.\d+)?)\s*(?:([kmgt])(i?))?b?\s*"


def one_line(error: BaseException) -> str:
    """Return an error's message as one printable line, shortened beyond MAX_LINE_LENGTH."""
    text = str(error)
    if isinstance(error, MemoryError):
        detail = f" ({text})" if text else ""
        text = (
            f"out of memory{detail}; take less data or a smaller model, more ranks, or more memory"
        )
    text = "".join(char if char.isprintable() else " " for char in text)
    line = " ".join(text.split())
    if len(line) <= MAX_LINE_LENGTH:
        return line
    head = line[: MAX_LINE_LENGTH // 2]
    tail = line[-MAX_LINE_LENGTH // 3 :]
    return f"{head} ... {tail}"


def common_prefix(sequences: Sequence[Any]) -> Any:
    """Return the start that strings, lists or tuples share. Python 3.15 deprecates os.path's.

    >>> common_prefix(["train/a", "test/a"]), common_prefix([(1, 2), (1, 2, 3)]), common_prefix([])
    ('t', (1, 2), '')
    """
    first = min(sequences, default="")
    pairs = enumerate(zip(first, max(sequences, default=""), strict=False))
    return first[: next((index for index, (a, b) in pairs if a != b), len(first))]


def printable(text: str) -> str:
    """Escape control characters, which could move a terminal's cursor or change its colors.

    >>> print(printable("Zürich"), printable("a\x1b[2Jb"))
    Zürich a\\x1b[2Jb
    """
    return text if text.isprintable() else ascii(text)[1:-1]


def short_repr(value: Any) -> str:
    """Format a user's value for a message: a string in quotes, shortened beyond MAX_VALUE_LENGTH.

    >>> print(short_repr("adam"), short_repr(0.5))
    'adam' 0.5
    """
    text = repr(value) if isinstance(value, str) else str(value)
    if len(text) <= MAX_VALUE_LENGTH:
        return text
    return f"{text[: MAX_VALUE_LENGTH - 20]}... ({len(text):,} characters)"


def name_list(names: Sequence[str]) -> str:
    """Return the first names, printable and shortened, and the number of the remaining names.

    >>> name_list("abcdefg")
    'a, b, c, d, e and 2 more'
    """
    shortened = [name if len(name) < 40 else f"{name[:36]}..." for name in names[:LISTED_NAMES]]
    text = ", ".join(map(printable, shortened))
    if len(names) > LISTED_NAMES:
        text += f" and {len(names) - LISTED_NAMES:,} more"
    return text


def quoted(*names: str) -> str:
    """Return column names as one shell word, for messages that suggest an option's value.

    >>> print(quoted("pH", "Temp (C)"))
    'pH,Temp (C)'
    """
    import shlex  # here, like difflib below

    return shlex.quote(printable(",".join(names)))


def counted(count: int, noun: str, plural: str = "") -> str:
    """Return a count followed by its noun in the singular or plural.

    >>> counted(1, "rank"), counted(0, "rank"), counted(1000, "class", "classes")
    ('1 rank', '0 ranks', '1,000 classes')
    """
    if count != 1:
        noun = plural or noun + "s"
    return f"{count:,} {noun}"


def format_bytes(count: float) -> str:
    """Return a number of bytes with a decimal unit.

    >>> format_bytes(12), format_bytes(204e6), format_bytes(2.34e9)
    ('12 B', '204 MB', '2.34 GB')
    """
    for power, unit in enumerate(("B", "kB", "MB", "GB", "TB")):
        if count < 999.5 * 1000**power:  # from 999.5 on, three digits would round to 1e+03
            return f"{count / 1000**power:.3g} {unit}"
    return f"{count / 1000**5:.3g} PB"


def parse_bytes(text: str) -> int:
    """Return the bytes of a size, or 0 if the text is no size.

    >>> parse_bytes("2GB"), parse_bytes("1.5 MiB"), parse_bytes("much")
    (2000000000, 1572864, 0)
    """
    match = re.fullmatch(_SIZE, text)
    if not match:
        return 0
    amount, prefix, is_binary = match.groups()
    base = 1024 if is_binary else 1000
    exponent = "kmgt".index(prefix.lower()) + 1 if prefix else 0
    return int(float(amount) * base**exponent)


def format_size(nbytes: float) -> str:
    """Return a size to three digits, with a binary unit.

    >>> format_size(12), format_size(1020), format_size(1536), format_size((1 << 20) - 4)
    ('12 B', '1020 B', '1.5 KiB', '1 MiB')
    """
    units = ("B", "KiB", "MiB", "GiB", "TiB")
    power = 0
    # From 1023.5 on, a value would be printed as 1024.
    while nbytes >= 1023.5 and power + 1 < len(units):
        nbytes /= 1024
        power += 1
    digits = f"{nbytes:.3g}" if nbytes < 100 else f"{nbytes:.0f}"
    return f"{digits} {units[power]}"


def duration(seconds: float) -> str:
    """Return a duration in seconds if it is short, else as a clock shows it.

    >>> duration(12.2), duration(184), duration(3723)
    ('12 s', '3:04', '1:02:03')
    """
    if seconds < 60:
        return f"{seconds:.0f} s"
    minutes, seconds = divmod(int(seconds), 60)
    hours, minutes = divmod(minutes, 60)
    if hours:
        return f"{hours}:{minutes:02d}:{seconds:02d}"
    return f"{minutes}:{seconds:02d}"


def did_you_mean(word: str, words: Iterable[str]) -> str:
    """Return a suffix for an error message that suggests the closest of `words`, or "".

    >>> did_you_mean("Adamm", ["adam", "sgd"]), did_you_mean("other", ["adam", "sgd"])
    (' (is adam meant?)', '')
    """
    import difflib  # here, since only errors need it and every rank imports this module

    matches = difflib.get_close_matches(word[:MAX_WORD_LENGTH].lower(), list(words), 1)
    return f" (is {matches[0]} meant?)" if matches else ""
