"""Which way GPU arrays take, and what the user is told about it."""

import threading

import numpy as np
import pytest

import hpcai
from hpcai.comm import threads
from hpcai.comm.gpu import memory, mpi_aware, peers, winners
from hpcai.comm.gpu.actions import STREAM
from hpcai.comm.gpu.device import device_of
from hpcai.comm.transport.threads import ThreadTransport
from hpcai.common import log
from hpcai.common.xp import bfloat16
from hpcai.doctor import trial_job, tuning
from hpcai.ops.gpu import collective_launches, launches
from tests.support import device
from tests.support.collectives import in_place
from tests.support.comm.actions import decoded
from tests.support.comm.executor import KINDS, assert_as_on_cpu, let_threads_take_gpus, run_on_gpus

pytestmark = [pytest.mark.slow, device.only_standin]


@pytest.fixture
def xp(monkeypatch, tmp_path):
    monkeypatch.setenv("HPCAI_CACHE", str(tmp_path))
    log.notice_once.cache_clear()
    return device.library("cupy")


def bytes_of(what, call):
    """Return the bytes of this thread's CUDA calls of a kind or a name."""
    with device.calls() as calls:
        call()
    return sum(one.nbytes for one in calls if one.thread == threading.get_ident() and what in one)


def test_without_ipc_mpi_gets_gpu_addresses_only_between_nodes(xp, monkeypatch):
    let_threads_take_gpus(monkeypatch)
    monkeypatch.setenv("STANDIN_FAULTS", "aware,no_peer")
    monkeypatch.setenv("HPCAI_RANKS_PER_NODE", "2")
    send = ThreadTransport.send
    pairs = set()

    def recording(transport, x, to, *more):
        if isinstance(x, memory.DeviceBytes):
            pairs.add((transport.ranks[transport.rank] // 2, transport.ranks[to] // 2))
        return send(transport, x, to, *more)

    def program(comm):
        for part in (comm, comm.split_by_node()):
            for kind in KINDS:
                assert_as_on_cpu(part, kind, 900, np.float32)

    monkeypatch.setattr(ThreadTransport, "send", recording)
    run_on_gpus(4, program)
    assert pairs == {(0, 1), (1, 0)}


@pytest.mark.parametrize("per_node", ["2", "4"])
def test_without_ipc_int8_copies_less_to_the_host_than_no_compression(xp, monkeypatch, per_node):
    monkeypatch.setenv("STANDIN_FAULTS", "no_peer")
    monkeypatch.setenv("HPCAI_RANKS_PER_NODE", per_node)

    def program(comm, name):
        reducer = hpcai.GradientReducer(comm, name)
        return bytes_of("to host", lambda: reducer.mean(xp.ones(1 << 15, np.float32)))

    assert sum(run_on_gpus(4, program, "int8")) < 0.8 * sum(run_on_gpus(4, program, "none"))


def test_a_trial_keeps_the_jobs_binding_to_gpus():
    job = {"SLURM_TRES_BIND": "gres/gpu:per_task:1", "SLURM_GPUS_PER_TASK": "1"}
    kept = trial_job.environment(trial_job.launcher.SRUN.name, ["a"], job)
    assert kept.items() >= job.items()


@pytest.mark.parametrize("visible, used, notices", [(4, 1, 1), (2, 1, 1), (4, 3, 0), (2, 2, 0)])
def test_ranks_that_leave_gpus_idle_are_told_once(xp, monkeypatch, capfd, visible, used, notices):
    def program(comm):
        xp.cuda.Device(comm.rank % used).use()
        for part in (comm, comm.split(0), comm.split(comm.rank % 2)):
            part.allreduce(xp.ones(1, np.float32))

    monkeypatch.setattr(xp.cuda.machine, "devices", visible)
    threads.run(3, program)
    assert capfd.readouterr().err.count(f"split_by_node().rank % {visible}).use()") == notices


@pytest.mark.parametrize("by_message", [False, True])
@pytest.mark.parametrize("per_node, setting, notices", [("1", "", 1), ("1", "0", 0), ("2", "", 0)])
def test_traffic_through_the_hosts_is_told_once(
    xp, monkeypatch, capfd, per_node, setting, notices, by_message
):
    def program(comm):
        for x in (xp.ones(1, np.float32), xp.ones(2, np.float32)):
            if not by_message:
                comm.allreduce(x)
            elif comm.rank:
                comm.recv(x, 0)
            else:
                comm.isend(x, 1).wait()

    monkeypatch.setattr(mpi_aware, "_is_plain_mpi", lambda transport: True)
    monkeypatch.setattr(mpi_aware, "_is_claimed", lambda transport: False)
    monkeypatch.setenv("HPCAI_RANKS_PER_NODE", per_node)
    monkeypatch.setenv("HPCAI_GPU_MPI", setting)
    run_on_gpus(2, program)
    assert capfd.readouterr().err.count("start `hpcai doctor --tune`") == notices


@device.only_standin
def test_compression_on_one_node_stays_on_the_gpus(xp):
    with device.calls() as calls:
        run_on_gpus(3, lambda comm: hpcai.GradientReducer(comm, "int8").mean(xp.ones(50_000, "f4")))
    assert max(call.nbytes for call in calls if call.kind in ("to host", "to device")) < 1000


def test_a_variable_gives_nccl_the_gpu_arrays_and_bf16_in_two_bytes(xp, monkeypatch, capfd):
    def program(comm):
        assert in_place(comm.allreduce, np.ones(3)).tolist() == [2] * 3
        x = xp.asarray(np.full(70_000, comm.rank, bfloat16))
        nbytes = bytes_of("nccl_allreduce", lambda: hpcai.GradientReducer(comm).mean(x))
        assert (x.get() == 0.5).all()
        return nbytes // x.size

    monkeypatch.setenv("HPCAI_ALGORITHM", "nccl")
    assert run_on_gpus(2, program) == [2, 2]
    assert threads.run(2, program) == [0, 0]  # on one GPU
    assert capfd.readouterr().err.count("NCCL is not used: rank 0: NCCL_ERROR") == 1


def test_later_jobs_take_the_algorithm_that_tuning_found_for_each_size(xp, monkeypatch):
    measure = tuning.measure

    def made_up(*arguments):
        for nbytes, name, _ in measure(*arguments):
            yield nbytes, name, 100 if name == "nccl" else nbytes

    def program(comm, n):
        comm.allreduce(xp.ones(n, np.float32))  # a new communicator of NCCL makes a trial call
        return bytes_of("nccl_allreduce", lambda: in_place(comm.allreduce, xp.ones(n, np.float32)))

    monkeypatch.setattr(tuning, "measure", made_up)
    monkeypatch.setattr(tuning, "TURN_S", 0)
    monkeypatch.setattr(tuning, "LONGEST_S", np.inf)
    assert run_on_gpus(2, tuning.tune_gpus, 512) == [0, 0]
    assert [run_on_gpus(2, program, n)[1] for n in (45, 46, 300, 400)] == [0, 184, 1200, 0]
    assert run_on_gpus(3, program, 300) == [0] * 3


def test_nccl_by_tuning_still_rounds_bf16_once(xp):
    def program(comm):
        device_of(comm, xp).winners = {8: "nccl"}
        return in_place(
            comm.allreduce, xp.asarray(np.array([(256, 1, -256)[comm.rank]], bfloat16))
        ).get()

    assert run_on_gpus(3, program) == [1] * 3


def test_a_tuned_algorithm_that_is_not_possible_is_left_out(xp, monkeypatch):
    def program(comm):
        return device_of(comm, xp).winners

    key, _ = threads.run(2, lambda comm: device_of(comm, xp).key)
    winners.save(key, {8: "mpi", 64: "unknown", 512: "ring"})
    assert threads.run(2, program) == [{8: "auto", 64: "auto", 512: "ring"}] * 2
    monkeypatch.setattr(winners.ulfm, "enabled", lambda: True)
    assert winners.load(key, threads.alone().transport, True) == {}


def test_a_fold_between_gpus_takes_few_blocks_and_a_local_one_takes_all(xp, monkeypatch):
    monkeypatch.setattr(launches, "_resident_blocks", lambda *_: 1056)
    fold = 1 << 30, bfloat16, "sum", 1
    assert collective_launches.fold_ranks(0, 4, range(4), 0, *fold).configured(xp)[1] == 64
    assert collective_launches.fold_pair(0, 0, 0, *fold).configured(xp)[1] == 1056


def test_only_the_first_and_last_copies_are_on_the_stream_of_the_folds(xp, monkeypatch):
    def program(comm):
        assert_as_on_cpu(comm, "allreduce", 300, np.float32)
        (plan,) = comm.dispatch.device.executor._lists.values()
        return " ".join(
            "fold" if name == "LAUNCH" else "copy" if operands[-1] == STREAM else "aside"
            for name, operands in decoded(plan.routine)
            if name in ("LAUNCH", "COPY")
        )

    monkeypatch.setattr(peers, "SEGMENT_BYTES", 800)
    assert run_on_gpus(2, program) == ["copy aside fold aside aside fold aside fold copy"] * 2
