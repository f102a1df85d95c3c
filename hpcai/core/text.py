"""Helpers that put counts, durations, names and errors into the text of messages."""

from __future__ import annotations

import difflib
import shlex
from collections.abc import Iterable
from typing import Any


def one_line(error: BaseException) -> str:
    """The text of an error as commands print it: one line of printable characters, shortened beyond LONGEST_LINE."""
    text = str(error)
    if isinstance(error, MemoryError):
        text = f"memory ran out{f' ({text})' if text else ''}; take less data or a smaller model, more ranks, or more memory"
    said = " ".join("".join(one if one.isprintable() else " " for one in text).split())
    return said if len(said) <= LONGEST_LINE else f"{said[: LONGEST_LINE // 2]} ... {said[-LONGEST_LINE // 3 :]}"


def printable(text: str) -> str:
    """Return a text on one line and without control characters, which could move a terminal's cursor or change its colours.

    >>> print(printable("Zürich"), printable("a\x1b[2Jb"))
    Zürich a\\x1b[2Jb
    """
    return text if text.isprintable() else ascii(text)[1:-1]


def counted(count: int, noun: str, plural: str = "") -> str:
    """A count and its noun.

    >>> counted(1, "rank"), counted(0, "rank"), counted(1000, "class", "classes")
    ('1 rank', '0 ranks', '1,000 classes')
    """
    return f"{count:,} {noun if count == 1 else plural or noun + 's'}"


def did_you_mean(word: str, words: Iterable[str]) -> str:
    """The one of `words` that is nearest to `word`, as the end of an error message; empty if none is near.

    >>> did_you_mean("Adamm", ["adam", "sgd"]), did_you_mean("other", ["adam", "sgd"])
    (' (is adam meant?)', '')
    """
    near = difflib.get_close_matches(word[:LONGEST_WORD].lower(), list(words), 1)
    return f" (is {near[0]} meant?)" if near else ""


LONGEST_WORD = 60
"""How many characters of a word are compared with others."""


LONGEST_LINE = 1500
"""The length in characters up to which an error's line is printed whole."""


def quoted(*names: str) -> str:
    """Return names of columns as a shell takes them behind an option, for messages that advise one.

    >>> print(quoted("pH", "Temp (C)"))
    'pH,Temp (C)'
    """
    return shlex.quote(printable(",".join(names)))


LONGEST_VALUE = 80


def short_repr(value: Any) -> str:
    """Return the value as it was given, on one line and shortened."""
    said = repr(value) if isinstance(value, str) else str(value)
    return said if len(said) <= LONGEST_VALUE else f"{said[: LONGEST_VALUE - 20]}... ({len(said):,} characters)"


def duration(seconds: float) -> str:
    """Return a duration as text: 12 s, 3:04, 1:02:03."""
    if seconds < 60:
        return f"{seconds:.0f} s"
    minutes, rest = divmod(int(seconds), 60)
    return f"{minutes // 60}:{minutes % 60:02d}:{rest:02d}" if minutes >= 60 else f"{minutes}:{rest:02d}"
