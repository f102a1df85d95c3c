"""Text as tokens, which mostly are bytes: the last tenth of a file is for testing, and a sample is a window of tokens."""

from __future__ import annotations

from pathlib import Path

import numpy as np

from hpcai.core.xp import Array
from hpcai.data import files
from hpcai.data.dataset import Dataset
from hpcai.data.tokens import BYTES, Tokens
from hpcai.errors import DataError, counted

PIECE_BYTES = 1 << 20
"""Text becomes tokens in pieces of this length at least, which end after a line; in a line that goes on for as long again, before
a blank. A tokenizer takes some 90 bytes for each byte of a piece.
"""


def load(path: Path, context: int, known: Tokens = BYTES) -> Dataset:
    """Return the tokens of a file, decompressed, as a data set. As bytes any encoding without null bytes will do.

    Raises: DataError for a file that is not text, or that is too short for a window in each part.
    """
    text = content(path)
    cut = first_for_testing(text, known)
    train, test = encoded(path, text[:cut], known), encoded(path, text[cut:], known)
    if len(test) < context + 1 or len(train) < 2 * context:
        length = counted(len(train) + len(test), "byte" if known is BYTES else "token")
        raise DataError(
            f"text {path} has {length}, {len(test):,} of them for testing; --context {context} wants "
            f"{max(10 * (context + 1), 3 * context):,} at least: take a longer text or a smaller --context"
        )
    none, each = np.zeros(0, np.int64), 1.0 if known is BYTES else (len(text) - cut) / len(test)
    return Dataset(path.stem, train, none, test, none, (context,), known.size, context=context, bytes_a_token=each)


def first_for_testing(text: Array, known: Tokens) -> int:
    """Return the first of the bytes for testing, the last tenth. Unless tokens are bytes, a character begins there."""
    at = len(text) - len(text) // 10
    while known is not BYTES and at < len(text) and text[at] >> 6 == 0b10:
        at += 1
    return at


def encoded(path: Path, text: Array, known: Tokens) -> Array:
    """Return the tokens of UTF-8 text (n,) u8, as u8, u16 or u32. Raises: DataError for other text, unless tokens are bytes."""
    if known is BYTES:
        return text
    begin, found = 0, list[Array]()
    dtype = np.uint16 if known.size <= 1 << 16 else np.uint32
    while begin < len(text):
        piece = _piece(text[begin : begin + 2 * PIECE_BYTES].tobytes())
        try:
            found.append(np.array(known.encode(piece.decode()), dtype))
        except UnicodeDecodeError as error:
            raise DataError(f"{path} is not UTF-8 ({error}), as a tokenizer wants it; convert it (iconv -t UTF-8)") from None
        begin += len(piece)
    return np.concatenate([np.zeros(0, dtype), *found])


def _piece(raw: bytes) -> bytes:
    """Return the first piece of a text that begins with these bytes. They are the whole text if they are less than two pieces."""
    if end := raw.find(b"\n", PIECE_BYTES) + 1:
        return raw[:end]
    if len(raw) < 2 * PIECE_BYTES:
        return raw
    end = raw.rfind(b" ", PIECE_BYTES)
    if end < 0:  # a text without blanks, as in Chinese: before a character
        end = len(raw) - 1
        while end > PIECE_BYTES and raw[end] >> 6 == 0b10:
            end -= 1
    return raw[:end]


def content(path: Path) -> Array:
    """Return the bytes of a file, decompressed. Raises: DataError for a file that is not text."""
    raw = files.read(path)
    kind = files.kind_of(raw[:16])
    if kind or (null := raw.find(0)) >= 0:
        said = (
            f"is {kind}, not plain text" if kind else f"is not plain text: byte {null:,} is null, as in binary files and UTF-16"
        )
        raise DataError(f"{path} {said}; give its text as UTF-8 (iconv -f UTF-16 -t UTF-8, pdftotext)")
    return np.frombuffer(raw, np.uint8)
