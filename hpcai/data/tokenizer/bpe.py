"""Trains a byte-level BPE tokenizer on text files or a text column, and writes a tokenizer.json.

Each rank counts the words of its part of the text. Rank 0 learns the merges from the sum of the
counts. Vocabulary and merges equal those of Hugging Face's BpeTrainer with the ByteLevel
pre-tokenizer, on any number of ranks.
"""

from __future__ import annotations

import json
import pickle
import re
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Any

import numpy as np

from hpcai.comm import Communicator, WorkGroup
from hpcai.common.arguments import integer, local_path, require_file
from hpcai.common.files import atomic_write
from hpcai.common.memory import available
from hpcai.common.options import option, positional
from hpcai.common.text import counted, short_repr
from hpcai.common.xp import Array
from hpcai.data.language.text import FILE
from hpcai.data.tokenizer import corpus, words
from hpcai.errors import DataError, UsageError

MAX_VOCABULARY = 1 << 24

MAX_WORD_BYTES = 1 << 29
"""The limit of the distinct words' bytes.

merges.py enters a byte into up to three lists, whose indices have 32 bits.
"""

COUNTING_COST = 24
"""The bytes of memory that each rank needs per byte of distinct words."""

MERGING_COST = 100
"""The same for rank 0 during the merges."""

COUNTING = "counting the words"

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
    output: str = option(FILE, "the file to write", local_path, metavar="FILE")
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
    output = Path(arguments.output)
    special = arguments.special_token
    _check_special_tokens(special, arguments.vocab_size)
    ranks = WorkGroup(comm)
    texts = ranks.on_root(lambda: _checked_listing(arguments, output), "listing the files")
    counts, file_count = count_words(ranks, texts)
    total_words = counts.total()
    distinct = len(counts)

    def learn_and_write() -> None:
        """Learn the merges, write the tokenizer.json, and print a summary."""
        merges = _learn(counts, arguments.vocab_size - 256 - len(special), arguments.min_frequency)
        output.parent.mkdir(parents=True, exist_ok=True)
        with atomic_write(output) as temporary:
            text = json.dumps(_tokenizer_json(merges, special), ensure_ascii=False)
            temporary.write_text(text, encoding="utf-8")
        size = len(special) + 256 + len(merges)
        print(
            f"{output}: {size:,} tokens from {counted(total_words, 'word')} "
            f"({distinct:,} distinct) in {counted(file_count, 'file')}"
        )
        if size < arguments.vocab_size:
            print(f"the text has too few frequent pairs for --vocab-size {arguments.vocab_size}")

    ranks.on_root(learn_and_write, "learning the merges")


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
    """Check that the output can be written, and return the corpus. Raises: UsageError."""
    require_file(output)
    if output.exists() and not output.is_file():
        raise UsageError(f"--output: expected a regular file, got {output}")
    return corpus.listing(arguments.texts, arguments.columns, output)


def count_words(ranks: WorkGroup, texts: corpus.Corpus) -> tuple[Counter[str], int]:
    """Count the words of a corpus. Collective.

    Returns: the counts on rank 0 (empty on the other ranks), and the number of files.
    Raises: DataError on all ranks, also if the distinct words do not fit into memory.
    """
    comm = ranks.comm
    cost_per_byte = max(MERGING_COST, COUNTING_COST * comm.split_by_node().size)
    limit = min(MAX_WORD_BYTES, available() // cost_per_byte)
    counts = Counter[str]()
    measured_words = 0  # the words whose bytes are in `nbytes`
    nbytes = 0

    def check_size() -> None:
        """Add the bytes of the new words to `nbytes`. Raises: DataError beyond the limit."""
        nonlocal measured_words, nbytes
        new_words = islice(reversed(counts), len(counts) - measured_words)
        nbytes += sum(len(word.encode()) + 1 for word in new_words)
        measured_words = len(counts)
        if nbytes > limit:
            raise DataError(
                f"expected at most {limit:,} bytes of distinct words, got more; train on a part "
                "of the text"
            )

    def count(cells: list[str]) -> None:
        for text in words.joined(cells):
            counts.update(words.split(text))
            del counts[""]
            check_size()

    def count_text_files() -> None:
        total_bytes = sum(size for _, size in texts.text_files)
        for text in words.texts(texts.text_files, comm.chunk(total_bytes)):
            count([text])

    def add(messages: dict[int, Any]) -> None:
        """Add the words and counts that other ranks have sent, and free their messages."""
        while messages:
            text, numbers = pickle.loads(messages.popitem()[1])
            received_words = text.tobytes().decode().split("\0")[:-1]
            counts.update(dict(zip(received_words, numbers.tolist(), strict=True)))
            check_size()

    file_count = len(texts.text_files)
    if texts.sources:
        file_count += corpus.read_sources(texts, ranks, count)
    ranks.on_all(count_text_files, COUNTING)
    # Reduce the counts to rank 0 along a binomial tree.
    for level in range((comm.size - 1).bit_length()):
        distance = 1 << level
        sent = {}
        if comm.rank % (2 * distance) == distance:
            sent[comm.rank - distance] = pickle.dumps(_as_arrays(counts), protocol=5)
            counts.clear()
        ranks.on_all(partial(add, ranks.alltoall(sent)), COUNTING)
    return counts, file_count


def _as_arrays(counts: Counter[str]) -> tuple[Array, Array]:
    """Return the words' bytes, with a null byte after each word, and the words' counts."""
    text = np.frombuffer("\0".join([*counts, ""]).encode(), np.uint8)
    return text, np.fromiter(counts.values(), np.int64, len(counts))


def _learn(counts: Counter[str], max_merges: int, min_frequency: int) -> list[list[int]]:
    """Return the merges, and empty `counts`. Raises: DataError if there is no word."""
    if not counts:
        raise DataError("expected text, got only empty files or folders")
    from hpcai.data.tokenizer import merges  # only rank 0 needs Numba

    text, numbers = _as_arrays(counts)
    counts.clear()
    tokens = np.argsort(ALPHABET_BYTES).astype(np.int32)  # the token of each byte
    tokens[0] = merges.NONE  # a null byte ends each word
    chunks = merges.learn(tokens[text], numbers, max_merges, min_frequency)
    return [pair for chunk in chunks for pair in chunk.tolist()]


def _tokenizer_json(merges: Sequence[Sequence[int]], special: Sequence[str]) -> dict[str, Any]:
    """Return the content of the tokenizer.json.

    Special tokens come first, then the bytes, then the merged tokens.
    """
    tokens = list(ALPHABET)
    for left, right in merges:
        tokens.append(tokens[left] + tokens[right])
    byte_level = {
        "type": "ByteLevel",
        "add_prefix_space": False,
        "trim_offsets": False,
        "use_regex": True,
    }
    flags = {
        "single_word": False,
        "lstrip": False,
        "rstrip": False,
        "normalized": False,
        "special": True,
    }
    return {
        "version": "1.0",
        "truncation": None,
        "padding": None,
        "added_tokens": [
            {"id": number, "content": token, **flags} for number, token in enumerate(special)
        ],
        "normalizer": None,
        "pre_tokenizer": byte_level,
        "post_processor": byte_level,
        "decoder": byte_level,
        "model": {
            "type": "BPE",
            "vocab": {token: number for number, token in enumerate([*special, *tokens])},
            "merges": [[tokens[left], tokens[right]] for left, right in merges],
        },
    }
