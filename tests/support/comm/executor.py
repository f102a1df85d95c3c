"""What comm/gpu/test_executor.py shares with other tests."""

import ctypes

import numpy as np
import pytest

from hpcai.comm import threads
from hpcai.comm.gpu import mpi_aware
from hpcai.comm.gpu.memory import DeviceBytes
from hpcai.comm.transport.threads import ThreadTransport
from tests.support import device
from tests.support.collectives import in_place

KINDS = ("allreduce", "reduce_scatter", "allgather", "broadcast", "alltoall")


def run_on_gpus(size, program, *arguments):
    """Run thread ranks on GPUs of their own, if there are enough: a shared default stream would
    hide missing waits.
    """
    cuda = device.library("cupy").cuda

    def on_own_gpu(comm):
        with cuda.Device(comm.rank % cuda.runtime.getDeviceCount()):
            return program(comm, *arguments)

    with pytest.MonkeyPatch.context() as patch:
        if not device.REAL:
            patch.setattr(cuda.machine, "devices", size)
        return threads.run(size, on_own_gpu)


def let_threads_take_gpus(monkeypatch):
    """Let the transport of threads read and write device addresses at once, as a CUDA-aware MPI
    does.
    """
    if device.REAL:
        pytest.skip("a host cannot read the memory of a real GPU")

    def taking_gpus(start):
        def started(transport, x, *more):
            if isinstance(x, DeviceBytes):
                x = np.frombuffer(
                    (ctypes.c_char * x.nbytes).from_address(x.__array_interface__["data"][0]),
                    np.uint8,
                )
            return start(transport, x, *more)

        return started

    monkeypatch.setenv("STANDIN_FAULTS", "aware")
    monkeypatch.setattr(mpi_aware, "takes_gpus", lambda transport: True)
    for name in ("send", "receive"):
        monkeypatch.setattr(ThreadTransport, name, taking_gpus(getattr(ThreadTransport, name)))


def values_of(comm, n, dtype):
    """Return this rank's values. Floats differ so much in size that the order of a sum shows."""
    rng = np.random.default_rng([comm.rank, n])
    if np.dtype(dtype).kind in "iu":
        return np.frombuffer(rng.bytes(n * np.dtype(dtype).itemsize), dtype).copy()
    if np.dtype(dtype).kind == "c":
        return values_of(comm, 2 * n, np.float32).view(dtype)
    return (rng.normal(size=n) * 10.0 ** rng.integers(-2, 3, n)).astype(dtype)


def called(comm, kind, x, op="mean", algorithm="auto"):
    if kind == "alltoall":
        return in_place(comm.alltoall, x[: x.size - x.size % comm.size].reshape(comm.size, -1))
    arguments = {"allgather": (), "broadcast": (comm.size - 2,)}.get(kind, (op,))
    return in_place(getattr(comm, kind), x, *arguments, algorithm=algorithm)


def assert_as_on_cpu(comm, kind, n, dtype, op="mean", algorithm="auto"):
    values = values_of(comm, n, dtype)
    result = called(comm, kind, device.library("cupy").asarray(values), op, algorithm)
    assert result.get().tobytes() == called(comm, kind, values, op, algorithm).tobytes(), (
        kind,
        n,
        dtype,
        op,
        algorithm,
    )
