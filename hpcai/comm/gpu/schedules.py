"""Appends a schedule to a list of actions: folds and copies are kernels, and messages are sent.

A CUDA-aware MPI gets device addresses. Any other transport gets pinned memory, segment by segment:
such a message is *staged*. NCCL can carry the records of a wire format instead.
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
from hpcai.comm.executors.python import Routine
from hpcai.comm.gpu import plan
from hpcai.comm.gpu.actions import RANDOM_KEY, STAGING, ActionList, Buffer
from hpcai.comm.gpu.direct import NodeCall
from hpcai.comm.gpu.executor import GpuExecutor
from hpcai.comm.gpu.nccl import Nccl, NcclMessage
from hpcai.comm.gpu.node import NodeGpus
from hpcai.comm.gpu.plan import AwaitGpu, Copies, Download, NcclGroup, NodeSteps, Record, Upload
from hpcai.ops import wire
from hpcai.ops.gpu import collective_launches as kernels

DEVICE_PACING = Pacing(segment_bytes=8 << 20, depth=2, copy_bytes=64 << 20, block_bytes=128 << 20)
"""For a CUDA-aware MPI. Each folded segment costs a launch and a wait, so segments are long."""

STAGED_PACING = Pacing(segment_bytes=2 << 20, depth=3, block_bytes=128 << 20)
"""Through pinned memory, where the copies of some segments overlap with the transfer of others."""

NCCL_PACING = Pacing(segment_bytes=1 << 62, depth=1, block_bytes=128 << 20, in_rounds=True)
"""NCCL cuts messages into segments itself."""

UPLOADS = 32
"""The maximum number of messages on their way from pinned memory to the GPU."""


class GpuLinks(NamedTuple):
    """How a schedule's steps reach other ranks.

    Attributes:
        pacing: how the schedule must cut its messages.
        node: runs the steps among the GPUs of this node, or None.
        staged: the ranks whose messages pass through pinned memory.
        nccl: carries the other messages, in place of the transport.
    """

    executor: GpuExecutor
    pacing: Pacing
    node: NodeGpus | None
    staged: Collection[int] = ()
    nccl: Nccl | None = None


def add(actions: ActionList, links: GpuLinks, routine: Routine, arrays: Sequence[Buffer]) -> None:
    """Append a routine. arrays: its buffers, without the scratch."""
    steps = plan.plan(routine.schedule.steps, links.staged, by_nccl=links.nccl is not None)
    with actions.scratch(routine.schedule.scratch_bytes) as scratch:
        buffers = arrays[ARRAY], scratch, *arrays[1:]
        messages = _Messages(actions, links, buffers)
        for index, step in enumerate(steps):
            match step:
                case Fold() | Code() | Copy() | Copies():
                    _add_kernel(actions, routine, step, buffers)
                case NodeSteps(OnNode(kind, span, itemsize, owners, root, _, divisor), spans):
                    assert links.node is not None
                    fold = routine.fold_dtype, routine.op, divisor
                    call = NodeCall(kind, itemsize, owners, root, *fold)
                    shares_fence = _shares_fence(steps, index, kind)
                    links.node.add(actions, buffers[span.buffer], spans, call, shares_fence)
                case _:
                    messages.add(step)


def _add_kernel(
    actions: ActionList,
    routine: Routine,
    step: Fold | Code | Copy | Copies,
    buffers: Sequence[Buffer],
) -> None:
    """Append a step that this GPU does alone."""
    schedule, dtype, op, _ = routine

    def at(span: Span) -> int:
        return buffers[span.buffer].address + span.start

    match step:
        case Fold(out, left, right, divisor):
            places = at(out), at(left), at(right)
            actions.launch(kernels.fold_pair(*places, out.nbytes, routine.fold_dtype, op, divisor))
        case Code(values, _, terms, records, divisor):
            # Decoding writes no records, but each of its terms has one for every block.
            blocks = (records or terms[0]).nbytes // wire.record_bytes(schedule.form)
            table = actions.table(step.table())
            common = schedule.form, table, blocks, buffers[SCRATCH].address, at(values)
            if records is None:
                actions.launch(kernels.code_wire("decode", *common, divisor))
            else:
                residual = buffers[ARRAY].address
                encoding = kernels.code_wire("encode", *common, residual, at(records), RANDOM_KEY)
                actions.launch(encoding)
        case Copy(out, source) if out.nbytes == source.nbytes:
            actions.copy(at(out), at(source), out.nbytes)
        case Copy(out, source):
            count = min(out.nbytes, source.nbytes) // 2  # of 16-bit floats
            actions.launch(kernels.cast(at(out), at(source), count, plan.cast_of(step), dtype))
        case Copies(out, source, spans, longest, cast):
            bases = buffers[out.buffer].address, buffers[source.buffer].address
            table = actions.table(spans)
            actions.launch(kernels.copy_spans(table, len(spans), *bases, longest, cast, dtype))


def _shares_fence(steps: Sequence[plan.Action], index: int, kind: str) -> bool:
    """Return whether this step on the node can do without its own fence (see node.py).

    The arrays of a stage need one fence before their first reduce-scatter, and one after their
    last all-gather. The schedule's `joins` says which steps belong together. Adjacency would not,
    since a rank without a rail has no steps between two stages, and all ranks must fence alike.
    """
    # `joins` marks the later of two steps. An all-gather's fence follows its kernel, so it can be
    # left out if the next step joins.
    later = index + 1 if kind == "allgather" else index
    step = steps[later] if later < len(steps) else None
    return isinstance(step, NodeSteps) and step.first.joins


class _Region(NamedTuple):
    """Pinned memory for one message. size: a power of two, so that later messages fit it."""

    address: int
    size: int


class _Messages:
    """Appends the messages of one schedule, with their events and their places in pinned memory.

    Uploads are queued on the call's stream. Downloads have a stream of their own, so that both
    directions run at once.
    """

    def __init__(self, actions: ActionList, links: GpuLinks, buffers: Sequence[Buffer]):
        self._actions = actions
        self._links = links
        self._buffers = buffers
        self._idle_events: list[int] = []
        # Each event that the host has yet to wait for, with the number of uploads before it.
        self._recorded: deque[tuple[int, int]] = deque()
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
                self._recorded.append((self._record(), len(self._uploads)))
            case AwaitGpu():
                event, uploads = self._recorded.popleft()
                actions.wait_on_host(event)
                self._note_wait(event, uploads)
            case Download(sends, follows_event):
                self._download(sends, follows_event)
            case Upload(slot, span):
                self._upload(self._receiving.pop(slot), span)
            case NcclGroup(messages):
                assert self._links.nccl is not None
                group = [
                    NcclMessage(self._at(one.span), one.span.nbytes, one.peer, type(one) is Send)
                    for one in messages
                ]
                self._links.nccl.add_exchange(actions, group)

    def _at(self, span: Span) -> Buffer:
        return self._buffers[span.buffer].at(span.start)

    def _event(self) -> int:
        return self._idle_events.pop() if self._idle_events else self._actions.event()

    def _record(self) -> int:
        event = self._event()
        self._actions.record(event)
        return event

    def _take(self, nbytes: int) -> _Region:
        size = 1 << (nbytes - 1).bit_length()
        if self._free[size]:
            return self._free[size].pop()
        start = self._actions.staging_bytes
        self._actions.staging_bytes += size
        return _Region(STAGING + start, size)

    def _note_wait(self, event: int, uploads: int) -> None:
        """Reuse an event that the host has waited for, and the memory of the uploads before it."""
        self._idle_events.append(event)
        for region in self._uploads[self._ended_uploads : uploads]:
            self._free[region.size].append(region)
        self._ended_uploads = max(self._ended_uploads, uploads)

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
        actions.wait_on_host(event)
        self._note_wait(event, uploads)

    def _upload(self, received: _Region, span: Span) -> None:
        if len(self._uploads) - self._ended_uploads == UPLOADS:
            event = self._record()
            self._actions.wait_on_host(event)
            self._note_wait(event, len(self._uploads))
        self._actions.copy(self._at(span).address, received.address, span.nbytes)
        self._uploads.append(received)
