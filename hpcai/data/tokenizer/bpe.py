"""Train a byte-level BPE tokenizer on text files, and write it as a tokenizer.json.

Each rank counts the words of its part of the text. Rank 0 learns the merges from the sum of the counts. Vocabulary and merges
equal those of Hugging Face's BpeTrainer with the ByteLevel pre-tokenizer, on any number of ranks.
"""

from __future__ import annotations

import argparse
import json
import re
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from itertools import islice
from pathlib import Path
from typing import Any, TypeVar

import numpy as np

from hpcai.comm import votes
from hpcai.comm.communicator import Communicator
from hpcai.core.arguments import local_path, require_file, whole_number
from hpcai.core.files import replacing
from hpcai.core.memory import available
from hpcai.core.text import counted, short_repr
from hpcai.core.xp import Array
from hpcai.data.text import FILE
from hpcai.data.tokenizer import words
from hpcai.errors import DataError, UsageError

T = TypeVar("T")

MAX_VOCABULARY = 1 << 24

MAX_WORD_BYTES = 1 << 29
"""The limit of the distinct words' bytes. merges.py enters a byte into up to three lists, whose indices have 32 bits."""

COUNTING_COST, MERGING_COST = 24, 100
"""The bytes of memory that a byte of the distinct words may take: on each rank, and on rank 0 during the merges."""

MEETING_S = 1.0
"""Ranks meet at this interval, so that an error ends all ranks soon, and a rank without work does not run into the timeout."""

_PRINTABLE = [*range(0x21, 0x7F), *range(0xA1, 0xAD), *range(0xAE, 0x100)]
_BYTES = _PRINTABLE + sorted({*range(256)} - {*_PRINTABLE})
ALPHABET = [*map(chr, _PRINTABLE), *map(chr, range(256, 512 - len(_PRINTABLE)))]
"""The characters by which GPT-2 writes the bytes `_BYTES`, in the order of their tokens."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of the command."""
    add = parser.add_argument
    add("texts", nargs="+", type=local_path, metavar="TEXT", help="files in UTF-8, also gz, bz2, xz or zip; or folders of them")
    add("--output", type=local_path, default=FILE, metavar="FILE", help="the file to write (default: %(default)s)")
    add(
        "--vocab-size",
        type=whole_number(256, MAX_VOCABULARY),
        default=32_000,
        metavar="N",
        help="the number of tokens, with the 256 bytes and the special tokens (default: %(default)s)",
    )
    add(
        "--min-frequency",
        type=whole_number(1, 2**53),
        default=1,
        metavar="N",
        help="merge only pairs that occur at least N times (default: %(default)s)",
    )
    add("--special-token", action="append", default=[], metavar="TOKEN", help="a token such as '<|endoftext|>'; may be repeated")


def run(arguments: argparse.Namespace, comm: Communicator) -> None:
    """Train the tokenizer and write its file. Collective. Raises: UsageError, DataError, OSError, on all ranks."""
    output, special = Path(arguments.output), arguments.special_token
    _check_special_tokens(special, arguments.vocab_size)
    sizes = comm.on_root(lambda: _checked_listing(arguments.texts, output))
    counts = count_words(comm, sizes)
    total, distinct = counts.total(), len(counts)
    steps = _learn(counts, arguments.vocab_size - 256 - len(special), arguments.min_frequency) if comm.rank == 0 else iter(())
    merges = [pair for step in _complete(comm, steps) for pair in step.tolist()]

    def write() -> None:
        output.parent.mkdir(parents=True, exist_ok=True)
        with replacing(output) as temporary:
            temporary.write_text(json.dumps(_document(merges, special), ensure_ascii=False), encoding="utf-8")
        size = len(special) + 256 + len(merges)
        print(f"{output}: {size:,} tokens from {counted(total, 'word')} ({distinct:,} distinct) in {counted(len(sizes), 'file')}")
        if size < arguments.vocab_size:
            print(f"the text has too few frequent pairs for --vocab-size {arguments.vocab_size}")

    comm.on_root(write)


def _check_special_tokens(special: Sequence[str], vocab_size: int) -> None:
    for token, count in Counter(special).items():
        # No word has both, so that no merge can spell the special token.
        if not (re.search("[A-Za-z0-9]", token) and re.search(r"[!-&(-/:-@\[-`{-~]", token) and token.isprintable()):
            raise UsageError(f"--special-token: expected letters and punctuation, as in '<s>', got {short_repr(token)}")
        if count > 1:
            raise UsageError(f"--special-token: expected each token once, got {short_repr(token)} {count} times")
    if vocab_size < 256 + len(special):
        raise UsageError(f"--vocab-size: expected at least {256 + len(special)} for bytes and special tokens, got {vocab_size}")


def _checked_listing(texts: Sequence[str], output: Path) -> list[tuple[Path, int]]:
    require_file(output)
    if output.exists() and not output.is_file():
        raise UsageError(f"--output: expected a regular file, got {output}")
    sizes = words.listing(texts)
    if output.exists() and any(output.samefile(path) for path, _ in sizes):
        raise UsageError(f"--output: expected a file that is not among the texts, got {output}; give another path")
    return sizes


def count_words(comm: Communicator, sizes: Sequence[tuple[Path, int]]) -> Counter[str]:
    """Return the count of each word of the files on rank 0, and no counts on the other ranks. Collective.

    Raises: DataError on all ranks, also if the distinct words do not fit into memory.
    """
    limit = min(MAX_WORD_BYTES, available() // max(MERGING_COST, COUNTING_COST * comm.split_by_node().size))
    counts, known, nbytes = Counter[str](), 0, 0

    def check_size() -> None:
        nonlocal known, nbytes
        nbytes += sum(len(word.encode()) + 1 for word in islice(reversed(counts), len(counts) - known))
        known = len(counts)
        if nbytes > limit:
            raise DataError(f"expected at most {limit:,} bytes of distinct words, got more; train on a part of the text")

    def count_own_part() -> Iterator[None]:
        for text in words.texts(sizes, comm.chunk(sum(size for _, size in sizes))):
            counts.update(words.split(text))
            check_size()
            yield

    _complete(comm, count_own_part())
    for distance in (1 << level for level in range((comm.size - 1).bit_length())):  # a binomial tree
        if comm.rank % (2 * distance) == distance:
            text, numbers = _as_arrays(counts)
            for array in (np.array([len(text), len(numbers)]), text, *np.array_split(numbers, 8)):  # 2**30 bytes at most each
                comm.isend(array, comm.rank - distance).wait()
            counts.clear()
            known = 0
        elif comm.rank % (2 * distance) == 0 and (source := comm.rank + distance) < comm.size:
            length, distinct = comm.recv(np.empty(2, np.int64), source)
            text, numbers = np.empty(length, np.uint8), np.empty(distinct, np.int64)
            for array in (text, *np.array_split(numbers, 8)):
                comm.recv(array, source)
            counts.update(dict(zip(text.tobytes().decode().split("\0")[:-1], numbers.tolist(), strict=True)))
        comm.on_all(check_size)
    return counts


def _as_arrays(counts: Counter[str]) -> tuple[Array, Array]:
    """Return the words' bytes, with a null byte after each word, and the words' counts."""
    return np.frombuffer("\0".join([*counts, ""]).encode(), np.uint8), np.fromiter(counts.values(), np.int64, len(counts))


def _learn(counts: Counter[str], most: int, min_frequency: int) -> Iterator[Array]:
    """Yield the merges, some at a time, and empty `counts`. Raises: DataError if there is no word."""
    if not counts:
        raise DataError("expected text, got only empty files or folders")
    from hpcai.data.tokenizer import merges  # only rank 0 needs Numba

    text, numbers = _as_arrays(counts)
    counts.clear()
    tokens = np.argsort(_BYTES).astype(np.int32)
    tokens[0] = merges.NONE
    yield from merges.learn(tokens[text], numbers, most, min_frequency)


def _complete(comm: Communicator, steps: Iterator[T]) -> list[T]:
    """Return this rank's results of `steps`, once all ranks have made their steps. An error is raised on all ranks."""
    results = list[T]()

    def work_until_meeting() -> bool:
        meeting = time.monotonic() + MEETING_S
        for result in steps:
            results.append(result)
            if time.monotonic() >= meeting:
                return False
        return True

    while not votes.all_true(comm, comm.on_all(work_until_meeting)):
        pass
    return results


def _document(merges: Sequence[Sequence[int]], special: Sequence[str]) -> dict[str, Any]:
    """Return the content of the tokenizer.json. Special tokens come first, then the bytes, then the merged tokens."""
    tokens = list(ALPHABET)
    for left, right in merges:
        tokens.append(tokens[left] + tokens[right])
    byte_level = {"type": "ByteLevel", "add_prefix_space": False, "trim_offsets": False, "use_regex": True}
    flags = {"single_word": False, "lstrip": False, "rstrip": False, "normalized": False, "special": True}
    return {
        "version": "1.0",
        "truncation": None,
        "padding": None,
        "added_tokens": [{"id": number, "content": token, **flags} for number, token in enumerate(special)],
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
