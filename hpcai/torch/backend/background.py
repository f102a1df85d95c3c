"""The queue of a group's collectives, whose thread lets them overlap with computation.

The rule is Gloo's. A call takes its place when it is made, from whichever thread or callback, and
waits only for the earlier calls of its group. Messages pass beside the queue.

    a blocking call              runs on the caller's thread, when its turn has come
    async_op=True, across nodes  runs on the queue's thread
    async_op=True, on one node   runs at once, which is faster, unless another rank is late
"""

from __future__ import annotations

import bisect
import contextlib
import operator
import signal
import sys
import threading
import time
import weakref
from collections import Counter
from collections.abc import Callable, Iterator
from functools import cache, partial
from typing import Any, TypeVar

import torch
from torch.distributed import Work

from hpcai.comm import (
    NAP_S,
    Communicator,
    background,
    ended_peers,
    outstanding,
    queued,
    signal_log,
    timeouts,
)
from hpcai.common import log
from hpcai.ops import threads
from hpcai.torch.backend import signal_handlers
from hpcai.torch.backend.callbacks import completions
from hpcai.torch.backend.calls import CompletedWork, detached_error
from hpcai.torch.backend.queued_calls import (
    BackgroundWork,
    HookBucket,
    QueuedCall,
    changed,
    complete_future,
    is_in_backward,
    lock,
    next_place,
    open_bucket,
    within,
)
from hpcai.torch.backend.tensors import unwrapped
from hpcai.torch.backend.work import wait_for_requests

T = TypeVar("T")
Operands = tuple[list[torch.Tensor], list[torch.Tensor]]

INLINE_WAIT_S = 0.01
"""How long an asynchronous call on one node waits for the other ranks, before it is queued."""

INLINE_WAIT_IN_BACKWARD_S = 1.0
"""The same in a backward pass, from which the queue's thread would take the core."""

IDLE_S = 10.0
"""A queue's thread ends after so long without a call."""

EARLY_END_S = 2.0
"""How long a program that a signal or an error has ended still waits for its queued calls.

A callback that may be saving has until the timeout.
"""

MAX_INTERRUPT_ROUNDS = 4
"""How often Ctrl-C completes the futures, before it lets the calls of callbacks time out."""

RACE_WARNING = (
    "two collectives on one process group may run in a different order on each rank, and then sum "
    "the wrong tensors. One is called in a future's callback, the other outside it. Give the "
    "callback its own group, made beforehand with dist.new_group()"
)

_warn_once = cache(log.warn)
_queues = weakref.WeakSet["CallQueue"]()

_unfinished = Counter[threading.Thread]()
"""For each thread, its calls that are queued, run their callbacks, or have an unreported error."""


class CallQueue:
    """The order of a group's collectives.

    Attributes:
        overlaps: whether each asynchronous call is queued, as across nodes.
        holder: the thread that runs a call; 0 if there is none.
        has_work: whether a new call must look at the queue.
    """

    def __init__(self, comm: Communicator):
        self.overlaps = should_overlap(comm)
        self.holder = 0
        self.has_work = False
        self._comm = comm
        self._calls: list[QueuedCall] = []
        self._undone = 0  # asynchronous calls that are queued or run their callbacks
        self._buckets: set[HookBucket] = set()
        self._unreported: list[QueuedCall] = []
        self._with_futures: set[QueuedCall] = set()
        self._thread: threading.Thread | None = None
        self._thread_may_go = threading.Condition(lock)
        self._is_taken_over = False
        with lock:
            _queues.add(self)

    def if_idle(self, kernel: Callable[[T, Any], bool], kind: T, arguments: Any) -> bool:
        """Return `kernel(kind, arguments)`, or False if it would have to wait for other calls."""
        ident = threading.get_ident()
        if self.holder or self.has_work:  # no other thread can run from here to the next line
            return False
        self.holder = ident
        try:
            return kernel(kind, arguments)
        finally:
            self.holder = 0
            if self.has_work:
                self.notify()

    def run(self, call: Callable[..., T], *arguments: Any) -> T:
        """Return `call(*arguments)`, after the earlier calls.

        Raises: the error of an earlier call for which nobody has waited.
        """
        ident = threading.get_ident()
        if self.holder == ident:  # it is part of another call
            return call(*arguments)
        if outstanding:
            wait_for_requests()
        if not queued:
            return self._run_in_turn(ident, call, arguments)
        self._warn_of_race()
        with background.waiting():
            return self._run_in_turn(ident, call, arguments)

    def submit(
        self, call: Callable[[], Any], tensors: Any, operands: Operands | None = None
    ) -> Work:
        """Start a call that writes `tensors`, and return its handle.

        operands: the lists from which the call takes its outputs and inputs; see `_keep`.
        """
        ident = threading.get_ident()
        if self.holder == ident or background.acts_as.get(ident):
            self.run(call)  # on a thread that runs calls, which the program will not wait for
            return CompletedWork(tensors)
        if outstanding:
            wait_for_requests()
        if queued:
            self._warn_of_race()
        place = next_place()
        if self.overlaps or self.holder or self._calls or self._buckets:
            return self._start(place, call, tensors, operands)
        self.holder = ident
        try:
            if self._is_anybody_late():
                return self._start(place, call, tensors, operands)
            self._claim_communicator(ident)
            call()
            return CompletedWork(tensors)
        finally:
            self.holder = 0
            if self.has_work:
                self.notify()

    def wait(self) -> None:
        """Wait for the calls made so far, and their callbacks. Raises: as `run`."""
        self.wait_for_callbacks()
        self.run(lambda: None)

    def wait_for_callbacks(self) -> None:
        """Wait for the asynchronous calls and their callbacks, unless this thread runs one."""
        if self._undone and within.completed is None and self.holder != threading.get_ident():
            with background.waiting(), lock:
                changed.wait_for(lambda: not self._undone)

    def take_over(self) -> None:
        """Run the queued calls on this thread, if they get OpenMP's threads only here."""
        is_main = threading.current_thread() is threading.main_thread()
        if not (threads.team.openmp and is_main and self._calls):
            return
        self._is_taken_over = True
        try:
            with background.waiting():
                while self._calls:
                    with lock:
                        changed.wait_for(lambda: not self._calls or self._can_run_first())
                        call = self._take_first()
                    if call is not None:
                        self._run_queued(call)
        finally:
            self._is_taken_over = False
            self.notify()

    def close(self) -> None:
        """End the thread, and let go of the communicator. No call may be left or follow."""
        with lock:
            thread, self._thread = self._thread, None
            self._thread_may_go.notify()
            _queues.discard(self)
        if thread is not None:
            thread.join()
        del self._comm

    # Taking a place.

    def _run_in_turn(self, ident: int, call: Callable[..., T], arguments: tuple[Any, ...]) -> T:
        try:
            if self.holder or self.has_work:
                self._wait_for_turn(ident)
            else:
                self.holder = ident
            self._claim_communicator(ident)
            return call(*arguments)
        finally:
            if self.holder == ident:
                self.holder = 0
            if self.has_work:
                self.notify()

    def _wait_for_turn(self, ident: int) -> None:
        """Make this thread the holder, after the earlier calls. Raises: their unreported error."""
        with lock:
            call = self._insert(next_place(), None, None)
            try:
                changed.wait_for(lambda: self._first() is call)
                self.holder = ident
            finally:
                self._calls.remove(call)
                self.notify()
            self.raise_unreported()

    def _is_anybody_late(self) -> bool:
        """Wait a little for the ranks of the node. Return whether the call must be queued."""
        memory = self._comm.dispatch.memory
        if memory is None or self._comm.guard.closed:
            return False
        if memory.await_ranks(INLINE_WAIT_IN_BACKWARD_S if is_in_backward() else INLINE_WAIT_S):
            return False
        transport: Any = self._comm.transport
        return transport.serves_threads(concurrently=True)

    def _claim_communicator(self, ident: int) -> None:
        guard = self._comm.guard
        if guard.ident != ident:
            guard.hand_over()

    def _start(
        self, place: int, run: Callable[[], Any], tensors: Any, operands: Operands | None
    ) -> Work:
        if operands is not None:
            self._keep(*operands)
        with lock:
            call = self._insert(place, run, tensors)
            self._undone += 1
            _hold(call.caller)
            if call.bucket is not None:
                call.bucket.unfinished += 1
                call.bucket.queues.add(self)
                self._buckets.add(call.bucket)
            if self._thread is None or not self._thread.is_alive():
                self._thread = threading.Thread(
                    target=self._serve, daemon=True, name="hpcai background"
                )
                self._thread.start()
            background.only_computes()
            self._thread_may_go.notify()
        return BackgroundWork(call)

    def _keep(self, outputs: list[torch.Tensor], inputs: list[torch.Tensor]) -> None:
        """Replace the tensors of a call that is queued by ones that the program cannot take away.

        Detached ones keep their memory if it assigns to `x.data`. On one node inputs are copied,
        so that a late rank does not change what a program gets that overwrites them too early.
        """
        outputs[:] = map(unwrapped, outputs)
        inputs[:] = map(unwrapped, inputs)
        if not self.overlaps:
            inputs[:] = map(torch.clone, inputs)

    def _insert(self, place: int, run: Callable[[], Any] | None, tensors: Any) -> QueuedCall:
        is_in_callback = within.completed is not None
        call = QueuedCall(self, place, run, tensors, caller(), open_bucket(), is_in_callback)
        bisect.insort(self._calls, call, key=operator.attrgetter("place"))
        self.has_work = True
        return call

    # Running.

    def _first(self) -> QueuedCall | None:
        """Return the call whose turn it is, if it may begin."""
        if self.holder or not self._calls:
            return None
        call = self._calls[0]
        return None if any(bucket.place < call.place for bucket in self._buckets) else call

    def _can_run_first(self) -> bool:
        call = self._first()
        return call is not None and call.run is not None

    def _take_first(self) -> QueuedCall | None:
        """Return the asynchronous call that may begin, if any, with this thread as the holder."""
        if not self._can_run_first():
            return None
        self.holder = threading.get_ident()
        return self._calls[0]

    def _serve(self) -> None:
        background.prepare_thread()
        while (call := self._wait_for_call()) is not None:
            with background.acting(call.caller, with_fast_path=True):
                self._run_queued(call)
            del call  # an idle thread keeps no tensors

    def _wait_for_call(self) -> QueuedCall | None:
        """Return the next call for the queue's thread; None if that thread is to end."""
        with lock:
            while self._thread is threading.current_thread():
                if not self._is_taken_over and (call := self._take_first()) is not None:
                    return call
                if not self._thread_may_go.wait(IDLE_S) and not self._calls:
                    self._thread = None
        return None

    def _run_queued(self, call: QueuedCall) -> None:
        error: Exception | None = RuntimeError("the collective was interrupted")
        try:
            error = self._error_of(call)
            if error is not None:
                error = detached_error(error)
        finally:
            self._end(call, error)

    def _error_of(self, call: QueuedCall) -> Exception | None:
        """Run a call, and return its error."""
        assert call.run is not None
        try:
            self._claim_communicator(call.caller.ident or 0)
            call.run()
        except Exception as error:
            return error
        return None

    def _end(self, call: QueuedCall, error: Exception | None) -> None:
        with lock:
            self._calls.remove(call)
            self._with_futures.discard(call)
            self.holder = 0
            call.run = None
            call.has_ended = True
            if error is not None:
                call.error = error
                call.tensors = None
                self._unreported.append(call)
                _hold(call.caller)
            if call.trigger is None:
                self.finish(call)
            else:
                call.complete = partial(complete_future, call)
                completions.add(call.complete, call.is_urgent)
            self.notify()

    def notify(self) -> None:
        """Wake the thread whose turn may have come."""
        with lock:
            self.has_work = bool(self._calls or self._buckets or self._unreported)
            if self._calls:
                self._thread_may_go.notify()
            changed.notify_all()

    # For queued_calls.py, and for the functions below.

    def forget_bucket(self, bucket: HookBucket) -> None:
        """Let the calls after this bucket begin."""
        self._buckets.discard(bucket)
        self.notify()

    def finish(self, call: QueuedCall) -> None:
        """Count a call as finished, with its callbacks."""
        with lock:
            call.is_done = True
            self._undone -= 1
            if call.bucket is not None:
                call.bucket.finish_part()
            _release(call.caller)
            changed.notify_all()

    def forget_failure(self, call: QueuedCall) -> None:
        """Take a call's error as reported."""
        with lock:
            if call in self._unreported:
                self._unreported.remove(call)
                _release(call.caller)
                self.notify()

    def failures_of(self, thread: threading.Thread) -> int:
        """Return how many of a thread's calls have an unreported error."""
        return sum(call.caller is thread for call in self._unreported)

    def raise_unreported(self) -> None:
        """Raise the first error for which nobody has waited, and forget the others."""
        if self._unreported:
            first, *others = self._unreported
            for call in others:
                self.forget_failure(call)
            first.raise_error()

    def has_call(self, thread: threading.Thread, place: int) -> bool:
        """Return whether a thread has an asynchronous call up to this place."""
        return any(
            call.caller is thread and call.place <= place and call.run for call in self._calls
        )

    def interrupt(self, raises: bool) -> None:
        """Complete the futures of the queued calls, which go on. See `QueuedCall.interrupt`."""
        for call in self._calls:
            call.interrupt(raises)

    def time_out(self) -> None:
        """Let the running call fail, and with it all later ones."""
        if self.holder:
            self._comm.limit_waits(NAP_S)

    def give_up(self) -> None:
        """Refuse the calls that have not begun, and all later ones."""
        if self._calls:
            self._comm.guard.shut("after the program has ended without waiting for its calls")

    def watch_callbacks(self, call: QueuedCall) -> None:
        """Note a call whose future may get callbacks, for `_warn_of_race`."""
        if call.bucket is None:
            self._with_futures.add(call)

    def _warn_of_race(self) -> None:
        """Warn if a callback makes a call now, and the program has made one since adding it.

        The program's call adds a callback to the earlier futures, which runs after the older ones.
        """
        completed = within.completed
        if completed is not None:
            if completed.has_early_callbacks and completed.queue is self:
                _warn_once(RACE_WARNING, "hpcai.torch")
            return
        with lock:
            for call in self._with_futures:
                if call.future is not None:
                    call.has_early_callbacks = True
                    call.future.add_done_callback(call.pass_early_callbacks)
            self._with_futures.clear()


def should_overlap(comm: Communicator) -> bool:
    """Return whether to queue each asynchronous call: across nodes, with MPI_THREAD_MULTIPLE."""
    transport: Any = comm.transport
    return comm.size > 1 and not comm.shares_memory and transport.serves_threads(concurrently=True)


def caller() -> threading.Thread:
    """Return this thread; on a thread of hpcai, the one for which it acts."""
    return background.acting_for(threading.current_thread())


def wait_for_submitted(*others: threading.Thread) -> None:
    """Wait for this thread's and the others' asynchronous calls in all groups, and their callbacks.

    Raises: the error of a call for which nobody has waited.
    """
    wait_for_requests()
    background.wait_for_queued(caller(), *others)


@contextlib.contextmanager
def beside_queues() -> Iterator[None]:
    """Within this context, this thread's calls on a new communicator wait for no queue."""
    within.is_beside_queues = True
    try:
        yield
    finally:
        within.is_beside_queues = False


def finish_at_exit() -> None:
    """Wait for the calls and callbacks of all threads, before this rank counts as ended."""
    state = ended_peers.state
    has_raised = hasattr(sys, "last_value")
    is_early = has_raised or state.has_failed or state.exit_code or signal_log.recent()
    deadline = time.monotonic() + timeouts.timeout_s()
    with lock:
        try:
            while not changed.wait_for(lambda: all(map(_has_finished, _unfinished)), EARLY_END_S):
                may_save = completions.running and not any(queue.holder for queue in _queues)
                if is_early and not (may_save and time.monotonic() < deadline):
                    break
        finally:
            for queue in _queues:
                queue.give_up()
            for thread in _unfinished:
                background.set_queued(thread, None)
        for queue in list(_queues):
            try:
                queue.raise_unreported()
            except Exception as error:
                if not is_early:
                    log.warn(
                        f"an asynchronous collective has failed: {error}. The program did not "
                        "wait for it, and its output tensors may be wrong. Call wait() on the "
                        "result of each call with async_op=True",
                        "hpcai.torch",
                    )
    wait_for_requests()


def interrupt(rounds: int) -> None:
    """End the main thread's wait for a future, which is in C++ and does not notice Ctrl-C.

    rounds: how often this was tried before. A callback may be in a call of its own, and only a
    timeout ends that.
    """
    raises = signal.getsignal(signal.SIGINT) is signal.default_int_handler
    with lock:
        for queue in _queues:
            queue.interrupt(raises)
            if rounds >= MAX_INTERRUPT_ROUNDS and completions.running:
                queue.time_out()


signal_handlers.interrupt_listeners.append(interrupt)


def _has_finished(thread: threading.Thread) -> bool:
    """Return whether a thread's calls and their callbacks have ended."""
    return _unfinished[thread] == sum(queue.failures_of(thread) for queue in _queues)


def _hold(thread: threading.Thread) -> None:
    """Make a thread's own calls on communicators wait for one more thing."""
    _unfinished[thread] += 1
    if _unfinished[thread] == 1:
        background.set_queued(thread, _wait_for_calls_of)


def _release(thread: threading.Thread) -> None:
    _unfinished[thread] -= 1
    if not _unfinished[thread]:
        del _unfinished[thread]
        background.set_queued(thread, None)


def _wait_for_calls_of(thread: threading.Thread) -> None:
    """Wait for a thread's asynchronous calls, before a call that does not go through a queue.

    Raises: the error of a call for which nobody has waited.
    """
    ident = threading.get_ident()
    with lock:
        queues = list(_queues)
        if within.is_beside_queues or any(queue.holder == ident for queue in queues):
            return  # the call is part of one that has its turn
        place = next_place()

        def has_ended() -> bool:
            if within.completed is not None:  # a callback must not wait for itself
                return not any(queue.has_call(thread, place) for queue in queues)
            return _has_finished(thread)

        with background.waiting():
            changed.wait_for(has_ended)
        for queue in queues:
            if queue.failures_of(thread):
                queue.raise_unreported()
