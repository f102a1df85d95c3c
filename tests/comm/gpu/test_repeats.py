"""A prepared list serves other arrays, streams and placements, and refuses what is not its call."""

import gc
import weakref
from unittest.mock import MagicMock

import numpy as np
import pytest

import hpcai
from hpcai.comm import threads
from hpcai.comm.algorithms import table
from hpcai.comm.algorithms.schedule import Call, OnNode
from hpcai.comm.base.layout import NodeLayout
from hpcai.comm.gpu import peers, schedules, workspace
from hpcai.common.xp import bfloat16
from hpcai.errors import RankMismatch, UsageError
from hpcai.ops import native
from tests.support import device
from tests.support.collectives import in_place
from tests.support.comm.executor import KINDS, let_threads_take_gpus, run_on_gpus

pytestmark = [pytest.mark.slow, device.only_standin]

ROUTES = "node", "node without IPC", "NCCL", "aware", "pinned"


@pytest.fixture
def xp():
    return device.library("cupy")


@pytest.fixture(params=ROUTES)
def route(request, monkeypatch):
    """Limits are small, so that arrays of 1,200 elements take the workspace."""
    monkeypatch.setattr(workspace, "MIN_EXACT_BYTES", 2000)
    monkeypatch.setattr(peers, "SEGMENT_BYTES", 400)
    if "node" not in request.param:
        monkeypatch.setenv("HPCAI_RANKS_PER_NODE", "2")
    if request.param == "node without IPC":
        monkeypatch.setenv("HPCAI_REACH", "0")
    if request.param == "NCCL":
        monkeypatch.setenv("HPCAI_ALGORITHM", "nccl")
    if request.param == "aware":
        let_threads_take_gpus(monkeypatch)


def result_of(comm, kind, x, out):
    """Call a collective on a flat array, in place or with `out`, and return what it has written."""
    if kind == "alltoall":
        x, out = (y if y is None else y.reshape(comm.size, -1) for y in (x, out))
    if kind == "reduce_scatter" and out is not None:
        out = out[: x.size // comm.size]
    if kind == "allgather" and out is not None:
        x = x[comm.chunk(x.size)]
    arguments = {"allgather": (), "alltoall": (), "broadcast": (1,)}.get(kind, ("max",))
    return in_place(getattr(comm, kind), x, *arguments, out=out)


@pytest.mark.parametrize("n", [120, 1200])
def test_ranks_may_differ_in_out_and_in_where_their_arrays_lie(xp, route, n):
    def program(comm):
        draw = np.random.default_rng(comm.rank)
        symmetric = comm.symmetric_empty((2, n + 4), "f4", xp)
        for kind in KINDS:
            for step in range(8):
                values = draw.integers(99, size=n).astype("f4")
                # In the first steps all ranks take the same place, which is symmetric.
                is_symmetric, start, has_out = (
                    (1, step % 2, step // 2) if step < 4 else draw.integers(2, size=3)
                )
                rows = symmetric if is_symmetric else xp.empty_like(symmetric)
                x, out = rows[:, start : start + n]
                x.set(values)
                result = result_of(comm, kind, x, out if has_out else None)
                expected = result_of(comm, kind, values.copy(), None)
                assert result.get().tobytes() == expected.tobytes(), (kind, step)
                assert not has_out or (x.get() == values).all()

    run_on_gpus(4, program)


def test_an_out_that_overlaps_its_input_gets_the_right_values(xp):
    def program(comm):
        for _ in range(3):
            whole = xp.arange(9, dtype="f4")
            assert comm.allreduce(whole[:8], out=whole[1:]).tolist() == list(range(0, 16, 2))
            whole = xp.full(4, comm.rank, "f4")
            assert comm.allgather(whole[:2], out=whole).tolist() == [0, 0, 1, 1]

    run_on_gpus(2, program)


@pytest.mark.parametrize(
    "call, error",
    [
        (lambda comm, x, xp: comm.broadcast(x, 1.0), "root 1.0 is not one of"),
        (lambda comm, x, xp: in_place(comm.allreduce, x, ["sum"]), "unknown op"),
        (lambda comm, x, xp: comm.allreduce(x, out=xp.empty(5, "f4")), "expected out= to be"),
        (lambda comm, x, xp: comm.allreduce(x, out=xp.empty(4, "i4")), "expected out= to be"),
        (lambda comm, x, xp: comm.allreduce(x[:3], out=xp.empty(4, "f4")), "expected out= to be"),
        (lambda comm, x, xp: comm.reduce_scatter(x, out=xp.empty(3, "f4")), "expected out= to be"),
        (lambda comm, x, xp: comm.allgather(x[:1], out=xp.empty(4, "f4")), "expected out= to be"),
    ],
)
def test_an_invalid_call_is_refused_although_a_valid_one_is_prepared(xp, call, error):
    def program(comm):
        x = xp.ones(4, "f4")
        for kind in KINDS[:4]:
            getattr(comm, kind)(x, *{"broadcast": (1,)}.get(kind, ()))
        with pytest.raises((ValueError, TypeError), match=error):
            call(comm, x, xp)
        assert in_place(comm.allreduce, xp.ones(4, "f4")).tolist() == [2] * 4

    run_on_gpus(2, program)


@pytest.mark.parametrize("per_node", ["1", "2"])
def test_prepared_calls_that_differ_are_reported_and_host_arrays_may_join(
    xp, monkeypatch, per_node
):
    def program(comm):
        for n in (3, 4):
            comm.allreduce(xp.ones(n, "f4"))
        with pytest.raises(RankMismatch, match=r"float32\[3\] on a GPU.*float32\[4\] on a GPU"):
            comm.allreduce(xp.ones(3 + comm.rank, "f4"))
        return in_place(
            comm.allreduce, (xp if comm.rank else np).ones(3, "f4")
        ).tolist(), comm.calls

    monkeypatch.setenv("HPCAI_RANKS_PER_NODE", per_node)
    first, second = run_on_gpus(2, program)
    assert first == second
    assert first[0] == [2, 2, 2]


def test_a_rank_that_has_dropped_its_lists_prepares_them_alone(xp, route):
    def program(comm):
        for step in range(5):
            for n in (120, 1200):
                assert (in_place(comm.allreduce, xp.ones(n, "f4")).get() == 4).all()
            if comm.rank == step:
                comm.dispatch.device.executor.forget()

    run_on_gpus(4, program)


def test_a_prepared_call_keeps_no_array(xp):
    def program(comm):
        x = in_place(comm.allreduce, comm.symmetric_empty(4, "f4", xp))
        kept = weakref.ref(x)
        del x
        return kept() is None and len(comm.dispatch.device.peers.pool.dropped)

    assert run_on_gpus(2, program) == [1, 1]


def test_a_dropped_symmetric_array_is_reused_only_after_all_streams_have_left_it(xp, monkeypatch):
    monkeypatch.setattr(xp.cuda.machine, "LATE_S", 100.0)

    def program(comm):
        old = comm.symmetric_empty(4, "f4", xp)
        old.set(np.ones(4, "f4"))
        xp.cuda.Device().synchronize()
        with xp.cuda.Stream(non_blocking=True) as late:
            copy = old.copy()
        del old
        comm.symmetric_empty(4, "f4", xp).fill(7)
        xp.cuda.get_current_stream().synchronize()
        late.synchronize()
        return copy.tolist()

    assert run_on_gpus(2, program) == [[1] * 4] * 2


def test_dropped_communicators_unpin_their_memory(xp, monkeypatch):
    from tests.standin.simulated import transfers

    def program(comm):
        registered = []
        for _ in range(4):
            in_place(comm.split(0).allreduce, xp.ones(4, "f4")).get()
            for rank in range(2):  # a collection does nothing while another thread's runs
                comm.barrier()
                if comm.rank == rank:
                    gc.collect()
            comm.barrier()
            registered.append(
                sum(one.allocated is None for one in transfers._pinned.copy().values())
            )
            comm.barrier()
        return registered

    monkeypatch.setenv("HPCAI_REACH", "0")
    registered, _ = run_on_gpus(2, program)
    assert registered[-1] <= registered[1]


@pytest.mark.parametrize("dtype", ["f2", bfloat16, "f4", "f8"])
@pytest.mark.parametrize("op", ["max", "min"])
def test_nccl_orders_nan_and_signed_zeros(xp, dtype, op):
    by_rank = [[np.nan, 1, 0.0, -0.0, -np.inf, -2], [1, -np.nan, -0.0, 0.0, np.inf, -3]]
    expected = [np.nan, np.nan, 0.0, 0.0, np.inf, -2]
    if op == "min":
        expected = [np.nan, np.nan, -0.0, -0.0, -np.inf, -3]

    def program(comm):
        x = xp.asarray(np.array(by_rank[comm.rank], dtype))
        return in_place(comm.allreduce, x, op, algorithm="nccl").get().tobytes()

    assert run_on_gpus(2, program) == [np.array(expected, dtype).tobytes()] * 2


@pytest.mark.parametrize("is_profiled", [False, True])
def test_calls_have_nvtx_ranges_only_under_nsight(xp, monkeypatch, is_profiled):
    monkeypatch.setenv("NVTX_INJECTION64_PATH", "library" * is_profiled)
    monkeypatch.setattr(xp.cuda, "nvtx", nvtx := MagicMock())
    run_on_gpus(2, lambda comm: [comm.broadcast(xp.ones(2)).size for _ in range(2)])
    pushed = [call.args for call in nvtx.RangePush.mock_calls]
    assert pushed == [("hpcai broadcast",)] * 4 * is_profiled
    assert len(nvtx.RangePop.mock_calls) == len(pushed)


def test_without_the_kernels_the_error_names_the_rebuild(xp, monkeypatch):
    monkeypatch.setattr(native, "_native", None)
    with pytest.raises(UsageError, match="expected hpcai's native kernels.*reinstall"):
        threads.run(2, lambda comm: in_place(comm.allreduce, xp.ones(2)))


def test_a_failed_launch_is_cudas_error_and_closes_the_communicator(xp, monkeypatch):
    def program(comm):
        x = in_place(comm.allreduce, xp.ones(2))
        comm.barrier()
        error = xp.cuda.runtime.CUDARuntimeError(700)
        monkeypatch.setattr(
            "tests.standin.simulated.driver.launchKernel", MagicMock(side_effect=error)
        )
        with pytest.raises(xp.cuda.runtime.CUDARuntimeError, match="cudaErrorIllegalAddress"):
            comm.allreduce(x)
        with pytest.raises(UsageError, match="ended allreduce half-way"):
            comm.allreduce(x)

    run_on_gpus(2, program)


def test_a_list_of_gradients_is_uploaded_again_only_if_it_has_changed(xp):
    def program(comm):
        reducer = hpcai.GradientReducer(comm)
        gradients = [xp.ones(n, "f4") for n in (5, 70)]
        uploads = []
        for step in range(4):
            if step == 3:
                gradients[1] = xp.full(70, 3, "f4")
            with device.calls() as calls:
                reducer.mean(gradients)
            uploads.append(sum(call.kind == "to device" for call in calls))
        return uploads[1:], gradients[1].tolist()

    assert run_on_gpus(1, program) == [([0, 0, 2], [3] * 70)]


@pytest.mark.parametrize("sizes", [[2, 2], [4, 4, 4], [3, 2], [4, 1, 2], [2] * 5])
@pytest.mark.parametrize("algorithm", ["hierarchical", "halving_doubling", "short"])
@pytest.mark.parametrize("kind", KINDS)
def test_the_ranks_of_a_node_name_the_same_memory_in_their_steps_there(sizes, algorithm, kind):
    """A kernel finds the others' arrays at its own offset, and no meeting compares them."""
    layout = NodeLayout.of_sizes(sizes)
    for n in (layout.size, (100 if algorithm == "short" else 300_000) * layout.size):
        for widens in (False, "reduce" in kind):
            call = Call(kind, n, 2, widens, root=1)
            for ranks in layout.nodes:
                pacing = schedules.DEVICE_PACING
                built = [
                    table.build(layout, r, call, algorithm, pacing, opens=False) for r in ranks
                ]
                spans = [
                    [step.span for step in one.steps if isinstance(step, OnNode)] for one in built
                ]
                in_arrays = {
                    tuple(span if span.buffer == 0 else span.nbytes for span in own)
                    for own in spans
                }
                assert len(in_arrays) == 1
