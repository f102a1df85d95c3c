"""Schedules in a wire format: their laws on thread ranks, and their counts on large clusters."""

import math
from collections import defaultdict, deque
from functools import partial

import numpy as np
import pytest

from hpcai.comm import threads
from hpcai.comm.algorithms import compressed
from hpcai.comm.algorithms.compressed import CompressedCall
from hpcai.comm.algorithms.schedule import FABRIC, Await, Code, OnNode, Pacing, Receive, Send
from hpcai.comm.base.layout import NodeLayout
from hpcai.comm.gpu.schedules import DEVICE_PACING
from hpcai.compress import quantize
from hpcai.errors import RankMismatch
from hpcai.ops import wire
from hpcai.reduce.reducers.combine import by_gather
from hpcai.reduce.reducers.wire import flat_call, residual_slices
from hpcai.reduce.verify import Verified
from tests.comm.algorithms.steps import initials, lengths_of
from tests.support import device
from tests.support.collectives import in_place
from tests.support.comm import counter
from tests.support.comm.compressed import cut_into_short_stages, random_call, steps_of
from tests.support.nodes import on_nodes

HOSTS = ["a", "aa", "ab", "aaa", "abcde", "abab", "abbab", "abcabcc", "aab"]
BUCKET = flat_call("int8", (), 25 << 18)


@pytest.fixture
def on_hosts(monkeypatch):
    """`on_nodes`, with many short stages."""
    cut_into_short_stages(monkeypatch)
    return on_nodes


@pytest.mark.each_value
@pytest.mark.parametrize("form", wire.BITS)
@pytest.mark.parametrize("hosts", HOSTS)
def test_all_ranks_get_the_same_bytes_and_nothing_is_lost(on_hosts, hosts, form):
    call = random_call(np.random.default_rng([*(hosts + form).encode()]), form)
    given, delivered, residuals = zip(*on_hosts(hosts, partial(steps_of, call=call)), strict=True)
    assert all(np.array_equal(mean, delivered[0]) for mean in delivered)
    exact = np.mean(given, 0)
    np.testing.assert_allclose(delivered[0] + np.mean(residuals, 0), exact, atol=1e-5)
    limit = {16: 0.004, 8: 0.05, 4: 0.3, 1: 1.0}[wire.BITS[form]]
    assert 0 < np.linalg.norm(delivered[0] - exact) < limit * np.linalg.norm(exact)
    for rank, residual in enumerate(residuals):
        for used in residual_slices(NodeLayout(hosts), rank, call):
            residual[used] = 0
        assert not residual.any()


@pytest.mark.each_value
@pytest.mark.parametrize("n", [3, 70_001])
@pytest.mark.parametrize("hosts", HOSTS)
def test_a_reduce_scatter_leaves_each_rank_its_chunk(on_hosts, hosts, n):
    call = CompressedCall("int8", flat_call("int8", (100, 5000), n).runs, "reduce_scatter")

    def program(comm):
        given, delivered, residual = steps_of(comm, call)
        assert abs(residual).max() < 0.1
        expected = in_place(comm.allreduce, given - residual, "mean")
        np.testing.assert_allclose(delivered[comm.chunk(n)], expected[comm.chunk(n)], atol=1e-5)

    on_hosts(hosts, program)


@pytest.mark.slow
@pytest.mark.parametrize("hosts", ["ab", "abcde", "abbab", "abcabc"])
def test_neither_pacing_nor_verification_changes_a_bit(on_hosts, hosts):
    call = random_call(np.random.default_rng(1), "int8sr")

    def program(comm):
        expected = steps_of(Verified(comm), call)
        for pacing in (Pacing(1, 1), Pacing(600, 2, overlaps=True), DEVICE_PACING):
            comm.dispatch.plans.clear()
            comm.runner.pacing = pacing
            assert np.array_equal(steps_of(comm, call), expected)

    on_hosts(hosts, program)


@pytest.mark.slow
@pytest.mark.parametrize(
    "hosts, form, kind, setting",
    [
        ("a", "int8", "allreduce", ""),
        ("ab", "int4sr", "allreduce", ""),
        ("abcde", "int8sr", "allreduce", ""),
        ("abbab", "sign", "allreduce", ""),
        ("abcabc", "fp8", "allreduce", "no peer access"),
        ("abab", "bf16", "allreduce", "one CPU"),
        ("abbab", "int8", "reduce_scatter", ""),
    ],
)
def test_gpus_have_the_bits_of_cpus(on_hosts, monkeypatch, hosts, form, kind, setting):
    cupy = device.library("cupy")
    if setting == "no peer access":
        monkeypatch.setenv("HPCAI_REACH", "0")
    runs = (((2500, 17), (0, 300)), (), ((320, 2100),)) if kind == "allreduce" else (((0, 2517),),)
    call = CompressedCall(form, runs, kind)

    def program(comm):
        xp = np if setting == "one CPU" and comm.rank == 1 else cupy
        valid = slice(None) if kind == "allreduce" else comm.chunk(call.extent)
        (_, mean, residual), expected = steps_of(comm, call, xp), steps_of(comm, call)
        assert np.array_equal(mean[valid], expected[1][valid])
        assert np.array_equal(residual, expected[2])

    on_hosts(hosts, program)


@pytest.mark.parametrize("form", ["int8", "int4", "fp8"])
def test_two_ranks_get_the_values_of_the_codec(on_hosts, form):
    def program(comm):
        x = np.random.default_rng(comm.rank).standard_normal(10_001, np.float32)
        expected = by_gather(getattr(quantize, form)()).reduce(x.copy(), comm, 0)
        residual = np.zeros_like(x)
        comm.compressed_mean(flat_call(form, (), x.size), [x], residual)
        assert np.array_equal(x, expected.mean)
        assert np.array_equal(residual, expected.residual)

    on_hosts("ab", program)


@pytest.mark.parametrize("hosts", ["aa", "ab", "abab"])
@pytest.mark.parametrize(
    "other", [("int8", (), 1001), ("fp8", (), 1000), ("int8", (16,), 1000), ("int8", (), 90_000)]
)
def test_different_buckets_are_a_mismatch_before_any_write(on_hosts, hosts, other):
    def program(comm):
        call = flat_call(*other) if comm.rank == 1 else flat_call("int8", (), 1000)
        x = np.full(call.extent, comm.rank + 0.3, np.float32)
        with pytest.raises(RankMismatch, match="in int8, with 1,000 elements in 1 array"):
            comm.compressed_mean(call, [x], None)
        assert (x == np.float32(comm.rank + 0.3)).all()

    on_hosts(hosts, program)


@pytest.mark.parametrize(
    "x, residual",
    [
        (np.zeros(9, np.float32), None),
        (np.zeros(10), None),
        (np.zeros(20, np.float32)[::2], None),
        (np.zeros(10, np.float32), np.zeros(9, np.float32)),
    ],
)
def test_arrays_that_do_not_fit_the_call_are_refused(x, residual):
    with pytest.raises(ValueError, match="int8 expected"):
        threads.alone().compressed_mean(flat_call("int8", (), 10), [x], residual)


@pytest.mark.parametrize("nodes", [2, 5])
def test_the_node_works_while_messages_travel(nodes):
    layout = NodeLayout.of_sizes([4] * nodes)
    in_flight = 0
    overlapped = []
    for step in compressed.build(layout, 1, BUCKET, Pacing(1 << 19, 3, overlaps=True), False).steps:
        in_flight += isinstance(step, Send | Receive) - isinstance(step, Await)
        if isinstance(step, OnNode):
            overlapped.append(in_flight > 0)
    assert len(overlapped) >= 8
    assert all(overlapped[1:-1])


@pytest.mark.slow
@pytest.mark.parametrize("nodes", [16, 100, 1000])
def test_large_clusters_send_a_quarter_and_code_on_all_cores(nodes):
    layout = NodeLayout.of_sizes([128] * nodes)
    schedules = {rank: compressed.build(layout, rank, BUCKET) for rank in layout.nodes[0]}
    sent = counter.bytes_leaving(layout, 0, schedules.get)
    laps = 2 * (nodes - 1) / nodes
    assert sent <= 0.27 * laps * (25 << 20)
    assert sent == pytest.approx(laps * compressed.payload_bytes(layout, BUCKET), rel=0.03)
    assert {counter.work_of(own).encoded_bytes for own in schedules.values()} == {(25 << 20) // 128}
    leaders = {ranks[0]: compressed.build(layout, ranks[0], BUCKET) for ranks in layout.nodes}
    assert counter.longest_chain(leaders) <= 4 * math.log2(nodes)


@pytest.mark.slow
@pytest.mark.parametrize("sizes", [[1, 1], [1] * 64, [2] * 9])
def test_scratch_memory_does_not_grow_with_the_bucket(sizes):
    call = flat_call("bf16", (), 1 << 28)
    assert compressed.build(NodeLayout.of_sizes(sizes), 0, call).scratch_bytes < 32 << 20


def simulated_error(form, nodes, n=2048):
    """Run the schedules of many nodes in turn, and return the relative error of their mean."""
    x = np.random.default_rng(0).standard_normal((nodes, n), np.float32)
    exact = x.mean(0, dtype=np.float64)
    layout = NodeLayout(range(nodes))
    call = flat_call(form, (), n)
    mail = defaultdict(deque)

    def run(rank):
        schedule = compressed.build(layout, rank, call, opens=False)
        scratch = np.zeros(schedule.scratch_bytes, np.uint8)
        receives = {}
        for step in schedule.steps:
            match step:
                case Send(_, peer, span):
                    mail[rank, peer].append(scratch[span.start : span.stop].copy())
                case Receive(slot, peer, span):
                    receives[slot] = mail[peer, rank], span
                case Await(slot) if slot in receives:
                    inbox, span = receives.pop(slot)
                    while not inbox:
                        yield True
                    scratch[span.start : span.stop] = inbox.popleft()
                case Code(values, _, _, out, divisor):
                    operands = form, step.table(), scratch, x[rank, values.start // 4 :]
                    if out is None:
                        wire.decode(*operands, divisor)
                    else:
                        wire.encode(*operands, None, scratch[out.start :], rank)

    running = list(map(run, range(nodes)))
    for _ in range(100):
        running = [rank for rank in running if next(rank, False)]
    assert not running
    assert (x == x[0]).all()
    return np.linalg.norm(x[0] - exact) / np.linalg.norm(exact)


@pytest.mark.slow
@pytest.mark.parametrize(
    "form, nodes, limit", [("int8", 70, 0.02), ("int8", 1024, 0.02), ("int4", 1000, 0.25)]
)
def test_the_error_stays_small_on_many_nodes(form, nodes, limit):
    assert simulated_error(form, nodes) < limit


def built_steps(hosts, n, form="int8", pacing=FABRIC, kind="allreduce", rank=0):
    call = CompressedCall(form, (((0, n),),), kind)
    return compressed.build(NodeLayout(hosts), rank, call, pacing, opens=False).steps


@pytest.mark.parametrize(
    "kind, nodes, share",
    [("allreduce", 9, 1 << 14), ("reduce_scatter", 2, 1 << 14), ("reduce_scatter", 9, 9 * 8 * 256)],
)
def test_each_rail_needs_its_share_and_a_rank_on_each_node(kind, nodes, share):
    layout = NodeLayout.of_sizes([3] * nodes)
    lengths = 1, 2 * share - 1, 2 * share, 9 * share
    calls = [CompressedCall("int8", (((0, n),),), kind) for n in lengths]
    assert [compressed.place_of(layout, 0, call).rails for call in calls] == [1, 1, 2, 3]


@pytest.mark.parametrize(
    "hosts, longest, stages",
    [
        ("aab", (2 << 14) - 1, 1),
        ("aabb", 8 << 19, 4),
        ("aabcdefghi", 4 << 21, 4),
        ([0, *range(1024)], 2 * 32 * 1024 - 1, 1),
    ],
)
def test_the_longest_bucket_of_so_many_stages(hosts, longest, stages):
    for more in (0, 1):
        on_node = lengths_of(built_steps(hosts, longest + more, rank=1), OnNode)
        assert len(on_node) == 2 * (stages + more)
        assert on_node[0] == pytest.approx(4 * longest / (stages + more), rel=0.1)


@pytest.mark.parametrize(
    "hosts, blocks, named, order",
    [
        ("ab", 720, {}, "RCS C"),
        ("ab", 721, {}, "RCS RCS C C"),
        ("ab", 2100, {}, "RCS RCS RCS C RCS C C C"),
        ("ab", 2, {"pacing": Pacing(259, 1)}, "RCS RCS C C"),
        ("abc", 900, {}, "RCS RCS C RS RS C C"),
        ("aab", 192, {}, "ORCS ORCS CO ORCS CO CO"),
        ("aabb", 4096, {"kind": "reduce_scatter"}, "O RCS CC"),
        ("aabb", 4097, {"kind": "reduce_scatter"}, "O RCS RCS CC CC"),
        ("aab", 3, {"kind": "reduce_scatter"}, "O RCS CC O"),
    ],
)
def test_stages_take_turns_and_code_each_block_when_it_is_due(hosts, blocks, named, order):
    assert initials(built_steps(hosts, 256 * blocks, **named)) == order.replace(" ", "")


@pytest.mark.parametrize("form, radix", [("int8", 4), ("int4", 32)])
def test_up_to_the_radix_each_block_goes_straight_to_its_owner(form, radix):
    for nodes in (radix, radix + 1):
        steps = built_steps(range(nodes), 256 * nodes, form, kind="reduce_scatter")
        assert (len(lengths_of(steps)) == nodes - 1) == (nodes == radix)


def test_an_array_ends_with_a_whole_record_and_adjacent_blocks_are_one_piece():
    call = flat_call("int8", (513,), 769)
    assert compressed.payload_bytes(NodeLayout("aab"), call) == 4 * 260
    decoding = compressed.build(NodeLayout("ab"), 0, call).steps[-2]
    assert decoding.pieces.tolist() == [[0, 0, 0, 513], [3, 513, 513, 256]]
