"""Turns an index into this rank's shares of the batches of an epoch, from a cache of all samples or
window by window.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import closing, suppress
from typing import NamedTuple

import numpy as np

from hpcai.comm.algorithms.schedule import ceil_div
from hpcai.core import log
from hpcai.core.text import counted, in_bytes
from hpcai.core.xp import Array
from hpcai.data.loading import columns as forms
from hpcai.data.loading import order, reading
from hpcai.data.loading.columns import Rows
from hpcai.data.loading.cursor import BlockCursor
from hpcai.data.loading.index import Broken, SourceIndex
from hpcai.data.loading.order import OrderWindow
from hpcai.data.loading.ranks import LoaderRanks
from hpcai.data.loading.reading import NUMBER, TASK_BYTES, ReadAhead, stored_columns
from hpcai.data.loading.store import MAX_TRANSIT_BYTES, SampleStore, StoreFull, release_freed_memory
from hpcai.errors import DataError

WINDOW_BYTES = 256 << 20
WINDOW_BLOCKS = 16
"""By default a window has these bytes, or this many blocks if they are larger, but at most a
quarter of a rank's memory.
"""

ORDERED_BYTES = 8 << 20
"""Without shuffling a window has these bytes for each rank."""

CACHE_SHARE = 0.8
"""The part of the ranks' memory that a cache may take. The rest is for reading and for batches."""

ALLOCATOR_FACTOR = 1.5
"""Rows that have just been read take up to this many times their size."""

SLACK_BYTES = 2 * TASK_BYTES
"""A store may pass a rank's limit by this much, since ranks get whole tasks."""

RUN_BYTES = 1 << 20
MESSAGE_RUN_BYTES = 8 << 20
RUN_BATCHES = 1024
"""A rank gathers about these bytes at a time, on one node and on several, in at most this many
batches.
"""

Cut = Callable[[int], tuple[int, int]]
"""cut(n) returns where this rank's share of a global batch of n samples starts and stops."""


class Share(NamedTuple):
    """This rank's part of a global batch.

    ids: its samples' numbers, if asked for; total: the samples of the global batch.
    """

    rows: Rows
    ids: Array
    total: int


class _HeldSpan(NamedTuple):
    """The positions from start to stop of an epoch, all in one window, and the store that now has
    their samples.
    """

    start: int
    stop: int
    window: OrderWindow
    store: SampleStore


class Feed:
    """The samples of an index on these ranks. The order never depends on how they are held.

    Args:
        memory: the bytes that each rank may use.
        cache: whether to keep all samples if they fit.
        lent: the part of `memory` that other feeds use.

    Attributes:
        caches: whether all samples are kept. It becomes false if they turn out too large.
        broken: the parts that were found broken, by their first samples.
    """

    def __init__(
        self, index: SourceIndex, ranks: LoaderRanks, memory: int, cache: bool, lent: int = 0
    ):
        self.index = index
        self.ranks = ranks
        self.memory = memory
        self.lent = lent
        self._has_media = any(column.kind in forms.MEDIA for column in index.columns)
        self._imbalance = int(index.sizes.max()) if ranks.size > 1 else 0
        self._working_bytes = max(0, reading.working_bytes(index) - reading.FIXED_WORKING_BYTES)
        self.caches = cache and index.size / ranks.size + self._imbalance <= CACHE_SHARE * (
            memory - lent
        )
        self.broken: dict[int, Broken] = {}
        self._cache: SampleStore | None = None
        self._cursor = BlockCursor(index)
        self._has_warned = False

    def replace(self, index: SourceIndex, ranks: LoaderRanks) -> Feed:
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
        size = min(self.memory / 4, max(WINDOW_BYTES, WINDOW_BLOCKS * index.sizes.mean()))
        return max(1, min(int(size / index.size * index.samples), index.samples))

    def needed_bytes(self, window: int) -> int:
        """Return about the part of `memory` that a rank uses if this many samples are shuffled
        together.
        """
        if self.caches:
            size = (self.index.size / self.ranks.size + self._imbalance) / CACHE_SHARE
        else:
            load = self._load(
                window / self.index.samples * self.index.size or self._ordered_bytes()
            )
            size = load + ALLOCATOR_FACTOR * (load + self._ahead(load))
        return min(int(size) + 1 + self._working_bytes, self.memory)

    @property
    def _room(self) -> int:
        """The bytes that a rank has for samples."""
        own = self.memory - self.lent
        return max(own - self._working_bytes, own // 4, 1)

    def _load(self, size: float) -> int:
        """Return about the most that one rank gets of blocks with these bytes."""
        return int(min(size, size / self.ranks.size + self._imbalance))

    def _ahead(self, load: int) -> int:
        """Return the bytes that a rank reads ahead of windows of which it holds `load` bytes."""
        wanted = max(load, 4 * ORDERED_BYTES, 4 * int(self.index.sizes.mean()))
        left = int((self._room - load) / ALLOCATOR_FACTOR) - load
        if self._has_media:
            left -= self._room // 4  # for the batches that are decoded ahead
        return min(wanted, self._room // 4, max(left, self._room // 16), self.index.size)

    def _ordered_bytes(self) -> int:
        """Return the size of a window without shuffling."""
        if self.caches:
            return self.index.size + 1
        per_rank = max(ORDERED_BYTES, int(self.index.sizes.mean()))
        if self.ranks.size == 1:
            per_rank = TASK_BYTES // 2  # a window of one task is not copied into the store
        return max(1, min(per_rank, self._room // 4)) * self.ranks.size

    def cache(self) -> SampleStore | None:
        """Return the store of all samples, which the first call reads; None if they are not cached.

        Collective.
        """
        if self.caches and self._cache is None:
            self._cache = self._read(order.unshuffled(len(self.index.rows)))
            self.caches = self._cache is not None
        return self._cache

    def release(self) -> None:
        """Free the samples, which the next use reads again. Not collective, but all ranks call it."""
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
        """Return a store with the rows of these blocks; None if they don't fit.

        keep, scale: see ReadAhead. Collective.
        """
        columns = (
            stored_columns(self.index) if keep is None else (*stored_columns(self.index), NUMBER)
        )
        load = int(scale * self._load(self.index.sizes[blocks].sum()))
        if load > max(self._room // 4, SLACK_BYTES):
            release_freed_memory()
        ahead = min(max(self._room // 16, 2 * SLACK_BYTES), MAX_TRANSIT_BYTES)
        store = SampleStore(self.ranks, columns, load, self._room - self._room // 16 + SLACK_BYTES)
        reader = ReadAhead(
            self.index, [blocks], self.ranks.rank, self.ranks.size, ahead, keep, scale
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
        cut: Cut,
        with_ids: bool,
    ) -> Iterator[Share]:
        """Yield this rank's share of each global batch from position `start` to `stop` of an epoch.

        Collective: all ranks advance alike, unless one node caches all samples. window: see
        order.windows.
        """
        batches = range(start, stop, batch)
        parts: list[Share] = []  # a batch may have samples of several spans
        with closing(self._spans(seed, epoch, window, start, stop)) as spans:
            for span in spans:
                for part, ends_batch in self._parts(span, seed, batches, cut, with_ids):
                    parts.append(part)
                    if ends_batch:
                        share = _joined(parts)
                        parts.clear()
                        yield share

    def _parts(
        self, span: _HeldSpan, seed: int, batches: range, cut: Cut, with_ids: bool
    ) -> Iterator[tuple[Share, bool]]:
        """Yield this rank's samples in a span for each batch that touches it, and whether the batch
        ends there.

        batches: the positions at which the global batches start.
        """
        window = span.window
        is_cache = span.store is self._cache
        permuted = order.permutation(window.stop - window.start, seed, window.stream)
        ids_of = order.numbering(self.index.starts, window.blocks)
        batch = batches.step
        first = span.start - (span.start - batches.start) % batch
        run = batch * self._batches_per_fetch(span.store, batch)
        for run_start in range(first, span.stop, run):
            starts = np.arange(run_start, min(run_start + run, span.stop), batch)
            totals = np.minimum(batch, batches.stop - starts)
            own = starts[:, None] + cut(batch)
            own[-1] = starts[-1:] + cut(int(totals[-1]))  # only the last batch may be short
            own_starts, own_stops = own.clip(span.start, span.stop).T

            numbers = permuted(order.ranges(own_starts, own_stops) - window.start)
            ids = ids_of(numbers) if with_ids or is_cache else numbers
            rows = span.store.fetch(ids if is_cache else numbers)

            done = 0
            for start, total, count in zip(
                starts.tolist(), totals.tolist(), (own_stops - own_starts).tolist(), strict=True
            ):
                part = slice(done, done + count)
                done += count
                share = Share(
                    {name: values[part] for name, values in rows.items()}, ids[part], total
                )
                yield share, start + total <= span.stop

    def _batches_per_fetch(self, store: SampleStore, batch: int) -> int:
        share_bytes = max(store.row_bytes, NUMBER.width) * ceil_div(batch, self.ranks.size)
        run_bytes = min(RUN_BYTES if store.is_shared else MESSAGE_RUN_BYTES, self.memory / 32)
        return max(1, min(int(run_bytes / share_bytes), RUN_BATCHES))

    def _spans(
        self, seed: int, epoch: int, length: int, start: int, stop: int
    ) -> Generator[_HeldSpan]:
        """Hold the positions from start to stop in turn: in the cache, else by windows while they
        fit, else in passes.
        """
        cache = self.cache()
        windows = order.windows(
            self.index.rows, self.index.sizes, seed, epoch, length, self._ordered_bytes()
        )
        windows = [
            window for window in windows if max(window.start, start) < min(window.stop, stop)
        ]
        with closing((cache for _ in windows) if cache else self._stream(windows)) as stores:
            for window in windows:
                first = max(window.start, start)
                last = min(window.stop, stop)
                if store := next(stores, None):
                    yield _HeldSpan(first, last, window, store)
                else:
                    yield from self._passes(window, seed, first, last)

    def _stream(self, windows: Sequence[OrderWindow]) -> Generator[SampleStore]:
        """Yield a store with each window, and read the next meanwhile.

        End early unless there is room for that.
        """
        load = self._load(max(self.index.sizes[window.blocks].sum() for window in windows))
        ahead = self._ahead(load)
        # The next window is read while the store still has the present one.
        limit = math.ceil((self._room - ALLOCATOR_FACTOR * ahead) / (1 + ALLOCATOR_FACTOR))
        if load > limit:
            return
        store = SampleStore(
            self.ranks, stored_columns(self.index), load, limit + SLACK_BYTES, is_reused=True
        )
        reader = ReadAhead(
            self.index,
            (window.blocks for window in windows),
            self.ranks.rank,
            self.ranks.size,
            ahead,
        )
        with closing(store), closing(reader), suppress(StoreFull):
            for _ in windows:
                self.broken.update(store.fill(reader))
                if self._has_media and self._room < WINDOW_BYTES:
                    release_freed_memory()  # decoding uses another allocator than reading
                yield store

    def _passes(self, window: OrderWindow, seed: int, start: int, stop: int) -> Iterator[_HeldSpan]:
        """Read a window as often as the memory requires.

        Each pass keeps only the samples of the next positions.
        """
        samples = window.stop - window.start
        size = int(self.index.sizes[window.blocks].sum())
        capacity = CACHE_SHARE * self._room
        count = samples
        if self._load(size) > capacity:
            count = max(1, int(samples * capacity / self._load(size + samples * NUMBER.width)))
        while start < stop:
            end = min(start + count, stop)
            if count == samples:
                store = self._read(window.blocks)
            else:
                self._warn_of_passes(window)
                keep = order.between(
                    samples, seed, window.stream, start - window.start, end - window.start
                )
                store = self._read(window.blocks, keep, count / samples)
            if store is not None:
                with closing(store):
                    yield _HeldSpan(start, end, window, store)
                start = end
            elif count > 1:
                count = ceil_div(count, 2)
            else:
                raise DataError(
                    f"{self.index.name}: expected samples of at most {in_bytes(self._room)} each, "
                    "got a larger one; allow more memory, or read fewer columns"
                )

    def _warn_of_passes(self, window: OrderWindow) -> None:
        if self.ranks.rank == 0 and not self._has_warned:
            self._has_warned = True
            log.warn(
                f"{self.index.name}: a window of {counted(window.stop - window.start, 'sample')} "
                f"does not fit into {in_bytes(self.memory)} a rank, so it is read in several "
                "passes; the order stays the same, and more memory would be faster"
            )

    def peek(self, ids: Array, keep: bool = False) -> Rows:
        """Return these samples without the other ranks: from the cache if it is on this node, else
        from storage.

        keep: whether the latest blocks stay in half of the memory, for calls that don't ascend.
        """
        if self._cache is not None and self._cache.is_shared:
            return self._cache.fetch(ids)
        by_id = np.argsort(ids, kind="stable")
        rows = self._cursor.take(ids[by_id], self._room // 2 if keep else 0)
        return forms.taken(rows, np.argsort(by_id))


def _joined(parts: Sequence[Share]) -> Share:
    if len(parts) == 1:
        return parts[0]
    return Share(
        forms.joined([part.rows for part in parts]),
        np.concatenate([part.ids for part in parts]),
        parts[0].total,
    )


def feeds_within(
    indexes: Sequence[SourceIndex], ranks: LoaderRanks, memory: int, cache: bool = True
) -> list[Feed]:
    """Return feeds that together keep to one limit. Not collective.

    The first is held and shuffled as if it were alone. The others are for `peek`, and are cached if
    they fit into what it leaves.
    """
    first = Feed(indexes[0], ranks, memory, cache)
    spare = memory - first.reserved
    feeds = [first]
    for index in indexes[1:]:
        feed = Feed(index, ranks, spare - first.lent, cache)
        if feed.caches:
            feed.memory = feed.reserved
            first.lent += feed.memory
        else:
            feed = Feed(index, ranks, min(memory, 2 * SLACK_BYTES), cache)
        feeds.append(feed)
    return feeds
