"""16-bit floats travel as 16 bits: the sums, their bytes, their range and their error."""

from collections import defaultdict, deque

import numpy as np
import pytest

from bench.core.counts import BUCKET_BYTES, most_bytes_leaving
from hpcai.comm import threads
from hpcai.comm.algorithms import table, to_owners
from hpcai.comm.algorithms.schedule import (
    FABRIC,
    Await,
    Call,
    Copy,
    Fold,
    Pacing,
    Receive,
    Send,
)
from hpcai.comm.base.layout import NodeLayout
from hpcai.common.xp import bfloat16
from tests.comm.algorithms import symbolic
from tests.support.collectives import in_place
from tests.support.nodes import on_nodes

KINDS = ["allreduce", "reduce_scatter"]


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("algorithm", ["hierarchical", "halving_doubling"])
@pytest.mark.parametrize(
    "sizes", [[1] * 3, [1] * 7, [1] * 11, [2, 2], [3, 2, 2, 4], [2, 1], [1, 3, 1, 2]], ids=str
)
def test_each_term_is_added_once_and_divided_once(monkeypatch, kind, algorithm, sizes):
    monkeypatch.setattr(to_owners, "RADIX", 3)
    layout = NodeLayout.of_sizes(sizes)
    for length, divisor in ((2, layout.size), (101, layout.size), (101, 1)):
        call = Call(kind, length, 2, widens=True, divisor=divisor, may_round=True)
        pacing = Pacing(segment_bytes=12, depth=2)
        built = [table.build(layout, rank, call, algorithm, pacing) for rank in range(layout.size)]
        symbolic.check(layout, call, built)


@pytest.mark.slow
def test_the_messages_of_a_full_round_find_their_slots():
    layout = NodeLayout.of_sizes([1] * to_owners.RADIX)
    call = Call("allreduce", 6 * layout.size, 2, widens=True)
    built = [table.build(layout, rank, call, "ring", Pacing(4, 16)) for rank in range(layout.size)]
    symbolic.check(layout, call, built)


@pytest.mark.parametrize("kind, laps", [("allreduce", 2), ("reduce_scatter", 1)])
@pytest.mark.parametrize(
    "nodes, per_node, may_round", [(4, 1, False), (32, 1, False), (4, 2, True), (1024, 1, True)]
)
def test_a_node_sends_the_bytes_of_a_16_bit_ring(kind, laps, nodes, per_node, may_round):
    call = Call(kind, BUCKET_BYTES // 2, 2, widens=True, may_round=may_round)
    sent = most_bytes_leaving(NodeLayout.of_sizes([per_node] * nodes), call)
    assert sent == pytest.approx(laps * (nodes - 1) / nodes * BUCKET_BYTES, rel=0.001)


@pytest.mark.parametrize("divisor, laps", [(1, 2), (7, 3)])
def test_beside_a_node_of_one_rank_the_first_lap_of_a_mean_has_f32(divisor, laps):
    call = Call("allreduce", BUCKET_BYTES // 2, 2, widens=True, divisor=divisor, may_round=True)
    sent = most_bytes_leaving(NodeLayout.of_sizes([2, 1, 2, 2]), call)
    assert sent == pytest.approx(laps * 3 / 4 * BUCKET_BYTES, rel=0.001)


@pytest.mark.parametrize(
    "hosts, dtype, may_round",
    [("aabb", np.float16, True), ("aaabb", np.float16, False), ("aaabb", bfloat16, True)],
)
def test_a_mean_of_f16_is_rounded_on_the_way_only_on_equal_nodes(hosts, dtype, may_round):
    rounding = on_nodes(hosts, lambda comm: comm._rounding(np.zeros(8, dtype), "mean"))
    assert set(map(bool, rounding)) == {may_round}


@pytest.mark.parametrize("hosts", ["abcd", "abcde", "aabb"])
def test_a_communicator_rounds_once(monkeypatch, hosts):
    monkeypatch.setattr(to_owners, "RADIX", 4)
    terms = np.random.default_rng(0).integers(-255, 256, (len(hosts), 70_001))
    for total in on_nodes(
        hosts, lambda comm: in_place(comm.allreduce, terms[comm.rank].astype(bfloat16))
    ):
        assert total.tobytes() == terms.sum(0).astype(bfloat16).tobytes()


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("hosts", ["aabb", "aaabb", "aab", "abcd", "abcde", "aabbcc"])
def test_a_mean_of_large_values_does_not_overflow(monkeypatch, kind, hosts):
    monkeypatch.setattr(to_owners, "RADIX", 2)

    def program(comm):
        x = np.full(70_001, 65504, np.float16)
        comm.reduce_rounding(kind, x, "mean")
        return x[comm.chunk(x.size)]

    assert np.allclose(np.concatenate(on_nodes(hosts, program)).astype(float), 65504, rtol=2e-3)


@pytest.mark.parametrize("kind", KINDS)
def test_the_lossless_codec_takes_rounded_sums(monkeypatch, kind):
    monkeypatch.setenv("HPCAI_LOSSLESS", "1")
    monkeypatch.setenv("HPCAI_RANKS_PER_NODE", "2")
    values = np.arange(300_003) % 50

    def program(comm):
        x = values.astype(bfloat16)
        comm.reduce_rounding(kind, x, "sum")
        return x[comm.chunk(x.size)]

    assert np.array_equal(np.concatenate(threads.run(4, program)), 4 * values)


def summed_by_schedules(terms):
    """Return the sum of the rows, each of which is a node's, by running all their schedules."""
    nodes, length = terms.shape
    layout = NodeLayout.of_sizes([1] * nodes)
    call = Call("reduce_scatter", length, 2, widens=True, may_round=True)
    arrays = terms.copy()
    messages = defaultdict(deque)

    def run(rank):
        schedule = table.build(layout, rank, call, "hierarchical", FABRIC, opens=False)
        buffers = arrays[rank].view(np.uint8), np.empty(schedule.scratch_bytes, np.uint8)
        receives = {}

        def at(span, dtype=bfloat16):
            return buffers[span.buffer][span.start : span.stop].view(dtype)

        for step in schedule.steps:
            match step:
                case Send(_, peer, span):
                    messages[rank, peer].append(at(span).copy())
                case Receive(slot):
                    receives[slot] = step
                case Await(slot) if slot in receives:
                    _, peer, span = receives.pop(slot)
                    while not messages[peer, rank]:
                        yield True
                    at(span)[:] = messages[peer, rank].popleft()
                case Copy(out, source) if out.nbytes > source.nbytes:
                    at(out, "f4")[:] = at(source)
                case Copy(out, source):
                    at(out)[:] = at(source, "f4")
                case Fold(out, left, right):
                    at(out, "f4")[:] = at(left, "f4") + at(right, "f4")

    running = list(map(run, range(nodes)))
    while running:
        running = [steps for steps in running if next(steps, False)]
    return np.concatenate([row.reshape(nodes, -1)[rank] for rank, row in enumerate(arrays)])


def errors(nodes):
    """Return the relative RMS error of hpcai's sum, and that of a ring that rounds at each hop."""
    terms = np.random.default_rng(0).standard_normal((nodes, 4 * nodes)).astype(bfloat16)
    exact = terms.astype(float).sum(0)
    totals = summed_by_schedules(terms), sum(terms[1:], terms[0])
    return [np.linalg.norm(x.astype(float) - exact) / np.linalg.norm(exact) for x in totals]


@pytest.mark.slow
@pytest.mark.parametrize("nodes", [70, pytest.param(1024, marks=pytest.mark.slow)])
def test_the_error_is_far_below_a_rings(nodes):
    own, of_ring = errors(nodes)
    assert own < 2**-8 < of_ring / 2
