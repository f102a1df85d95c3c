"""CUDA's rule for the time in which a thread captures a graph in the mode "global".

A query, a wait or an allocation on any thread fails and spoils the capture, unless that thread has
changed its own mode. Nothing is recorded.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from .faults import Status, error

GLOBAL = 0


class _Thread(threading.local):
    mode = GLOBAL


_thread = _Thread()
_spoiled: list[bool] = []  # for each open capture


@contextmanager
def capturing() -> Iterator[None]:
    """Stand for `torch.cuda.graph`. Raises: CUDARuntimeError in the end, if it was spoiled."""
    _spoiled.append(False)
    try:
        yield
    finally:
        if _spoiled.pop():
            raise error(Status.CAPTURE_INVALIDATED)


def refuse_unsafe_call() -> None:
    if _spoiled and _thread.mode == GLOBAL:
        _spoiled[-1] = True
        raise error(Status.CAPTURE_UNSUPPORTED)


def cuThreadExchangeStreamCaptureMode(mode: Any) -> int:
    """As the driver's function, called through ctypes."""
    _thread.mode, mode[0] = mode[0], _thread.mode
    return Status.SUCCESS
