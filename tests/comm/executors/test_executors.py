"""The native and the Python executor on simulated nodes, under real MPI: equal bytes, different
calls, and what waits must do.
"""

import errno
import itertools
import os
import signal
import threading
import time
from types import SimpleNamespace
from unittest.mock import MagicMock

import numpy as np
import pytest

from hpcai.comm import threads
from hpcai.comm.algorithms import compressed
from hpcai.comm.base.layout import NodeLayout
from hpcai.comm.executors import native as native_executor
from hpcai.comm.executors import python
from hpcai.comm.transport.mpi import abi
from hpcai.comm.transport.shared_memory import node
from hpcai.comm.transport.threads import ThreadTransport
from hpcai.errors import RankFailed, RankMismatch, UsageError
from hpcai.ops import native, wire
from hpcai.reduce.reducers.wire import flat_call
from tests.support.collectives import in_place
from tests.support.comm.compressed import cut_into_short_stages, steps_of
from tests.support.comm.compressed import random_call as random_compressed_call
from tests.support.comm.executors import across_nodes, random_call
from tests.support.comm.pacing import cut_finely

needs_kernels = pytest.mark.skipif(not native.is_native(), reason="native kernels are not built")
COUNT = int(os.environ.get("HPCAI_FUZZ", "150"))


@needs_kernels
@pytest.mark.mpi(min_size=2)
@pytest.mark.timeout(3000)
@pytest.mark.parametrize(("per_node", "cyclic"), [(1, False), (2, False), (2, True), (3, True)])
def test_both_executors_give_the_same_bytes(comm, monkeypatch, per_node, cyclic):
    """Also if only some ranks have the native one, and when a call is repeated on the fast path."""
    cut_finely(monkeypatch, 4000)
    monkeypatch.delenv("HPCAI_NODE", raising=False)
    names = ("auto", "python", "python" if comm.rank % 2 else "auto")
    fast, *others = (across_nodes(comm, monkeypatch, per_node, name, cyclic) for name in names)
    assert others[0].runner.why_python == "$HPCAI_EXECUTOR says so"
    rng = np.random.default_rng(int(os.environ.get("HPCAI_FUZZ_SEED", "0")))
    for _ in range(COUNT // 3):
        call, is_equal_on_all = random_call(rng, comm.size)
        results = {call(nodes) for nodes in (fast, fast, *others)}
        assert len(results) == 1
        assert not is_equal_on_all or len(set(comm.allgather_object(results.pop()))) == 1
    assert fast.runner.executor.native.fast_calls > 0


@needs_kernels
@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize(("per_node", "cyclic"), [(1, False), (2, True), (3, False)])
def test_both_executors_give_the_same_bytes_in_wire_formats(comm, monkeypatch, per_node, cyclic):
    cut_into_short_stages(monkeypatch)
    names = ("auto", "python", "python" if comm.rank % 2 else "auto")
    groups = [across_nodes(comm, monkeypatch, per_node, name, cyclic) for name in names]
    rng = np.random.default_rng(0)
    for form in wire.BITS:
        call = random_compressed_call(rng, form)
        first, *others = (steps_of(nodes, call) for nodes in groups)
        assert all(np.array_equal(first, other) for other in others)
        given, delivered, residual = first
        comm.require_same(delivered=delivered)
        np.testing.assert_allclose(
            delivered, in_place(comm.allreduce, given - residual, "mean"), atol=1e-5
        )


@pytest.mark.parametrize("size", [4, 5])
def test_a_node_without_shared_memory_gives_the_same_bytes(monkeypatch, size):
    cut_finely(monkeypatch, 4000)
    monkeypatch.setenv("HPCAI_RANKS_PER_NODE", "3")

    def program(comm):
        rng = np.random.default_rng(size)
        return [random_call(rng, size)[0](comm) for _ in range(25)]

    in_memory = threads.run(size, program)
    monkeypatch.setenv("HPCAI_NODE", "0")
    monkeypatch.setattr("hpcai.comm.executors.on_node.MESSAGE_BYTES", 10_000)
    assert threads.run(size, program) == in_memory


def different_calls(comm):
    """Calls that differ from each other, each with the array that it must leave unchanged."""
    calls = []
    for length in (0, comm.size, comm.size << 16):
        x = np.full((comm.size, length // comm.size), comm.rank + 1.0, np.float32)
        calls += [
            (getattr(comm, kind), x)
            for kind in ("allreduce", "reduce_scatter", "allgather", "broadcast", "alltoall")
        ]
    calls += [
        (lambda x, name=name: in_place(comm.allreduce, x, algorithm=name), x)
        for name in ("ring", "halving_doubling")
    ]
    without_array = (
        lambda x: comm.barrier(),
        lambda x: comm.split(0),
        lambda x: comm.allgather_object("x" * 999),
    )
    return [
        *calls,
        *((call, x) for call in without_array),
        (lambda x: in_place(comm.allreduce, x, "unknown"), x),
    ]


def check_all_pairs(comm):
    calls = different_calls(comm)
    for turn, (usual, odd) in enumerate(itertools.permutations(range(len(calls)), 2)):
        number = odd if comm.rank == turn % comm.size else usual
        call, x = calls[number]
        with pytest.raises(ValueError if number == len(calls) - 1 else RankMismatch):
            call(x)
        assert (x == comm.rank + 1).all()
    assert in_place(comm.allreduce, np.ones(1))[0] == comm.size


@pytest.mark.mpi(min_size=2)
@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize("executor", ["auto", "python"])
@pytest.mark.parametrize("per_node", [1, 2])
def test_any_two_different_calls_raise_on_all_ranks(comm, monkeypatch, executor, per_node):
    nodes = across_nodes(comm, monkeypatch, per_node, executor)
    for call, x in different_calls(nodes)[:15]:  # so that they take the fast path, too
        call(x)
    check_all_pairs(nodes)


@pytest.mark.slow
@pytest.mark.parametrize("shared", ["0", "1"])
def test_any_two_different_calls_raise_on_all_threads(monkeypatch, shared):
    monkeypatch.setenv("HPCAI_RANKS_PER_NODE", "2")
    monkeypatch.setenv("HPCAI_NODE", shared)
    threads.run(3, check_all_pairs)


@pytest.mark.parametrize("lengths", [(0, 0, 0), (5, 5000, 0), (200, 70_000, 131)])
def test_objects_of_any_lengths_are_gathered_between_nodes(monkeypatch, lengths):
    monkeypatch.setenv("HPCAI_RANKS_PER_NODE", "2")
    values = [
        np.random.default_rng(rank).bytes(length) + bytes(3) for rank, length in enumerate(lengths)
    ]
    assert (
        threads.run(3, lambda comm: (comm.allgather_object(values[comm.rank]), comm.calls))
        == [(values, 1)] * 3
    )


@pytest.mark.mpi(min_size=2)
def test_a_wait_takes_a_message_whose_sender_waits_for_that(comm, monkeypatch):
    nodes = across_nodes(comm, monkeypatch)
    x = np.full(1 << 20, comm.rank)
    arriving = nodes.irecv(x, 1) if nodes.rank == 0 else None
    if nodes.rank == 1:
        nodes.isend(x, 0).wait()
    nodes.barrier()
    if arriving is not None:
        arriving.wait()
        assert (x == 1).all()


@needs_kernels
@pytest.mark.mpi(min_size=2)
def test_a_wait_runs_signal_handlers_and_refuses_their_calls(comm, monkeypatch):
    """Rank 0 is signalled once it waits. The other ranks come only after its handler has run."""
    nodes = across_nodes(comm, monkeypatch)
    refusals = []
    nodes.allreduce(np.ones(3))

    def handler(number, frame):
        with pytest.raises(UsageError, match="under way") as refusal:
            nodes.allreduce(np.ones(3))
        refusals.append(refusal)
        comm.barrier()

    def signal_when_waiting():
        while not nodes.waiting_since:
            time.sleep(0.001)
        os.kill(os.getpid(), signal.SIGUSR2)

    before = signal.signal(signal.SIGUSR2, handler)
    if nodes.rank == 0:
        threading.Thread(target=signal_when_waiting, daemon=True).start()
    else:
        comm.barrier()
    assert in_place(nodes.allreduce, np.ones(3))[0] == nodes.size
    signal.signal(signal.SIGUSR2, before)
    assert len(refusals) == (nodes.rank == 0)
    assert nodes.rank or nodes.waited_s > 0


@needs_kernels
@pytest.mark.mpi(min_size=2)
def test_schedules_that_were_dropped_are_built_again(comm, monkeypatch):
    nodes = across_nodes(comm, monkeypatch)
    for length in (*range(1100), 0, 1, 1099):
        assert (in_place(nodes.allreduce, np.ones(length, np.float32)) == nodes.size).all()


@needs_kernels
@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("vendor", ["Cray MPICH", "unknown"])
def test_an_mpi_of_any_name_gets_the_native_executor(comm, monkeypatch, vendor):
    monkeypatch.setattr(abi, "functions", abi.functions.__wrapped__)
    monkeypatch.setattr(comm.transport.MPI, "get_vendor", lambda: (vendor, (8, 1, 0)))
    nodes = across_nodes(comm, monkeypatch)
    assert nodes.runner.why_python == ""
    assert in_place(nodes.allreduce, np.ones(1))[0] == nodes.size


@needs_kernels
@pytest.mark.mpi(min_size=2)
def test_a_job_says_once_that_it_has_left_a_fast_path(comm, monkeypatch, capsys):
    MPI = comm.transport.MPI
    native_executor.log.notice_once.cache_clear()
    monkeypatch.setattr(abi, "functions", lambda MPI: None)
    monkeypatch.setattr(MPI, "Query_thread", lambda: MPI.THREAD_SINGLE)
    for _ in range(2):
        nodes = across_nodes(comm, monkeypatch)
        nodes.iallreduce(np.ones(1)).wait()
    said = capsys.readouterr().err
    counts = np.array([said.count("run in Python"), said.count("without MPI_THREAD_")])
    assert in_place(comm.allreduce, counts).tolist() == [1, 1]
    assert "unknown" in nodes.runner.why_python
    assert in_place(nodes.allreduce, np.ones(1))[0] == nodes.size


@needs_kernels
def test_threads_get_the_python_executor():
    assert native_executor.why_not(SimpleNamespace()) == "the ranks are threads"


@needs_kernels
def test_waiting_on_the_node_for_a_transfer_is_no_lateness(monkeypatch):
    """Rank 1 is on no rail, and waits while rank 0 sends.

    Only what the executor has counted in the opening may count.
    """
    monkeypatch.setenv("HPCAI_RANKS_PER_NODE", "2")
    send = ThreadTransport.send

    def slow_send(transport, x, to, lane=0):
        if x.nbytes > 1000:
            time.sleep(0.01)  # long enough for the node's barrier to count it
        return send(transport, x, to, lane)

    def program(comm):
        x = in_place(comm.allreduce, np.ones(1 << 16, np.float32))
        before = comm.waited_s
        in_openings = comm.runner.executor.waited_s
        comm.allreduce(x)
        return comm.waited_s - before == pytest.approx(
            comm.runner.executor.waited_s - in_openings, abs=1e-9
        )

    monkeypatch.setattr(ThreadTransport, "send", slow_send)
    assert threads.run(3, program) == [True] * 3


def test_calls_whose_routines_were_dropped_are_planned_again(monkeypatch):
    monkeypatch.setenv("HPCAI_NODE", "0")
    monkeypatch.setattr("hpcai.comm.executors.plan_cache.MAX_PLANS", 2)

    def program(comm):
        for n in (1, 2, 3, 1, 4, 2):
            assert in_place(comm.allreduce, np.full(n, comm.rank + 1.0)).tolist() == [3] * n
            assert 1 <= len(comm.dispatch.plans) <= 2

    threads.run(2, program)


def test_the_python_executor_sums_its_seconds_in_openings_and_in_coding(monkeypatch):
    monkeypatch.setattr(python, "time", SimpleNamespace(monotonic=itertools.count(50).__next__))
    call = flat_call("int8", (), 9)
    routine = python.Routine(compressed.build(NodeLayout("a"), 0, call))
    executor = python.PythonExecutor(None, None)
    for _ in range(2):
        executor.run(routine, 1, (None, np.ones(9, np.float32)), "a mean")
    assert (executor.waited_s, executor.coding_s, executor.waiting_since) == (2, 4, 0)


@pytest.mark.parametrize(
    "op, dtype, divisor, expected",
    [("sum", "f2", (), 9), ("sum", "c8", (2,), 4.5), ("max", "i8", (), 6), ("bxor", "u1", (), 5)],
)
def test_a_fold_without_kernels(monkeypatch, op, dtype, divisor, expected):
    monkeypatch.setattr(python, "native", SimpleNamespace(is_native=lambda: False))
    out, left, right = np.array([[0], [6], [3]], dtype)
    python.fold(out, left, right, op, *divisor)
    assert (out, left, right) == (expected, 6, 3)


@pytest.mark.parametrize(
    "status, place, text",
    [
        (node.STALLED, "node", "lost on the node"),
        (node.ABANDONED, "node", "failed on the node"),
        (node.ABANDONED, "MPI", "rank 7 cannot call gather: another rank failed"),
        (node.LINK_FAILED, "TCP", "rank 7 waited in gather, on a connection .*: Broken pipe"),
        (node.LINK_FAILED, "MPI", f"^{errno.EPIPE}$"),
    ],
)
def test_a_failure_of_the_kernels_is_reported_by_its_place(monkeypatch, status, place, text):
    monkeypatch.setattr(native_executor.tcp_ring, "ENDING_S", 0)
    executor = object.__new__(native_executor.NativeExecutor)
    executor.transport = MagicMock(ranks=[4, 7], rank=1, MPI=SimpleNamespace(Exception=RankFailed))
    executor.node = MagicMock()
    executor.node.raise_failure.side_effect = RankFailed("failed on the node")
    executor.node.raise_if_lost.side_effect = RankFailed("lost on the node")
    executor.native = SimpleNamespace(
        run=lambda *arguments: status,
        failed_on_node=place == "node",
        is_on_connections=place == "TCP",
        link_error=errno.EPIPE,
    )
    with pytest.raises(RankFailed, match=text):
        executor.run(None, 1, (), "gather")
