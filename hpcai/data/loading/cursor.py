"""Reads chosen samples from storage on one rank, without the others."""

from __future__ import annotations

import bisect
import collections
import threading
from collections.abc import Iterator

import numpy as np

from hpcai.core.xp import Array
from hpcai.data.loading import columns as forms
from hpcai.data.loading.columns import Rows
from hpcai.data.loading.index import SourceIndex
from hpcai.data.loading.reading import Piece, count_of, read_block, stored_columns

ARRAY_BYTES = 500
"""About the memory of an array beside its values."""


class BlockCursor:
    """Keeps the latest pieces of blocks, and its place in the latest block, so that ascending calls
    read each block once.
    """

    def __init__(self, index: SourceIndex):
        self._index = index
        self._lock = threading.Lock()
        self._unread: Iterator[Piece] = iter(())
        self._position = 0
        self._kept = collections.OrderedDict[int, Rows]()
        """The pieces by their first samples, oldest first."""
        self._kept_starts: list[int] = []
        self._kept_bytes = 0

    def take(self, ids: Array, max_bytes: int) -> Rows:
        """Return the samples with these ascending numbers.

        max_bytes: of the pieces to keep beside the latest.
        """
        parts = []
        with self._lock:
            while len(ids):
                start, rows = self._find(int(ids[0])) or self._read(int(ids[0]), max_bytes)
                count = np.searchsorted(ids, start + count_of(rows))
                parts.append(forms.taken(rows, ids[:count] - start))
                ids = ids[count:]
        return forms.joined(parts or [forms.blank(stored_columns(self._index), 0)])

    def _find(self, sample: int) -> tuple[int, Rows] | None:
        if before := bisect.bisect(self._kept_starts, sample):
            start = self._kept_starts[before - 1]
            if sample < start + count_of(self._kept[start]):
                return start, self._kept[start]
        return None

    def _read(self, sample: int, max_bytes: int) -> tuple[int, Rows]:
        """Return the piece with a sample, after the number of its first one."""
        while self._kept_bytes > max_bytes:
            start, rows = self._kept.popitem(last=False)
            self._kept_starts.remove(start)
            self._kept_bytes -= _footprint(rows)

        block = int(np.searchsorted(self._index.starts, sample, "right")) - 1
        block_start, block_stop = self._index.starts[block : block + 2].tolist()
        stop = self._position
        self._position = 0  # so that a call after an error starts anew
        if not block_start < stop <= sample:
            self._unread = read_block(self._index, block)
            stop = block_start
        while stop <= sample:
            rows, _ = next(self._unread)
            start = stop
            stop += count_of(rows)
        if stop == block_stop:
            list(self._unread)  # runs the block's last checks, and closes its file
        self._position = stop

        self._kept[start] = rows
        bisect.insort(self._kept_starts, start)
        self._kept_bytes += _footprint(rows)
        return start, rows


def _footprint(rows: Rows) -> int:
    return forms.size_of(rows) + ARRAY_BYTES * len(rows)
