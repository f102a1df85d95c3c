"""Collectives of arrays on GPUs, with ranks as threads: the same bytes as on CPUs, whichever way
the arrays take.
"""

import numpy as np
import pytest

from hpcai.comm import threads
from hpcai.comm.algorithms.compressed import EXACT, CompressedCall
from hpcai.comm.gpu import memory, peers, pinned
from hpcai.common.xp import DTYPES
from hpcai.errors import RankMismatch, UsageError
from hpcai.ops import native
from tests.support import device
from tests.support.collectives import in_place
from tests.support.laws import OPS, SIZES, assert_reduced, shares

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not native.is_native(), reason="native kernels are not built"),
]
WAYS = ("symmetric arrays", "segments", "many segments", "hosts", "hosts in many pieces")


@pytest.fixture(params=WAYS)
def way(request, monkeypatch):
    """How arrays go: what makes an array on the GPU of the given values."""
    xp = device.library("cupy")
    monkeypatch.setattr(peers, "SEGMENT_BYTES", 1 << 20)
    monkeypatch.setattr(pinned, "HALF_BYTES", 1 << 20)
    if "many" in request.param:
        monkeypatch.setattr(peers, "SEGMENT_BYTES", 4800)
        monkeypatch.setattr(pinned, "HALF_BYTES", 4800)
    if "hosts" in request.param:
        monkeypatch.setenv("HPCAI_REACH", "0")

    def array(comm, values):
        arrays = (
            comm.symmetric_empty(values.shape, values.dtype, xp)
            if "symmetric" in request.param
            else xp.empty(values.shape, values.dtype)
        )
        arrays[...] = xp.asarray(values)
        return arrays

    return array


@pytest.mark.parametrize("size", [1, 2, 3])
def test_reductions_have_the_bytes_of_the_cpu(size, way):
    """Each dtype with each operation and each length, but not all three together."""
    calls = [
        (name, n, OPS[(i + j + k) % len(OPS)])
        for i, name in enumerate(DTYPES)
        for j, n in enumerate(SIZES)
        for k in range(2 if name == "f32" else 1)
    ]

    def program(comm):
        for name, n, op in calls:
            values = shares(size, n, name)[comm.rank]
            expected = values.copy()
            x = way(comm, values)
            y = way(comm, values)
            comm.allreduce(expected, op)
            comm.allreduce(x, op)
            assert x.get().tobytes() == expected.tobytes()
            own = comm.reduce_scatter(y, op)
            assert own.get().tobytes() == expected[comm.chunk(n)].tobytes()

    threads.run(size, program)


@pytest.mark.parametrize("order", "CF")
def test_complex_and_unsigned_arrays_and_products_have_the_bytes_of_the_cpu(order, way):
    def program(comm):
        for dtype, op in (
            ("c8", "mean"),
            ("c16", "prod"),
            ("u2", "max"),
            ("f4", "prod"),
            ("i8", "prod"),
            ("i4", "mean"),
        ):
            values = (np.arange(35).reshape(7, 5) + comm.rank).astype(dtype) * (
                1 - 2j if dtype[0] == "c" else 1
            )
            expected = in_place(comm.allreduce, values.copy(), op)
            x, y = (way(comm, values) if order == "C" else way(comm, values.T).T for _ in range(2))
            assert in_place(comm.allreduce, x, op).get().tobytes() == expected.tobytes()
            if order == "C":
                assert (
                    comm.reduce_scatter(y, op).get().tobytes()
                    == expected.reshape(-1)[comm.chunk(35)].tobytes()
                )

    threads.run(2, program)


@pytest.mark.parametrize("size", [2, 3])
def test_other_collectives_move_the_bytes_unchanged(size, way):
    def program(comm):
        for columns, dtype in (
            (1, np.uint8),
            (7, np.complex128),
            (801, np.bool_),
            (801, np.float32),
        ):
            whole = np.arange(size * size * columns).reshape(size, size, columns).astype(dtype)
            own_chunk = np.zeros_like(whole[0])
            own_chunk[comm.rank] = whole[0, comm.rank]
            assert (
                in_place(comm.allgather, way(comm, own_chunk)).get().tobytes() == whole[0].tobytes()
            )
            assert (
                comm.broadcast(way(comm, whole[comm.rank]), size - 1).get().tobytes()
                == whole[-1].tobytes()
            )
            assert (
                in_place(comm.alltoall, way(comm, whole[comm.rank])).get().tobytes()
                == whole[:, comm.rank].tobytes()
            )

    threads.run(size, program)


def test_slices_of_symmetric_arrays_and_arrays_at_different_places():
    xp = device.library("cupy")

    def program(comm):
        whole = comm.symmetric_empty(1000, np.float32, xp)
        whole[...] = comm.rank
        comm.allreduce(whole[100:203])
        expected = np.full(1000, comm.rank, np.float32)
        expected[100:203] = 3
        assert (whole.get() == expected).all()
        x = [whole[7:12], whole[500:505], xp.zeros(5, np.float32)][comm.rank]
        x[...] = comm.rank + 1
        assert in_place(comm.allreduce, x).get().tolist() == [6.0] * 5
        y = [whole[7:12], whole[500:505], whole[800:805]][comm.rank]
        y[...] = comm.rank + 1
        assert in_place(comm.allreduce, y, "max").get().tolist() == [3.0] * 5
        return float(comm.adopt(xp.ones(3))[1])

    assert threads.run(3, program) == [1.0] * 3


@pytest.mark.parametrize("size, per_node", [(4, 2), (6, 3), (3, 1), (3, 2)])
def test_between_nodes(size, per_node, monkeypatch):
    monkeypatch.setenv("HPCAI_RANKS_PER_NODE", str(per_node))
    xp = device.library("cupy")

    sizes = 0, 3, 101, 4099
    calls = [
        (name, n, OPS[(i + j) % len(OPS)])
        for i, name in enumerate(("bf16", "f32", "i64"))
        for j, n in enumerate(sizes)
    ]

    def program(comm):
        out = {}
        for name, n, op in calls:
            out[name, n, op] = in_place(
                comm.allreduce, xp.asarray(shares(size, n, name)[comm.rank]), op
            ).get()
            x = xp.asarray(shares(size, n, name)[comm.rank])
            assert (
                in_place(comm.allgather, comm.reduce_scatter(x, op) is None or x).get().tobytes()
                == comm.broadcast(x).get().tobytes()
            )
        return out

    results = threads.run(size, program)
    for name, n, op in calls:
        assert_reduced(results[0][name, n, op], shares(size, n, name), op, name)
        assert len({r[name, n, op].tobytes() for r in results}) == 1


@pytest.mark.parametrize("shared", ["0", "1"])
def test_ranks_with_and_without_a_gpu_meet_by_the_hosts(shared, monkeypatch):
    """From the first call in which they find out, also where that makes an array."""
    monkeypatch.setenv("HPCAI_NODE", shared)
    cupy = device.library("cupy")

    def program(comm, begin):
        xp = cupy if comm.rank == 1 else np
        arrays = [comm.symmetric_empty(5, np.float32, xp)] if begin else []
        for x in (*arrays, xp.empty(5, np.float32), xp.empty(5, np.float32)):
            x[...] = comm.rank + 1
            comm.allreduce(x)
            assert x.tolist() == [6.0] * 5
            assert comm.broadcast(x).tolist() == [6.0] * 5
        comm.barrier()
        return type(comm.symmetric_empty(3, np.float32, xp)) is xp.ndarray

    assert threads.run(3, program, True) == [True] * 3
    assert threads.run(3, program, False) == [True] * 3


@pytest.mark.parametrize("form", [EXACT, "bf16"])
def test_ranks_with_and_without_a_gpu_count_a_compressed_mean_alike(form):
    """The watchdog compares the counts, to tell whether an ended rank has missed a call."""
    cupy = device.library("cupy")

    def program(comm):
        x = (cupy if comm.rank else np).ones(4, np.float32)
        comm.compressed_mean(CompressedCall(form, (((0, 4),),)), [x], None)
        return comm.calls

    assert len(set(threads.run(2, program))) == 1


@device.only_standin
def test_nccl_is_an_algorithm_like_any_other(monkeypatch):
    """Where each rank has a GPU of its own."""
    xp = device.library("cupy")

    def program(comm, name):
        xp.cuda.Device(comm.rank % xp.cuda.machine.device_count()).use()
        for n, op in ((1, "sum"), (1001, "mean"), (1001, "max"), (1001, "min")):
            values = shares(comm.size, n, name)
            x = in_place(comm.allreduce, xp.asarray(values[comm.rank]), op, algorithm="nccl")
            if name == "bf16" and op in ("sum", "mean"):  # each partial sum is rounded
                wide = np.float64(values) / (comm.size if op == "mean" else 1)
                assert (abs(np.float64(x.get()) - wide.sum(0)) <= abs(wide).sum(0) / 64).all()
            else:
                assert_reduced(x.get(), values, op, name)

    with pytest.raises(
        UsageError, match='algorithm="nccl" is not possible here: rank 0: NCCL_ERROR_INVALID_USAGE'
    ):
        threads.run(2, program, "f32")
    monkeypatch.setattr(xp.cuda.machine, "devices", 3)
    for name in DTYPES:
        threads.run(3, program, name)
    with pytest.raises(ValueError, match='algorithm="nccl" is for arrays on GPUs'):
        threads.run(1, lambda comm: in_place(comm.allreduce, np.ones(3), algorithm="nccl"))


def test_calls_that_differ_in_more_are_refused_by_name():
    cupy = device.library("cupy")

    def program(comm):
        comm.allreduce((cupy if comm.rank else np).ones(3 + comm.rank, np.float32))

    with pytest.raises(
        RankMismatch,
        match=r"rank 0: allreduce of float32\[3\] op sum .*rank 1: allreduce of float32\[4\] on a GPU",
    ):
        threads.run(2, program)


@device.only_standin
def test_a_background_thread_follows_its_caller_to_another_gpu(monkeypatch):
    xp = device.library("cupy")
    monkeypatch.setattr(xp.cuda.machine, "devices", 2)

    def program(comm):
        comm.iallreduce(np.ones(3)).wait()
        xp.cuda.Device(1).use()
        return comm.iallreduce(xp.asarray(np.ones(3))).wait().get().tolist()

    assert threads.run(2, program) == [[2, 2, 2]] * 2


@device.only_standin
@pytest.mark.parametrize("dtype", ["f4", "i4"])
def test_symmetric_arrays_are_reduced_without_a_copy(dtype):
    xp = device.library("cupy")

    def program(comm):
        x = comm.symmetric_empty(8, dtype, xp)
        comm.allreduce(x[2:])

    with device.calls() as calls:
        threads.run(2, program)
    assert "on device" not in {call.kind for call in calls}


@pytest.mark.parametrize("per_node", ["2", "3"])
def test_an_unaligned_array_is_reduced_on_a_gpu_without_free_memory(monkeypatch, capfd, per_node):
    xp = device.library("cupy")
    allocate = memory.allocate

    def only_a_page(xp, nbytes):
        if nbytes > 2 << 20:
            raise MemoryError(f"full with {per_node} ranks")
        return allocate(xp, nbytes)

    def program(comm):
        room = comm.symmetric_empty(3 << 20, np.uint8, xp)
        x = xp.ndarray(2, np.float32, room.data + 1)
        x.set(np.float32([1, comm.rank]))
        return in_place(comm.allreduce, x).get().tolist()

    monkeypatch.setenv("HPCAI_RANKS_PER_NODE", per_node)
    monkeypatch.setattr(memory, "allocate", only_a_page)
    assert threads.run(3, program) == [[3, 3]] * 3
    assert capfd.readouterr().err.count("ranks): arrays go through the hosts") == 1
