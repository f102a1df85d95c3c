"""Collectives beside computation, where ranks span nodes: a thread carries them, in the order in which they were given.

On a node a call is over before another thread would have begun it. Across nodes DistributedDataParallel computes the next
gradients while the earlier ones travel.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from datetime import timedelta
from typing import Any

import torch
from torch.distributed import Work

from hpcai.comm import background
from hpcai.comm.communicator import Communicator
from hpcai.torch.work import Done


class Carried(Work):
    """A call that a thread carries."""

    def __init__(self, future: torch.futures.Future):
        super().__init__()
        self._future = future

    def wait(self, timeout: timedelta | None = None) -> bool:
        """Return when the call has ended. Raises: its error."""
        self._future.wait()
        return True

    def is_completed(self) -> bool:
        """Whether the call has ended."""
        return self._future.done()

    def is_success(self) -> bool:
        """Whether the call has ended well. Raises: its error."""
        return self.is_completed() and self.wait()

    def result(self) -> Any:
        """The tensors that the call wrote."""
        return self._future.wait()

    def get_future(self) -> torch.futures.Future:
        """The future of the tensors."""
        return self._future


def pays(comm: Communicator) -> bool:
    """Whether calls are carried: between nodes, if MPI takes calls of several threads at once."""
    transport: Any = comm.transport
    return comm.size > 1 and not comm.shares_memory and transport.MPI.Query_thread() == transport.MPI.THREAD_MULTIPLE


def start(call: Callable[[], Any], tensors: Any) -> Work:
    """Have the call carried, or make it now within one that is carried, which would wait for itself. tensors: what it writes."""
    if background.acting_for(threading.current_thread()) is not threading.current_thread():
        call()
        return Done(tensors)
    future: torch.futures.Future = torch.futures.Future()

    def carried() -> None:
        try:
            call()
        except BaseException as error:
            future.set_exception(error)
            raise
        future.set_result(tensors)

    background.of_this_thread().start(carried)
    return Carried(future)


def settle() -> None:
    """Wait for the calls that this thread has given, before it makes one itself. Raises: the error of one that failed."""
    if threading.current_thread() in background.outstanding:
        background.of_this_thread().wait()
