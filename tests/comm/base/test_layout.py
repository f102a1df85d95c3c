"""Compact lists of ranks, layouts, and how ranks find them and report different calls."""

import functools
import pickle
import random

import numpy as np
import pytest

from hpcai.comm import threads
from hpcai.comm.base import rank_lists
from hpcai.comm.base.layout import NodeLayout
from hpcai.comm.checking import checks, mismatch
from hpcai.comm.transport import splitting
from hpcai.errors import RankMismatch

LISTS = [
    [7],
    [3, 1],
    [0, 1, 2],
    [9, 6, 3, 0],
    [0, 1, 3],
    [4, 4],
    [0, 2, 4, 5, 6, 1],
    [-(2**31), 2**31 - 1],
]


@pytest.mark.parametrize("ranks", LISTS, ids=str)
def test_a_list_has_one_form_however_it_was_made(ranks):
    whole = rank_lists.compact(ranks)
    assert list(whole) == ranks == rank_lists.as_array(whole).tolist()
    for cut in range(1, len(ranks)):
        assert (
            rank_lists.joined(rank_lists.compact(ranks[:cut]), rank_lists.compact(ranks[cut:]))
            == whole
        )
    assert rank_lists.take(whole, range(len(ranks) - 1, -1, -1)) == rank_lists.compact(ranks[::-1])
    if len(set(ranks)) == len(ranks):
        assert [
            (index, rank)
            for start, run in rank_lists.runs(whole)
            for index, rank in enumerate(run, start)
        ] == list(enumerate(ranks))


@pytest.mark.parametrize("hosts", ["a", "aaabbc", "abcabca", "abab", "abba", "abcaab", "aabacb"])
def test_a_layout_finds_every_rank(hosts):
    layout = NodeLayout(hosts)
    names = list(dict.fromkeys(hosts))
    assert [layout.locate(rank) for rank in range(len(hosts))] == [
        (names.index(host), hosts[:rank].count(host)) for rank, host in enumerate(hosts)
    ]


@pytest.mark.parametrize(
    "node_of", [lambda rank: rank // 128, lambda rank: rank % 128], ids=["blocks", "cyclic"]
)
def test_a_regular_layout_of_many_ranks_takes_bytes_for_each_node(node_of):
    values = [{node_of(rank): rank_lists.single(rank)} for rank in range(4096)]
    while len(values) > 1:
        values = list(map(rank_lists.merged, values[::2], values[1::2]))
    layout = NodeLayout.of_nodes(values[0].values())
    assert [layout.node_of(rank) for rank in range(4096)] == list(map(node_of, range(4096)))
    assert len(pickle.dumps(layout)) < 40 * len(layout.nodes)


def test_a_split_orders_its_groups_by_key_and_rank(monkeypatch):
    monkeypatch.setenv("HPCAI_RANKS_PER_NODE", "3")
    size = 7
    draw = random.Random(1)
    turns = [
        [(draw.choice([None, 0, 0, 5]), draw.randint(-1, 1)) for _ in range(size)] for _ in range(6)
    ]
    turns += [[(0, -rank) for rank in range(size)], [(None, 0)] * size]

    def program(comm):
        for entries in turns:
            color, key = entries[comm.rank]
            members = sorted(
                (rank for rank in range(size) if entries[rank][0] == color),
                key=lambda rank: entries[rank][1],
            )
            part = comm.split(color, key)
            if color is None:
                assert part is None
            else:
                assert list(part.transport.ranks) == members == part.allgather_object(comm.rank)
                assert part.layout.nodes == NodeLayout(rank // 3 for rank in members).nodes
        assert splitting.find_split(comm.transport, comm.rank % 3, 0).largest == 3

    threads.run(size, program)


def test_a_mismatch_of_many_ranks_names_ranges():
    def program(comm):
        with pytest.raises(RankMismatch) as caught:
            comm.allreduce(np.ones(2 if comm.rank == 5 else 1))
        return str(caught.value)

    [text] = set(threads.run(12, program))
    assert (
        "ranks 0-4, 6-11: allreduce of float64[1] op sum (call 1); rank 5: allreduce of float64[2]"
        in text
    )


def test_a_mismatch_shows_the_calls_of_the_lowest_ranks_and_counts_the_others():
    key = checks.key(0, "barrier", None, "", 0, "auto", None)
    calls = [
        mismatch.Calls({f"call {rank}": rank_lists.single(rank)}, key, key) for rank in range(100)
    ]
    text = mismatch.report(functools.reduce(mismatch._merge, calls), 100)
    assert "rank 15: call 15; the calls of 84 more are not shown." in text
