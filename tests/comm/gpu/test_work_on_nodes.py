"""GPUs on several nodes get their own plans, with few copies, waits and Python calls."""

import functools
import threading

import numpy as np
import pytest

import hpcai
from bench.training import gpu_nodes
from hpcai.comm.base import tuning_cache
from hpcai.comm.executors import cost_model
from hpcai.comm.gpu.device import device_of
from hpcai.doctor import tuning
from hpcai.train import buckets
from tests.support import device
from tests.support.comm.executor import let_threads_take_gpus, run_on_gpus
from tests.support.command import needs_mpirun

pytestmark = [pytest.mark.slow, device.only_standin]


@pytest.fixture
def xp(monkeypatch, tmp_path):
    monkeypatch.setenv("HPCAI_CACHE", str(tmp_path))
    monkeypatch.setenv("HPCAI_RANKS_PER_NODE", "2")
    let_threads_take_gpus(monkeypatch)
    return device.library("cupy")


@pytest.mark.parametrize("shift_of_rank_1", [0, 3])
def test_a_symmetric_array_is_summed_where_it_lies_if_its_nodes_offsets_agree(xp, shift_of_rank_1):
    def program(comm):
        start = 5 + shift_of_rank_1 * (comm.rank == 1)
        whole = comm.symmetric_empty(40_010, np.float32, xp)
        whole.set(np.full(whole.size, comm.rank, np.float32))
        with device.calls() as calls:
            comm.allreduce(whole[start : start + 40_000], algorithm="hierarchical")
        assert whole.tolist() == [comm.rank] * start + [10] * 40_000 + [comm.rank] * (10 - start)
        return any(call[:2] == (threading.get_ident(), "on device") for call in calls)

    assert run_on_gpus(5, program) == [bool(shift_of_rank_1)] * 2 + [False] * 3


def test_buckets_follow_the_costs_that_tuning_has_measured(xp, monkeypatch):
    def mebibytes(comm, library):
        return buckets.choose_size(comm, True, None, library) >> 20

    assert run_on_gpus(4, mebibytes, np) == [4] * 4
    assert run_on_gpus(4, mebibytes, xp) == [16] * 4
    monkeypatch.setattr(tuning, "measure", lambda *_: [(8, "auto", 1.0)])
    monkeypatch.setattr(tuning, "measure_seconds", lambda comm, call, count: call() or 1e-7)
    run_on_gpus(2, tuning.tune_gpus, 8)
    assert run_on_gpus(4, mebibytes, xp) == [8] * 4
    hardware, _ = run_on_gpus(2, lambda comm: device_of(comm, xp).hardware)
    for damaged in ("fast", -1, float("nan")):
        tuning_cache.write(cost_model.GPU_FILE, {hardware: {"wait_s": damaged}})
        assert cost_model.load_gpu_costs(hardware) == cost_model.GpuCosts()


def test_a_repeated_mean_takes_no_python_call_for_each_array_but_sees_changes(xp):
    def program(comm):
        counts = []
        for arrays in (2, 40):
            reducer = hpcai.GradientReducer(comm)
            grads = reducer.mean([xp.full(80 // arrays, comm.rank, "f4") for _ in range(arrays)])
            counts.append(gpu_nodes.python_calls_of(functools.partial(reducer.mean, grads)))
            assert grads[-1][0] == 0.5
        assert counts[1] < counts[0] + 20
        for other in (
            xp.ones(3, "f4"),
            xp.ones(2),
            np.ones(2, "f4"),
            xp.broadcast_to(grads[1][0], (2,)),
        ):
            with pytest.raises(hpcai.errors.UsageError, match=r"grads\[0\]"):
                reducer.mean([other, *grads[1:]])

    run_on_gpus(2, program)


@needs_mpirun
@pytest.mark.parametrize("way", gpu_nodes.WAYS)
def test_a_step_in_fp8_on_16_gpus(way):
    *_, mean, _, step = (row.split("|")[3:] for row in gpu_nodes.count_on_nodes(way).splitlines())
    kernels, copies, _, waits = map(int, step[:4])
    assert kernels + copies <= 300
    assert waits <= (1 if way == "NCCL" else 13)
    assert int(mean[3]) == (0 if way == "NCCL" else 6)  # waits: 2 for the verdict, and 4 rounds
    assert int(mean[4]) <= 150
    assert int(mean[5]) <= (5 if way == "NCCL" else 9)
