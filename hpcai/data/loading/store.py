"""A distributed sample store: each rank puts the blocks it reads into its node's shared memory.

A rank gathers samples of its own node straight from there. It gets those of other nodes by messages
from one rank of each, for many batches at a time.
"""

from __future__ import annotations

import contextlib
import ctypes
import mmap
import operator
import pickle
from collections.abc import Sequence
from typing import Any

import numpy as np

from hpcai.comm import ALIGNMENT, NodeBuffer, WorkGroup
from hpcai.common.integers import round_up
from hpcai.common.xp import Array
from hpcai.data.loading import columns as columnar
from hpcai.data.loading import lazy_arrow
from hpcai.data.loading.columns import FileColumn, Rows
from hpcai.data.loading.index import Broken
from hpcai.data.loading.reading import INTACT, NUMBER, ReadAhead, ReadPlan, num_rows
from hpcai.errors import DataError

MAX_TRANSIT_BYTES = 512 << 20
"""The maximum that a rank prefetches for a store, or holds twice while it fills one."""

MIN_MAPPED_BYTES = 1 << 18
"""Smaller pieces are not worth pages of their own."""

HUGE_PAGE_BYTES = 2 << 20

RELEASE_BYTES = 8 << 20
"""The fewest freed bytes that are worth giving back to the system."""


class StoreFull(DataError):
    """The rows take more memory than a store may have."""


class SampleStore:
    """The rows of some read tasks, numbered in the order of the tasks. Collective.

    Args:
        bytes_per_rank: an estimate of the most that a rank will hold.
        limit: a rank that reads more bytes than this raises StoreFull.
        is_reused: whether it is filled several times. A rank then needs more than twice the limit.
        in_order: whether each row is fetched at most once, in ranges. One rank then copies none.
    """

    def __init__(
        self,
        ranks: WorkGroup,
        columns: Sequence[FileColumn],
        bytes_per_rank: int,
        limit: int,
        is_reused: bool = False,
        in_order: bool = False,
    ):
        self._ranks = ranks
        self._columns = columns
        self._expected = bytes_per_rank
        self._limit = limit
        self._has_gaps = columns[-1] is NUMBER
        """Whether only some rows of a window are kept, each with its number."""
        self._skips_broken = INTACT in columns
        self._is_reused = is_reused
        self._keeps_pieces = in_order and ranks.size == 1
        self._pieces: list[Rows] = []
        self._headroom = 0
        """The bytes that this rank may hold twice while it moves its rows into the store."""
        self.row_bytes = 0.0
        """The mean size of the rows, on the rank where it is largest."""
        self._memory = NodeBuffer(ranks, bytes_per_rank)
        self._memory.warn_if_private("samples, which other ranks must fetch by messages,")
        self.is_shared = self._memory.spans_all_ranks
        """Whether every rank addresses all rows, so that `fetch` is not collective."""
        self._has_cells = any(column.kind != "numbers" for column in columns)
        self._servers = self._choose_servers()
        self._rows: Rows = {}

    def _choose_servers(self) -> Array:
        """Return, for each rank r, the rank to ask for the rows that r has read: one per node."""
        ranks = self._ranks
        _, local_rank = ranks.layout.locate(ranks.rank)
        servers = np.arange(ranks.size)
        for members in ranks.layout.nodes:
            sharing = self._memory.sharing(members)
            if sharing:
                servers[list(sharing)] = sharing[local_rank % len(sharing)]
        servers[list(self._memory.group)] = ranks.rank
        return servers

    def fill(self, reader: ReadAhead) -> list[tuple[int, Broken]]:
        """Hold the reader's next window in place of the present rows, and return its broken parts.

        Collective.
        """
        self._rows = {}
        self._pieces = []
        plan = self._plan = reader.next_window()
        pieces, broken = self._read(reader, plan)
        is_local = self._servers == self._ranks.rank
        local_tasks = np.flatnonzero(is_local[plan.owners])
        self._local_starts = plan.row_starts[local_tasks]
        counts, lengths = self._measure(pieces, local_tasks)
        self._slots = np.cumsum(counts) - counts
        if self._keeps_pieces:
            self._pieces = [rows for parts in pieces.values() for rows in parts]
        elif self._ranks.size == 1 and len(pieces) == 1 and len(pieces[0]) == 1:
            self._rows = pieces[0][0]  # a single piece needs no copy
        else:
            arrays = self._allocate(int(counts.sum()), lengths.sum(0))
            content_starts = np.cumsum(lengths, 0) - lengths
            self._ranks.on_all(lambda: self._write(arrays, pieces, local_tasks, content_starts))
            self._rows = {
                name: parts[0] if len(parts) == 1 else columnar.from_buffers(*parts)
                for name, parts in arrays.items()
            }
        self._numbers = self._rows.pop(NUMBER.name, None)
        reader.start()
        return broken

    def _read(
        self, reader: ReadAhead, plan: ReadPlan
    ) -> tuple[dict[int, list[Rows]], list[tuple[int, Broken]]]:
        """Return this rank's rows by task, and the broken parts of all ranks. Collective."""
        pieces: dict[int, list[Rows]] = {}
        broken: list[tuple[int, Broken]] = []

        def read() -> int:
            """Read this rank's tasks into `pieces` and `broken`, and return the bytes held."""
            held_bytes = 0
            for task in plan.tasks_of(self._ranks.rank):
                pieces[task] = []
                for rows, broken_parts in reader.pieces():
                    broken.extend(broken_parts)
                    held_bytes += columnar.nbytes_of(rows)
                    if held_bytes > self._limit:
                        raise StoreFull("the samples take more memory than their files state")
                    # Near the limit, avoid the overhead of Arrow's allocator.
                    is_tight = (
                        not self._is_reused and 3 * max(held_bytes, self._expected) > self._limit
                    )
                    pieces[task].append(_copy_to_mmap(rows) if is_tight else rows)
            return held_bytes

        try:
            held_bytes = self._ranks.on_all(read)  # after this no rank uses the old rows
        except StoreFull:
            pieces.clear()  # the traceback would keep them
            raise
        count = sum(num_rows(rows) for parts in pieces.values() for rows in parts)
        self.row_bytes = self._ranks.allreduce_object(held_bytes / max(count, 1), max)
        if self._is_reused:
            self._headroom = 2 * self._limit
        else:
            self._headroom = max(RELEASE_BYTES, (self._limit - held_bytes) // 2)
        if self._skips_broken:
            return pieces, list(self._ranks.allreduce_object(dict(broken), operator.or_).items())
        return pieces, broken

    def _measure(self, pieces: dict[int, list[Rows]], local_tasks: Array) -> tuple[Array, Array]:
        """Return the number of rows of each local task, and its bytes in each column. Collective.

        The bytes are 0 for columns of numbers, whose size follows from the number of rows.
        """
        counts = np.diff(self._plan.row_starts)[local_tasks]
        lengths = np.zeros((len(local_tasks), len(self._columns)), np.int64)
        if not self._has_cells and not self._has_gaps:
            return counts, lengths
        local_counts = [sum(map(num_rows, parts)) for parts in pieces.values()]
        local_lengths = np.zeros((len(pieces), len(self._columns)), np.int64)
        for row, parts in zip(local_lengths, pieces.values(), strict=True):
            for i, column in enumerate(self._columns):
                if column.kind != "numbers":
                    row[i] = sum(len(columnar.buffers(part[column.name])[1]) for part in parts)
        on_node = self._ranks.allgather_on_node((list(pieces), local_counts, local_lengths))
        for rank, measured in zip(self._ranks.node_ranks, on_node, strict=True):
            tasks, rank_counts, rank_lengths = measured
            if self._servers[rank] == self._ranks.rank:
                positions = np.searchsorted(local_tasks, tasks)
                counts[positions] = rank_counts
                lengths[positions] = rank_lengths
        return counts, lengths

    def _allocate(self, count: int, content_bytes: Array) -> dict[str, list[Array]]:
        """Allocate each column in the node's memory.

        A column of numbers gets one array. Others get three: offsets, content and a null mask.
        """
        shapes: dict[str, list[tuple[Any, tuple[int, ...]]]] = {}
        for column, length in zip(self._columns, content_bytes.tolist(), strict=True):
            if column.kind == "numbers":
                shapes[column.name] = [(column.dtype, (count, *column.shape))]
            else:
                shapes[column.name] = [
                    (np.dtype(np.int64), (count + 1,)),
                    (np.dtype(np.uint8), (length,)),
                    (np.dtype(np.bool_), (count,)),
                ]
        sizes = [
            round_up(dtype.itemsize * int(np.prod(shape)), ALIGNMENT)
            for parts in shapes.values()
            for dtype, shape in parts
        ]
        ends = np.cumsum([0, *sizes]).tolist()
        size = ends[-1] + ALIGNMENT
        is_private = len(self._memory.group) == 1
        if is_private and min(size, len(sizes) * HUGE_PAGE_BYTES) > self._headroom:
            buffer = _mmap_small_pages(size)  # the first row would take a huge page for each column
        else:
            buffer = self._memory.array(size)
        starts = iter(ends)
        return {
            name: [np.ndarray(shape, dtype, buffer, next(starts)) for dtype, shape in parts]
            for name, parts in shapes.items()
        }

    def _write(
        self,
        arrays: dict[str, list[Array]],
        pieces: dict[int, list[Rows]],
        local_tasks: Array,
        content_starts: Array,
    ) -> None:
        """Move this rank's pieces into the arrays.

        Each is freed at once, so the rank never holds its part twice.
        """

        def put(array: Array, start: int, values: Array) -> None:
            target = array[start : start + len(values)]
            self._memory.reserve(target)
            target[...] = values

        headroom = min(self._headroom, MAX_TRANSIT_BYTES)
        moved_bytes = 0
        for parts in arrays.values():
            if len(parts) > 1:
                all_offsets, _, _ = parts
                put(all_offsets, 0, np.zeros(1, np.int64))  # each piece adds only its end offsets
        for task, task_pieces in pieces.items():
            local_task = np.searchsorted(local_tasks, task)
            slot = int(self._slots[local_task])
            starts = content_starts[local_task].tolist()
            while task_pieces:
                piece = task_pieces.pop(0)
                for i, (name, parts) in enumerate(arrays.items()):
                    if len(parts) == 1:
                        put(parts[0], slot, piece[name])
                        continue
                    all_offsets, all_content, null_mask = parts
                    offsets, content = columnar.buffers(piece[name])
                    put(all_offsets, slot + 1, offsets[1:] + starts[i])
                    put(all_content, starts[i], content)
                    put(null_mask, slot, columnar.null_mask(piece[name]))
                    starts[i] += len(content)
                slot += num_rows(piece)
                moved_bytes += columnar.nbytes_of(piece)
                if moved_bytes > headroom:
                    moved_bytes = 0
                    release_freed_memory()

    def close(self) -> None:
        """Free the memory, whoever still refers to this store."""
        self._rows = {}
        self._pieces = []
        self._numbers = None
        del self._memory

    def fetch(self, numbers: Array) -> Rows:
        """Return these rows, which the caller may change.

        Collective unless `is_shared`; each rank asks for its own rows.
        """
        if self._keeps_pieces:
            return self._fetch_range(numbers)
        if self.is_shared:
            return self._fetch_local(numbers)
        # Group the requested rows by the rank that serves them.
        rank = self._ranks.rank
        tasks = np.searchsorted(self._plan.row_starts, numbers, "right") - 1
        sources = self._servers[self._plan.owners[tasks]]
        by_source = np.argsort(sources, kind="stable")
        servers, group_starts = np.unique(sources[by_source], return_index=True)
        groups = np.split(numbers[by_source], group_starts[1:])
        requests = dict(zip(servers.tolist(), groups, strict=False))

        # Exchange the requests, then the rows.
        received = self._ranks.alltoall(
            {source: wanted.tobytes() for source, wanted in requests.items() if source != rank}
        )
        replies = self._ranks.alltoall(
            {
                source: pickle.dumps(self._fetch_local(np.frombuffer(wanted, np.int64)), protocol=5)
                for source, wanted in received.items()
            }
        )
        parts = [
            self._fetch_local(wanted) if source == rank else pickle.loads(replies[source])
            for source, wanted in requests.items()
        ]

        # Restore the requested order.
        inverse = np.empty_like(by_source)
        inverse[by_source] = np.arange(len(by_source))
        return columnar.take_rows(
            columnar.concat_rows(parts or [self._fetch_local(numbers)]), inverse
        )

    def _fetch_range(self, numbers: Array) -> Rows:
        """Return consecutive rows, as views if they lie in one piece of writable arrays."""
        parts = []
        for rows in self._pieces:
            inside = numbers[slice(*numbers.searchsorted((0, num_rows(rows))))]
            numbers = numbers - num_rows(rows)
            if not len(inside):
                continue
            if all(isinstance(cells, np.ndarray) and cells.flags.carray for cells in rows.values()):
                parts.append({name: rows[name][inside[0] : inside[-1] + 1] for name in rows})
            else:
                parts.append(columnar.take_rows(rows, inside))
        return columnar.concat_rows(parts or [columnar.blank_rows(self._columns, 0)])

    def _fetch_local(self, numbers: Array) -> Rows:
        """Return a copy of rows that this rank's memory holds, by their numbers in the window."""
        if self._numbers is not None:
            return columnar.take_rows(self._rows, np.searchsorted(self._numbers, numbers))
        if self.is_shared:
            return columnar.take_rows(self._rows, numbers)
        # This memory holds only some tasks; `_slots` has the row at which each begins in it.
        tasks = np.searchsorted(self._local_starts, numbers, "right") - 1
        return columnar.take_rows(
            self._rows, numbers - self._local_starts[tasks] + self._slots[tasks]
        )


def _mmap_small_pages(size: int) -> Array:
    """Return `size` bytes of private memory without huge pages, unmapped when freed."""
    pages = mmap.mmap(-1, size, mmap.MAP_PRIVATE)
    with contextlib.suppress(AttributeError, OSError):  # a system without huge pages
        pages.madvise(mmap.MADV_NOHUGEPAGE)
    return np.frombuffer(pages, np.uint8)


def _copy_to_mmap(rows: Rows) -> Rows:
    """Return a copy that takes no more than its size and is unmapped when freed.

    Arrow's allocator takes up to half more.
    """
    size = columnar.nbytes_of(rows)
    if size < MIN_MAPPED_BYTES:
        return rows
    # A column has at most three arrays, each of which may need padding.
    unused = _mmap_small_pages(size + 3 * ALIGNMENT * len(rows))

    def copy_array(array: Array) -> Array:
        nonlocal unused
        copy: Array = np.ndarray(array.shape, array.dtype, unused)
        copy[...] = array
        unused = unused[round_up(array.nbytes, ALIGNMENT) :]
        return copy

    def copy_cells(cells: Any) -> Any:
        offsets, content = columnar.buffers(cells)
        return columnar.from_buffers(
            copy_array(offsets), copy_array(content), columnar.null_mask(cells)
        )

    return {
        name: copy_array(values) if isinstance(values, np.ndarray) else copy_cells(values)
        for name, values in rows.items()
    }


def release_freed_memory() -> None:
    """Give the memory that Arrow's allocator and glibc's keep for reuse back to the system."""
    lazy_arrow.release_unused()
    if malloc_trim := getattr(ctypes.CDLL(None), "malloc_trim", None):
        malloc_trim(ctypes.c_size_t(0))
