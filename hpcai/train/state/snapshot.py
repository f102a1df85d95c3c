"""Copies of a rank's arrays in the host's memory, as they were at one moment, from which a checkpoint is written.

A GPU copies its arrays on a stream of their own and computes meanwhile. Only work that changes an array waits for the copies, so
the next step's forward pass does not.
Source: the snapshots of CheckFreq (Mohan, Phanishayee & Chidambaram, FAST 2021).
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import numpy as np

from hpcai.checkpoint import local
from hpcai.comm.gpu import pinned, streams
from hpcai.comm.protocols import Transport
from hpcai.core.xp import Array, copy_into
from hpcai.strategies.strategy import PersistentArray

WHAT = "the copies for a checkpoint"
"""Named in the error of a GPU that does not end them."""


class Snapshot:
    """What copies the arrays of one replica, time after time."""

    def __init__(self, xp: Any, transport: Transport):
        """xp: the library of the arrays; transport: has the time limit of waits."""
        self._xp, self._transport = xp, transport
        self._stream: Any = None
        self._watched: streams.WatchedWork | None = None
        self._pinned: pinned.Pinned | None = None
        self._arrays: list[Array] = []
        self._is_free = True

    def memory(self, nbytes: int) -> Array:
        """Return memory for the copies, u8. The memory that was returned before is not used any more."""
        made = local.buffer(nbytes)
        if self._xp is not np:
            self._pinned = pinned.Pinned(self._xp.cuda.runtime, made)
            streams.run_cleanups()
        return made

    @contextlib.contextmanager
    def taking(self) -> Iterator[Callable[[Array, Array], None]]:
        """Give the body a function copy(into, x), for contiguous arrays `x` and parts of `memory` that fit."""
        if self._xp is np:
            yield copy_into
            return
        if self._watched is None:
            self._stream = self._xp.cuda.Stream(non_blocking=True)
            self._watched = streams.WatchedWork(self._transport, self._xp.cuda.Event(block=True, disable_timing=True))
        self._stream.wait_event(self._xp.cuda.get_current_stream().record())
        with self._watched.giving(WHAT, self._stream):
            yield self._copy
        self._is_free = False

    def _copy(self, into: Array, x: Array) -> None:
        cuda, to = self._xp.cuda.runtime, into.__array_interface__["data"][0]
        self._arrays.append(x)  # whose memory the GPU would otherwise use for others
        cuda.memcpyAsync(to, x.data.ptr, x.nbytes, cuda.memcpyDefault, self._stream.ptr)  # type: ignore[attr-defined]

    def free(self) -> None:
        """Let arrays change: what the current stream is given from now on waits for the copies, and so does all that waits for
        that. Call it before the first change.
        """
        if not self._is_free:
            assert self._watched is not None
            self._is_free = True
            self._xp.cuda.get_current_stream().wait_event(self._watched.event)

    def here(self) -> Callable[[], None]:
        """Return a function that returns when the copies are in `memory`. Any thread may call it, once."""
        arrays, self._arrays = self._arrays, []
        if not arrays or self._watched is None:
            return lambda: None
        return partial(_wait, self._watched.event, arrays, self._pinned)


def _wait(event: Any, arrays: list[Array], kept: pinned.Pinned | None) -> None:
    """Wait for the event. `kept` stays pinned until then, also if the replica is replaced by one among fewer ranks."""
    arrays[0].device.use()  # type: ignore[attr-defined]
    event.synchronize()
    arrays.clear()


# A copy of the state that a step changes before it is decided, the memory of reducers, so that the step can be repeated.


@dataclass
class Undo:
    """The state before step `step`. The arrays are reused from step to step."""

    step: int = -1
    _before: list[tuple[Array | None, Any]] = field(default_factory=list)

    def remember(self, step: int, kept: list[PersistentArray]) -> None:
        """Copy the state with which step `step` begins."""
        early = [one for one in kept if one.early]
        last = self._before if len(self._before) == len(early) else [(None, None)] * len(early)
        self._before = [(_copied(one.array, into), one.counter) for one, (into, _) in zip(early, last, strict=True)]
        self.step = step

    def take_back(self, step: int, kept: list[PersistentArray]) -> None:
        """Restore the state with which step `step` began, if it was copied, so that the step can be repeated."""
        if self.step != step:
            return
        for one, (array, counter) in zip([one for one in kept if one.early], self._before, strict=True):
            if one.array is not None:
                one.array[...] = array
            elif one.put is not None:
                one.put(counter)


def _copied(array: Array | None, into: Array | None) -> Array | None:
    if array is None or into is None or into.shape != array.shape:
        return None if array is None else array.copy()
    into[...] = array
    return into
