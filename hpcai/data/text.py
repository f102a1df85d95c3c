"""Text as tokens, which mostly are bytes: the last tenth of a file is for testing, and a sample is a window of tokens."""

from __future__ import annotations

import codecs
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from itertools import takewhile
from pathlib import Path
from typing import Any, NamedTuple, Protocol

import numpy as np

from hpcai.core.text import counted
from hpcai.core.xp import Array
from hpcai.data import files
from hpcai.data.dataset import Dataset
from hpcai.errors import CheckpointError, DataError, UsageError

# Text and tokens. A language model reads bytes, or the tokens of a tokenizer.json, which lies in its run's folder.


FILE = "tokenizer.json"

PROMPT_TAIL = 8
"""Tokens of a prompt behind which an answer's first token is decoded."""


class Detokenizer(Protocol):
    """Turns the tokens of one text into characters as they come. A character of several tokens comes out whole, with the last."""

    def add(self, token: int) -> str:
        """Return the characters that are complete with this token; mostly one or more, sometimes none."""

    def end(self) -> str:
        """Return what is left of an incomplete character, as U+FFFD; mostly nothing."""


class Tokens(NamedTuple):
    """encode(text) returns the text's tokens. decoder(before) returns a Decoder for a text that follows these tokens, by default
    none. size: of the vocabulary. begin: the special tokens with which the tokenizer begins each text; special: all of them.
    """

    encode: Callable[[str], tuple[int, ...]]
    decoder: Callable[..., Detokenizer]
    size: int
    begin: tuple[int, ...] = ()
    special: frozenset[int] = frozenset()

    def prompt(self, text: str) -> tuple[int, ...]:
        """Return the tokens of a text that a model is to continue. Special tokens that end a text are no part of a prompt."""
        return self.begin + self.encode(text)

    def decode(self, tokens: Iterable[int]) -> str:
        """Return the text of these tokens.

        >>> BYTES.decode(BYTES.encode("Zürich"))
        'Zürich'
        """
        one = self.decoder()
        return "".join([*map(one.add, tokens), one.end()])


class _Utf8:
    def __init__(self, before: Sequence[int] = ()) -> None:
        self._decoder = codecs.getincrementaldecoder("utf-8")("replace")

    def add(self, token: int) -> str:
        return self._decoder.decode(bytes([token]))

    def end(self) -> str:
        return self._decoder.decode(b"", final=True)


def _bytes(text: str) -> tuple[int, ...]:
    """Return the UTF-8 bytes. Lone surrogates, which JSON can carry, become question marks, as they have no bytes."""
    return tuple(text.encode("utf-8", "replace"))


BYTES = Tokens(_bytes, _Utf8, 256)
"""A token is a byte of the text in UTF-8."""


def of_file(path: Path, with_settings: bool = False) -> Tokens:
    """Return the tokens of a tokenizer.json. Raises: as `of_content`; OSError."""
    return of_content(path.read_bytes(), str(path), with_settings)


def of_content(raw: bytes, path: str, with_settings: bool = False) -> Tokens:
    """Return the tokens of a tokenizer.json with this content.

    with_settings: apply the file's truncation, padding, dropout and special tokens to each text, as earlier versions did.
    Raises: CheckpointError for content that is no tokenizer; UsageError if the package tokenizers is missing.
    """
    try:
        from tokenizers import Tokenizer
    except ImportError:
        raise UsageError(f"{path} needs the package tokenizers: pip install 'tokenizers<1'") from None
    try:
        made = Tokenizer.from_buffer(raw)
    except Exception as error:  # the package raises no other class
        raise CheckpointError(f"{path} is not a tokenizer: {error}") from None
    if not with_settings:  # which are for the batches of the tokenizer's own training
        made.no_truncation()
        made.no_padding()
        if getattr(made.model, "dropout", None):
            made.model.dropout = None  # it would split the same text in another way each time

    def encode(text: str) -> tuple[int, ...]:
        try:
            return tuple(made.encode(text, add_special_tokens=with_settings).ids)
        except Exception as error:  # as above
            raise UsageError(f"{path} has no tokens for this text: {error}") from None

    size = max(made.get_vocab().values(), default=-1) + 1  # numbers may be left out
    special = frozenset(token for token, one in made.get_added_tokens_decoder().items() if one.special)
    return Tokens(encode, partial(_Pieces, partial(made.decode, skip_special_tokens=False)), size, _begin(made, path), special)


def _begin(tokenizer: Any, path: str) -> tuple[int, ...]:
    """Return the special tokens that the tokenizer's post-processor puts before each text. Raises: CheckpointError."""
    try:
        found = tokenizer.encode("a")
    except Exception:  # it has no token for this letter
        return ()
    except BaseException as error:
        if type(error).__name__ != "PanicException":  # which the package does not export
            raise
        raise CheckpointError(f"{path} is not a tokenizer: its post_processor names tokens that it has not") from None
    return tuple(token for token, _ in takewhile(lambda one: one[1], zip(found.ids, found.special_tokens_mask, strict=True)))


class _Pieces:
    """Decodes new tokens behind those of the piece before, on which the spaces between them depend."""

    def __init__(self, decode: Callable[[Sequence[int]], str], before: Sequence[int] = ()):
        self._decode, self._before, self._new = decode, [*before[-PROMPT_TAIL:]], list[int]()

    def add(self, token: int) -> str:
        self._new.append(token)
        piece = self._piece()
        if not piece or piece.endswith("\ufffd"):  # more bytes of the character may follow
            return ""
        self._before, self._new = self._new, []
        return piece

    def end(self) -> str:
        return self._piece() if self._new else ""

    def _piece(self) -> str:
        before, whole = self._decode(self._before), self._decode(self._before + self._new)
        return whole[len(before) :] if whole.startswith(before) else self._decode(self._new)


PIECE_BYTES = 1 << 20
"""Text becomes tokens in pieces of this length at least, which end after a line; in a line that goes on for as long again, before
a blank. A tokenizer takes some 90 bytes for each byte of a piece.
"""


def load(path: Path, context: int, known: Tokens = BYTES) -> Dataset:
    """Return the tokens of a file, decompressed, as a data set. As bytes any encoding without null bytes will do.

    Raises: DataError for a file that is not text, or that is too short for a window in each part.
    """
    text = content(path)
    cut = first_test_byte(text, known)
    train, test = encoded(path, text[:cut], known), encoded(path, text[cut:], known)
    if len(test) < context + 1 or len(train) < 2 * context:
        length = counted(len(train) + len(test), "byte" if known is BYTES else "token")
        raise DataError(
            f"text {path} has {length}, {len(test):,} of them for testing; --context {context} wants "
            f"{max(10 * (context + 1), 3 * context):,} at least: take a longer text or a smaller --context"
        )
    none, each = np.zeros(0, np.int64), 1.0 if known is BYTES else (len(text) - cut) / len(test)
    return Dataset(path.stem, train, none, test, none, (context,), known.size, context=context, bytes_a_token=each)


def first_test_byte(text: Array, known: Tokens) -> int:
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
    raw = files.read_bytes(path)
    kind = files.kind_of(raw[:16])
    if kind or (null := raw.find(0)) >= 0:
        said = (
            f"is {kind}, not plain text" if kind else f"is not plain text: byte {null:,} is null, as in binary files and UTF-16"
        )
        raise DataError(f"{path} {said}; give its text as UTF-8 (iconv -f UTF-16 -t UTF-8, pdftotext)")
    return np.frombuffer(raw, np.uint8)
