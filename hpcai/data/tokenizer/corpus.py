"""Tells plain text files from data sets with a text column, which the loader reads."""

from __future__ import annotations

import contextlib
import glob
import itertools
import operator
import os
import warnings
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from hpcai.comm import WorkGroup
from hpcai.common import log
from hpcai.common.text import name_list
from hpcai.data import input_files, safe_files
from hpcai.data.language import text
from hpcai.data.tokenizer import text_files
from hpcai.errors import UsageError

if TYPE_CHECKING:
    from hpcai.data.loading.columns import FileColumn
    from hpcai.data.loading.index import SourceIndex

BINARY_SUFFIXES = {
    ".parquet",
    ".pq",
    ".arrow",
    ".arrows",
    ".feather",
    ".ipc",
    ".tar",
    ".tgz",
    ".mds",
}
JSON_LINES_SUFFIXES = {".jsonl", ".ndjson"}
COMPRESSED_SUFFIXES = {".gz", ".bz2", ".zst", ".zstd", ".lz4", ".br"}


class Corpus(NamedTuple):
    """The texts on which a tokenizer is trained.

    Attributes:
        text_files: plain text files, with their sizes.
        sources: the places that the loader reads.
        column: their column of texts, if the user has named one.
        output: the tokenizer's file, which must not be among the texts.
    """

    text_files: list[tuple[Path, int]]
    sources: list[str]
    column: str | None
    output: Path


def listing(places: Sequence[str], column: str | None, output: Path) -> Corpus:
    """Return what these places hold, and warn of JSON among the text files.

    Raises: UsageError, DataError, OSError.
    """
    corpus = Corpus([], [], column, output)
    for place in places:
        is_url_or_pattern = "://" in place or "{" in place or glob.has_magic(place)
        is_path = os.path.exists(place) or not is_url_or_pattern
        sizes = text_files.listing([place]) if is_path else []
        if output.exists() and any(output.samefile(path) for path, _ in sizes):
            raise UsageError(
                f"--output: expected a file that is not among the texts, got {output}; give "
                "another path"
            )
        if not is_path or _is_data_set(sizes, column):
            corpus.sources.append(place)
        else:
            corpus.text_files.extend(sizes)
    if column and not corpus.sources:
        raise UsageError(
            "--columns: expected files with columns, such as JSON lines or Parquet, got text "
            "files; leave it out"
        )
    if path := _first_json(corpus.text_files):
        log.warn(
            f"{path} {text.JSON_AS_TEXT}; to learn its texts, give it by itself as JSON lines, "
            "named *.jsonl"
        )
    return corpus


def _suffix(path: Path) -> str:
    """Return the suffix that names a file's format."""
    suffix = path.suffix.lower()
    return Path(path.stem).suffix.lower() if suffix in COMPRESSED_SUFFIXES else suffix


def _is_data_set(sizes: Sequence[tuple[Path, int]], column: str | None) -> bool:
    """Return whether the loader reads these files.

    A little JSON among texts, as in a folder of source code, is text too.
    """
    if any(_suffix(path) in BINARY_SUFFIXES for path, _ in sizes):
        return True
    json_bytes = sum(size for path, size in sizes if _is_json_lines(path))
    all_bytes = sum(size for path, size in sizes if path.stem.upper() not in ("README", "LICENSE"))
    return json_bytes > (0 if column else all_bytes / 2)


def _is_json_lines(path: Path) -> bool:
    if _suffix(path) != ".json":
        return _suffix(path) in JSON_LINES_SUFFIXES
    return path.suffix.lower() in COMPRESSED_SUFFIXES or _head(path).startswith(b'{"')


def _first_json(sizes: Sequence[tuple[Path, int]]) -> Path | None:
    """Return a file with JSON.

    Of those with other names only the largest is read, to spare the file system.
    """
    suspects = [path for path, _ in sizes if "json" in path.name.lower()]
    if sizes:
        largest, _ = max(sizes, key=operator.itemgetter(1))
        suspects.append(largest)
    return next((path for path in suspects if text.is_json(_head(path))), None)


def _head(path: Path) -> bytes:
    with safe_files.opened(path) as content:
        return content.read(text.HEAD_BYTES)


def open_texts(corpus: Corpus, ranks: WorkGroup) -> tuple[Iterator[str], int]:
    """Return all texts, which are read when a rank iterates, and the number of files. Collective.

    Raises: UsageError, DataError.
    """
    texts = (piece for path, _ in corpus.text_files for piece in text_files.pieces(path))
    if not corpus.sources:
        return texts, len(corpus.text_files)
    from hpcai.data.loading.loader import loader  # here, since text files do not need it

    with warnings.catch_warnings():
        # they are printed below, as a command's warnings
        warnings.simplefilter("ignore", UserWarning)
        index = loader(
            corpus.sources, 1, ranks, columns=corpus.column, split="all", shuffle=False, cache=False
        ).feed.index
    ranks.on_root(lambda: input_files.require_unlisted([("--output", corpus.output)], index))
    if ranks.rank == 0:
        for warning in index.warnings:
            log.warn(warning)
    columns = [
        column for column in index.columns if column.kind == "text" and column.name != "__key__"
    ]
    if len(columns) != 1:
        names = name_list([column.name for column in columns]) or "none"
        raise UsageError(
            f"{index.name}: expected one column of text, got {names}; name it with --columns"
        )
    file_count = len(index.shards) + len(corpus.text_files)
    return itertools.chain(_cells(index, columns[0]), texts), file_count


def _cells(index: SourceIndex, column: FileColumn) -> Iterator[str]:
    """Yield the texts of a source's column, many at a time with null characters between them."""
    from hpcai.data.loading.columns import from_stored
    from hpcai.data.loading.order import unshuffled
    from hpcai.data.loading.reading import ReadAhead, num_rows
    from hpcai.data.loading.survey import AHEAD_BYTES

    blocks = unshuffled(len(index.sizes))
    with contextlib.closing(ReadAhead(index, [blocks], 0, 1, AHEAD_BYTES)) as reader:
        for _ in reader.next_window().tasks_of(0):
            for rows, _ in reader.pieces():
                if num_rows(rows):
                    cells = from_stored(column, rows[column.name])
                    yield "\0".join(cell for cell in cells if cell)
