"""The GPU executor: folds and copies are kernels, and messages are sent from GPU memory.

A CUDA-aware MPI gets device addresses. Any other transport gets pinned memory, segment by segment.
The ranks have compared their calls in host memory before, so these schedules have no opening. They
fold in the CPU's order, and give the same bytes.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Hashable, Sequence
from typing import Any, NamedTuple

import numpy as np

from hpcai.comm.algorithms.schedule import (
    Await,
    Copy,
    Fold,
    OnNode,
    Pacing,
    Receive,
    Schedule,
    Send,
    Span,
)
from hpcai.comm.executors import gpu_plan
from hpcai.comm.executors.gpu_plan import Action, AwaitGpu, Copies, Record, Upload
from hpcai.comm.executors.python import LANE, LONG_ROUTINES, MAX_ROUTINES, MAX_STEPS
from hpcai.comm.gpu import memory, pinned, streams
from hpcai.comm.gpu.direct import NodeCall
from hpcai.comm.gpu.node import NodeGpus
from hpcai.comm.protocols import Pending, Transport
from hpcai.core.xp import Array, accumulation_dtype
from hpcai.ops.gpu import collective_launches as kernels
from hpcai.ops.gpu.device import address

DEVICE_PACING = Pacing(segment_bytes=8 << 20, depth=2, copy_bytes=64 << 20, block_bytes=128 << 20)
"""For a CUDA-aware MPI. Each folded segment costs a launch and a wait, so segments are long."""

STAGED_PACING = Pacing(segment_bytes=2 << 20, depth=3, block_bytes=128 << 20)
"""Through pinned memory, where the copies of some segments overlap with the transfer of others."""


class GpuProgram(NamedTuple):
    """The actions of a schedule, with their tables on the GPU."""

    actions: Sequence[Action]
    widens: bool


class GpuExecutor:
    """Runs one rank's schedules on GPU arrays.

    pacing: that of the schedules which it expects.
    """

    def __init__(
        self,
        transport: Transport,
        xp: Any,
        node: NodeGpus | None,
        takes_gpus: bool,
        last_event: Any,
    ):
        """Make an executor.

        Args:
            node: runs the `OnNode` steps.
            takes_gpus: whether the transport accepts device addresses.
            last_event: the caller records it after each call, and makes the stream of the next
                call wait for it.
        """
        self._transport = transport
        self._xp = xp
        self._node = node
        self._last_event = last_event
        self._staging = None if takes_gpus else pinned.Staging(transport, xp)
        self.pacing = DEVICE_PACING if takes_gpus else STAGED_PACING
        self._programs: dict[Hashable, GpuProgram] = {}
        self._scratch: list[Array] = []  # at most one array; a list, which outlives this object
        self._idle_events: list[Any] = []
        streams.keep_after(self, last_event, (self._programs, self._scratch))

    def program(self, key: Hashable, build: Callable[[], Schedule]) -> GpuProgram:
        """Return the program of this key.

        On first use this builds its schedule, and grows the scratch memory if necessary.
        """
        if key in self._programs:
            return self._programs[key]
        lengths = [len(kept.actions) for kept in self._programs.values()]
        max_actions = max(MAX_STEPS, LONG_ROUTINES * max(lengths, default=0))
        if len(lengths) >= MAX_ROUTINES or sum(lengths) > max_actions:
            streams.keep_until(self._last_event, list(self._programs.values()))
            self._programs.clear()
        schedule = build()
        actions = gpu_plan.plan(schedule.steps, is_staged=self._staging is not None)
        for i, action in enumerate(actions):
            if isinstance(action, Copies):
                actions[i] = action._replace(spans=self._xp.asarray(action.spans))
        if not self._scratch or self._scratch[0].size < schedule.scratch_bytes:
            # its pool may be that of another stream
            streams.keep_until(self._last_event, self._scratch[:])
            self._scratch[:] = [self._xp.empty(schedule.scratch_bytes, np.uint8)]
        program = GpuProgram(actions, schedule.widens)
        self._programs[key] = program
        return program

    def run(self, program: GpuProgram, x: Array, dtype: np.dtype, op: str, activity: str) -> None:
        """Run a program on the flat array x.

        When it returns, all messages have ended, and the rest is queued on the stream.

        Args:
            dtype, op: of the values that are folded.
            activity: names the call in errors.
        """
        transport = self._transport
        xp = self._xp
        staging = self._staging
        buffers = x, self._scratch[0]
        bases = address(x), address(self._scratch[0])
        fold_dtype = accumulation_dtype(dtype) if program.widens else dtype
        in_flight: dict[int, Pending] = {}
        events: deque[Any] = deque()

        def at(span: Span) -> int:
            return bases[span.buffer] + span.start

        def on_device(span: Span) -> Any:
            return memory.DeviceBytes(at(span), span.nbytes, buffers[span.buffer])

        if staging is not None:
            staging.release(activity)
        for action in program.actions:
            match action:
                case Send(slot, peer, span):
                    if staging is None:
                        sent = on_device(span)
                    else:
                        sent = staging.download(at(span), span.nbytes, activity)
                    in_flight[slot] = transport.send(sent, peer, LANE)
                case Receive(slot, peer, span):
                    if staging is None:
                        buffer = on_device(span)
                    else:
                        buffer = staging.receive_buffer(slot, span.nbytes)
                    in_flight[slot] = transport.receive(buffer, peer, LANE)
                case Await(slot):
                    in_flight.pop(slot).wait()
                case Record():
                    if self._idle_events:
                        event = self._idle_events.pop()
                    else:
                        event = xp.cuda.Event(disable_timing=True)
                    events.append(event)
                    event.record()
                case AwaitGpu():
                    streams.synchronize(events[0], transport, activity)
                    self._idle_events.append(events.popleft())
                case Fold(out, left, right, divisor):
                    kernels.fold_pair(
                        x, at(out), at(left), at(right), out.nbytes, fold_dtype, op, divisor
                    )
                case Upload(slot, span):
                    assert staging is not None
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
                case OnNode(kind, span, itemsize, owners, root):
                    assert self._node is not None
                    call = NodeCall(kind, owners, root, fold_dtype, op)
                    self._node.through_segments(at(span), span.nbytes // itemsize, itemsize, call)
