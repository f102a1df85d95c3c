"""The words of text files, as GPT-2's pre-tokenizer splits each line.

A rank reads only its own bytes, a piece at a time.
"""

from __future__ import annotations

import os
import re
import unicodedata
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import BinaryIO

import numpy as np

from hpcai.common.xp import Array
from hpcai.data import safe_files
from hpcai.errors import DataError

PIECE_BYTES = 1 << 18
"""A rank reads and splits about this many bytes at a time."""

LONGEST_BYTES = 1 << 24
"""The longest text without a line break or a blank."""

_CUT = re.compile(rb"(?<=\n)|(?= [^\s\xc2\xe1-\xe3])")
"""Places where a cut changes no word: after a line, and before a blank that no white space follows.

The excluded bytes begin the white space beyond ASCII.
"""

_UNKNOWN, _LETTER, _NUMBER, _OTHER, _SPACE, _END = range(6)
_KINDS = np.zeros(0x110000, np.uint8)
"""The kind of each character that has occurred."""
_KINDS[0] = _END


def listing(paths: Sequence[str | Path]) -> list[tuple[Path, int]]:
    """Return the files and their sizes. A folder means all files below it, except hidden ones.

    Raises: DataError, OSError.
    """
    sizes = []
    for path in map(Path, paths):
        for file in _files_below(path) if path.is_dir() else [path]:
            with safe_files.open_regular(file) as opened:
                sizes.append((file, os.fstat(opened.fileno()).st_size))
    return sizes


def _files_below(folder: Path) -> Iterator[Path]:
    for path in sorted(folder.iterdir()):
        if path.name.startswith("."):
            continue
        if not path.is_dir():
            yield path
        elif not path.is_symlink():
            yield from _files_below(path)


def texts(sizes: Sequence[tuple[Path, int]], part: slice) -> Iterator[str]:
    """Yield a part of the files' text in pieces that end with a word.

    Parts that cover all bytes yield each word once.

    Args:
        sizes: the files, with their sizes.
        part: a range of bytes in the concatenation of the files. A compressed file belongs to the
            part that has its middle byte.

    Raises: DataError for a file that is not text in UTF-8.
    """
    end = 0
    for path, size in sizes:
        begin = end
        end += size
        start = max(part.start, begin) - begin
        stop = min(part.stop, end) - begin
        if start >= stop:
            continue
        with safe_files.open_regular(path) as file:
            kind = safe_files.kind_of(file.read(16))
            if not kind:
                start = _next_cut(path, file, start)
                stop = _next_cut(path, file, stop)
                file.seek(start)
                yield from _pieces(path, file, start, stop)
                continue
        if kind not in ("gz", "bz2", "xz", "zip"):
            raise DataError(
                f"{path}: expected text in UTF-8, got {kind}; convert the file or leave it out"
            )
        if start <= size // 2 < stop:
            with safe_files.opened(path) as content:
                yield from _pieces(path, content, start=0, stop=1 << 62)  # to the end


def _next_cut(path: Path, file: BinaryIO, position: int) -> int:
    """Return the first place for a cut from this byte on.

    The beginning and the end of the file are such places.
    """
    if position == 0:
        return 0
    file.seek(position)
    raw = b""
    while chunk := file.read(max(len(raw), 256)):
        raw += chunk
        if cut := _CUT.search(raw):
            return position + cut.start()
        _require_short(path, raw, position)
    return position + len(raw)


def _pieces(path: Path, content: BinaryIO, start: int, stop: int) -> Iterator[str]:
    """Yield the text from byte `start`, where `content` stands, to `stop`, cut between words."""
    pending = b""
    while chunk := content.read(min(PIECE_BYTES, stop - start - len(pending))):
        if cut := _CUT.search(chunk):
            piece = pending + chunk[: cut.start()]
            pending = chunk[cut.start() :]
            yield _decode_utf8(path, piece, start)
            start += len(piece)
        else:
            pending += chunk
            _require_short(path, pending, start)
    yield _decode_utf8(path, pending, start)


def _require_short(path: Path, raw: bytes, start: int) -> None:
    if len(raw) > LONGEST_BYTES + PIECE_BYTES:
        raise DataError(
            f"{path}: expected a line break or a blank in every {LONGEST_BYTES:,} bytes, got none "
            f"near byte {start:,}; break the text into lines"
        )


def _decode_utf8(path: Path, raw: bytes, start: int) -> str:
    """Return bytes as text. start: their offset in the file, for the message.

    Raises: DataError for a null byte, or for invalid UTF-8.
    """
    bad_offset = raw.find(0)
    if bad_offset < 0:
        try:
            return raw.decode()
        except UnicodeDecodeError as error:
            bad_offset = error.start
    raise DataError(
        f"{path}: expected text in UTF-8, got the byte {raw[bad_offset]:#04x} at position "
        f"{start + bad_offset:,}; convert the file (iconv -t UTF-8) or leave it out"
    )


def joined(cells: Sequence[str]) -> Iterator[str]:
    """Join texts with null characters into pieces of about PIECE_BYTES, for `split`'s speed."""
    start = 0
    length = 0
    for stop, cell in enumerate(cells, 1):
        length += len(cell)
        if length >= PIECE_BYTES or stop == len(cells):
            yield "\0".join(cells[start:stop])
            start = stop
            length = 0


def split(text: str) -> list[str]:
    r"""Return the words of a text: in each line, the matches of GPT-2's pattern

        's|'t|'re|'ve|'m|'ll|'d| ?\p{L}+| ?\p{N}+| ?[^\s\p{L}\p{N}]+|\s+(?!\S)|\s+

    A null character separates texts, and gives empty words.

    >>> split("We'll pay  42€!\n ok")
    ['We', "'ll", ' pay', ' ', ' 42', '€!', '\n', ' ok']
    """
    if not text:
        return []
    points = np.frombuffer(text.encode("utf-32-le"), "<u4")
    kinds = _kinds(points)
    begins = np.zeros(len(points) + 3, bool)  # with room for the end of a contraction
    # A word begins where the kind of character changes, and at the start of a line.
    begins[0] = True
    begins[1:-3] = (kinds[1:] != kinds[:-1]) | (points[:-1] == ord("\n"))
    # The last white space of a run begins a word, and a blank joins the word after it.
    last_spaces = np.flatnonzero(
        (kinds[:-1] == _SPACE) & (kinds[1:] < _SPACE) & (points[:-1] != ord("\n"))
    )
    begins[last_spaces] = True
    begins[last_spaces[points[last_spaces] == ord(" ")] + 1] = False
    # A contraction such as 'll is one word.
    apostrophes = np.flatnonzero(begins[:-3] & (points == ord("'")))
    for ending in ("s", "t", "re", "ve", "m", "ll", "d"):
        matches = apostrophes[apostrophes + len(ending) < len(points)]
        for offset, letter in enumerate(ending, 1):
            matches = matches[points[matches + offset] == ord(letter)]
        begins[matches + 1] = False
        begins[matches + 1 + len(ending)] = True
    separated = np.insert(points, np.flatnonzero(begins[1:-3]) + 1, 0)
    return separated.tobytes().decode("utf-32-le").split("\0")


def _kinds(points: Array) -> Array:
    """Return the kind of each code point, and add those that are new to the table _KINDS."""
    kinds = _KINDS.take(points)
    if kinds.all():
        return kinds
    for point in set(points[kinds == _UNKNOWN].tolist()):
        if chr(point) in "\t\n\v\f\r\x85":
            _KINDS[point] = _SPACE
        else:
            category = unicodedata.category(chr(point))[0]
            _KINDS[point] = {"L": _LETTER, "N": _NUMBER, "Z": _SPACE}.get(category, _OTHER)
    return _KINDS.take(points)
