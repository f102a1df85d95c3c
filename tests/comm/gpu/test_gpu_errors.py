"""CUDA errors are raised as such and not as stalls; threads on several GPUs enable peer access or
go through the host.
"""

import contextlib
import gc
import importlib
import weakref
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from types import SimpleNamespace
from unittest.mock import MagicMock, call

import numpy as np
import pytest

from hpcai import ops
from hpcai.comm import threads
from hpcai.comm.gpu import memory, messages, peers
from hpcai.comm.transport.mpi import ulfm
from hpcai.comm.watchdog import streams
from hpcai.comm.watchdog.background import Background
from hpcai.common.xp import copy_into
from hpcai.errors import UsageError
from hpcai.ops.gpu import libraries
from tests.standin.simulated import capture
from tests.support import device
from tests.support.collectives import in_place
from tests.support.comm.gpu_ranks import all_are_right, needs_kernels

pytestmark = [device.only_standin, pytest.mark.slow]


@pytest.fixture
def xp(monkeypatch):
    """The stand-in with three GPUs.

    The watchdog thread sees no work, so that planted errors stay in the test.
    """
    xp = device.library("cupy")
    monkeypatch.setattr(streams, "_watched", MagicMock())
    for name, value in (("devices", 3), ("peer_access", set()), ("errors", [])):
        monkeypatch.setattr(xp.cuda.machine, name, value)
    yield xp
    xp.cuda.Device(0).use()


def watch(work):
    with work.watching("allreduce"):
        pass


@pytest.mark.parametrize("kind", ["event", "stream", "handle"])
def test_queries_tell_pending_finished_and_failed_work_apart(xp, kind):
    stream = xp.cuda.Stream(non_blocking=True)
    with xp.cuda.machine.turn:  # holds the GPU back
        event = stream.record()
        work = {
            "event": event,
            "stream": stream,
            "handle": peers._Query(xp.cuda.runtime, event.ptr),
        }[kind]
        assert not streams.is_done(work)
    stream.synchronize()
    assert streams.is_done(work)
    xp.cuda.machine.errors.append(xp.cuda.runtime.CUDARuntimeError(700))
    assert (event.done, stream.done) == (False, False)  # as in cupy
    with pytest.raises(xp.cuda.runtime.CUDARuntimeError, match="cudaErrorIllegalAddress"):
        threads.run(1, lambda comm: streams.synchronize(work, comm.transport, "allreduce", 1.0))


def test_an_event_that_does_not_exist_is_an_error(xp):
    assert xp.cuda.runtime.eventQuery(0) == 400
    with pytest.raises(xp.cuda.runtime.CUDARuntimeError, match="cudaErrorInvalidResourceHandle"):
        streams.is_done(peers._Query(xp.cuda.runtime, 0))


def test_the_watchdog_raises_an_error_before_the_limit_and_polls_only_pending_work_on_its_gpu(
    xp, monkeypatch
):
    with xp.cuda.Device(2):
        finished, failing = (
            streams.WatchedWork(SimpleNamespace(timeout_s=1e9), xp.cuda.Event()) for _ in range(2)
        )
        watch(finished)
        finished.event.synchronize()
        monkeypatch.setattr(xp.cuda.machine, "LATE_S", 1e9)
        watch(failing)
    xp.cuda.machine.errors.append(xp.cuda.runtime.CUDARuntimeError(700))
    assert not finished.is_late()
    with pytest.raises(xp.cuda.runtime.CUDARuntimeError, match="cudaErrorIllegalAddress"):
        failing.is_late()
    assert xp.cuda.get_device_id() == 2


@pytest.mark.parametrize("is_pending, has_driver", [(False, False), (True, True), (True, False)])
def test_the_watcher_spoils_no_capture_of_a_graph(xp, monkeypatch, is_pending, has_driver):
    monkeypatch.setattr(libraries, "driver", lambda: has_driver and capture)
    monkeypatch.setattr(xp.cuda.machine, "LATE_S", 1e9)
    work = streams.WatchedWork(SimpleNamespace(timeout_s=1e9), xp.cuda.Event())
    watch(work)
    if not is_pending:
        xp.cuda.Device().synchronize()
    outcome = contextlib.nullcontext()
    if is_pending and not has_driver:  # shows that the simulated GPU has the rule
        outcome = pytest.raises(RuntimeError, match="cudaErrorStreamCaptureInvalidated")
    with outcome, capture.capturing(), ThreadPoolExecutor() as watcher:
        assert not watcher.submit(work.is_late).result()


def test_a_background_call_spoils_no_capture_of_a_graph(xp, monkeypatch):
    monkeypatch.setattr(libraries, "driver", lambda: capture)
    x = xp.asarray(np.ones(1))
    background = Background()
    with capture.capturing():
        background.start(lambda x: xp.cuda.get_current_stream().synchronize(), x)
        background.wait()


@needs_kernels
@pytest.mark.parametrize("fault", ["", "no_peer"])
def test_threads_on_several_gpus(xp, monkeypatch, fault):
    """Ranks 0 and 2 share a GPU, so one of them finds peer access already enabled."""
    monkeypatch.setenv("STANDIN_FAULTS", fault)

    def program(comm):
        xp.cuda.Device(comm.rank % 2).use()
        return all_are_right(comm), comm.dispatch.device.why

    assert (
        threads.run(3, program)
        == [(False, "rank 0: GPU 0 has no peer access to GPU 1") if fault else (True, "")] * 3
    )
    assert xp.cuda.machine.peer_access == (set() if fault else {(0, 1), (1, 0)})


def test_a_kernel_on_an_array_of_another_gpu_needs_peer_access(xp, monkeypatch):
    with xp.cuda.Device(1) as other:
        x = xp.full(5, 2, np.float32)
        other.synchronize()
    monkeypatch.setenv("STANDIN_FAULTS", "no_peer")
    with pytest.raises(
        ValueError, match="expected arrays on the current GPU 0 or a peer of it, got one on GPU 1"
    ):
        ops.fold_into(xp.ones(5, np.float32), x, "sum")
    monkeypatch.delenv("STANDIN_FAULTS")
    assert ops.fold_into(xp.ones(5, np.float32), x, "sum").tolist() == [3.0] * 5


def test_all_ranks_raise_if_nccl_fails_to_make_an_id(xp, monkeypatch):
    nccl = importlib.import_module("cupy.cuda.nccl")
    monkeypatch.setattr(nccl, "get_unique_id", MagicMock(side_effect=nccl.NcclError(2)))

    def program(comm):
        with pytest.raises(UsageError, match="rank 0: NCCL_ERROR_SYSTEM_ERROR"):
            comm.allreduce(xp.ones(3), algorithm="nccl")

    threads.run(2, program)


def test_a_copy_into_a_strided_host_array(xp):
    x = xp.ones(2)
    out = np.zeros(4)
    with pytest.raises(RuntimeError, match="contiguous"):
        x.get(out=out[::2])
    copy_into(out[::2], x)
    assert out.tolist() == [1, 0, 1, 0]


@needs_kernels
def test_the_events_of_a_dropped_communicator_last_until_all_ranks_have_dropped_it(xp):
    """A slower rank may not have queued its last wait for them yet."""

    def program(comm):
        part = comm.split(0)
        in_place(part.allreduce, xp.asarray(np.ones(4, np.float32))).get()
        finished = weakref.ref(part.dispatch.device.peers.finished.own)
        for turn in range(2):
            comm.barrier()
            if comm.rank == turn:
                del part
                gc.collect()
                streams.run_cleanups()
            comm.barrier()
            if (turn, comm.rank) == (0, 1):
                xp.cuda.runtime.streamWaitEvent(0, *part.dispatch.device.peers.finished.others)
        if comm.rank == 0:
            streams.run_cleanups()
        comm.barrier()
        return finished()

    assert threads.run(2, program) == [None, None]


def test_memory_stays_mapped_while_a_kernel_may_use_it():
    cuda = MagicMock()
    finished = SimpleNamespace(done=False)
    blocks = {1: peers.GpuBlock([1 << 22], 0, None, mapped=[1 << 21])}
    release = partial(peers._release, cuda, np.zeros(1), 0, finished, blocks, [], None)
    assert not release()
    assert not cuda.mock_calls
    finished.done = True
    assert release()
    assert cuda.mock_calls == [call.ipcCloseMemHandle(1 << 21), call.free(1 << 22)]


@needs_kernels
def test_where_ranks_outlive_each_other_no_gpu_waits_for_another(xp, monkeypatch):
    monkeypatch.setenv(ulfm.ENABLED, "1")

    def program(comm):
        total = in_place(comm.allreduce, xp.asarray(np.ones(2, np.float32))).get().tolist()
        return total, comm.dispatch.device.peers, comm.gpu_messages.way_to(1 - comm.rank)

    assert threads.run(2, program) == [([2, 2], None, messages.PIECES)] * 2


def test_memory_for_other_ranks_may_come_from_what_cupy_has_cached(xp, monkeypatch):
    pool = xp.get_default_memory_pool()
    malloc = xp.cuda.runtime.malloc
    xp.empty(4 << 20, np.uint8)
    cached = pool.total_bytes()

    def scarce(nbytes):
        if pool.total_bytes() >= cached:
            raise xp.cuda.runtime.CUDARuntimeError(2)
        return malloc(nbytes)

    monkeypatch.setattr(xp.cuda.runtime, "malloc", scarce)
    xp.cuda.runtime.free(memory.allocate(xp, 2 << 20))
    assert pool.total_bytes() < cached


@needs_kernels
def test_a_block_is_freed_only_after_its_last_collective(xp, monkeypatch):
    monkeypatch.setattr("hpcai.comm.transport.shared_memory.pool.POOL_BYTES", 0)
    free = peers.Peers._free
    were_finished = []

    def noted(self, *arguments):
        were_finished.append(self._last_event.done)
        free(self, *arguments)

    def program(comm):
        comm.allreduce(comm.symmetric_empty(4, np.float32, xp))
        comm.symmetric_empty(2 << 20, np.float32, xp)  # too long for the dropped block

    monkeypatch.setattr(peers.Peers, "_free", noted)
    threads.run(2, program)
    assert were_finished == [True, True]
