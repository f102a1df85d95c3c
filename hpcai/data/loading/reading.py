"""Divides the blocks of an epoch among the ranks, and reads this rank's part ahead on threads."""

from __future__ import annotations

import collections
import heapq
from collections.abc import Iterable
from concurrent.futures import Future, ThreadPoolExecutor
from typing import NamedTuple

import numpy as np

from hpcai.core.text import in_bytes
from hpcai.core.xp import Array
from hpcai.data.loading import columns as forms
from hpcai.data.loading.columns import FileColumn, Rows
from hpcai.data.loading.index import REMOTE_THREADS, Broken, SourceIndex
from hpcai.data.loading.order import run_bounds
from hpcai.data.node_cache import once_per_node
from hpcai.errors import DataError

TASK_BYTES, TASK_BLOCKS = 2 << 20, 128
"""Small blocks are read together, up to about these bytes or this many."""

LOCAL_THREADS = 2

PLAN_BYTES_PER_BLOCK = 100
"""About the memory that dividing a window takes."""

INTACT = FileColumn("\0intact", "numbers", np.dtype(np.bool_))
"""With skip_broken rows have this column too. It is false for the rows that stand in for those of a broken block."""


class ReadPlan(NamedTuple):
    """The tasks of a window. A task is some neighboring blocks, which one rank reads.

    Attributes:
        blocks: the window's blocks.
        cuts, row_starts, byte_starts: where each task begins and the last ends, in blocks, in samples, and about in bytes.
        owners: the rank that reads each task.
    """

    blocks: Array
    cuts: Array
    row_starts: Array
    byte_starts: Array
    owners: Array

    def tasks_of(self, rank: int) -> list[int]:
        """Return the numbers of a rank's tasks."""
        return list(np.flatnonzero(self.owners == rank).tolist())

    def blocks_of(self, task: int) -> Array:
        """Return a task's blocks."""
        return self.blocks[self.cuts[task] : self.cuts[task + 1]]

    def size_of(self, task: int) -> int:
        """Return about the bytes of a task."""
        return int(self.byte_starts[task + 1] - self.byte_starts[task])


Piece = tuple[Rows, list[tuple[int, Broken]]]
"""The rows of a task, and its broken blocks with their numbers."""


def stored_columns(index: SourceIndex) -> tuple[FileColumn, ...]:
    """Return the columns of the rows that `read_blocks` returns."""
    return (*index.columns, INTACT) if index.format.options.skip_broken else index.columns


def read_blocks(index: SourceIndex, blocks: Iterable[int]) -> Piece:
    """Return the rows of these blocks. Raises: StorageError; DataError for a broken block, unless the options skip it."""
    parts, broken, size, skips = [], [], 0, index.format.options.skip_broken
    for block in blocks:
        rows, count = index.read(block), int(index.rows[block])
        if not isinstance(rows, (dict, Broken)):
            *_, rows = rows
        if not isinstance(rows, Broken):
            parts.append(rows | {INTACT.name: np.ones(count, np.bool_)} if skips else rows)
        elif skips:
            parts.append(forms.blank(stored_columns(index), count))
            broken.append((block, rows))
        else:
            raise rows.error()
        if (size := size + forms.size_of(parts[-1])) > 2 * index.format.options.block_limit + TASK_BYTES:
            raise DataError(
                f"{index.describe(int(index.starts[block]))}: expected samples that take about as much memory as their file "
                f"states, got {in_bytes(size)} in a few blocks; allow more memory"
            )
    return forms.joined(parts), broken


def _tasks(rows: Array, sizes: Array, blocks: Array, ranks: Array, loads: Array) -> Array:
    """Cut blocks into tasks, and give each to the rank that has read least. ranks: ascending by `loads`, their bytes so far.

    Returns: in one array the ranks' new loads, and the last four arrays of a ReadPlan; `owners` is padded with a 0.
    """
    weights = np.maximum(sizes[blocks], TASK_BYTES // TASK_BLOCKS)
    cuts = run_bounds((np.cumsum(weights) - weights // 2) // TASK_BYTES)
    row_starts = np.concatenate([[0], np.cumsum(rows[blocks])])[cuts]
    byte_starts = np.concatenate([[0], np.cumsum(sizes[blocks])])[cuts]
    heap = list(zip(loads.tolist(), ranks.tolist(), strict=True))
    owners = []
    for size in np.diff(byte_starts).tolist():
        load, owner = heap[0]
        heapq.heapreplace(heap, (load + size, owner))
        owners.append(owner)
    load_of = {rank: load for load, rank in heap}
    new_loads = [load_of[rank] for rank in ranks.tolist()]
    return np.concatenate([new_loads, cuts, row_starts, byte_starts, owners, [0]])


class ReadAhead:
    """The tasks of windows in their order. Each task goes to the rank that has read least, and all ranks compute the same.

    windows: the blocks of each. ahead: a rank reads further while it has fewer bytes than this that `result` has not returned.
    """

    def __init__(self, index: SourceIndex, windows: Iterable[Array], rank: int, size: int, ahead: int):
        self._index, self._rank, self._ahead = index, rank, ahead
        self._loads = np.zeros(size, np.int64)
        self._windows = iter(windows)
        self._planned = collections.deque[ReadPlan]()
        self._waiting = collections.deque[tuple[int, Array]]()
        self._started = collections.deque[tuple[int, Future[Piece]]]()
        self._started_bytes = 0
        is_remote = index.shards[0].files[0].is_remote
        self._pool = ThreadPoolExecutor(REMOTE_THREADS if is_remote else LOCAL_THREADS, "hpcai-read")

    def _divide(self, blocks: Array) -> ReadPlan:
        ranks = np.argsort(self._loads, kind="stable")[: len(blocks)]  # the others have read too much to get a task
        arguments = self._index.rows, self._index.sizes, blocks, ranks, self._loads[ranks]
        packed = once_per_node(_tasks, *arguments, nbytes=PLAN_BYTES_PER_BLOCK * len(blocks))
        self._loads[ranks] = packed[: len(ranks)]
        cuts, row_starts, byte_starts, owners = packed[len(ranks) :].reshape(4, -1)
        return ReadPlan(blocks, cuts, row_starts, byte_starts, owners[:-1])

    def _plan(self) -> bool:
        """Divide the next window. Return whether there was one."""
        blocks = next(self._windows, None)
        if blocks is None:
            return False
        plan = self._divide(blocks)
        self._planned.append(plan)
        self._waiting.extend((plan.size_of(task), plan.blocks_of(task)) for task in plan.tasks_of(self._rank))
        return True

    def start(self) -> None:
        """Start as many of this rank's tasks as `ahead` allows."""
        while self._started_bytes < self._ahead and (self._waiting or self._plan()):
            if self._waiting:
                size, blocks = self._waiting.popleft()
                self._started.append((size, self._pool.submit(read_blocks, self._index, blocks.tolist())))
                self._started_bytes += size

    def next_window(self) -> ReadPlan:
        """Return all ranks' tasks of the next window."""
        if not self._planned:
            self._plan()
        return self._planned.popleft()

    def result(self) -> Piece:
        """Wait for this rank's next task, and return its rows. Raises: as `read_blocks`."""
        self.start()
        size, future = self._started.popleft()
        self._started_bytes -= size
        return future.result()

    def close(self) -> None:
        """Drop the tasks that have not begun."""
        self._pool.shutdown(wait=False, cancel_futures=True)
        self._started.clear()
