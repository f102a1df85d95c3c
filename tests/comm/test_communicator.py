import threading
from types import SimpleNamespace
from unittest.mock import Mock, patch

import numpy as np
import pytest

from hpcai.comm import threads
from hpcai.comm.transport.shared_memory import staging
from hpcai.comm.watchdog import stacks
from hpcai.errors import DataError, RankFailed, RankMismatch, UsageError
from hpcai.ops import native
from tests.support.collectives import in_place
from tests.support.nodes import on_nodes


def everywhere(size, program):
    """Run a program that must raise on every rank; returns the errors."""

    def guarded(comm):
        with pytest.raises(Exception) as caught:
            program(comm)
        return caught.value

    return threads.run(size, guarded)


CALLS = pytest.mark.parametrize(
    "call, parts",
    [
        (lambda c: c.allreduce(np.ones(3 + c.rank)), ["float64[3]", "float64[4]"]),
        (
            lambda c: c.allreduce(np.ones(3 + c.rank), algorithm="ring"),
            ["float64[3]", "float64[4]"],
        ),
        (lambda c: c.reduce_scatter(np.ones(3 + c.rank)), ["float64[3]", "float64[4]"]),
        (lambda c: c.allreduce(np.ones(3, [np.float32, np.int32][c.rank])), ["float32", "int32"]),
        (lambda c: c.allreduce(np.ones(3), ["sum", "max"][c.rank]), ["op sum", "op max"]),
        (lambda c: c.broadcast(np.ones(3), c.rank), ["broadcast", "root 1"]),
        (lambda c: c.allgather(np.ones(3, ["u1", "S1"][c.rank])), ["uint8", "|S1"]),
        (lambda c: c.barrier() if c.rank else c.allreduce(np.ones(3)), ["barrier", "allreduce"]),
        (lambda c: c.leave() if c.rank else c.allreduce(np.ones(3)), ["left", "allreduce"]),
        (lambda c: c.split(0) if c.rank else c.allgather_object(1), ["split", "allgather_object"]),
        (lambda c: c.split(0) if c.rank else c.split_by_node(), ["split", "split_by_node"]),
        (
            lambda c: c.allgather_object(1) if c.rank else c.barrier(),
            ["allgather_object", "barrier"],
        ),
        (lambda c: c.on_root(int) if c.rank else c.barrier(), ["broadcast_object", "barrier"]),
        (
            lambda c: c.alltoall(np.ones((2, 3 + c.rank))),
            ["alltoall of float64[2, 3]", "alltoall of float64[2, 4]"],
        ),
        (
            lambda c: c.alltoall(np.ones((2, 2))) if c.rank else c.allgather(np.ones((2, 2))),
            ["alltoall", "allgather"],
        ),
        (lambda c: c.symmetric_empty(3 + c.rank), ["empty of float32[3]", "empty of float32[4]"]),
        (
            lambda c: c.symmetric_empty(8 >> c.rank, ["f4", "f8"][c.rank]),
            ["empty of float32[8]", "empty of float64[4]"],
        ),
        (
            lambda c: c.symmetric_empty(3) if c.rank else c.allreduce(np.ones(3, "f4")),
            ["empty of", "allreduce of"],
        ),
        (
            lambda c: c.reduce_scatter(np.ones(4)) if c.rank else c.allreduce(np.ones(4)),
            ["reduce_scatter", "allreduce"],
        ),
        (
            lambda c: c.broadcast(np.ones(4)) if c.rank else c.allgather(np.ones(4)),
            ["broadcast", "allgather"],
        ),
        (
            lambda c: c.allgather(np.ones(4)) if c.rank else c.allreduce(np.ones(4)),
            ["allgather", "allreduce"],
        ),
        (
            lambda c: [c.allreduce(np.ones(n)) for n in ([3, 4], [4, 3])[c.rank]],
            ["float64[3]", "float64[4]"],
        ),
        (
            lambda c: c.allreduce(np.ones(3), algorithm=["auto", "ring"][c.rank]),
            ["allreduce", "by ring"],
        ),
        (
            lambda c: c.allreduce(np.ones(3), algorithm=["halving_doubling", "ring"][c.rank]),
            ["by halving_doubling", "by ring"],
        ),
    ],
)


@CALLS
@pytest.mark.parametrize("shared", ["0", "1"])
def test_disagreement_in_a_part_of_the_ranks_names_them_by_their_numbers_in_the_world(
    call, parts, shared, monkeypatch
):
    monkeypatch.setenv("HPCAI_NODE", shared)

    def program(comm):
        pair = comm.split(comm.rank // 2)
        if comm.rank < 2:
            return None
        with pytest.raises(RankMismatch) as caught:
            call(pair)
        return str(caught.value)

    for text in threads.run(4, program)[2:]:
        assert "rank 2: " in text
        assert "rank 3: " in text
        for part in parts:
            assert part in text


def test_a_different_number_of_calls_is_noticed():
    def program(comm):
        for _ in range(2 + comm.rank):
            comm.allreduce(np.ones(2))
        comm.leave()

    assert all(isinstance(error, RankMismatch) for error in everywhere(2, program))


@pytest.mark.parametrize(
    "x, op, kind, words",
    [
        (np.ones(3, np.complex64), "max", TypeError, "complex64"),
        ([1.0, 2.0], "sum", TypeError, "list"),
        (np.broadcast_to(1.0, 3), "sum", ValueError, "contiguous"),
        (np.ones(3), "product", ValueError, "product"),
        (np.frombuffer(b"12345678"), "sum", ValueError, "writeable"),
    ],
)
def test_a_bad_argument_on_one_rank_is_its_error_there_and_a_mismatch_elsewhere(x, op, kind, words):
    errors = everywhere(
        2, lambda comm: comm.allreduce(x if comm.rank else np.ones(3), op if comm.rank else "sum")
    )
    assert isinstance(errors[1], kind)
    assert words in str(errors[1])
    assert isinstance(errors[0], RankMismatch)
    assert words in str(errors[0])


def test_bad_arguments_are_refused_on_a_single_rank_too():
    with pytest.raises(ValueError, match="algorithm"):
        threads.run(1, lambda comm: comm.allreduce(np.ones(3), algorithm="tree"))
    with pytest.raises(ValueError, match="needs MPI"):
        threads.run(2, lambda comm: comm.allreduce(np.ones(3), algorithm="mpi"))
    with pytest.raises(ValueError, match="root"):
        threads.run(3, lambda comm: comm.broadcast(np.ones(3), 3))
    with pytest.raises(TypeError, match="objects"):
        threads.run(1, lambda comm: comm.broadcast(np.array([None])))


def test_split_groups_and_orders():
    def program(comm):
        half = comm.split(comm.rank % 2, key=-comm.rank)
        none = comm.split(None if comm.rank else 0)
        total = in_place(half.allreduce, np.array([float(comm.rank)]))[0]
        return half.rank, half.size, total, none is None

    assert threads.run(5, program) == [
        (2, 3, 6.0, False),
        (1, 2, 4.0, True),
        (1, 3, 6.0, True),
        (0, 2, 4.0, True),
        (0, 3, 6.0, True),
    ]


def test_node_is_everyone_where_memory_is_shared():
    assert threads.run(3, lambda comm: (comm.split_by_node().rank, comm.split_by_node().size)) == [
        (0, 3),
        (1, 3),
        (2, 3),
    ]


def test_on_root_runs_once_and_raises_everywhere():
    ran = []

    def work():
        ran.append(1)
        return "value"

    assert threads.run(3, lambda comm: comm.on_root(work)) == ["value"] * 3
    assert len(ran) == 1

    def fail():
        raise DataError("broken")

    assert [str(error) for error in everywhere(3, lambda comm: comm.on_root(fail))] == [
        "broken"
    ] * 3


def test_on_all_returns_each_ranks_result_and_raises_everywhere():
    assert threads.run(3, lambda comm: comm.on_all(lambda: comm.rank)) == [0, 1, 2]

    def program(comm):
        def work():
            if comm.rank:
                raise (DataError if comm.rank == 1 else OSError)(f"rank {comm.rank}")

        comm.on_all(work)

    assert [str(error) for error in everywhere(3, program)] == ["rank 1", "rank 1", "rank 2"]


def test_the_work_of_on_all_is_not_a_call_of_the_communicator():
    def program(comm):
        def is_calling():
            answers = []
            thread = threading.current_thread()
            observer = threading.Thread(target=lambda: answers.append(stacks.is_calling(thread)))
            observer.start()
            observer.join()
            return answers[0]

        return comm.on_all(is_calling), comm.on_root(is_calling)

    assert threads.run(2, program) == [(False, True)] * 2


def test_a_failing_thread_releases_the_others_and_its_error_is_the_one_raised():
    def program(comm):
        inner = comm.split(0)
        if comm.rank == 1:
            raise ZeroDivisionError("here")
        try:
            inner.allreduce(np.ones(10))
        except RankFailed:
            comm.barrier()

    with pytest.raises(ZeroDivisionError, match="here"):
        threads.run(3, program)


def test_empty_has_the_shape_and_dtype_asked_for():
    x = threads.run(1, lambda comm: comm.symmetric_empty((3, 5), np.float16))[0]
    assert x.shape == (3, 5)
    assert x.dtype == np.float16


def test_wait_statistics_come_from_shared_memory_and_else_from_the_transport(monkeypatch):
    """And what nobody knows is as where ranks share none."""
    monkeypatch.setenv("HPCAI_NODE", "0")
    comm = threads.run(1, lambda comm: comm)[0]
    comm.transport.waiting_since = 3.0
    comm.transport.waited_s = 7.0
    assert (comm.shares_memory, comm.has_cross_memory_attach, comm.notices_ends) == (
        False,
        False,
        True,
    )
    assert (comm.waiting_since, comm.waited_s, comm.missing(), comm.addresses(np.ones(3))) == (
        3.0,
        7.0,
        None,
        None,
    )
    native = SimpleNamespace(waiting_since=5.0, waited_s=0.5, missing=lambda: [1], timeout_s=1.0)
    comm.dispatch.memory = SimpleNamespace(
        has_cross_memory_attach=True,
        notices_ends=False,
        native=native,
        addresses=lambda x: [x.size],
    )
    assert (comm.shares_memory, comm.has_cross_memory_attach, comm.notices_ends) == (
        True,
        True,
        False,
    )
    assert (comm.waiting_since, comm.waited_s, comm.missing(), comm.addresses(np.ones(3))) == (
        5.0,
        7.5,
        [1],
        [3],
    )
    native.waiting_since = 0.0
    comm.dispatch.memory.has_cross_memory_attach = False
    comm.dispatch.memory.notices_ends = True
    assert (comm.waiting_since, comm.has_cross_memory_attach, comm.notices_ends) == (
        3.0,
        False,
        True,
    )


def test_a_chunk_is_this_ranks_unless_another_is_named():
    def program(comm):
        for n in (-1, 1.0, True, None):
            with pytest.raises(ValueError, match="number of elements from 0"):
                comm.chunk(n)
        for rank in (-1, comm.size, 1.0, True):
            with pytest.raises(ValueError, match=f"a rank from 0 to {comm.size - 1}"):
                comm.chunk(3, rank)
        assert [comm.chunk(7, rank) for rank in range(comm.size)] == comm.allgather_object(
            comm.chunk(7)
        )
        return comm.chunk(0), comm.chunk(7, 0), comm.chunk(np.int64(7), np.int8(comm.size - 1))

    for none, first, last in threads.run(3, program):
        assert (none.stop - none.start, first.start, last.stop) == (0, 0, 7)


def test_nodes_and_rails_are_found_once_and_follow_the_ranks_of_the_job(monkeypatch):
    monkeypatch.setenv("HPCAI_RANKS_PER_NODE", "2")

    def program(comm):
        cyclic = comm.split(0, comm.rank % 2)
        levels = cyclic.levels()
        assert levels is cyclic.levels()
        return (
            cyclic.layout.nodes,
            list(levels.node.transport.ranks),
            list(levels.rail.transport.ranks),
        )

    nodes = (range(0, 4, 2), range(1, 4, 2))
    assert threads.run(4, program) == [
        (nodes, [0, 1], [0, 2]),
        (nodes, [0, 1], [1, 3]),
        (nodes, [2, 3], [0, 2]),
        (nodes, [2, 3], [1, 3]),
    ]


def test_equal_keys_keep_the_order_and_others_change_it():
    for keys, order in (
        ((0, 0, 0), [0, 1, 2]),
        ((2, 1, 0), [2, 1, 0]),
        ((0, -1, 0), [1, 0, 2]),
        ((0, 5, 1), [0, 2, 1]),
    ):
        results = threads.run(
            3, lambda comm, keys=keys: comm.split(0, keys[comm.rank]).allgather_object(comm.rank)
        )
        assert results == [order] * 3


def test_without_shared_memory_its_options_are_refused_and_the_ranks_go_on(monkeypatch):
    monkeypatch.setenv("HPCAI_NODE", "0")

    def program(comm):
        with (
            pytest.raises(ValueError, match="staged_up_to is for ranks that share memory"),
            comm.staged_up_to(64),
        ):
            pass
        with pytest.raises(ValueError, match='algorithm="node" needs ranks that share memory'):
            comm.allreduce(np.ones(2), algorithm="node")
        return in_place(comm.allreduce, np.ones(2)).tolist()

    assert threads.run(2, program) == [[2, 2]] * 2


def test_the_chunk_of_a_fortran_array_follows_c_order_and_is_read_only():
    values = np.arange(6.0).reshape(2, 3)
    chunks = threads.run(
        2, lambda comm: comm.reduce_scatter(np.asfortranarray(values * (comm.rank + 1)))
    )
    assert [chunk.tolist() for chunk in chunks] == [[0, 3, 6], [9, 12, 15]]
    assert not any(chunk.flags.writeable for chunk in chunks)


needs_kernels = pytest.mark.skipif(not native.is_native(), reason="native kernels are not built")

IN_PLACE = ["allreduce", "reduce_scatter", "allgather", "broadcast", "alltoall"]
COLLECTIVES = {
    **{
        kind: lambda c, kind=kind: getattr(c, kind)(np.ones(c.size))
        for kind in [*IN_PLACE, "reduce", "gather", "scatter", "allgatherv", "gather_object"]
    },
    "alltoallv": lambda c: c.alltoallv(np.ones(c.size), [1] * c.size),
    "number": lambda c: c.allreduce(1.5),
    "short integers": lambda c: c.allreduce(np.ones(2, np.int16), "mean"),
    "out": lambda c: c.reduce_scatter(np.ones(c.size << 13), out=np.ones(1 << 13)),
}


@pytest.mark.parametrize("hosts", ["a", "aa", "aba"])
def test_a_repeated_collective_counts_once_and_keeps_its_plan(hosts):
    def program(comm):
        assert comm.calls == 0
        for name, call in COLLECTIVES.items():
            call(comm)
            call(comm)
            calls = comm.calls
            with patch.object(comm.dispatch.plans, "keep", None):
                call(comm)
            assert comm.calls == calls + 1, name

    on_nodes(hosts, program)


@pytest.mark.parametrize("name", COLLECTIVES)
def test_a_mismatch_names_no_root_that_the_call_lacks(name):
    for error in everywhere(2, lambda c: c.barrier() if c.rank else COLLECTIVES[name](c)):
        assert "(call 1); rank 1: barrier (call 1)." in str(error)
        assert "root" not in str(error)
        assert str(error).endswith("in the same order.")


@pytest.mark.parametrize("kind", IN_PLACE)
def test_the_fast_path_meets_the_checked_path(kind, tmp_path):
    def program(comm):
        for shape, dtype in [((2,), "f4"), ((2, 3), "u1"), ((2, 1, 3, 1, 5, 7), "c8")]:
            x = (
                np.memmap(tmp_path / "x", dtype, "w+", shape=shape)
                if comm.rank
                else np.zeros(shape, dtype)
            )
            assert not in_place(getattr(comm, kind), x).any()

    threads.run(2, program)


@pytest.mark.parametrize("name", COLLECTIVES)
def test_a_collective_begins_within_no_other_and_is_the_last_if_interrupted(name):
    comm, _ = threads.run(2, lambda comm: comm)
    comm.limit_waits(0.01)
    with comm.guard.closed_for("on_root"), pytest.raises(UsageError, match="while on_root"):
        COLLECTIVES[name](comm)
    interrupt = Mock(side_effect=TimeoutError("late\nby far"))
    comm._fast_path = comm._fast_chunk = comm.dispatch.run = comm.runner.executor.run = interrupt
    comm.dispatch.native = SimpleNamespace(interrupted=True)
    with pytest.raises(TimeoutError):
        COLLECTIVES[name](comm)
    with pytest.raises(UsageError, match="group after TimeoutError: late; that ended"):
        comm.group([0])


def test_each_child_has_a_path_of_its_own_that_its_ranks_share():
    def program(comm):
        children = [
            comm.split(0, -comm.rank),
            comm.split(0),
            comm.group([1, 0]),
            comm.group([1, 0], 2),
        ]
        return [child.path for child in children]

    assert threads.run(2, program) == [[(1, 1), (2, 0), (-1, 1), (-3, 1)]] * 2


@needs_kernels
def test_a_limit_of_staging_ends_with_its_context():
    def program(comm):
        before = comm.staged_bytes
        with comm.staged_up_to(77):
            assert comm.staged_bytes == staging.uniform_limits(77)
        assert comm.staged_bytes == before

    threads.run(2, program)
    assert on_nodes("ab", lambda comm: comm.staged_bytes) == [staging.uniform_limits(0)] * 2


@pytest.mark.parametrize("hosts", ["aab", "ababa", "abbacc", "abb"])
def test_a_rank_whose_local_rank_some_node_lacks_is_alone_on_its_rail(hosts):
    rails = min(map(hosts.count, hosts))
    nodes = len(set(hosts))
    for rank, levels in enumerate(on_nodes(hosts, lambda comm: comm.levels())):
        assert levels.node.rank == hosts[:rank].count(hosts[rank])
        on_rail = ("abc".index(hosts[rank]), nodes) if levels.node.rank < rails else (0, 1)
        assert (levels.rail.rank, levels.rail.size) == on_rail
        assert (levels.rails, levels.nodes, levels.ranks) == (rails, nodes, len(hosts))
