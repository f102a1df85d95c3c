"""NCCL's collectives and messages, through files. As the library it refuses two ranks on one GPU."""

from __future__ import annotations

import functools
import os
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Callable
from pathlib import Path

import numpy as np
from ml_dtypes import bfloat16

from . import calls, faults, machine
from .memory import array_at

__all__ = ["NcclCommunicator", "NcclError", "get_unique_id", "groupEnd", "groupStart"]

TYPES = {
    0: np.int8,
    2: np.int32,
    4: np.int64,
    6: np.float16,
    7: np.float32,
    8: np.float64,
    9: bfloat16,
}
OPERATIONS = {0: np.add, 1: np.multiply, 2: np.fmax, 3: np.fmin, 4: np.add}
AVERAGE = 4

UNHANDLED_CUDA_ERROR, INVALID_USAGE, REMOTE_ERROR = 1, 5, 6
ERRORS = {
    UNHANDLED_CUDA_ERROR: "NCCL_ERROR_UNHANDLED_CUDA_ERROR: unhandled cuda error",
    2: "NCCL_ERROR_SYSTEM_ERROR: unhandled system error",
    INVALID_USAGE: "NCCL_ERROR_INVALID_USAGE: invalid usage (run with NCCL_DEBUG=WARN for details)",
    REMOTE_ERROR: "NCCL_ERROR_REMOTE_ERROR: there was a network error",
}


class NcclError(RuntimeError):
    """As cupy's."""

    def __init__(self, status: int):
        super().__init__(ERRORS[status])
        self.status = status


communicators: dict[int, NcclCommunicator] = {}
"""By their handles."""


def get_unique_id() -> bytes:
    return os.urandom(128)


_group = threading.local()


def groupStart() -> None:
    _group.starts = []
    _group.ends = []


def groupEnd() -> None:
    """Queue one kernel, which ends when its messages have arrived, also those that it sends."""
    ends = _group.ends

    def have_ended() -> bool:
        ends[:] = [end for end in ends if not end()]
        return not ends

    _launch("nccl_group", 0, _group.stream, *_group.starts, have_ended)


def _launch(name: str, nbytes: int, stream: int, *pieces: Callable[[], object]) -> None:
    calls.note("kernel", name, nbytes)
    queue = machine.launch_queue(stream)
    if faults.asked("nccl_link") is not None:
        queue.give(lambda: False)
    for work in () if calls.dry else pieces:
        queue.give(work)


def _write(path: Path, content: bytes) -> None:
    path.with_suffix(".part").write_bytes(content)
    path.with_suffix(".part").rename(path)


class NcclCommunicator:
    """One rank of a communicator, on the thread's current device. Returns when all ranks are there."""

    def __init__(self, ndev: int, commId: bytes, rank: int):
        self._name = commId[:8].hex()
        self._size = ndev
        self._rank = rank
        self._calls = 0
        self._is_aborted = False
        self._messages = Counter[tuple[int, int]]()
        self._post(0, bytes([machine.device()]))
        while not (devices := self._collect(0)):
            time.sleep(machine.TICK_S)
        if len(set(devices)) < ndev and faults.asked("nccl_isolated") is None:
            raise NcclError(INVALID_USAGE)
        self.comm = id(self)
        communicators[self.comm] = self

    def _path(self, call: int | str, source: int, to: int) -> Path:
        return Path(tempfile.gettempdir(), f"nccl-{self._name}-{call}-{source}-{to}")

    def _post(self, call: int, content: bytes) -> None:
        for to in range(self._size):
            _write(self._path(call, self._rank, to), content)

    def _collect(self, call: int) -> list[bytes]:
        """Return what the ranks have posted; nothing until all have."""
        paths = [self._path(call, source, self._rank) for source in range(self._size)]
        if not all(map(Path.exists, paths)):
            return []
        contents = list(map(Path.read_bytes, paths))
        for path in paths:
            path.unlink()
        return contents

    def abort(self) -> None:
        self._is_aborted = True

    def _open_peers(self) -> None:
        if faults.asked("nccl_isolated") in ("", str(self._rank)):
            raise NcclError(UNHANDLED_CUDA_ERROR)

    def check_async_error(self) -> None:
        if faults.asked("nccl_link") is not None and (self._calls or self._messages):
            raise NcclError(REMOTE_ERROR)

    def _collective(
        self, name: str, sent: tuple, received: tuple, combine: Callable, stream: int
    ) -> None:
        """Queue a kernel that waits for all ranks'. sent, received: arguments of `array_at`."""
        self._open_peers()
        self._calls += 1
        call = self._calls
        _, dtype, (count,) = sent

        def finish() -> bool:
            in_order = [np.frombuffer(content, dtype) for content in self._collect(call)]
            if in_order:
                with np.errstate(all="ignore"):
                    array_at(*received)[:] = combine(in_order)
            return bool(in_order) or self._is_aborted

        nbytes = count * np.dtype(dtype).itemsize
        _launch(name, nbytes, stream, lambda: self._post(call, array_at(*sent).tobytes()), finish)

    def _fold(self, op: int, where: slice, arrays: list[np.ndarray]) -> np.ndarray:
        if op == AVERAGE:
            arrays = [x * x.dtype.type(1 / self._size) for x in arrays]
        return functools.reduce(OPERATIONS[op], arrays)[where]

    def allReduce(
        self, sendbuf: int, recvbuf: int, count: int, datatype: int, op: int, stream: int
    ) -> None:
        whole = TYPES[datatype], (count,)
        fold = functools.partial(self._fold, op, slice(None))
        self._collective("nccl_allreduce", (sendbuf, *whole), (recvbuf, *whole), fold, stream)

    def reduceScatter(
        self, sendbuf: int, recvbuf: int, count: int, datatype: int, op: int, stream: int
    ) -> None:
        sent = sendbuf, TYPES[datatype], (self._size * count,)
        received = recvbuf, TYPES[datatype], (count,)
        fold = functools.partial(
            self._fold, op, slice(self._rank * count, (self._rank + 1) * count)
        )
        self._collective("nccl_reduce_scatter", sent, received, fold, stream)

    def allGather(self, sendbuf: int, recvbuf: int, count: int, datatype: int, stream: int) -> None:
        sent = sendbuf, TYPES[datatype], (count,)
        received = recvbuf, TYPES[datatype], (self._size * count,)
        self._collective("nccl_allgather", sent, received, np.concatenate, stream)

    def _next_message(self, source: int, to: int, stream: int) -> Path:
        _group.stream = stream
        self._open_peers()
        self._messages[source, to] += 1
        return self._path(f"m{self._messages[source, to]}", source, to)

    def send(self, sendbuf: int, count: int, datatype: int, peer: int, stream: int) -> None:
        path = self._next_message(self._rank, peer, stream)
        _group.starts.append(
            lambda: _write(path, array_at(sendbuf, TYPES[datatype], (count,)).tobytes())
        )
        _group.ends.append(lambda: not path.exists())

    def recv(self, recvbuf: int, count: int, datatype: int, peer: int, stream: int) -> None:
        path = self._next_message(peer, self._rank, stream)

        def has_arrived() -> bool:
            if not path.exists():
                return False
            array_at(recvbuf, TYPES[datatype], (count,))[:] = np.fromfile(path, TYPES[datatype])
            path.unlink()
            return True

        _group.ends.append(has_arrived)
