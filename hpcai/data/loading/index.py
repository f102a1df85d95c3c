"""The index of a source: its columns, and the number of samples in each block. Samples are numbered in the order of the files."""

from __future__ import annotations

import dataclasses
import functools
import itertools
import math
import os
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple, TypeVar

import numpy as np
import xxhash

from hpcai.core.text import counted, did_you_mean, name_list, one_line, printable
from hpcai.core.xp import Array
from hpcai.data.loading import columns as forms
from hpcai.data.loading import listing
from hpcai.data.loading.columns import FileColumn, MissingValues, Rows
from hpcai.data.loading.formats import table
from hpcai.data.loading.formats.format import FileFormat, FileShard, ReadOptions
from hpcai.data.loading.ranks import LoaderRanks
from hpcai.data.loading.shard_list import ShardList
from hpcai.data.loading.storage import DataFile, Storage
from hpcai.errors import DataError, HpcaiError, UsageError

T = TypeVar("T")

ROUND_BYTES, ROUND_SHARDS = 1 << 30, 4096
"""The most that a rank scans between two meetings of all ranks, so that none waits long enough to count as stalled."""

NAMED_BROKEN = 3
"""The number of broken parts that a warning names."""

_NOTES = (".txt", ".json", ".csv", ".md", ".xml", ".db", ".ini")

REMOTE_THREADS = 8
"""The requests that a rank has under way at a time to a URL."""


class Broken(NamedTuple):
    """A part of a source that cannot be read. samples: their number; None if the damage hides it."""

    place: str
    reason: str
    samples: int | None

    def error(self) -> DataError:
        """Return the error for a user who does not skip."""
        return DataError(f"{self.place} is broken: {self.reason}; replace it, or skip it with skip_broken=True (--skip-broken)")


def count_broken(broken: Sequence[tuple[str, str, int | None]], samples: int) -> str:
    """Return in words how many of these samples the broken parts hold."""
    missing, uncounted = sum(count or 0 for _, _, count in broken), sum(count is None for _, _, count in broken)
    parts = [f"{missing:,} of {counted(samples, 'sample')}"] * bool(missing)
    return " and ".join(parts + [f"{counted(uncounted, 'file')} whose samples cannot be counted"] * bool(uncounted))


def describe_broken(broken: Sequence[tuple[str, str, int | None]], samples: int) -> str:
    """Return the warning about the parts that were left out of this many samples."""
    named = "; ".join(printable(f"{place}: {reason}") for place, reason, _ in broken[:NAMED_BROKEN])
    return f"skipped {count_broken(broken, samples)}: {named}" + f"; and {len(broken) - NAMED_BROKEN:,} more" * (
        len(broken) > NAMED_BROKEN
    )


@dataclasses.dataclass
class SourceIndex:
    """The blocks of a source that have samples. Each array has a value for each block.

    shard_numbers, block_numbers: the block's shard, and its number there. rows, sizes: its samples, and about their bytes in
    memory. broken: the shards and lines that are left out. left_out: warnings about other files.
    kept, kept_starts: the rows that count in those blocks in which not all do, and where each block's begin; see `subset`.
    fingerprint: a hash of the files' names and sizes and of the blocks' lengths. digest: a hash of the files' content. Both stay
    if the files move together to another folder or URL.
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
    digest: str = ""
    kept: Array = dataclasses.field(default_factory=lambda: np.empty(0, np.int64))
    kept_starts: Array = dataclasses.field(default_factory=lambda: np.empty(0, np.int64))

    def __post_init__(self) -> None:
        self.starts = np.concatenate([[0], np.cumsum(self.rows)])
        self.samples, self.size = int(self.starts[-1]), int(self.sizes.sum())
        if not self.samples:
            reason = f": {self.broken[0].place} is broken: {self.broken[0].reason}" if self.broken else ""
            context = f" of {self.format.options.context} + 1 tokens" if self.format.options.context else ""
            raise DataError(f"{self.name}: expected at least one sample{context}, got none{reason}")
        files = "\0".join(f"{file.name}\0{file.size}" for shard in self.shards for file in shard.files)
        self.fingerprint = str(xxhash.xxh3_64(os.fsencode(files) + self.rows.astype("<i8").tobytes()).hexdigest())

    @property
    def warnings(self) -> list[str]:
        """The warnings about the files and lines that the index leaves out."""
        return self.left_out + [describe_broken(self.broken, self.samples)] * bool(self.broken)

    def read(self, block: int) -> Iterator[Rows | Broken]:
        """Yield a block's rows in parts; a Broken ends them. Raises: StorageError, and DataError for values that don't fit."""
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

        while (part := _attempt(self.format.storage, place, next_part, int(self.rows[block]))) is not None:
            yield part
            if isinstance(part, Broken):
                return
            done += 1

    def _parts(self, shard: FileShard, number: int, kept: Array) -> Iterator[Rows]:
        present = {column.name for column in shard.columns}
        expected = shard.rows[number]
        stop = 0
        for values in self.format.read_parts(shard, number, [column for column in self.columns if column.name in present]):
            (count,) = {len(cells) for cells in values.values()} or {expected}
            start = stop
            stop += count
            if stop > expected:
                break
            values |= {column.name: [None] * count for column in self.columns if column.name not in values}
            rows = {column.name: forms.held(column, values[column.name]) for column in self.columns}
            yield forms.taken(rows, kept[(start <= kept) & (kept < stop)] - start) if len(kept) else rows
        if stop != expected:
            raise ValueError(f"expected {counted(expected, 'sample')}, as at the start, got {stop:,}")

    def describe(self, sample: int) -> str:
        """Return the place of a sample, for a message."""
        block = int(np.searchsorted(self.starts, sample, "right")) - 1
        row = sample - int(self.starts[block])
        if len(kept := self._kept_rows(block)):
            row = int(kept[row])
        return self.format.describe(self.shards[self.shard_numbers[block]], int(self.block_numbers[block]), row)

    def subset(self, samples: Array) -> SourceIndex:
        """Return the index of these samples, given as sorted numbers. They are numbered anew. Raises: DataError for none."""
        cuts = np.searchsorted(samples, self.starts)
        return self._narrowed(np.diff(cuts), lambda block: samples[cuts[block] : cuts[block + 1]] - self.starts[block])

    def without(self, samples: Array) -> SourceIndex:
        """Return the subset of all other samples."""
        cuts = np.searchsorted(samples, self.starts)

        def others(block: int) -> Array:
            return np.delete(np.arange(self.rows[block]), samples[cuts[block] : cuts[block + 1]] - self.starts[block])

        return self._narrowed(self.rows - np.diff(cuts), others)

    def of_blocks(self, blocks: Array) -> SourceIndex:
        """Return the subset of the samples of these blocks."""
        rows = np.zeros_like(self.rows)
        rows[blocks] = self.rows[blocks]
        return self._narrowed(rows, lambda block: np.arange(rows[block]))

    def _narrowed(self, rows: Array, choose: Callable[[int], Array]) -> SourceIndex:
        """Return the index with these numbers of samples by block. choose: gives those of a block that loses some."""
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
            kept=np.concatenate(kept),
            kept_starts=np.cumsum([len(own) for own in kept]),
        )

    def _kept_rows(self, block: int) -> Array:
        """Return the rows of a block that count; none if all do."""
        if not len(self.kept):
            return self.kept
        return self.kept[self.kept_starts[block] : self.kept_starts[block + 1]]


def _attempt(storage: Storage, place: Callable[[], str], work: Callable[[], T], samples: int | None) -> T | Broken:
    """Return the result of `work`, or a Broken if the file's content makes it fail."""
    try:
        return storage.retrying(place, work)
    except MissingValues as error:
        raise DataError(f"{place()}: {error}") from None
    except (HpcaiError, MemoryError):
        raise
    except Exception as error:  # each library has its own classes
        return Broken(place(), one_line(error) or type(error).__name__, samples)


def build(places: Sequence[str], options: ReadOptions, storage: Storage, ranks: LoaderRanks) -> SourceIndex:
    """Return the index of a source, of which each node holds one copy. Collective.

    Rank 0 lists the files, each rank scans a part of them, and rank 0 joins the results. Raises: UsageError, DataError, on all
    ranks.
    """
    name = places[0] + f" and {len(places) - 1:,} more" * (len(places) > 1)

    def listed() -> tuple[type[FileFormat], ShardList, int, list[str]]:
        all_files = listing.list_files(places, storage)
        form, files = table.choose(all_files, options, name)
        chosen = listing.of_split(files, options.split, name)
        paths = {file.path for file in files}
        others = [file for file in all_files if file.path not in paths]
        shards = form(storage, options).shards(chosen, files + others)
        mean_bytes = sum(file.size for shard in shards for file in shard.files) // len(shards)
        return form, ShardList.of(shards), mean_bytes, _left_out(form, files, others, options)

    form, unscanned, mean_bytes, left_out = ranks.share(listed)
    name += f", {options.split}" * bool(options.split)
    reader = form(storage, options)
    outcomes = unscanned if unscanned[0].rows else _scanned(reader, unscanned, mean_bytes, ranks)
    return ranks.share(lambda: _joined(name, reader, list(outcomes), left_out))


def build_splits(places: Sequence[str], options: ReadOptions, storage: Storage, ranks: LoaderRanks) -> dict[str, SourceIndex]:
    """Return an index for each of "train", "test" and "validation" that a source has, or else one for "all". As `build`."""

    def present() -> list[str]:
        marked = {file.split for file in table.choose(listing.list_files(places, storage), options, places[0])[1]}
        return [split for split in listing.CHOICES if split in marked] or [listing.ALL]

    return {split: build(places, options._replace(split=split), storage, ranks) for split in ranks.on_root(present)}


def _joined(name: str, reader: FileFormat, outcomes: list[FileShard | Broken], left_out: list[str]) -> SourceIndex:
    """Return the index of scanned shards. Raises: UsageError, DataError."""
    shards = [shard for shard in outcomes if isinstance(shard, FileShard) and any(shard.rows)]
    counts = np.array([len(shard.rows) for shard in shards], np.int64)
    rows, sizes = (np.fromiter(itertools.chain.from_iterable(shard[field] for shard in shards), np.int64) for field in (2, 3))
    shard_numbers = np.repeat(np.arange(len(shards)), counts)
    block_numbers = np.arange(len(rows)) - np.repeat(np.cumsum(counts) - counts, counts)
    arrays = (array[rows > 0] for array in (shard_numbers, block_numbers, rows, np.maximum(sizes, rows)))
    broken = [outcome for outcome in outcomes if isinstance(outcome, Broken)]
    scanned = (outcome for outcome in outcomes if isinstance(outcome, FileShard))
    broken += [Broken(shard.files[0].path, reason, 1) for shard in scanned for reason in shard.skipped]
    columns = _columns(reader, shards, name)
    packed = ShardList.of(shard._replace(sizes=()) for shard in shards)
    index = SourceIndex(name, reader, packed, columns, *arrays, broken, left_out)  # type: ignore[call-arg, arg-type]
    if not reader.streams_blocks:
        _require_small_blocks(index)
    if reader.compresses_cells and any(column.kind != "numbers" for column in columns):
        index = dataclasses.replace(index, sizes=(index.sizes * _growth(index)).astype(np.int64))
    return index


def _scanned(reader: FileFormat, shards: ShardList, mean_bytes: int, ranks: LoaderRanks) -> list[FileShard | Broken]:
    """Return each shard with its blocks on rank 0, and nothing on the other ranks. Collective.

    Raises: DataError for a broken shard, unless the options skip it.
    """

    def scan(shard: FileShard) -> FileShard | Broken:
        outcome = _attempt(
            reader.storage, lambda: " and ".join(file.path for file in shard.files), lambda: reader.scan(shard), None
        )
        if isinstance(outcome, Broken) and not reader.options.skip_broken:
            raise outcome.error()
        return outcome

    def scan_all(own: list[FileShard]) -> list[FileShard | Broken]:
        if not any(shard.files[0].is_remote for shard in own):
            return [scan(shard) for shard in own]
        with ThreadPoolExecutor(REMOTE_THREADS, "hpcai-scan") as pool:
            return list(pool.map(scan, own))

    step = ranks.size * max(REMOTE_THREADS, min(ROUND_SHARDS, ROUND_BYTES // max(mean_bytes, 1)))
    outcomes: dict[int, FileShard | Broken] = {}
    for start in range(0, len(shards), step):
        numbers = range(len(shards))[start + ranks.rank : start + step : ranks.size]
        own = ranks.on_all(functools.partial(scan_all, [shards[number] for number in numbers]))
        for part in ranks.gather_object(dict(zip(numbers, own, strict=True))) or ():
            outcomes.update(part)
    return [outcomes[number] for number in sorted(outcomes)]


def _columns(reader: FileFormat, shards: list[FileShard], name: str) -> tuple[FileColumn, ...]:
    """Return the columns to read, which hold the values of all shards. Raises: UsageError, DataError."""
    wanted, ignored = reader.options.columns, () if reader.skips_unwanted else reader.options.ignore
    variants = {shard.columns: shard.files[0].path for shard in reversed(shards)}  # each with its first file
    merged: dict[str, tuple[FileColumn, str]] = {}
    for columns, path in reversed(variants.items()):
        for column in columns:
            known, first_path = merged.setdefault(column.name, (column, path))
            both = forms.common(known, column) or reader.common(known, column)
            if both is None and reader.options.wants(column.name):
                raise DataError(
                    f"column {column.name!r}: expected {known}, as in {first_path}, got {column} in {path}; leave the column out"
                )
            merged[column.name] = both or known, first_path
    if unknown := next((column for column in (*(wanted or ()), *ignored) if column not in merged and shards), None):
        raise UsageError(f"{name} has no column {unknown!r}{did_you_mean(unknown, merged)}; there are {name_list([*merged])}")
    chosen = []
    for column, first_path in (merged[key] for key in (wanted or merged) if key in merged and reader.options.wants(key)):
        lacking = next((path for columns, path in variants.items() if column.name not in {c.name for c in columns}), None)
        if (fitting := reader.with_gaps(column) if lacking else column) is None:
            raise DataError(f"{lacking}: expected a column {column.name!r}, as in {first_path}; leave the column out")
        chosen.append(fitting)
    if shards and not chosen:
        raise DataError(f"{name}: expected at least one column, got none")
    return tuple(chosen)


def _growth(index: SourceIndex) -> float:
    """Return how many times larger than stated all of three blocks are in memory, as where a dictionary holds repeated texts.

    A feed adapts to blocks that are larger still.
    """
    growth = math.inf
    for block in sorted({0, len(index.rows) // 2, len(index.rows) - 1}):
        size = sum(forms.size_of(part) for part in index.read(block) if not isinstance(part, Broken))
        growth = min(growth, size / int(index.sizes[block]))
        if growth <= 1:
            return 1.0
    return growth


def _require_small_blocks(index: SourceIndex) -> None:
    block = int(index.sizes.argmax())
    index.format.require_small(index.shards[index.shard_numbers[block]], int(index.block_numbers[block]), index.sizes[block])


def _left_out(form: type[FileFormat], files: list[DataFile], others: list[DataFile], options: ReadOptions) -> list[str]:
    """Return warnings about files that a user may expect to be read. files: those of the format; others: the rest."""
    unmarked = [file for file in files if not file.split and options.split == "train"]
    strays = [file for file in others if form.splits_by_folder and "/" in file.name and not file.name.lower().endswith(_NOTES)]
    groups = {"whose names mark no split": unmarked, f"that are no {form.name} of a known type": strays}
    return [
        f"skipped {counted(len(group), 'file')} {why}, as {printable(group[0].path)}" for why, group in groups.items() if group
    ]
