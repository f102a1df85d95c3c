"""The index of a source: its columns, and the number of samples in each block.

Samples are numbered in the order of the files.
"""

from __future__ import annotations

import collections
import dataclasses
import functools
import itertools
import math
import os
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any, NamedTuple, TypeVar

import numpy as np
import xxhash

from hpcai.comm import WorkGroup
from hpcai.common import progress
from hpcai.common.text import counted, did_you_mean, name_list, one_line, printable
from hpcai.common.xp import Array
from hpcai.data.loading import changes, media, partitions, records
from hpcai.data.loading import columns as columnar
from hpcai.data.loading.columns import FileColumn, MissingValues, Rows
from hpcai.data.loading.formats.arrow import Parquet
from hpcai.data.loading.formats.folders import ImageFolder
from hpcai.data.loading.formats.format import FileFormat, FileShard, ReadOptions
from hpcai.data.loading.formats.mds import Mds
from hpcai.data.loading.listing import Listing, each_split
from hpcai.data.loading.order import ranges
from hpcai.data.loading.shard_list import ShardList
from hpcai.data.loading.splits import ALL
from hpcai.data.loading.storage import Storage
from hpcai.errors import DataError, HpcaiError, UsageError

T = TypeVar("T")

NAMED_BROKEN = 3
"""The number of broken parts that a warning names."""

REMOTE_THREADS = 8
"""The number of concurrent requests that a rank makes to a URL."""


class Broken(NamedTuple):
    """A part of a source that cannot be read.

    Attributes:
        samples: how many it holds; None if the damage makes that unknown.
    """

    place: str
    reason: str
    samples: int | None

    def error(self) -> DataError:
        """Return the error for a user who does not skip."""
        skipping = "skip_broken=True of a loader, or --skip-broken of train and data shard"
        return DataError(
            f"{self.place} is broken: {self.reason}; replace it, leave it out of a pattern, or "
            f"skip it with {skipping}"
        )


def count_broken(broken: Sequence[tuple[str, str, int | None]], samples: int) -> str:
    """Return in words how many of these samples the broken parts hold."""
    parts = []
    missing = sum(count or 0 for _, _, count in broken)
    if missing:
        parts.append(f"{missing:,} of {counted(samples, 'sample')}")
    uncounted = sum(count is None for _, _, count in broken)
    if uncounted:
        parts.append(f"{counted(uncounted, 'file')} whose samples cannot be counted")
    return " and ".join(parts)


def describe_broken(broken: Sequence[tuple[str, str, int | None]], samples: int) -> str:
    """Return the warning about the parts that were left out of this many samples."""
    named = "; ".join(printable(f"{place}: {reason}") for place, reason, _ in broken[:NAMED_BROKEN])
    if len(broken) > NAMED_BROKEN:
        named += f"; and {len(broken) - NAMED_BROKEN:,} more"
    return f"skipped {count_broken(broken, samples)}: {named}"


@dataclasses.dataclass
class SourceIndex:
    """The non-empty blocks of a source, or of a subset of its samples.

    Attributes:
        shard_numbers: for each block, its shard.
        block_numbers: for each block, its number within its shard.
        rows: for each block, its number of samples.
        sizes: for each block, its approximate bytes in memory.
        broken: the shards and lines that are left out.
        left_out: warnings about other files.
        partitions: the columns whose values are in folder names.
        checksums: for each shard, or 0 if it has none; see changes.py.
        kept: for a subset, the selected rows of the blocks that are only partly selected.
        kept_starts: where each block's rows start in `kept`.
        original_starts: for a subset, where each block starts in the full index.
        starts: the number of each block's first sample, followed by the total.
        fingerprint: a hash of the files' names and sizes and of the blocks' lengths.
        digest: a hash of the checksums. Neither hash changes if the files move together.
    """

    name: str
    places: Sequence[str]
    format: FileFormat
    shards: ShardList
    columns: tuple[FileColumn, ...]
    shard_numbers: Array
    block_numbers: Array
    rows: Array
    sizes: Array
    broken: list[Broken]
    left_out: list[str]
    partitions: tuple[FileColumn, ...]
    checksums: Array
    kept: Array = dataclasses.field(default_factory=lambda: np.empty(0, np.int64))
    kept_starts: Array = dataclasses.field(default_factory=lambda: np.empty(0, np.int64))
    original_starts: Array | None = None

    def __post_init__(self) -> None:
        """Compute the totals and the hashes. Raises: DataError if there are no samples."""
        self.starts = np.concatenate([[0], np.cumsum(self.rows)])
        self.samples = int(self.starts[-1])
        self.size = int(self.sizes.sum())
        if not self.samples:
            context = self.format.options.context
            length = f" of {context} + 1 tokens" if context else ""
            message = f"{self.name}: expected at least one sample{length}, got none"
            if self.broken:
                message += f": {self.broken[0].place} is broken: {self.broken[0].reason}"
            raise DataError(message)
        files = "\0".join(
            f"{file.name}\0{file.size}" for shard in self.shards for file in shard.files
        )
        block_lengths = self.rows.astype("<i8").tobytes()
        self.fingerprint = xxhash.xxh3_64_hexdigest(os.fsencode(files) + block_lengths)
        self.digest = xxhash.xxh3_64_hexdigest(self.checksums.astype("<u8").tobytes())

    @property
    def warnings(self) -> list[str]:
        """The warnings about the files and lines that the index leaves out."""
        warnings = list(self.left_out)
        if self.broken:
            warnings.append(describe_broken(self.broken, self.samples))
        return warnings

    def read(self, block: int) -> Iterator[Rows | Broken]:
        """Yield a block's rows in parts; a Broken ends them.

        Raises: StorageError, and DataError for values that don't fit.
        """
        shard = self.shards[self.shard_numbers[block]]
        block_in_shard = int(self.block_numbers[block])
        place = functools.partial(self.format.describe, shard, block_in_shard)
        read_from_start = functools.partial(
            self._read_parts, shard, block_in_shard, self._kept_rows(block)
        )
        parts = read_from_start()
        parts_yielded = 0

        def next_part() -> Rows | None:
            nonlocal parts
            try:
                return next(parts, None)
            except Exception:
                parts = itertools.islice(read_from_start(), parts_yielded, None)  # for a retry
                raise

        while True:
            part = _try_read(self.format.storage, place, next_part, int(self.rows[block]))
            if part is None:
                return
            self._require_unchanged(block, part.reason if isinstance(part, Broken) else "")
            yield part
            if isinstance(part, Broken):
                return
            parts_yielded += 1

    def _require_unchanged(self, block: int, symptom: str) -> None:
        """Raise StorageError if a block's files have changed since they were indexed.

        symptom: the error of reading the block; "" if there was none.
        """
        if isinstance(self.format, ImageFolder) and not self.format.options.wants(self.format.kind):
            return  # only the names are used
        number = int(self.shard_numbers[block])
        shard = self.shards[number]
        budget = changes.checksum_budget(len(self.shards))
        files = shard.files
        if self.format.splits_by_folder:  # each file is a block
            files = (shard.files[self.block_numbers[block]],)
        for file in files:
            changes.require_unchanged(
                self.format.storage, shard, file, int(self.checksums[number]), budget, symptom
            )

    def _read_parts(self, shard: FileShard, number: int, kept: Array) -> Iterator[Rows]:
        """Yield the rows of a shard's block in parts; only the rows `kept`, unless that is empty.

        Raises: ValueError if the block has another length than the scan found.
        """
        present = {column.name for column in shard.columns}
        expected = shard.rows[number]
        is_one_part = type(self.format).read_parts is FileFormat.read_parts
        stop = 0
        stored = [column for column in self.columns if column.name in present]
        parts = self.format.read_parts(shard, number, stored) if stored else [{}]
        for values in parts:
            # All columns have one length. If none is stored, the scan's count applies.
            (count,) = {len(cells) for cells in values.values()} or {expected}
            start = stop
            stop += count
            if stop > expected or (stop < expected and is_one_part):
                break
            if self.format.options.as_table:
                values = {
                    name: columnar.times_as_in_tables(cells) for name, cells in values.items()
                }
            values |= {
                column.name: partitions.cells_of(shard.files[0], column, count)
                for column in self.partitions
            }
            rows = columnar.to_stored_rows(self.columns, values, count)
            if len(kept):
                rows = columnar.take_rows(rows, kept[(start <= kept) & (kept < stop)] - start)
            yield rows
        if stop != expected:
            raise ValueError(
                f"expected {counted(expected, 'sample')}, as at the start, got {stop:,}"
            )

    def describe(self, sample: int) -> str:
        """Return the place of a sample, for a message."""
        block = int(np.searchsorted(self.starts, sample, "right")) - 1
        row = sample - int(self.starts[block])
        kept = self._kept_rows(block)
        if len(kept):
            row = int(kept[row])
        shard = self.shards[self.shard_numbers[block]]
        return self.format.describe(shard, int(self.block_numbers[block]), row)

    def subset(self, samples: Array, invert: bool = False) -> SourceIndex:
        """Return the index of these samples, or with `invert` of all others. They are renumbered.

        samples: sorted numbers.

        Raises: DataError if there are none.
        """
        cuts = np.searchsorted(samples, self.starts)

        def selected(block: int) -> Array:
            rows = samples[cuts[block] : cuts[block + 1]] - self.starts[block]
            return np.delete(np.arange(self.rows[block]), rows) if invert else rows

        counts = np.diff(cuts)
        return self._select(self.rows - counts if invert else counts, selected)

    def of_blocks(self, blocks: Array) -> SourceIndex:
        """Return the subset of the samples of these blocks."""
        rows = np.zeros_like(self.rows)
        rows[blocks] = self.rows[blocks]
        return self._select(rows, lambda block: np.arange(rows[block]))

    def original_numbers(self, samples: Array) -> Array:
        """Return the numbers that these samples of a subset have in the full index."""
        if self.original_starts is None:
            return samples
        blocks = np.searchsorted(self.starts, samples, "right") - 1
        rows = samples - self.starts[blocks]
        is_partial = self.kept_starts[blocks] < self.kept_starts[blocks + 1]
        rows[is_partial] = self.kept[(self.kept_starts[blocks] + rows)[is_partial]]
        return self.original_starts[blocks] + rows

    def _select(self, rows: Array, choose: Callable[[int], Array]) -> SourceIndex:
        """Return a subset.

        Args:
            rows: how many samples each block keeps.
            choose: returns which those are, for a block that loses some.
        """
        blocks = np.flatnonzero(rows)
        kept = [self.kept[:0]]
        for block in blocks.tolist():
            block_rows = self._kept_rows(block)
            if rows[block] < self.rows[block]:
                chosen = choose(block)
                block_rows = block_rows[chosen] if len(block_rows) else chosen.astype(np.int64)
            kept.append(block_rows)
        original_starts = self.starts if self.original_starts is None else self.original_starts
        return dataclasses.replace(
            self,
            shard_numbers=self.shard_numbers[blocks],
            block_numbers=self.block_numbers[blocks],
            rows=rows[blocks],
            sizes=np.ceil(self.sizes * (rows / self.rows)).astype(np.int64)[blocks],
            original_starts=original_starts[blocks],
            kept=np.concatenate(kept),
            kept_starts=np.cumsum([len(block_rows) for block_rows in kept]),
        )

    def _kept_rows(self, block: int) -> Array:
        """Return the selected rows of a block; an empty array if all are selected."""
        if not len(self.kept):
            return self.kept
        return self.kept[self.kept_starts[block] : self.kept_starts[block + 1]]


def _try_read(
    storage: Storage, place: Callable[[], str], work: Callable[[], T], samples: int | None
) -> T | Broken:
    """Return the result of `work`, or a Broken if the file's content makes it fail.

    Args:
        place: returns what is read, for a message.
        samples: how many a failure loses; None if unknown.
    """
    try:
        return storage.retrying(place, work)
    except MissingValues as error:
        raise DataError(f"{place()}: {error}") from None
    except (HpcaiError, MemoryError):
        raise
    except Exception as error:  # each library has its own classes
        return Broken(place(), one_line(error) or type(error).__name__, samples)


def build(
    places: Sequence[str], options: ReadOptions, storage: Storage, ranks: WorkGroup
) -> SourceIndex:
    """Return the index of the split that the options name. See `build_splits`."""
    indexes = build_splits(places, options, storage, ranks, lambda listing: [options.split])
    (index,) = indexes.values()
    return index


def build_splits(
    places: Sequence[str],
    options: ReadOptions,
    storage: Storage,
    ranks: WorkGroup,
    choose: Callable[[Listing], Sequence[str | None]] = each_split,
) -> dict[str, SourceIndex]:
    """Return an index for each of "train", "test" and "validation" that exists, else for "all".

    Collective. Rank 0 lists the files once, each rank scans some of them, and rank 0 merges the
    results. Each node holds one copy. The first index has the warnings about the source as a whole.

    Args:
        choose: returns the splits to index; only rank 0 calls it.

    Raises: UsageError, DataError, on all ranks.
    """
    listing: Any = ranks.on_all(
        lambda: Listing(places, options, storage) if ranks.rank == 0 else None, "listing the files"
    )
    format_class, splits = ranks.on_root(lambda: (listing.format_class, choose(listing)))
    indexes = {}
    for split in splits:
        reader = format_class(storage, options._replace(split=split))
        indexes[split or ALL] = _build_split(listing, reader, ranks)
    columns = [column for index in indexes.values() for column in index.columns]
    ranks.on_all(lambda: media.require_for(columns))
    first_index = next(iter(indexes.values()))
    duplicate_warnings = _duplicate_warnings(list(indexes.values()), ranks)
    first_index.left_out = ranks.on_root(lambda: [*listing.warnings(splits), *duplicate_warnings])
    return indexes


def _build_split(listing: Listing, reader: FileFormat, ranks: WorkGroup) -> SourceIndex:
    """Return the index of the reader's split.

    Collective. Only rank 0 has the listing and the lists of shards.
    """
    outcomes = ranks.on_all(lambda: _list_shards(listing, reader) if ranks.rank == 0 else [])
    if not reader.splits_by_folder:
        missing = [outcome for outcome in outcomes if isinstance(outcome, Broken)]
        unscanned = [outcome for outcome in outcomes if isinstance(outcome, FileShard)]
        scanned = _scan_shards(reader, unscanned, ranks)
        outcomes = ranks.on_all(
            lambda: [
                *missing,
                *(_check_recorded_count(listing, reader, outcome) for outcome in scanned),
            ]
        )
    shards = [outcome for outcome in outcomes if isinstance(outcome, FileShard)]
    broken = [outcome for outcome in outcomes if isinstance(outcome, Broken)]
    broken += [
        Broken(shard.files[0].path, reason, samples=1)
        for shard in shards
        for reason in shard.skipped
    ]
    shards = [shard for shard in shards if any(shard.rows)]
    shards = ranks.on_all(lambda: shards and reader.joined(shards, listing.remarks))
    checksums = _checksums(reader, shards, ranks)
    return ranks.share(lambda: _merge_shards(listing, reader, shards, broken, checksums))


def _skip_or_raise(reader: FileFormat, part: Broken) -> Broken:
    """Return a broken part if the options skip such parts, else raise its DataError."""
    if not reader.options.skip_broken:
        raise part.error()
    return part


def _list_shards(listing: Listing, reader: FileFormat) -> list[FileShard | Broken]:
    """Return the missing files and the shards of the reader's split."""
    files = listing.of_split(reader.options.split)
    reasons = {} if isinstance(reader, Mds) else listing.missing  # its scan names a missing shard
    missing = [
        _skip_or_raise(reader, Broken(file.path, reasons[file.name], samples=None))
        for file in files
        if file.name in reasons
    ]
    existing = [file for file in files if file.name not in reasons]
    return [*missing, *reader.shards(existing, listing.files + listing.notes)]


def _scan_shards(
    reader: FileFormat, shards: list[FileShard], ranks: WorkGroup
) -> list[FileShard | Broken]:
    """Find the columns and blocks of each shard, in parallel; see `_map_shards`."""
    variants: dict[tuple[FileColumn, ...], tuple[FileColumn, ...]] = {}

    def compact(outcome: FileShard | Broken) -> FileShard | Broken:
        """Let shards with equal columns share one tuple of them."""
        if isinstance(outcome, Broken):
            return _skip_or_raise(reader, outcome)
        return outcome._replace(columns=variants.setdefault(outcome.columns, outcome.columns))

    def scan(shard: FileShard) -> FileShard | Broken:
        """Return a shard with its columns and blocks, or a Broken if it is to be skipped."""

        def place() -> str:
            return " and ".join(file.path for file in shard.files)

        def work() -> FileShard:
            records.require_stream_end(reader, shard.files[0])
            return reader.scan(shard)

        return compact(_try_read(reader.storage, place, work, samples=None))

    return [compact(outcome) for outcome in _map_shards(scan, shards, ranks)]


def _check_recorded_count(
    listing: Listing, reader: FileFormat, shard: FileShard | Broken
) -> FileShard | Broken:
    """Return a scanned shard, or a Broken if a record states another number of samples."""
    if isinstance(shard, FileShard) and shard.files[0].name in listing.counts:
        count, record = listing.counts[shard.files[0].name]
        if count != sum(shard.rows):
            reason = (
                f"expected {counted(count, 'sample')}, as {record} says, got {sum(shard.rows):,}"
            )
            path = shard.files[0].path
            if (
                reader.options.verify
                or reader.options.skip_broken
                or not isinstance(reader, Parquet)
            ):
                return _skip_or_raise(reader, Broken(path, reason, samples=None))
            listing.doubts.append(f"{path}: {reason}")  # its footer shows that it is not cut
    return shard


def _map_shards(
    work: Callable[[FileShard], T], shards: list[FileShard], ranks: WorkGroup
) -> list[T]:
    """Divide rank 0's shards among the ranks, and return the result of `work` for each on rank 0.

    Collective.
    """

    def work_on(local_shards: list[FileShard]) -> list[T]:
        """Return the results of `work` in order. Remote shards are processed on threads."""
        results = []
        is_remote = any(shard.files[0].is_remote for shard in local_shards)
        pool = ThreadPoolExecutor(REMOTE_THREADS, "hpcai-scan")
        try:
            for result in pool.map(work, local_shards) if is_remote else map(work, local_shards):
                results.append(result)
                progress.advance()
        finally:
            pool.shutdown(cancel_futures=True)
        return results

    shared = shards if ranks.size == 1 else ranks.share(lambda: ShardList.of(shards))
    local_shards = [shared[number] for number in range(ranks.rank, len(shared), ranks.size)]
    by_rank = (
        ranks.gather_object(ranks.on_all(lambda: work_on(local_shards), "scanning the files")) or []
    )
    return [by_rank[number % ranks.size][number // ranks.size] for number in range(len(shards))]


def _checksums(reader: FileFormat, shards: list[FileShard], ranks: WorkGroup) -> Array:
    """Return the checksum of each shard, or 0 for one that gets none. As `_map_shards`."""
    count = max(1, ranks.broadcast_object(len(shards)))
    step = math.ceil(count / changes.FOLDER_SHARDS) if reader.splits_by_folder else 1
    budget = changes.checksum_budget(count)
    chosen = [FileShard(shard.files) for shard in shards[::step]]
    checksums = np.zeros(len(shards), np.uint64)
    checksums[::step] = _map_shards(
        lambda shard: changes.checksum(reader.storage, shard.files, budget), chosen, ranks
    )
    return checksums


def _duplicate_warnings(indexes: list[SourceIndex], ranks: WorkGroup) -> list[str]:
    """Return on rank 0 a warning about files that are copies of others. Collective.

    Images and sounds are compared only with `verify`, since that opens every file whose size is not
    unique.
    """
    reader = indexes[0].format
    shards = []
    if ranks.rank == 0 and _may_compare(reader):
        shards = [shard for index in indexes for shard in index.shards]
    checksums: Iterable[int] = itertools.chain.from_iterable(index.checksums for index in indexes)
    if reader.splits_by_folder and reader.options.verify:
        sizes = collections.Counter(file.size for shard in shards for file in shard.files)
        shards = [
            FileShard((file,)) for shard in shards for file in shard.files if sizes[file.size] > 1
        ]
        checksums = _map_shards(
            lambda shard: changes.checksum(reader.storage, shard.files, changes.SOURCE_BYTES),
            shards,
            ranks,
        )
    originals: dict[tuple[int, str], str] = {}
    copies = []
    for shard, checksum in zip(shards, checksums, strict=False):
        file = shard.files[0]
        content = (int(checksum), str(partitions.folder_values(file)))
        original = originals.setdefault(content, file.path)
        if original != file.path:
            copies.append(f"{file.path} and {original}")
    if not copies:
        return []
    warning = (
        f"took {counted(len(copies), 'file')} with the same content as another, as {copies[0]}; "
        "samples repeat"
    )
    return [printable(warning)]


def _may_compare(reader: FileFormat) -> bool:
    """Return whether equal checksums mean equal samples.

    They do not if the files of other columns are left out.
    """
    if reader.splits_by_folder:
        return reader.options.verify
    options = reader.options
    return not (reader.skips_unwanted and (options.columns or options.ignore or options.unread_npy))


def _merge_shards(
    listing: Listing,
    reader: FileFormat,
    shards: list[FileShard],
    broken: list[Broken],
    checksums: Array,
) -> SourceIndex:
    """Return the index of scanned shards. Raises: UsageError, DataError."""
    name = f"{listing.name}, {reader.options.split}" if reader.options.split else listing.name
    counts = np.array([len(shard.rows) for shard in shards], np.int64)
    rows = np.fromiter(itertools.chain.from_iterable(shard.rows for shard in shards), np.int64)
    sizes = np.fromiter(itertools.chain.from_iterable(shard.sizes for shard in shards), np.int64)
    distinct_columns = {id(shard.columns): shard.columns for shard in shards}.values()
    stored = {column.name for columns in distinct_columns for column in columns}
    in_folders = [
        column
        for column in listing.partitions
        if column.name not in stored and not reader.skips_unwanted
    ]
    columns = _choose_columns(reader, shards, name, in_folders)
    in_folders = [column for column in in_folders if column in columns]
    sizes += rows * sum(column.width for column in in_folders)
    shard_numbers = np.repeat(np.arange(len(shards)), counts)
    block_numbers = ranges(np.zeros_like(counts), counts)
    filled = rows > 0
    index = SourceIndex(
        name,
        listing.places,
        reader,
        ShardList.of(shard._replace(sizes=()) for shard in shards),
        columns,
        shard_numbers=shard_numbers[filled],
        block_numbers=block_numbers[filled],
        rows=rows[filled],
        sizes=np.maximum(sizes, rows)[filled],
        broken=broken,
        left_out=[],
        partitions=tuple(in_folders),
        checksums=checksums,
    )
    if not reader.streams_blocks:
        largest = index.sizes.argmax()
        shard = shards[index.shard_numbers[largest]]
        reader.require_small(shard, int(index.block_numbers[largest]), index.sizes[largest])
    if reader.compresses_cells and any(column.kind != "numbers" for column in columns):
        index = dataclasses.replace(
            index, sizes=(index.sizes * _expansion_factor(index)).astype(np.int64)
        )
    return index


def _choose_columns(
    reader: FileFormat, shards: list[FileShard], name: str, in_folders: list[FileColumn]
) -> tuple[FileColumn, ...]:
    """Return the columns to read, with types that hold the values of all shards.

    Raises: UsageError, DataError.
    """
    wanted = reader.options.columns
    ignored = () if reader.skips_unwanted else reader.options.ignore
    # Each distinct tuple of columns, with the first file that has it.
    variants = {(*shard.columns, *in_folders): shard.files[0].path for shard in reversed(shards)}
    merged = _merge_columns(reader, variants)
    requested = (*(wanted or ()), *ignored)
    unknown = next((column for column in requested if column not in merged), None)
    if unknown and shards:
        raise UsageError(
            f"{name} has no column {unknown!r}{did_you_mean(unknown, merged)}; there are "
            f"{name_list([*merged])}"
        )
    chosen = []
    for column_name in wanted or merged:
        if column_name not in merged or not reader.options.wants(column_name):
            continue
        column, first_path = merged[column_name]
        lacking = (
            path
            for columns, path in variants.items()
            if all(other.name != column_name for other in columns)
        )
        lacking_path = next(lacking, None)
        final_column = reader.as_nullable(column) if lacking_path else column
        if final_column is None:
            raise DataError(
                f"{lacking_path}: expected a column {column.name!r}, as in {first_path}; leave the "
                "column out"
            )
        chosen.append(final_column)
    if shards and not chosen:
        raise DataError(f"{name}: expected at least one column, got none")
    return tuple(chosen)


def _merge_columns(
    reader: FileFormat, variants: dict[tuple[FileColumn, ...], str]
) -> dict[str, tuple[FileColumn, str]]:
    """Return, by name, each column's common type and the first file that has the column."""
    merged: dict[str, tuple[FileColumn, str]] = {}
    for columns, path in reversed(variants.items()):
        for column in columns:
            if column.has_zone and reader.options.as_table:  # see `times_as_in_tables`
                column = FileColumn(column.name, "text")
            known, first_path = merged.setdefault(column.name, (column, path))
            both = columnar.common_column(known, column) or reader.common(known, column)
            if both is None and reader.options.wants(column.name):
                raise DataError(
                    f"column {column.name!r}: expected {known}, as in {first_path}, got {column} "
                    f"in {path}; leave the column out"
                )
            merged[column.name] = (both or known, first_path)
    return merged


def _expansion_factor(index: SourceIndex) -> float:
    """Estimate how many times larger blocks are in memory than their files state.

    Dictionary-encoded texts grow, for example. The result is the minimum over the first, the middle
    and the last block. A feed adapts to blocks that are larger still.
    """
    growth = math.inf
    for block in sorted({0, len(index.rows) // 2, len(index.rows) - 1}):
        size = sum(
            columnar.nbytes_of(part) for part in index.read(block) if not isinstance(part, Broken)
        )
        growth = min(growth, size / int(index.sizes[block]))
        if growth <= 1:
            return 1.0
    return growth
