"""A history in which a GPU hangs. Some waits change no result, and only turn that into an error."""

from __future__ import annotations

import gc
import threading
from typing import Any
from unittest.mock import MagicMock

import numpy as np
import pytest

from hpcai.comm import threads
from hpcai.comm.gpu import nccl, peers
from hpcai.comm.watchdog import streams
from hpcai.errors import StallError
from tests.standin.simulated import machine
from tests.standin.simulated.nccl import REMOTE_ERROR

TIMEOUT_S = 0.05

CLEANUP_PASSES = 3
"""A cleanup may release an object that has a cleanup of its own."""


def check(cupy: Any) -> None:
    """Raises: AssertionError if the watchdog, or a host that waits for the GPU, misses the hang."""
    # Freeing what earlier histories have left waits for the GPU, which only the watchdog would end.
    gc.collect()
    machine.drain()
    for _ in range(CLEANUP_PASSES):
        streams.run_cleanups()
        gc.collect()
    has_recovered = threading.Event()

    def program(comm: Any) -> None:
        comm.limit_waits(TIMEOUT_S)
        x = cupy.ones(4, np.float32)
        last_event = cupy.cuda.Event()
        gpus = peers.Peers(comm.transport, cupy, np.zeros((3, 1), np.int64), last_event)
        machine.launch_queue().give(has_recovered.is_set)
        last_event.record()
        with pytest.raises(StallError, match="its last collective"):
            gpus._give_back([])  # cudaFree would wait too, but forever
        comm.send(x, 0)
        with pytest.raises(StallError, match="did not end a receive"):
            comm.receive(np.empty(4, np.float32), 0).wait()
        for (work,), _ in streams._watched.add.call_args_list:
            work.since -= 2 * streams.WATCH_INTERVAL_S
            assert work.is_late()
        _start_failing_nccl(comm, cupy, has_recovered)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(streams, "_watched", MagicMock())  # the watching thread would end the job
        try:
            threads.run(1, program)
        finally:
            has_recovered.set()
            machine.drain()


def _start_failing_nccl(comm: Any, cupy: Any, has_recovered: threading.Event) -> None:
    """NCCL's first kernel hangs, and only a later poll tells why. It must then be refused."""
    library = nccl._library(cupy)
    communicator = MagicMock()
    communicator.allReduce = lambda *_: machine.launch_queue().give(has_recovered.is_set)
    communicator.check_async_error.side_effect = [None, library.NcclError(REMOTE_ERROR)]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(library, "NcclCommunicator", lambda *_: communicator)
        patch.setattr(nccl, "_idle", {})  # an earlier test's communicator would be reused
        with pytest.raises(peers.GpuSetupError, match="REMOTE_ERROR"):
            nccl.OwnCarrier(comm.transport, cupy)
