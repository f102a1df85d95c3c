"""The schedules of reduce, gather, scatter, allgatherv and alltoallv: on symbols under MPI's
strictest rules, and counted.
"""

import functools

import numpy as np
import pytest

from hpcai.comm.algorithms import rooted, schedule, uneven
from hpcai.comm.algorithms.hierarchical import Place
from hpcai.comm.algorithms.schedule import FABRIC, Builder, Call, Pacing, Receive, Send
from hpcai.comm.base.layout import NodeLayout
from hpcai.comm.calls.uneven_calls import CountsHeader
from tests.comm.algorithms.steps import KIB, MIB
from tests.comm.algorithms.symbolic import Simulation, divided, symbols
from tests.support.comm import counter

LAYOUTS = ["ab", "aab", "abb", "abcde", "aabbcc", "abcabca", "abbacab", "aaaaaaaaab", "abcdefghijk"]

NODES = 1000
PER_NODE = 128
LARGE = NodeLayout.of_sizes([PER_NODE] * NODES)
OPENING_ROUNDS = 11
OPENING_BYTES = 8 * OPENING_ROUNDS


def build(algorithm, layout, rank, *arguments, pacing=FABRIC):
    builder = Builder(pacing)
    algorithm(builder, layout, rank, *arguments)
    return builder.finish(widens=False)


def counts_of(layout, rank, matrix):
    """Return what a rank knows of an all-to-all in which rank i sends matrix[i, j] bytes to rank j."""
    node, local_rank = layout.locate(rank)
    rows = np.pad(matrix[list(layout.nodes[node])], ((0, 0), (0, 1)))
    served = uneven.served_ranks(layout, len(rows))[local_rank]
    return uneven.Counts(
        matrix[rank],
        matrix[:, rank],
        (rows.cumsum(1) - rows)[:, served],
        rows[:, served],
        rows.sum(1),
    )


def allgatherv(builder, layout, rank, lengths):
    local = lengths[list(layout.nodes[layout.node_of(rank)])]
    counts = uneven.Counts(lengths[[rank]], lengths, 0 * local[:, None], local[:, None], local)
    uneven.exchange(builder, layout, rank, counts)


@pytest.mark.slow
@pytest.mark.parametrize("hosts", LAYOUTS)
@pytest.mark.parametrize("length", [0, 3, 60])
def test_schedules_give_the_results_without_buffered_sends(monkeypatch, hosts, length):
    for name, value in {
        "GROUP_BYTES": 20,
        "WINDOW_BYTES": 50,
        "RAIL_BYTES": 8,
        "BYTES_PER_PEER": 20,
    }.items():
        monkeypatch.setattr(rooted, name, value)
    monkeypatch.setattr(uneven, "RING_NODE_BYTES", 20)
    monkeypatch.setattr(schedule, "MAX_IN_FLIGHT", 12)
    layout = NodeLayout(hosts)
    ranks = range(layout.size)
    rng = np.random.default_rng(length)
    root = int(rng.integers(layout.size))

    def check(algorithm, arguments_of, sources, expected):
        schedules = [
            build(algorithm, layout, rank, *arguments_of(rank), pacing=Pacing(4, 2))
            for rank in ranks
        ]
        results = Simulation(
            layout, schedules, [np.zeros_like(x) for x in expected], sources=sources
        ).run()
        assert [x.tolist() for x in results] == [x.tolist() for x in expected]

    def on_root(x):
        return [x if rank == root else x[:0] for rank in ranks]

    parts = symbols(rng, (layout.size, length))
    check(rooted.gather, lambda rank: (length, root), parts, on_root(parts.reshape(-1)))
    check(rooted.scatter, lambda rank: (length, root), on_root(parts.reshape(-1)), parts)
    check(
        rooted.reduce,
        lambda rank: [Call("reduce", length, divisor=7, root=root)],
        parts,
        on_root(divided(parts.sum(0), 7)),
    )
    matrix = rng.integers(length + 1, size=(layout.size, layout.size)) * (
        rng.random((layout.size, layout.size)) < 0.7
    )
    sources = [symbols(rng, total) for total in matrix[:, 0]]
    check(
        allgatherv,
        lambda rank: [matrix[:, 0]],
        sources,
        [np.concatenate(sources)] * layout.size,
    )
    sources = [symbols(rng, total) for total in matrix.sum(1)]
    rows = [np.split(x, counts.cumsum()) for x, counts in zip(sources, matrix, strict=True)]
    expected = [np.concatenate([row[rank] for row in rows]) for rank in ranks]
    check(
        uneven.exchange,
        lambda rank: [counts_of(layout, rank, matrix)],
        sources,
        expected,
    )


def messages(built, kind):
    """Return the messages after the opening."""
    steps = built.steps[built.steps.index(schedule.Check()) :]
    return [step for step in steps if isinstance(step, kind)]


@pytest.mark.slow
@pytest.mark.parametrize(
    "algorithm, at_root, elsewhere",
    [(rooted.gather, Receive, Send), (rooted.scatter, Send, Receive)],
)
def test_the_root_of_1000_nodes_has_few_or_long_messages(algorithm, at_root, elsewhere):
    short = {rank: build(algorithm, LARGE, rank, 8, 0) for rank in range(0, LARGE.size, PER_NODE)}
    assert len(messages(short[0], at_root)) <= 12
    assert counter.longest_chain(short) <= OPENING_ROUNDS + 10
    part_bytes = 64 << 10
    of_root = messages(build(algorithm, LARGE, 0, part_bytes, 0), at_root)
    assert [step.span.nbytes for step in of_root] == [PER_NODE * part_bytes] * (NODES - 1)
    leader = build(algorithm, LARGE, 500 * PER_NODE, 16 * part_bytes, 0)
    assert (
        sum(step.span.nbytes for step in messages(leader, elsewhere)) == PER_NODE * 16 * part_bytes
    )
    assert leader.scratch_bytes < 2 * rooted.WINDOW_BYTES
    assert not messages(build(algorithm, LARGE, 500 * PER_NODE + 1, part_bytes, 0), Send | Receive)


@pytest.mark.slow
def test_a_reduction_of_1000_nodes_sends_the_array_once_along_a_short_chain():
    call = Call("reduce", 1 << 22, 4, root=5)
    schedule_of = functools.cache(lambda rank: build(rooted.reduce, LARGE, rank, call))
    assert (
        call.array.nbytes
        <= counter.bytes_leaving(LARGE, 7, schedule_of)
        <= call.array.nbytes + OPENING_BYTES
    )
    assert (
        sum(
            step.span.nbytes
            for rank in LARGE.nodes[0]
            for step in messages(schedule_of(rank), Receive)
        )
        == 2 << 24
    )
    assert (
        counter.longest_chain({rank: schedule_of(rank) for rank in range(3, LARGE.size, PER_NODE)})
        == 9
    )


@pytest.mark.slow
@pytest.mark.parametrize("longest, rounds", [(100, 10), (10_000, NODES - 1)])
def test_an_uneven_allgather_of_1000_nodes_crosses_each_link_once(longest, rounds):
    lengths = np.random.default_rng(0).integers(longest, size=LARGE.size)
    leader = build(allgatherv, LARGE, 7 * PER_NODE, lengths)
    assert (
        sum(step.span.nbytes for step in messages(leader, Receive))
        == lengths.sum() - lengths[LARGE.nodes[7]].sum()
    )
    work = counter.work_of(leader)
    assert work.sent_bytes <= 1.01 * lengths.sum()
    assert work.rounds <= OPENING_ROUNDS + rounds
    assert work.node_calls == 4
    assert len(build(allgatherv, LARGE, 7 * PER_NODE + 1, lengths).steps) == 5


@pytest.mark.slow
def test_an_uneven_alltoall_of_1000_nodes_has_a_message_for_each_node():
    rng = np.random.default_rng(0)
    lengths = rng.integers(100, size=(PER_NODE, NODES))
    lengths[:, 900:] = 0
    counts = uneven.Counts(
        *rng.integers(100, size=(2, LARGE.size)),
        lengths.cumsum(1) - lengths,
        lengths,
        lengths.sum(1),
    )
    built = build(uneven.exchange, LARGE, 7 * PER_NODE + 3, counts)
    assert len(messages(built, Send)) == 899
    assert len(messages(built, Receive)) == NODES - 1
    assert counter.work_of(built).sent_bytes == lengths.sum() - lengths[:, 7].sum()
    assert len(built.steps) < 4 * NODES


def sent(algorithm, hosts, rank, *arguments):
    """Return the peer and the bytes of each message that a rank sends after the opening."""
    built = build(algorithm, NodeLayout(hosts), rank, *arguments)
    return [(step.peer, step.span.nbytes) for step in messages(built, Send)]


@pytest.mark.parametrize(
    "hosts, part_bytes, expected",
    [
        ("abcd", 128 * KIB, [(2, 256 * KIB), (1, 128 * KIB)]),
        ("abcd", 128 * KIB + 1, [(peer, 128 * KIB + 1) for peer in (3, 2, 1)]),
        ("abb", 4 * MIB, [(1, 8 * MIB)]),
        ("abb", 4 * MIB + 1, [(1, 4 * MIB + 1)] * 2),
    ],
)
def test_the_root_joins_short_parts_and_cuts_long_ones(hosts, part_bytes, expected):
    assert sent(rooted.scatter, hosts, 0, part_bytes, 0) == expected


@pytest.mark.parametrize("algorithm", [rooted.gather, rooted.scatter])
def test_only_a_leader_of_other_ranks_holds_parts_in_scratch_memory(algorithm):
    layout = NodeLayout("abbc")
    builders = [Builder(FABRIC, opens=False) for _ in range(4)]
    for rank, builder in enumerate(builders):
        algorithm(builder, layout, rank, MIB, 0)
    held = [
        builder.finish(widens=False).scratch_bytes - schedule.DIGEST.stop for builder in builders
    ]
    assert held == [0, 2 * MIB, 0, 0]


@pytest.mark.parametrize("nbytes, expected", [(8 * KIB - 1, []), (8 * KIB, [(2, 4 * KIB)])])
def test_a_reduction_takes_a_second_rail_for_long_arrays(nbytes, expected):
    assert sent(rooted.reduce, "abab", 3, Call("reduce", nbytes)) == expected


@pytest.mark.parametrize(
    "hosts, nbytes, expected",
    [
        ("aa", MIB, [("reduce_scatter", 1)]),
        ("aaa", 3, [("reduce_scatter", 3)]),
        ("aaa", 3 * MIB + 1, [("reduce_scatter", 3)] * 2),
        ("a" * 17 + "bb", MIB, [("reduce_scatter", 2)]),
    ],
)
def test_how_many_ranks_of_a_node_own_each_block_of_a_reduction(hosts, nbytes, expected):
    steps = build(rooted.reduce, NodeLayout(hosts), 0, Call("reduce", nbytes)).steps
    on_node = [step for step in steps if isinstance(step, schedule.OnNode)]
    assert [(step.kind, len(step.owners)) for step in on_node if "reduce" in step.kind] == expected
    assert steps.count(schedule.Check()) == 1


@pytest.mark.parametrize("nbytes, peers", [(160 * KIB - 1, [3, 2]), (160 * KIB, [1, 1, 1])])
def test_an_uneven_allgather_takes_the_ring_for_long_parts(nbytes, peers):
    assert [peer for peer, _ in sent(allgatherv, "abcd", 0, np.full(4, nbytes))] == peers


def test_an_uneven_alltoall_reads_its_own_rank_first_and_receives_in_place():
    layout = NodeLayout("aaab")
    built = build(uneven.exchange, layout, 2, counts_of(layout, 2, np.ones((4, 4), int)))
    (fetch,) = messages(built, schedule.Fetch)
    assert fetch.pieces[:, 0].tolist() == [2, 0, 1]
    assert built.scratch_bytes == schedule.DIGEST.stop


@pytest.mark.parametrize("layout", [NodeLayout("abcabca"), NodeLayout.of_sizes([128] * 16)])
@pytest.mark.parametrize("rank", [0, 4])
def test_a_stretched_alltoall_has_the_messages_of_an_exact_one(layout, rank):
    header = CountsHeader("alltoallv", Place(layout, rank), row_bytes=1)
    matrix = np.random.default_rng(0).integers(1, 99, size=(layout.size, layout.size))
    counts = counts_of(layout, rank, matrix)
    for indexes, values in zip(header.indexes, counts, strict=True):
        header.numbers[indexes] = values
    unit, stretch = uneven.for_any_counts(header.place, header.indexes, FABRIC)

    def stretched(span):
        first = stretch.scratch_start if span.buffer == schedule.SCRATCH else 0
        bounds = uneven.bounds_of(header.numbers[stretch.parts[span.buffer]])
        return span.buffer, first + bounds[span.start - first], first + bounds[span.stop - first]

    exact = build(uneven.exchange, layout, rank, counts)
    for kind in (Send, Receive):
        got = [(step.peer, stretched(step.span)) for step in messages(unit, kind)]
        assert len(got) >= len(layout.nodes) - 1
        assert got == [(step.peer, step.span) for step in messages(exact, kind)]
