import numpy as np
import pytest

from hpcai.comm.base.layout import NodeLayout
from hpcai.reduce.buckets import counting
from hpcai.reduce.buckets.counting import CostRecord, Sent, SilentRank
from hpcai.reduce.reducers.codec_table import by_name
from hpcai.reduce.reducers.wire import flat_call
from tests.support.collectives import in_place
from tests.support.nodes import on_nodes
from tests.support.reduce.counting import Clock


def test_calls_on_a_node_are_made_and_recorded():
    def program(comm):
        counted = counting.Counting(comm)
        node = counted.levels().node
        assert node.broadcast(np.array([comm.rank])).tolist() == [comm.rank % 2]
        assert node.reduce_scatter(np.ones(2)).tolist() == [2]
        assert in_place(node.allreduce, np.ones(3)).tolist() == [2] * 3
        assert in_place(node.alltoall, np.full((2, 2), node.rank)).tolist() == [[0, 0], [1, 1]]
        assert in_place(node.allgather, np.full((2, 1), node.rank)).tolist() == [[0], [1]]
        assert {(call.beside, call.level) for call in counted.calls} == {(False, "node")}
        return [call.nbytes for call in counted.calls]

    assert on_nodes("abab", program) == [[8, 16, 24, 32, 16]] * 4


def test_only_all_reduces_within_the_gradient_count_as_such():
    x = np.ones(4)
    counted = counting.Counting(SilentRank(0, 2), gradient=x)
    counted.allreduce(x[1:])
    counted.allreduce(x.copy())
    assert [call.kind for call in counted.calls] == ["gradient", "allreduce"]


def test_a_silent_rank_codes_a_wire_format():
    x, residual = np.float32([[1025], [0]])
    SilentRank(0, 2).compressed_mean(flat_call("bf16", (), 1), [x], residual)
    assert residual == 1


def test_a_silent_rank_receives_its_own_data_from_all_ranks():
    silent = SilentRank(1, 3)
    for collective in (silent.allgather, silent.alltoall):
        x = np.arange(6.0).reshape(3, 2)
        assert collective(x, out=x) is x
        assert x.tolist() == [[2.0, 3.0]] * 3
    rows = in_place(silent.alltoall, np.arange(6.0).reshape(3, 2))
    rows[1] += 1
    assert in_place(silent.allgather, rows).tolist() == [[0.0, 1.0], [3.0, 4.0], [4.0, 5.0]]
    whole = np.arange(3.0)
    assert silent.allreduce(whole, out=whole) is whole
    assert silent.broadcast(whole) is silent.allgather(whole, out=whole) is whole
    assert silent.reduce_scatter(whole).tolist() == [1.0]
    assert whole.tolist() == [0.0, 1.0, 2.0]


def test_seconds_of_coding_and_communication_are_separated_exactly(monkeypatch):
    """Coding takes 16 s, an all-reduce 8, and a compressed call 3, of which it codes for 1."""
    clock = Clock()
    monkeypatch.setattr(counting, "perf_counter", clock)

    class FakeComm:
        rank = 0
        size = 2

        def allreduce(self, x, op, *, algorithm):
            return clock.passes(8, x)

        def compressed_mean(self, call, runs, residual):
            return clock.passes(3, 1.0)

    cost = CostRecord()
    row = np.zeros(2, np.float32)
    assert (cost.count, cost.coding_s, Sent("allgather", 8).seconds) == (0, 0.0, 0.0)
    for turn in (1, 2):
        with cost.of(FakeComm(), "auto") as counted:
            clock.passes(16, in_place(counted.allreduce, row))
            counted.compressed_mean(flat_call("int8", (), 2), [row], None)
        assert cost.calls == [Sent("allreduce", 8, 8.0), Sent("int8", 260, 2.0)]
        assert cost.count == turn
        assert cost.coding_s == turn * (16 + 1)


@pytest.mark.parametrize("kind, expected", [("alltoall", 3 * 200), ("allgather", 3 * 100)])
def test_the_busiest_of_unequal_nodes_counts(kind, expected):
    """Five ranks with rows of 100 bytes: three send two rows each to the other node, or the other
    node needs their three rows.
    """
    assert counting.node_bytes(Sent(kind, 500), NodeLayout.of_sizes([3, 2])) == expected


def test_the_largest_of_three_nodes_sends_most_in_an_all_to_all():
    assert counting.node_bytes(Sent("alltoall", 600), NodeLayout.of_sizes([1, 3, 2])) == 3 * 300
    assert counting.node_bytes(Sent("alltoall", 600, level="node"), NodeLayout("aab")) == 0


def test_nothing_leaves_a_single_node():
    assert counting.bytes_between_nodes(NodeLayout.of_sizes([4]), "int8", 1024) == 0


@pytest.mark.parametrize("rank", [0, 11])
def test_a_silent_rank_decodes_chunks_of_other_lengths_than_its_own(rank):
    x = np.random.default_rng(0).standard_normal(41 * 256 - 9, np.float32)
    reducer = by_name("dynamiq:5", 12, feedback=False)
    mean = reducer.reduce(x.copy(), SilentRank(rank, 12), reducer.init(x)).mean
    assert np.linalg.norm(mean - x) < 0.15 * np.linalg.norm(x)
