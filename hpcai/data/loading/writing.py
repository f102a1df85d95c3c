"""Rewrites a source as shuffled Parquet shards with small row groups, or its texts as token files."""

from __future__ import annotations

import functools
import json
import os
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq

from hpcai.core.text import name_list, one_line
from hpcai.core.xp import Array
from hpcai.data import text, transforms
from hpcai.data.loading import columns as forms
from hpcai.data.loading.columns import MEDIA, FileColumn, Rows
from hpcai.data.loading.feed import Feed
from hpcai.data.loading.formats.format import BLOCK_BYTES
from hpcai.errors import DataError, UsageError

STREAM = 2**32 - 1
"""The epoch whose random numbers choose the test samples."""

Counts = dict[str, tuple[int, int]]
"""By split, its files, and its samples or tokens."""


class Tokenizing(NamedTuple):
    """file: a tokenizer.json; end: the token after each text."""

    file: Path
    tokens: text.Tokens
    end: int


def write(
    feeds: dict[str, Feed], folder: Path, shard_bytes: int, seed: int, shuffles: bool, test: float, tokenizing: Tokenizing | None
) -> Counts:
    """Write the samples of each split into a new folder, completely or not at all. Collective.

    test: the fraction of the samples that goes to the split "test".
    Raises: UsageError, DataError, OSError, on all ranks.
    """
    ranks = next(iter(feeds.values())).ranks
    partial = ranks.on_root(lambda: _begin(folder))
    sides_in_order = [*feeds, "test"]
    own: Counts = {}

    def write_sides(feed: Feed, number: int, rows: Rows, sides: dict[str, Array]) -> dict[str, int]:
        parts = {side: forms.taken(rows, np.flatnonzero(chosen)) for side, chosen in sides.items() if chosen.any()}
        return {
            side: _write(partial / f"{side}-{number:05d}", feed.index.columns, part, tokenizing) for side, part in parts.items()
        }

    try:
        for split, feed in feeds.items():
            for number, rows, ids in _shards(feed, shard_bytes, seed, shuffles):
                is_test = transforms.uniform(transforms.sample_seeds(seed, STREAM, ids), 1)[:, 0] < test
                sides = {split: ~is_test} | ({"test": is_test} if test else {})
                for side, count in ranks.on_all(functools.partial(write_sides, feed, number, rows, sides)).items():
                    own = _added(own, {side: (1, count)})
        counts = dict(sorted(ranks.allreduce_object(own, _added).items(), key=lambda item: sides_in_order.index(item[0])))
        if test and len(counts) < 2:
            raise DataError(f"--test {test:g}: expected samples for training and for testing, got only {name_list([*counts])}")
        ranks.on_root(lambda: _finish(partial, folder, tokenizing))
    except BaseException:
        if ranks.rank == 0:
            shutil.rmtree(partial, ignore_errors=True)
        raise
    return counts


def _added(first: Counts, second: Counts) -> Counts:
    total = dict(first)
    for side, (files, count) in second.items():
        files_before, count_before = total.get(side, (0, 0))
        total[side] = files_before + files, count_before + count
    return total


def _begin(folder: Path) -> Path:
    if folder.exists() and (not folder.is_dir() or any(folder.iterdir())):
        raise UsageError(f"expected a new or empty folder, but {folder} exists; remove it, or name another")
    partial = folder.resolve().with_name(f".{folder.resolve().name}.{os.getpid()}.partial")
    partial.mkdir(parents=True)
    return partial


def _finish(partial: Path, folder: Path, tokenizing: Tokenizing | None) -> None:
    if tokenizing is not None:
        shutil.copyfile(tokenizing.file, partial / text.FILE)
    partial.replace(folder.resolve())


def _shards(feed: Feed, shard_bytes: int, seed: int, shuffles: bool) -> Iterator[tuple[int, Rows, Array]]:
    """Yield the number, the rows and the samples' numbers of each shard of this rank; the last may be empty. Collective."""
    index, rank, size = feed.index, feed.ranks.rank, feed.ranks.size
    length = max(1, int(min(shard_bytes, feed.memory / 8) / index.size * index.samples))

    def cut(total: int) -> tuple[int, int]:
        return min(rank * length, total), min((rank + 1) * length, total)

    window = feed.default_window() if shuffles else 0
    for turn, share in enumerate(feed.shares(seed, 0, window, 0, index.samples, length * size, cut, with_ids=True)):
        yield turn * size + rank, share.rows, share.ids


def _write(stem: Path, columns: tuple[FileColumn, ...], rows: Rows, tokenizing: Tokenizing | None) -> int:
    """Write a file, and return the number of its samples or tokens."""
    if tokenizing is not None:
        dtype = np.uint16 if tokenizing.tokens.size <= 1 << 16 else np.uint32
        texts = (cell for cell in forms.cells_of(columns[0], rows[columns[0].name]) if cell)
        pieces = [np.array([*tokenizing.tokens.prompt(cell), tokenizing.end], dtype) for cell in texts]
        np.save(stem.with_suffix(".npy"), tokens := np.concatenate([np.zeros(0, dtype), *pieces]))
        return len(tokens)
    features = {column.name: feature for column in columns if (feature := _feature(column))}
    notes = {"huggingface": json.dumps({"info": {"features": features}})} if features else None
    table = pa.table({column.name: _arrow(column, rows[column.name]) for column in columns}, metadata=notes)
    group = max(1, int(BLOCK_BYTES / max(forms.size_of(rows), 1) * len(table)))
    try:
        pq.write_table(table, stem.with_suffix(".parquet"), group, compression="zstd", write_page_checksum=True)
    except pa.ArrowNotImplementedError as error:
        raise DataError(f"expected columns that Parquet can hold: {one_line(error)}; choose others with --columns") from None
    return len(table)


def _feature(column: FileColumn) -> dict[str, Any] | None:
    """Return the description by which Hugging Face's `datasets` knows images, sounds and classes too."""
    if column.kind in MEDIA:
        return {"_type": "Image" if column.kind == "image" else "Audio"}
    return {"_type": "ClassLabel", "names": [*column.classes]} if column.classes else None


def _arrow(column: FileColumn, values: Any) -> pa.Array:
    """Return held values as Arrow's. Raises: DataError for values that have no Arrow type."""
    try:
        if column.kind == "numbers":
            array = pa.array(values.reshape(-1))
            for side in reversed(column.shape):
                array = pa.FixedSizeListArray.from_arrays(array, side)
            return array
        if column.kind in MEDIA:
            fields = [values.cast(pa.binary()), pa.nulls(len(values), pa.string())]
            return pa.StructArray.from_arrays(fields, ["bytes", "path"], mask=values.is_null())
        if column.kind in ("text", "bytes"):
            return values.view(pa.large_string()) if column.kind == "text" else values
        cells = forms.cells_of(column, values)
        found = {(cell.dtype, cell.ndim) if isinstance(cell, np.ndarray) else None for cell in cells if cell is not None}
        form = (column.dtype, 1) if column.kind == "list" else found.pop() if len(found) == 1 else None
        arrow_type = form and functools.reduce(lambda inner, _: pa.list_(inner), range(form[1]), pa.from_numpy_dtype(form[0]))
        return pa.array([cell.tolist() if isinstance(cell, np.ndarray) else cell for cell in cells], arrow_type)
    except (pa.ArrowException, OverflowError) as error:
        raise DataError(
            f"column {column.name!r}: expected values of one type that Parquet can hold: {one_line(error)}; "
            "leave the column out with --columns"
        ) from None
