import itertools
import os
import queue
import re
import subprocess
import sys
import threading
import time
from pathlib import Path
from unittest.mock import Mock

import numpy as np
import pytest

from hpcai.comm import threads
from hpcai.comm.transport.shared_memory import node, pool
from hpcai.errors import RankFailed, RankMismatch, StallError
from hpcai.ops import native
from tests.support.collectives import in_place

pytestmark = pytest.mark.skipif(not native.is_native(), reason="native kernels are not built")


def test_symmetric_arrays_do_not_overlap_and_keep_their_values():
    def program(comm):
        arrays = [
            comm.symmetric_empty(shape, dtype)
            for shape, dtype in (
                ((3, 5), np.float32),
                (0, np.int64),
                ((), np.float64),
                (10**6, np.uint8),
            )
        ]
        for i, x in enumerate(arrays):
            x[...] = i + 10 * comm.rank
        comm.barrier()
        for i, x in enumerate(arrays):
            assert (x == i + 10 * comm.rank).all()
        assert [x.shape for x in arrays] == [(3, 5), (0,), (), (10**6,)]
        return [comm.addresses(x) for x in arrays if x.size]

    results = threads.run(3, program)
    assert results[0] == results[1] == results[2]
    assert len({address for addresses in results[0] for address in addresses}) == 9


def test_slices_of_symmetric_arrays_are_symmetric_and_others_are_not():
    def program(comm):
        x = comm.symmetric_empty(1000, np.float64)
        return comm.addresses(x[100:])[comm.rank] - comm.addresses(x)[comm.rank], comm.addresses(
            np.zeros(3)
        )

    assert threads.run(2, program) == [(800, None)] * 2


def test_each_rank_knows_where_the_others_parts_lie():
    """Threads have the same addresses for it."""

    def program(comm):
        x = comm.symmetric_empty(1000, np.float64)
        y = comm.symmetric_empty(3, np.uint8)
        for part in (x, x[7:], x[-1:], y):
            assert comm.addresses(part) == comm.allgather_object(
                part.__array_interface__["data"][0]
            )
        at = comm.addresses(x)
        assert [after - before for before, after in itertools.pairwise(at)] == [pool.PAGE] * 2

    threads.run(3, program)


def test_memory_returns_to_the_pool_only_when_all_ranks_and_views_let_go():
    def program(comm):
        kept = [comm.symmetric_empty(100, np.float64)]
        view = kept[0][10:20].reshape(2, 5)
        first = comm.addresses(kept[0])
        if comm.rank == 0:
            kept.clear()
        comm.barrier()
        second = comm.addresses(comm.symmetric_empty(100, np.float64))
        kept.clear()
        del view
        comm.barrier()
        third = comm.addresses(comm.symmetric_empty(100, np.float64))
        return first != second, third in (first, second)

    assert threads.run(2, program) == [(True, True)] * 2


def test_the_parts_of_an_array_keep_its_memory_too():
    def program(comm):
        first = comm.parts(comm.symmetric_empty(100, np.float64))[0]
        comm.barrier()
        second = comm.symmetric_empty(100, np.float64)
        return np.shares_memory(first, comm.parts(second)[0])

    assert threads.run(2, program) == [False] * 2


def test_the_pool_gives_back_what_it_cannot_keep(monkeypatch):
    monkeypatch.setattr(pool, "POOL_BYTES", 5 * pool.PAGE)

    def program(comm):
        for size in range(1, 9):
            comm.symmetric_empty(size * pool.PAGE, np.uint8)
            comm.barrier()
        return len(comm.dispatch.memory.blocks)

    assert max(threads.run(2, program)) <= 3


@pytest.mark.parametrize("reach", ["0", "1"])
@pytest.mark.parametrize("staged", ["0", "1000000"])
def test_arrays_of_different_places_are_reduced_all_the_same(reach, staged, monkeypatch):
    monkeypatch.setenv("HPCAI_REACH", reach)
    monkeypatch.setenv("HPCAI_STAGED_BYTES", staged)

    def program(comm):
        x = comm.symmetric_empty(5000, np.float32)
        y = comm.symmetric_empty(5000, np.float32)
        own_array = [x, y, np.empty(5000, np.float32)][comm.rank]
        own_array[:] = comm.rank + 1
        return in_place(comm.allreduce, own_array).tolist()

    assert threads.run(3, program) == [[6.0] * 5000] * 3


@pytest.mark.parametrize("both_ways", [False, True])
@pytest.mark.parametrize("n", [1, 7, 100_001, 600_001])
def test_two_ranks_gather_segments_both_ways_in_turn_or_not(n, both_ways, monkeypatch):
    """Only one way is used on a machine."""
    monkeypatch.setenv("HPCAI_STAGED_BYTES", str(1 << 30))

    def program(comm):
        comm.dispatch.memory.native.both_ways = both_ways
        for start in (3, 5):
            x = np.full(n, 255, np.uint8)
            x[comm.chunk(n)] = (np.arange(n) * start % 251)[comm.chunk(n)]
            np.testing.assert_array_equal(in_place(comm.allgather, x), np.arange(n) * start % 251)

    threads.run(2, program)


def test_ranks_that_share_memory_say_so(monkeypatch):
    assert threads.run(2, lambda comm: comm.shares_memory) == [True, True]
    monkeypatch.setenv("HPCAI_NODE", "0")
    assert threads.run(2, lambda comm: comm.shares_memory) == [False, False]


@pytest.mark.parametrize("size", [2, 3])
def test_symmetric_arrays_are_read_where_the_others_have_them(size):
    n = 3000

    def program(comm):
        x = comm.symmetric_empty(n, np.float32)
        results = {}
        own_array = np.arange(n) % 7 + 10.0 * comm.rank
        for kind in ("allreduce", "reduce_scatter", "allgather", "broadcast"):
            x[:] = own_array
            if kind == "allgather":
                x.reshape(size, -1)[np.arange(size) != comm.rank] = -1
            kept = in_place(getattr(comm, kind), x)
            results[kind] = kept.copy()
        return results

    whole = sum(np.arange(n) % 7 + 10.0 * rank for rank in range(size))
    for rank, results in enumerate(threads.run(size, program)):
        assert results["allreduce"].tolist() == whole.tolist()
        part = slice(n * rank // size, n * (rank + 1) // size)
        assert results["reduce_scatter"].tolist() == whole[part].tolist()
        rows = [
            (np.arange(n) % 7 + 10.0 * other)[n * other // size : n * (other + 1) // size]
            for other in range(size)
        ]
        assert results["allgather"].tolist() == np.concatenate(rows).tolist()
        assert results["broadcast"].tolist() == (np.arange(n) % 7).tolist()


def test_empty_is_collective():
    def program(comm):
        with pytest.raises(RankMismatch, match="symmetric_empty"):
            comm.symmetric_empty(3 + comm.rank)

    threads.run(2, program)


@pytest.mark.slow
@pytest.mark.parametrize("late", [0, 2])
def test_a_rank_that_never_comes_is_named_within_the_time_limit(late, monkeypatch):
    monkeypatch.setenv("HPCAI_TIMEOUT_S", "1")  # the others come within it on a busy machine too

    def program(comm):
        if comm.rank == late:
            return None
        begin = time.perf_counter()
        with pytest.raises(
            StallError,
            match=rf"waited 1 s in allreduce of .* at .*test_node.py:\d+ program for rank {late}, which",
        ):
            comm.allreduce(np.ones(5000))
        return time.perf_counter() - begin

    for seconds in threads.run(3, program):
        assert seconds is None or 0.9 < seconds < 60


COMPUTES = (
    "import os, sys; os.sched_setaffinity(0, {int(sys.argv[1])}); print(flush=True)\n"
    "while True: pass"
)


@pytest.mark.skipif(not hasattr(os, "sched_setaffinity"), reason="needs Linux")
def test_a_rank_that_waits_soon_sees_that_others_have_given_up_though_its_core_is_busy():
    """Each time that it yields the core it gets it back milliseconds later, which must not go on
    for seconds.
    """
    core = min(os.sched_getaffinity(0))
    waiting = queue.Queue()

    def taken_away(thread):
        """How often it lost its core."""
        status = Path(f"/proc/self/task/{thread}/status").read_text()
        return int(re.search(r"nonvoluntary_ctxt_switches:\s+(\d+)", status)[1])

    def program(comm):
        if comm.rank == 1:
            thread = waiting.get()
            time.sleep(0.05)
            before = taken_away(thread)
            comm.dispatch.memory.revoke()
            return before
        allowed = os.sched_getaffinity(0)
        os.sched_setaffinity(0, {core})
        waiting.put(threading.get_native_id())
        with pytest.raises(RankFailed):
            comm.barrier()
        os.sched_setaffinity(0, allowed)
        return taken_away(threading.get_native_id())

    with subprocess.Popen(
        [sys.executable, "-S", "-c", COMPUTES, str(core)], stdout=subprocess.PIPE
    ) as busy:
        busy.stdout.readline()
        try:
            after, before = threads.run(2, program)
            assert after - before < 100
        finally:
            busy.kill()


def test_ranks_that_come_late_are_waited_for():
    def program(comm):
        for late in range(comm.size):
            if comm.rank == late:
                time.sleep(0.15)
            assert in_place(comm.allreduce, np.ones(10))[0] == comm.size

    threads.run(4, program)


def test_an_adopted_array_is_a_symmetric_copy():
    def program(comm):
        x = np.arange(5000.0).reshape(50, 100).T + comm.rank
        adopted = comm.adopt(x)
        assert comm.addresses(adopted) is not None
        assert (adopted.shape, adopted.dtype, adopted.flags.c_contiguous) == (
            x.shape,
            x.dtype,
            True,
        )
        np.testing.assert_array_equal(adopted, x)
        comm.allreduce(adopted)
        return adopted[3, 0] - x[3, 0]

    assert threads.run(2, program) == [4.0, 3.0]
    with pytest.raises(TypeError, match="adopt expected a numpy array, got list"):
        threads.run(1, lambda comm: comm.adopt([1.0]))
    with pytest.raises(TypeError, match="object"):
        threads.run(2, lambda comm: comm.adopt(np.array([None])))


@pytest.mark.slow
def test_a_torch_tensor_may_be_a_symmetric_array():
    torch = pytest.importorskip("torch")

    def program(comm):
        x = comm.adopt(np.ones(4000, np.float32))
        tensor = torch.from_numpy(x)
        tensor *= comm.rank + 1
        comm.allreduce(tensor.numpy())
        assert comm.addresses(tensor.numpy()) is not None
        return float(tensor.sum())

    assert threads.run(2, program) == [12000.0] * 2


@pytest.mark.parametrize(
    "probes, is_granted, attaches",
    [
        ([True], None, True),
        ([False, True], True, True),
        ([False, False], True, False),
        ([False], False, False),
    ],
)
def test_rights_are_granted_only_if_the_first_attach_fails(
    monkeypatch, probes, is_granted, attaches
):
    monkeypatch.setattr(node, "grant_attach_rights", Mock(return_value=is_granted))
    kernels = Mock(probe_attach=Mock(side_effect=probes), watch=bool, register_membarrier=bool)
    node.Node._probe_abilities(Mock(transport=threads.alone().transport, native=kernels), True)
    assert (kernels.attaches, node.grant_attach_rights.called) == (attaches, not probes[0])


@pytest.mark.parametrize("unable", [None, 1])
def test_an_ability_counts_only_if_all_ranks_have_it(monkeypatch, unable):
    def program(comm):
        probe = Mock(return_value=comm.rank != unable)
        kernels = Mock(probe_attach=probe, watch=probe, register_membarrier=probe)
        memory = Mock(transport=comm.transport, native=kernels)
        node.Node._probe_abilities(memory, may_interrupt=True)
        return kernels.attaches, memory.notices_ends, *kernels.use_membarrier.call_args.args

    monkeypatch.setattr(node, "grant_attach_rights", lambda transport: False)
    assert threads.run(2, program) == [(unable is None,) * 3] * 2


@pytest.mark.parametrize("size, rank, warns", [(2048, 0, False), (2049, 0, True), (2049, 1, False)])
def test_more_than_2048_ranks_share_no_memory(monkeypatch, size, rank, warns):
    monkeypatch.setattr(node.mapping, "warn", Mock())
    transport = Mock(size=size, rank=rank, shared=Mock(return_value=None))
    assert node.attach(transport, ()) is None
    assert (transport.shared.called, node.mapping.warn.called) == (size == 2048, warns)


def test_a_ranks_numa_node_is_that_of_the_middle_of_its_slot(monkeypatch):
    kernels = Mock(numa_node_of=lambda address: address)
    monkeypatch.setattr(node, "native", Mock(slot_bytes=lambda: 100, kernels=lambda: kernels))
    assert node.Node.numa_node(Mock(**{"transport.rank": 3, "slots.ctypes.data": 7000})) == 7350


@pytest.mark.parametrize("in_flight, rounds", [(None, 1), ([1], 1), ([0], node.IDLE_ROUNDS)])
def test_a_wait_without_own_messages_makes_many_rounds_of_progress(in_flight, rounds):
    calls = []
    transport = type("Transport", (), {"progress": lambda self: calls.append(1)})()
    transport.in_flight = in_flight
    progress = node._progress_of(transport)
    progress()
    del transport
    progress()
    assert len(calls) == rounds
