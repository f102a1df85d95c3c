"""The GPU executor gives the CPU's bytes if their blocks and algorithms are equal, on any layout
and by any way, and its host waits and launches little.
"""

import threading

import numpy as np
import pytest

from hpcai.comm.algorithms import hierarchical, table
from hpcai.comm.algorithms.schedule import Pacing
from hpcai.comm.gpu import peers, schedules
from hpcai.comm.watchdog.background import Background
from hpcai.common.xp import bfloat16
from hpcai.errors import RankFailed, RankMismatch
from hpcai.ops import native
from tests.support import device
from tests.support.collectives import in_place
from tests.support.comm.executor import (
    KINDS,
    assert_as_on_cpu,
    called,
    let_threads_take_gpus,
    run_on_gpus,
    values_of,
)
from tests.support.command import needs_mpirun, run
from tests.support.device import only_standin

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not native.is_native(), reason="native kernels are not built"),
]


@pytest.fixture(params=["aware", "pinned", "aware without IPC", "pinned without IPC"])
def way(request, monkeypatch):
    """How messages travel.

    Limits are small, so that short arrays take several rails, blocks, segments and pieces.
    """
    if "aware" in request.param:
        let_threads_take_gpus(monkeypatch)
    if "without" in request.param:
        monkeypatch.setenv("HPCAI_REACH", "0")
    for name in ("DEVICE_PACING", "STAGED_PACING"):
        monkeypatch.setattr(schedules, name, Pacing(segment_bytes=400, depth=2, block_bytes=1200))
    monkeypatch.setattr(hierarchical, "BYTES_PER_PEER", 400)
    monkeypatch.setattr(table, "RING_MESSAGE_BYTES", 16)
    monkeypatch.setattr(table, "HALVING_RAIL_BYTES", 16)
    monkeypatch.setattr(peers, "SEGMENT_BYTES", 3000)


def choose(monkeypatch, algorithm):
    monkeypatch.setattr("hpcai.comm.executors.cost_model.choose_for", lambda *arguments: algorithm)


@pytest.mark.parametrize(
    "size, per_node, algorithm",
    [
        (6, 2, "hierarchical"),
        (5, 2, "short"),
        (5, 3, "hierarchical"),
        (6, 2, "halving_doubling"),
        (3, 1, "ring"),
        (3, 3, "ring"),
    ],
)
def test_every_collective_has_the_bytes_of_the_cpu(size, per_node, algorithm, way, monkeypatch):
    monkeypatch.setenv("HPCAI_RANKS_PER_NODE", str(per_node))
    choose(monkeypatch, algorithm)

    def program(comm):
        for kind in KINDS:
            for n, dtype in (
                (1103, np.float32),
                (2, np.float32),
                (907, bfloat16 if "reduce" in kind else np.uint8),
            ):
                assert_as_on_cpu(comm, kind, n, dtype)

    run_on_gpus(size, program)


def test_a_mean_with_rounded_partial_sums_has_the_bytes_of_the_cpu(way, monkeypatch):
    monkeypatch.setenv("HPCAI_RANKS_PER_NODE", "2")
    choose(monkeypatch, "hierarchical")

    def program(comm):
        for kind in ("allreduce", "reduce_scatter"):
            x = np.random.default_rng(comm.rank).uniform(0, 65000, 907).astype(np.float16)
            on_gpu = device.library("cupy").asarray(x)
            comm.reduce_rounding(kind, x, "mean")
            comm.reduce_rounding(kind, on_gpu, "mean")
            own = comm.chunk(x.size)
            assert np.isfinite(x[own]).all()
            assert on_gpu.get()[own].tobytes() == x[own].tobytes()

    run_on_gpus(4, program)


def test_communicators_whose_ranks_alternate_between_nodes_and_their_levels(way, monkeypatch):
    monkeypatch.setenv("HPCAI_RANKS_PER_NODE", "2")
    choose(monkeypatch, "hierarchical")

    def program(world):
        comm = world.split(0, world.rank % 2)
        for part in (comm, comm.levels().node, comm.levels().rail):
            for kind in KINDS:
                assert_as_on_cpu(part, kind, 301, np.float32)

    run_on_gpus(4, program)


def test_rails_that_are_spread_over_numa_domains(way, monkeypatch):
    monkeypatch.setenv("HPCAI_RANKS_PER_NODE", "4")
    monkeypatch.setenv("HPCAI_RANKS_PER_NUMA", "2")
    monkeypatch.setattr(table, "rails", lambda *call: 2)
    choose(monkeypatch, "hierarchical")

    def program(comm):
        assert comm.layout.rail_ranks(2) == (0, 2)
        for kind in KINDS:
            assert_as_on_cpu(comm, kind, 301, np.float32)

    run_on_gpus(8, program)


@pytest.mark.parametrize("per_node", [2, 3])
def test_integers_and_complex_numbers_are_reduced_on_the_gpu(per_node, monkeypatch):
    monkeypatch.setenv("HPCAI_RANKS_PER_NODE", str(per_node))

    def program(comm):
        for dtype, op in (
            ("u1", "sum"),
            ("u1", "mean"),
            ("u4", "max"),
            ("u8", "prod"),
            ("i4", "mean"),
            ("c8", "mean"),
        ):
            for kind in KINDS[:2]:
                assert_as_on_cpu(comm, kind, 41, dtype, op)

    monkeypatch.delattr("hpcai.comm.gpu.doors._on_host_copy")
    run_on_gpus(3, program)


@pytest.mark.parametrize("per_node", [2, 4])
def test_two_streams_take_turns_with_the_same_scratch_and_segments(per_node, way, monkeypatch):
    """Nothing but the communicator orders the two streams."""
    monkeypatch.setenv("HPCAI_RANKS_PER_NODE", str(per_node))
    xp = device.library("cupy")

    def program(comm):
        values = [values_of(comm, 200 + 50 * i, np.float32) for i in range(6)]
        arrays = device.on(xp, values)
        xp.cuda.get_current_stream().synchronize()
        both = [xp.cuda.Stream(non_blocking=True) for _ in range(2)]
        for i, x in enumerate(arrays):
            with both[i % 2]:
                comm.allreduce(x)
        for stream in both:
            stream.synchronize()
        carrier = Background()
        carrier.start(comm.allgather, arrays[0])
        carrier.wait()
        for x, own in zip(arrays, values, strict=True):
            assert x.get().tobytes() == in_place(comm.allreduce, own).tobytes()

    run_on_gpus(4, program)


def repeated_calls(comm, n):
    """Run each collective twice, and return this thread's calls of CUDA in the second runs."""
    x = device.library("cupy").asarray(np.zeros(n, np.float32))

    def all_kinds():
        for kind in KINDS:
            called(comm, kind, x)

    all_kinds()
    comm.barrier()
    with device.calls() as calls:
        all_kinds()
    return [call for call in calls if call.thread == threading.get_ident()]


def assert_stays_on_the_gpu(calls):
    assert {call.kind for call in calls} <= {"kernel", "on device", "memset", "poll", "wait"}
    assert {call.name for call in calls if call.kind == "wait"} <= {"polling"}
    assert {call.name for call in calls if call.kind == "poll"} <= {"event"}


@only_standin
def test_on_one_node_a_collective_is_one_kernel_and_the_host_never_waits():
    for calls in run_on_gpus(4, repeated_calls, 1200):
        assert {call.kind for call in calls} == {"kernel", "on device", "memset"}
        assert sum(call.kind == "kernel" for call in calls) <= 8


@only_standin
def test_without_aware_mpi_copies_are_asynchronous_and_nothing_is_allocated(monkeypatch):
    monkeypatch.setenv("HPCAI_RANKS_PER_NODE", "1")
    for calls in run_on_gpus(2, repeated_calls, 1200):
        assert {call.kind for call in calls} == {
            "kernel",
            "on device",
            "memset",
            "to host",
            "to device",
            "poll",
            "wait",
        }
        assert {call.name for call in calls if call.kind == "wait"} == {"polling"}


def on_two_nodes(is_aware):
    """The program of the next test."""
    import hpcai

    device.library("cupy")
    comm = hpcai.init()
    for part in (comm, comm.levels().node, comm.levels().rail):
        for kind in KINDS:
            for n in (5, 20_003):
                assert_as_on_cpu(part, kind, n, np.float32)
        if is_aware:
            assert_stays_on_the_gpu(repeated_calls(part, 20_000))


@needs_mpirun
@only_standin
@pytest.mark.parametrize("is_aware", [True, False])
def test_processes_on_two_nodes(is_aware):
    program = f"from tests.comm.gpu.test_executor import on_two_nodes; on_two_nodes({is_aware})"
    settings = (
        {"HPCAI_GPU_MPI": "1", "STANDIN_FAULTS": "aware"} if is_aware else {"HPCAI_GPU_MPI": "0"}
    )
    code, _, stderr = run(4, program=("-c", program), HPCAI_RANKS_PER_NODE="2", **settings)
    assert code == 0, stderr


def test_calls_that_differ_between_nodes_are_refused_and_the_next_call_works(monkeypatch):
    monkeypatch.setenv("HPCAI_RANKS_PER_NODE", "2")
    xp = device.library("cupy")

    def program(comm):
        assert_as_on_cpu(comm, "allreduce", 9, np.float32)
        with pytest.raises(RankMismatch, match=r"rank 3: allgather of float32\[9\] on a GPU"):
            called(comm, "allgather" if comm.rank == 3 else "allreduce", xp.empty(9, np.float32))
        assert_as_on_cpu(comm, "alltoall", 9, np.float32)
        for kind in KINDS:
            values = values_of(comm, 9, np.int32)
            result = called(comm, kind, xp.asarray(values) if comm.rank % 3 else values.copy())
            assert device.off(result).tobytes() == called(comm, kind, values).tobytes()

    run_on_gpus(4, program)


def test_a_rank_that_fails_within_a_schedule_releases_the_others(monkeypatch):
    monkeypatch.setenv("HPCAI_RANKS_PER_NODE", "2")
    xp = device.library("cupy")
    released = []

    def program(comm):
        x = in_place(comm.allreduce, xp.asarray(np.ones(9, np.float32)))
        if comm.rank == 2:
            comm.dispatch.device.executor._staging.take = None
        try:
            comm.allreduce(x)
        except RankFailed:
            released.append(comm.rank)
            raise

    with pytest.raises(TypeError, match="not callable"):
        run_on_gpus(4, program)
    assert sorted(released) == [0, 1, 3]


@pytest.mark.parametrize("size", [1, 2])
def test_a_chunk_that_would_lose_changes_is_refused(size):
    xp = device.library("cupy")

    def program(comm):
        x = xp.asarray(np.ones((3, 2), np.float32)).T
        with pytest.raises(
            ValueError,
            match=r"expected a GPU array in C order, got shape \(2, 3\) in Fortran order",
        ):
            comm.reduce_scatter(x)
        comm.reduce_scatter(x.T)[...] = 7
        return in_place(comm.allgather, x.T).get().tolist()

    assert run_on_gpus(size, program) == [[[7, 7]] * 3] * size
