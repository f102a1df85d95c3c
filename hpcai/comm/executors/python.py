"""The Python executor, which is the reference for the native one.

It serves thread ranks, TLS, unknown MPI libraries and installations without kernels. It sends the
same messages as the native executor, and gives the same bytes.

algorithms/schedule.py describes the steps. The *opening* is the steps up to `Check`, in which the
ranks compare the *digest*, a hash of their call. To *fold* is to reduce elementwise.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from enum import IntEnum
from typing import NamedTuple

import numpy as np

from hpcai.comm.algorithms.schedule import (
    ARRAY,
    DIGEST,
    SCRATCH,
    Await,
    Check,
    Code,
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
from hpcai.comm.base.protocols import Pending, Transport
from hpcai.comm.checking.checks import FOLD_NUMBERS
from hpcai.comm.executors.lossless import LinkCoder
from hpcai.comm.transport.shared_memory.node import DONE, MISMATCH
from hpcai.common.xp import DTYPES, FOLD_CODES, Array, accumulation_dtype
from hpcai.ops import native, wire
from hpcai.ops.reference import layers

LANE = 0
"""The transport's lane for all messages of schedules."""

BITWISE_UFUNCS = {"band": np.bitwise_and, "bor": np.bitwise_or, "bxor": np.bitwise_xor}

NO_BYTES = np.empty(0, np.uint8)

Buffers = tuple[Array | None, ...]
"""The arrays of a call, in C order: ARRAY, and then the buffers that follow SCRATCH."""

NodeCollective = Callable[[OnNode | Fetch, Array, str, int, Sequence[Array]], bool]
"""Runs a step among the ranks of a node, and returns False if their calls differ.

Its arguments are the step, its elements or its offer, the operation, the call's digest, and the
bytes of all buffers.
"""


class LinkKind(IntEnum):
    """How a schedule's messages travel after its `Check` (see links.py).

    Openings always travel in plain messages.
    """

    MESSAGES = 0
    CONNECTIONS = 1  # for the native executor, like the next
    ZERO_COPY = 2
    CODED = 3  # for a Python executor with a coder


class Routine(NamedTuple):
    """A schedule with the dtype and the operation of its call.

    A schedule knows only bytes, so that one algorithm serves all dtypes and operations.

    op: one of checks.FOLD_NUMBERS.
    """

    schedule: Schedule
    dtype: np.dtype = DTYPES["f32"]
    op: str = "sum"
    link: LinkKind = LinkKind.MESSAGES

    @property
    def fold_dtype(self) -> np.dtype:
        """The dtype of the values in folds."""
        return accumulation_dtype(self.dtype) if self.schedule.widens else self.dtype


class PythonExecutor:
    """Runs one rank's schedules on a transport.

    waited_s: the seconds that it has waited in openings.
    coding_s: the seconds that it has spent in `Code` steps.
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
        self.coding_s = 0.0
        self._scratch = np.zeros(0, np.uint8)

    def compile(self, routine: Routine) -> Routine:
        """Return the routine as it is; only the other executors must translate it."""
        return routine

    def run(self, routine: Routine, digest: int, arrays: Buffers, name: str, key: int = 0) -> int:
        """Run a routine's steps. Return DONE, or MISMATCH if the ranks make different calls.

        Args:
            digest: identifies the call, for the comparison with the other ranks.
            name: names the call in errors.
            key: of stochastic rounding.
        """
        # The scratch memory only grows, so that repeated calls allocate nothing. It is zeroed,
        # since `SilentRank` (reduce/buckets/counting.py) decodes records that never arrive.
        if self._scratch.size < routine.schedule.scratch_bytes:
            self._scratch = np.zeros(routine.schedule.scratch_bytes, np.uint8)
        first, *others = map(_bytes_of, arrays)
        buffers = (first, self._scratch, *(others or [NO_BYTES]))

        def memory(span: Span) -> Array:
            return buffers[span.buffer][span.start : span.stop]

        local_digest = memory(DIGEST).view(np.uint64)  # becomes 0 once ranks are known to differ
        local_digest[0] = digest
        in_flight: dict[int, Pending] = {}
        is_checked = False
        node_agrees = True
        began = time.monotonic()
        for step in routine.schedule.steps:
            match step:
                # The opening is never coded: until the `Check`, the peer may be in another call.
                case Send(slot, peer, span) if is_checked and self.coder is not None:
                    # The codec must know where the exponents lie; scratch may hold widened floats.
                    is_as_given = span.buffer != SCRATCH or routine.schedule.sends_16_bits
                    dtype = routine.dtype if is_as_given else routine.fold_dtype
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
                    result, left_values, right_values = (
                        memory(span).view(routine.fold_dtype) for span in (out, left, right)
                    )
                    fold(result, left_values, right_values, routine.op, divisor)
                case Copy(out, source):
                    _copy(memory(out), memory(source), routine.dtype)
                case Code(values, _, _, records, divisor):
                    operands = routine.schedule.form, step.table(), self._scratch
                    x = memory(values).view(np.float32)
                    coding_began = time.monotonic()
                    if records is None:
                        wire.decode(*operands, x, divisor)
                    else:
                        wire.encode(*operands, x, arrays[ARRAY], memory(records), key)
                    self.coding_s += time.monotonic() - coding_began
                case Pack():
                    for out, source in step.copies():
                        _copy(memory(out), memory(source), routine.dtype)
                # After a mismatch on the node its ranks have different steps, and must not meet
                # again. The messages go on, so that the other nodes learn of the mismatch.
                case OnNode(kind, span, itemsize) if node_agrees:
                    assert self.on_node is not None
                    is_reduction = kind in ("allreduce", "reduce_scatter")
                    # Copies need only the size of an element, so they take any dtype.
                    dtype = routine.fold_dtype if is_reduction else np.dtype(f"V{itemsize}")
                    elements = memory(span).view(dtype)
                    node_agrees = self.on_node(step, elements, routine.op, digest, buffers)
                    if not node_agrees:
                        local_digest[0] = 0
                case Fetch(offer) if node_agrees:
                    assert self.on_node is not None
                    node_agrees = self.on_node(step, memory(offer), routine.op, digest, buffers)
                    if not node_agrees:
                        local_digest[0] = 0
                case Compare(span):
                    if memory(span).view(np.uint64)[0] != local_digest[0]:
                        local_digest[0] = 0
                case Check():
                    # Only the opening waits for late ranks. Later waits are for transfers.
                    self.waited_s += time.monotonic() - began
                    if local_digest[0] == 0:
                        return MISMATCH
                    is_checked = True
        return DONE


def fold(out: Array, left: Array, right: Array, op: str, divisor: int = 1) -> None:
    """out = (left OP right) / divisor. 16-bit floats go through f32. `out` may be an operand."""
    # The native executor's kernel, so that ranks with different executors get the same bytes.
    if native.is_native():
        codes = FOLD_CODES[out.dtype], FOLD_NUMBERS[op]
        operands = [native.address(left), native.address(right)]
        native.kernels().fold_ranks(*codes, [native.address(out)], operands, divisor, 0, out.size)
        return
    # `fold_into` knows only arithmetic, and bits need neither widening nor a divisor.
    if op in BITWISE_UFUNCS:
        BITWISE_UFUNCS[op](left, right, out=out)
        return
    result = layers.fold_into(left.astype(accumulation_dtype(out.dtype)), right, op)
    if divisor > 1:
        # A complex mean divides both parts as real numbers, as the kernels do.
        layers.divide_into(result.view(result.real.dtype), divisor)
    layers.cast_into(out, result)


def _bytes_of(x: Array | None) -> Array:
    """Return a flat view of the bytes, which spans count. None stands for a missing residual."""
    return x.reshape(-1).view(np.uint8) if x is not None and x.nbytes else NO_BYTES


def _copy(out: Array, source: Array, dtype: np.dtype) -> None:
    """Copy bytes, or convert between f32 and `dtype` if the lengths differ."""
    if out.size == source.size:
        out[...] = source
        return
    # The schedule has fixed the lengths and the types, so the slow check of arguments is skipped.
    cast_into = native.cast_into.unchecked  # type: ignore[attr-defined]
    if out.size > source.size:
        cast_into(out.view(np.float32), source.view(dtype))
    else:
        cast_into(out.view(dtype), source.view(np.float32))
