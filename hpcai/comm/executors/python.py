"""The Python executor: the reference, and the executor of thread ranks, TLS, unknown MPIs and
installations without kernels.

It sends the same messages as the native executor, and gives the same bytes.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from enum import IntEnum
from typing import NamedTuple

import numpy as np

from hpcai.comm.algorithms.lossless import LinkCoder
from hpcai.comm.algorithms.schedule import (
    ARRAY,
    DIGEST,
    Await,
    Check,
    Compare,
    Copy,
    Fetch,
    Fold,
    OnNode,
    Pack,
    Receive,
    Schedule,
    Send,
    Span,
)
from hpcai.comm.checks import FOLD_NUMBERS
from hpcai.comm.protocols import Pending, Transport
from hpcai.comm.transport.shared_memory.node import DONE, MISMATCH, NOT_HERE
from hpcai.core.xp import FOLD_CODES, Array, accumulation_dtype
from hpcai.ops import native
from hpcai.ops.reference import layers

LANE = 0
"""The transport's lane for all messages of schedules."""

MAX_ROUTINES, MAX_STEPS = 1024, 1 << 16
"""Beyond so many routines or steps, the kept routines are dropped."""

LONG_ROUTINES = 64
"""So many are kept however long they are: on many nodes a training step would otherwise build its
schedules again each time.
"""

BITWISE_UFUNCS = {"band": np.bitwise_and, "bor": np.bitwise_or, "bxor": np.bitwise_xor}

NO_BYTES = np.empty(0, np.uint8)

NodeCollective = Callable[[OnNode | Fetch, Array, str, int, Sequence[Array]], bool]
"""Runs a step on its elements or its offer, with an operation, the call's digest, and the bytes of
all buffers.

Returns False if the node's ranks differ.
"""


class LinkKind(IntEnum):
    """What carries a schedule's messages after its `Check` (see links.py).

    Openings always travel in plain messages.
    """

    MESSAGES = 0
    CONNECTIONS = 1  # for the native executor, like the next
    ZERO_COPY = 2
    CODED = 3  # for a Python executor with a coder


class Routine(NamedTuple):
    """A schedule with the dtype and the operation of its call.

    op: one of checks.FOLD_NUMBERS.
    has_fast_path: whether the call may skip Python from now on.
    """

    schedule: Schedule
    dtype: np.dtype
    op: str
    has_fast_path: bool = False
    link: LinkKind = LinkKind.MESSAGES

    @property
    def fold_dtype(self) -> np.dtype:
        """The dtype of the values in folds."""
        return accumulation_dtype(self.dtype) if self.schedule.widens else self.dtype


class PythonExecutor:
    """Runs one rank's schedules on a transport.

    waited_s: the seconds that it has waited in openings.
    """

    native = None
    waiting_since = 0.0  # the transport records its own waits

    def __init__(
        self, transport: Transport, on_node: NodeCollective | None, coder: LinkCoder | None = None
    ):
        """on_node: None if the rank is alone on its node.

        coder: encodes all messages after the `Check`.
        """
        self.transport = transport
        self.on_node = on_node
        self.coder = coder
        self.waited_s = 0.0
        self._routines: dict[int, Routine] = {}
        self._kept_steps = 0
        self._longest = 0
        self._scratch = np.zeros(0, np.uint8)

    def add(self, digest: int, routine: Routine) -> None:
        """Keep the routine of the call with this digest."""
        if len(self._routines) >= MAX_ROUTINES or self._kept_steps > max(
            MAX_STEPS, LONG_ROUTINES * self._longest
        ):
            self._routines.clear()
            self._kept_steps = 0
            self._longest = 0
        self._routines[digest] = routine
        self._kept_steps += len(routine.schedule.steps)
        self._longest = max(self._longest, len(routine.schedule.steps))
        self._reserve(routine)

    def compile(self, routine: Routine) -> Routine:
        """Return what `run_compiled` takes. The caller keeps it."""
        return routine

    def run_compiled(
        self, routine: Routine, digest: int, x: Array, source: Array, name: str
    ) -> int:
        """Run a routine on two arrays in C order. Return DONE or MISMATCH."""
        self._reserve(routine)
        return self._run(routine, digest, _bytes_of(x), _bytes_of(source))

    def _reserve(self, routine: Routine) -> None:
        if self._scratch.size < routine.schedule.scratch_bytes:
            self._scratch = np.zeros(routine.schedule.scratch_bytes, np.uint8)

    def run(self, digest: int, x: Array, name: str) -> int:
        """Run a kept routine on the flat array x.

        Return DONE, MISMATCH, or NOT_HERE if there is no such routine.
        """
        if (routine := self._routines.get(digest)) is None:
            return NOT_HERE
        return self._run(routine, digest, x.view(np.uint8) if x.nbytes else x)

    def _run(
        self, routine: Routine, digest: int, array: Array, source_bytes: Array = NO_BYTES
    ) -> int:
        buffers = (array, self._scratch, source_bytes)

        def memory(span: Span) -> Array:
            return buffers[span.buffer][span.start : span.stop]

        own_digest = memory(DIGEST).view(np.uint64)
        own_digest[0] = digest
        in_flight: dict[int, Pending] = {}
        is_checked = False
        node_agrees = True
        began = time.monotonic()
        for step in routine.schedule.steps:
            match step:
                case Send(slot, peer, span) if is_checked and self.coder is not None:
                    dtype = routine.dtype if span.buffer == ARRAY else routine.fold_dtype
                    in_flight[slot] = self.coder.send(
                        slot, memory(span), peer, LANE, dtype.itemsize
                    )
                case Receive(slot, peer, span) if is_checked and self.coder is not None:
                    in_flight[slot] = self.coder.receive(slot, memory(span), peer, LANE)
                case Send(slot, peer, span):
                    in_flight[slot] = self.transport.send(memory(span), peer, LANE)
                case Receive(slot, peer, span):
                    in_flight[slot] = self.transport.receive(memory(span), peer, LANE)
                case Await(slot):
                    in_flight.pop(slot).wait()
                case Fold(out, left, right, divisor):
                    result, first, second = (
                        memory(span).view(routine.fold_dtype) for span in (out, left, right)
                    )
                    fold(result, first, second, routine.op, divisor)
                case Copy(out, source):
                    _copy(memory(out), memory(source), routine.dtype)
                case Pack():
                    for out, source in step.copies():
                        _copy(memory(out), memory(source), routine.dtype)
                case OnNode(kind, span, itemsize) if node_agrees:
                    assert self.on_node is not None
                    dtype = (
                        routine.fold_dtype
                        if kind in ("allreduce", "reduce_scatter")
                        else np.dtype(f"V{itemsize}")
                    )
                    node_agrees = self.on_node(
                        step, memory(span).view(dtype), routine.op, digest, buffers
                    )
                    if not node_agrees:
                        own_digest[0] = 0
                case Fetch(offer) if node_agrees:
                    assert self.on_node is not None
                    node_agrees = self.on_node(step, memory(offer), routine.op, digest, buffers)
                    if not node_agrees:
                        own_digest[0] = 0
                case Compare(span):
                    if memory(span).view(np.uint64)[0] != own_digest[0]:
                        own_digest[0] = 0
                case Check():
                    self.waited_s += time.monotonic() - began
                    if own_digest[0] == 0:
                        return MISMATCH
                    is_checked = True
        return DONE


def fold(out: Array, left: Array, right: Array, op: str, divisor: int = 1) -> None:
    """out = (left OP right) / divisor. 16-bit floats go through f32. `out` may be an operand."""
    if native.is_native():
        codes = FOLD_CODES[out.dtype], FOLD_NUMBERS[op]
        operands = [native.address(left), native.address(right)]
        native.kernels().fold_ranks(*codes, [native.address(out)], operands, divisor, 0, out.size)
        return
    if op in BITWISE_UFUNCS:
        BITWISE_UFUNCS[op](left, right, out=out)
        return
    result = layers.fold_into(left.astype(accumulation_dtype(out.dtype)), right, op)
    if divisor > 1:
        layers.divide_into(result.view(result.real.dtype), divisor)
    layers.cast_into(out, result)


def _bytes_of(x: Array) -> Array:
    return x.reshape(-1).view(np.uint8) if x.nbytes else NO_BYTES


def _copy(out: Array, source: Array, dtype: np.dtype) -> None:
    """Copy bytes, or convert between f32 and `dtype` if the lengths differ."""
    if out.size == source.size:
        out[...] = source
    elif out.size > source.size:
        native.cast_into.unchecked(out.view(np.float32), source.view(dtype))  # type: ignore[attr-defined]
    else:
        native.cast_into.unchecked(out.view(dtype), source.view(np.float32))  # type: ignore[attr-defined]
