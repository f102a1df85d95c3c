"""Samples that the ranks hold together: each rank puts the blocks that it has read into its node's shared memory.

A rank gathers samples of its own node straight from there. It gets those of other nodes by messages from one rank of each,
for many batches at a time.
"""

from __future__ import annotations

import collections
import functools
import operator
import pickle
from collections.abc import Sequence
from typing import Any

import numpy as np

from hpcai.core.text import in_bytes
from hpcai.core.xp import Array
from hpcai.data.loading import columns as forms
from hpcai.data.loading import lazy_arrow
from hpcai.data.loading.columns import FileColumn, Rows
from hpcai.data.loading.index import Broken
from hpcai.data.loading.ranks import ALIGNMENT, LoaderRanks, NodeBuffer
from hpcai.data.loading.reading import INTACT, ReadAhead, ReadPlan
from hpcai.errors import DataError

ROUND_BYTES = 256 << 20
"""The bytes that a rank reads between two meetings of all ranks, so that none waits long enough to count as stalled."""


class SampleStore:
    """The rows of some tasks, numbered in the order of the tasks. Collective.

    bytes_per_rank: about the most that a rank will hold. limit: the bytes beyond which a rank stops reading with an error.
    """

    def __init__(self, ranks: LoaderRanks, columns: Sequence[FileColumn], bytes_per_rank: int, limit: int):
        self._ranks, self._columns, self._limit = ranks, columns, limit
        self._memory = NodeBuffer(ranks, bytes_per_rank)
        self._memory.warn_if_private("samples, which other ranks must fetch by messages,")
        self.is_shared = self._memory.is_whole
        """Whether every rank addresses all rows, so that `fetch` is not collective."""
        self._has_cells = any(column.kind != "numbers" for column in columns)
        self._servers = self._choose_servers()
        self._rows: Rows = {}

    def _choose_servers(self) -> Array:
        """Return for each rank the one that this rank asks for the rows which it has read: one for each node."""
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
        """Hold the reader's next window in place of the present rows, and return its broken blocks. Collective."""
        self._rows = {}
        plan = self._plan = reader.next_window()
        pieces, broken = self._read(reader, plan)
        is_local = self._servers == self._ranks.rank
        local_tasks = np.flatnonzero(is_local[plan.owners])
        self._local_starts = plan.row_starts[local_tasks]
        counts = plan.row_starts[local_tasks + 1] - self._local_starts
        self._slots = np.cumsum(counts) - counts
        if self._ranks.size == 1 and len(local_tasks) == 1:
            self._rows = pieces[0]
        else:
            lengths = self._content_lengths(pieces, local_tasks)
            arrays = self._allocate(int(counts.sum()), lengths.sum(0))
            content_starts = np.cumsum(lengths, 0) - lengths
            self._ranks.on_all(lambda: self._write(arrays, pieces, local_tasks, content_starts))
            self._rows = {name: parts[0] if len(parts) == 1 else forms.of_buffers(*parts) for name, parts in arrays.items()}
        reader.start()
        return broken

    def _read(self, reader: ReadAhead, plan: ReadPlan) -> tuple[dict[int, Rows], list[tuple[int, Broken]]]:
        """Return this rank's rows by task, and the broken blocks of all ranks. Collective."""
        pieces: dict[int, Rows] = {}
        broken: list[tuple[int, Broken]] = []
        waiting = collections.deque(plan.tasks_of(self._ranks.rank))
        held = 0

        def read_until(stop: int) -> None:
            nonlocal held
            while waiting and plan.byte_starts[waiting[0]] < stop:
                task = waiting.popleft()
                pieces[task], blocks = reader.result()
                broken.extend(blocks)
                held += forms.size_of(pieces[task])
                if held > self._limit:
                    raise DataError(
                        f"expected samples that take about as much memory as their files state, got more than "
                        f"{in_bytes(self._limit)} on one rank; allow more memory, or give cache=False and a smaller shuffle"
                    )

        step = ROUND_BYTES * self._ranks.size
        for start in range(0, int(plan.byte_starts[-1]) + 1, step):
            self._ranks.on_all(functools.partial(read_until, start + step))  # after this no rank uses the old rows
        if self._columns[-1] is INTACT:
            return pieces, list(self._ranks.allreduce_object(dict(broken), operator.or_).items())
        return pieces, broken

    def _content_lengths(self, pieces: dict[int, Rows], local_tasks: Array) -> Array:
        """Return the bytes of the cells of each local task and column; 0 for columns of numbers. Collective."""
        lengths = np.zeros((len(local_tasks), len(self._columns)), np.int64)
        if not self._has_cells:
            return lengths
        own = np.zeros((len(pieces), len(self._columns)), np.int64)
        for row, piece in zip(own, pieces.values(), strict=True):
            for i, column in enumerate(self._columns):
                if column.kind != "numbers":
                    row[i] = len(forms.buffers(piece[column.name])[1])
        on_node = self._ranks.allgather_on_node((list(pieces), own))
        for rank, (tasks, rank_lengths) in zip(self._ranks.node_ranks, on_node, strict=True):
            if self._servers[rank] == self._ranks.rank:
                lengths[np.searchsorted(local_tasks, tasks)] = rank_lengths
        return lengths

    def _allocate(self, count: int, content_bytes: Array) -> dict[str, list[Array]]:
        """Return the arrays of each column in the node's memory: its numbers, or the arguments of `of_buffers`."""
        shapes: dict[str, list[tuple[Any, tuple[int, ...]]]] = {
            column.name: [(column.dtype, (count, *column.shape))]
            if column.kind == "numbers"
            else [(np.dtype(np.int64), (count + 1,)), (np.dtype(np.uint8), (length,)), (np.dtype(np.bool_), (count,))]
            for column, length in zip(self._columns, content_bytes.tolist(), strict=True)
        }
        sizes = [dtype.itemsize * int(np.prod(shape)) for parts in shapes.values() for dtype, shape in parts]
        ends = np.cumsum([0, *(-(-size // ALIGNMENT) * ALIGNMENT for size in sizes)]).tolist()
        buffer, starts = self._memory.array(ends[-1] + ALIGNMENT), iter(ends)
        return {
            name: [np.ndarray(shape, dtype, buffer, next(starts)) for dtype, shape in parts] for name, parts in shapes.items()
        }

    def _write(self, arrays: dict[str, list[Array]], pieces: dict[int, Rows], local_tasks: Array, content_starts: Array) -> None:
        """Move this rank's pieces into the arrays. Each is freed at once, so the rank never holds its part twice."""

        def put(array: Array, start: int, values: Array) -> None:
            self._memory.reserve(array[start : start + len(values)])
            array[start : start + len(values)] = values

        moved = 0
        for parts in arrays.values():
            if len(parts) > 1:
                put(parts[0], 0, np.zeros(1, np.int64))
        for task in [*pieces]:
            piece = pieces.pop(task)
            number = np.searchsorted(local_tasks, task)
            slot = self._slots[number]
            for (name, parts), start in zip(arrays.items(), content_starts[number], strict=True):
                if len(parts) == 1:
                    put(parts[0], slot, piece[name])
                else:
                    offsets, content = forms.buffers(piece[name])
                    put(parts[0], slot + 1, offsets[1:] + start)
                    put(parts[1], start, content)
                    put(parts[2], slot, piece[name].is_null().to_numpy(zero_copy_only=False))
            if (moved := moved + forms.size_of(piece)) > 2 * ROUND_BYTES:
                moved = 0
                lazy_arrow.release_unused()

    def fetch(self, numbers: Array) -> Rows:
        """Return a copy of these rows. Collective unless `is_shared`; each rank asks for its own rows."""
        if self.is_shared:
            return forms.taken(self._rows, numbers)
        rank = self._ranks.rank
        tasks = np.searchsorted(self._plan.row_starts, numbers, "right") - 1
        sources = self._servers[self._plan.owners[tasks]]
        by_source = np.argsort(sources, kind="stable")
        asked, firsts = np.unique(sources[by_source], return_index=True)
        requests = dict(zip(asked.tolist(), np.split(numbers[by_source], firsts[1:]), strict=False))
        received = self._ranks.alltoall({source: wanted.tobytes() for source, wanted in requests.items() if source != rank})
        replies = self._ranks.alltoall(
            {source: pickle.dumps(self._local(np.frombuffer(wanted, np.int64)), 5) for source, wanted in received.items()}
        )
        parts = [self._local(wanted) if source == rank else pickle.loads(replies[source]) for source, wanted in requests.items()]
        places = np.empty_like(by_source)
        places[by_source] = np.arange(len(by_source))
        return forms.taken(forms.joined(parts or [forms.blank(self._columns, 0)]), places)

    def _local(self, numbers: Array) -> Rows:
        tasks = np.searchsorted(self._local_starts, numbers, "right") - 1
        return forms.taken(self._rows, numbers - self._local_starts[tasks] + self._slots[tasks])
