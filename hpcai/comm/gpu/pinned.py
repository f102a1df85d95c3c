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
from hpcai.comm.gpu.actions import ActionList
from hpcai.comm.watchdog import streams
from hpcai.common.xp import Array
from hpcai.ops.gpu.memory import address

HALF_BYTES = 8 << 20
"""The bytes of a piece. The buffer has two halves: for the piece in flight, and for the next."""

ARENAS = 4
"""A host waits if its GPU has yet to upload the messages of this many calls."""


def empty(xp: Any, nbytes: int) -> Array:
    """Return bytes from cupy's pool of pinned memory.

    Keep them until the copies that use them have ended.
    """
    return np.frombuffer(xp.cuda.alloc_pinned_memory(max(1, nbytes)), np.uint8, nbytes)


class Staging:
    """Pinned memory for the messages of a call, if the transport takes no GPU addresses.

    A call's last uploads are pending when it returns. So calls take turns with a few *arenas*.

    Attributes:
        arenas: each with its address and the event after its last upload, oldest first.
        current: the arena of the latest call.
    """

    def __init__(self, transport: Transport, xp: Any):
        self._transport = transport
        self._xp = xp
        self._gpu = xp.cuda.Device()
        self.arenas: deque[tuple[Array, int, Any]] = deque()
        self.current = np.empty(0, np.uint8)

    def take(self, nbytes: int, activity: str) -> tuple[int, int]:
        """Return the address of idle memory, and the event to record after the call's uploads."""
        if self.arenas and self.arenas[0][2].done:
            arena, start, uploaded = self.arenas.popleft()
        elif len(self.arenas) == ARENAS:
            streams.synchronize(self.arenas[0][2], self._transport, activity)
            arena, start, uploaded = self.arenas.popleft()
        else:
            with self._gpu:
                uploaded = self._xp.cuda.Event(disable_timing=True)
            arena, start = self.current[:0], 0
        if arena.size < nbytes:
            with self._gpu:  # else a thread on another GPU would make a context there
                arena = empty(self._xp, nbytes)
            start = arena.ctypes.data
        self.arenas.append((arena, start, uploaded))
        self.current = arena
        return start, uploaded.ptr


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
    """Two halves of host memory, in which the hosts work on a GPU array."""

    def __init__(self, xp: Any, halves: Sequence[Array], side_streams: Sequence[Any]):
        """Pin the halves, of HALF_BYTES bytes. side_streams: one for each direction."""
        self._halves = halves
        self._download_stream, self._upload_stream = (stream.ptr for stream in side_streams)
        self._pinned = [Pinned(xp.cuda.runtime, half) for half in halves]

    def add(
        self,
        actions: ActionList,
        start: int,
        dtype: np.dtype,
        pieces: Sequence[Sequence[slice]],
        work_on: Callable[[Array], Callable[[], int | None]],
    ) -> None:
        """Append actions that replace each piece of the array at `start`, in place.

        work_on(host_copy): returns the function that changes a piece's copy.
        """
        written = actions.event()
        downloaded = actions.event(), actions.event()
        uploaded = actions.event(), actions.event()

        def copy(index: int, to_host: bool) -> Array:
            """Copy a piece's slices, which are adjacent in its half, and return that memory."""
            half = self._halves[index % 2]
            stream = self._download_stream if to_host else self._upload_stream
            filled = 0
            for part in pieces[index]:
                ends = address(half) + filled, start + part.start * dtype.itemsize
                to, source = ends if to_host else reversed(ends)
                nbytes = (part.stop - part.start) * dtype.itemsize
                actions.copy(to, source, nbytes, stream)
                filled += nbytes
            actions.record((downloaded if to_host else uploaded)[index % 2], stream)
            return half[:filled].view(dtype)

        actions.record(written)
        actions.wait_on_stream(written, self._download_stream)
        host_copies = deque([copy(0, to_host=True)])
        for index in range(len(pieces)):
            if index + 1 < len(pieces):
                if index:  # the half's previous piece must be back on the GPU
                    actions.wait_on_stream(uploaded[(index + 1) % 2], self._download_stream)
                host_copies.append(copy(index + 1, to_host=True))
            actions.wait_on_host(downloaded[index % 2])
            actions.callback(work_on(host_copies.popleft()))
            copy(index, to_host=False)
        actions.wait_on_stream(uploaded[(len(pieces) - 1) % 2])


def _unpin(cuda: Any, memory: Array) -> bool:
    """Unpin the memory, and return True, which tells `run_cleanups` that this is done."""
    cuda.hostUnregister(address(memory))
    return True
