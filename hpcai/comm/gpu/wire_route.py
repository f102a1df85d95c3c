"""Appends the plan of a compressed mean (wire_plan.py) to a list of actions, on any route.

Kernels are queued on the call's stream. The rounds run beside them: NCCL's on a second stream, and
MPI's on the host, which waits only for the kernel whose records it sends.
"""

from __future__ import annotations

import itertools

from hpcai.comm.algorithms.schedule import Builder
from hpcai.comm.checking.checks import COMPRESSED
from hpcai.comm.executors.runner import F32
from hpcai.comm.gpu import routes, wire_plan, wire_tables
from hpcai.comm.gpu.actions import FACTOR, RANDOM_KEY, STREAM, ActionList, Buffer
from hpcai.comm.gpu.device import Device
from hpcai.comm.gpu.nccl import NcclMessage
from hpcai.comm.gpu.schedules import MessageActions, StreamMark
from hpcai.comm.gpu.wire_plan import (
    Coding,
    MessageRound,
    NodeBarrier,
    Ready,
    StageIn,
    SumExact,
    WirePlan,
)
from hpcai.comm.gpu.wire_tables import WireMean
from hpcai.ops import wire
from hpcai.ops.gpu import collective_launches as kernels


def add_mean(
    device: Device,
    mean: WireMean,
    by_nccl: bool,
    actions: ActionList,
    arrays: list[Buffer],
    has_source: bool,
) -> None:
    """Append a mean. by_nccl: whether NCCL must carry it, whatever tuning has chosen."""
    comm = device.comm
    elements = mean.coded_elements
    by_nccl = by_nccl or device.winner(elements * wire.BITS[mean.form] // 8) == "nccl"
    way = f"wire format {mean.form}, on GPUs{' by NCCL' if by_nccl else ''}"
    comm.dispatch.log.call(mean.kind if mean.calls else COMPRESSED, "mean", F32, 4 * elements, way)
    places = None
    # On a single node, whoever has chosen NCCL has chosen it in place of CUDA IPC.
    if device.workspace and not (by_nccl and len(comm.layout.nodes) == 1):
        pairs = zip(arrays, mean.arrays, strict=False)  # the residuals follow
        is_symmetric = all(buffer.bases or not x.size for buffer, x in pairs)
        built = wire_plan.build(comm.layout, comm.rank, mean, True, is_symmetric)
        places = device.workspace.places([built.nbytes])
    if not places:
        built = wire_plan.build(comm.layout, comm.rank, mean, shares_memory=False)
    with actions.scratch(0 if places else built.nbytes) as scratch:
        memory = places[0] if places else scratch
        _add_steps(device, mean, built, by_nccl, actions, memory, actions.array_table(len(arrays)))


def _add_steps(
    device: Device,
    mean: WireMean,
    built: WirePlan,
    by_nccl: bool,
    actions: ActionList,
    memory: Buffer,
    arrays: int,
) -> None:
    """Append the steps of a plan. arrays: the address of their table."""
    comm = device.comm
    rounds = (_NcclRounds if by_nccl else _HostRounds)(device, actions, memory)
    tables = [actions.table(wire_tables.table_of(one.pieces, one.order)) for one in built.stages]
    barriers = itertools.count()
    verdict = memory.address if mean.searches else 0
    if mean.searches:
        actions.add("FILL", verdict, 0, wire_plan.VERDICT_BYTES, STREAM)
    for step in built.steps:
        match step:
            case StageIn(pieces, searches):
                blocks = wire_tables.number_blocks(pieces)
                table = actions.table(wire_tables.table_of(pieces))
                arguments = arrays, memory.address, FACTOR, verdict if searches else 0
                actions.launch(kernels.on_stage("stage_in", blocks, table, blocks, *arguments))
            case SumExact(nbytes):
                algorithm = "nccl" if by_nccl else comm.dispatch.algorithm
                routes.add_sum(device, memory, nbytes, algorithm, actions)
            case Coding(stage, records, _, _, out):
                work = tables[stage], records.start, len(records), actions.table(step.operands())
                common = len(records), *work, arrays, memory.bases or 0, memory.address
                if out is None:
                    launch = kernels.on_stage(f"decode_stage_{mean.form}", *common, comm.size)
                else:
                    more = FACTOR, verdict, memory.address + out, RANDOM_KEY
                    launch = kernels.on_stage(f"encode_stage_{mean.form}", *common, *more)
                actions.launch(launch)
            case NodeBarrier():
                assert device.node is not None
                peers = device.node.peers
                device.node.barrier(actions, (peers.ready, peers.finished)[next(barriers) % 2])
            case Ready(stage):
                rounds.add_ready(stage)
            case MessageRound():
                rounds.add(step)


class _NcclRounds:
    """Appends each round as a group of NCCL, on a stream of its own."""

    def __init__(self, device: Device, actions: ActionList, memory: Buffer):
        self._nccl = device.require_nccl()
        self._stream = device.executor.side_streams[1].ptr
        self._actions = actions
        self._memory = memory
        self._events: dict[int, int] = {}

    def add_ready(self, stage: int) -> None:
        """Append a `Ready`."""
        if stage not in self._events:
            self._events[stage] = self._actions.event()
        self._actions.record(self._events[stage])

    def add(self, step: MessageRound) -> None:
        """Append a `MessageRound`."""
        actions = self._actions
        event = self._events[step.stage]
        messages = [
            NcclMessage(self._memory.at(span.start), span.nbytes, peer, is_sent)
            for target, sent, source, received in step.transfers
            for peer, span, is_sent in ((source, received, False), (target, sent, True))
            if span.nbytes
        ]
        actions.wait_on_stream(event, self._stream)
        self._nccl.add_exchange(actions, messages, self._stream)
        actions.record(event, self._stream)
        actions.wait_on_stream(event)


class _HostRounds:
    """Appends each round as messages of the transport, which end before the next step."""

    def __init__(self, device: Device, actions: ActionList, memory: Buffer):
        self._links = device.links()
        self._messages = MessageActions(actions, self._links, (memory, memory))
        self._marks: dict[int, StreamMark] = {}

    def add_ready(self, stage: int) -> None:
        """Append a `Ready`."""
        self._marks[stage] = self._messages.mark()

    def add(self, step: MessageRound) -> None:
        """Append a `MessageRound`."""
        builder = Builder(self._links.pacing)
        for target, sent, source, received in step.transfers:
            segments = builder.copies(sent), builder.copies(received)
            for outgoing, incoming in itertools.zip_longest(*segments):
                if incoming:
                    builder.receive(source, incoming)
                if outgoing:
                    builder.send(target, outgoing)
        self._messages.add_round(builder.take_steps(), self._marks.pop(step.stage))
