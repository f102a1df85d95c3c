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

from hpcai.core import progress
from hpcai.core.text import counted, did_you_mean, name_list, one_line, printable
from hpcai.core.xp import Array
from hpcai.data.loading import changes, partitions, records
from hpcai.data.loading import columns as forms
from hpcai.data.loading.columns import FileColumn, MissingValues, Rows
from hpcai.data.loading.formats.folders import ImageFolder
from hpcai.data.loading.formats.format import FileFormat, FileShard, ReadOptions
from hpcai.data.loading.formats.mds import Mds
from hpcai.data.loading.listing import Listing, each_split
from hpcai.data.loading.ranks import LoaderRanks
from hpcai.data.loading.shard_list import ShardList
from hpcai.data.loading.splits import ALL
from hpcai.data.loading.storage import Storage
from hpcai.errors import DataError, HpcaiError, UsageError

T = TypeVar("T")

NAMED_BROKEN = 3
"""The number of broken parts that a warning names."""

REMOTE_THREADS = 8
"""The requests that a rank has under way at a time to a URL."""


class Broken(NamedTuple):
    """A part of a source that cannot be read. samples: their number; None if the damage hides it."""

    place: str
    reason: str
    samples: int | None

    def error(self) -> DataError:
        """Return the error for a user who does not skip."""
        skipping = "skip_broken=True of a loader, or --skip-broken of train and data shard"
        return DataError(
            f"{self.place} is broken: {self.reason}; replace it, or skip it with {skipping}"
        )


def count_broken(broken: Sequence[tuple[str, str, int | None]], samples: int) -> str:
    """Return in words how many of these samples the broken parts hold."""
    parts = []
    if missing := sum(count or 0 for _, _, count in broken):
        parts.append(f"{missing:,} of {counted(samples, 'sample')}")
    if uncounted := sum(count is None for _, _, count in broken):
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
    """The blocks of a source that have samples. Each array has a value for each block.

    shard_numbers, block_numbers: the block's shard, and its number there. rows, sizes: its samples,
    and about their bytes in memory. broken: the shards and lines that are left out. left_out:
    warnings about other files.
    partitions: those of the columns that the names of folders hold. checksums: of each shard, 0 for
    none; see changes.py.
    kept, kept_starts: the rows that count in those blocks in which not all do, and where each
    block's begin; see `subset`.
    original_starts: for a subset, where each block begins in the whole index.
    fingerprint: a hash of the files' names and sizes and of the blocks' lengths. digest: a hash of
    the checksums. Both stay if the files move together to another folder or URL.
    """

    name: str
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
        self.starts = np.concatenate([[0], np.cumsum(self.rows)])
        self.samples, self.size = int(self.starts[-1]), int(self.sizes.sum())
        if not self.samples:
            reason = (
                f": {self.broken[0].place} is broken: {self.broken[0].reason}"
                if self.broken
                else ""
            )
            context = (
                f" of {self.format.options.context} + 1 tokens"
                if self.format.options.context
                else ""
            )
            raise DataError(f"{self.name}: expected at least one sample{context}, got none{reason}")
        files = "\0".join(
            f"{file.name}\0{file.size}" for shard in self.shards for file in shard.files
        )
        self.fingerprint = str(
            xxhash.xxh3_64(os.fsencode(files) + self.rows.astype("<i8").tobytes()).hexdigest()
        )
        self.digest = str(xxhash.xxh3_64(self.checksums.astype("<u8").tobytes()).hexdigest())

    @property
    def warnings(self) -> list[str]:
        """The warnings about the files and lines that the index leaves out."""
        return (
            [*self.left_out, describe_broken(self.broken, self.samples)]
            if self.broken
            else [*self.left_out]
        )

    def read(self, block: int) -> Iterator[Rows | Broken]:
        """Yield a block's rows in parts; a Broken ends them.

        Raises: StorageError, and DataError for values that don't fit.
        """
        shard = self.shards[self.shard_numbers[block]]
        number = int(self.block_numbers[block])
        place = functools.partial(self.format.describe, shard, number)
        from_start = functools.partial(self._parts, shard, number, self._kept_rows(block))
        parts = from_start()
        done = 0

        def next_part() -> Rows | None:
            nonlocal parts
            try:
                return next(parts, None)
            except Exception:
                parts = itertools.islice(from_start(), done, None)  # for a retry
                raise

        while (
            part := _attempt(self.format.storage, place, next_part, int(self.rows[block]))
        ) is not None:
            self._require_unchanged(block, part.reason if isinstance(part, Broken) else "")
            yield part
            if isinstance(part, Broken):
                return
            done += 1

    def _require_unchanged(self, block: int, symptom: str) -> None:
        if isinstance(self.format, ImageFolder) and not self.format.options.wants(self.format.kind):
            return  # only the names are used
        number = int(self.shard_numbers[block])
        shard = self.shards[number]
        budget = changes.budget_of(len(self.shards))
        for file in (
            [shard.files[self.block_numbers[block]]]
            if self.format.splits_by_folder
            else shard.files
        ):
            changes.require_unchanged(
                self.format.storage, shard, file, int(self.checksums[number]), budget, symptom
            )

    def _parts(self, shard: FileShard, number: int, kept: Array) -> Iterator[Rows]:
        present = {column.name for column in shard.columns}
        expected = shard.rows[number]
        is_one_part = type(self.format).read_parts is FileFormat.read_parts
        stop = 0
        stored = [column for column in self.columns if column.name in present]
        for values in self.format.read_parts(shard, number, stored) if stored else [{}]:
            (count,) = {len(cells) for cells in values.values()} or {expected}
            start = stop
            stop += count
            if stop > expected or (stop < expected and is_one_part):
                break
            if self.format.options.as_table:
                values = {name: forms.times_as_in_tables(cells) for name, cells in values.items()}
            values |= {
                column.name: partitions.cells_of(shard.files[0], column, count)
                for column in self.partitions
            }
            rows = forms.held_rows(self.columns, values, count)
            yield (
                forms.taken(rows, kept[(start <= kept) & (kept < stop)] - start)
                if len(kept)
                else rows
            )
        if stop != expected:
            raise ValueError(
                f"expected {counted(expected, 'sample')}, as at the start, got {stop:,}"
            )

    def describe(self, sample: int) -> str:
        """Return the place of a sample, for a message."""
        block = int(np.searchsorted(self.starts, sample, "right")) - 1
        row = sample - int(self.starts[block])
        if len(kept := self._kept_rows(block)):
            row = int(kept[row])
        return self.format.describe(
            self.shards[self.shard_numbers[block]], int(self.block_numbers[block]), row
        )

    def subset(self, samples: Array) -> SourceIndex:
        """Return the index of these samples, given as sorted numbers. They are numbered anew.

        Raises: DataError for none.
        """
        cuts = np.searchsorted(samples, self.starts)
        return self._narrowed(
            np.diff(cuts), lambda block: samples[cuts[block] : cuts[block + 1]] - self.starts[block]
        )

    def without(self, samples: Array) -> SourceIndex:
        """Return the subset of all other samples."""
        cuts = np.searchsorted(samples, self.starts)

        def others(block: int) -> Array:
            return np.delete(
                np.arange(self.rows[block]),
                samples[cuts[block] : cuts[block + 1]] - self.starts[block],
            )

        return self._narrowed(self.rows - np.diff(cuts), others)

    def of_blocks(self, blocks: Array) -> SourceIndex:
        """Return the subset of the samples of these blocks."""
        rows = np.zeros_like(self.rows)
        rows[blocks] = self.rows[blocks]
        return self._narrowed(rows, lambda block: np.arange(rows[block]))

    def original_numbers(self, samples: Array) -> Array:
        """Return the numbers that these samples of a subset have in the whole index."""
        if self.original_starts is None:
            return samples
        blocks = np.searchsorted(self.starts, samples, "right") - 1
        rows = samples - self.starts[blocks]
        is_partial = self.kept_starts[blocks] < self.kept_starts[blocks + 1]
        rows[is_partial] = self.kept[(self.kept_starts[blocks] + rows)[is_partial]]
        return self.original_starts[blocks] + rows

    def _narrowed(self, rows: Array, choose: Callable[[int], Array]) -> SourceIndex:
        """Return the index with these numbers of samples by block.

        choose: gives those of a block that loses some.
        """
        blocks = np.flatnonzero(rows)
        kept = [self.kept[:0]]
        for block in blocks.tolist():
            own = self._kept_rows(block)
            if rows[block] < self.rows[block]:
                own = own[choose(block)] if len(own) else choose(block).astype(np.int64)
            kept.append(own)
        return dataclasses.replace(
            self,
            shard_numbers=self.shard_numbers[blocks],
            block_numbers=self.block_numbers[blocks],
            rows=rows[blocks],
            sizes=np.ceil(self.sizes * (rows / self.rows)).astype(np.int64)[blocks],
            original_starts=(self.starts if self.original_starts is None else self.original_starts)[
                blocks
            ],
            kept=np.concatenate(kept),
            kept_starts=np.cumsum([len(own) for own in kept]),
        )

    def _kept_rows(self, block: int) -> Array:
        """Return the rows of a block that count; none if all do."""
        if not len(self.kept):
            return self.kept
        return self.kept[self.kept_starts[block] : self.kept_starts[block + 1]]


def _attempt(
    storage: Storage, place: Callable[[], str], work: Callable[[], T], samples: int | None
) -> T | Broken:
    """Return the result of `work`, or a Broken if the file's content makes it fail."""
    try:
        return storage.retrying(place, work)
    except MissingValues as error:
        raise DataError(f"{place()}: {error}") from None
    except (HpcaiError, MemoryError):
        raise
    except Exception as error:  # each library has its own classes
        return Broken(place(), one_line(error) or type(error).__name__, samples)


def build(
    places: Sequence[str], options: ReadOptions, storage: Storage, ranks: LoaderRanks
) -> SourceIndex:
    """Return the index of the split that the options name. See `build_splits`."""
    (index,) = build_splits(
        places, options, storage, ranks, lambda listing: [options.split]
    ).values()
    return index


def build_splits(
    places: Sequence[str],
    options: ReadOptions,
    storage: Storage,
    ranks: LoaderRanks,
    choose: Callable[[Listing], Sequence[str | None]] = each_split,
) -> dict[str, SourceIndex]:
    """Return an index for each of "train", "test" and "validation" that a source has, or else one
    for "all".

    Collective.

    Rank 0 lists the files once, each rank scans a part of them, and rank 0 joins the results. Each
    node holds one copy. The first index has the warnings about the source as a whole.

    choose: gives the splits to index, on rank 0.
    Raises: UsageError, DataError, on all ranks.
    """
    listing: Any = ranks.on_all(
        lambda: Listing(places, options, storage) if ranks.rank == 0 else None, "listing the files"
    )
    form, splits = ranks.on_root(lambda: (listing.form, choose(listing)))
    indexes = {
        split or ALL: _build_split(listing, form(storage, options._replace(split=split)), ranks)
        for split in splits
    }
    first = next(iter(indexes.values()))
    copies = _copies(list(indexes.values()), ranks)
    first.left_out = ranks.on_root(lambda: [*listing.warnings(splits), *copies])
    return indexes


def _build_split(listing: Listing, reader: FileFormat, ranks: LoaderRanks) -> SourceIndex:
    """Return the index of the reader's split.

    Collective. Only rank 0 has the listing and the lists of shards.
    """
    outcomes = ranks.on_all(lambda: _unscanned(listing, reader) if ranks.rank == 0 else [])
    if not reader.splits_by_folder:
        missing = [outcome for outcome in outcomes if isinstance(outcome, Broken)]
        scanned = _scanned(
            reader, [outcome for outcome in outcomes if isinstance(outcome, FileShard)], ranks
        )
        outcomes = ranks.on_all(
            lambda: [*missing, *(_as_recorded(listing, reader, outcome) for outcome in scanned)]
        )
    shards = [outcome for outcome in outcomes if isinstance(outcome, FileShard)]
    broken = [outcome for outcome in outcomes if isinstance(outcome, Broken)]
    broken += [
        Broken(shard.files[0].path, reason, 1) for shard in shards for reason in shard.skipped
    ]
    shards = [shard for shard in shards if any(shard.rows)]
    checksums = _checksums(reader, shards, ranks)
    return ranks.share(lambda: _joined(listing, reader, shards, broken, checksums))


def _skipped(reader: FileFormat, part: Broken) -> Broken:
    """Return a broken part. Raises: DataError unless the options skip it."""
    if not reader.options.skip_broken:
        raise part.error()
    return part


def _unscanned(listing: Listing, reader: FileFormat) -> list[FileShard | Broken]:
    """Return the missing files and the shards of the reader's split."""
    files = listing.of_split(reader.options.split)
    reasons = {} if isinstance(reader, Mds) else listing.missing  # its scan names a missing shard
    missing = [
        _skipped(reader, Broken(file.path, reasons[file.name], None))
        for file in files
        if file.name in reasons
    ]
    return [
        *missing,
        *reader.shards(
            [file for file in files if file.name not in reasons], listing.files + listing.notes
        ),
    ]


def _scanned(
    reader: FileFormat, shards: list[FileShard], ranks: LoaderRanks
) -> list[FileShard | Broken]:
    """Return each shard with its blocks. As `_on_shards`."""
    variants: dict[tuple[FileColumn, ...], tuple[FileColumn, ...]] = {}

    def compact(outcome: FileShard | Broken) -> FileShard | Broken:
        if isinstance(outcome, Broken):
            return _skipped(reader, outcome)
        return outcome._replace(columns=variants.setdefault(outcome.columns, outcome.columns))

    def scan(shard: FileShard) -> FileShard | Broken:
        def work() -> FileShard:
            records.require_stream_end(reader, shard.files[0])
            return reader.scan(shard)

        return compact(
            _attempt(
                reader.storage, lambda: " and ".join(file.path for file in shard.files), work, None
            )
        )

    return [compact(outcome) for outcome in _on_shards(scan, shards, ranks)]


def _as_recorded(
    listing: Listing, reader: FileFormat, shard: FileShard | Broken
) -> FileShard | Broken:
    """Return a scanned shard, or a Broken if a record states another number of samples."""
    if isinstance(shard, FileShard) and shard.files[0].name in listing.counts:
        count, record = listing.counts[shard.files[0].name]
        if count != sum(shard.rows):
            reason = (
                f"expected {counted(count, 'sample')}, as {record} says, got {sum(shard.rows):,}"
            )
            return _skipped(reader, Broken(shard.files[0].path, reason, None))
    return shard


def _on_shards(
    work: Callable[[FileShard], T], shards: list[FileShard], ranks: LoaderRanks
) -> list[T]:
    """Divide rank 0's shards among the ranks, and return the result of `work` for each on rank 0.

    Collective.
    """

    def work_on(own: list[FileShard]) -> list[T]:
        results = []
        is_remote = any(shard.files[0].is_remote for shard in own)
        pool = ThreadPoolExecutor(REMOTE_THREADS, "hpcai-scan")
        try:
            for result in pool.map(work, own) if is_remote else map(work, own):
                results.append(result)
                progress.advance()
        finally:
            pool.shutdown(cancel_futures=True)
        return results

    shared = shards if ranks.size == 1 else ranks.share(lambda: ShardList.of(shards))
    own = [shared[number] for number in range(ranks.rank, len(shared), ranks.size)]
    by_rank = ranks.gather_object(ranks.on_all(lambda: work_on(own), "scanning the files")) or []
    return [by_rank[number % ranks.size][number // ranks.size] for number in range(len(shards))]


def _checksums(reader: FileFormat, shards: list[FileShard], ranks: LoaderRanks) -> Array:
    """Return the checksum of each shard, or 0 for one that gets none. As `_on_shards`."""
    count = max(1, ranks.broadcast_object(len(shards)))
    step = math.ceil(count / changes.FOLDER_SHARDS) if reader.splits_by_folder else 1
    budget = changes.budget_of(count)
    chosen = [FileShard(shard.files) for shard in shards[::step]]
    checksums = np.zeros(len(shards), np.uint64)
    checksums[::step] = _on_shards(
        lambda shard: changes.checksum(reader.storage, shard.files, budget), chosen, ranks
    )
    return checksums


def _copies(indexes: list[SourceIndex], ranks: LoaderRanks) -> list[str]:
    """Return on rank 0 a warning about files that are copies of others. Collective.

    Images and sounds are compared only to verify them, since that opens each one that has the size
    of another.
    """
    reader = indexes[0].format
    shards = (
        [shard for index in indexes for shard in index.shards]
        if ranks.rank == 0 and _may_compare(reader)
        else []
    )
    checksums: Iterable[int] = itertools.chain.from_iterable(index.checksums for index in indexes)
    if reader.splits_by_folder and reader.options.verify:
        sizes = collections.Counter(file.size for shard in shards for file in shard.files)
        shards = [
            FileShard((file,)) for shard in shards for file in shard.files if sizes[file.size] > 1
        ]
        checksums = _on_shards(
            lambda shard: changes.checksum(reader.storage, shard.files, changes.SOURCE_BYTES),
            shards,
            ranks,
        )
    originals: dict[tuple[int, str], str] = {}
    copies = []
    for shard, checksum in zip(shards, checksums, strict=False):
        file = shard.files[0]
        original = originals.setdefault((int(checksum), str(partitions.texts_of(file))), file.path)
        if original != file.path:
            copies.append(f"{file.path} and {original}")
    if not copies:
        return []
    return [
        printable(
            f"took {counted(len(copies), 'file')} with the same content as another, as "
            f"{copies[0]}; samples repeat"
        )
    ]


def _may_compare(reader: FileFormat) -> bool:
    """Return whether equal checksums mean equal samples.

    They do not if the files of other columns are left out.
    """
    if reader.splits_by_folder:
        return reader.options.verify
    return not (reader.skips_unwanted and (reader.options.columns or reader.options.ignore))


def _joined(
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
    stored = {
        column.name
        for columns in {id(shard.columns): shard.columns for shard in shards}.values()
        for column in columns
    }
    in_folders = [
        column
        for column in listing.partitions
        if column.name not in stored and not reader.skips_unwanted
    ]
    columns = _columns(reader, shards, name, in_folders)
    in_folders = [column for column in in_folders if column in columns]
    sizes += rows * sum(column.width for column in in_folders)
    filled = rows > 0
    index = SourceIndex(
        name,
        reader,
        ShardList.of(shard._replace(sizes=()) for shard in shards),
        columns,
        shard_numbers=np.repeat(np.arange(len(shards)), counts)[filled],
        block_numbers=(np.arange(len(rows)) - np.repeat(np.cumsum(counts) - counts, counts))[
            filled
        ],
        rows=rows[filled],
        sizes=np.maximum(sizes, rows)[filled],
        broken=broken,
        left_out=[],
        partitions=tuple(in_folders),
        checksums=checksums,
    )
    if not reader.streams_blocks:
        _require_small_blocks(index)
    if reader.compresses_cells and any(column.kind != "numbers" for column in columns):
        index = dataclasses.replace(index, sizes=(index.sizes * _growth(index)).astype(np.int64))
    return index


def _columns(
    reader: FileFormat, shards: list[FileShard], name: str, in_folders: list[FileColumn]
) -> tuple[FileColumn, ...]:
    """Return the columns to read, which hold the values of all shards.

    Raises: UsageError, DataError.
    """
    wanted = reader.options.columns
    ignored = () if reader.skips_unwanted else reader.options.ignore
    # each with its first file
    variants = {(*shard.columns, *in_folders): shard.files[0].path for shard in reversed(shards)}
    merged: dict[str, tuple[FileColumn, str]] = {}
    for columns, path in reversed(variants.items()):
        for column in columns:
            known, first_path = merged.setdefault(column.name, (column, path))
            both = forms.common(known, column) or reader.common(known, column)
            if both is None and reader.options.wants(column.name):
                raise DataError(
                    f"column {column.name!r}: expected {known}, as in {first_path}, got {column} "
                    f"in {path}; leave the column out"
                )
            merged[column.name] = both or known, first_path
    if unknown := next(
        (column for column in (*(wanted or ()), *ignored) if column not in merged and shards), None
    ):
        raise UsageError(
            f"{name} has no column {unknown!r}{did_you_mean(unknown, merged)}; there are "
            f"{name_list([*merged])}"
        )
    chosen = []
    for column, first_path in (
        merged[key] for key in (wanted or merged) if key in merged and reader.options.wants(key)
    ):
        lacking = next(
            (
                path
                for columns, path in variants.items()
                if column.name not in {c.name for c in columns}
            ),
            None,
        )
        if (fitting := reader.with_gaps(column) if lacking else column) is None:
            raise DataError(
                f"{lacking}: expected a column {column.name!r}, as in {first_path}; leave the "
                "column out"
            )
        chosen.append(fitting)
    if shards and not chosen:
        raise DataError(f"{name}: expected at least one column, got none")
    return tuple(chosen)


def _growth(index: SourceIndex) -> float:
    """Return how many times larger than stated all of three blocks are in memory, as where a
    dictionary holds repeated texts.

    A feed adapts to blocks that are larger still.
    """
    growth = math.inf
    for block in sorted({0, len(index.rows) // 2, len(index.rows) - 1}):
        size = sum(
            forms.size_of(part) for part in index.read(block) if not isinstance(part, Broken)
        )
        growth = min(growth, size / int(index.sizes[block]))
        if growth <= 1:
            return 1.0
    return growth


def _require_small_blocks(index: SourceIndex) -> None:
    block = int(index.sizes.argmax())
    index.format.require_small(
        index.shards[index.shard_numbers[block]],
        int(index.block_numbers[block]),
        index.sizes[block],
    )
