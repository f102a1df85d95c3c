"""Prefetch batches to a GPU for its queued steps (see queued.py), without blocking the host.

A batch must stay as it is until its step is settled, which happens within the next step. So steps
use two slots in turn.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np

from hpcai import ops
from hpcai.comm import gpu_memory as memory
from hpcai.common.xp import Array, namespace
from hpcai.strategies.strategy import Batch

Take = Callable[[int, Array], tuple[Array, Array, int]]
"""take(step, buffer) returns this rank's samples and targets, and the size of the global batch.

The arrays are in the data's library, numpy or cupy.
"""


class _Transfer:
    """Pinned memory and device memory for one array of a batch."""

    def __init__(self, xp: Any, stream: Any, nbytes: int):
        self.nbytes = nbytes
        self._xp = xp
        self._stream = stream
        self._pinned = xp.cuda.alloc_pinned_memory(nbytes)
        with stream:  # memory from another stream's pool may still be in use there
            self._device = xp.cuda.alloc(nbytes)

    def upload(self, x: Array) -> Array:
        """Start to copy a host array on the stream, and return its place on the device."""
        np.frombuffer(self._pinned, x.dtype, x.size).reshape(x.shape)[...] = x
        memory.copy(self._xp, self._device.ptr, self._pinned.ptr, x.nbytes, self._stream)
        uploaded: Array = self._xp.ndarray(x.shape, x.dtype, self._device)
        return uploaded


class DeviceBatches:
    """Gives each step its batch on the device.

    Host arrays go through pinned memory, on a stream of their own.

    Args:
        rows: a buffer for this rank's samples, in the data's library.
        is_packed: whether the samples are packed windows.
    """

    def __init__(self, xp: Any, take: Take, rows: Array, is_packed: bool = False):
        self._xp = xp
        self._take = take
        self._is_packed = is_packed
        self._rows = [rows, rows if namespace(rows) is np else xp.empty_like(rows)]
        self._stream = xp.cuda.Stream(non_blocking=True)
        self._uploaded = xp.cuda.Event(disable_timing=True)
        self._transfers: dict[str, list[_Transfer]] = {}
        self._next: Batch | None = None

    def prefetch(self, step: int) -> None:
        """Read a step's batch and start to upload it. Step `step - 2` must have been settled."""
        slot = step % 2
        x, target, samples = self._take(step, self._rows[slot])
        self._next = Batch(
            step, self._on_device("x", slot, x), self._on_device("target", slot, target), samples
        )
        if self._is_packed and namespace(target) is np:
            spans = ops.spans_into(np.empty((target.size, 2), np.int32), target)
            spans = spans.reshape(*target.shape, 2)
            target_count = ops.count_targets_into(np.empty(1), target)
            self._next = self._next._replace(
                spans=self._on_device("spans", slot, spans),
                counted=self._on_device("counted", slot, target_count),
            )

    def get(self, step: int) -> Batch:
        """Return the batch of a step, for work on the current stream.

        Step `step - 2` must have been settled.
        """
        if self._next is None or self._next.step != step:
            self.prefetch(step)
        batch = self._next
        self._next = None
        assert batch is not None
        if self._transfers:
            self._uploaded.record(self._stream)
            self._xp.cuda.get_current_stream().wait_event(self._uploaded)
        return batch

    def _on_device(self, name: str, slot: int, x: Array) -> Array:
        """Return x on the device; for a host array, start to upload it.

        name, slot: choose the buffers: which array of a batch x is, and the step's slot, 0 or 1.
        """
        if namespace(x) is not np:
            return x
        if not x.size:
            empty: Array = self._xp.empty(x.shape, x.dtype)
            return empty
        if name not in self._transfers:
            self._transfers[name] = [_Transfer(self._xp, self._stream, x.nbytes) for _ in range(2)]
        slots = self._transfers[name]
        if slots[slot].nbytes < x.nbytes:
            slots[slot] = _Transfer(self._xp, self._stream, x.nbytes)
        return slots[slot].upload(x)
