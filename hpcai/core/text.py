"""Formatters that put errors, values, names, counts and durations into messages."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any

LONGEST_LINE = 1500
"""`one_line` shortens an error message that has more characters."""

LONGEST_VALUE = 80
"""`short_repr` shortens a value that has more characters."""

LONGEST_WORD = 60
"""`did_you_mean` compares only this many characters of a word."""

LISTED_NAMES = 5
"""`name_list` prints this many names and counts the rest."""


def one_line(error: BaseException) -> str:
    """Return an error's message as commands print it: one line of printable characters, shortened
    beyond LONGEST_LINE.
    """
    text = str(error)
    if isinstance(error, MemoryError):
        text = (
            f"memory ran out{f' ({text})' if text else ''}; take less data or a smaller model, "
            "more ranks, or more memory"
        )
    line = " ".join("".join(char if char.isprintable() else " " for char in text).split())
    return (
        line
        if len(line) <= LONGEST_LINE
        else f"{line[: LONGEST_LINE // 2]} ... {line[-LONGEST_LINE // 3 :]}"
    )


def printable(text: str) -> str:
    """Return a text on one line and without control characters, which could move a terminal's
    cursor or change its colors.

    >>> print(printable("Zürich"), printable("a\x1b[2Jb"))
    Zürich a\\x1b[2Jb
    """
    return text if text.isprintable() else ascii(text)[1:-1]


def short_repr(value: Any) -> str:
    """Return a value from the user for a message: a string in quotes, and shortened beyond
    LONGEST_VALUE.

    >>> print(short_repr("adam"), short_repr(0.5))
    'adam' 0.5
    """
    text = repr(value) if isinstance(value, str) else str(value)
    return (
        text
        if len(text) <= LONGEST_VALUE
        else f"{text[: LONGEST_VALUE - 20]}... ({len(text):,} characters)"
    )


def name_list(names: Sequence[str]) -> str:
    """Return the first names, printable and shortened, and the number of the remaining names.

    >>> name_list("abcdefg")
    'a, b, c, d, e and 2 more'
    """
    more = f" and {len(names) - LISTED_NAMES:,} more" if len(names) > LISTED_NAMES else ""
    return (
        ", ".join(
            printable(name if len(name) < 40 else f"{name[:36]}...")
            for name in names[:LISTED_NAMES]
        )
        + more
    )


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
    return f"{count:,} {noun if count == 1 else plural or noun + 's'}"


def in_bytes(count: float) -> str:
    """Return a number of bytes with a decimal unit.

    >>> in_bytes(12), in_bytes(204e6), in_bytes(2.34e9)
    ('12 B', '204 MB', '2.34 GB')
    """
    power = next((power for power in range(5) if count < 999.5 * 1000**power), 5)
    return f"{count / 1000**power:.3g} {('B', 'kB', 'MB', 'GB', 'TB', 'PB')[power]}"


def duration(seconds: float) -> str:
    """Return a duration in seconds if it is short, else as a clock shows it.

    >>> duration(12.2), duration(184), duration(3723)
    ('12 s', '3:04', '1:02:03')
    """
    if seconds < 60:
        return f"{seconds:.0f} s"
    minutes, rest = divmod(int(seconds), 60)
    return (
        f"{minutes // 60}:{minutes % 60:02d}:{rest:02d}"
        if minutes >= 60
        else f"{minutes}:{rest:02d}"
    )


def did_you_mean(word: str, words: Iterable[str]) -> str:
    """Return a suffix for an error message that suggests the closest of `words`; empty if no word
    is close.

    >>> did_you_mean("Adamm", ["adam", "sgd"]), did_you_mean("other", ["adam", "sgd"])
    (' (is adam meant?)', '')
    """
    import difflib  # here, since only errors need it and every rank imports this module

    matches = difflib.get_close_matches(word[:LONGEST_WORD].lower(), list(words), 1)
    return f" (is {matches[0]} meant?)" if matches else ""
