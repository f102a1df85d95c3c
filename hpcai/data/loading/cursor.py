"""Reads chosen samples from storage on one rank, without the others."""

from __future__ import annotations

import bisect
import collections
import threading
from collections.abc import Iterator

import numpy as np

from hpcai.common.xp import Array
from hpcai.data.loading import columns as columnar
from hpcai.data.loading.columns import Rows
from hpcai.data.loading.index import SourceIndex
from hpcai.data.loading.reading import Piece, num_rows, read_block, stored_columns

ARRAY_BYTES = 500
"""The approximate overhead of an array object."""


class BlockCursor:
    """Random access to the samples in storage, with a FIFO cache of pieces of blocks.

    It remembers its place in the latest block, so ascending requests read each block once.
    """

    def __init__(self, index: SourceIndex):
        self._index = index
        self._lock = threading.Lock()
        self._unread: Iterator[Piece] = iter(())
        self._position = 0
        """The number of the next sample that `_unread` yields."""
        self._cached = collections.OrderedDict[int, Rows]()
        """The cached pieces by the number of their first sample, oldest first."""
        self._cached_starts: list[int] = []
        self._cached_bytes = 0

    def take(self, ids: Array, max_bytes: int) -> Rows:
        """Return the samples with these numbers.

        Args:
            ids: ascending sample numbers.
            max_bytes: the size limit of the cache, not counting the latest piece.
        """
        parts = []
        with self._lock:
            while len(ids):
                sample = int(ids[0])
                start, rows = self._find(sample) or self._read(sample, max_bytes)
                count = np.searchsorted(ids, start + num_rows(rows))
                parts.append(columnar.take_rows(rows, ids[:count] - start))
                ids = ids[count:]
        return columnar.concat_rows(parts or [columnar.blank_rows(stored_columns(self._index), 0)])

    def _find(self, sample: int) -> tuple[int, Rows] | None:
        """Return (first sample, rows) of the cached piece that contains a sample, if any."""
        pieces_before = bisect.bisect(self._cached_starts, sample)
        if pieces_before:
            start = self._cached_starts[pieces_before - 1]
            if sample < start + num_rows(self._cached[start]):
                return start, self._cached[start]
        return None

    def _read(self, sample: int, max_bytes: int) -> tuple[int, Rows]:
        """Read and cache the piece that contains a sample, and return (first sample, rows)."""
        while self._cached_bytes > max_bytes:
            start, rows = self._cached.popitem(last=False)
            self._cached_starts.remove(start)
            self._cached_bytes -= _footprint(rows)

        block = int(np.searchsorted(self._index.starts, sample, "right")) - 1
        block_start, block_stop = self._index.starts[block : block + 2].tolist()
        stop = self._position
        self._position = 0  # so that a call after an error starts anew
        if not block_start < stop <= sample:  # `_unread` is in another block, or past the sample
            self._unread = read_block(self._index, block)
            stop = block_start
        while stop <= sample:
            rows, _ = next(self._unread)
            start = stop
            stop += num_rows(rows)
        if stop == block_stop:
            list(self._unread)  # runs the block's last checks, and closes its file
        self._position = stop

        self._cached[start] = rows
        bisect.insort(self._cached_starts, start)
        self._cached_bytes += _footprint(rows)
        return start, rows


def _footprint(rows: Rows) -> int:
    """Estimate the bytes that a cached piece takes."""
    return columnar.nbytes_of(rows) + ARRAY_BYTES * len(rows)
