"""The GPU executor: folds and copies are kernels, and messages are sent from GPU memory.

A CUDA-aware MPI gets device addresses. Any other transport gets pinned memory, segment by segment.
NCCL can carry the records of a wire format instead.
The ranks have compared their calls in host memory before, so these schedules have no opening.

gpu/plan.py turns a schedule's steps into *actions*, and adds the host's waits for the GPU, which
MPI needs because it knows nothing of streams. A *staged* message passes through pinned memory. To
*fold* is to reduce elementwise.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from hpcai.comm.algorithms.schedule import (
    ARRAY,
    SCRATCH,
    Await,
    Code,
    Copy,
    Fold,
    OnNode,
    Pacing,
    Receive,
    Send,
    Span,
)
from hpcai.comm.base.protocols import Pending, Transport
from hpcai.comm.executors.python import LANE, Buffers, Routine
from hpcai.comm.gpu import memory, pinned
from hpcai.comm.gpu import plan as gpu_plan
from hpcai.comm.gpu.direct import NodeCall
from hpcai.comm.gpu.nccl import Nccl
from hpcai.comm.gpu.node import NodeGpus
from hpcai.comm.gpu.plan import (
    Action,
    AwaitGpu,
    Copies,
    Download,
    NcclGroup,
    NodeSteps,
    Record,
    Upload,
)
from hpcai.comm.watchdog import streams
from hpcai.common.xp import Array
from hpcai.ops import wire
from hpcai.ops.gpu import collective_launches as kernels
from hpcai.ops.gpu.device import address

DEVICE_PACING = Pacing(segment_bytes=8 << 20, depth=2, copy_bytes=64 << 20, block_bytes=128 << 20)
"""For a CUDA-aware MPI. Each folded segment costs a launch and a wait, so segments are long."""

STAGED_PACING = Pacing(segment_bytes=2 << 20, depth=3, block_bytes=128 << 20)
"""Through pinned memory, where the copies of some segments overlap with the transfer of others."""

NCCL_PACING = Pacing(segment_bytes=1 << 62, depth=1, block_bytes=128 << 20, in_rounds=True)
"""NCCL cuts messages into segments itself."""


@dataclass
class GpuProgram:
    """The actions of a routine, with their tables on the GPU.

    uses_node: whether the GPUs of a node work in each other's memory.
    """

    actions: Sequence[Action]
    routine: Routine
    uses_node: bool = False


class GpuExecutor:
    """Runs one rank's schedules on GPU arrays.

    pacing: how the schedules for this executor must cut their messages.
    node: runs the steps among the GPUs of this node, or None.
    """

    def __init__(
        self,
        transport: Transport,
        xp: Any,
        node: NodeGpus | None,
        staged: Collection[int],
        last_event: Any,
        nccl: Nccl | None = None,
    ):
        """Make an executor.

        Args:
            node: runs the `OnNode` steps.
            staged: the ranks whose messages pass through pinned memory.
            last_event: the caller records it after each call, and makes the stream of the next
                call wait for it.
            nccl: carries the messages that are not staged, in place of the transport.
        """
        self._transport = transport
        self._xp = xp
        self.node = node
        self._last_event = last_event
        self._staged = staged
        self._nccl = nccl
        self._staging = pinned.Staging(transport, xp)
        # Both ends must cut a message alike, so one pacing serves all peers, even if some are
        # staged.
        self.pacing = STAGED_PACING if len(staged) == transport.size else DEVICE_PACING
        if nccl is not None:
            self.pacing = NCCL_PACING
        self._scratch: list[Array] = []  # at most one array; a list, which outlives this object
        self._idle_events: list[Any] = []
        # cupy reuses freed memory at once, while queued kernels may still work in it.
        streams.keep_after(self, last_event, self._scratch)

    def compile(self, routine: Routine) -> GpuProgram:
        """Return what `run` takes, and grow the scratch memory if necessary."""
        schedule = routine.schedule
        actions = gpu_plan.plan(schedule.steps, self._staged, by_nccl=self._nccl is not None)
        # Tables go to the GPU once, here, so that a call uploads nothing.
        for i, action in enumerate(actions):
            if isinstance(action, Copies):
                actions[i] = action._replace(spans=self._xp.asarray(action.spans))
            elif isinstance(action, Code):
                actions[i] = action._replace(pieces=self._xp.asarray(action.table()))
        if not self._scratch or self._scratch[0].size < schedule.scratch_bytes:
            # Queued kernels may still use the old scratch, which cupy would hand out again at once
            # on the stream that allocated it.
            streams.keep_until(self._last_event, self._scratch[:])
            self._scratch[:] = [self._xp.empty(schedule.scratch_bytes, np.uint8)]
        uses_node = any(isinstance(action, NodeSteps) for action in actions)
        program = GpuProgram(actions, routine, uses_node)
        # The cache may drop the program while kernels still read its tables.
        streams.keep_after(program, self._last_event, actions)
        return program

    def run(self, program: GpuProgram, arrays: Buffers, activity: str, key: int = 0) -> None:
        """Run a program.

        When it returns, all messages have ended, and the rest is queued on the stream.

        Args:
            activity: names the call in errors.
            key: of stochastic rounding.
        """
        transport = self._transport
        xp = self._xp
        staging = self._staging
        x = self._scratch[0]  # tells the launches the array library
        buffers = arrays[ARRAY], x, *arrays[1:]
        # A call without error feedback has no residual, which the kernels get as a null pointer.
        bases = [0 if buffer is None else address(buffer) for buffer in buffers]
        schedule, dtype, op, _ = program.routine
        fold_dtype = program.routine.fold_dtype
        in_flight: dict[int, Pending] = {}
        events: deque[Any] = deque()
        downloaded: deque[Array] = deque()

        def at(span: Span) -> int:
            # Kernels take plain addresses, which spares a cupy view for each step.
            return bases[span.buffer] + span.start

        def on_device(span: Span) -> Any:
            # It refers to the buffer, which so stays allocated while the message is in flight.
            return memory.DeviceBytes(at(span), span.nbytes, buffers[span.buffer])

        for index, action in enumerate(program.actions):
            match action:
                case Send(slot, peer, span):
                    sent = downloaded.popleft() if peer in self._staged else on_device(span)
                    in_flight[slot] = transport.send(sent, peer, LANE)
                case Receive(slot, peer, span):
                    if peer not in self._staged:
                        buffer = on_device(span)
                    else:
                        buffer = staging.receive_buffer(slot, span.nbytes)
                    in_flight[slot] = transport.receive(buffer, peer, LANE)
                case Await(slot):
                    in_flight.pop(slot).wait()
                case Record():
                    # Events are reused, so that repeated calls create none.
                    if self._idle_events:
                        event = self._idle_events.pop()
                    else:
                        # It is only waited for, and an event without a timestamp costs less.
                        event = xp.cuda.Event(disable_timing=True)
                    events.append(event)
                    event.record()
                case AwaitGpu():
                    # Not cupy's own wait, which has no timeout, and would not move MPI's messages.
                    streams.synchronize(events[0], transport, activity)
                    self._idle_events.append(events.popleft())
                case Fold(out, left, right, divisor):
                    kernels.fold_pair(
                        x, at(out), at(left), at(right), out.nbytes, fold_dtype, op, divisor
                    )
                case Code(values, table, terms, records, divisor):
                    # The table lies on the GPU, so the host counts the blocks by their records.
                    # Decoding writes none, but each of its terms has one for every block.
                    blocks = (records or terms[0]).nbytes // wire.record_bytes(schedule.form)
                    operands = schedule.form, table, blocks, bases[SCRATCH], at(values)
                    if records is None:
                        kernels.code_wire("decode", *operands, divisor)
                    else:
                        # cupy would pass a Python int as 64 bits, but the kernel's key has 32.
                        kernels.code_wire(
                            "encode", *operands, bases[ARRAY], at(records), np.uint32(key)
                        )
                case NcclGroup(messages):
                    assert self._nccl is not None
                    self._nccl.exchange(messages, buffers)
                case Download(sends, follows_event):
                    sources = [(at(send.span), send.span.nbytes) for send in sends]
                    # Bytes that a kernel has just written may be copied only after its event.
                    event = events[0] if follows_event else None
                    downloaded.extend(staging.download(sources, event, activity))
                    if follows_event:
                        self._idle_events.append(events.popleft())
                case Upload(slot, span):
                    staging.upload(slot, at(span), activity)
                case Copy(out, source) if out.nbytes == source.nbytes:
                    memory.copy(xp, at(out), at(source), out.nbytes)
                case Copy(out, source):
                    count = min(out.nbytes, source.nbytes) // 2  # of 16-bit floats
                    kernels.cast(x, at(out), at(source), count, gpu_plan.cast_of(action), dtype)
                case Copies(out, source, spans, longest, cast):
                    kernels.copy_spans(
                        spans, bases[out.buffer], bases[source.buffer], longest, cast, dtype
                    )
                case NodeSteps(OnNode(kind, span, itemsize, owners, root, _, divisor), spans):
                    assert self.node is not None
                    call = NodeCall(kind, owners, root, fold_dtype, op, divisor)
                    shares_fence = _shares_fence(program.actions, index, kind)
                    self.node.run(bases[span.buffer], spans, itemsize, call, shares_fence)


def _shares_fence(actions: Sequence[Action], index: int, kind: str) -> bool:
    """Return whether this step on the node can do without its own fence (see node.py).

    The arrays of a stage need one fence before their first reduce-scatter, and one after their
    last all-gather. The schedule's `joins` says which steps belong together. Adjacency would not,
    since a rank without a rail has no steps between two stages, and all ranks must fence alike.
    """
    # `joins` marks the later of two steps. An all-gather's fence follows its kernel, so it can be
    # left out if the next step joins.
    later = index + 1 if kind == "allgather" else index
    action = actions[later] if later < len(actions) else None
    return isinstance(action, NodeSteps) and action.first.joins
