"""Copies of a rank's state: `Snapshot` to write a checkpoint, `Undo` to repeat a step.

A GPU copies its arrays to the host on a separate stream and computes meanwhile. Only work that
changes an array waits for the copies, so the next step's forward pass does not wait.
Source: the snapshots of CheckFreq (Mohan, Phanishayee & Chidambaram, FAST 2021).
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Any

import numpy as np

from hpcai.comm import Transport, gpu_memory
from hpcai.comm import gpu_streams as streams
from hpcai.common.xp import Array
from hpcai.strategies.strategy import PersistentArray
from hpcai.train.state.untrained import UntrainedState

if TYPE_CHECKING:
    from hpcai.comm import pinned

COPIES_LABEL = "the copies for a checkpoint"
"""Names the copies in the error message if a GPU does not finish them."""


class Snapshot:
    """Copies the arrays of a replica on a GPU to host memory, for each of its checkpoints.

    Args:
        xp: the library of the arrays.
        transport: provides the timeout of waits.
    """

    def __init__(self, xp: Any, transport: Transport):
        self._xp = xp
        self._transport = transport
        self._stream: Any = None
        self._watched: streams.WatchedWork | None = None
        self._pinned: pinned.Pinned | None = None
        self._buffer: Array | None = None
        self._arrays: list[Array] = []
        self._may_change = True

    def pin(self, buffer: Array | None) -> None:
        """Pin this buffer in place of the previous one, so that a GPU can copy into it directly."""
        from hpcai.comm import pinned

        if buffer is not self._buffer:
            self._buffer = buffer
            self._pinned = None if buffer is None else pinned.Pinned(self._xp.cuda.runtime, buffer)
            streams.run_cleanups()

    @contextlib.contextmanager
    def copying(self) -> Iterator[Callable[[Array, Array], None]]:
        """Yield copy(into, x), which copies a contiguous array into its part of the buffer."""
        if self._watched is None:
            self._stream = self._xp.cuda.Stream(non_blocking=True)
            self._watched = streams.WatchedWork(
                self._transport, self._xp.cuda.Event(block=True, disable_timing=True)
            )
        self._stream.wait_event(self._xp.cuda.get_current_stream().record())
        with self._watched.watching(COPIES_LABEL, self._stream):
            yield self._copy
        self._may_change = False

    def _copy(self, into: Array, x: Array) -> None:
        if isinstance(x, np.ndarray):  # such as the means of a field's cells
            into[...] = x
            return
        destination, _ = into.__array_interface__["data"]  # (address, is read-only)
        source = x.data.ptr
        self._arrays.append(x)  # keeps the GPU from reusing its memory
        gpu_memory.copy(self._xp, destination, source, x.nbytes, self._stream)

    def wait_before_change(self) -> None:
        """Make later work on the current stream wait for the copies.

        Call this before the first change of a copied array.
        """
        if not self._may_change:
            assert self._watched is not None
            self._may_change = True
            self._xp.cuda.get_current_stream().wait_event(self._watched.event)

    def waiter(self) -> Callable[[], None]:
        """Return a function that waits until the copies are in the buffer.

        Any thread may call that function, once.
        """
        arrays = self._arrays
        self._arrays = []
        if not arrays or self._watched is None:
            return lambda: None
        return partial(_wait, self._watched.event, arrays, self._pinned)


def _wait(event: Any, arrays: list[Array], pinning: pinned.Pinned | None) -> None:
    """Wait for the event.

    `pinning` keeps the buffer pinned until then, even if a recovery replaces the replica.
    """
    streams.use_as_helper(arrays[0].device)
    event.synchronize()
    arrays.clear()


@dataclass
class Undo:
    """A copy of the state that step `step` changes before it is decided, such as residuals.

    Each step reuses the arrays.
    """

    step: int = -1
    untrained: UntrainedState | None = None
    _before: list[tuple[Array | None, Any]] = field(default_factory=list)
    _untrained_before: dict[str, Array] = field(default_factory=dict)

    def save(self, step: int, entries: list[PersistentArray]) -> None:
        """Copy the state with which step `step` begins."""
        from hpcai.run.tracked.arrays import copy_array

        early = [entry for entry in entries if entry.early]
        previous_copies = (
            self._before if len(self._before) == len(early) else [(None, None)] * len(early)
        )
        self._before = [
            (None if entry.array is None else copy_array(entry.array, into), entry.counter)
            for entry, (into, _) in zip(early, previous_copies, strict=True)
        ]
        if self.untrained is not None:
            self._untrained_before = self.untrained.before_step()
        self.step = step

    def restore(self, step: int, entries: list[PersistentArray]) -> None:
        """Restore the state with which step `step` began, if it was saved."""
        if self.step != step:
            return
        if self.untrained is not None and self._untrained_before:
            self.untrained.access.write(self._untrained_before)
        early = [entry for entry in entries if entry.early]
        for entry, (array, counter) in zip(early, self._before, strict=True):
            if entry.array is not None:
                entry.array[...] = array
            elif entry.put is not None:
                entry.put(counter)
