"""A table as text: its character encoding, its header, and the remaining lines in blocks."""

from __future__ import annotations

import csv
import io
import os
import re
import sys
import unicodedata
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, BinaryIO, NamedTuple, TextIO, cast

import numpy as np

from hpcai.core.text import printable
from hpcai.data.files import kind_of
from hpcai.errors import DataError

BLOCK_CHARS = 1 << 20
"""The most characters that are read at a time; a block also takes the rest of its last line."""

BLOCK_DIVISOR = 4
"""A block takes at most 1/BLOCK_DIVISOR of the rest of a plain file, and at least 1/BLOCK_DIVISOR of BLOCK_CHARS."""

MAX_LINE_CHARS = 64 << 20
"""The longest line: enough for MAX_COLUMNS, a million."""

MAX_COLUMNS = 1 << 20

_DELIMITERS = {",": "commas", ";": "semicolons", "\t": "tabs", "|": "bars"}
_ENCODINGS = {"": "utf-8-sig", "UTF-16": "utf-16", "UTF-32": "utf-32"}
_SEP = re.compile(r'"?sep=(.)"?\s*', re.IGNORECASE)
_SHOWN, _SHOWN_OF_NAME = 30, 60


class Header(NamedTuple):
    """A table's first line. names: "" for an index without a name; lines: how many lines it takes; notes: for the user."""

    names: list[str]
    delimiter: str
    lines: int
    notes: tuple[str, ...]


class TextBlock(NamedTuple):
    """Whole lines of a text. line: the number of lines before them."""

    line: int
    text: str


@contextmanager
def open_text(path: Path, content: BinaryIO) -> Iterator[tuple[TextIO, tuple[str, ...]]]:
    """Yield the text of a file, and notes for the user. The encoding is UTF-8 unless a byte order mark names another.

    Raises: DataError, also from reads.
    """
    first = cast(Any, content).peek(4096)
    kind = kind_of(first)
    if kind not in _ENCODINGS:
        raise DataError(f"{path} is not a table but {kind}; expected CSV")
    if not kind and b"\0" in first:
        raise DataError(
            f"{path} has null bytes, so it is not a table, or is UTF-16 without a byte order mark: `iconv -f UTF-16LE -t UTF-8` "
            "converts that"
        )
    text = io.TextIOWrapper(content, _ENCODINGS[kind], newline="")
    try:
        yield text, (f"its text is {kind}",) if kind else ()
    except UnicodeDecodeError as error:
        near = bytes(error.object[max(0, error.start - 20) : error.start + 20])
        hint = "" if kind else "; if it is Latin-1, `iconv -f latin1 -t utf-8` converts it"
        raise DataError(f"{path} is not {kind or 'UTF-8'} as it should be: {error.reason} at {near!r}{hint}") from None
    finally:
        text.detach()


def read_header(path: Path, file: TextIO, required: Sequence[str]) -> Header:
    """Read the column names. The delimiter is the first candidate, commas first, that yields all required names; otherwise the
    candidate that yields the most names. Raises: DataError.
    """
    text, lines, declared = _first_line(path, file)
    if text.count(max(_DELIMITERS, key=text.count)) >= MAX_COLUMNS:
        raise DataError(f"{path} has more than {MAX_COLUMNS:,} columns; leave some out")
    if "\0" in text:
        raise DataError(f"{path} line 1 has a null character; is it a table?")
    candidates = [declared] if declared else [candidate for candidate in _DELIMITERS if candidate in text] or [","]
    names_by_delimiter = {delimiter: _names(path, text, delimiter) for delimiter in candidates}
    fits = [delimiter for delimiter, names in names_by_delimiter.items() if len(names) > 1 and set(required) <= set(names)]
    delimiter = (
        fits[0] if fits and required else max(names_by_delimiter, key=lambda candidate: len(names_by_delimiter[candidate]))
    )
    notes = (f"its cells are separated by {_DELIMITERS.get(delimiter, repr(delimiter))}",) if delimiter != "," and fits else ()
    return Header(names_by_delimiter[delimiter], delimiter, lines, notes)


def read_blocks(path: Path, file: TextIO, begin: int) -> Iterator[TextBlock]:
    """Yield the rest of a text in blocks of about BLOCK_CHARS characters. begin: the number of lines already read.

    Blocks get smaller towards the end, so that ranks that share them finish at about the same time: guided self-scheduling
    (Polychronopoulos and Kuck, 1987).
    """
    left = _size(file) or sys.maxsize
    while text := file.read(min(BLOCK_CHARS, max(BLOCK_CHARS, left) // BLOCK_DIVISOR)):
        if not text.endswith("\n"):
            rest = file.readline(MAX_LINE_CHARS)
            if len(rest) == MAX_LINE_CHARS:
                raise DataError(
                    f"{path} has a line of more than {MAX_LINE_CHARS:,} characters after line {begin}; is it a table?"
                )
            text += rest
        left -= len(text)
        if "\0" in text:
            line = begin + count_lines(text[: text.index("\0")]) + 1
            raise DataError(f"{path} line {line} has a null character; is it a table?")
        yield TextBlock(begin, text)
        begin += count_lines(text)


def fraction_read(file: TextIO) -> float:
    """Return the fraction of a plain file that has been read; 1 if it is unknown, as for a compressed file."""
    size = _size(file)
    return min(1.0, file.buffer.tell() / size) if size else 1.0


def _size(file: TextIO) -> int:
    """Return the size of a plain file in bytes; 0 if it is unknown."""
    try:
        return os.fstat(file.buffer.fileno()).st_size
    except OSError:
        return 0


def count_lines(text: str) -> int:
    """Count the lines that end in a block, with any line ending."""
    return _newlines(text) + (text.count("\r") - text.count("\r\n") if "\r" in text else 0)


def _newlines(text: str) -> int:
    """Count newlines, ten times as fast as str.count."""
    return int(np.count_nonzero(np.frombuffer(text.encode("utf-8", "surrogatepass"), np.uint8) == 10))


def normalize_name(name: str) -> str:
    """Return a column's name for comparisons: without spaces around it, and with accents in one form (NFC)."""
    return unicodedata.normalize("NFC", name.strip("\ufeff \t\r\n\v\f\xa0"))


def list_columns(names: Sequence[str]) -> str:
    """Return the first column names, for a message."""
    more = f" and {len(names) - _SHOWN:,} more" if len(names) > _SHOWN else ""
    return ", ".join(printable(name[:_SHOWN_OF_NAME]) or "(no name)" for name in names[:_SHOWN]) + more


def _first_line(path: Path, file: TextIO) -> tuple[str, int, str]:
    """Return the header with its quoted line breaks, the number of lines read, and the delimiter of a line like `sep=;`."""
    parts: list[str] = []
    lines = size = quotes = 0
    delimiter = ""
    while line := file.readline(MAX_LINE_CHARS):
        lines += 1
        size += len(line)
        if size >= MAX_LINE_CHARS:
            raise DataError(f"{path} begins with a line of more than {MAX_LINE_CHARS:,} characters; is it a table?")
        if not parts and line.isspace():
            continue
        if not parts and (match := _SEP.fullmatch(line)):
            delimiter = match[1]
            continue
        parts.append(line)
        quotes += line.count('"')
        if quotes % 2 == 0:
            break
    return "".join(parts), lines, delimiter


def _names(path: Path, text: str, delimiter: str) -> list[str]:
    try:
        rows = list(csv.reader(io.StringIO(text, newline=""), delimiter=delimiter))
    except csv.Error as error:
        raise DataError(f"{path} line 1 does not name columns: {printable(str(error))}") from None
    return [normalize_name(name) for name in next((row for row in rows if row), [])]
