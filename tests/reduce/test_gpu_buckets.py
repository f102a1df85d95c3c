"""A wire format on GPUs gives the CPU's bits on every route, with arrays coded where they lie."""

import numpy as np
import pytest

import hpcai
from hpcai.comm.algorithms.compressed import CompressedCall
from hpcai.comm.gpu import wire_plan, wire_tables, workspace
from hpcai.comm.gpu.actions import STREAM, ActionList
from hpcai.comm.gpu.schedules import MessageActions
from hpcai.common.xp import bfloat16, to_host
from hpcai.errors import RankMismatch
from hpcai.ops.wire import BITS
from hpcai.reduce import GradientArrays, GradientEngine
from tests.support import device
from tests.support.collectives import in_place
from tests.support.comm.executor import let_threads_take_gpus, run_on_gpus

pytestmark = [pytest.mark.slow, device.only_standin]

SHAPES = (70, 60), (30,), (2100,), (0,), (512,), (256,), (3001,), (1100,), (5,)
"""With the limits of `xp`: packed and long arrays, in three buckets, of which one is too short."""

ROUTES = {
    "IPC and pinned memory": {},
    "IPC and NCCL": {"HPCAI_ALGORITHM": "nccl"},
    "IPC and CUDA-aware MPI": {},
    "pinned memory": {"HPCAI_REACH": "0"},
    "NCCL": {"HPCAI_ALGORITHM": "nccl", "HPCAI_REACH": "0"},
}


@pytest.fixture
def xp(monkeypatch):
    """Return cupy, with limits at which short arrays take several rails, stages and slots."""
    for name, limit in {"MIN_SHARE": 512, "SHARE_PER_NODE": 256, "MAX_SHARE": 1024}.items():
        monkeypatch.setattr(f"hpcai.comm.algorithms.compressed.{name}", limit)
    for name in ("MAX_PACKED_ELEMENTS", "MAX_PACKED_FOR_WIRE"):
        monkeypatch.setattr(f"hpcai.reduce.engine.gradient_means.{name}", 2000)
    monkeypatch.setattr(wire_plan, "MAX_STAGE_ELEMENTS", 2000)
    monkeypatch.setattr(wire_tables, "MIN_ALIGNED_BLOCKS", 2)
    cupy = device.library("cupy")
    monkeypatch.setattr(cupy.cuda.machine, "LATE_S", 60.0)  # work waits until it is needed
    yield cupy
    cupy.cuda.machine.shuffle(0)
    cupy.cuda.machine.drain()


def take(monkeypatch, route, per_node):
    monkeypatch.setenv("HPCAI_RANKS_PER_NODE", str(per_node))
    for name, value in ROUTES[route].items():
        monkeypatch.setenv(name, value)
    if "aware" in route:
        let_threads_take_gpus(monkeypatch)


def gradients(comm, step, dtypes=("f4",)):
    rng = np.random.default_rng([comm.rank, step])
    arrays = [rng.normal(size=shape) * 10.0 ** rng.integers(-2, 3, shape) for shape in SHAPES]
    return [x.astype(dtypes[i % len(dtypes)]) for i, x in enumerate(arrays)]


def means(comm, library, form="fp8", make=gradients, weighs=False, steps=2, **options):
    """Return the bytes of each step's means, and then those of this rank's residuals."""
    reducer = hpcai.GradientReducer(comm, form, min_elements=0, bucket_bytes=16_000, **options)
    found = []
    for step in range(steps):
        arrays = [library.asarray(x, order="K") for x in make(comm, step)]
        found.append(reducer.mean(arrays, comm.rank if weighs else None))
    found.append(list(reducer.save().own.values()))
    return [b"".join(to_host(x).tobytes() for x in arrays) for arrays in found]


def assert_as_on_cpus(size, xp, *arguments, **options):
    def program(comm, library):
        return means(comm, library, *arguments, **options)

    assert run_on_gpus(size, program, xp) == run_on_gpus(size, program, np)


@pytest.mark.parametrize(
    "size, per_node",
    [
        pytest.param(4, 2, marks=pytest.mark.promise),
        (1, 1),
        (2, 2),
        (6, 6),
        (3, 1),
        (5, 3),
        (8, 2),
    ],
)
@pytest.mark.parametrize("route", ROUTES)
def test_means_and_residuals_have_the_bits_of_cpus(xp, monkeypatch, route, size, per_node):
    take(monkeypatch, route, per_node)
    assert_as_on_cpus(size, xp)


@pytest.mark.parametrize("route", ["IPC and NCCL", "pinned memory"])
def test_nodes_of_several_ranks_take_several_rounds(xp, monkeypatch, route):
    take(monkeypatch, route, 2)

    def program(comm, library):
        with xp.cuda.using_allocator(xp.cuda.MemoryPool().malloc):  # the default has 8 GPUs
            return means(comm, library)

    assert run_on_gpus(10, program, xp) == run_on_gpus(10, program, np)


@pytest.mark.parametrize("form", BITS)
def test_each_format_has_the_bits_of_cpus(xp, monkeypatch, form):
    take(monkeypatch, "IPC and NCCL", 2)
    assert_as_on_cpus(6, xp, form)


@pytest.mark.parametrize("seed", [1, 2, 3])
@pytest.mark.parametrize("size, per_node", [(6, 3), (6, 2), (5, 5)])
def test_streams_may_run_in_any_order(xp, monkeypatch, size, per_node, seed):
    take(monkeypatch, "IPC and NCCL" if per_node < size else "IPC and pinned memory", per_node)
    xp.cuda.machine.shuffle(seed)
    assert_as_on_cpus(size, xp, steps=3)


@pytest.mark.parametrize("weighs", [False, True])
@pytest.mark.parametrize("per_node", [2, 4])
def test_all_dtypes_and_strides_have_the_bits_of_cpus(xp, monkeypatch, per_node, weighs):
    take(monkeypatch, "IPC and NCCL", per_node)

    def make(comm, step):
        first, *others = gradients(comm, step, (bfloat16, "f2", "f2", "f4", "f8", "f4"))
        others[0][0] = np.nan if weighs and not comm.rank else 1  # with the weight 0
        return [np.asfortranarray(first), *others]

    assert_as_on_cpus(4, xp, "fp8", make, weighs)


@pytest.mark.parametrize("value", [np.nan, -np.inf, 1e30])
@pytest.mark.parametrize("route", ROUTES)
def test_one_ranks_nan_reaches_all_and_changes_no_residual(xp, monkeypatch, route, value):
    take(monkeypatch, route, 4 if value == 1e30 else 2)

    def program(comm, library):
        reducer = hpcai.GradientReducer(comm, "int4", min_elements=0, bucket_bytes=16_000)
        reducer.mean(list(map(library.asarray, gradients(comm, 0))))
        before = np.concatenate(reducer.owed(), axis=None)
        arrays = gradients(comm, 1)
        arrays[0][1, 2] = value if comm.rank == 3 else 0  # in the bucket that is coded last
        spoiled = reducer.mean(list(map(library.asarray, arrays)))
        assert not abs(to_host(spoiled[0])[1, 2]) < 1e29
        assert before.any()
        np.testing.assert_array_equal(np.concatenate(reducer.owed(), axis=None), before)
        later = reducer.mean(list(map(library.asarray, gradients(comm, 2))))
        return np.concatenate(list(map(to_host, spoiled + later)), axis=None)

    np.testing.assert_array_equal(run_on_gpus(4, program, xp), run_on_gpus(4, program, np))


@pytest.mark.parametrize("route", ["IPC and NCCL", "pinned memory"])
def test_short_arrays_and_the_warmup_are_exact(xp, monkeypatch, route):
    take(monkeypatch, route, 2)

    def program(comm, library):
        engine = GradientEngine("int4", 600, bucket_bytes=16_000, min_elements=0, warmup_steps=1)
        found = []
        for step in range(3):
            whole = [x.round() for x in gradients(comm, step, ("f4", bfloat16))]
            exact = [
                in_place(comm.allreduce, x.astype("f4"), "mean").astype(x.dtype) for x in whole
            ]
            arrays = GradientArrays(list("abcdefghi"), list(map(library.asarray, whole)))
            if not step:
                engine.add(0, arrays.describe(), comm, library)
            engine.groups[0].reduce(arrays)
            found += [to_host(x).tobytes() for x in arrays.arrays]
            for got, x in zip(found[-len(exact) :], exact, strict=True):
                assert (got == x.tobytes()) == (not step or x.size < 600)
        return found

    assert run_on_gpus(4, program, xp) == run_on_gpus(4, program, np)


def test_tied_arrays_and_host_arrays_take_copies(xp, monkeypatch):
    take(monkeypatch, "IPC and pinned memory", 2)

    def program(comm, library):
        tied, on_host, other = gradients(comm, 0)[:3]
        tied = library.asarray(tied)
        arrays = [tied, on_host, library.asarray(other), tied]
        hpcai.GradientReducer(comm, "fp8", bucket_bytes=16_000).mean(arrays)
        return [to_host(x).tobytes() for x in arrays]

    assert run_on_gpus(4, program, xp) == run_on_gpus(4, program, np)


@pytest.mark.parametrize("kind", ["allreduce", "reduce_scatter"])
@pytest.mark.parametrize("size, per_node", [(4, 4), (4, 2), (8, 3)])
@pytest.mark.parametrize("memory", ["symmetric", "ordinary", "no workspace"])
def test_a_flat_bucket_has_the_bits_of_cpus(xp, monkeypatch, memory, size, per_node, kind):
    take(monkeypatch, "IPC and pinned memory", per_node)
    if memory == "no workspace":
        monkeypatch.setattr(workspace, "MAX_BYTES", 0)
    n = 13_001
    call = CompressedCall("int8sr", (((0, 700), (700, n - 700)),), kind)

    def program(comm, library):
        values = np.random.default_rng(comm.rank).standard_normal(n, "f4")
        x = (
            comm.symmetric_empty(n, "f4", library)
            if memory == "symmetric"
            else library.empty(n, "f4")
        )
        x[...] = library.asarray(values)
        comm.compressed_mean(call, [x], None, comm.rank)
        return to_host(x[comm.chunk(n)] if kind == "reduce_scatter" else x).tobytes()

    assert run_on_gpus(size, program, xp) == run_on_gpus(size, program, np)


def test_a_part_may_have_only_empty_arrays(xp):
    means = run_on_gpus(2, lambda comm: hpcai.GradientReducer(comm, "fp8").mean(xp.zeros(0, "f4")))
    assert [mean.shape for mean in means] == [(0,), (0,)]


def test_ranks_that_differ_in_check_finite_are_told(xp):
    def program(comm):
        with pytest.raises(RankMismatch, match="check_finite=False"):
            means(comm, xp, check_finite=comm.rank == 0)

    run_on_gpus(2, program)


def test_the_next_call_does_not_overwrite_records_that_another_gpu_still_reads(xp, monkeypatch):
    monkeypatch.setattr(workspace, "MIN_EXACT_BYTES", 0)
    call = CompressedCall("bf16", (((0, 512),),))

    def program(comm):
        for _ in range(2):  # the first time, the workspace grows and the hosts wait
            x = xp.full(512, 1 + 2 * comm.rank, "f4")
            later = xp.zeros(4096, "f4")
            comm.compressed_mean(call, [x], None)
            comm.allreduce(later)  # is copied into the workspace, over the records
            if comm.rank == 0:  # so its GPU runs as far ahead as it may
                xp.cuda.Device().synchronize()
            comm.barrier()
            mean = x.get()
        return mean

    np.testing.assert_array_equal(run_on_gpus(2, program), 2)


def drop_waits(monkeypatch, is_dropped):
    wait = ActionList.wait_on_stream

    def unless_dropped(actions, event, stream=STREAM):
        if not is_dropped(actions, event, stream):
            wait(actions, event, stream)

    monkeypatch.setattr(ActionList, "wait_on_stream", unless_dropped)


@pytest.mark.parametrize("wait", ["for the records", "for the round", "of the host", "on the node"])
def test_a_missing_wait_shows(xp, monkeypatch, wait):
    take(monkeypatch, "IPC and CUDA-aware MPI" if wait == "of the host" else "IPC and NCCL", 2)

    def is_own(actions, event):
        return any(getattr(kept, "ptr", None) == event for kept in actions.kept)

    if wait == "for the records":
        monkeypatch.setattr(xp.cuda.machine, "are_side_streams_early", True)
        assert_as_on_cpus(4, xp)
        drop_waits(monkeypatch, lambda actions, event, stream: stream != STREAM)
    elif wait == "for the round":
        drop_waits(monkeypatch, lambda *place: place[2] == STREAM and is_own(*place[:2]))
    elif wait == "of the host":
        monkeypatch.setattr(MessageActions, "_await_mark", lambda *_: None)
    else:
        monkeypatch.setattr(wire_plan._Planner, "_barrier", lambda _: None)
    with pytest.raises(AssertionError):
        assert_as_on_cpus(4, xp)
