"""Appends a schedule to a list of actions: folds and copies are kernels, and messages are sent.

A CUDA-aware MPI gets device addresses. Any other transport gets pinned memory, segment by segment:
such a message is *staged*.
The ranks have compared their calls in host memory before, so these schedules have no opening.

plan.py has joined the steps, and added the host's waits for the GPU. To *fold* is to reduce
elementwise.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Collection, Sequence
from typing import NamedTuple

from hpcai.comm.algorithms.schedule import (
    ARRAY,
    Await,
    Copy,
    Fold,
    OnNode,
    Pacing,
    Receive,
    Send,
    Span,
    Step,
)
from hpcai.comm.executors.python import Routine
from hpcai.comm.gpu import plan
from hpcai.comm.gpu.actions import STAGING, ActionList, Buffer
from hpcai.comm.gpu.direct import NodeCall
from hpcai.comm.gpu.executor import GpuExecutor
from hpcai.comm.gpu.node import NodeGpus
from hpcai.comm.gpu.plan import AwaitGpu, Copies, Download, Record, Upload
from hpcai.ops.gpu import collective_launches as kernels

DEVICE_PACING = Pacing(segment_bytes=8 << 20, depth=2, copy_bytes=64 << 20, block_bytes=128 << 20)
"""For a CUDA-aware MPI. Each folded segment costs a launch and a wait, so segments are long."""

STAGED_PACING = Pacing(segment_bytes=2 << 20, depth=3, block_bytes=128 << 20)
"""Through pinned memory, where the copies of some segments overlap with the transfer of others."""

UPLOADS = 32
"""The maximum number of messages on their way from pinned memory to the GPU."""


class GpuLinks(NamedTuple):
    """How a schedule's steps reach other ranks.

    Attributes:
        pacing: how the schedule must cut its messages.
        node: runs the steps among the GPUs of this node, or None.
        staged: the ranks whose messages pass through pinned memory.
    """

    executor: GpuExecutor
    pacing: Pacing
    node: NodeGpus | None
    staged: Collection[int] = ()


def add(actions: ActionList, links: GpuLinks, routine: Routine, arrays: Sequence[Buffer]) -> None:
    """Append a routine. arrays: its buffers, without the scratch."""
    steps = plan.plan(routine.schedule.steps, links.staged)
    with actions.scratch(routine.schedule.scratch_bytes) as scratch:
        buffers = arrays[ARRAY], scratch, *arrays[1:]
        messages = MessageActions(actions, links, buffers)
        for step in steps:
            match step:
                case Fold() | Copy() | Copies():
                    _add_kernel(actions, routine, step, buffers)
                case OnNode(kind, span, itemsize, owners, root, _, divisor):
                    assert links.node is not None
                    fold = routine.fold_dtype, routine.op, divisor
                    call = NodeCall(kind, itemsize, owners, root, *fold)
                    x = buffers[span.buffer].at(span.start)
                    links.node.add(actions, x, span.nbytes // itemsize, call)
                case _:
                    messages.add(step)


def _add_kernel(
    actions: ActionList,
    routine: Routine,
    step: Fold | Copy | Copies,
    buffers: Sequence[Buffer],
) -> None:
    """Append a step that this GPU does alone."""
    _, dtype, op, _ = routine

    def at(span: Span) -> int:
        return buffers[span.buffer].address + span.start

    match step:
        case Fold(out, left, right, divisor):
            places = at(out), at(left), at(right)
            actions.launch(kernels.fold_pair(*places, out.nbytes, routine.fold_dtype, op, divisor))
        case Copy(out, source) if out.nbytes == source.nbytes:
            actions.copy(at(out), at(source), out.nbytes)
        case Copy(out, source):
            count = min(out.nbytes, source.nbytes) // 2  # of 16-bit floats
            actions.launch(kernels.cast(at(out), at(source), count, plan.cast_of(step), dtype))
        case Copies(out, source, spans, longest, cast):
            bases = buffers[out.buffer].address, buffers[source.buffer].address
            table = actions.table(spans)
            actions.launch(kernels.copy_spans(table, len(spans), *bases, longest, cast, dtype))


class _Region(NamedTuple):
    """Pinned memory for one message. size: a power of two, so that later messages fit it."""

    address: int
    size: int


class StreamMark(NamedTuple):
    """An event on the call's stream, with the number of uploads before it."""

    event: int
    uploads: int


class MessageActions:
    """Appends the messages of one schedule, with their events and their places in pinned memory.

    Uploads are queued on the call's stream. Downloads have a stream of their own, so that both
    directions run at once.
    """

    def __init__(self, actions: ActionList, links: GpuLinks, buffers: Sequence[Buffer]):
        self._actions = actions
        self._links = links
        self._buffers = buffers
        self._idle_events: list[int] = []
        self._recorded: deque[StreamMark] = deque()  # that the host has yet to wait for
        self._free: defaultdict[int, list[_Region]] = defaultdict(list)
        self._downloaded: deque[_Region] = deque()
        self._sending: dict[int, _Region] = {}
        self._receiving: dict[int, _Region] = {}
        self._uploads: list[_Region] = []
        self._ended_uploads = 0

    def add(self, step: plan.Action) -> None:
        """Append a step that starts, ends, stages or awaits messages."""
        actions = self._actions
        executor = self._links.executor
        match step:
            case Send(slot, peer, span):
                address = self._at(span).address
                if peer in self._links.staged:
                    self._sending[slot] = self._downloaded.popleft()
                    address = self._sending[slot].address
                executor.add_message(actions, "SEND", slot, peer, address, span.nbytes)
            case Receive(slot, peer, span):
                address = self._at(span).address
                if peer in self._links.staged:
                    self._receiving[slot] = self._take(span.nbytes)
                    address = self._receiving[slot].address
                executor.add_message(actions, "RECEIVE", slot, peer, address, span.nbytes)
            case Await(slot):
                executor.add_message_wait(actions, slot)
                if sent := self._sending.pop(slot, None):
                    self._free[sent.size].append(sent)
            case Record():
                self._recorded.append(self.mark())
            case AwaitGpu():
                self._await_mark(self._recorded.popleft())
            case Download(sends, follows_event):
                self._download(sends, follows_event)
            case Upload(slot, span):
                self._upload(self._receiving.pop(slot), span)

    def add_round(self, steps: Sequence[Step], after: StreamMark) -> None:
        """Append messages that need the work up to a mark, and none that was queued since."""
        for action in plan.plan(steps, self._links.staged):
            if isinstance(action, Record):  # the only one, which stands for all earlier work
                self._recorded.append(after)
            else:
                self.add(action)

    def mark(self) -> StreamMark:
        """Record an event behind the work so far."""
        event = self._event()
        self._actions.record(event)
        return StreamMark(event, len(self._uploads))

    def _await_mark(self, mark: StreamMark) -> None:
        """Make the host wait. The event is then reused, and the memory of the uploads before it."""
        self._actions.wait_on_host(mark.event)
        self._idle_events.append(mark.event)
        for region in self._uploads[self._ended_uploads : mark.uploads]:
            self._free[region.size].append(region)
        self._ended_uploads = max(self._ended_uploads, mark.uploads)

    def _at(self, span: Span) -> Buffer:
        return self._buffers[span.buffer].at(span.start)

    def _event(self) -> int:
        return self._idle_events.pop() if self._idle_events else self._actions.event()

    def _take(self, nbytes: int) -> _Region:
        size = 1 << (nbytes - 1).bit_length()
        if self._free[size]:
            return self._free[size].pop()
        start = self._actions.staging_bytes
        self._actions.staging_bytes += size
        return _Region(STAGING + start, size)

    def _download(self, sends: Sequence[Send], follows_event: bool) -> None:
        actions = self._actions
        stream = self._links.executor.side_streams[0].ptr
        event, uploads = self._recorded.popleft() if follows_event else (self._event(), 0)
        if follows_event:  # bytes that a kernel has just written
            actions.wait_on_stream(event, stream)
        for send in sends:
            self._downloaded.append(self._take(send.span.nbytes))
            source = self._at(send.span).address
            actions.copy(self._downloaded[-1].address, source, send.span.nbytes, stream)
        actions.record(event, stream)
        self._await_mark(StreamMark(event, uploads))

    def _upload(self, received: _Region, span: Span) -> None:
        if len(self._uploads) - self._ended_uploads == UPLOADS:
            self._await_mark(self.mark())
        self._actions.copy(self._at(span).address, received.address, span.nbytes)
        self._uploads.append(received)
