"""NCCL's all-reduce, for ranks that are threads. As the library it refuses two ranks on one GPU."""

from __future__ import annotations

import functools
import os
import threading
from collections import defaultdict

import numpy as np

from . import calls, machine
from .memory import array_at

__all__ = ["NcclCommunicator", "NcclError", "get_unique_id"]

TYPES = {2: np.int32, 4: np.int64, 6: np.float16, 7: np.float32, 8: np.float64}
OPERATIONS = {0: np.add, 1: np.multiply, 2: np.fmax, 3: np.fmin}


class NcclError(RuntimeError):
    """As cupy's."""


class _Meeting:
    """What the ranks of a communicator share. contributions: by call and rank."""

    def __init__(self, size: int):
        self.all_here = threading.Barrier(size, timeout=60)
        self.devices: dict[int, int] = {}
        self.contributions: dict[int, dict[int, np.ndarray]] = defaultdict(dict)


_meetings: dict[bytes, _Meeting] = {}


def get_unique_id() -> bytes:
    return os.urandom(128)


class NcclCommunicator:
    """One rank of a communicator, on the thread's current device. Returns when all ranks are there."""

    def __init__(self, ndev: int, commId: bytes, rank: int):
        self._meeting = _meetings.setdefault(commId, _Meeting(ndev))
        self._size = ndev
        self._rank = rank
        self._calls = 0
        self._meeting.devices[rank] = machine.device()
        self._meeting.all_here.wait()
        if len(set(self._meeting.devices.values())) < ndev:
            raise NcclError(
                "NCCL_ERROR_INVALID_USAGE: invalid usage (run with NCCL_DEBUG=WARN for details)"
            )

    def allReduce(
        self, sendbuf: int, recvbuf: int, count: int, datatype: int, op: int, stream: int
    ) -> None:
        """Queue the reduction on a stream, which then waits for the other ranks' streams."""
        self._calls += 1
        contributions = self._meeting.contributions[self._calls]
        dtype = TYPES[datatype]

        def contribute() -> None:
            contributions[self._rank] = array_at(sendbuf, dtype, (count,)).copy()

        def reduce() -> bool:
            if len(contributions) < self._size:
                return False
            in_order = [contributions[rank] for rank in range(self._size)]
            array_at(recvbuf, dtype, (count,))[:] = functools.reduce(OPERATIONS[op], in_order)
            return True

        calls.note("kernel", "nccl_allreduce")
        queue = machine.launch_queue(stream)
        queue.give(contribute)
        queue.give(reduce)
