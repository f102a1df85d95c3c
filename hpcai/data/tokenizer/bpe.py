"""Trains a byte-level BPE tokenizer on text files or a text column, and writes a tokenizer.json.

The package tokenizers does the training, on the threads of rank 0.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import numpy as np

from hpcai.comm import Communicator, WorkGroup, threads
from hpcai.common import progress
from hpcai.common.arguments import integer, local_path, require_file
from hpcai.common.files import atomic_write
from hpcai.common.options import option, positional
from hpcai.common.text import counted, format_bytes, short_repr
from hpcai.data.language.text import FILE
from hpcai.data.tokenizer import corpus
from hpcai.errors import DataError, UsageError

MAX_VOCABULARY = 1 << 24

MAX_PAIR_COUNT = 2**31 - 1
"""tokenizers counts pairs in 32 bits, and silently learns wrong merges when a count overflows."""

_LINE = re.compile(r"[^\n\0]*\n|[^\n\0]+")
"""A line with its line break, as tokenizers reads files. A null character also ends a line."""

_LONG_WORD = re.compile(r"\w{2048}(?=\w)")
"""Longer words, as in DNA, are cut: tokenizers takes a time of the square of their length."""

_PRINTABLE = [*range(0x21, 0x7F), *range(0xA1, 0xAD), *range(0xAE, 0x100)]
ALPHABET_BYTES = _PRINTABLE + sorted({*range(256)} - {*_PRINTABLE})
ALPHABET = [*map(chr, _PRINTABLE), *map(chr, range(256, 512 - len(_PRINTABLE)))]
"""The characters by which GPT-2 writes ALPHABET_BYTES, in the order of their tokens."""


@dataclass(frozen=True, kw_only=True)
class TokenizerOptions:
    """The options of `hpcai data tokenizer`."""

    texts: Sequence[str] = positional(
        "files in UTF-8, also gz, bz2, xz or zip; folders of them; or a source with texts, as for "
        "shard",
        local_path,
        nargs="+",
        metavar="TEXT",
    )
    columns: str | None = option(
        None, "a source's column of texts (default: its only one)", metavar="NAME"
    )
    output: str | None = option(
        None,
        f"the file to write (default: {FILE}, which must not exist)",
        local_path,
        metavar="FILE",
    )
    vocab_size: int = option(
        32_000,
        "the number of tokens, with the 256 bytes and the special tokens",
        integer(256, MAX_VOCABULARY),
        metavar="N",
    )
    min_frequency: int = option(
        1, "merge only pairs that occur at least N times", integer(min=1), metavar="N"
    )
    special_token: Sequence[str] = option(
        (), "a token such as '<|endoftext|>'; may be repeated", action="append", metavar="TOKEN"
    )


def run(arguments: TokenizerOptions, comm: Communicator) -> None:
    """Train the tokenizer and write its file. Collective.

    Raises: UsageError, DataError, OSError, on all ranks.
    """
    output = Path(arguments.output or FILE)
    _check_special_tokens(arguments.special_token, arguments.vocab_size)
    ranks = WorkGroup(comm)
    listed = ranks.on_root(lambda: _checked_listing(arguments, output), "listing the files")
    texts, file_count = corpus.open_texts(listed, ranks)

    def train_and_write() -> None:
        """Train the tokenizer, write the tokenizer.json, and print a summary."""
        # `slow` runs it on a thread, since tokenizers would hold back Ctrl-C until it is done.
        tokenizer = threads.alone().on_root(lambda: _train(texts, arguments), slow=True)
        output.parent.mkdir(parents=True, exist_ok=True)
        with atomic_write(output.resolve()) as temporary:
            temporary.write_text(tokenizer.to_str(), encoding="utf-8")
        size = tokenizer.get_vocab_size()
        print(f"{output}: {size:,} tokens from {counted(file_count, 'file')}")
        if size < arguments.vocab_size:
            print(f"the text has too few frequent pairs for --vocab-size {arguments.vocab_size}")

    ranks.on_root(train_and_write, "training the tokenizer")


def _check_special_tokens(special: Sequence[str], vocab_size: int) -> None:
    """Raise UsageError for invalid or repeated special tokens, or a vocabulary without room."""
    for token, count in Counter(special).items():
        # No word has both letters and punctuation, so no merge can spell such a token.
        has_letter = re.search("[A-Za-z0-9]", token)
        has_punctuation = re.search(r"[!-&(-/:-@\[-`{-~]", token)
        if not (has_letter and has_punctuation and token.isprintable()):
            raise UsageError(
                "--special-token: expected letters and punctuation, as in '<s>', got "
                f"{short_repr(token)}"
            )
        if count > 1:
            raise UsageError(
                f"--special-token: expected each token once, got {short_repr(token)} {count} times"
            )
    if vocab_size < 256 + len(special):
        raise UsageError(
            f"--vocab-size: expected at least {256 + len(special)} for bytes and special tokens, "
            f"got {vocab_size}"
        )


def _checked_listing(arguments: TokenizerOptions, output: Path) -> corpus.Corpus:
    """Check that tokenizers is installed and the output can be written, and return the corpus.

    Raises: UsageError.
    """
    if find_spec("tokenizers") is None:
        raise UsageError(
            "training a tokenizer needs the package tokenizers: pip install 'tokenizers<1'"
        )
    if not arguments.output and output.exists():
        raise UsageError(
            f"{output} exists; give another name as --output, or --output {output} to replace it"
        )
    require_file(output)
    if output.exists() and not output.is_file():
        raise UsageError(f"--output: expected a regular file, got {output}")
    return corpus.listing(arguments.texts, arguments.columns, output)


def _train(texts: Iterable[str], arguments: TokenizerOptions) -> Any:
    """Return the trained tokenizer. Raises: DataError."""
    from tokenizers import ByteLevelBPETokenizer

    tokenizer = ByteLevelBPETokenizer()
    with progress.waiting_for("the package tokenizers"):  # it shows no progress, yet is no stall
        tokenizer.train_from_iterator(
            map(_lines, _checked(texts)),
            vocab_size=arguments.vocab_size,
            min_frequency=arguments.min_frequency,
            special_tokens=list(arguments.special_token),
            show_progress=False,
        )
    return tokenizer


def _lines(text: str) -> list[str]:
    return _LINE.findall(_LONG_WORD.sub("\\g<0>\0", text))


def _checked(texts: Iterable[str]) -> Iterator[str]:
    """Yield the texts. Raises: DataError if all are empty, or a pair exceeds MAX_PAIR_COUNT."""
    # No pair of tokens is more frequent than the pair of bytes at which the two tokens meet.
    pair_counts = np.zeros((256, 256), np.int64)
    total_bytes = 0
    for text in texts:
        raw = np.frombuffer(text.encode(), np.uint8)
        np.add.at(pair_counts, (raw[:-1], raw[1:]), 1)
        total_bytes += len(raw)
        if pair_counts.max() > MAX_PAIR_COUNT:
            raise DataError(
                f"expected no pair of bytes more than {MAX_PAIR_COUNT:,} times, got one within "
                f"{format_bytes(total_bytes)} of text; train on a smaller part of the text"
            )
        yield text
    if not total_bytes:
        raise DataError("expected text, got only empty files or folders")
