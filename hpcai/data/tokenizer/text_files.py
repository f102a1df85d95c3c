"""Lists the text files of a corpus, and reads them a piece at a time."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator, Sequence
from pathlib import Path

from hpcai.data import safe_files
from hpcai.errors import DataError

PIECE_BYTES = 1 << 18
"""About this many bytes are read at a time."""

LONGEST_BYTES = 1 << 24
"""The longest text without a line break or a blank."""

_CUT = re.compile(rb"(?<=\n)|(?= [^\s\xc2\xe1-\xe3])")
"""Places where a cut changes no word: after a line, and before a blank that no white space follows.

The excluded bytes begin the white space beyond ASCII.
"""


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


def pieces(path: Path) -> Iterator[str]:
    """Yield a file's text in pieces that end with a word, so that no line must fit into memory.

    Raises: DataError for a file that is not text in UTF-8.
    """
    with safe_files.open_regular(path) as file:
        kind = safe_files.kind_of(file.read(16))
    if kind not in ("", "gz", "bz2", "xz", "zip"):
        raise DataError(
            f"{path}: expected text in UTF-8, got {kind}; convert the file or leave it out"
        )
    start = 0
    pending = b""
    with safe_files.opened(path) as content:
        while chunk := content.read(PIECE_BYTES):
            if cut := _CUT.search(chunk):
                piece = pending + chunk[: cut.start()]
                pending = chunk[cut.start() :]
                yield _decode_utf8(path, piece, start)
                start += len(piece)
            elif len(pending) <= LONGEST_BYTES:
                pending += chunk
            else:
                raise DataError(
                    f"{path}: expected a line break or a blank in every {LONGEST_BYTES:,} bytes, "
                    f"got none near byte {start:,}; break the text into lines"
                )
    yield _decode_utf8(path, pending, start)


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
