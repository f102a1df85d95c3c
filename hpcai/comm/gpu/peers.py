"""GPU memory that all ranks of a node address: symmetric arrays, and a segment for other arrays.

Each rank allocates its part by a plain cudaMalloc, since an IPC handle names a whole allocation,
and cupy's pool cuts several arrays out of one. The other ranks map it; ranks that are threads of
one process know its address already, and enable peer access between their GPUs. `attach` tests that
data and events arrive; if they do not, arrays go through host memory.
"""

from __future__ import annotations

import math
import os
import weakref
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple, TypeVar

import numpy as np

from hpcai.comm.base import votes
from hpcai.comm.base.protocols import ALIGNMENT, Transport
from hpcai.comm.gpu import memory
from hpcai.comm.transport.shared_memory.pool import BlockPool
from hpcai.comm.watchdog import streams
from hpcai.common.xp import Array, constant
from hpcai.errors import IntegrityError, RankFailed, RankMismatch
from hpcai.ops import native
from hpcai.ops.gpu.device import enable_peer_access

T = TypeVar("T")

SEGMENT_BYTES = 32 << 20
"""The size of each rank's segment, through which arrays pass that are not symmetric."""

PROOF_S = 10.0
"""The timeout of the first events between ranks, for which a driver may have to start."""

_process = os.urandom(16)
"""A token that is equal on ranks that are threads of one process."""


class GpuSetupError(Exception):
    """One rank's GPU or driver has refused an operation. All ranks raise it."""


def run_on_all(transport: Transport, work: Callable[[], T]) -> T:
    """Run `work`, which may fail on some ranks, and return its result. Collective.

    Raises: GpuSetupError on all ranks if `work` failed on any, with the reason of the lowest failed
        rank.
    """
    result = None
    reason = ""
    try:
        result = work()
    except (RankMismatch, RankFailed, IntegrityError):
        raise
    except (RuntimeError, MemoryError, OSError) as error:
        # cupy's errors and StallError are RuntimeErrors
        reason = " ".join(str(error).split()) or type(error).__name__
    local_reason = f"rank {transport.ranks[transport.rank]}: {reason}" if reason else ""
    first_reason = votes.first(transport, local_reason)
    if first_reason:
        raise GpuSetupError(first_reason)
    return result  # type: ignore[return-value]


class _Query:
    """A pollable event, given by its address."""

    def __init__(self, cuda: Any, event: int):
        self._cuda = cuda
        self._event = event

    @property
    def done(self) -> bool:
        """Whether the GPU has reached the event.

        Raises: CUDARuntimeError if the event is invalid or the GPU has failed.
        """
        return streams.completed(self._cuda, self._cuda.eventQuery(self._event))


class GpuBlock(NamedTuple):
    """One allocation of `stride` bytes per rank, with each part's address in this process.

    bases: the same, for kernels. mapped: those that CUDA IPC has opened.
    """

    addresses: Sequence[int]
    stride: int
    bases: Any
    mapped: Sequence[int]

    @property
    def table(self) -> int:
        """The address of `bases`."""
        return int(self.bases.data.ptr)


class RankEvents:
    """One event per rank, by which streams wait for all ranks.

    Each rank records its `own`, the hosts meet, and each stream waits for the `others`. A new
    record replaces the previous one. So the hosts must also meet between that wait and the next.
    """

    def __init__(self, transport: Transport, xp: Any, one_process: bool):
        cuda = xp.cuda.runtime
        self._cuda = cuda
        self.own = run_on_all(
            transport, lambda: xp.cuda.Event(disable_timing=True, interprocess=not one_process)
        )

        def of_other_ranks(value: Any) -> list[Any]:
            values = transport.exchange(value)
            return [other for rank, other in enumerate(values) if rank != transport.rank]

        if one_process:
            self.others = of_other_ranks(self.own.ptr)
        else:
            handle = run_on_all(transport, lambda: cuda.ipcGetEventHandle(self.own.ptr))
            handles = of_other_ranks(handle)
            self.others = run_on_all(transport, lambda: list(map(cuda.ipcOpenEventHandle, handles)))

    def wait_on_host(self, transport: Transport) -> None:
        """Wait on the host for the other ranks' events. Raises: StallError after PROOF_S."""
        for event in self.others:
            streams.synchronize(
                _Query(self._cuda, event), transport, "a proof of events between ranks", PROOF_S
            )


class Peers:
    """The GPUs' memory of the ranks of one node."""

    def __init__(self, transport: Transport, xp: Any, board: Array, last_event: Any):
        """Set up events between the ranks. Collective.

        Args:
            board: shared host memory with a column per rank. Row 0 tells whether a rank has
                unmapped its peers' memory. Rows 1 and 2 are the `locator`'s.
            last_event: follows all work of this rank's calls, and its waits for the others' events.
        """
        self.transport = transport
        self.xp = xp
        self.cuda = xp.cuda.runtime
        self.one_process = len(set(transport.exchange(_process))) == 1
        if self.one_process:  # between processes, opening an IPC handle enables peer access
            devices = transport.exchange(run_on_all(transport, xp.cuda.get_device_id))
            run_on_all(transport, partial(self._enable_access, devices))
        self._last_event = last_event
        self.locator = native.kernels().Locator(
            board[1].ctypes.data, transport.rank, transport.size
        )
        self.ready = RankEvents(transport, xp, self.one_process)
        self.finished = RankEvents(transport, xp, self.one_process)
        self.pool = BlockPool(transport, self._allocate, self._give_back)
        self._segments: GpuBlock | None = None
        self._asked_segments = False
        events = [] if self.one_process else [*self.ready.others, *self.finished.others]
        in_use = last_event, self.pool.blocks, events, (self.ready.own, self.finished.own)
        leave = partial(_release, self.cuda, board[0], transport.rank, *in_use)
        weakref.finalize(self, streams.defer_cleanup, leave).atexit = False
        self.refusal = ""

    def _enable_access(self, devices: Sequence[int]) -> None:
        """Let this rank's kernels address all ranks' GPUs.

        Copies work without peer access, so `prove` would not notice.
        """
        for peer in sorted(set(devices)):
            if not enable_peer_access(self.xp, peer):
                raise RuntimeError(
                    f"GPU {devices[self.transport.rank]} has no peer access to GPU {peer}"
                )

    def take(self, nbytes: int) -> tuple[int, GpuBlock] | None:
        """As `BlockPool.take`. Collective."""
        earlier = self.pool.allocations
        allocation = self.pool.take(nbytes)
        if allocation is not None and allocation[0] <= earlier:
            # Any stream may still work on the array that the block was. A new allocation, which
            # this saves, may wait for the GPU too.
            self.xp.cuda.Device().synchronize()
        self.locator.blocks = [
            (block.addresses[self.transport.rank], block.stride, number, block.table)
            for number, block in self.pool.blocks.items()
        ]
        return allocation

    def segments(self) -> GpuBlock | None:
        """Return the block of all ranks' segments. Collective.

        Returns: None if the GPUs lack memory, with the reason in `refusal`.
        """
        if not self._asked_segments:
            allocation = self.take(SEGMENT_BYTES)
            if allocation is not None:
                _, self._segments = allocation
            self._asked_segments = True
        return self._segments

    def prove(self) -> None:
        """Test that each rank reads the other ranks' writes after their events. Collective.

        Raises: GpuSetupError.
        """
        allocation = self.take(1)
        if allocation is None:
            raise GpuSetupError(self.refusal)
        number, block = allocation
        this_rank = self.transport.rank
        seen = np.zeros(self.transport.size, np.uint8)

        def marker(rank: int) -> int:
            """Return the byte that a rank writes, which is never 0."""
            return rank % 251 + 1

        def write(events: RankEvents) -> None:
            stream = self.xp.cuda.get_current_stream()
            self.cuda.memsetAsync(block.addresses[this_rank], marker(this_rank), 1, stream.ptr)
            events.own.record()

        def read(events: RankEvents) -> None:
            events.wait_on_host(self.transport)
            others = [rank for rank in range(self.transport.size) if rank != this_rank]
            for rank in others:
                to = seen.ctypes.data + rank
                self.cuda.memcpy(to, block.addresses[rank], 1, self.cuda.memcpyDefault)
            if any(seen[rank] != marker(rank) for rank in others):
                raise RuntimeError("what other ranks wrote does not arrive in mapped memory")

        for events in (self.ready, self.finished):
            run_on_all(self.transport, partial(write, events))
            run_on_all(self.transport, partial(read, events))
        self.pool.dropped.add(number)

    def empty(self, shape: tuple[int, ...], dtype: Any) -> Array | None:
        """Return a symmetric GPU array, or None if memory has run out. Collective."""
        nbytes = math.prod(shape) * np.dtype(dtype).itemsize
        allocation = self.take(nbytes)
        if allocation is None:
            return None
        number, block = allocation
        owner = _GpuArrayOwner(self)
        self.pool.drop_with(owner, number)
        cuda = self.xp.cuda
        start = block.addresses[self.transport.rank]
        unowned = cuda.UnownedMemory(start, nbytes, owner, cuda.get_device_id())
        return self.xp.ndarray(shape, dtype, cuda.MemoryPointer(unowned, 0))

    def _allocate(self, number: int, stride: int) -> GpuBlock | None:
        """Allocate this rank's part of a block, and map the others'. Collective."""
        this_rank = self.transport.rank
        # What has been allocated and mapped so far, to undo it if any rank fails.
        allocated = list[int]()
        mapped = list[int]()

        def allocate() -> int | bytes:
            address = memory.allocate(self.xp, stride)
            allocated.append(address)
            return address if self.one_process else self.cuda.ipcGetMemHandle(address)

        def map_peers(handles: list[Any]) -> GpuBlock:
            """Return the block, from the ranks' IPC handles, or their addresses in one process."""
            if self.one_process:
                addresses = handles
            else:
                for rank, handle in enumerate(handles):
                    if rank != this_rank:
                        mapped.append(self.cuda.ipcOpenMemHandle(handle))
                addresses = [*mapped[:this_rank], *allocated, *mapped[this_rank:]]
            bases = constant(np.array(addresses, np.uint64), self.xp)
            return GpuBlock(addresses, stride, bases, mapped)

        try:
            handles = self.transport.exchange(run_on_all(self.transport, allocate))
            return run_on_all(self.transport, partial(map_peers, handles))
        except GpuSetupError as error:
            self.refusal = str(error)
            self._free(mapped, allocated)
            return None

    def _give_back(self, numbers: Sequence[int]) -> None:
        """Unmap and free the blocks with these numbers. Collective."""
        # The last collective may still use these blocks.
        streams.synchronize(self._last_event, self.transport, "its last collective")
        for block in map(self.pool.blocks.__getitem__, numbers):
            self._free(block.mapped, [block.addresses[self.transport.rank]])

    def _free(self, mapped: Sequence[int], allocated: Sequence[int]) -> None:
        """Unmap the others' memory, and free this rank's when all have unmapped it. Collective."""
        for address in mapped:
            self.cuda.ipcCloseMemHandle(address)
        self.transport.exchange(None)  # a barrier
        for address in allocated:
            self.cuda.free(address)


class _GpuArrayOwner:
    """Keeps the memory alive while a symmetric array or any of its views exists."""

    def __init__(self, peers: Peers):
        self.peers = peers


def _release(
    cuda: Any,
    has_unmapped: Array,
    rank: int,
    last_event: Any,
    blocks: dict[int, GpuBlock],
    events: list[int],
    kept: object,
) -> bool:
    """Unmap the peers' memory of a collected communicator, and free its own.

    Return False while any rank may still use it.

    Args:
        has_unmapped: a flag for each rank, in shared memory.
        last_event: follows this rank's last kernel on the blocks, and its last wait for the other
            ranks' `events`.
        kept: this rank's events. A wait for a destroyed event is undefined.
    """
    if not last_event.done:
        return False
    if not has_unmapped[rank]:
        for event in events:
            cuda.eventDestroy(event)
        for block in blocks.values():
            for address in block.mapped:
                cuda.ipcCloseMemHandle(address)
        has_unmapped[rank] = 1
    if not has_unmapped.all():
        return False
    for block in blocks.values():
        cuda.free(block.addresses[rank])
    return True


def attach(transport: Transport, xp: Any, last_event: Any) -> tuple[Peers | None, str]:
    """Set up peer access among this transport's ranks. Collective. last_event: as for `Peers`.

    Returns: the Peers and "", or None and the reason why there is no peer access.
    """
    shared = transport.shared(ALIGNMENT)
    if shared is None:
        return None, "the hosts share no memory"
    board = shared.view(np.int64)[: 3 * transport.size].reshape(3, transport.size)
    try:
        peers = Peers(transport, xp, board, last_event)
        peers.prove()
    except GpuSetupError as error:
        return None, str(error)
    return peers, ""
