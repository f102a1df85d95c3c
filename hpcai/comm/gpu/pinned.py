"""Pinned host memory, through which a GPU array passes in a pipeline of pieces."""

from __future__ import annotations

import contextlib
import weakref
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import numpy as np

from hpcai.comm.base.protocols import Transport
from hpcai.comm.gpu import memory as gpu_memory
from hpcai.comm.watchdog import streams
from hpcai.common.xp import Array
from hpcai.ops.gpu.memory import address

HALF_BYTES = 8 << 20
"""The bytes of a piece. The buffer has two halves: for the piece in flight, and for the next."""

UPLOADS = 32
"""The maximum number of messages on their way from pinned memory to the GPU."""


def empty(xp: Any, nbytes: int) -> Array:
    """Return bytes from cupy's pool of pinned memory.

    Keep them until the copies that use them have ended.
    """
    return np.frombuffer(xp.cuda.alloc_pinned_memory(max(1, nbytes)), np.uint8, nbytes)


class Staging:
    """Pinned copies of a schedule's messages, for a transport that takes no GPU addresses.

    Uploads are queued on the current stream. Downloads have a stream of their own, so that both
    directions run at once.
    """

    def __init__(self, transport: Transport, xp: Any):
        self._transport = transport
        self._xp = xp
        self._download_stream = xp.cuda.Stream(non_blocking=True)
        self._downloaded = xp.cuda.Event(disable_timing=True)
        self._receive_buffers: dict[int, Array] = {}
        self._uploads: deque[tuple[Any, Array]] = deque()
        self._events = deque(xp.cuda.Event(disable_timing=True) for _ in range(UPLOADS))
        for event in self._events:
            streams.keep_after(self, event, self._uploads)

    def download(
        self, sources: Sequence[tuple[int, int]], after: Any, activity: str
    ) -> list[Array]:
        """Return copies of GPU memory, by its addresses and bytes. after: an event, or None."""
        if after is not None:
            self._download_stream.wait_event(after)
        copies = []
        for source, nbytes in sources:
            copies.append(empty(self._xp, nbytes))
            gpu_memory.copy(self._xp, address(copies[-1]), source, nbytes, self._download_stream)
        self._downloaded.record(self._download_stream)
        streams.synchronize(self._downloaded, self._transport, activity)
        return copies

    def receive_buffer(self, slot: int, nbytes: int) -> Array:
        """Return the memory in which this slot receives."""
        self._receive_buffers[slot] = empty(self._xp, nbytes)
        return self._receive_buffers[slot]

    def upload(self, slot: int, to: int, activity: str) -> None:
        """Queue the copy of what this slot has received."""
        if len(self._uploads) == UPLOADS:
            streams.synchronize(self._uploads[0][0], self._transport, activity)
        while self._uploads and streams.is_done(self._uploads[0][0]):
            self._uploads.popleft()  # its memory returns to the pool
        received = self._receive_buffers.pop(slot)
        self._events.rotate()
        self._uploads.append((self._events[0], received))
        gpu_memory.copy(self._xp, to, address(received), received.nbytes)
        self._events[0].record()


class Pinned:
    """Pins host memory until this object is collected, so that a GPU can access it directly.

    If the system refuses, copies take longer, and the host waits for them.
    """

    def __init__(self, cuda: Any, memory: Array):
        """cuda: cupy's runtime."""
        with contextlib.suppress(cuda.CUDARuntimeError):
            cuda.hostRegister(address(memory), memory.nbytes, 0)
            unpin = partial(_unpin, cuda, memory)
            weakref.finalize(self, streams.defer_cleanup, unpin).atexit = False


class BounceBuffer:
    """Two halves of host memory, and a stream for each direction."""

    def __init__(self, transport: Transport, xp: Any, halves: Sequence[Array]):
        """halves: arrays of HALF_BYTES bytes, which are pinned here."""
        self._transport = transport
        self._xp = xp
        self._halves = halves
        self._download_stream = xp.cuda.Stream(non_blocking=True)
        self._upload_stream = xp.cuda.Stream(non_blocking=True)
        self._downloaded = [xp.cuda.Event(disable_timing=True) for _ in halves]
        self._uploaded = [xp.cuda.Event(disable_timing=True) for _ in halves]
        self._pinned = [Pinned(xp.cuda.runtime, half) for half in halves]

    def process(
        self,
        flat: Array,
        pieces: Sequence[Sequence[slice]],
        work: Callable[[Array], object],
        activity: str,
    ) -> None:
        """Replace each piece of `flat` by the result of `work` on its host copy, in place.

        The current stream waits for the copies.
        """
        current = self._xp.cuda.get_current_stream()
        self._download_stream.wait_event(current.record())
        self._download(flat, pieces[0], 0)
        for i, piece in enumerate(pieces):
            if i + 1 < len(pieces):
                self._download(flat, pieces[i + 1], (i + 1) % 2)
            streams.synchronize(self._downloaded[i % 2], self._transport, activity)
            work(self._half(flat, piece, i % 2))
            self._upload(flat, piece, i % 2)
        current.wait_event(self._uploaded[(len(pieces) - 1) % 2])

    def _half(self, flat: Array, piece: Sequence[slice], half: int) -> Array:
        """Return the start of a half of the buffer, as an array for the piece's elements."""
        n = sum(part.stop - part.start for part in piece)
        return self._halves[half][: n * flat.itemsize].view(flat.dtype)

    def _download(self, flat: Array, piece: Sequence[slice], half: int) -> None:
        """Copy a piece to the host, after the half's previous piece is back on the GPU."""
        self._download_stream.wait_event(self._uploaded[half])
        self._copy(flat, piece, half, self._download_stream, to_host=True)
        self._downloaded[half].record(self._download_stream)

    def _upload(self, flat: Array, piece: Sequence[slice], half: int) -> None:
        self._copy(flat, piece, half, self._upload_stream, to_host=False)
        self._uploaded[half].record(self._upload_stream)

    def _copy(
        self, flat: Array, piece: Sequence[slice], half: int, stream: Any, to_host: bool
    ) -> None:
        """Queue copies between a piece's slices of `flat` and a half, where they are adjacent."""
        host_address = address(self._halves[half])
        array_address = flat.data.ptr  # type: ignore[attr-defined]
        for part in piece:
            gpu_address = array_address + part.start * flat.itemsize
            nbytes = (part.stop - part.start) * flat.itemsize
            to, source = (host_address, gpu_address) if to_host else (gpu_address, host_address)
            gpu_memory.copy(self._xp, to, source, nbytes, stream)
            host_address += nbytes


def _unpin(cuda: Any, memory: Array) -> bool:
    """Unpin the memory, and return True, which tells `run_cleanups` that this is done."""
    cuda.hostUnregister(address(memory))
    return True
