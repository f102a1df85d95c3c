"""Rewrites a source as shuffled Parquet shards with small row groups, or its texts as tokens."""

from __future__ import annotations

import contextlib
import functools
import io
import json
import operator
import os
import shutil
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq

from hpcai.common import progress
from hpcai.common.files import keep_permissions, publish
from hpcai.common.text import counted, name_list, one_line
from hpcai.common.xp import Array
from hpcai.data import transforms
from hpcai.data.language import text
from hpcai.data.loading import columns as columnar
from hpcai.data.loading.columns import MEDIA, FileColumn, Rows
from hpcai.data.loading.feed import Feed
from hpcai.data.loading.formats.format import BLOCK_BYTES
from hpcai.errors import DataError, UsageError

STREAM = 2**32 - 1
"""The epoch whose random numbers choose the test samples."""

PART_BYTES = 1 << 18
"""The bytes of stored cells that become Python objects at a time; those are up to 30x larger."""

Counts = dict[str, tuple[int, int]]
"""By split, (files, samples or tokens)."""


class Tokenizing(NamedTuple):
    """How texts become tokens.

    Attributes:
        file: a tokenizer.json.
        tokens: its tokenizer.
        end: the token after each text.
    """

    file: Path
    tokens: text.Tokens
    end: int


def write(
    feeds: dict[str, Feed],
    folder: Path,
    shard_bytes: int,
    seed: int,
    shuffles: bool,
    test: float,
    tokenizing: Tokenizing | None,
) -> Counts:
    """Write the samples of each split into a new folder, completely or not at all. Collective.

    Args:
        test: the fraction of the samples that goes to the split "test".

    Raises: UsageError, DataError, OSError, on all ranks.
    """
    ranks = next(iter(feeds.values())).ranks
    partial = ranks.on_root(lambda: _begin(folder))
    files = Counter[str]()
    samples = Counter[str]()
    activity = f"writing {folder}"
    lines = progress.ProgressLines(activity)

    def write_splits(feed: Feed, number: int, rows: Rows, masks: dict[str, Array]) -> None:
        """Write a shard for each split whose mask has rows, and count its samples or tokens."""
        for name, chosen in masks.items():
            if chosen.any():
                part = rows if chosen.all() else columnar.take_rows(rows, np.flatnonzero(chosen))
                stem = partial / f"{name}-{number:05d}"
                if tokenizing is None:
                    samples[name] += _write_parquet(stem, feed.index.columns, part)
                else:
                    samples[name] += _write_tokens(stem, feed.index.columns[0], part, tokenizing)
                files[name] += 1

    try:
        for split, feed in feeds.items():
            for number, rows, ids in _shards(feed, shard_bytes, seed, shuffles):
                seeds = transforms.sample_seeds(seed, STREAM, ids)
                is_test = transforms.uniform(seeds, 1)[:, 0] < test
                masks = {split: ~is_test}
                if test:
                    masks["test"] = is_test
                work = functools.partial(write_splits, feed, number, rows, masks)
                ranks.on_all(work, activity)
                if ranks.rank == 0:
                    lines.update(f"{counted(number + ranks.size, 'shard')} of {split}")
            feed.release()
        files = ranks.allreduce_object(files, operator.add)
        samples = ranks.allreduce_object(samples, operator.add)
        counts = {name: (files[name], samples[name]) for name in (*feeds, "test") if files[name]}
        if test and len(counts) < 2:
            raise DataError(
                f"--test {test:g}: expected samples for training and for testing, got only "
                f"{name_list([*counts])}"
            )
        if tokenizing is not None:
            ranks.on_root(lambda: shutil.copyfile(tokenizing.file, partial / text.FILE))
    except BaseException:
        if ranks.rank == 0:
            shutil.rmtree(partial, ignore_errors=True)
        raise
    ranks.on_root(lambda: publish(partial, folder.resolve()))
    return counts


def _begin(folder: Path) -> Path:
    """Create and return a hidden folder, which `write` renames to `folder`."""
    if folder.exists() and (not folder.is_dir() or any(folder.iterdir())):
        raise UsageError(
            f"expected a new or empty folder, but {folder} exists; remove it, or name another"
        )
    partial = folder.resolve().with_name(f".{folder.resolve().name}.{os.getpid()}.partial")
    partial.mkdir(parents=True)
    keep_permissions(folder, partial)
    return partial


def _shards(
    feed: Feed, shard_bytes: int, seed: int, shuffles: bool
) -> Iterator[tuple[int, Rows, Array]]:
    """Yield (shard number, rows, sample numbers) for each shard of this rank. Collective.

    The last shard may be empty.
    """
    index = feed.index
    rank = feed.ranks.rank
    size = feed.ranks.size
    spare_bytes = feed.memory - index.size / size if feed.caches else feed.memory / 4
    max_shard_bytes = min(
        feed.memory / 8, max(spare_bytes / 5, 8e6)
    )  # writing holds a shard about four times
    shard_samples = max(1, int(min(shard_bytes, max_shard_bytes) / index.size * index.samples))

    def share_bounds(total: int) -> tuple[int, int]:
        return min(rank * shard_samples, total), min((rank + 1) * shard_samples, total)

    window = feed.default_window() if shuffles else 0
    shares = feed.shares(
        seed,
        epoch=0,
        window=window,
        start=0,
        stop=index.samples,
        batch=shard_samples * size,
        share_bounds=share_bounds,
        with_ids=True,
    )
    for batch_number, share in enumerate(shares):
        yield batch_number * size + rank, share.rows, share.ids


def _write_tokens(stem: Path, column: FileColumn, rows: Rows, tokenizing: Tokenizing) -> int:
    """Write the texts' tokens as one .npy file, and return their number."""
    dtype = text.token_dtype(tokenizing.tokens.size)
    texts = (cell for cells in _cell_chunks(column, rows[column.name]) for cell in cells if cell)
    pieces = [np.array([*tokenizing.tokens.prompt(cell), tokenizing.end], dtype) for cell in texts]
    tokens = np.concatenate([np.zeros(0, dtype), *pieces])
    np.save(stem.with_suffix(".npy"), tokens)
    return len(tokens)


def _write_parquet(stem: Path, columns: tuple[FileColumn, ...], rows: Rows) -> int:
    """Write rows as one Parquet file, and return their number."""
    features = {column.name: feature for column in columns if (feature := _feature(column))}
    metadata = {"huggingface": json.dumps({"info": {"features": features}})} if features else None
    arrays = [_to_arrow(column, rows[column.name]) for column in columns]
    fields = [
        pa.field(
            column.name, array.type, metadata=columnar.OBJECTS if _is_untyped(column) else None
        )
        for column, array in zip(columns, arrays, strict=True)
    ]
    table = pa.table(arrays, schema=pa.schema(fields, metadata))
    row_group_size = max(1, int(BLOCK_BYTES / max(columnar.nbytes_of(rows), 1) * len(table)))
    try:
        pq.write_table(
            table,
            stem.with_suffix(".parquet"),
            row_group_size,
            compression="zstd",
            write_page_checksum=True,
        )
    except pa.ArrowNotImplementedError as error:
        raise DataError(
            f"expected columns that Parquet can hold: {one_line(error)}; choose others with "
            "--columns"
        ) from None
    return len(table)


def _feature(column: FileColumn) -> dict[str, Any] | None:
    """Return the Hugging Face `datasets` feature of an image, sound or class column."""
    if column.kind in MEDIA:
        return {"_type": "Image" if column.kind == "image" else "Audio"}
    return {"_type": "ClassLabel", "names": [*column.classes]} if column.classes else None


def _is_untyped(column: FileColumn) -> bool:
    """Return whether a column has no fixed Parquet type, so that each file infers one."""
    if column.kind != "numbers":
        return column.kind == "object"
    dtype = column.dtype
    if dtype.kind in "mM":
        has_arrow_unit = np.datetime_data(dtype) in (("s", 1), ("ms", 1), ("us", 1), ("ns", 1))
        return not has_arrow_unit and dtype != "datetime64[D]"
    if dtype.kind in "SU":
        return bool(column.shape)
    return dtype.kind not in "biuf" or dtype.itemsize > 8 or 0 in column.shape


def _to_arrow(column: FileColumn, values: Any) -> Any:
    """Convert stored values to an Arrow array that the loader reads back unchanged.

    Raises: DataError if no Arrow type can do that.
    """
    if _is_untyped(column):
        return _objects_to_arrow(column, values)
    if column.kind == "numbers":
        array = pa.array(values.tolist() if column.dtype.kind in "SU" else values.reshape(-1))
        for extent in reversed(column.shape):
            array = pa.FixedSizeListArray.from_arrays(array, extent)
        return array
    if column.kind in MEDIA:
        fields = [values.cast(pa.binary()), pa.nulls(len(values), pa.string())]
        return pa.StructArray.from_arrays(fields, ["bytes", "path"], mask=values.is_null())
    if column.kind in ("text", "bytes"):
        return values.view(pa.large_string()) if column.kind == "text" else values
    if column.kind == "null":
        return pa.nulls(len(values))
    arrow_type = pa.from_numpy_dtype(column.dtype)
    if column.kind == "list":
        arrow_type = pa.list_(arrow_type)
    if column.dtype.kind in "mM":  # Arrow takes NaT for missing only in flat arrays
        offsets, content = columnar.buffers(values)
        ends = pa.array(offsets // column.dtype.itemsize, pa.int32())
        return pa.ListArray.from_arrays(
            ends, pa.array(content.view(column.dtype)), mask=values.is_null()
        )
    return pa.chunked_array([pa.array(cells, arrow_type) for cells in _cell_chunks(column, values)])


def _cell_chunks(column: FileColumn, values: Any) -> Iterator[list[Any]]:
    """Yield the cells of stored values as Python objects, some at a time."""
    step = max(1, PART_BYTES * len(values) // max(values.nbytes, 1))
    for start in range(0, len(values), step):
        cells = columnar.from_stored(column, values[start : start + step])
        yield [*cells] if cells.dtype == object else [cells[i, ...] for i in range(len(cells))]


def _objects_to_arrow(column: FileColumn, values: Any) -> pa.ChunkedArray:
    """Return objects in an Arrow type that round-trips them, else each as JSON or as .npy bytes."""

    def convert(encode: Callable[[Any], Any], arrow_type: pa.DataType) -> pa.ChunkedArray:
        """Return the encoded cells. Raises: ValueError unless the loader reads them back."""
        chunks = []
        for cells in _cell_chunks(column, values):
            array = pa.array(map(encode, cells), arrow_type)
            if not _is_same(columnar.objects_of(FileColumn("", "object"), array), cells):
                raise ValueError("they would be read as other values")
            chunks.append(array)
        return pa.chunked_array(chunks)

    with contextlib.suppress(pa.ArrowException, OverflowError, ValueError, TypeError):
        arrow_type = column.arrow_type
        if arrow_type is None:
            schemas = [
                pa.schema({"": _infer_type(cells)}) for cells in _cell_chunks(column, values)
            ]
            arrow_type = pa.unify_schemas(schemas).types[0]
        # raises for a type that Parquet lacks
        pq.write_table(pa.table({column.name: pa.nulls(0, arrow_type)}), io.BytesIO())
        return convert(_to_list, arrow_type)
    encoded = pa.struct(zip(columnar.ENCODED, (pa.large_string(), pa.large_binary()), strict=True))
    try:
        return convert(_encode_cell, encoded)
    except (TypeError, ValueError) as error:
        raise DataError(
            f"column {column.name!r}: expected values of one type that Parquet can hold: "
            f"{one_line(error)}; leave the column out with --columns"
        ) from None


def _infer_type(cells: list[Any]) -> pa.DataType:
    """Return the Arrow type for cells: nested lists like the first array, else Arrow's guess."""
    array = next((cell for cell in cells if isinstance(cell, np.ndarray)), None)
    if array is None:
        return pa.infer_type(cells)
    arrow_type = pa.from_numpy_dtype(array.dtype)
    for _ in array.shape:
        arrow_type = pa.list_(arrow_type)
    return arrow_type


def _to_list(cell: Any) -> Any:
    return cell.tolist() if isinstance(cell, np.ndarray) else cell


def _encode_cell(cell: Any) -> tuple[str | None, bytes | None]:
    """Return (JSON, None), or for an array (None, .npy bytes); see `columns.ENCODED`."""
    if not isinstance(cell, np.ndarray):
        return json.dumps(cell), None
    content = io.BytesIO()
    np.save(content, cell, allow_pickle=False)
    return None, content.getvalue()


def _is_same(first: Any, second: Any) -> bool:
    """Return whether two nested values are equal in type and content. NaN equals NaN."""
    if type(first) is not type(second):
        return False
    if isinstance(first, np.ndarray):
        has_same_type = first.dtype == second.dtype and first.shape == second.shape
        return has_same_type and first.tobytes() == second.tobytes()
    if isinstance(first, dict):
        return first.keys() == second.keys() and all(
            _is_same(value, second[key]) for key, value in first.items()
        )
    if isinstance(first, (list, tuple)):
        return len(first) == len(second) and all(map(_is_same, first, second))
    return bool(first == second or (first != first and second != second))
