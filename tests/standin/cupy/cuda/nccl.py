"""cupy.cuda.nccl, for ranks that are threads. As the library it refuses two ranks on one GPU."""

from __future__ import annotations

import functools
import os
import threading
from collections import defaultdict

import numpy as np

from . import machine, regions

available = True
TYPES = {2: np.int32, 4: np.int64, 6: np.float16, 7: np.float32, 8: np.float64}
OPERATIONS = {0: np.add, 2: np.fmax, 3: np.fmin}


class NcclError(RuntimeError):
    """As cupy's."""


class _Meeting:
    """What the ranks of a communicator share."""

    def __init__(self, size: int):
        self.all_here, self.devices = threading.Barrier(size, timeout=10), dict[int, int]()
        self.given: dict[int, dict[int, np.ndarray]] = defaultdict(dict)


_meetings: dict[bytes, _Meeting] = {}
_lock = threading.Lock()


def get_unique_id() -> bytes:
    """Return the name of a new communicator."""
    return os.urandom(128)


class NcclCommunicator:
    """One rank of a communicator, on the thread's current device. Returns when all ranks are there."""

    def __init__(self, ndev: int, commId: bytes, rank: int):
        with _lock:
            self._meeting = _meetings.setdefault(commId, _Meeting(ndev))
        self._size, self._rank, self._calls = ndev, rank, 0
        self._meeting.devices[rank] = machine.device()
        self._meeting.all_here.wait()
        if len(set(self._meeting.devices.values())) < ndev:
            raise NcclError("NCCL_ERROR_INVALID_USAGE: invalid usage (run with NCCL_DEBUG=WARN for details)")

    def allReduce(self, sendbuf: int, recvbuf: int, count: int, datatype: int, op: int, stream: int) -> None:
        """Queued on the stream, which then waits for the other ranks'."""
        self._calls += 1
        contributions, dtype = self._meeting.given[self._calls], np.dtype(TYPES[datatype])

        def give() -> None:
            contributions[self._rank] = regions.bytes_at(sendbuf, count * dtype.itemsize).copy().view(dtype)

        def take() -> bool:
            if len(contributions) < self._size:
                return False
            total = functools.reduce(OPERATIONS[op], [contributions[rank] for rank in range(self._size)])
            regions.bytes_at(recvbuf, count * dtype.itemsize).view(dtype)[:] = total
            return True

        for work in (give, take):
            machine.queue_of(stream).give(work)
