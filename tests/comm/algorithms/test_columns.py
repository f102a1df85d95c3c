"""A node works between the steps of its rails, and every result keeps its bits."""

import itertools
import math

import pytest

from bench.core import node_model
from hpcai.comm.algorithms import compressed, halving, hierarchical, out_of_place, table
from hpcai.comm.algorithms.schedule import FABRIC, Await, Call, OnNode, Pacing, Pack, Send
from hpcai.comm.base import domains
from hpcai.comm.base.layout import NodeLayout
from hpcai.comm.executors import links
from hpcai.comm.gpu.schedules import DEVICE_PACING
from hpcai.ops import native
from hpcai.reduce.reducers.wire import flat_call
from tests.comm.algorithms import symbolic
from tests.support import command

KINDS = ("allreduce", "reduce_scatter", "allgather")
BUCKET = 25 << 18
OVERLAPPING = FABRIC._replace(overlaps=True)


def layout_of(hosts, domain_count):
    layout = NodeLayout(hosts)
    layout.domains = domains.in_blocks(len(layout.nodes[0]), domain_count)
    return layout


@pytest.mark.each_value
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("algorithm", ["hierarchical", "halving_doubling"])
@pytest.mark.parametrize("hosts", ["aaabbb", "abcabcabc", "aaabbcccc", "aaabcc", "aaabbccddee"])
@pytest.mark.parametrize("domain_count", [1, 2])
@pytest.mark.parametrize("bits", ["32", "16", "rounded"])
def test_each_input_counts_once(kind, algorithm, hosts, domain_count, bits, monkeypatch):
    monkeypatch.setattr(table, "RING_MESSAGE_BYTES", 8)
    monkeypatch.setattr(table, "HALVING_RAIL_BYTES", 24)
    monkeypatch.setattr(hierarchical, "BYTES_PER_PEER", 48)
    monkeypatch.setattr(hierarchical, "BLOCK_BYTES", 200)
    layout = layout_of(hosts, domain_count)
    widens = bits != "32" and kind != "allgather"
    pacings = [Pacing(8, 2, column_bytes=1), Pacing(64, 3, column_bytes=1), Pacing(16, 3)]
    for length, pacing in itertools.product((2, 17, 203), pacings):
        call = Call(kind, length, 4 if bits == "32" else 2, widens, layout.size)
        call = call._replace(may_round=bits == "rounded")
        schedules = [
            table.build(layout, rank, call, algorithm, pacing._replace(overlaps=True))
            for rank in range(layout.size)
        ]
        symbolic.check(layout, call, schedules, overlaps=True)
        schedules = [
            out_of_place.rewrite(schedule, call, hierarchical.Place(layout, rank)).schedule
            for rank, schedule in enumerate(schedules)
        ]
        symbolic.check(layout, call._replace(has_source=True), schedules, overlaps=True)


@pytest.mark.parametrize("kind", KINDS)
def test_the_link_idles_for_one_column_of_each_lap(kind):
    steps = node_model.exact(node_model.shape_of(16, 8), BUCKET, kind).schedule.steps
    exposed_bytes = 0
    last_message_step = None
    for step in steps:
        if isinstance(step, Send | Await):
            last_message_step = type(step)
        elif isinstance(step, OnNode) and last_message_step is not Send:
            exposed_bytes += step.nbytes
    assert exposed_bytes == (2 if kind == "allreduce" else 1) * 4 * BUCKET // 16
    assert not any(isinstance(step, Pack) for step in steps)


@pytest.mark.parametrize("size", [*range(2, 20), 100, 256, 1000])
def test_halving_beside_the_node_adds_each_chunks_terms_in_the_order_of_the_rounds(size):
    all_rounds = halving.rounds(size)
    for count in range(1, len(all_rounds) + 1):
        missing = {
            distance: [kept for kept, sent in all_rounds[:count] if distance < sent]
            for distance in range(size)
        }
        for exchange in halving._depth_first(all_rounds[:count]):
            assert all(missing.pop(distance) == [] for distance in exchange.sent)
            assert all(missing[distance].pop(0) == exchange.kept for distance in exchange.folded)
        kept, _ = all_rounds[count - 1]
        assert missing == {distance: [] for distance in range(kept)}


@pytest.mark.parametrize("nodes", [200, 256, 1024])
@pytest.mark.parametrize("kind", KINDS)
def test_the_modeled_link_and_node_overlap_on_many_nodes(kind, nodes):
    """The link needs as long as the node. Without any overlap the ratio would be 2."""
    plan = node_model.exact(node_model.shape_of(nodes, 2, 1), BUCKET, kind)
    machine = node_model.Machine(1, 1, gbit=math.inf, latency_s=0)
    node_s = node_model.seconds(plan, machine)
    both_s = node_model.seconds(plan, machine._replace(gbit=plan.link_s(1) / node_s))
    assert both_s < 1.3 * node_s


@pytest.mark.parametrize("domain_count", [8, 2])
def test_modeled_time_of_a_bucket_on_16_nodes_of_8_ranks(domain_count):
    shape = node_model.shape_of(16, 8, domain_count)
    overlapped_s, apart_s = (
        node_model.seconds(
            node_model.exact(shape, BUCKET, overlaps=overlaps), node_model.Machine(16, 16)
        )
        for overlaps in (True, False)
    )
    assert 2e-3 < overlapped_s < 3.2e-3
    assert apart_s > 3.9e-3


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
def test_no_modeled_layout_is_slower(kind):
    ratio, case = max(node_model.sweep(kind, (2, 3, 7, 16, 128, 1024), (1, 2, 6, 25, 64)))
    assert ratio <= 1.05, case


def test_the_chain_drains_once_in_a_compressed_call():
    layout = node_model.shape_of(16, 16).layout()
    built = compressed.build(layout, 0, flat_call("fp8", (), BUCKET), OVERLAPPING, opens=False)
    steps = [step for step in built.steps if isinstance(step, OnNode)]
    assert len(steps) >= 8
    assert [step.kind for step in steps if not step.lag] == ["reduce_scatter", "allgather"]


@pytest.mark.parametrize(
    "pacing", [DEVICE_PACING, FABRIC, links.CONNECTIONS_PACING._replace(overlaps=True)]
)
def test_gpus_python_and_tcp_work_on_whole_blocks(pacing):
    layout = node_model.shape_of(16, 4).layout()
    built = table.build(layout, 0, Call("allreduce", BUCKET, 4), "hierarchical", pacing, False)
    assert [step.nbytes for step in built.steps if isinstance(step, OnNode)] == [4 * BUCKET] * 2


@pytest.mark.slow
@pytest.mark.skipif(not native.is_native(), reason="native kernels are not built")
@pytest.mark.parametrize(
    "cases",
    [
        pytest.param([0], marks=pytest.mark.promise, id="first"),
        pytest.param(range(1, 8), id="others"),
    ],
)
def test_real_ranks_get_the_bits_of_the_python_executor(cases):
    code, out, err = command.run(
        8,
        *cases,
        program=("-m", "tests.comm.algorithms.overlapped_calls"),
        limit=400,
        MPIR_CVAR_ENABLE_HEAVY_YIELD="1",
    )
    assert code == 0, err[-3000:]
    assert out.count("equal") == len(cases)


@pytest.mark.slow
@pytest.mark.skipif(not native.is_native(), reason="native kernels are not built")
@pytest.mark.parametrize("part, row", [("overlap", "| allgather | 4 |"), ("break-even", "| 4 |")])
def test_the_mirrored_benchmark_runs(part, row):
    options = part, "--nodes=4", "--mib=2", "--rounds=1"
    code, out, err = command.run(2, *options, program=("-m", "bench.core.mirrored"))
    assert code == 0, err[-3000:]
    assert row in out
