"""Compression costs a GPU the residual of what it encodes, and over NCCL its host few meetings."""

import json
import threading
from functools import partial

import numpy as np
import pytest

import hpcai
from bench.training.gpu_nodes import meetings_of
from hpcai.comm.base.layout import NodeLayout
from hpcai.comm.gpu import wire_plan
from hpcai.comm.gpu.actions import array_buffers
from hpcai.comm.gpu.node import NodeGpus
from hpcai.common.xp import to_host
from hpcai.errors import RankMismatch
from hpcai.reduce import BucketReducer, GradientArrays, GradientEngine, by_name
from hpcai.reduce.buckets.bucket import BucketPart
from hpcai.reduce.buckets.counting import SilentRank
from hpcai.reduce.reducers.wire import flat_call
from tests.support import device
from tests.support.collectives import in_place
from tests.support.comm.executor import run_on_gpus

pytestmark = [pytest.mark.slow, device.only_standin]

LENGTHS = 5000, 30, 2100, 1100
"""The first array is not packed, and the second takes no codec in `mean_of`."""


@pytest.fixture
def xp(monkeypatch):
    """Return cupy over NCCL on nodes of 2, where short arrays take several rails and stages."""
    monkeypatch.setenv("HPCAI_ALGORITHM", "nccl")
    monkeypatch.setenv("HPCAI_RANKS_PER_NODE", "2")
    monkeypatch.setattr("hpcai.comm.algorithms.compressed.MIN_SHARE", 1000)
    monkeypatch.setattr("hpcai.reduce.reducers.by_node.MIN_ELEMENTS_PER_NODE", 256)
    for name in ("MAX_PACKED_ON_GPU", "MAX_PACKED_ELEMENTS"):
        monkeypatch.setattr(f"hpcai.reduce.engine.gradient_means.{name}", 4000)
    return device.library("cupy")


def gradients(comm, xp, step=0):
    """Return integers, whose sums do not depend on the order."""
    rng = np.random.default_rng([comm.rank, step])
    return [xp.asarray(rng.integers(-999, 999, n).astype("f4")) for n in LENGTHS]


def mean_of(comm, xp, codec, **counts):
    """Return a function that averages arrays as the DDP hook does."""
    engine = GradientEngine(codec, shortest=1024, bucket_bytes=1 << 20, **counts)

    def mean(grads):
        arrays = GradientArrays(list("abcd"), grads)
        if not engine.groups:
            engine.add(0, arrays.describe(), comm, xp)
        engine.groups[0].reduce(arrays)
        return np.concatenate(list(map(to_host, grads)))

    return mean


@pytest.mark.parametrize(
    "codec, nodes, bytes_of_node", [("fp8", 2, 4), ("topk:0.1", 2, 4), ("dynamiq", 4, 4 + 1)]
)
def test_the_gpus_of_a_node_allocate_one_residual_together(codec, nodes, bytes_of_node):
    xp = device.library("cupy")
    layout = NodeLayout.of_sizes([4] * nodes)
    x = xp.empty(1 << 18, "f4")
    pool = xp.cuda.MemoryPool()
    reducers = [
        BucketReducer([BucketPart(slice(0, x.size), by_name(codec, 8, feedback=False), True)])
        for _ in range(4)
    ]
    with xp.cuda.using_allocator(pool.malloc):
        for rank, reducer in enumerate(reducers):
            reducer.init(x, comm=SilentRank(rank, layout.size, layout))
    xp.cuda.Device().synchronize()
    assert pool.used_bytes() == bytes_of_node * x.size


def test_a_repeated_bucket_on_2_nodes_of_4_takes_four_meetings_and_a_byte(xp, monkeypatch):
    monkeypatch.setenv("HPCAI_RANKS_PER_NODE", "4")

    def program(comm):
        grads = gradients(comm, xp)
        reducer = hpcai.GradientReducer(comm, "fp8")
        for mean in (reducer.mean, mean_of(comm, xp, "fp8")):
            mean(grads)
            assert meetings_of(comm, partial(mean, grads)) == 4  # two of them only on the node
        (bucket,) = reducer._engine._reducers()
        assert bucket.parts[0].residual.nbytes <= 1.1 * sum(LENGTHS)

    with device.calls(dry=True):
        run_on_gpus(8, program)


@pytest.mark.parametrize("algorithm", ["nccl", ""])
@pytest.mark.parametrize("size, per_node", [(5, 3), (6, 2), (3, 1)])
@pytest.mark.parametrize("codec", ["fp8", "int8sr", "topk:0.1", "dynamiq"])
def test_means_equal_those_of_cpus(xp, monkeypatch, codec, size, per_node, algorithm):
    monkeypatch.setenv("HPCAI_ALGORITHM", algorithm)
    monkeypatch.setenv("HPCAI_RANKS_PER_NODE", str(per_node))
    monkeypatch.setattr("hpcai.reduce.engine.gradient_means.MAX_PACKED_FOR_WIRE", 4000)
    monkeypatch.setattr(wire_plan, "MAX_STAGE_ELEMENTS", 3000)

    def program(comm, library):
        mean = mean_of(comm, library, codec, warmup_steps=1)
        return [mean(gradients(comm, library, step)) for step in range(3)]

    expected = run_on_gpus(size, program, np)
    np.testing.assert_allclose(run_on_gpus(size, program, xp), expected, atol=1e-3)


@pytest.mark.parametrize("codec", ["fp8", "topk:0.1", "dynamiq"])
def test_residuals_move_between_devices_and_numbers_of_ranks(xp, codec):
    def program(comm, library, saved):
        reducer = hpcai.GradientReducer(comm, codec)
        if saved:
            reducer.restore(reducer.read(*saved[0][:2], lambda rank: saved[rank].own))
        exact = in_place(comm.allreduce, np.concatenate(gradients(comm, np)), "mean")
        mean = np.concatenate(list(map(to_host, reducer.mean(gradients(comm, library)))))
        return reducer.save(), exact - mean, np.concatenate(reducer.owed())

    saved = None
    left_out = 0
    for size, library in ((4, np), (4, xp), (3 if codec == "fp8" else 6, xp), (2, np)):
        saved, errors, owed = zip(*run_on_gpus(size, program, library, saved), strict=True)
        left_out += errors[0]
        assert abs(left_out).max() > 1
        np.testing.assert_allclose(owed[0], left_out, atol=1e-2)


def constant_mean(comm, x, form="fp8"):
    x.set(np.full(x.size, comm.rank, "f4"))
    comm.compressed_mean(flat_call(form, (), x.size), [x], None)
    np.testing.assert_allclose(x.get(), (comm.size - 1) / 2, rtol=1e-6)


def test_a_rank_that_departs_from_a_repeated_call_is_reported_or_served(xp):
    def program(comm):
        whole = comm.symmetric_empty(2100, "f4", xp)
        usual = partial(constant_mean, comm, whole[:2048])
        usual()
        for other in (partial(usual, "int8"), comm.barrier):
            with pytest.raises(RankMismatch, match="rank 1"):
                (other if comm.rank == 1 else usual)()
        for elsewhere in (whole[52:], xp.empty(2048, "f4"), whole[:2048]):
            constant_mean(comm, elsewhere if comm.rank == 1 else whole[:2048])

    run_on_gpus(4, program)


def test_a_host_may_publish_its_next_bucket_before_another_has_read_the_last(xp):
    def program(comm):
        x = comm.symmetric_empty(2, "f4", xp)
        locator = comm.dispatch.device.peers.locator
        locator.publish([x.data.ptr])
        for turn in range(2):
            comm.barrier()
            if comm.rank == turn:
                assert array_buffers(locator.placement())[0].bases
                locator.publish([x[1 - turn :].data.ptr])
        comm.barrier()
        assert not array_buffers(locator.placement())[0].bases

    run_on_gpus(2, program)


@pytest.mark.parametrize("has_barrier", [True, False])
def test_gpus_wait_for_a_late_neighbor(xp, monkeypatch, has_barrier):
    if not has_barrier:
        monkeypatch.setattr(NodeGpus, "barrier", lambda *_: None)
    is_open = threading.Event()

    def program(comm):
        x = comm.symmetric_empty(2048, "f4", xp)
        mean = partial(comm.compressed_mean, flat_call("fp8", (), x.size), [x], None)
        for prepare in (mean, partial(x.fill, 0)):
            prepare()
            xp.cuda.Device().synchronize()
            comm.barrier()
        if comm.rank == 1:
            xp.cuda.machine.launch_queue().give(is_open.is_set)
        x.fill(1)
        mean()
        comm.barrier()
        if comm.rank == 0:
            xp.cuda.machine.drain() if has_barrier else xp.cuda.Device().synchronize()
            is_open.set()
        is_right = np.allclose(x.get(), 1)
        comm.barrier()
        return is_right

    assert all(run_on_gpus(4, program)) == has_barrier


@pytest.mark.parametrize("zero", [0, 1, 2])
def test_the_trainer_takes_few_meetings_a_bucket_and_resumes_a_cpus_run(
    xp, monkeypatch, tmp_path, zero
):
    reduce = BucketReducer.reduce
    costs = []

    def counted(bucket, x, counting, **more):
        meetings = meetings_of(counting.comm, partial(reduce, bucket, x, counting, **more))
        if not isinstance(x, np.ndarray) and bucket.cost.count:
            costs.append((meetings, getattr(bucket.parts[0].residual, "nbytes", 0) / x.size))

    def program(comm, name, devices):
        options = {"hidden": (128,), "compress": "fp8", "zero": zero, "run_dir": tmp_path / name}
        options["resume"] = "auto"
        for number, where in enumerate(devices, 1):
            hpcai.fit("mlp", "digits", comm=comm, device=where, steps=2 * number, **options)
        lines = comm.on_root((tmp_path / name / "metrics.jsonl").read_text).splitlines()
        return [json.loads(line)["loss"] for line in lines]

    expected = run_on_gpus(4, program, "cpu", ["cpu"] * 3)
    monkeypatch.setattr(BucketReducer, "reduce", counted)
    losses = run_on_gpus(4, program, "both", ["cpu", "cuda", "cpu"])
    np.testing.assert_allclose(losses, expected, rtol=1e-5)
    meetings, residual_bytes = np.max(costs, axis=0)
    assert meetings == 1 + 3  # all ranks compare; the node meets before and after each kernel
    assert residual_bytes <= 2.1
