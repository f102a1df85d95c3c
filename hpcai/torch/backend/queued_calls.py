"""What stands in a group's queue (background.py): a call, its place, its handle and its future.

Places are numbers that grow with each call, with one exception. The callbacks of a DDP hook such as
PowerSGD make collectives while the backward pass starts the next bucket, and the ranks would order
these two by chance. So all calls for one bucket share its place.
"""

from __future__ import annotations

import contextlib
import itertools
import threading
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from datetime import timedelta
from functools import partial
from typing import Any, Protocol

import torch
from torch.distributed import Work
from torch.futures import Future

from hpcai.comm import background
from hpcai.torch.backend import signal_handlers
from hpcai.torch.backend.callbacks import completions
from hpcai.torch.backend.calls import raise_again
from hpcai.torch.backend.work import seconds, timed_out

lock = threading.RLock()
"""The lock of all queues. It is reentrant, since a handler of Ctrl-C may make calls."""

changed = threading.Condition(lock)
"""Tells the program's threads that a call has ended, or that another has its turn."""

_places = itertools.count()


class QueueOfCalls(Protocol):
    """What calls and buckets tell their queue. See CallQueue."""

    def finish(self, call: QueuedCall) -> None:
        """Count a call as finished, with its callbacks."""

    def forget_bucket(self, bucket: HookBucket) -> None:
        """Let the calls after this bucket begin."""

    def forget_failure(self, call: QueuedCall) -> None:
        """Take a call's error as reported."""

    def watch_callbacks(self, call: QueuedCall) -> None:
        """Note a call whose future may get callbacks."""


@dataclass(eq=False)
class HookBucket:
    """One call of a DDP hook. Until it is closed, no later call of its groups begins.

    Attributes:
        unfinished: the hook itself, and its calls that are queued or run their callbacks.
    """

    place: int
    unfinished: int = 1
    is_open: bool = True
    queues: set[QueueOfCalls] = field(default_factory=set)

    def finish_part(self) -> None:
        """Count one of `unfinished` as finished."""
        with lock:
            self.unfinished -= 1
            if not self.unfinished:
                self.close()

    def close(self, *_: Any) -> None:
        """Let the later calls begin."""
        with lock:
            self.is_open = False
            while self.queues:
                self.queues.pop().forget_bucket(self)


@dataclass(eq=False)
class QueuedCall:
    """A call in a queue.

    Attributes:
        run: None for a blocking call, which its own thread runs, and after the call has ended.
        caller: the program's thread for which it is made.
        is_urgent: whether a callback may be waiting for it.
        future: the one that `get_future` has given out, until it is complete.
        trigger: setting it completes that future.
        complete: the function that sets the trigger, while it waits for a thread.
        is_done: whether the call has ended, and the callbacks of its future too.
        is_of_backward: whether a backward pass or a DDP hook has taken its future.
        awaits_interrupt: whether that future is complete only so that Ctrl-C is answered.
        has_early_callbacks: whether callbacks may be to come that are older than a later call.
    """

    queue: QueueOfCalls
    place: int
    run: Callable[[], Any] | None
    tensors: Any
    caller: threading.Thread
    bucket: HookBucket | None
    is_urgent: bool
    future: Future | None = None
    trigger: Future | None = None
    complete: Callable[[], None] | None = None
    error: Exception | None = None
    has_ended: bool = False
    is_done: bool = False
    has_early_callbacks: bool = False
    is_of_backward: bool = False
    awaits_interrupt: bool = False

    def raise_error(self) -> None:
        """Raise the error of a failed call, which no later call then raises."""
        if self.error is not None:
            self.queue.forget_failure(self)
            raise_again(self.error)

    def outcome(self, ended: Future) -> Any:
        """Return the tensors for the call's future, or raise its error. This is a callback.

        Only thus does a future fail for C++ too. DDP would read `set_exception`'s value as tensors.
        """
        if not self.awaits_interrupt:
            self.require_success()
        return self.tensors

    def require_success(self, *_: Any) -> None:
        """Raise the error of the call's future, if it has one."""
        if not self.has_ended:
            raise RuntimeError("Ctrl-C has ended the wait for a collective")
        if self.error is not None:
            raise_again(self.error)

    def interrupt(self, raises: bool) -> None:
        """Complete the future, though the call goes on. raises: whether Ctrl-C's handler will.

        Then the future gives its error only to Python's `wait` and `value`. One from C++ would come
        before the KeyboardInterrupt, which would strike within the program's `finally`. A backward
        pass needs the error, and has a `finally` of its own.
        """
        if self.trigger is None or self.future is None:
            return
        if raises and not self.is_of_backward:
            self.awaits_interrupt = True
            self.future._set_unwrap_func(self.require_success)
        completions.add(partial(self.trigger.set_result, None), is_urgent=True)
        self.trigger = self.future = None

    def pass_early_callbacks(self, future: Future) -> None:
        """Note that the callbacks from before the later call have run. This is a callback too."""
        self.has_early_callbacks = False


class _ThreadState(threading.local):
    """What this thread is within: a DDP hook or its callbacks, and the callbacks of a call."""

    bucket: HookBucket | None = None
    completed: QueuedCall | None = None
    is_beside_queues = False


within = _ThreadState()


class BackgroundWork(Work):
    """The handle of a queued call."""

    def __init__(self, call: QueuedCall):
        super().__init__()
        self._call = call
        self._future: Future | None = None

    def wait(self, timeout: timedelta | None = None) -> bool:
        """Wait until the call has finished, and as over Gloo the callbacks of its future.

        Raises: the call's error; WaitTimeout after `timeout`.
        """
        call = self._call
        if not call.is_done and call is not within.completed:
            limit_s = seconds(timeout)
            with background.waiting(), lock:
                if within.completed is not None:
                    _hurry(call)
                if not changed.wait_for(lambda: call.is_done, limit_s):
                    raise timed_out(limit_s or 0, "a collective")
        call.raise_error()
        return True

    def is_completed(self) -> bool:
        """Return whether the call has finished."""
        return self._call.is_done

    def is_success(self) -> bool:
        """Return whether the call has finished successfully. Raises: the call's error."""
        return self.is_completed() and self.wait()

    def exception(self) -> Any:
        """Return the error of a call that has failed; else None."""
        return self._call.error

    def result(self) -> Any:
        """Return the tensors that the call wrote."""
        self.wait()
        return self._call.tensors

    def get_future(self) -> Future:
        """Return the future of the tensors."""
        if is_in_backward():  # DDP, which waits for it after the backward pass
            torch.autograd.Variable._execution_engine.queue_callback(_wait_at_end_of_backward)
        call = self._call
        with lock:
            if self._future is None:
                trigger: Future = Future()
                self._future = trigger.then(call.outcome)
                if call.has_ended:
                    trigger.set_result(None)
                else:
                    call.future = self._future
                    call.trigger = trigger
                    call.is_of_backward = call.bucket is not None or is_in_backward()
                    call.queue.watch_callbacks(call)
                    signal_handlers.listen()
        return self._future


def _wait_at_end_of_backward() -> None:
    """Count the rest of this backward pass as a wait. A callback added now runs after DDP's."""
    background.only_waits()
    torch.autograd.Variable._execution_engine.queue_callback(_compute_again)


def _compute_again() -> None:
    if background.queued:
        background.only_computes()


def in_bucket_order(hook: Callable[[], Any]) -> Any:
    """Return the future from a DDP hook. Its calls and those of its callbacks share one place."""
    bucket = HookBucket(next(_places))
    try:
        with _in_bucket(bucket):
            future = hook()
        if bucket.queues and isinstance(future, torch.Future):
            future.add_done_callback(bucket.close)
        return future
    finally:
        bucket.finish_part()


def is_in_backward() -> bool:
    """Return whether this thread is in a backward pass."""
    return torch._C._current_graph_task_id() >= 0


def open_bucket() -> HookBucket | None:
    """Return the bucket for which this thread makes calls, if any."""
    bucket = within.bucket
    return bucket if bucket is not None and bucket.is_open else None


def next_place() -> int:
    """Return the place of a call that this thread makes now."""
    bucket = open_bucket()
    return next(_places) if bucket is None else bucket.place


@contextlib.contextmanager
def _in_bucket(bucket: HookBucket | None) -> Iterator[None]:
    outer = within.bucket
    within.bucket = bucket
    try:
        yield
    finally:
        within.bucket = outer


def _hurry(call: QueuedCall) -> None:
    """Let a call's future pass the earlier ones, since a callback waits for the call."""
    call.is_urgent = True
    if call.complete is not None:
        completions.hurry(call.complete)


def complete_future(call: QueuedCall) -> None:
    """Complete the future of a call that has ended, and run its callbacks."""
    trigger = call.trigger
    assert trigger is not None
    call.future = call.trigger = call.complete = None
    within.completed = call
    try:
        with background.acting(call.caller), _in_bucket(call.bucket):
            trigger.set_result(None)
    finally:
        within.completed = None
        call.queue.finish(call)
