"""What the schedules of "auto" send on clusters of up to 1,000 nodes, by counting; and that the
count is what ranks send.
"""

import math
from collections import Counter
from functools import partial

import numpy as np
import pytest

from bench.core.counts import (
    BUCKET_BYTES,
    PLACEMENTS,
    chain,
    choice,
    layout_of,
    most_bytes_leaving,
    schedule_of,
)
from hpcai.comm import threads
from hpcai.comm.algorithms import table
from hpcai.comm.algorithms.schedule import (
    FABRIC,
    Builder,
    Call,
    ChunkPieces,
    Code,
    Fetch,
    OnNode,
    Slots,
    Span,
    piece_table,
)
from hpcai.comm.base.layout import NodeLayout
from hpcai.comm.transport.threads import ThreadTransport
from tests.support.comm import counter

SIZES = [
    (2, 6),
    (12, 8),
    pytest.param(100, 128, marks=pytest.mark.slow),
    pytest.param(1000, 128, marks=pytest.mark.slow),
]


@pytest.mark.each_value
@pytest.mark.parametrize("placement", PLACEMENTS)
@pytest.mark.parametrize(("nodes", "per_node"), SIZES)
@pytest.mark.parametrize(("itemsize", "limit"), [(4, 2.1), (2, 3.1)])
def test_a_bucket_crosses_a_nodes_link_about_twice(nodes, per_node, placement, itemsize, limit):
    call = Call("allreduce", BUCKET_BYTES // itemsize, itemsize, widens=itemsize == 2)
    sent = most_bytes_leaving(layout_of(nodes, per_node, placement), call)
    assert 2 * (nodes - 1) / nodes <= sent / BUCKET_BYTES + 0.001 <= limit


@pytest.mark.parametrize("placement", PLACEMENTS)
@pytest.mark.parametrize(("nodes", "per_node"), [(2, 6), (12, 8), (40, 4)])
@pytest.mark.parametrize(
    ("kind", "limit"), [("reduce_scatter", 1.05), ("allgather", 1.05), ("broadcast", 2.1)]
)
def test_the_other_collectives_send_no_more_from_full_nodes(
    nodes, per_node, placement, kind, limit
):
    sent = most_bytes_leaving(
        layout_of(nodes, per_node, placement), Call(kind, BUCKET_BYTES // 4, 4)
    )
    assert sent <= limit * BUCKET_BYTES


@pytest.mark.parametrize(("nodes", "per_node"), [(12, 8), (40, 4)])
def test_a_broadcast_takes_a_tree_then_a_scatter_then_a_chain(nodes, per_node):
    layout = layout_of(nodes, per_node, "blocks")

    def copies_sent(nbytes):
        return most_bytes_leaving(layout, Call("broadcast", nbytes // 4, 4)) / nbytes

    assert copies_sent(16 << 10) == pytest.approx(math.ceil(math.log2(nodes)), abs=0.01)
    assert copies_sent(1 << 20) == pytest.approx(2 * (nodes - 1) / nodes, abs=0.01)
    assert copies_sent(64 << 20) == pytest.approx(1, abs=0.01)


@pytest.mark.parametrize("kind", ["reduce_scatter", "allgather"])
def test_a_short_last_block_is_sent_without_padding(kind):
    nbytes = 33 << 20
    sent = most_bytes_leaving(layout_of(2, 4, next(iter(PLACEMENTS))), Call(kind, nbytes // 4, 4))
    assert sent == pytest.approx(nbytes / 2, rel=0.001)


@pytest.mark.parametrize("placement", PLACEMENTS)
@pytest.mark.parametrize(("nodes", "per_node"), SIZES)
@pytest.mark.parametrize(
    "call",
    [
        Call("agree"),
        Call("allreduce", 2, 4),
        Call("broadcast", 2, 4),
        Call("reduce_scatter", 64, 4),
    ],
    ids=str,
)
def test_a_short_call_has_a_logarithmic_chain(nodes, per_node, placement, call):
    assert (
        math.log2(nodes)
        <= chain(layout_of(nodes, per_node, placement), call)
        <= math.log2(nodes) + 2
    )


@pytest.mark.parametrize(
    ("nodes", "per_node"), [(4, 16), (12, 8), pytest.param(100, 4, marks=pytest.mark.slow)]
)
@pytest.mark.parametrize(
    "kind", ["allreduce", "reduce_scatter", "allgather", "broadcast", "alltoall"]
)
def test_the_chain_of_16_kib_does_not_grow_with_the_ranks_of_a_node(nodes, per_node, kind):
    layout = layout_of(nodes, per_node, "blocks")
    assert (
        chain(layout, Call(kind, 4096 // layout.size * layout.size, 4)) <= 2 * math.log2(nodes) + 2
    )


@pytest.mark.parametrize("nodes", [3, 5, 12, 100])
def test_arrays_of_medium_size_do_not_flood_a_link_if_the_nodes_are_no_power_of_two(nodes):
    assert most_bytes_leaving(
        layout_of(nodes, 8, "blocks"), Call("allreduce", 1 << 15, 4)
    ) <= 2.1 * (4 << 15)


def test_rails_become_fewer_as_chunks_get_small():
    layout = layout_of(100, 128, "blocks")
    calls = [Call("allreduce", nbytes // 4, 4) for nbytes in (8, 1 << 20, 25 << 20, 1 << 30)]
    assert [table.rails(layout, call, choice(layout, call)) for call in calls] == [1, 16, 16, 128]


def test_a_ring_has_a_link_for_each_step():
    layout = NodeLayout(range(8))
    call = Call("allreduce", 800, 4)
    schedules = {rank: table.build(layout, rank, call, "ring") for rank in range(8)}
    assert counter.longest_chain(schedules) == counter.work_of(schedules[0]).rounds == 3 + 2 * 7
    del schedules[5]
    with pytest.raises(ValueError, match="expected the schedules of all peers"):
        counter.longest_chain(schedules)


@pytest.mark.parametrize(
    "kind", ["allreduce", "reduce_scatter", "allgather", "broadcast", "alltoall"]
)
@pytest.mark.parametrize("length", [7, 7 << 14])
def test_the_count_is_what_ranks_send(monkeypatch, kind, length, tmp_path):
    monkeypatch.setenv("HPCAI_RANKS_PER_NODE", "3")
    monkeypatch.setenv("HPCAI_CACHE", str(tmp_path))
    monkeypatch.setenv("HPCAI_LOSSLESS", "0")
    sent = Counter()
    send = ThreadTransport.send

    def counting_send(transport, x, to, lane=0):
        source = transport.ranks[transport.rank]
        sent[source] += x.nbytes * (source // 3 != transport.ranks[to] // 3)
        return send(transport, x, to, lane)

    monkeypatch.setattr(ThreadTransport, "send", counting_send)

    def program(comm):
        for _ in range(2):  # before a first long call the ranks choose its way
            sent[comm.rank] = 0
            getattr(comm, kind)(np.ones((7, length // 7), np.int32))

    threads.run(7, program)
    layout = NodeLayout.of_sizes([3, 3, 1])
    call = Call(kind, length, 4)
    for node, ranks in enumerate(layout.nodes):
        assert sum(sent[rank] for rank in ranks) == counter.bytes_leaving(
            layout, node, partial(schedule_of, layout, call)
        )


@pytest.mark.parametrize("kind", ["allreduce", "broadcast"])
def test_a_rank_on_no_rail_waits_for_one_block_at_a_time(kind):
    """Else its timeout would have to cover the whole transfer."""
    steps = schedule_of(NodeLayout.of_sizes([1, 2]), Call(kind, 15 << 20, 4), 2).steps
    assert max(step.span.nbytes for step in steps if isinstance(step, OnNode)) <= 2 << 20


def test_each_kind_of_step_counts_its_bytes():
    span = Span(0, 0, 100)
    builder = Builder(FABRIC)
    builder.send(1, span.at(0, 8))
    builder.check()
    builder.send(1, span)
    builder.fold(span, span, span)
    builder.copy(span.at(0, 20), span.at(50, 10))
    builder.pack(ChunkPieces(span, 2, 5, range(3), 0, 7), Slots(span, 4, 7, 7))
    builder.on_node("allreduce", span, 1, range(2), 0)
    builder.on_node("broadcast", span.at(0, 30), 1, range(2), 0)
    builder.fetch(Fetch(span, piece_table(0, 0, 0, 50, [1, 0, 4]), 100, True))
    for out in (span, None):
        builder.code(Code(span, np.array([[0, 0, 0, 9]]), [], out, 1))
    assert counter.work_of(builder.finish(widens=False)) == counter.Work(
        rounds=0,
        sent_bytes=108,
        folded_bytes=100 + 20 + 3 * 7 * 4,
        node_calls=3,
        node_bytes=2 * 100 + 30 + 5,
        opening_bytes=8,
        encoded_bytes=36,
    )
