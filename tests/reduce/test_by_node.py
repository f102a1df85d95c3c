"""Compression by node: the laws of reducers on several nodes, the bytes that leave a node, and the
checks of both levels.
"""

from collections import Counter

import numpy as np
import pytest

from hpcai.comm.base.layout import NodeLayout
from hpcai.comm.base.levels import is_level
from hpcai.comm.communicator import Communicator
from hpcai.comm.transport.threads import ThreadTransport
from hpcai.compress import quantize, top_k
from hpcai.compress.codec import Codec
from hpcai.errors import RankMismatch, SilentCorruption
from hpcai.reduce import advice, verify
from hpcai.reduce.advice import LinkModel, TimeCurve
from hpcai.reduce.buckets.counting import Counting, SilentRank, bytes_between_nodes
from hpcai.reduce.reducers import by_node, combine
from hpcai.reduce.reducers.codec_table import by_name
from hpcai.reduce.reducers.combine import (
    ScatterState,
    by_gather,
    by_scatter,
    error_feedback,
    owner_chunk,
    total_residual,
)
from hpcai.reduce.reducers.policy import by_parts, policy
from tests.support import device
from tests.support.nodes import LAYOUTS, on_nodes

N = 75_001
"""Enough for all rails of LAYOUTS, and no multiple of a block."""

CODECS = ["int8", "bf16", "sign", "dynamiq:4", "topk:0.05"]

HOSTS = [
    pytest.param(
        hosts, id=name, marks=[pytest.mark.slow] * (name not in ("uneven", "a node of one rank"))
    )
    for name, hosts in LAYOUTS.items()
]
every_layout = pytest.mark.parametrize("hosts", HOSTS)


def data(rank, n=N, step=0):
    return np.random.default_rng([rank, step]).standard_normal(n, np.float32)


def true_mean(ranks, n=N, step=0):
    return np.mean([data(rank, n, step) for rank in range(ranks)], 0, np.float64)


def reduced_once(hosts, reducer, n=N):
    def program(comm):
        x = data(comm.rank, n)
        return reducer.reduce(x, comm, reducer.init(x))

    return on_nodes(hosts, program)


def test_the_layouts_are_what_their_letters_say():
    for hosts in LAYOUTS.values():
        assert on_nodes(hosts, lambda comm: comm.layout.nodes)[0] == NodeLayout(hosts).nodes
        assert len(by_node.rail_chunks(NodeLayout(hosts), N)) == NodeLayout(hosts).smallest


@every_layout
@pytest.mark.parametrize(
    "name, n", [*((name, N) for name in CODECS), ("int8", 0), ("int8", 1), ("int8", 40_000)]
)
def test_all_ranks_get_the_same_mean_and_nothing_is_lost(hosts, name, n):
    results = reduced_once(hosts, by_name(name, len(hosts), feedback=False), n)
    assert len({result.mean.tobytes() for result in results}) == 1
    assert {result.residual.shape for result in results} == {(n,)}
    left_out = np.mean([result.residual for result in results], 0, np.float64)
    np.testing.assert_allclose(results[0].mean + left_out, true_mean(len(hosts), n), atol=2e-6)
    if name == "int8":
        np.testing.assert_allclose(results[0].mean, true_mean(len(hosts), n), atol=0.02)


@every_layout
@pytest.mark.parametrize("name", ["int4", "dynamiq:4", "topk:0.05"])
def test_error_feedback_delivers_everything_also_from_the_residuals_of_another_layout(hosts, name):
    reducer = by_name(name, len(hosts))
    ranks = len(hosts)

    def program(comm):
        state = reducer.init(data(0))
        delivered = np.zeros(N)
        state.memory[:] = data(comm.rank, step=10)
        if name == "dynamiq:4":  # only its chunks have owners
            owed = data(comm.rank, step=11) / ranks
            state = state._replace(inner=ScatterState(0, 0, owed))
        for step in range(3):
            mean, _, state = reducer.reduce(data(comm.rank, step=step), comm, state)
            delivered += mean
        return delivered, total_residual(state, comm)

    results = on_nodes(hosts, program)
    steps = (0, 1, 2, 10, 11) if name == "dynamiq:4" else (0, 1, 2, 10)
    submitted = sum(true_mean(ranks, step=step) for step in steps)
    np.testing.assert_allclose(
        results[0][0] + np.mean([owed for _, owed in results], 0), submitted, atol=1e-5
    )
    for node in NodeLayout(hosts).nodes:  # it has one residual
        assert np.count_nonzero([results[rank][1] for rank in node], axis=0).max() == 1


@pytest.mark.parametrize("hosts", ["aaabbb", "aabbcc"])
def test_nodes_give_the_bits_of_single_ranks_with_the_nodes_means(hosts):
    """So two nodes gather, and three scatter. Sums of small multiples of the node's size are exact."""
    layout = NodeLayout(hosts)
    nodes = len(layout.nodes)

    def mean(comm, node):
        x = np.rint(100 * data(node)) * np.float32(layout.largest)
        reducer = (by_gather if comm.size == 2 else by_scatter)(quantize.int8())
        return reducer.reduce(x, comm, reducer.init(x)).mean

    by_nodes = on_nodes(hosts, lambda comm: mean(comm, layout.node_of(comm.rank)))[0]
    assert (
        by_nodes.tobytes() == on_nodes("a" * nodes, lambda comm: mean(comm, comm.rank))[0].tobytes()
    )


@pytest.mark.slow
@pytest.mark.parametrize("hosts", ["aaabb", "aabbcc"])
def test_arrays_on_a_device_give_the_same_bits(hosts):
    reducer = by_name("int8", len(hosts))
    expected = reduced_once(hosts, reducer)[0].mean
    assert reduced_once(hosts, device.across(reducer))[0].mean.tobytes() == expected.tobytes()


def test_the_sum_on_a_node_does_not_overflow_fp16():
    reducer = by_name("fp16", 6)
    x = np.full(N, 60_000, np.float32)
    means = on_nodes("aaabbb", lambda comm: reducer.reduce(x.copy(), comm, reducer.init(x)).mean)
    np.testing.assert_allclose(means[0], 60_000, rtol=2.0**-11)


@pytest.mark.parametrize("cut, lengths", [(0, [76_800]), (3, [25_344, 25_344, 26_112])])
def test_a_user_s_codec_encodes_each_element_once_a_node_and_is_cut_only_where_it_allows(
    cut, lengths
):
    encoded = []

    def encode(x, state):
        encoded.append(x.size)
        return (np.rint(x.reshape(-1, 3) * 100).astype(np.int16),), state

    codec = Codec(
        "hundredths",
        encode,
        lambda payload, n: payload[0].reshape(n).astype(np.float32) / 100,
        cut=cut,
    )
    results = reduced_once("aaabbb", error_feedback(by_gather(codec)), 76_800)
    assert sorted(encoded) == sorted(2 * lengths)
    np.testing.assert_allclose(results[0].mean, true_mean(6, 76_800), atol=0.0051)


@every_layout
def test_each_element_has_one_owner_unless_two_nodes_gather(hosts):
    layout = NodeLayout(hosts)
    owners = np.zeros(N, int)
    for rank in range(layout.size):
        owners[owner_chunk(layout, N, rank)] += 1
    assert (owners == (len(layout.nodes) > 2)).all()


def test_a_node_with_another_length_is_an_error_on_all_ranks_and_changes_no_array():
    reducer = by_scatter(quantize.int8())

    def program(comm):
        x = np.ones(N if comm.rank < 2 else 10, np.float32)
        with pytest.raises(RankMismatch, match=f"one length on all ranks, got 10 to {N}"):
            reducer.reduce(x, comm, reducer.init(x))
        return (x == 1).all()

    assert all(on_nodes("aabb", program))


def bytes_on_links(monkeypatch, hosts, reducer):
    """Return the bytes that the transport carries from the busiest node in a reduction, after the
    one that splits the ranks.
    """
    sent = Counter()
    send = ThreadTransport.send
    node_of = {}

    def counting_send(self, x, to, lane=0):
        source = self.ranks[self.rank]
        target = self.ranks[to]
        if source in node_of and node_of[source] != node_of[target]:
            sent[source] += x.nbytes
        return send(self, x, to, lane)

    def program(comm):
        x = data(comm.rank)
        own = comm.transport.ranks[comm.rank]
        reducer.reduce(x, comm, reducer.init(x))
        node_of.update(zip(comm.transport.ranks, hosts, strict=True))
        before = sent[own]
        reducer.reduce(x, comm, reducer.init(x))
        return sent[own] - before

    monkeypatch.setattr(ThreadTransport, "send", counting_send)
    by_rank = on_nodes(hosts, program)
    return max(sum(by_rank[rank] for rank in node) for node in NodeLayout(hosts).nodes)


@pytest.mark.parametrize("hosts", [*HOSTS, "abc"])
@pytest.mark.parametrize("name", ["int8", "bf16", "topk:0.05", "composed"])
def test_the_counted_bytes_are_those_that_leave_a_node(monkeypatch, hosts, name):
    int4 = policy(error_feedback(by_scatter(quantize.int4())))
    composed = by_parts([(slice(0, 60_000), int4), (slice(60_000, N), by_gather(quantize.fp8()))])
    reducer = composed if name == "composed" else by_name(name, len(hosts))
    counted = bytes_between_nodes(NodeLayout(hosts), reducer if name == "composed" else name, N)
    # ranks also compare their calls
    assert bytes_on_links(monkeypatch, hosts, reducer) == pytest.approx(counted, abs=1024)


def large_layout(nodes, per_node, kind):
    if kind == "cyclic":
        return NodeLayout(rank % nodes for rank in range(nodes * per_node - 1))
    if kind == "uneven":
        return NodeLayout.of_sizes([per_node - node % 3 for node in range(nodes)])
    return NodeLayout.of_sizes([per_node] * nodes)


@pytest.mark.each_value
@pytest.mark.parametrize("kind", ["even", "uneven", "cyclic"])
@pytest.mark.parametrize(
    "nodes, per_node",
    [(2, 6), (12, 8), (100, 128), pytest.param(1000, 128, marks=pytest.mark.slow)],
)
def test_codecs_keep_their_ratio_on_full_nodes(nodes, per_node, kind):
    layout = large_layout(nodes, per_node, kind)
    nbytes = 25 << 20
    uncompressed = 2 * nbytes * (nodes - 1) / nodes
    assert bytes_between_nodes(layout, "none", nbytes // 4) == uncompressed
    assert 0.25 < bytes_between_nodes(layout, "int8", nbytes // 4) / uncompressed <= 0.28
    assert 0.5 <= bytes_between_nodes(layout, "bf16", nbytes // 4) / uncompressed <= 0.52


@pytest.mark.parametrize(
    "hosts, name, warns",
    [
        ("aabbcc", "topk:0.4", True),
        ("abc", "topk:0.4", True),
        ("aabbcc", "topk:0.3", False),
        ("aaaaaa", "topk:0.4", False),
    ],
)
def test_a_codec_that_sends_more_than_none_says_so_once(hosts, name, warns, capsys):
    combine._warn_of_surplus.cache_clear()
    for _ in range(2):
        reduced_once(hosts, by_name(name, len(hosts)))
    said = [line.partition(";")[0] for line in capsys.readouterr().err.splitlines()]
    assert (
        said
        == [f"hpcai: warning: {name} sends more bytes between 3 nodes than no compression"] * warns
    )
    assert (
        bytes_between_nodes(NodeLayout(hosts), name, N)
        > bytes_between_nodes(NodeLayout(hosts), "none", N)
    ) == warns


def test_counting_tells_the_levels_apart():
    def program(comm):
        reducer = by_scatter(quantize.int8())
        counting = Counting(comm)
        x = data(comm.rank)
        reducer.reduce(x, counting, reducer.init(x))
        return [f"{call.level} {call.kind}" for call in counting.calls]

    on_node = ["node reduce_scatter", "node allreduce"], ["node allgather", "node broadcast"]
    assert on_nodes("aabbcc", program)[0] == [
        "all allreduce",
        *on_node[0],
        "rail alltoall",
        "rail allgather",
        *on_node[1],
    ]


def test_a_prediction_counts_the_bytes_of_a_node_and_is_equal_on_all_ranks():
    """The link takes 1 us for a byte of each of the two rails."""
    free = TimeCurve((0,), (0.0,))
    curves = dict.fromkeys([*advice.KINDS, *(f"node {kind}" for kind in advice.NODE_KINDS)], free)
    link = LinkModel(curves | {"rail allgather": TimeCurve((0, 1), (0.0, 1e-6))})
    reducer = by_scatter(quantize.int8())
    predictions = on_nodes("aaabb", lambda comm: advice.predict([(N, reducer)], comm, link))
    assert len(set(predictions)) == 1
    assert predictions[0].sent == bytes_between_nodes(NodeLayout("aaabb"), reducer, N)
    assert predictions[0].wire_s == pytest.approx(N * (1 + 4 / 256) * 1e-6, rel=1e-3)


def verified_reduction(comm, name="int8"):
    """Return the mean, or the ranks of `comm` that the error names."""
    reducer = by_name(name, comm.size)
    x = data(comm.rank)
    try:
        return reducer.reduce(x, verify.Verified(comm), reducer.init(x)).mean.tobytes()
    except SilentCorruption as error:
        return {comm.transport.ranks.index(rank) for rank in error.ranks}


@every_layout
def test_checks_change_no_bit(hosts):
    assert set(on_nodes(hosts, verified_reduction)) == {
        reduced_once(hosts, by_name("int8", len(hosts)))[0].mean.tobytes()
    }


@pytest.mark.parametrize(
    "hosts, call, on_node, ends",
    [
        ("aabbcc", "alltoall", True, {2, 3}),
        ("aabbcc", "allgather", True, {2, 3}),
        ("aabbbc", "broadcast", True, {2, 3}),
        ("aabbcc", "alltoall", False, {1, 3}),
        ("aabb", "allgather", False, {1, 3}),
    ],
)
def test_a_payload_damaged_on_either_level_is_named_on_all_ranks(
    monkeypatch, hosts, call, on_node, ends
):
    intact = getattr(Communicator, call)
    struck = []

    def damaging(comm, x, *arguments):
        intact(comm, x, *arguments)
        if comm in struck and x.nbytes > 1000:
            x.reshape(-1).view(np.uint8)[0] ^= 1
        return x

    def program(comm):
        levels = comm.levels()
        assert is_level(levels.node)
        if comm.rank == 3:
            struck.append(levels.node if on_node else levels.rail)
        return verified_reduction(comm, "int8" if on_node else "dynamiq:4")

    monkeypatch.setattr(Communicator, call, damaging)
    assert on_nodes(hosts, program) == [ends] * len(hosts)


@pytest.mark.parametrize("n, stops", [(32_767, [32_767]), (32_768, [16_384, 32_768])])
def test_a_rail_takes_8192_elements_for_each_node(n, stops):
    assert [chunk.stop for chunk in by_node.rail_chunks(NodeLayout("aaabbb"), n).values()] == stops


@pytest.mark.parametrize("nodes, rails", [(16, 50), (1000, 1)])
def test_many_nodes_leave_few_rails_to_a_bucket_of_25_mib(nodes, rails):
    layout = NodeLayout.of_sizes([128] * nodes)
    assert len(by_node.rail_chunks(layout, (25 << 20) // 4)) == rails


@pytest.mark.parametrize("hosts, kinds", [("aabb", ["reduce_scatter", "allgather"]), ("abb", [])])
def test_a_node_makes_no_empty_calls(hosts, kinds):
    counting = Counting(SilentRank(0, len(hosts), NodeLayout(hosts)))
    by_gather(quantize.int8()).reduce(data(0, 32_768), counting, 0)
    assert [call.kind for call in counting.calls if call.level == "node"] == kinds


@pytest.mark.parametrize("scale, inside", [(1, 3), (2, 6)])
def test_a_residual_is_scaled_only_within_the_context(scale, inside):
    x, residual = np.float32([[3], [3]])
    with by_node.scaled(x, residual, scale):
        assert x == residual == inside
    assert (x, residual) == (inside, 3)


@pytest.mark.parametrize("combined", [by_gather, by_scatter])
@pytest.mark.parametrize("rank, n, warns", [(0, 512, False), (0, 513, True), (1, 513, False)])
def test_rank_0_warns_of_more_than_4096_surplus_bytes(capsys, combined, rank, n, warns):
    """Sending all elements with their indices moves 16 bytes for each, and an all-reduce 8."""
    combine._warn_of_surplus.cache_clear()
    reducer = combined(top_k(1.0))
    reducer.reduce(data(0, n), SilentRank(rank, 2, NodeLayout("ab")), reducer.init(data(0, n)))
    assert ("between 2 nodes" in capsys.readouterr().err) == warns
