"""Tokenizers, and text as a data set.

A sample is a window of tokens, and the last tenth of a file is for testing. A language model reads
bytes, or the tokens of the tokenizer.json in its run's folder.
"""

from __future__ import annotations

import contextlib
import json
import re
import threading
from collections.abc import Callable, Iterable
from functools import partial
from itertools import pairwise, takewhile
from pathlib import Path
from typing import Any, NamedTuple, Protocol

import numpy as np

from hpcai.common import progress
from hpcai.common.text import counted
from hpcai.common.xp import Array
from hpcai.data import safe_files
from hpcai.data.dataset import Dataset
from hpcai.data.language.detokenizer import IncrementalDetokenizer, Utf8Detokenizer
from hpcai.errors import CheckpointError, DataError, UsageError

FILE = "tokenizer.json"
CONFIG_FILE = "tokenizer_config.json"

LONG_TEXT = 4096
"""Other threads run while a text of more characters is tokenized.

Only `encode_batch` releases the GIL, and it starts threads.
"""

PIECE_BYTES = 1 << 20
"""Text is tokenized in pieces of at least this length.

A piece ends after a line, or before a blank if the line continues for as long again. A tokenizer
needs about 90 bytes of memory for each byte of a piece.
"""

HEAD_BYTES = 4096
"""This many bytes of a file show whether it is JSON."""

JSON_AS_TEXT = "holds JSON, whose keys, quotes and escapes are read as text"

_JSON_START = re.compile(rb'(\xef\xbb\xbf)?[\s\[]*\{\s*"[^"\n]*"\s*:')


class Detokenizer(Protocol):
    """Decodes the tokens of one text incrementally.

    A character of several tokens appears at once, with its last token.
    """

    def add(self, token: int) -> str:
        """Return the characters that this token completes; sometimes none."""

    def end(self) -> str:
        """Return the rest of an incomplete character as U+FFFD; usually nothing."""


def _byte_piece(token: int) -> str:
    return f"<0x{token:02X}>"


class TokenizerRecipe(NamedTuple):
    """All that another process needs to encode texts alike. See `parse_tokenizer`."""

    source: bytes
    path: str
    with_settings: bool
    split_special_tokens: bool

    def build(self) -> Tokens:
        """Return the tokenizer."""
        config = json.dumps({"split_special_tokens": self.split_special_tokens}).encode()
        return parse_tokenizer(self.source, self.path, self.with_settings, config=config)


class Tokens(NamedTuple):
    """A tokenizer.

    Attributes:
        encode: encode(text) returns the text's tokens.
        decoder: decoder(before=()) returns a Detokenizer for a text that follows the tokens
            `before`.
        size: the size of the vocabulary.
        begin: the special tokens with which the tokenizer begins each text.
        special: all special tokens.
        source: the content of the tokenizer.json; empty for bytes.
        piece: piece(token) returns its spelling in the vocabulary; None for a gap.
        recipe: rebuilds the tokenizer, which cannot be pickled; None for bytes.
    """

    encode: Callable[[str], tuple[int, ...]]
    decoder: Callable[..., Detokenizer]
    size: int
    begin: tuple[int, ...] = ()
    special: frozenset[int] = frozenset()
    source: bytes = b""
    piece: Callable[[int], str | None] = _byte_piece
    recipe: TokenizerRecipe | None = None

    def prompt(self, text: str) -> tuple[int, ...]:
        """Tokenize a text that a model is to continue: with leading special tokens, but no EOS."""
        return self.begin + self.encode(text)

    def decode(self, tokens: Iterable[int]) -> str:
        """Return the text of these tokens.

        >>> BYTES.decode(BYTES.encode("Zürich"))
        'Zürich'
        """
        detokenizer = self.decoder()
        return "".join([*map(detokenizer.add, tokens), detokenizer.end()])


def _encode_utf8(text: str) -> tuple[int, ...]:
    """Return the UTF-8 bytes.

    Lone surrogates, which JSON can hold, become question marks, as they have no bytes.
    """
    return tuple(text.encode("utf-8", "replace"))


BYTES = Tokens(_encode_utf8, Utf8Detokenizer, 256)
"""A token is a byte of the text in UTF-8."""


class TextChunk(NamedTuple):
    """A part of a file that is tokenized by itself.

    Attributes:
        content: (n,) u8.
        first_line: the number of its first line, where messages name lines.
    """

    content: Array
    first_line: int = 1


class TokenizingPlan(NamedTuple):
    """How a file becomes a data set, in steps that ranks can share (tokenizing.py).

    Attributes:
        chunks: the file's parts.
        tokens: the tokenizer.
        tokenize: tokenize(tokens, chunk) returns a chunk's result. It can be pickled.
        settings: all else that a result depends on, as values with a stable repr.
        assemble: returns the data set for the results of all chunks.
    """

    chunks: list[TextChunk]
    tokens: Tokens
    tokenize: Callable[[Tokens, TextChunk], bytes]
    settings: tuple[Any, ...]
    assemble: Callable[[list[bytes]], Dataset]

    def run(self) -> Dataset:
        """Return the data set, tokenized by this process alone."""
        return self.assemble([self.tokenize(self.tokens, chunk) for chunk in self.chunks])


def read_tokenizer(
    path: Path, with_settings: bool = False, vocabulary: int = 0, only_added_tokens: bool = False
) -> Tokens:
    """Return the tokenizer in a tokenizer.json, with the settings beside it.

    Args:
        with_settings, vocabulary: see `parse_tokenizer`.
        only_added_tokens: of the settings beside the file, take only these.

    Raises: as `parse_tokenizer`; OSError.
    """
    from hpcai.data.tokenizer import folder

    if path.name != FILE or not path.is_file():
        raw = path.read_bytes()
        config = b""
    elif only_added_tokens:
        added = folder.optional_object(path.with_name(CONFIG_FILE)).get("added_tokens_decoder", {})
        raw = path.read_bytes()
        config = json.dumps({"added_tokens_decoder": added}).encode()
    else:
        contents = folder.read(path.parent, (FILE, CONFIG_FILE))
        raw = contents[FILE]
        config = contents.get(CONFIG_FILE, b"")
    return parse_tokenizer(raw, str(path), with_settings, vocabulary, config)


def parse_tokenizer(
    raw: bytes, path: str, with_settings: bool = False, vocabulary: int = 0, config: bytes = b""
) -> Tokens:
    """Return the tokenizer for the content of a tokenizer.json.

    Args:
        raw: the file's content.
        path: the file, for messages.
        with_settings: apply the file's truncation, padding, dropout and special tokens to each
            text.
        vocabulary: the model's vocabulary size, if there is a model; see `_fit_added_tokens`.
        config: the content of its tokenizer_config.json.

    Raises: CheckpointError for content that is not a tokenizer; UsageError if the package
        tokenizers is missing.
    """
    from hpcai.data.tokenizer import folder

    try:
        from tokenizers import Tokenizer
    except ImportError:
        raise UsageError(
            f"{path} needs the package tokenizers: pip install 'tokenizers<1'"
        ) from None
    try:
        tokenizer = Tokenizer.from_buffer(raw)
    except Exception as error:  # the package raises no other class
        raise CheckpointError(
            f"{path} is not a tokenizer: {error}; expected a tokenizer.json, or a folder that has "
            "one"
        ) from None
    if vocabulary and (fitted := _fit_added_tokens(tokenizer, vocabulary, config, path)):
        raw = fitted
        tokenizer = Tokenizer.from_buffer(fitted)
    settings = folder.json_object(config or None, f"the {CONFIG_FILE} beside {path}")
    splits_special = bool(settings.get("split_special_tokens"))
    if splits_special:
        tokenizer.encode_special_tokens = True
    if not with_settings:  # the settings are meant for the batches of the tokenizer's own training
        tokenizer.no_truncation()
        tokenizer.no_padding()
        if getattr(tokenizer.model, "dropout", None):
            tokenizer.model.dropout = None  # it would split the same text in another way each time

    def encode(text: str) -> tuple[int, ...]:
        """Return a text's tokens; see LONG_TEXT. Raises: UsageError."""
        try:
            if len(text) > LONG_TEXT and threading.active_count() > 1:
                (encoding,) = tokenizer.encode_batch([text], add_special_tokens=with_settings)
                return tuple(encoding.ids)
            return tuple(tokenizer.encode(text, add_special_tokens=with_settings).ids)
        except Exception as error:  # as above
            raise UsageError(f"{path} has no tokens for this text: {error}") from None

    size = max(tokenizer.get_vocab().values(), default=-1) + 1  # token ids may have gaps
    special = frozenset(
        token for token, added in tokenizer.get_added_tokens_decoder().items() if added.special
    )
    return Tokens(
        encode=encode,
        decoder=partial(IncrementalDetokenizer, tokenizer),
        size=size,
        begin=_leading_special_tokens(tokenizer, path),
        special=special,
        source=raw,
        piece=tokenizer.id_to_token,
        recipe=TokenizerRecipe(raw, path, with_settings, splits_special),
    )


def _fit_added_tokens(tokenizer: Any, vocabulary: int, config: bytes, path: str) -> bytes:
    """Return a tokenizer.json with exactly the model's added tokens; b"" if nothing changes.

    As in transformers, the added tokens of tokenizer_config.json count too. An added token that the
    model lacks, such as that of Gemma 3's images, is dropped, so that its spelling is ordinary
    text.

    Raises: CheckpointError.
    """
    from tokenizers import AddedToken

    known = {added.content for added in tokenizer.get_added_tokens_decoder().values()}
    try:
        by_id = json.loads(config or "{}").get("added_tokens_decoder", {})
        listed = sorted(by_id.items(), key=lambda pair: int(pair[0]))
        flags = ("single_word", "lstrip", "rstrip", "normalized", "special")
        missing = [
            AddedToken(added["content"], **{name: added[name] for name in flags if name in added})
            for _, added in listed
            if added["content"] not in known
        ]
    except (ValueError, TypeError, KeyError, AttributeError, RecursionError) as error:
        raise CheckpointError(
            f"the {CONFIG_FILE} beside {path} is damaged: {error!r:.200}; repair it, or download "
            "it again"
        ) from None
    tokenizer.add_tokens(missing)
    if not missing and max(tokenizer.get_added_tokens_decoder(), default=0) < vocabulary:
        return b""
    fields = json.loads(tokenizer.to_str())
    fields["added_tokens"] = [added for added in fields["added_tokens"] if added["id"] < vocabulary]
    return json.dumps(fields).encode()


def _leading_special_tokens(tokenizer: Any, path: str) -> tuple[int, ...]:
    """Return the special tokens that the tokenizer's post-processor puts before each text.

    Raises: CheckpointError.
    """
    try:
        encoding = tokenizer.encode("a")
    except Exception:  # it has no token for this letter
        return ()
    except BaseException as error:
        if type(error).__name__ != "PanicException":  # which the package does not export
            raise
        raise CheckpointError(
            f"{path} is not a tokenizer: its post_processor names tokens that it lacks"
        ) from None
    count = len(list(takewhile(bool, encoding.special_tokens_mask)))
    return tuple(encoding.ids[:count])


def load(path: Path, context: int, known: Tokens = BYTES) -> Dataset:
    """Return the tokens of a file, which may be compressed, as a data set.

    Byte tokens accept any encoding without null bytes.

    Args:
        known: the tokenizer.

    Raises: DataError for a file that is not text, or is too short for a window in each part.
    """
    return plan(path, context, known).run()


def plan(
    path: Path, context: int, known: Tokens, test_fraction: float | None = None
) -> TokenizingPlan:
    """Read a file, and return the remaining steps of `load`."""
    text = content(path)
    train, test = np.split(text, [first_test_byte(text, known, test_fraction)])
    train_chunks, test_chunks = ([], []) if known is BYTES else (_chunks(train), _chunks(test))
    dtype = token_dtype(known.size)

    def assemble(results: list[bytes]) -> Dataset:
        if known is BYTES:
            return _dataset(path, context, known, text, train, test, test_fraction)
        train_tokens = join_tokens(results[: len(train_chunks)], dtype)
        test_tokens = join_tokens(results[len(train_chunks) :], dtype)
        return _dataset(path, context, known, text, train_tokens, test_tokens, test_fraction)

    tokenize = partial(_tokenize_chunk, path, dtype)
    return TokenizingPlan(train_chunks + test_chunks, known, tokenize, ("text", dtype), assemble)


def _dataset(
    path: Path,
    context: int,
    known: Tokens,
    text: Array,
    train: Array,
    test: Array,
    test_fraction: float | None,
) -> Dataset:
    """Return the data set of a text, given the tokens of its two parts. Raises: DataError."""
    test_start = first_test_byte(text, known, test_fraction)
    fraction = test_fraction or 0.1
    needed = max(round((context + 1) / fraction), 3 * context, round(2 * context / (1 - fraction)))
    if len(test) < context + 1 or len(train) < 2 * context:
        length = counted(len(train) + len(test), "byte" if known is BYTES else "token")
        raise DataError(
            f"text {path} has {length}, {len(test):,} of them for testing; --context {context} "
            f"needs {needed:,} at least: take a longer text or a "
            "smaller --context"
        )
    no_labels = np.zeros(0, np.int64)
    token_bytes = 1.0 if known is BYTES else (len(text) - test_start) / len(test)
    dataset = Dataset(
        path.stem,
        train,
        no_labels,
        test,
        no_labels,
        shape=(context,),
        classes=known.size,
        context=context,
        bytes_a_token=token_bytes,
        notes=(f"{path}: the last {100 * fraction:g}% is held out for testing (--test-fraction)",),
    )
    if is_json(text[:HEAD_BYTES].tobytes()):
        advice = (
            "`hpcai data shard --tokenizer` makes token files of the texts in JSON lines, and "
            "chat:PATH reads conversations"
        )
        return dataset._replace(warnings=(f"{path} {JSON_AS_TEXT}; {advice}",))
    return dataset


def is_json(head: bytes) -> bool:
    """Return whether a file begins as JSON lines or a JSON list of objects does."""
    return bool(_JSON_START.match(head))


def first_test_byte(text: Array, tokens: Tokens, fraction: float | None = None) -> int:
    """Return where the last fraction of a text begins; by default its last tenth.

    Unless tokens are bytes, move on to the beginning of a character.
    """
    start = len(text) - (len(text) // 10 if fraction is None else int(len(text) * fraction))
    # The continuation bytes of UTF-8 begin with the bits 10.
    while tokens is not BYTES and start < len(text) and text[start] >> 6 == 0b10:
        start += 1
    return start


def token_dtype(vocabulary: int) -> str:
    """Return the type in which tokens are kept, also in files without a header."""
    return "uint16" if vocabulary <= 1 << 16 else "uint32"


def tokenize_text(path: Path, text: Array, tokens: Tokens) -> Array:
    """Return the tokens of UTF-8 text (n,) u8, as u8, u16 or u32.

    Raises: DataError for other text, unless tokens are bytes.
    """
    if tokens is BYTES:
        return text
    dtype = token_dtype(tokens.size)
    results = [_tokenize_chunk(path, dtype, tokens, chunk) for chunk in _chunks(text)]
    return join_tokens(results, dtype)


def _chunks(text: Array) -> list[TextChunk]:
    """Return a view of each piece of a text; see PIECE_BYTES."""
    chunks = []
    while len(text):
        progress.advance()
        length = len(_first_piece(text[: 2 * PIECE_BYTES].tobytes()))
        chunks.append(TextChunk(text[:length]))
        text = text[length:]
    return chunks


def _tokenize_chunk(path: Path, dtype: str, tokens: Tokens, chunk: TextChunk) -> bytes:
    """Return the bytes of a chunk's tokens. Raises: DataError unless it is UTF-8."""
    progress.advance()
    try:
        return np.array(tokens.encode(chunk.content.tobytes().decode()), dtype).tobytes()
    except UnicodeDecodeError as error:
        raise DataError(
            f"{path} is not UTF-8 ({error}), which a tokenizer needs; convert it (iconv -t UTF-8)"
        ) from None


def join_tokens(results: list[bytes], dtype: str) -> Array:
    """Return the tokens in the bytes of several arrays as one array."""
    joined = np.empty(sum(map(len, results)), np.uint8)
    start = 0
    for result in results:
        progress.advance()
        joined[start : start + len(result)] = np.frombuffer(result, np.uint8)
        start += len(result)
    return joined.view(dtype)


def _first_piece(raw: bytes) -> bytes:
    """Return the first piece of a text that begins with `raw`.

    If `raw` is shorter than two pieces, it is the entire text.
    """
    line_end = raw.find(b"\n", PIECE_BYTES)
    if line_end >= 0:
        return raw[: line_end + 1]
    if len(raw) < 2 * PIECE_BYTES:
        return raw
    end = raw.rfind(b" ", PIECE_BYTES)
    if end < 0:  # a text without blanks, as in Chinese: before a character
        end = len(raw) - 1
        while end > PIECE_BYTES and raw[end] >> 6 == 0b10:  # a continuation byte of UTF-8
            end -= 1
    return raw[:end]


def content(path: Path) -> Array:
    """Return the bytes of a file, decompressed. Raises: DataError for a file that is not text."""
    return np.frombuffer(read_bytes(path), np.uint8)


def read_bytes(path: Path) -> bytes:
    """As `content`, but return bytes."""
    raw = safe_files.read_bytes(path)
    kind = safe_files.kind_of(raw[:16])
    if kind:
        problem = f"is {kind}, not plain text"
    elif b"\0" in raw:
        problem = f"is not plain text: byte {raw.find(0):,} is null, as in binary files and UTF-16"
    else:
        return raw
    raise DataError(
        f"{path} {problem}; give its text as UTF-8 (iconv -f UTF-16 -t UTF-8, pdftotext)"
    )


def require_one_vocabulary(paths: Iterable[Path | None]) -> None:
    """Raise UsageError if those of these tokenizer files that exist have different vocabularies."""
    vocabularies = {}
    for path in paths:
        if path is not None and path.is_file():
            # A damaged file is reported where the tokenizer is read.
            with contextlib.suppress(ValueError, LookupError, TypeError):
                vocabularies[path] = json.loads(path.read_bytes())["model"]["vocab"]
    for first, other in pairwise(vocabularies):
        if vocabularies[first] != vocabularies[other]:
            raise UsageError(
                f"expected the vocabulary of {first}, got another in {other}; make the token "
                "files with that"
            )
