"""Turns an index into this rank's share of each batch of an epoch.

The samples reach memory in one of three ways, which all give the same order:
1. A cache holds all samples.
2. Otherwise the shuffle windows are streamed: one is in memory while the next is read.
3. A window that does not fit is read in several passes, each of which keeps a part of it.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import closing, suppress
from typing import NamedTuple

import numpy as np

from hpcai.comm import WorkGroup
from hpcai.common import log
from hpcai.common.integers import ceil_div
from hpcai.common.text import counted, format_bytes
from hpcai.common.xp import Array
from hpcai.data.loading import columns as columnar
from hpcai.data.loading import order, reading
from hpcai.data.loading.columns import Rows
from hpcai.data.loading.cursor import BlockCursor
from hpcai.data.loading.index import Broken, SourceIndex
from hpcai.data.loading.order import OrderWindow
from hpcai.data.loading.reading import NUMBER, TASK_BYTES, ReadAhead, stored_columns
from hpcai.data.loading.store import MAX_TRANSIT_BYTES, SampleStore, StoreFull, release_freed_memory
from hpcai.errors import DataError

WINDOW_BYTES = 256 << 20
WINDOW_BLOCKS = 16
"""A default window has WINDOW_BYTES or WINDOW_BLOCKS blocks, whichever is larger, but takes at most
a quarter of a rank's memory.
"""

ORDERED_BYTES = 8 << 20
"""The size of a window per rank when the samples are not shuffled."""

CACHE_SHARE = 0.8
"""The fraction of the ranks' memory that a cache may take. The rest is for reading and batches."""

ALLOCATOR_FACTOR = 1.5
"""Rows that have just been read take up to this many times their size."""

SLACK_BYTES = 2 * TASK_BYTES
"""A store may exceed a rank's limit by this much, since ranks get entire read tasks."""

RUN_BYTES = 1 << 20
"""About the bytes that a rank fetches at once from shared memory."""

MESSAGE_RUN_BYTES = 8 << 20
"""About the bytes that a rank fetches at once when some come from other nodes."""

RUN_BATCHES = 1024
"""The maximum number of batches in one fetch."""

ShareBounds = Callable[[int], tuple[int, int]]
"""Maps the size of a global batch to the (start, stop) of this rank's share within it."""


class Share(NamedTuple):
    """This rank's part of a global batch.

    Attributes:
        rows: the samples, by column.
        ids: the samples' numbers in the index; only valid if the caller asked for them.
        total: the size of the global batch.
    """

    rows: Rows
    ids: Array
    total: int


class _LoadedSpan(NamedTuple):
    """Positions [start, stop) of an epoch, all in one window, whose samples are now in `store`."""

    start: int
    stop: int
    window: OrderWindow
    store: SampleStore


def _imbalance(index: SourceIndex, ranks: int) -> int:
    """Return the bytes that a rank may hold beyond the mean, since ranks get entire blocks."""
    return int(index.sizes.max()) if ranks > 1 else 0


def fits_cache(index: SourceIndex, ranks: int, memory: int) -> bool:
    """Return whether so many ranks, each with this memory, can keep all samples."""
    return index.size / ranks + _imbalance(index, ranks) <= CACHE_SHARE * memory


class Feed:
    """Reads the samples of an index into the ranks' memory, and hands out batches of them.

    The order of the samples never depends on whether they are cached or streamed.

    Args:
        memory: the bytes that each rank may use.
        cache: whether to keep all samples if they fit.
        lent: the part of `memory` that other feeds use.

    Attributes:
        caches: whether all samples are kept. It becomes false if they turn out too large.
        broken: the parts that were found broken, by the number of their first sample.
    """

    def __init__(
        self, index: SourceIndex, ranks: WorkGroup, memory: int, cache: bool, lent: int = 0
    ):
        self.index = index
        self.ranks = ranks
        self.memory = memory
        self.lent = lent
        self._has_media = any(column.kind in columnar.MEDIA for column in index.columns)
        self._imbalance = _imbalance(index, ranks.size)
        self._working_bytes = max(0, reading.working_bytes(index) - reading.FIXED_WORKING_BYTES)
        self.caches = cache and fits_cache(index, ranks.size, memory - lent)
        self.broken: dict[int, Broken] = {}
        self._cache: SampleStore | None = None
        self._cursor = BlockCursor(index)
        self._has_warned = False

    def replace(self, index: SourceIndex, ranks: WorkGroup) -> Feed:
        """Return a feed that takes over this one's memory, for other samples or ranks.

        Not collective.
        """
        self.release()
        return Feed(index, ranks, self.memory, self.caches, self.lent)

    def default_window(self) -> int:
        """Return the number of samples to shuffle together: all if they are cached."""
        index = self.index
        if self.caches:
            return index.samples
        wanted_bytes = max(WINDOW_BYTES, WINDOW_BLOCKS * index.sizes.mean())
        window_bytes = min(self.memory / 4, wanted_bytes)
        samples = int(window_bytes / index.size * index.samples)
        return max(1, min(samples, index.samples))

    def needed_bytes(self, window: int) -> int:
        """Estimate how much of `memory` a rank uses if `window` samples are shuffled together."""
        if self.caches:
            size = (self.index.size / self.ranks.size + self._imbalance) / CACHE_SHARE
        else:  # the store's window, and the rows that are read for the next
            shuffled_bytes = window / self.index.samples * self.index.size
            rank_bytes = self._bytes_per_rank(shuffled_bytes or self._unshuffled_window_bytes())
            size = rank_bytes + ALLOCATOR_FACTOR * (rank_bytes + self._prefetch_bytes(rank_bytes))
        return min(int(size) + 1 + self._working_bytes, self.memory)

    @property
    def _budget(self) -> int:
        """The bytes that a rank has for samples."""
        available = self.memory - self.lent
        return max(available - self._working_bytes, available // 4, 1)

    def _bytes_per_rank(self, total_bytes: float) -> int:
        """Estimate the largest part that one rank gets of blocks with this total size."""
        return int(min(total_bytes, total_bytes / self.ranks.size + self._imbalance))

    def _prefetch_bytes(self, rank_bytes: int) -> int:
        """Return how many bytes a rank reads ahead while it holds `rank_bytes` of a window.

        That is the next window or a few blocks, within the memory that is free, but at least a
        sixteenth and at most an eighth of the budget.
        """
        budget = self._budget
        wanted = max(rank_bytes, 4 * ORDERED_BYTES, 4 * int(self.index.sizes.mean()))
        free = int((budget - rank_bytes) / ALLOCATOR_FACTOR) - rank_bytes
        if self._has_media:
            free -= budget // 4  # for the batches that are decoded ahead
        allowed = min(budget // 8, max(free, budget // 16))
        return min(wanted, allowed, self.index.size)

    def _unshuffled_window_bytes(self) -> int:
        """Return the size of a window when the samples keep the order of the files."""
        if self.caches:
            return self.index.size + 1
        per_rank = max(ORDERED_BYTES, int(self.index.sizes.mean()))
        return max(1, min(per_rank, self._budget // 4)) * self.ranks.size

    def cache(self) -> SampleStore | None:
        """Return the store of all samples, which the first call reads; None if they are not cached.

        Collective.
        """
        if self.caches and self._cache is None:
            self._cache = self._read(order.unshuffled(len(self.index.rows)))
            self.caches = self._cache is not None
        return self._cache

    def release(self) -> None:
        """Free the samples; the next use reads them again.

        Not collective, but all ranks must call it.
        """
        self._cache = None
        self._cursor = BlockCursor(self.index)

    @property
    def is_loaded(self) -> bool:
        """Whether the cache has been read."""
        return self._cache is not None

    @property
    def reserved(self) -> int:
        """`needed_bytes` for the default window."""
        return self.needed_bytes(self.default_window())

    def _read(
        self, blocks: Array, keep: reading.Keep | None = None, scale: float = 1.0
    ) -> SampleStore | None:
        """Return a store with the rows of these blocks; None if they don't fit. Collective.

        Args:
            blocks: the blocks to read.
            keep: selects the samples to keep; by default all.
            scale: the fraction of the samples that `keep` selects.
        """
        columns = stored_columns(self.index)
        if keep is not None:
            columns = (*columns, NUMBER)
        budget = self._budget
        rank_bytes = int(scale * self._bytes_per_rank(self.index.sizes[blocks].sum()))
        if rank_bytes > max(budget // 4, SLACK_BYTES):
            release_freed_memory()
        # A sixteenth of the budget is for prefetching, and the rest for the store.
        prefetch_bytes = min(max(budget // 16, 2 * SLACK_BYTES), MAX_TRANSIT_BYTES)
        limit = budget - budget // 16 + SLACK_BYTES
        store = SampleStore(self.ranks, columns, rank_bytes, limit)
        reader = ReadAhead(
            self.index, [blocks], self.ranks.rank, self.ranks.size, prefetch_bytes, keep, scale
        )
        with closing(reader), suppress(StoreFull):
            self.broken.update(store.fill(reader))
            return store
        return None

    def shares(
        self,
        seed: int,
        epoch: int,
        window: int,
        start: int,
        stop: int,
        batch: int,
        share_bounds: ShareBounds,
        with_ids: bool,
    ) -> Iterator[Share]:
        """Yield this rank's share of each global batch in a range of an epoch.

        A position is a place in the epoch's shuffled order. The positions are loaded into memory
        one span at a time. A batch can cross the end of a span, so its fragments are collected
        until it is complete.

        Collective: all ranks must advance together, unless one node caches all samples.

        Args:
            seed: with `epoch`, determines the order.
            epoch: the number of the epoch.
            window: about how many samples are shuffled together; 0 keeps the order of the files.
            start: the position at which the first batch starts.
            stop: the position at which the last batch ends; that batch may be short.
            batch: the size of a global batch.
            share_bounds: tells which part of a global batch belongs to this rank.
            with_ids: whether the caller needs `Share.ids`.
        """
        batch_starts = range(start, stop, batch)
        pending: list[Share] = []  # the fragments of the current batch
        with closing(self._load_spans(seed, epoch, window, start, stop)) as spans:
            for span in spans:
                fragments = self._fetch_fragments(span, seed, batch_starts, share_bounds, with_ids)
                for fragment, completes_batch in fragments:
                    pending.append(fragment)
                    if completes_batch:
                        share = _concatenate(pending)
                        pending.clear()
                        yield share

    def _fetch_fragments(
        self,
        span: _LoadedSpan,
        seed: int,
        batch_starts: range,
        share_bounds: ShareBounds,
        with_ids: bool,
    ) -> Iterator[tuple[Share, bool]]:
        """Yield (fragment, completes_batch) for each batch that overlaps a span.

        The fragment is the part of this rank's share that lies in the span, and may be empty. A
        fetch can cost messages, so one fetch serves many batches. See `shares` for the arguments.
        """
        window = span.window
        # The cache numbers its rows as the index does; other stores number them within the window.
        is_cache = span.store is self._cache
        permute = order.permutation(window.stop - window.start, seed, window.stream)
        to_index_ids = order.numbering(self.index.starts, window.blocks)
        batch = batch_starts.step
        # The first batch may have started in the previous span.
        first_start = span.start - (span.start - batch_starts.start) % batch
        fetch_length = batch * self._batches_per_fetch(span.store, batch)

        for fetch_start in range(first_start, span.stop, fetch_length):
            # Find the positions of this rank's share of each batch, clipped to the span.
            starts = np.arange(fetch_start, min(fetch_start + fetch_length, span.stop), batch)
            sizes = np.minimum(batch, batch_starts.stop - starts)
            bounds = starts[:, None] + share_bounds(batch)
            bounds[-1] = starts[-1:] + share_bounds(int(sizes[-1]))  # only the last may be short
            share_starts, share_stops = bounds.clip(span.start, span.stop).T

            # Fetch the samples that the shuffle puts at those positions.
            window_ids = permute(order.ranges(share_starts, share_stops) - window.start)
            ids = to_index_ids(window_ids) if with_ids or is_cache else window_ids
            rows = span.store.fetch(ids if is_cache else window_ids)

            # Slice them into one fragment per batch.
            counts = (share_stops - share_starts).tolist()
            offset = 0
            for start, size, count in zip(starts.tolist(), sizes.tolist(), counts, strict=True):
                part = slice(offset, offset + count)
                offset += count
                columns = {name: values[part] for name, values in rows.items()}
                completes_batch = start + size <= span.stop
                yield Share(columns, ids[part], size), completes_batch

    def _batches_per_fetch(self, store: SampleStore, batch: int) -> int:
        """Return how many batches one fetch serves, within 1/32 of a rank's memory."""
        share_bytes = max(store.row_bytes, NUMBER.width) * ceil_div(batch, self.ranks.size)
        wanted_bytes = RUN_BYTES if store.is_shared else MESSAGE_RUN_BYTES
        fetch_bytes = min(wanted_bytes, self.memory / 32)
        return max(1, min(int(fetch_bytes / share_bytes), RUN_BATCHES))

    def _load_spans(
        self, seed: int, epoch: int, window_length: int, start: int, stop: int
    ) -> Generator[_LoadedSpan]:
        """Load the positions [start, stop) of an epoch, and yield each span while it is in memory.

        A span is normally one window. Once a window does not fit, it and all later ones are read
        in passes.
        """
        cache = self.cache()
        unshuffled_bytes = self._unshuffled_window_bytes()
        windows = order.windows(
            self.index.rows, self.index.sizes, seed, epoch, window_length, unshuffled_bytes
        )
        windows = [
            window for window in windows if max(window.start, start) < min(window.stop, stop)
        ]
        stores = (cache for _ in windows) if cache else self._stream_windows(windows)
        with closing(stores):
            for window in windows:
                span_start = max(window.start, start)
                span_stop = min(window.stop, stop)
                store = next(stores, None)
                if store is None:
                    yield from self._read_in_passes(window, seed, span_start, span_stop)
                else:
                    yield _LoadedSpan(span_start, span_stop, window, store)

    def _stream_windows(self, windows: Sequence[OrderWindow]) -> Generator[SampleStore]:
        """Yield a store filled with each window in turn, and prefetch the next meanwhile.

        Stop early if the memory does not suffice for that.
        """
        largest_window_bytes = max(self.index.sizes[window.blocks].sum() for window in windows)
        rank_bytes = self._bytes_per_rank(largest_window_bytes)
        prefetch_bytes = self._prefetch_bytes(rank_bytes)
        # The next window is read while the store still has the current one.
        limit = math.ceil(
            (self._budget - ALLOCATOR_FACTOR * prefetch_bytes) / (1 + ALLOCATOR_FACTOR)
        )
        if rank_bytes > limit:
            return
        if rank_bytes > max(self._budget // 8, SLACK_BYTES):
            self._cursor = BlockCursor(self.index)
            release_freed_memory()  # the reading threads cannot reuse what this one has freed
        store = SampleStore(
            self.ranks,
            stored_columns(self.index),
            rank_bytes,
            limit + SLACK_BYTES,
            is_reused=True,
            in_order=windows[0].stream is None,
        )
        blocks = (window.blocks for window in windows)
        reader = ReadAhead(self.index, blocks, self.ranks.rank, self.ranks.size, prefetch_bytes)
        with closing(store), closing(reader), suppress(StoreFull):
            for _ in windows:
                self.broken.update(store.fill(reader))
                if self._has_media and self._budget < WINDOW_BYTES:
                    release_freed_memory()  # decoding and reading use different allocators
                yield store

    def _read_in_passes(
        self, window: OrderWindow, seed: int, start: int, stop: int
    ) -> Iterator[_LoadedSpan]:
        """Yield the positions [start, stop) of a window in spans that fit into memory.

        Each pass reads the entire window, and keeps only the samples of the next span. If they
        don't fit after all, the span is halved.
        """
        samples = window.stop - window.start
        window_bytes = int(self.index.sizes[window.blocks].sum())
        capacity = CACHE_SHARE * self._budget
        samples_per_pass = samples
        if self._bytes_per_rank(window_bytes) > capacity:
            # A partial store also holds the number of each sample.
            needed_bytes = self._bytes_per_rank(window_bytes + samples * NUMBER.width)
            samples_per_pass = max(1, int(samples * capacity / needed_bytes))
        while start < stop:
            end = min(start + samples_per_pass, stop)
            if samples_per_pass == samples:
                store = self._read(window.blocks)
            else:
                self._warn_of_passes(window)
                keep = order.between(
                    samples, seed, window.stream, start - window.start, end - window.start
                )
                store = self._read(window.blocks, keep, samples_per_pass / samples)
            if store is not None:
                with closing(store):
                    yield _LoadedSpan(start, end, window, store)
                start = end
            elif samples_per_pass > 1:
                samples_per_pass = ceil_div(samples_per_pass, 2)
            else:
                raise DataError(
                    f"{self.index.name}: expected samples of at most {format_bytes(self._budget)} "
                    "each, got a larger one; allow more memory, or read fewer columns"
                )

    def _warn_of_passes(self, window: OrderWindow) -> None:
        if self.ranks.rank == 0 and not self._has_warned:
            self._has_warned = True
            log.warn(
                f"{self.index.name}: a window of {counted(window.stop - window.start, 'sample')} "
                f"does not fit into {format_bytes(self.memory)} a rank, so it is read in several "
                "passes; the order stays the same, and more memory would be faster"
            )

    def peek(self, ids: Array, keep: bool = False) -> Rows:
        """Return samples from the cache if this node has it, else from storage. Not collective.

        Args:
            ids: the samples' numbers in the index.
            keep: whether to keep recently read blocks, in up to half of the memory. That speeds up
                random access.
        """
        if self._cache is not None and self._cache.is_shared:
            return self._cache.fetch(ids)
        by_id = np.argsort(ids, kind="stable")
        rows = self._cursor.take(ids[by_id], self._budget // 2 if keep else 0)
        if np.array_equal(ids[by_id], ids):
            return rows
        return columnar.take_rows(rows, np.argsort(by_id))


def _concatenate(parts: Sequence[Share]) -> Share:
    """Join the fragments of one batch's share."""
    if len(parts) == 1:
        return parts[0]
    return Share(
        columnar.concat_rows([part.rows for part in parts]),
        np.concatenate([part.ids for part in parts]),
        parts[0].total,
    )


def make_feeds(
    indexes: Sequence[SourceIndex], ranks: WorkGroup, memory: int, cache: bool = True
) -> list[Feed]:
    """Return a feed for each index, all within one memory limit. Not collective.

    The first feed caches and shuffles as if it were alone. The others are for `peek`, and are
    cached if they fit into the memory that it leaves.
    """
    main_feed = Feed(indexes[0], ranks, memory, cache)
    spare_bytes = memory - main_feed.reserved
    feeds = [main_feed]
    for index in indexes[1:]:
        feed = Feed(index, ranks, spare_bytes - main_feed.lent, cache)
        if feed.caches:
            feed.memory = feed.reserved
            main_feed.lent += feed.memory
        else:
            feed = Feed(index, ranks, min(memory, 2 * SLACK_BYTES), cache)
        feeds.append(feed)
    return feeds
