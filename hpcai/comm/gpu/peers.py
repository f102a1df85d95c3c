"""Memory of GPUs that the ranks of a node address: symmetric arrays, and a segment of each rank for all other arrays.

Each rank allocates its part by a plain cudaMalloc, since an IPC handle names a whole allocation, and cupy's pool cuts several
arrays out of one. The other ranks map it; ranks that are threads of one process know its address already, and enable peer
access between their GPUs. `attach` proves that data and events arrive, so that a machine on which they do not takes another way.
"""

from __future__ import annotations

import math
import os
import weakref
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple, TypeVar

import numpy as np

from hpcai.comm.gpu import streams
from hpcai.comm.protocols import ALIGNMENT, Transport
from hpcai.comm.transport.shared_memory.pool import BlockPool
from hpcai.core.xp import Array
from hpcai.errors import StallError
from hpcai.ops.gpu.device import enable_peer_access

T = TypeVar("T")

SEGMENT_BYTES = 32 << 20
"""The memory of each rank through which arrays go that are not symmetric."""

OFFSET_BITS = 40
"""A place is the number of a block and, below, an offset of so many bits; 0: not symmetric."""

PROOF_S = 10.0
"""How long the first events between ranks may take: a driver may have to start."""

_process = os.urandom(16)
"""The same on ranks that are threads of one process."""


class GpuSetupError(Exception):
    """What one rank's GPU or driver refuses, on all ranks."""


def run_on_all(transport: Transport, work: Callable[[], T]) -> T:
    """Do something on all ranks that may fail on some. Collective.

    Raises: Refused on all ranks if it failed on one, with that one's reason.
    """
    made, why = None, ""
    try:
        made = work()
    except (RuntimeError, MemoryError, OSError, StallError) as error:  # cupy's errors are RuntimeErrors
        why = " ".join(str(error).split()) or type(error).__name__
    if found := [f"rank {transport.ranks[rank]}: {one}" for rank, one in enumerate(transport.exchange(why)) if one]:
        raise GpuSetupError(found[0])
    return made  # type: ignore[return-value]


class _Query:
    """An event by its address."""

    def __init__(self, cuda: Any, event: int):
        self._cuda, self._event = cuda, event

    @property
    def done(self) -> bool:
        """Whether the GPU has reached the event. Raises: CUDARuntimeError if the event is invalid or the GPU has failed."""
        return streams.completed(self._cuda, self._cuda.eventQuery(self._event))


class GpuBlock(NamedTuple):
    """One allocation: `stride` bytes of each rank, which lie at these addresses in this process."""

    addresses: Sequence[int]
    stride: int


class RankEvents:
    """An event of each rank, for streams to wait for all ranks: each calls `give`, the hosts meet, each calls `take`.

    A new record replaces the one before. So hosts must meet between a `take` and the next `give`.
    """

    def __init__(self, transport: Transport, xp: Any, one_process: bool):
        self._cuda, self._xp = xp.cuda.runtime, xp
        self.own = run_on_all(transport, lambda: xp.cuda.Event(disable_timing=True, interprocess=not one_process))
        names = transport.exchange(
            self.own.ptr if one_process else run_on_all(transport, lambda: self._cuda.ipcGetEventHandle(self.own.ptr))
        )
        others = [name for rank, name in enumerate(names) if rank != transport.rank]
        self.others = (
            others if one_process else run_on_all(transport, lambda: [self._cuda.ipcOpenEventHandle(name) for name in others])
        )

    def give(self) -> None:
        """What the current stream has now is this rank's share."""
        self.own.record()

    def come(self, transport: Transport) -> None:
        """Wait on the host for the other ranks' shares. Raises: StallError after PROOF_S."""
        for event in self.others:
            streams.synchronize(_Query(self._cuda, event), transport, "a proof of events between ranks", PROOF_S)

    def take(self) -> None:
        """Have the current stream wait for the other ranks' shares."""
        stream = self._xp.cuda.get_current_stream().ptr
        for event in self.others:
            self._cuda.streamWaitEvent(stream, event)


class Peers:
    """The GPUs' memory of a communicator whose ranks are all on one node."""

    def __init__(self, transport: Transport, xp: Any, board: Array):
        """board: memory of all hosts, with a column of integers for each rank: its array's place, and whether it has left."""
        self.transport, self.xp, self.cuda = transport, xp, xp.cuda.runtime
        self.one_process = len(set(transport.exchange(_process))) == 1
        if self.one_process:  # between processes, opening an IPC handle enables peer access
            run_on_all(transport, partial(self._enable_access, transport.exchange(run_on_all(transport, xp.cuda.get_device_id))))
        self._places, self._board = board[0], board
        self.here, self.through = (RankEvents(transport, xp, self.one_process) for _ in range(2))
        self.last = streams.WatchedWork(transport, xp.cuda.Event(disable_timing=True))
        self.pool = BlockPool(transport, self._allocate, self._give_back)
        self._mapped, self._own = set[int](), set[int]()
        self._segments: Sequence[int] | None = None
        self._asked_segments = False
        events = [] if self.one_process else [*self.here.others, *self.through.others]
        leave = partial(_release, self.cuda, board, transport.rank, events, self._mapped, self._own)
        weakref.finalize(self, streams.defer_cleanup, leave).atexit = False
        self.refusal = ""

    def _enable_access(self, devices: Sequence[int]) -> None:
        """Let this rank's kernels address all ranks' GPUs. Copies work without peer access, so `prove` would not notice."""
        for peer in sorted(set(devices)):
            if not enable_peer_access(self.xp, peer):
                raise RuntimeError(f"GPU {devices[self.transport.rank]} has no peer access to GPU {peer}")

    def segments(self) -> Sequence[int] | None:
        """The addresses of all ranks' segments; None where GPUs have no memory for them, by `refusal`. Collective."""
        if not self._asked_segments:
            taken = self.pool.take(SEGMENT_BYTES)
            self._segments, self._asked_segments = None if taken is None else taken[1].addresses, True
        return self._segments

    def prove(self) -> None:
        """Show that each rank finds what the others wrote, when their events say so. Collective. Raises: Refused."""
        taken = self.pool.take(1)
        if taken is None:
            raise GpuSetupError(self.refusal)
        number, block = taken
        mine, seen = self.transport.rank, np.zeros(self.transport.size, np.uint8)

        def write(signal: RankEvents) -> None:
            self.cuda.memsetAsync(block.addresses[mine], mine % 251 + 1, 1, self.xp.cuda.get_current_stream().ptr)
            signal.give()

        def read(signal: RankEvents) -> None:
            signal.come(self.transport)
            signal.take()
            for rank, address in enumerate(block.addresses):
                self.copy(seen.ctypes.data + rank, address, 1)
            self.xp.cuda.get_current_stream().synchronize()
            if seen.tolist() != [rank % 251 + 1 for rank in range(self.transport.size)]:
                raise RuntimeError("what other ranks wrote does not arrive in mapped memory")

        for signal in (self.here, self.through):
            run_on_all(self.transport, partial(write, signal))
            run_on_all(self.transport, partial(read, signal))
        self.pool.dropped.add(number)

    def empty(self, shape: tuple[int, ...], dtype: Any) -> Array | None:
        """A symmetric array on the GPU, or None where memory has run out. Collective, as Node.empty."""
        taken = self.pool.take(math.prod(shape) * np.dtype(dtype).itemsize)
        if taken is None:
            return None
        owner = _GpuArrayOwner(self)
        self.pool.drop_with(owner, taken[0])
        return self.view(taken[1].addresses[self.transport.rank], shape, dtype, owner)

    def view(self, address: int, shape: tuple[int, ...], dtype: Any, owner: object = None) -> Array:
        """An array at an address of any rank's memory."""
        nbytes = math.prod(shape) * np.dtype(dtype).itemsize
        memory = self.xp.cuda.UnownedMemory(address, nbytes, owner, self.xp.cuda.get_device_id())
        made: Array = self.xp.ndarray(shape, dtype, self.xp.cuda.MemoryPointer(memory, 0))
        return made

    def copy(self, to: int, source: int, nbytes: int) -> None:
        """Copy between addresses, on the current stream."""
        if nbytes:
            stream = self.xp.cuda.get_current_stream().ptr
            self.cuda.memcpyAsync(to, source, nbytes, self.cuda.memcpyDefault, stream)

    def scratch(self, nbytes: int) -> Any:
        """Memory for this rank alone, whose address is its `ptr`."""
        return self.xp.cuda.alloc(nbytes)

    def tell(self, x: Array) -> None:
        """Before hosts meet: where this rank's array lies, whose values are there when the current stream has come so far."""
        self.xp.cuda.get_current_stream().wait_event(self.last.event)  # which may have been another stream's
        self._places[self.transport.rank] = self._place(x.data.ptr) if x.size else 0  # type: ignore[attr-defined]
        self.here.give()

    def told(self) -> list[int] | None:
        """When hosts have met: the addresses of all ranks' arrays; None if one of them is not symmetric."""
        places = self._places.tolist()
        if 0 in places:
            return None
        blocks = [self.pool.blocks[place >> OFFSET_BITS] for place in places]
        return [block.addresses[r] + places[r] % (1 << OFFSET_BITS) for r, block in enumerate(blocks)]

    def _place(self, address: int) -> int:
        for number, block in self.pool.blocks.items():
            offset = address - block.addresses[self.transport.rank]
            if 0 <= offset < block.stride:
                return number << OFFSET_BITS | offset
        return 0

    def _allocate(self, number: int, stride: int) -> GpuBlock | None:
        own, mapped, mine = [0], list[int](), self.transport.rank

        def allocated() -> int | bytes:
            own[0] = self.cuda.malloc(stride)
            return own[0] if self.one_process else self.cuda.ipcGetMemHandle(own[0])

        def reached(names: list[Any]) -> list[int]:
            for rank, name in enumerate(names):
                if rank != mine and not self.one_process:
                    mapped.append(self.cuda.ipcOpenMemHandle(name))
            return names if self.one_process else [*mapped[:mine], own[0], *mapped[mine:]]

        try:
            addresses = run_on_all(
                self.transport, partial(reached, self.transport.exchange(run_on_all(self.transport, allocated)))
            )
        except GpuSetupError as error:
            self.refusal = str(error)
            self._free(mapped, own if own[0] else [])
            return None
        self._mapped.update(mapped)
        self._own.add(own[0])
        return GpuBlock(addresses, stride)

    def _give_back(self, numbers: Sequence[int]) -> None:
        at = [address for number in numbers for address in self.pool.blocks[number].addresses]
        self._free([address for address in at if address in self._mapped], [address for address in at if address in self._own])

    def _free(self, mapped: Sequence[int], own: Sequence[int]) -> None:
        """Unmap the others' memory, and free this rank's when all have unmapped it. Collective."""
        for address in mapped:
            self.cuda.ipcCloseMemHandle(address)
        self.transport.exchange(None)
        for address in own:
            self.cuda.free(address)
        self._mapped.difference_update(mapped)
        self._own.difference_update(own)


class _GpuArrayOwner:
    """Kept alive by a symmetric array and all its views, and keeps the memory."""

    def __init__(self, peers: Peers):
        self.peers = peers


def _release(cuda: Any, board: Array, rank: int, events: list[int], mapped: set[int], own: set[int]) -> bool:
    """Give back what others shared with a communicator that is gone, and free its own memory; False while others may map it."""
    while events:
        cuda.eventDestroy(events.pop())
    while mapped:
        cuda.ipcCloseMemHandle(mapped.pop())
    board[1, rank] = 1
    if not board[1].all():
        return False
    while own:
        cuda.free(own.pop())
    return True


def attach(transport: Transport, xp: Any) -> tuple[Peers | None, str]:
    """The peers of this transport's ranks; None where they cannot be, and why. Collective."""
    streams.run_cleanups()
    memory = transport.shared(ALIGNMENT)
    if memory is None:
        return None, "the hosts share no memory"
    board = memory.view(np.int64)[: 2 * transport.size].reshape(2, transport.size)
    try:
        made = Peers(transport, xp, board)
        made.prove()
    except GpuSetupError as error:
        return None, str(error)
    return made, ""
