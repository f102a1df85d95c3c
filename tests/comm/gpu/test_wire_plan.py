"""The plans of compressed means on GPUs fit together on all ranks, and stay small at scale."""

from collections import Counter

import numpy as np
import pytest

from bench.training import gpu_estimate, gpu_nodes
from hpcai.comm.algorithms.compressed import CompressedCall
from hpcai.comm.base.layout import NodeLayout
from hpcai.comm.gpu import wire_plan
from hpcai.comm.gpu.wire_plan import Coding, MessageRound, NodeBarrier, Ready
from hpcai.comm.gpu.wire_tables import WireArray, WireMean
from tests.support import device

BUCKET = (25 << 20) // 4


def plan_of(layout, rank, n, form="fp8", kind="allreduce", shares_memory=True):
    call = CompressedCall(form, (((0, n),),), kind)
    mean = WireMean((call,), (WireArray(n, np.dtype("f4"), 0),), searches=True)
    return wire_plan.build(layout, rank, mean, shares_memory)


def groups_of(plan):
    """Return each round as its messages: whether it is sent, the peer, and the bytes."""
    rounds = (step.transfers for step in plan.steps if isinstance(step, MessageRound))
    return [
        [(True, one.target, one.sent.nbytes) for one in transfers if one.sent.nbytes]
        + [(False, one.source, one.received.nbytes) for one in transfers if one.received.nbytes]
        for transfers in rounds
    ]


@pytest.mark.parametrize("sizes", [[1, 1], [5], [2, 3, 2], [8, 3], [4] * 6, [1] * 17, [1] * 35])
@pytest.mark.parametrize("kind", ["allreduce", "reduce_scatter"])
@pytest.mark.parametrize("form, n", [("fp8", 5), ("int4", 3000), ("fp8", 600_000)])
@pytest.mark.parametrize("nodes_with_ipc", [range(99), (), (1,)], ids=["all", "none", "one"])
def test_each_round_meets_its_partners(monkeypatch, sizes, kind, form, n, nodes_with_ipc):
    """A rank begins a round only when its last one has ended, and no message is buffered."""
    monkeypatch.setattr(wire_plan, "MAX_STAGE_ELEMENTS", 1 << 17)
    monkeypatch.setattr("hpcai.comm.algorithms.compressed.MAX_SHARE", 1 << 14)
    layout = NodeLayout.of_sizes(sizes)
    plans = [
        plan_of(layout, rank, n, form, kind, layout.node_of(rank) in nodes_with_ipc)
        for rank in range(layout.size)
    ]
    for ranks in layout.nodes:
        barriers = {Counter(map(type, plans[rank].steps))[NodeBarrier] for rank in ranks}
        assert len(barriers) == 1
        assert barriers == {0} or len({plans[rank].nbytes for rank in ranks}) == 1
    queues = list(map(groups_of, plans))
    while any(queues):
        running = [queue[0] if queue else [] for queue in queues]
        matched = {
            (rank, peer, nbytes)
            for rank, group in enumerate(running)
            for is_sent, peer, nbytes in group
            if is_sent and (False, rank, nbytes) in running[peer]
        }
        assert matched, "deadlock"
        for rank, peer, nbytes in matched:
            running[rank].remove((True, peer, nbytes))
            running[peer].remove((False, rank, nbytes))
        queues = [list(filter(None, queue)) for queue in queues]


def test_a_stage_is_coded_while_another_travels():
    steps = plan_of(NodeLayout.of_sizes([4, 4]), 0, BUCKET).steps
    names = {Coding: lambda step: "D" if step.out is None else "E", MessageRound: lambda _: "R"}
    order = [f"{names[type(step)](step)}{step.stage}" for step in steps if type(step) in names]
    assert " ".join(order) == "E0 E1 R0 D0 E2 R1 D1 R2 D2"
    assert [type(step) for step in steps[2:7]] == [Coding, Ready, Coding, Ready, MessageRound]


@pytest.mark.parametrize("per_node", [1, 4])
@pytest.mark.parametrize("nodes, kernels", [(2, 6), (4, 6), (16, 4), (64, 5), (250, 6), (1000, 7)])
def test_a_buckets_kernels_grow_with_log_n_and_its_memory_not_at_all(nodes, per_node, kernels):
    plan = plan_of(NodeLayout.of_sizes([per_node] * nodes), 0, BUCKET + 3)
    assert Counter(map(type, plan.steps))[Coding] == kernels
    assert plan.nbytes <= 4 * BUCKET
    assert sum(stage.pieces.nbytes + stage.order.nbytes for stage in plan.stages) <= BUCKET // 32


@pytest.mark.slow
@device.only_standin
@pytest.mark.parametrize("nodes", [2, 4, 16])
@pytest.mark.parametrize("gigabits, lead", [(100, 1.7), (200, 1.5)])
def test_by_the_estimate_fp8_beats_the_bf16_hook(nodes, gigabits, lead):
    buckets = gpu_nodes.ddp_buckets(gpu_nodes.LLAMA)
    rival_s = gpu_nodes.estimate_pytorch(nodes, list(map(sum, buckets)), 2, gigabits)
    ours_s = gpu_nodes.estimate_fp8_hook(nodes, buckets, gigabits)
    link_s = sum(gpu_nodes.LLAMA) * 2 * (1 - 1 / nodes) * 8e-9 / gigabits
    assert link_s < ours_s <= rival_s / lead
    assert len(gpu_estimate.plan_of_hook(nodes, buckets[1]).stages) == {2: 3, 4: 2, 16: 1}[nodes]
