"""Estimates the seconds of compressed means on nodes of 4 GPUs, from the plans that ranks run.

The gradient engine makes each bucket's mean as it does for the DDP hook, on the simulated GPU. Rank
0's steps are then replayed on three clocks: the host's, the call's stream's and the link's.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import cache

import numpy as np

from hpcai.comm.algorithms import table
from hpcai.comm.base.layout import NodeLayout
from hpcai.comm.executors import cost_model
from hpcai.comm.gpu import wire_plan, wire_tables
from hpcai.comm.gpu.actions import ALIGNMENT
from hpcai.comm.gpu.wire_plan import (
    Coding,
    MessageRound,
    NodeBarrier,
    Ready,
    StageIn,
    SumExact,
    WirePlan,
)
from hpcai.common.arena import BUCKET_BYTES
from hpcai.ops import wire
from hpcai.ops.blocks import BLOCK
from hpcai.reduce import BucketCompression
from hpcai.reduce.buckets.counting import SilentRank
from hpcai.reduce.engine.gradient_arrays import GradientSpec
from hpcai.reduce.engine.gradient_means import GradientGroup
from tests.support import device

GPUS = 4
FORM = "fp8"
SMALLEST = 1024
"""The hook's default: shorter parameters are not compressed."""

COSTS = cost_model.GpuCosts()
HOSTS = cost_model.Constants()
MEMORY_BYTE_S = COSTS.fold_byte_s / 3

NCCL_HOP_S = 5e-6
"""Assumed: a step of NCCL between nodes. One within a node counts a fifth of it."""


def layout_of(nodes: int) -> NodeLayout:
    return table.WorldShape(nodes, GPUS, GPUS * nodes).layout()


@cache
def plan_of_hook(nodes: int, sizes: tuple[int, ...]) -> WirePlan:
    """Return rank 0's plan for a bucket of f32 parameters with these numbers of elements."""
    layout = layout_of(nodes)
    specs = [GradientSpec(str(i), (n,), np.dtype("f4"), True) for i, n in enumerate(sizes)]
    codecs = {
        spec.name: FORM if n >= SMALLEST else "none" for spec, n in zip(specs, sizes, strict=True)
    }
    compression = BucketCompression(codecs.__getitem__, min_elements=0)
    comm = SilentRank(0, layout.size, layout)
    with device.calls(dry=True):
        group = GradientGroup(comm, specs, device.library("cupy"), compression, BUCKET_BYTES)  # type: ignore[arg-type]
    assert group.gpu_buckets is not None
    return wire_plan.build(layout, 0, group.gpu_buckets.means[False], shares_memory=True)


def seconds(nodes: int, plans: Sequence[WirePlan], gigabits: int, by_nccl: bool = True) -> float:
    """Return when the last of these calls ends, if all gradients are ready at the start."""
    clocks = _Clocks(nodes, gigabits, by_nccl)
    for plan in plans:
        clocks.add_call(plan)
    return clocks.stream


class _Clocks:
    """The host queues work ahead, and events and fills of a few bytes cost only the host.

    A launch costs its time on its stream too, as it does in the estimates of the rivals.
    """

    def __init__(self, nodes: int, gigabits: int, by_nccl: bool):
        self.host = self.stream = self.link = 0.0
        self._tree_levels = (nodes - 1).bit_length()
        self._rail_byte_s = GPUS * 8e-9 / gigabits  # all rails send at once
        self._by_nccl = by_nccl
        self._ready: dict[int, float] = {}

    def add_call(self, plan: WirePlan) -> None:
        self.host += 2 * HOSTS.node_call_s + self._tree_levels * HOSTS.message_s  # the comparison
        # The upload of the addresses, and the fills of the verdict and of the watchdog's counters.
        self._queue(4 * COSTS.launch_s)
        self._add_events(4)  # for the calls before and after, and for the backward pass
        for step in plan.steps:
            match step:
                case StageIn(pieces, _):
                    staged = pieces[pieces["staged"] != wire_tables.NONE]
                    self._add_kernel(4 * pieces["length"].sum() + 4 * staged["length"].sum())
                case SumExact(nbytes):  # so few bytes take NCCL's tree, up and down
                    hops = 2 * (self._tree_levels + (GPUS - 1) / 5)
                    self._add_kernel(more_s=hops * NCCL_HOP_S + nbytes * self._rail_byte_s)
                case Coding():
                    self._add_coding(step)
                case NodeBarrier():
                    self._queue(GPUS * COSTS.event_s + HOSTS.node_call_s)
                case Ready(stage):
                    self._add_events(1)
                    self._ready[stage] = self.stream
                case MessageRound():
                    self._add_round(step)

    def _queue(self, host_s: float, stream_s: float = 0) -> None:
        self.host += host_s
        self.stream = max(self.stream, self.host) + stream_s

    def _add_events(self, count: int) -> None:
        self._queue(count * COSTS.event_s)

    def _add_kernel(self, nbytes: float = 0, more_s: float = 0) -> None:
        self._queue(COSTS.launch_s, COSTS.launch_s + nbytes * MEMORY_BYTE_S + more_s)

    def _add_coding(self, step: Coding) -> None:
        """A GPU's memory serves as many bytes to the others as it reads from them."""
        records = step.records
        value_bytes = 4 * BLOCK * len(records)
        record_bytes = wire.record_bytes(FORM)
        reads = [(source.rank, value_bytes) for source in step.sources]
        for term in step.terms:
            covered = range(max(term.first, records.start), min(term.stop, records.stop))
            reads.append((term.rank, len(covered) * record_bytes))
        # Decoding writes the values. Encoding reads and writes the residual, and writes records.
        others = value_bytes if step.out is None else 2 * value_bytes + len(records) * record_bytes
        remote = sum(nbytes for rank, nbytes in reads if rank != wire_tables.OWN_RANK)
        nbytes = others + sum(nbytes for _, nbytes in reads)
        # NVLink and the memory work at the same time.
        self._add_kernel(more_s=max(nbytes * MEMORY_BYTE_S, remote * cost_model.NVLINK_BYTE_S))

    def _add_round(self, step: MessageRound) -> None:
        transfer_s = sum(one.sent.nbytes for one in step.transfers) * self._rail_byte_s
        ready = self._ready[step.stage]
        if not self._by_nccl:
            self.host = max(self.host, ready) + COSTS.wait_s + HOSTS.message_s + transfer_s
            return
        spans = [span for one in step.transfers for span in (one.sent, one.received)]
        launches = 1 + sum(span.start % ALIGNMENT > 0 for span in spans)  # those take a copy
        self.host += launches * COSTS.launch_s + 2 * COSTS.event_s
        queued_s = launches * COSTS.launch_s + NCCL_HOP_S
        self.link = max(self.link, ready, self.host) + queued_s + transfer_s
        self.stream = max(self.stream, self.link)
        self._add_events(1)
