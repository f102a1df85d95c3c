"""NCCL's all-reduce, through files. As the library it refuses two ranks on one GPU."""

from __future__ import annotations

import functools
import os
import tempfile
import time
from pathlib import Path

import numpy as np
from ml_dtypes import bfloat16

from . import calls, machine
from .memory import array_at

__all__ = ["NcclCommunicator", "NcclError", "get_unique_id"]

TYPES = {2: np.int32, 4: np.int64, 6: np.float16, 7: np.float32, 8: np.float64, 9: bfloat16}
OPERATIONS = {0: np.add, 1: np.multiply, 2: np.fmax, 3: np.fmin, 4: np.add}
AVERAGE = 4


class NcclError(RuntimeError):
    """As cupy's."""


def get_unique_id() -> bytes:
    return os.urandom(128)


class NcclCommunicator:
    """One rank of a communicator, on the thread's current device. Returns when all ranks are there."""

    def __init__(self, ndev: int, commId: bytes, rank: int):
        self._name = commId[:8].hex()
        self._size = ndev
        self._rank = rank
        self._calls = 0
        self._post(0, bytes([machine.device()]))
        while not (devices := self._collect(0)):
            time.sleep(machine.TICK_S)
        if len(set(devices)) < ndev:
            raise NcclError(
                "NCCL_ERROR_INVALID_USAGE: invalid usage (run with NCCL_DEBUG=WARN for details)"
            )

    def _path(self, call: int, source: int, to: int) -> Path:
        return Path(tempfile.gettempdir(), f"nccl-{self._name}-{call}-{source}-{to}")

    def _post(self, call: int, content: bytes) -> None:
        for to in range(self._size):
            path = self._path(call, self._rank, to)
            path.with_suffix(".part").write_bytes(content)
            path.with_suffix(".part").rename(path)

    def _collect(self, call: int) -> list[bytes]:
        """Return what the ranks have posted; nothing until all have."""
        paths = [self._path(call, source, self._rank) for source in range(self._size)]
        if not all(map(Path.exists, paths)):
            return []
        contents = list(map(Path.read_bytes, paths))
        for path in paths:
            path.unlink()
        return contents

    def allReduce(
        self, sendbuf: int, recvbuf: int, count: int, datatype: int, op: int, stream: int
    ) -> None:
        """Queue the reduction on a stream, which then waits for the other ranks' streams."""
        self._calls += 1
        call = self._calls
        dtype = TYPES[datatype]

        def contribute() -> None:
            values = array_at(sendbuf, dtype, (count,))
            self._post(
                call, (values * dtype(1 / self._size) if op == AVERAGE else values).tobytes()
            )

        def reduce() -> bool:
            in_order = [np.frombuffer(content, dtype) for content in self._collect(call)]
            if not in_order:
                return False
            array_at(recvbuf, dtype, (count,))[:] = functools.reduce(OPERATIONS[op], in_order)
            return True

        calls.note("kernel", "nccl_allreduce", count * np.dtype(dtype).itemsize)
        queue = machine.launch_queue(stream)
        queue.give(contribute)
        queue.give(reduce)
