"""GPU arrays between processes: by IPC, through the host if a driver refuses, and the messages
about that.
"""

import threading
import time
import weakref

import numpy as np
import pytest

from hpcai.comm import threads
from hpcai.comm.gpu import peers
from hpcai.comm.watchdog import streams
from hpcai.comm.watchdog.background import Background
from hpcai.errors import StallError
from tests.support import device
from tests.support.comm.gpu_ranks import all_are_right, needs_kernels
from tests.support.command import needs_mpirun, run
from tests.support.device import only_standin

pytestmark = pytest.mark.slow


@pytest.mark.promise
@pytest.mark.mpi
@needs_kernels
@pytest.mark.parametrize("per_node", ["", "2"])
def test_processes_address_each_other_s_gpus(comm, monkeypatch, per_node):
    monkeypatch.setenv("HPCAI_RANKS_PER_NODE", per_node)
    monkeypatch.setattr(peers, "SEGMENT_BYTES", 6000)
    part = comm.split(0)
    assert all_are_right(part) or part.size % 2  # the last rank may be alone on its node
    assert len(part.layout.nodes) == (-(-part.size // 2) if per_node else 1)


@pytest.mark.mpi
@needs_kernels
def test_background_calls_wait_for_earlier_gpu_work(comm):
    """And what is given after `wait` waits for them. Nothing else synchronizes here."""
    xp = device.library("cupy")
    carrier = Background()
    for i in range(20):
        x = xp.zeros(1000, np.float32)
        x += comm.rank + i
        carrier.start(comm.allreduce, x)
        carrier.wait()
        x *= 2
        assert (x.get() == 2 * sum(rank + i for rank in range(comm.size))).all()


@only_standin
def test_arrays_that_a_background_still_uses_keep_their_memory():
    """Though the thread that gave them has dropped them, and makes new ones."""
    xp = device.library("cupy")
    carrier = Background()
    called = threading.Event()

    def add(x):
        x += 1  # which the GPU does late

    xp.cuda.get_current_stream().synchronize()
    carrier.start(add, xp.zeros(1000, np.float32))
    carrier.start(called.set)
    called.wait()
    new = xp.zeros(1000, np.float32)
    xp.cuda.get_current_stream().synchronize()
    carrier.wait()
    assert not new.get().any()


@only_standin
def test_work_after_an_error_follows_the_gpu_work_of_abandoned_calls():
    xp = device.library("cupy")
    carrier = Background()
    x = xp.zeros(1000, np.float32)
    xp.cuda.get_current_stream().synchronize()
    carrier.start(x.fill, 1)
    carrier.abandon(ValueError())
    assert x.get().all()


FAULTS = {
    "ipc_open": "mapping of buffer object failed",
    "ipc_event": "mapping of buffer object failed",
    "event_invalid": "invalid resource handle",
    "event_lost:1": "did not end a proof of events between ranks within 0.3 s",
    "malloc:5000000": "out of memory",
    "host_register,ipc_open": "mapping of buffer object failed",
}


@pytest.mark.mpi
@needs_kernels
@only_standin
@pytest.mark.parametrize("fault", FAULTS)
def test_if_a_driver_refuses_arrays_go_through_the_host_with_one_warning(
    comm, fault, monkeypatch, capfd
):
    monkeypatch.setenv("STANDIN_FAULTS", fault)
    monkeypatch.setattr(peers, "PROOF_S", 0.3)
    from hpcai.comm.gpu import device as gpu_device

    gpu_device.log.notice_once.cache_clear()
    part = comm.split(0)
    all_are_right(part)
    all_are_right(part.split(0))
    lines = capfd.readouterr().err.splitlines()
    assert len(lines) == (comm.transport.ranks[comm.rank] == 0 and comm.size > 1)
    assert all("arrays go through the hosts" in line and FAULTS[fault] in line for line in lines)


LOST = """
import sys
sys.path.insert(0, {standin!r})
import cupy, hpcai
comm = hpcai.init()
x = cupy.ones(5, "f4")
for _ in range(9):
    comm.allreduce(x)
print(x.get())  # where no time limit is
"""


@needs_mpirun
@needs_kernels
@only_standin
def test_an_event_that_is_lost_later_ends_the_job_with_a_line():
    code, _, stderr = run(
        2,
        program=("-c", LOST.format(standin=device.STANDIN)),
        HPCAI_TIMEOUT_S="2",
        STANDIN_FAULTS="event_lost",
    )
    assert code == 1
    assert "StallError: the GPU of rank" in stderr
    assert "did not end allreduce within 2 s" in stderr


DEAD = """
import os, signal, sys
sys.path.insert(0, {standin!r})
import cupy, hpcai
comm = hpcai.init()
x = cupy.ones(5, "f4")
for i in range(9):
    if comm.rank == 1 and i == 5:
        os.kill(os.getpid(), signal.SIGKILL)
    comm.allreduce(x)
"""


@needs_mpirun
@needs_kernels
@only_standin
def test_a_rank_that_ends_ends_the_job():
    code, _, _ = run(2, program=("-c", DEAD.format(standin=device.STANDIN)))
    assert code != 0


QUEUED_AT_EXIT = """
import atexit, os, sys
atexit.register(lambda: os.write(1, b"pending " if work.is_pending else b"finished "))  # runs last
sys.path.insert(0, {standin!r})
import cupy, hpcai
{start}
x = cupy.ones(5, "f4")
comm.allreduce(x).get()
comm.allreduce(x)
work = comm.dispatch.device.executor.last_work
assert work.is_pending
"""

STARTS = {
    "own job": "comm = hpcai.init()",
    "guest": "from mpi4py import MPI; comm = hpcai.init(MPI.COMM_WORLD)",
}


@needs_mpirun
@needs_kernels
@only_standin
@pytest.mark.parametrize("role", STARTS)
def test_a_process_waits_at_its_exit_for_queued_work(role):
    """That work reads the other rank's memory, which goes with that rank's process."""
    program = QUEUED_AT_EXIT.format(standin=device.STANDIN, start=STARTS[role])
    code, stdout, stderr = run(2, program=("-c", program), STANDIN_LATE_S="1000")
    assert code == 0, stderr
    assert stdout.split() == ["finished"] * 2


@only_standin
def test_memory_is_kept_for_the_default_stream_of_another_thread(monkeypatch):
    """All per-thread default streams have one handle, but do not wait for each other."""
    xp = device.library("cupy")
    monkeypatch.setattr(xp.cuda.machine, "LATE_S", 1000.0)
    with xp.cuda.Stream.ptds:
        x = xp.empty(4, np.float32)
        last_use = streams.LastUse(x)

    def fill(x, last_use):
        with xp.cuda.Stream.ptds, last_use:
            x.fill(1)

    thread = threading.Thread(target=fill, args=(x, last_use))
    thread.start()
    thread.join()
    kept = weakref.ref(x)
    del x, last_use
    assert kept() is not None
    xp.cuda.Device().synchronize()
    streams.run_cleanups()
    assert kept() is None


@only_standin
def test_a_forgotten_synchronisation_shows(monkeypatch):
    """The stand-in's work is late: who reads without waiting finds what was there before."""
    xp = device.library("cupy")
    from tests.standin.simulated import machine, memory

    x = xp.zeros(1000, np.uint8)
    xp.cuda.get_current_stream().synchronize()
    monkeypatch.setattr(machine, "LATE_S", 1000.0)
    x += 1
    assert memory.bytes_at(x.data.ptr, 1000).sum() < 1000
    assert x.get().sum() == 1000


@only_standin
def test_a_gpu_that_does_not_end_is_an_error_after_the_limit(monkeypatch):
    xp = device.library("cupy")
    monkeypatch.setenv("STANDIN_FAULTS", "event_lost:1")

    def program(comm):
        comm.transport.timeout_s = 0.05
        event = xp.cuda.Event(disable_timing=True, interprocess=True)
        event.record()
        with pytest.raises(StallError, match="the GPU of rank 0 did not end a proof within 0.05 s"):
            streams.synchronize(event, comm.transport, "a proof")

    threads.run(1, program)


@device.only_standin
def test_the_stand_in_runs_again_after_a_test_has_held_it_back(monkeypatch):
    cuda = device.library("cupy").cuda
    event = cuda.Event()
    with monkeypatch.context() as patch:
        patch.setattr(cuda.machine, "LATE_S", 1000.0)
        event.record()
        time.sleep(0.05)  # lets the stand-in's thread see the long delay
        assert not event.done
    deadline = time.monotonic() + 100
    while not event.done and time.monotonic() < deadline:
        time.sleep(0.001)
    assert event.done
