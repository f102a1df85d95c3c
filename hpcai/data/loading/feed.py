"""Turns an index into this rank's shares of the batches of an epoch, from a cache of all samples or window by window."""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import numpy as np

from hpcai.core.text import counted, in_bytes
from hpcai.core.xp import Array
from hpcai.data.loading import columns as forms
from hpcai.data.loading import order
from hpcai.data.loading.columns import Rows
from hpcai.data.loading.index import Broken, SourceIndex
from hpcai.data.loading.ranks import LoaderRanks
from hpcai.data.loading.reading import TASK_BYTES, ReadAhead, read_blocks, stored_columns
from hpcai.data.loading.store import ROUND_BYTES, SampleStore
from hpcai.data.node_cache import once_per_node
from hpcai.errors import DataError

WINDOW_BYTES, WINDOW_BLOCKS = 256 << 20, 16
"""By default a window has these bytes, or this many blocks if they are larger, but at most a quarter of a rank's memory."""

ORDERED_BYTES = 8 << 20
"""Without shuffling a window has these bytes for each rank."""

CACHE_SHARE = 0.8
"""The part of the ranks' memory that a cache may take. The rest is for reading and for batches."""

RUN_BYTES, MESSAGE_RUN_BYTES, RUN_BATCHES = 1 << 20, 8 << 20, 1024
"""A rank gathers about these bytes at a time, on one node and on several, in at most this many batches."""

Cut = Callable[[int], tuple[int, int]]
"""cut(n) returns where this rank's share of a global batch of n samples starts and stops."""


class Share(NamedTuple):
    """This rank's part of a global batch. ids: its samples' numbers, if asked for; total: the samples of the global batch."""

    rows: Rows
    ids: Array
    total: int


class Feed:
    """The samples of an index on these ranks. memory: the bytes that each rank may use; cache: whether to keep all if they fit.

    broken: the blocks that were found broken, by their numbers.
    """

    def __init__(self, index: SourceIndex, ranks: LoaderRanks, memory: int, cache: bool):
        self.index, self.ranks, self.memory = index, ranks, memory
        self.caches = cache and self._fits(index.size)
        self.broken: dict[int, Broken] = {}
        self._cache: SampleStore | None = None
        self._recent = functools.lru_cache(2)(functools.partial(_block, index))

    def _fits(self, size: float) -> bool:
        return bool(size / self.ranks.size + self.index.sizes.max() * (self.ranks.size > 1) <= CACHE_SHARE * self.memory)

    @property
    def reserved(self) -> int:
        """About the bytes that a rank holds between two batches: its part of the cache, or a window and the next one."""
        size = self.index.size / self.ranks.size
        return int(size if self.caches else min(2 * size, self.memory / 2))

    def default_window(self) -> int:
        """Return the number of samples to shuffle together: all if they are cached."""
        size = min(self.memory / 4, max(WINDOW_BYTES, WINDOW_BLOCKS * self.index.sizes.mean()))
        return (
            self.index.samples
            if self.caches
            else max(1, min(int(size / self.index.size * self.index.samples), self.index.samples))
        )

    def require_window(self, window: int, origin: str) -> None:
        """Raise DataError if the ranks cannot hold a window of this many samples. origin: begins the message."""
        size = min(window, self.index.samples) * self.index.size / self.index.samples
        if not self.caches and size / self.ranks.size > CACHE_SHARE * self.memory:
            raise DataError(
                f"{origin} shuffles {counted(min(window, self.index.samples), 'sample')} together, which need "
                f"{in_bytes(size / CACHE_SHARE)}, but {counted(self.ranks.size, 'rank')} may use "
                f"{in_bytes(self.memory * self.ranks.size)}; allow more memory, or take more nodes"
            )

    def _store(self, size: float) -> SampleStore:
        per_rank = int(size / self.ranks.size + self.index.sizes.max())
        return SampleStore(self.ranks, stored_columns(self.index), per_rank, 2 * self.memory)

    def cache(self) -> SampleStore | None:
        """Return the store of all samples, which the first call reads; None if they are not cached. Collective."""
        if self.caches and self._cache is None:
            store, blocks = self._store(self.index.size), order.unshuffled(len(self.index.rows))
            reader = ReadAhead(self.index, [blocks], self.ranks.rank, self.ranks.size, 2 * ROUND_BYTES)
            try:
                self.broken.update(store.fill(reader))
            finally:
                reader.close()
            self._cache = store
        return self._cache

    def release(self) -> None:
        """Free the cache, which the next use reads again. All ranks call this."""
        self._cache = None

    def shares(
        self, seed: int, epoch: int, window: int, start: int, stop: int, batch: int, cut: Cut, with_ids: bool
    ) -> Iterator[Share]:
        """Yield this rank's share of each global batch from position `start` to `stop` of an epoch.

        Collective: all ranks advance alike, unless one node caches all samples. window: see order.windows.
        """
        index, cache = self.index, self.cache()
        per_rank = max(ORDERED_BYTES, int(index.sizes.mean()))
        ordered = index.size + 1 if cache else max(1, min(per_rank, self.memory // 4) * self.ranks.size)
        if self.ranks.size == 1 and not cache:  # a window of one task is not copied into the store
            ordered = min(ordered, TASK_BYTES // 2)
        windows = order.windows(index.rows, index.sizes, seed, epoch, window, ordered)
        windows = [part for part in windows if max(part.start, start) < min(part.stop, stop)]
        size = 0 if cache else max((int(index.sizes[part.blocks].sum()) for part in windows), default=0)
        store = cache or self._store(size)
        ahead = min(max(size // self.ranks.size, 4 * per_rank), max(1, self.memory // 4))
        reader = None if cache else ReadAhead(index, (part.blocks for part in windows), self.ranks.rank, self.ranks.size, ahead)
        share_bytes = index.size / index.samples * -(-batch // self.ranks.size)
        run_bytes = min(RUN_BYTES if store.is_shared else MESSAGE_RUN_BYTES, self.memory / 32)
        run = batch * max(1, min(int(run_bytes / share_bytes), RUN_BATCHES))
        open_parts: list[tuple[Rows, Array]] = []  # of a batch that began in an earlier window
        try:
            for part in windows:
                if reader is not None:
                    self.broken.update(store.fill(reader))
                permuted, ids_of = order.permutation(part.stop - part.start, seed, part.stream), self._numbering(part.blocks)
                at = max(part.start, start)
                while at < min(part.stop, stop):
                    first = at - (at - start) % batch
                    end = min(part.stop, stop, first + run)
                    firsts = np.arange(first, end, batch)
                    totals = np.minimum(batch, stop - firsts)
                    bounds = np.where((totals == batch)[:, None], cut(batch), cut(int(totals[-1]))) + firsts[:, None]
                    begins, ends = np.clip(bounds, at, end).T
                    numbers = permuted(order.ranges(begins, ends) - part.start)
                    ids = ids_of(numbers) if with_ids or cache else numbers
                    rows, cuts = store.fetch(ids if cache else numbers), [0, *np.cumsum(ends - begins).tolist()]
                    for i, total in enumerate(totals.tolist()):
                        own = slice(cuts[i], cuts[i + 1])
                        share, share_ids = {name: values[own] for name, values in rows.items()}, ids[own]
                        if first + i * batch + total > end:
                            open_parts.append((share, share_ids))
                            continue
                        if open_parts:
                            share = forms.joined([*(earlier for earlier, _ in open_parts), share])
                            share_ids, open_parts = np.concatenate([*(earlier for _, earlier in open_parts), share_ids]), []
                        yield Share(share, share_ids, total)
                    at = end
        finally:
            if reader is not None:
                reader.close()

    def _numbering(self, blocks: Array) -> Callable[[Array], Array]:
        """Return the function that gives the samples' numbers in the index for their numbers within these blocks."""
        starts, shifts = once_per_node(_shifts, self.index.starts, blocks, nbytes=4 * blocks.nbytes).reshape(2, -1)
        if len(shifts) == 1:
            return lambda numbers: numbers + shifts[0]
        return lambda numbers: numbers + shifts[np.searchsorted(starts, numbers, "right") - 1]

    def peek(self, ids: Array) -> Rows:
        """Return these samples without the other ranks: from the cache if it is on this node, else from storage."""
        if self._cache is not None and self._cache.is_shared:
            return self._cache.fetch(ids)
        by_id = np.argsort(ids, kind="stable")
        blocks, firsts = np.unique(np.searchsorted(self.index.starts, ids[by_id], "right") - 1, return_index=True)
        parts: list[Any] = [
            forms.taken(self._recent(block), part - self.index.starts[block])
            for block, part in zip(blocks.tolist(), np.split(ids[by_id], firsts[1:]), strict=False)
        ]
        return forms.taken(forms.joined(parts or [forms.blank(stored_columns(self.index), 0)]), np.argsort(by_id))


def feeds_within(indexes: Sequence[SourceIndex], ranks: LoaderRanks, memory: int, cache: bool = True) -> list[Feed]:
    """Return feeds that together keep to one limit. Each gets the memory that those before it leave. Not collective."""
    feeds = []
    for index in indexes:
        feeds.append(Feed(index, ranks, memory, cache))
        memory -= feeds[-1].reserved
    return feeds


def _shifts(index_starts: Array, blocks: Array) -> Array:
    """Return where each run of consecutive blocks starts among the samples of `blocks`, and then how much later in the index."""
    rows = index_starts[blocks + 1] - index_starts[blocks]
    starts = np.cumsum(rows) - rows
    shifts = index_starts[blocks] - starts
    firsts = order.run_bounds(shifts)[:-1]
    return np.concatenate([starts[firsts], shifts[firsts]])


def _block(index: SourceIndex, block: int) -> Rows:
    return read_blocks(index, [block])[0]
