"""Pinned host memory, through which a GPU array passes in pieces: while one piece is in flight, the next is copied."""

from __future__ import annotations

import contextlib
import weakref
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from hpcai.comm.gpu import streams
from hpcai.comm.protocols import Transport
from hpcai.core.xp import Array

HALF_BYTES = 8 << 20
"""The bytes of a piece. The buffer has two halves, for the piece in flight and for the next piece."""


class Pinned:
    """Pins host memory until this object is collected, so that a GPU can access it directly.

    If the system refuses, copies take longer, and the host waits for them.
    """

    def __init__(self, cuda: Any, memory: Array):
        """cuda: cupy's runtime."""
        with contextlib.suppress(cuda.CUDARuntimeError):
            cuda.hostRegister(_address(memory), memory.nbytes, 0)
            weakref.finalize(self, streams.defer_cleanup, partial(_unpin, cuda, memory)).atexit = False


class BounceBuffer:
    """Two halves of host memory, and a stream for each direction."""

    def __init__(self, transport: Transport, xp: Any, halves: Sequence[Array]):
        """halves: arrays of HALF_BYTES bytes, which are pinned here."""
        self._transport, self._cuda, self._xp, self._halves = transport, xp.cuda.runtime, xp, halves
        self._down, self._up = (xp.cuda.Stream(non_blocking=True) for _ in halves)
        self._downloaded, self._uploaded = ([xp.cuda.Event(disable_timing=True) for _ in halves] for _ in range(2))
        self._pinned = [Pinned(self._cuda, half) for half in halves]

    def carry(self, flat: Array, pieces: Sequence[Sequence[slice]], work: Callable[[Array], object], activity: str) -> None:
        """Replace each piece of `flat` by the result of `work` on its host copy, in place. The current stream waits for the
        copies.
        """
        current = self._xp.cuda.get_current_stream()
        self._down.wait_event(current.record())
        self._download(flat, pieces[0], 0)
        for i, piece in enumerate(pieces):
            if i + 1 < len(pieces):
                self._download(flat, pieces[i + 1], (i + 1) % 2)
            streams.synchronize(self._downloaded[i % 2], self._transport, activity)
            work(self._half(flat, piece, i % 2))
            self._upload(flat, piece, i % 2)
        current.wait_event(self._uploaded[(len(pieces) - 1) % 2])

    def _half(self, flat: Array, piece: Sequence[slice], half: int) -> Array:
        n = sum(part.stop - part.start for part in piece)
        return self._halves[half][: n * flat.itemsize].view(flat.dtype)

    def _download(self, flat: Array, piece: Sequence[slice], half: int) -> None:
        """Copy a piece to the host, after the half's previous piece is back on the GPU."""
        self._down.wait_event(self._uploaded[half])
        self._copy(flat, piece, half, self._down, to_host=True)
        self._downloaded[half].record(self._down)

    def _upload(self, flat: Array, piece: Sequence[slice], half: int) -> None:
        self._copy(flat, piece, half, self._up, to_host=False)
        self._uploaded[half].record(self._up)

    def _copy(self, flat: Array, piece: Sequence[slice], half: int, stream: Any, to_host: bool) -> None:
        host, begin = _address(self._halves[half]), flat.data.ptr  # type: ignore[attr-defined]
        for part in piece:
            gpu, nbytes = begin + part.start * flat.itemsize, (part.stop - part.start) * flat.itemsize
            to, source = (host, gpu) if to_host else (gpu, host)
            if nbytes:
                self._cuda.memcpyAsync(to, source, nbytes, self._cuda.memcpyDefault, stream.ptr)
            host += nbytes


def _address(memory: Array) -> int:
    address: int = memory.__array_interface__["data"][0]
    return address


def _unpin(cuda: Any, memory: Array) -> bool:
    cuda.hostUnregister(_address(memory))
    return True
