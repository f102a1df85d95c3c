"""A background thread that runs collectives in order, so that they overlap with computation.

On one node a call finishes before another thread would have started it. Across nodes
DistributedDataParallel computes the next gradients while the earlier gradients are sent.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from datetime import timedelta
from typing import Any

import torch
from torch.distributed import Work

from hpcai.comm import Background, Communicator, background
from hpcai.torch.backend.calls import CompletedWork, refusals_as_invalid_call
from hpcai.torch.backend.work import seconds, wait_at_most


class OrderedFuture(torch.futures.Future):
    """The future of a background call. Its callbacks take their turn when they are added.

    A callback may make collectives. If it ran as soon as the call has ended, these would come
    before later calls on one rank, and after them on another.
    """

    def __init__(self, executor: Background):
        super().__init__()
        self._executor = executor

    def then(self, callback: Callable[[Any], Any]) -> Any:
        """Return the future of `callback(self)`, which runs after the calls started so far."""
        is_caller = background.outstanding.get(threading.current_thread()) is self._executor
        if not is_caller or self._executor.idle():
            return super().then(callback)
        turn: torch.futures.Future = torch.futures.Future()
        result = turn.then(lambda _: callback(self))
        self._executor.submit(lambda: turn.set_result(None))
        return result

    def add_done_callback(self, callback: Callable[[Any], Any]) -> None:
        """As `then`, without a result. PyTorch logs the callback's error."""
        self.then(callback).add_done_callback(lambda result: result.wait())


class BackgroundWork(Work):
    """The handle of a call that runs on the background thread."""

    def __init__(self, future: torch.futures.Future, unreported: list[Exception]):
        super().__init__()
        self._future = future
        self._unreported = unreported

    def wait(self, timeout: timedelta | None = None) -> bool:
        """Wait until the call has finished.

        Raises: the call's error; WaitTimeout after `timeout`.
        """
        limit_s = seconds(timeout)
        try:
            with background.waiting():
                if limit_s:
                    wait_at_most(limit_s, self._future.done, "a collective")
                self._future.wait()
        except Exception as error:
            if error in self._unreported:
                self._unreported.remove(error)
            raise
        return True

    def is_completed(self) -> bool:
        """Return whether the call has finished."""
        return self._future.done()

    def is_success(self) -> bool:
        """Return whether the call has finished successfully. Raises: the call's error."""
        return self.is_completed() and self.wait()

    def result(self) -> Any:
        """Return the tensors that the call wrote."""
        return self._future.wait()

    def get_future(self) -> torch.futures.Future:
        """Return the future of the tensors."""
        if (
            torch._C._current_graph_task_id() >= 0
        ):  # DDP, which waits for it after the backward pass
            torch.autograd.Variable._execution_engine.queue_callback(background.only_waits)
        return self._future


def should_overlap(comm: Communicator) -> bool:
    """Return whether to use the background thread: across nodes, with MPI_THREAD_MULTIPLE."""
    transport: Any = comm.transport
    return comm.size > 1 and not comm.shares_memory and transport.serves_threads(concurrently=True)


def start(call: Callable[[], Any], tensors: Any) -> Work:
    """Submit the call to the background thread, and return its handle.

    On that thread itself, run the call at once, since it would wait for itself.
    tensors: the call's outputs.
    """
    if background.acts_as.get(threading.get_ident()):
        call()
        return CompletedWork(tensors)
    executor = background.of_this_thread()
    future = OrderedFuture(executor)

    def run() -> None:
        """Complete the future.

        An error that left this function would skip the later calls, whose futures would never end.
        """
        try:
            with refusals_as_invalid_call():
                call()
        except Exception as error:
            executor.unreported.append(error)
            future.set_exception(error)
        else:
            future.set_result(tensors)

    executor.submit(run)
    return BackgroundWork(future, executor.unreported)


def wait_for_submitted() -> None:
    """Wait for this thread's submitted calls, before the thread makes a call itself.

    Raises: the error of a failed call.
    """
    if threading.current_thread() in background.outstanding:
        background.of_this_thread().settle()


def caller() -> threading.Thread:
    """Return this thread; on a background thread, the one whose calls it runs."""
    return background.acting_for(threading.current_thread())


def wait_for_other_thread(thread: threading.Thread) -> None:
    """Wait for the calls that a thread has submitted, unless this one runs them.

    Raises: the error of a failed call.
    """
    if thread is not caller():
        background.settle_submitted(thread)
