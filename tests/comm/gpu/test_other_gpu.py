"""Every call of the core is right for an array on a GPU that is not the current one."""

import threading

import numpy as np
import pytest

import hpcai
from hpcai import ops
from hpcai.comm import threads
from hpcai.comm.transport.mpi import requests
from hpcai.comm.watchdog.background import Background
from hpcai.common.xp import gpu_of, namespace
from hpcai.compress import cast, codec
from hpcai.compress.blockwise import blockwise
from hpcai.compress.top_k_codec import top_k
from hpcai.optim import clip
from hpcai.reduce.reducers.codec_table import by_name
from hpcai.run import exchange
from hpcai.run.tracked import arrays
from hpcai.train.builders.device import library
from hpcai.train.options.options import Options
from hpcai.train.settings import TrainingSettings
from tests.support import device
from tests.support.collectives import in_place
from tests.support.comm.executor import let_threads_take_gpus
from tests.support.nodes import on_nodes

pytestmark = [pytest.mark.slow, device.only_standin, pytest.mark.filterwarnings("error")]


def in_background(comm, x, y):
    background = Background()
    background.start(lambda: in_place(comm.allreduce, x))
    background.wait()


def in_a_ring(send, comm, x, y):
    request = send(x, (comm.rank + 1) % comm.size)
    comm.recv(y, (comm.rank - 1) % comm.size)
    request.wait()


def started_mean(comm, x, y):
    reducer = hpcai.GradientReducer(comm)
    reducer.start([x, y])
    reducer.wait()


def reduced_by(name):
    def call(comm, x, y):
        reducer = by_name(name, comm.size)
        return reducer.reduce(x[0], comm, reducer.init(x[0])).mean

    return call


def coded_by(one):
    def call(comm, x, y):
        payload, _ = codec.encode_with_feedback(one, x[0], x[1], one.init(x[0]))
        codec.add_decoded(one, y[0], payload, 1.0)
        return one.decode(payload, x[0].size)

    return call


def optimized(comm, x, y):
    optimizer = hpcai.optim.momentum()
    optimizer.update(x[0], y[0], optimizer.init(x[0]), 0, 0.5, 1.0)


CALLS = {
    "optimizer": optimized,
    "norm": lambda comm, x, y: clip.norm(x[0]),
    "logged": lambda comm, x, y: exchange._as_float("loss", x[0, 0]),
    "snapshot": lambda comm, x, y: arrays.copy_array(x, None),
    "object": lambda comm, x, y: device.off(comm.broadcast_object([x])),
    "allreduce": lambda comm, x, y: in_place(comm.allreduce, x),
    "strided": lambda comm, x, y: in_place(comm.allreduce, x[:, ::2]),
    "out": lambda comm, x, y: comm.allreduce(x, out=y),
    "out on the host": lambda comm, x, y: comm.allreduce(x, out=np.empty(x.shape, x.dtype)),
    "bytes": lambda comm, x, y: in_place(comm.allreduce, x.view("u1"), "min"),
    "bits": lambda comm, x, y: in_place(comm.allreduce, x.view("i4"), "band"),
    "ring": lambda comm, x, y: in_place(comm.allreduce, x, algorithm="ring"),
    "adopt": lambda comm, x, y: in_place(comm.allreduce, comm.adopt(x)),
    "iallreduce": lambda comm, x, y: comm.iallreduce(x).wait(),
    "background": in_background,
    "halves": lambda comm, x, y: (comm.reduce_scatter(x), in_place(comm.allgather, x))[1],
    "reduce_scatter out": lambda comm, x, y: comm.reduce_scatter(x, out=y[0]),
    "allgather out": lambda comm, x, y: comm.allgather(x[0, ::2], y[:, ::2]),
    "broadcast": lambda comm, x, y: comm.broadcast(x, 1),
    "alltoall": lambda comm, x, y: comm.alltoall(x, y),
    "reduce": lambda comm, x, y: comm.reduce(x, root=1),
    "gather": lambda comm, x, y: comm.gather(x[:, ::2]),
    "scatter": lambda comm, x, y: comm.scatter(x, out=y[0]),
    "allgatherv": lambda comm, x, y: comm.allgatherv(x[: comm.rank]),
    "alltoallv": lambda comm, x, y: comm.alltoallv(x, [1] * comm.size, out=y),
    "isend": lambda comm, x, y: in_a_ring(comm.isend, comm, x, y),
    "send": lambda comm, x, y: in_a_ring(comm.send, comm, x[:, ::2], y[:, ::2]),
    "mean": lambda comm, x, y: hpcai.GradientReducer(comm, "bf16", min_elements=0).mean(x),
    "start": started_mean,
    **{name: reduced_by(name) for name in ("int8", "int8sum", "topk:0.5")},
    "blockwise": coded_by(blockwise("int8", False, 0)),
    "cast": coded_by(cast.bf16()),
    "top_k": coded_by(top_k(0.5)),
    "operation": lambda comm, x, y: ops.fold_into(x[0], y[0], "sum"),
}


def all_calls_are_right(comm, begins_on_gpu_0):
    """The arrays' stream is late, and has work before and after each call."""
    xp = device.library("cupy")
    if begins_on_gpu_0:
        comm.allreduce(xp.ones(1, np.float32))
    gpu = xp.cuda.Device(1 + comm.rank)
    with gpu:
        xp.cuda.Stream(non_blocking=True).use()
    for name, call in CALLS.items():
        values = np.float32(np.random.default_rng(comm.rank).integers(0, 9, (2, comm.size, 16)))
        with gpu:
            both = xp.asarray(values - 1)
            both += 1
        result = call(comm, *both)
        assert xp.cuda.get_device_id() == 0
        assert namespace(result) is np or result.device == gpu, name
        with gpu_of(both):
            actual = device.off((result, both))
        np.testing.assert_equal(actual, (call(comm, *values), values), name)
    with gpu:
        xp.cuda.Stream.null.use()


@pytest.fixture(autouse=True)
def late_gpus(monkeypatch):
    machine = device.library("cupy").cuda.machine
    monkeypatch.setattr(machine, "devices", 5)
    monkeypatch.setattr(machine, "LATE_S", 5.0)


@pytest.mark.parametrize("begins_on_gpu_0", [False, True])
@pytest.mark.parametrize("is_aware", [False, True])
@pytest.mark.parametrize("reach", ["1", "0"])
@pytest.mark.parametrize("hosts", ["aa", "aab"])
def test_on_threads(hosts, reach, is_aware, begins_on_gpu_0, monkeypatch):
    monkeypatch.setenv("HPCAI_REACH", reach)
    if is_aware:
        let_threads_take_gpus(monkeypatch)
    on_nodes(hosts, lambda comm: all_calls_are_right(comm, begins_on_gpu_0))


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("faults", ["none", "ipc_open", "aware", "aware,ipc_open"])
def test_on_processes(comm, faults, monkeypatch):
    monkeypatch.setenv("STANDIN_FAULTS", faults)
    monkeypatch.setenv("HPCAI_GPU_MPI", str(int("aware" in faults)))
    monkeypatch.setenv("HPCAI_RANKS_PER_NODE", "2")
    all_calls_are_right(comm.split(0), False)


@pytest.mark.parametrize("chosen, used", [([0, 0], [0, 1]), ([3, 0], [3, 0])])
def test_training_keeps_the_gpus_that_the_program_has_chosen(chosen, used):
    def program(comm):
        device.library("cupy").cuda.Device(chosen[comm.rank]).use()
        compute = TrainingSettings.of(Options(device="cuda"))
        return library(compute, comm).cuda.get_device_id()

    assert threads.run(2, program) == used


def test_slow_work_stays_on_the_callers_gpu():
    cuda = device.library("cupy").cuda

    def program(comm):
        cuda.Device(1 + comm.rank).use()
        return comm.on_all(cuda.get_device_id, slow=True)

    assert threads.run(2, program) == [1, 2]


def test_the_thread_that_advances_messages_takes_the_gpu_of_the_latest_one():
    xp = device.library("cupy")
    polled = threading.Event()

    class Request:
        Exception = OSError

        def Get_status(self):
            self.gpu = xp.cuda.get_device_id()
            polled.set()
            return True

    def program(comm):
        with xp.cuda.Device(3):
            in_a_ring(comm.isend, comm, *xp.zeros((2, 5)))

    threads.run(2, program)
    request = Request()
    requests._progress_queue(Request).put(request)
    polled.wait(60)
    assert request.gpu == 3
