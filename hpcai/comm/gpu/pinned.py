"""Pinned memory of the host, through which a GPU's array goes in pieces: while one is under way, the next is copied."""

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
"""The bytes of a piece. There are two halves, one for the piece that is under way and one for the next."""


class Pinned:
    """Memory of the host that a GPU reads and writes by itself, until this object is collected. Where the system refuses that,
    copies take longer, and the host waits for them.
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
        self._came, self._gone = ([xp.cuda.Event(disable_timing=True) for _ in halves] for _ in range(2))
        self._pinned = [Pinned(self._cuda, half) for half in halves]

    def carry(self, flat: Array, pieces: Sequence[Sequence[slice]], work: Callable[[Array], object], what: str) -> None:
        """work(array of the host) for each piece of `flat`; the result takes the piece's place. The current stream waits."""
        here = self._xp.cuda.get_current_stream()
        self._down.wait_event(here.record())
        self._fetch(flat, pieces[0], 0)
        for i, piece in enumerate(pieces):
            if i + 1 < len(pieces):
                self._fetch(flat, pieces[i + 1], (i + 1) % 2)
            streams.synchronize(self._came[i % 2], self._transport, what)
            work(self._half(flat, piece, i % 2))
            self._bring(flat, piece, i % 2)
        here.wait_event(self._gone[(len(pieces) - 1) % 2])

    def _half(self, flat: Array, piece: Sequence[slice], half: int) -> Array:
        n = sum(part.stop - part.start for part in piece)
        return self._halves[half][: n * flat.itemsize].view(flat.dtype)

    def _fetch(self, flat: Array, piece: Sequence[slice], half: int) -> None:
        """Copy a piece to the host, when what was there before is on the GPU again."""
        self._down.wait_event(self._gone[half])
        self._copy(flat, piece, half, self._down, to_host=True)
        self._came[half].record(self._down)

    def _bring(self, flat: Array, piece: Sequence[slice], half: int) -> None:
        self._copy(flat, piece, half, self._up, to_host=False)
        self._gone[half].record(self._up)

    def _copy(self, flat: Array, piece: Sequence[slice], half: int, stream: Any, to_host: bool) -> None:
        host, begin = _address(self._halves[half]), flat.data.ptr  # type: ignore[attr-defined]
        for part in piece:
            there, nbytes = begin + part.start * flat.itemsize, (part.stop - part.start) * flat.itemsize
            to, source = (host, there) if to_host else (there, host)
            if nbytes:
                self._cuda.memcpyAsync(to, source, nbytes, self._cuda.memcpyDefault, stream.ptr)
            host += nbytes


def _address(memory: Array) -> int:
    at: int = memory.__array_interface__["data"][0]
    return at


def _unpin(cuda: Any, memory: Array) -> bool:
    cuda.hostUnregister(_address(memory))
    return True
