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
from hpcai.comm.checking import checks
from hpcai.comm.gpu import memory
from hpcai.comm.transport.shared_memory.pool import BlockPool
from hpcai.comm.watchdog import streams
from hpcai.common.xp import Array, constant
from hpcai.errors import IntegrityError, RankFailed, RankMismatch
from hpcai.ops.gpu.device import enable_peer_access

T = TypeVar("T")

SEGMENT_BYTES = 32 << 20
"""The size of each rank's segment, through which arrays pass that are not symmetric."""

OFFSET_BITS = 40
"""A location is a block's number and an offset of this many bits; 0 means not symmetric."""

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

    bases: the same, for kernels.
    """

    addresses: Sequence[int]
    stride: int
    bases: Array


class RankEvents:
    """One event per rank, by which streams wait for all ranks.

    Each rank calls `record`, the hosts meet, and each calls `wait_on_stream`. A new record replaces
    the previous one. So the hosts must also meet between a `wait_on_stream` and the next `record`.
    """

    def __init__(self, transport: Transport, xp: Any, one_process: bool):
        cuda = xp.cuda.runtime
        self._cuda = cuda
        self._xp = xp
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

    def record(self) -> None:
        """Record this rank's event behind the work on the current stream."""
        self.own.record()

    def wait_on_host(self, transport: Transport) -> None:
        """Wait on the host for the other ranks' events. Raises: StallError after PROOF_S."""
        for event in self.others:
            streams.synchronize(
                _Query(self._cuda, event), transport, "a proof of events between ranks", PROOF_S
            )

    def wait_on_stream(self) -> None:
        """Make the current stream wait for the other ranks' events."""
        stream = self._xp.cuda.get_current_stream().ptr
        for event in self.others:
            self._cuda.streamWaitEvent(stream, event)


class Peers:
    """The GPUs' memory of the ranks of one node."""

    def __init__(self, transport: Transport, xp: Any, board: Array):
        """Set up events between the ranks. Collective.

        board: shared host memory with a column per rank. Row 0 has the location of its array, and
        row 1 whether it has unmapped its peers' memory. Rows 2 and 3 are for `publish_bucket`.
        """
        self.transport = transport
        self.xp = xp
        self.cuda = xp.cuda.runtime
        self.one_process = len(set(transport.exchange(_process))) == 1
        if self.one_process:  # between processes, opening an IPC handle enables peer access
            devices = transport.exchange(run_on_all(transport, xp.cuda.get_device_id))
            run_on_all(transport, partial(self._enable_access, devices))
        self._locations = board[0]
        self._board = board
        self._bucket_rows = [board[2], board[3]]
        self.ready = RankEvents(transport, xp, self.one_process)
        self.finished = RankEvents(transport, xp, self.one_process)
        self.pool = BlockPool(transport, self._allocate, self._give_back)
        self._mapped = set[int]()
        self._allocated = set[int]()
        self._segments: GpuBlock | None = None
        self._asked_segments = False
        events = [] if self.one_process else [*self.ready.others, *self.finished.others]
        kept = self.pool.blocks, self.ready.own
        leave = partial(
            _release,
            self.cuda,
            board,
            transport.rank,
            events,
            self._mapped,
            self._allocated,
            self.finished.own,
            kept,
        )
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

    def segments(self) -> GpuBlock | None:
        """Return the block of all ranks' segments. Collective.

        Returns: None if the GPUs lack memory, with the reason in `refusal`.
        """
        if not self._asked_segments:
            allocation = self.pool.take(SEGMENT_BYTES)
            if allocation is not None:
                _, self._segments = allocation
            self._asked_segments = True
        return self._segments

    def prove(self) -> None:
        """Test that each rank reads the other ranks' writes after their events. Collective.

        Raises: GpuSetupError.
        """
        allocation = self.pool.take(1)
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
            events.record()

        def read(events: RankEvents) -> None:
            events.wait_on_host(self.transport)
            events.wait_on_stream()
            for rank, address in enumerate(block.addresses):
                memory.copy(self.xp, seen.ctypes.data + rank, address, 1)
            self.xp.cuda.get_current_stream().synchronize()
            if seen.tolist() != [marker(rank) for rank in range(self.transport.size)]:
                raise RuntimeError("what other ranks wrote does not arrive in mapped memory")

        for events in (self.ready, self.finished):
            run_on_all(self.transport, partial(write, events))
            run_on_all(self.transport, partial(read, events))
        self.pool.dropped.add(number)

    def empty(self, shape: tuple[int, ...], dtype: Any) -> Array | None:
        """Return a symmetric GPU array, or None if memory has run out. Collective."""
        allocation = self.pool.take(math.prod(shape) * np.dtype(dtype).itemsize)
        if allocation is None:
            return None
        number, block = allocation
        owner = _GpuArrayOwner(self)
        self.pool.drop_with(owner, number)
        return self.view(block.addresses[self.transport.rank], shape, dtype, owner)

    def view(self, address: int, shape: tuple[int, ...], dtype: Any, owner: object = None) -> Array:
        """Return an array at an address in any rank's memory."""
        nbytes = math.prod(shape) * np.dtype(dtype).itemsize
        unowned = self.xp.cuda.UnownedMemory(address, nbytes, owner, self.xp.cuda.get_device_id())
        return self.xp.ndarray(shape, dtype, self.xp.cuda.MemoryPointer(unowned, 0))

    def publish(self, address: int) -> None:
        """Before the hosts meet, publish the location of this rank's array, and record `ready`."""
        self._locations[self.transport.rank] = self._locate(address)
        self.ready.record()

    def common_location(self) -> tuple[GpuBlock, int] | None:
        """After the hosts have met, return the block and offset of the arrays, if all are equal."""
        location, *others = self._locations.tolist()
        return self._block_at(location) if all(other == location for other in others) else None

    def publish_bucket(self, addresses: Sequence[int]) -> None:
        """Before the hosts compare their calls, publish the locations of a bucket's arrays."""
        digest = checks.digest(tuple(map(self._locate, addresses)))
        self._bucket_rows[0].view(np.uint64)[self.transport.rank] = digest

    def buckets_lie_alike(self) -> bool:
        """Return whether all ranks have published the same. Call it once, if their calls agree."""
        digests = set(self._bucket_rows[0].tolist())
        # No meeting follows, so a rank may publish its next bucket before all have read this row.
        self._bucket_rows.reverse()
        return len(digests) == 1

    def own_location(self, address: int) -> tuple[GpuBlock, int] | None:
        """Return the block and offset of one of this rank's addresses, if it is symmetric."""
        return self._block_at(self._locate(address))

    def _block_at(self, location: int) -> tuple[GpuBlock, int] | None:
        if location == 0:
            return None
        return self.pool.blocks[location >> OFFSET_BITS], location % (1 << OFFSET_BITS)

    def _locate(self, address: int) -> int:
        """Return the location (see OFFSET_BITS) of an address; 0 if it is in no symmetric block."""
        for number, block in self.pool.blocks.items():
            offset = address - block.addresses[self.transport.rank]
            if 0 <= offset < block.stride:
                return number << OFFSET_BITS | offset
        return 0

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
            return GpuBlock(addresses, stride, bases)

        try:
            handles = self.transport.exchange(run_on_all(self.transport, allocate))
            block = run_on_all(self.transport, partial(map_peers, handles))
        except GpuSetupError as error:
            self.refusal = str(error)
            self._free(mapped, allocated)
            return None
        self._mapped.update(mapped)
        self._allocated.update(allocated)
        return block

    def _give_back(self, numbers: Sequence[int]) -> None:
        """Unmap and free the blocks with these numbers. Collective."""
        # The last collective may still use these blocks.
        streams.synchronize(self.finished.own, self.transport, "its last collective")
        addresses = [
            address for number in numbers for address in self.pool.blocks[number].addresses
        ]
        self._free(
            [address for address in addresses if address in self._mapped],
            [address for address in addresses if address in self._allocated],
        )

    def _free(self, mapped: Sequence[int], allocated: Sequence[int]) -> None:
        """Unmap the others' memory, and free this rank's when all have unmapped it. Collective."""
        for address in mapped:
            self.cuda.ipcCloseMemHandle(address)
        self.transport.exchange(None)  # a barrier
        for address in allocated:
            self.cuda.free(address)
        self._mapped.difference_update(mapped)
        self._allocated.difference_update(allocated)


class _GpuArrayOwner:
    """Keeps the memory alive while a symmetric array or any of its views exists."""

    def __init__(self, peers: Peers):
        self.peers = peers


def _release(
    cuda: Any,
    board: Array,
    rank: int,
    events: list[int],
    mapped: set[int],
    allocated: set[int],
    finished: Any,
    kept: object,
) -> bool:
    """Unmap the peers' memory of a collected communicator, and free its own.

    Return False while any rank may still use it.

    Args:
        finished: the event after this rank's last kernel on the peers' memory.
        kept: lives until then, as `finished` does. Kernels read the blocks' tables, and a wait for
            a destroyed event is undefined.
    """
    if not finished.done:
        return False
    while events:
        cuda.eventDestroy(events.pop())
    while mapped:
        cuda.ipcCloseMemHandle(mapped.pop())
    has_unmapped = board[1]  # a flag for each rank
    has_unmapped[rank] = 1
    if not has_unmapped.all():
        return False
    while allocated:
        cuda.free(allocated.pop())
    return True


def attach(transport: Transport, xp: Any) -> tuple[Peers | None, str]:
    """Set up peer access among this transport's ranks. Collective.

    Returns: the Peers and "", or None and the reason why there is no peer access.
    """
    streams.run_cleanups()
    shared = transport.shared(ALIGNMENT)
    if shared is None:
        return None, "the hosts share no memory"
    board = shared.view(np.int64)[: 4 * transport.size].reshape(4, transport.size)
    try:
        peers = Peers(transport, xp, board)
        peers.prove()
    except GpuSetupError as error:
        return None, str(error)
    return peers, ""
