"""A large GPU array costs the launches of its bytes, since it is summed in one reused buffer."""

import numpy as np
import pytest

import hpcai
from hpcai.comm.algorithms.compressed import CompressedCall
from hpcai.comm.gpu import memory, peers, workspace
from tests.support import device
from tests.support.collectives import in_place
from tests.support.comm.executor import run_on_gpus

pytestmark = [pytest.mark.slow, device.only_standin]

PACKED = 1024
"""The elements of the longest array that is packed, and of one piece of a segment."""

WAYS = [("fp8", "nccl", 2), ("fp8", "", 2), ("none", "hierarchical", 2), ("none", "", 4)]


@pytest.fixture
def xp(monkeypatch):
    """Return cupy, with all limits scaled down alike."""
    monkeypatch.setattr("hpcai.reduce.engine.gradient_means.MAX_PACKED_ON_GPU", PACKED)
    monkeypatch.setattr("hpcai.comm.algorithms.compressed.MIN_SHARE", 256)
    monkeypatch.setattr(peers, "SEGMENT_BYTES", 8 * PACKED)
    monkeypatch.setattr(workspace, "MIN_EXACT_BYTES", 4 * PACKED)
    return device.library("cupy")


@pytest.fixture(params=WAYS, ids=str)
def codec(request, monkeypatch):
    codec, algorithm, per_node = request.param
    monkeypatch.setenv("HPCAI_ALGORITHM", algorithm)
    monkeypatch.setenv("HPCAI_RANKS_PER_NODE", str(per_node))
    return codec


def launches_of(prepare):
    """Return the names of 4 ranks' kernels and copies in the second call of `prepare(comm)`."""

    def program(comm):
        call = prepare(comm)
        call()
        comm.barrier()
        start = len(recorded)
        comm.barrier()
        call()
        comm.barrier()
        return recorded[start:]

    with device.simulated_calls.recording(only_count=True) as recorded:
        calls = map(device.Call._make, run_on_gpus(4, program)[0])
    return [call.name for call in calls if call.kind in ("kernel", "on device")]


def test_a_large_array_takes_the_launches_of_small_ones(xp, codec):
    def launches(count):
        def prepare(comm):
            grads = [xp.zeros(16 * PACKED // count, "f4") for _ in range(count)]
            reducer = hpcai.GradientReducer(comm, codec, check_finite=False)
            return lambda: reducer.mean(grads)

        return launches_of(prepare)

    small, several, large = map(launches, (16, 4, 1))
    assert len(large) <= len(small)
    groups = {sum("nccl" in name for name in names) for names in (small, several, large)}
    assert len(groups) == 1


def test_a_reduce_scatter_as_of_fsdp2_takes_two_copies_more_than_in_place(xp, codec):
    def launches(is_symmetric):
        def prepare(comm):
            n = 16 * PACKED
            x = comm.symmetric_empty(n, "f4", xp) if is_symmetric else xp.empty(n, "f4")
            if codec == "none":
                return lambda: comm.reduce_scatter(x)
            call = CompressedCall(codec, (((0, n),),), "reduce_scatter")
            return lambda: comm.compressed_mean(call, [x], None)

        return len(launches_of(prepare)) / 4

    assert launches(is_symmetric=False) <= launches(is_symmetric=True) + 2


@pytest.mark.parametrize("kind", ["allgather", "broadcast"])
def test_copies_on_a_node_take_the_buffer_too(xp, kind):
    def launches(is_symmetric):
        def prepare(comm):
            n = 16 * PACKED
            x = comm.symmetric_empty(n, "f4", xp) if is_symmetric else xp.empty(n, "f4")
            return lambda: getattr(comm, kind)(x)

        return len(launches_of(prepare)) / 4

    def program(comm):
        return in_place(getattr(comm, kind), xp.full(16 * PACKED, comm.rank, "f4")).get()

    assert launches(is_symmetric=False) <= launches(is_symmetric=True) + 2
    expected = np.repeat(np.arange(4) * (kind == "allgather"), 4 * PACKED)
    np.testing.assert_array_equal(run_on_gpus(4, program), [expected] * 4)


def test_means_and_residuals_have_the_bits_of_the_segments(xp, codec, monkeypatch):
    def program(comm):
        rng = np.random.default_rng(comm.rank)
        reducer = hpcai.GradientReducer(comm, codec)
        means = []
        for _ in range(2):
            grads = [xp.asarray(rng.standard_normal(n, "f4")) for n in (1501, 70, 3003)]
            means += reducer.mean(grads)
        residuals = [] if codec == "none" else reducer.owed()
        return np.concatenate([*(mean.get() for mean in means), *residuals]).tobytes()

    results = run_on_gpus(5, program)
    monkeypatch.setattr(workspace, "MAX_BYTES", 0)
    assert results == run_on_gpus(5, program)


def test_one_buffer_grows_and_a_lack_of_memory_is_tried_once(xp, monkeypatch):
    monkeypatch.setattr("hpcai.comm.transport.shared_memory.pool.PAGE", 256)
    allocate = memory.allocate
    refused = []

    def limited(xp, nbytes):
        if nbytes > 4 * 5000:
            refused.append(nbytes)
            raise MemoryError
        return allocate(xp, nbytes)

    def program(comm):
        for n in (2560, 4096, 2560, 6000, 6000, 4096):
            x = xp.asarray(np.arange(n, dtype="f4") + comm.rank)
            np.testing.assert_array_equal(in_place(comm.allreduce, x).get(), 2 * np.arange(n) + 1)
        blocks = comm.dispatch.device.peers.pool.blocks.values()
        return [block.stride for block in blocks if block.stride > peers.SEGMENT_BYTES]

    monkeypatch.setattr(memory, "allocate", limited)
    assert run_on_gpus(2, program) == [[4 * 4096]] * 2
    assert len(refused) == 2
