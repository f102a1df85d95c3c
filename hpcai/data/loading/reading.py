"""Divides the blocks of an epoch among the ranks, and reads this rank's part ahead on threads."""

from __future__ import annotations

import collections
import functools
import heapq
import itertools
import threading
from collections.abc import Callable, Iterable, Iterator, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any, NamedTuple

import numpy as np

from hpcai.common import progress
from hpcai.common.xp import Array
from hpcai.data.loading import columns as columnar
from hpcai.data.loading.columns import FileColumn, Rows
from hpcai.data.loading.formats.format import even_blocks
from hpcai.data.loading.index import REMOTE_THREADS, Broken, SourceIndex
from hpcai.data.loading.order import run_bounds
from hpcai.data.node_cache import once_per_node
from hpcai.ops.threads import use_all_cpus

TASK_BYTES = 2 << 20
TASK_BLOCKS = 128
"""Small blocks are read together, up to about these bytes or this many."""

LOCAL_THREADS = 2

FIXED_WORKING_BYTES = 32 << 20
"""The memory that reading may take beyond a rank's limit."""

MAX_ARRAYS = 8192
"""A task concatenates its parts once they have this many arrays, each with up to 1 kB overhead."""

TESTED_AT_ONCE = 1 << 16
"""The chunk size for testing whether a block has any sample to keep."""

PLAN_BYTES_PER_BLOCK = 100
"""About the memory that dividing a window takes."""

INTACT = FileColumn("\0intact", "numbers", np.dtype(np.bool_))
"""With skip_broken rows have this column too.

It is false for the rows that stand in for broken ones.
"""

NUMBER = FileColumn("\0number", "numbers", np.dtype(np.int64))
"""If only some rows of a window are kept, this extra column has their numbers in the window."""

Keep = Callable[[Array], Array]
"""keep(numbers) returns for each of these samples of a window whether to keep it."""


class ReadPlan(NamedTuple):
    """The tasks of a window. A task is some neighboring blocks, which one rank reads.

    Attributes:
        blocks: the window's blocks.
        cuts: the tasks' boundaries in `blocks`.
        row_starts: the same boundaries in samples.
        byte_starts: the same boundaries in bytes, approximately.
        owners: the rank that reads each task.
    """

    blocks: Array
    cuts: Array
    row_starts: Array
    byte_starts: Array
    owners: Array

    def tasks_of(self, rank: int) -> list[int]:
        """Return the numbers of a rank's tasks."""
        return np.flatnonzero(self.owners == rank).tolist()

    def blocks_of(self, task: int) -> Array:
        """Return a task's blocks."""
        return self.blocks[self.cuts[task] : self.cuts[task + 1]]

    def size_of(self, task: int) -> int:
        """Return about the bytes of a task."""
        return int(self.byte_starts[task + 1] - self.byte_starts[task])


Piece = tuple[Rows, list[tuple[int, Broken]]]
"""Some rows of a task, and the broken parts among them as (first sample, part)."""


def stored_columns(index: SourceIndex) -> tuple[FileColumn, ...]:
    """Return the columns of the rows that `read_block` yields."""
    return (*index.columns, INTACT) if index.format.options.skip_broken else index.columns


def read_block(index: SourceIndex, block: int) -> Iterator[Piece]:
    """Yield a block's rows in pieces.

    Raises: StorageError; DataError for a broken part, unless the options skip it.
    """
    skips = index.format.options.skip_broken
    parts = index.read(block)
    if skips:
        first_part = next(parts)
        # A block is skipped entirely, since its parts depend on the memory. So read it to its end
        # first, keeping only the last part.
        (last_part,) = collections.deque(parts, maxlen=1) or [first_part]
        if isinstance(last_part, Broken):
            yield from _placeholders(index, block, last_part)
            return
        parts = iter([first_part]) if last_part is first_part else index.read(block)
    start = int(index.starts[block])
    for rows in parts:
        progress.advance()
        if isinstance(rows, Broken):
            raise rows.error()
        reasons = rows.pop(columnar.REASONS, ())
        broken_rows = np.flatnonzero(reasons).tolist() if len(reasons) else []
        broken = [
            (start + row, Broken(index.describe(start + row), reasons[row], samples=1))
            for row in broken_rows
        ]
        if skips:
            rows[INTACT.name] = np.ones(num_rows(rows), np.bool_)
            rows[INTACT.name][broken_rows] = False
        elif broken:
            _, first_broken = broken[0]
            raise first_broken.error()
        start += num_rows(rows)
        yield rows, broken


def _placeholders(index: SourceIndex, block: int, broken: Broken) -> Iterator[Piece]:
    """Yield blank rows in place of a broken block, so that later samples keep their numbers."""
    columns = stored_columns(index)
    for count in even_blocks(int(index.rows[block]), sum(column.width for column in columns)):
        yield columnar.blank_rows(columns, count), [(int(index.starts[block]), broken)]


def num_rows(rows: Mapping[str, Any]) -> int:
    """Return the number of rows."""
    return len(next(iter(rows.values())))


def _read_kept(index: SourceIndex, blocks: list[int], start: int, keep: Keep) -> Iterator[Piece]:
    """Yield the rows to keep, and read no block without any.

    start: the number of the first row in its window.
    """
    for block in blocks:
        stop = start + int(index.rows[block])
        chunks = (
            np.arange(first, min(first + TESTED_AT_ONCE, stop))
            for first in range(start, stop, TESTED_AT_ONCE)
        )
        if any(keep(numbers).any() for numbers in chunks):
            for rows, broken in read_block(index, block):
                numbers = np.arange(start, start + num_rows(rows))
                start += len(numbers)
                numbered = rows | {NUMBER.name: numbers}
                yield columnar.take_rows(numbered, np.flatnonzero(keep(numbers))), broken
        start = stop


def _coalesce(pieces: Iterable[Piece]) -> Iterator[Piece]:
    """Yield the same rows, with small pieces joined."""
    parts: list[Rows] = []
    broken: list[tuple[int, Broken]] = []
    size = 0
    for rows, broken_parts in pieces:
        parts.append(rows)
        broken += broken_parts
        size += columnar.nbytes_of(rows)
        is_full = size > 2 * TASK_BYTES
        if is_full or len(parts) * len(rows) > MAX_ARRAYS:
            parts = [columnar.concat_rows(parts)]
        if is_full:
            yield parts.pop(), broken
            broken = []
            size = 0
    if parts:
        yield columnar.concat_rows(parts), broken


def working_bytes(index: SourceIndex) -> int:
    """Estimate the peak memory of reading one block."""
    size = int(index.sizes.max())
    if index.format.streams_blocks:
        size = min(size, index.format.part_bytes(index.columns))
    return 2 * size


def _prefetch_threads(index: SourceIndex) -> int:
    """Return how many threads can prefetch within a quarter of a rank's memory; possibly 0."""
    budget = max(FIXED_WORKING_BYTES, index.format.options.block_limit // 2)
    wanted = REMOTE_THREADS if index.shards[0].files[0].is_remote else LOCAL_THREADS
    return min(wanted, budget // working_bytes(index))


def _assign_tasks(
    rows: Array, sizes: Array, scale: float, blocks: Array, ranks: Array, loads: Array
) -> Array:
    """Group blocks into tasks, and greedily give each to the rank that has read the fewest bytes.

    Args:
        rows, sizes: the samples and the bytes of all blocks of the index.
        scale: the fraction of the bytes that will be kept.
        blocks: the blocks to divide.
        ranks: the candidate ranks, ascending by `loads`.
        loads: the bytes that each of them has read so far.

    Returns: one array, which a node can share: the ranks' new loads, then the last four arrays of a
        ReadPlan, with `owners` padded by a 0.
    """
    sizes = np.ceil(sizes[blocks] * scale).astype(np.int64)
    weights = np.maximum(sizes, TASK_BYTES // TASK_BLOCKS)
    # A block belongs to the task in which its midpoint falls.
    cuts = run_bounds((np.cumsum(weights) - weights // 2) // TASK_BYTES)
    row_starts = np.concatenate([[0], np.cumsum(rows[blocks])])[cuts]
    byte_starts = np.concatenate([[0], np.cumsum(sizes)])[cuts]
    heap = list(zip(loads.tolist(), ranks.tolist(), strict=True))
    owners = []
    for size in np.diff(byte_starts).tolist():
        load, owner = heap[0]
        heapq.heapreplace(heap, (load + size, owner))
        owners.append(owner)
    load_of = {rank: load for load, rank in heap}
    new_loads = [load_of[rank] for rank in ranks.tolist()]
    return np.concatenate([new_loads, cuts, row_starts, byte_starts, owners, [0]])


class _StartedTask(NamedTuple):
    """A task that has been submitted to the thread pool.

    Attributes:
        size: its expected bytes.
        prefetched: the pieces that the thread reads, each with its bytes.
        rest: the pieces for which the thread had no room.
    """

    size: int
    prefetched: Future[collections.deque[tuple[Piece, int]]]
    rest: Iterator[Piece]


class ReadAhead:
    """Divides windows into read tasks, and prefetches those of this rank.

    Each task goes to the rank that has read the least, and all ranks compute the same plan.

    Args:
        windows: the blocks of each window.
        ahead: the number of bytes to prefetch.
        keep: chooses the rows; by default all.
        scale: the expected bytes of the kept rows, as a multiple of the index's sizes.
    """

    def __init__(
        self,
        index: SourceIndex,
        windows: Iterable[Array],
        rank: int,
        size: int,
        ahead: int,
        keep: Keep | None = None,
        scale: float = 1.0,
    ):
        self._index = index
        self._rank = rank
        self._ahead = max(ahead, 1)
        self._keep = keep
        self._scale = scale
        self._loads = np.zeros(size, np.int64)
        self._windows = iter(windows)
        self._planned = collections.deque[ReadPlan]()
        self._waiting = collections.deque[tuple[ReadPlan, int]]()
        self._started = collections.deque[_StartedTask]()
        self._expected_bytes = 0
        self._prefetched_bytes = 0
        self._lock = threading.Lock()
        threads = _prefetch_threads(index)
        self._prefetches = threads > 0
        self._pool = ThreadPoolExecutor(max(1, threads), "hpcai-read", use_all_cpus)

    def _divide(self, blocks: Array) -> ReadPlan:
        """Assign the reading of these blocks to the ranks that have the least to read so far."""
        # There is at most one task per block, so ranks with higher loads cannot get any.
        ranks = np.argsort(self._loads, kind="stable")[: len(blocks)]
        arguments = (
            self._index.rows,
            self._index.sizes,
            self._scale,
            blocks,
            ranks,
            self._loads[ranks],
        )
        packed = once_per_node(_assign_tasks, *arguments, nbytes=PLAN_BYTES_PER_BLOCK * len(blocks))
        self._loads[ranks] = packed[: len(ranks)]
        cuts, row_starts, byte_starts, owners = packed[len(ranks) :].reshape(4, -1)
        return ReadPlan(blocks, cuts, row_starts, byte_starts, owners[:-1])

    def _plan_next_window(self) -> bool:
        """Divide the next window. Return whether there was one."""
        blocks = next(self._windows, None)
        if blocks is None:
            return False
        plan = self._divide(blocks)
        self._planned.append(plan)
        self._waiting.extend((plan, task) for task in plan.tasks_of(self._rank))
        return True

    def start(self) -> None:
        """Start as many of this rank's tasks as `ahead` allows."""
        while self._expected_bytes < self._ahead and (self._waiting or self._plan_next_window()):
            if self._waiting:
                plan, task = self._waiting.popleft()
                pieces = _coalesce(self._read(plan, task))
                future = self._pool.submit(self._prefetch, pieces)
                self._started.append(_StartedTask(plan.size_of(task), future, pieces))
                self._expected_bytes += plan.size_of(task)

    def _read(self, plan: ReadPlan, task: int) -> Iterator[Piece]:
        """Return a lazy iterator over the pieces of a task."""
        blocks = plan.blocks_of(task).tolist()
        if self._keep is None:
            return itertools.chain.from_iterable(
                map(functools.partial(read_block, self._index), blocks)
            )
        return _read_kept(self._index, blocks, int(plan.row_starts[task]), self._keep)

    def _prefetch(self, pieces: Iterator[Piece]) -> collections.deque[tuple[Piece, int]]:
        """Read pieces while there is room for them, by their real sizes."""
        prefetched = collections.deque[tuple[Piece, int]]()
        while self._prefetches and self._prefetched_bytes < self._ahead:
            piece = next(pieces, None)
            if piece is None:
                break
            rows, _ = piece
            size = columnar.nbytes_of(rows)
            prefetched.append((piece, size))
            with self._lock:
                self._prefetched_bytes += size
        return prefetched

    def next_window(self) -> ReadPlan:
        """Return all ranks' tasks of the next window."""
        if not self._planned:
            self._plan_next_window()
        return self._planned.popleft()

    def pieces(self) -> Iterator[Piece]:
        """Yield the pieces of this rank's next task. Raises: as `read_block`."""
        progress.advance()
        self.start()
        task = self._started.popleft()
        self._expected_bytes -= task.size
        prefetched = task.prefetched.result()
        while prefetched:
            piece, size = prefetched.popleft()
            with self._lock:
                self._prefetched_bytes -= size
            yield piece
        yield from task.rest

    def close(self) -> None:
        """Stop reading."""
        self._prefetches = False
        self._pool.shutdown(wait=False, cancel_futures=True)
        self._started.clear()
