"""Ranks that do slow work together, such as loading, and share its result on each node."""

from __future__ import annotations

import contextlib
import math
import mmap
import operator
import os
import pickle
import threading
import weakref
from collections.abc import Callable, Mapping, Sequence
from types import SimpleNamespace
from typing import Any, NamedTuple, TypeVar

import numpy as np

from hpcai.comm.base import votes
from hpcai.comm.base.layout import NodeLayout
from hpcai.comm.communicator import Communicator
from hpcai.comm.transport.shared_memory import mapping
from hpcai.comm.watchdog import heartbeat, timeouts
from hpcai.common import log, memory
from hpcai.common.integers import round_up
from hpcai.common.text import counted, format_bytes
from hpcai.common.xp import Array
from hpcai.errors import DataError

T = TypeVar("T")

BROADCAST_BYTES = 1 << 26
"""The bytes that are broadcast between two barriers, so that no rank's wait counts as a stall."""

SHARED_BYTES = 1 << 20
"""The ranks of a node share one copy of a value of at least this size."""

ALIGNMENT = 64

LOADING = "loading the data"
READING = "reading the weights"

_has_warned = threading.Event()
"""Set once this process has warned of ranks that cannot share memory."""


class WorkGroup:
    """The ranks of a communicator; without one, this rank alone. All methods are collective.

    A single rank neither copies nor pickles its values. torch/data/__init__.py has a subclass that
    communicates through a process group of PyTorch.
    """

    def __init__(self, comm: Communicator | None = None):
        self.comm: Any = comm
        self.rank = comm.rank if comm else 0
        self.size = comm.size if comm else 1
        self.layout = comm.layout if comm else NodeLayout([0])
        self._duplicate: Any = None

    @property
    def node_ranks(self) -> Sequence[int]:
        """The ranks of this rank's node. Not collective."""
        return self.layout.nodes[self.layout.node_of(self.rank)]

    def broadcast_object(self, value: T) -> T:
        """Return rank 0's value."""
        return self.comm.broadcast_object(value) if self.size > 1 else value

    def gather_object(self, value: T) -> list[T] | None:
        """Return every rank's value on rank 0, and None on the others."""
        return self.comm.gather_object(value) if self.size > 1 else [value]

    def allreduce_object(self, value: T, combine: Callable[[T, T], T]) -> T:
        """As Communicator.allreduce_object."""
        return self.comm.allreduce_object(value, combine) if self.size > 1 else value

    def allgather_on_node(self, value: T) -> list[T]:
        """Return the value of each rank of this node."""
        if len(self.layout.nodes) == 1:
            return self.comm.allgather_object(value) if self.size > 1 else [value]
        # a rank that is in another call gets an error here, where the node's call would wait
        votes.all_true(self.comm, True)  # called only for that check
        return self.comm.split_by_node().allgather_object(value)

    def broadcast_bytes(self, content: Array, takes_part: bool) -> None:
        """Copy rank 0's bytes into those of the ranks that take part.

        Rank 0 must take part, and `content` has the same length on all ranks.
        """
        receivers = self.comm.split(0 if takes_part else None)
        for start in range(0, len(content), BROADCAST_BYTES):
            if receivers is not None:
                receivers.broadcast(content[start : start + BROADCAST_BYTES])
            self.on_all(lambda: None)  # a barrier at which a signal can end the work

    def alltoallv(self, content: Array, counts: list[int]) -> tuple[Array, Array]:
        """As Communicator.alltoallv of bytes, with `return_counts`.

        It runs on a duplicate communicator, whose scratch memory ends with this group.
        """
        self._duplicate = self._duplicate or self.comm.split(0)
        return self._duplicate.alltoallv(content, counts, return_counts=True)

    def alltoall(self, parts: Mapping[int, bytes]) -> dict[int, Any]:
        """Send each part to the rank that is its key; return the received bytes by sender."""
        if self.size == 1:
            return dict(parts)
        content = np.frombuffer(bytearray().join(parts[rank] for rank in sorted(parts)), np.uint8)
        lengths = [len(parts.get(rank, b"")) for rank in range(self.size)]
        received, counts = self.alltoallv(content, lengths)
        senders = np.flatnonzero(counts).tolist()
        return dict(zip(senders, np.split(received, counts[senders].cumsum()), strict=False))

    def on_all(self, work: Callable[[], T], activity: str = LOADING) -> T:
        """Return this rank's result of `work`.

        If it fails on any rank, all raise the error of the lowest such rank.

        `work` must not call collectives. The ranks wait as long as it makes progress, which rank 0
        shows under the name `activity`.
        """
        if self.size == 1 and heartbeat.is_working():
            return work()
        slow = heartbeat.SlowWork(self, work, self._timeout_s(), activity)
        if self.size == 1:
            slow.run_here(contextlib.nullcontext())
        elif self.comm and self.comm.transport.serves_threads():
            slow.run_here(self.comm.guard.lent())
        else:
            slow.run_on_thread()
        if slow.failure:
            failed_rank, error = slow.failure
            if failed_rank != self.rank:
                raise error
        return slow.result()

    def _timeout_s(self) -> float:
        return min(self.comm.transport.timeout_s if self.comm else math.inf, timeouts.timeout_s())

    def on_root(self, work: Callable[[], T], activity: str = LOADING) -> T:
        """Return rank 0's result of `work`, or raise its error. See `on_all`."""
        return self.broadcast_object(self._on_root_alone(work, activity))

    def _on_root_alone(self, work: Callable[[], T], activity: str) -> Any:
        return self.on_all(work if self.rank == 0 else lambda: None, activity)

    def share(self, work: Callable[[], T], activity: str = LOADING) -> T:
        """Like `on_root`, but each node holds one copy of the result's contiguous arrays.

        No rank may write to them.
        """
        if self.size == 1:
            return self.on_all(work, activity)
        packed = self._on_root_alone(lambda: _pack(work()), activity)
        if packed is not None and packed.nbytes >= SHARED_BYTES:
            received = self.broadcast_object(packed._replace(content=None))
        else:
            received = self.broadcast_object(packed)
        content = received.content
        if content is None:
            content = _broadcast_bytes_to_nodes(self, packed and packed.content, received.nbytes)
        return pickle.loads(
            received.head, buffers=[content[start:stop] for start, stop in received.spans]
        )

    def memory_per_rank(self) -> int:
        """Return the minimum over all ranks of a rank's share of its node's free bytes."""
        return self.allreduce_object(memory.available() // len(self.node_ranks), min)


class _PackedValue(NamedTuple):
    """A pickle with out-of-band buffers.

    Attributes:
        head: the pickle without the bytes of its arrays.
        spans: the (start, stop) of each array in `content`.
        nbytes: the size of `content`.
        content: the arrays' bytes; None if they are sent separately.
    """

    head: bytes
    spans: list[tuple[int, int]]
    nbytes: int
    content: Array | None


def _pack(value: Any) -> _PackedValue:
    """Pickle a value, with its out-of-band buffers aligned in one byte array."""
    buffers: list[pickle.PickleBuffer] = []
    head = pickle.dumps(value, protocol=5, buffer_callback=buffers.append)
    spans = []
    nbytes = 0
    for buffer in buffers:
        stop = nbytes + buffer.raw().nbytes
        spans.append((nbytes, stop))
        nbytes = round_up(stop, ALIGNMENT)
    content = np.zeros(nbytes, np.uint8)
    for (start, stop), buffer in zip(spans, buffers, strict=True):
        content[start:stop] = buffer.raw()
    return _PackedValue(head, spans, nbytes, content)


class NodeBuffer:
    """Bytes that the ranks of each node share. Collective.

    A rank that cannot share, as when /dev/shm has no room for `bytes_per_rank`, gets private
    memory.

    Attributes:
        group: the ranks with the same bytes as this one, ascending.
        spans_all_ranks: whether all ranks have the same bytes.
        private_mask: a bit for each rank that has private memory though its node has other ranks.
    """

    def __init__(self, ranks: WorkGroup, bytes_per_rank: int):
        members = ranks.node_ranks
        node = SimpleNamespace(rank=members.index(ranks.rank), exchange=ranks.allgather_on_node)
        handle = mapping.open_without_name(node)
        if handle >= 0:
            weakref.finalize(self, os.close, handle)
        has_neighbors = len(members) > 1
        can_share = (
            has_neighbors and handle >= 0 and _free_bytes(handle) > bytes_per_rank * len(members)
        )
        private_bit = 1 << ranks.rank if has_neighbors and not can_share else 0
        # the node's first rank keeps the file open until here
        self.private_mask: int = ranks.allreduce_object(private_bit, operator.or_)
        self.group = self.sharing(members) if can_share else (ranks.rank,)
        self.spans_all_ranks = len(self.group) == ranks.size
        self._is_root = ranks.rank == 0
        self._handle = handle if can_share else -1
        self._bytes = np.empty(0, np.uint8)

    def sharing(self, members: Sequence[int]) -> Sequence[int]:
        """Return those of a node's ranks that have the node's bytes."""
        if not self.private_mask:
            return members
        return tuple(member for member in members if not self.private_mask >> member & 1)

    def warn_if_private(self, what: str) -> None:
        """Warn on rank 0, once in a process, if some ranks cannot share.

        what: the data that they then hold.
        """
        if self.private_mask and self._is_root and not _has_warned.is_set():
            _has_warned.set()
            holders = counted(self.private_mask.bit_count(), "rank holds", "ranks hold")
            log.warn(
                f"{mapping.FOLDER} is too small or not shared, so {holders} {what} in private "
                "memory"
            )

    def array(self, size: int) -> Array:
        """Return `size` bytes, at the same place as those of earlier calls.

        Memory is taken only for the bytes in use.

        All ranks of a group ask for the same size, and call `reserve` before they write.
        """
        if size > len(self._bytes):
            capacity = size + size // 4
            if self._handle < 0:
                self._bytes = np.empty(capacity, np.uint8)
            else:
                os.ftruncate(self._handle, capacity)
                self._bytes = np.frombuffer(mmap.mmap(self._handle, capacity), np.uint8)
        return self._bytes[:size]

    def reserve(self, part: Array) -> None:
        """Allocate the pages of a contiguous part of `array`, so that a write cannot SIGBUS."""
        if self._handle >= 0 and part.nbytes:
            try:
                offset = part.ctypes.data - self._bytes.ctypes.data
                os.posix_fallocate(self._handle, offset, part.nbytes)
            except OSError as error:
                needed = format_bytes(len(self._bytes) / 1.25)  # `array` adds a spare quarter
                raise DataError(
                    f"expected room for {needed} of samples in {mapping.FOLDER}: {error.strerror}"
                ) from None


def broadcast_to_nodes(
    comm: Communicator, source: Array | None, shape: tuple[int, ...], dtype: np.dtype
) -> Array:
    """Return rank 0's contiguous array `source` in one copy for each node. Collective.

    Raises: DataError if memory runs out.
    """
    content = None if source is None else source.reshape(-1).view(np.uint8)
    nbytes = math.prod(shape) * dtype.itemsize
    shared = _broadcast_bytes_to_nodes(WorkGroup(comm), content, nbytes)
    return shared.view(dtype).reshape(shape)


def _broadcast_bytes_to_nodes(ranks: WorkGroup, source: Array | None, nbytes: int) -> Array:
    """Give all ranks rank 0's bytes, in one shared copy a node if possible. Collective."""
    shared = NodeBuffer(ranks, nbytes // len(ranks.node_ranks))
    is_writer = shared.group[0] == ranks.rank
    if shared.private_mask:
        ranks.on_all(lambda: _require_room_for_copies(ranks, shared, nbytes))
        shared.warn_if_private(f"a copy of {format_bytes(nbytes)} each")

    def allocate() -> Array:
        target = shared.array(nbytes)
        if is_writer:
            shared.reserve(target)
        if source is not None and ranks.rank == 0:
            target[:] = source
        return target

    target = ranks.on_all(allocate)
    if not shared.spans_all_ranks:
        ranks.broadcast_bytes(target, is_writer)
    return target


def _require_room_for_copies(ranks: WorkGroup, shared: NodeBuffer, nbytes: int) -> None:
    """Raise DataError if this node's copies do not fit, since the OOM killer gives no message."""
    sharing_ranks = len(shared.sharing(ranks.node_ranks))
    copies = len(ranks.node_ranks) - max(0, sharing_ranks - 1)
    free_bytes = memory.available()
    if copies * nbytes > free_bytes:
        raise DataError(
            f"expected room for {format_bytes(nbytes)} in {mapping.FOLDER} of "
            f"{os.uname().nodename}, or for {counted(copies, 'copy', 'copies')} in its memory, "
            f"got {format_bytes(free_bytes)} of free memory; enlarge {mapping.FOLDER}, or start "
            "fewer ranks on a node"
        )


def _free_bytes(handle: int) -> int:
    """Return the free bytes of the file system that holds an open file."""
    status = os.fstatvfs(handle)
    return status.f_bavail * status.f_frsize
