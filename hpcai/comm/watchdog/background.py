"""Collectives that overlap with computation.

A background thread runs them in the order in which they were started. Meanwhile the calling thread
makes no calls on communicators (guard.py enforces that), so MPI_THREAD_SERIALIZED is enough. Every
rank starts its calls in the same order, so they match as they would without threads.

The *caller* is the thread that starts background calls. A *deputy* is a thread that makes calls on
a caller's behalf, and that the guard treats as the caller. The *fast path* lets one thread call the
native kernels without the guard's checks in Python.
"""

from __future__ import annotations

import contextlib
import os
import queue
import sys
import threading
import weakref
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import Any

from hpcai.comm.watchdog import stacks, streams
from hpcai.errors import UsageError
from hpcai.ops import native, threads

computing = False
"""True while a thread computes during its background collectives.

Waits then yield the core to it (transport/mpi/requests.py), and kernels leave it the other cores.
"""

# So that a report does not take a computing rank for waiting because its background call waits.
stacks.details["computes"] = lambda: computing

ABANDON_TIMEOUT_S = 3.0
"""How long `abandon` waits for the started calls. Ranks that failed may never join them."""

outstanding: dict[threading.Thread, Background] = {}
"""Threads that have started calls and not waited for them, each with its Background.

There are several if ranks are threads.
"""

acts_as: dict[int | None, int | None] = {}
"""`outstanding` by thread identifiers, for the fast paths of the guard and the kernels.

A background thread maps to its caller, whose fast path it takes. The caller maps to 0, which
matches no thread, so its own calls reach the guard and are refused.
"""

deputies: weakref.WeakKeyDictionary[threading.Thread, threading.Thread] = (
    weakref.WeakKeyDictionary()
)
"""Maps a background or heartbeat thread (heartbeat.py) to the thread for which it makes calls."""

queued: dict[threading.Thread, Callable[[threading.Thread], None]] = {}
"""Threads that have calls in another library's queues, each with the function that waits for them.

That library's users cannot call `Background.wait`, so the next call on a communicator waits.
"""

_workers = weakref.WeakSet[threading.Thread]()
"""The threads of all Backgrounds. A call that runs on one must not wait for a Background."""

_updating = threading.RLock()
"""Keeps one thread from giving the kernels an older copy of `acts_as` after another's newer one."""


class Background:
    """Runs calls one after the other on a dedicated thread.

    The thread starts with the first call and ends with this object.

    From `start` until `wait` returns, the calling thread must not call communicators itself, or
    start calls on another Background. On a GPU the calls run on a stream of their own: after the
    work that the calling thread queued before `start`, and before the work that it queues after
    `wait`.

    >>> done = []
    >>> background = Background()
    >>> background.start(done.append, 1)
    >>> background.start(done.append, 2)
    >>> background.wait()
    >>> done
    [1, 2]
    """

    def __init__(self) -> None:
        self._calls: Calls = queue.SimpleQueue()
        self._side_stream = streams.SideStream()
        self._idle = threading.Condition()
        self._pending = 0
        self._error: BaseException | None = None
        self.abandoned: BaseException | None = None
        self._thread: threading.Thread | None = None
        self._caller: threading.Thread | None = None
        self._pid = os.getpid()

    def start(self, call: Callable[..., Any], *arguments: Any) -> None:
        """Queue `call(*arguments)` for the background thread. Its result is dropped.

        Raises: UsageError if `call` is not callable; while calls of another thread, or of this
            thread on another Background, have not been waited for; after `abandon`, until the
            abandoned calls end; in a forked child.
        """
        thread = threading.current_thread()
        self._check_start(call, thread)
        if self._thread is None:
            # The thread gets only the queue: a reference to `self` would keep both alive forever.
            # It is a daemon, since an abandoned call may never return.
            self._thread = threading.Thread(
                target=_run_calls, args=[self._calls], daemon=True, name="hpcai background"
            )
            # When this object is collected, None in the queue ends the thread. Not at exit, since
            # an exit function may still start calls, which would then never run.
            weakref.finalize(self, self._calls.put, None).atexit = False
            _workers.add(self._thread)
            self._thread.start()
        _set_computing(True)
        with self._idle:
            # Only at the first call: a running call that starts another must not make the
            # background thread the caller.
            if self._caller is None:
                self._caller = thread
                outstanding[thread] = self
                deputies[self._thread] = thread
                acts_as[thread.ident] = 0
                acts_as[self._thread.ident] = thread.ident
                _update_fast_path()
            self._pending += 1
        # The mark is taken on the caller's thread, whose stream produces the arrays.
        run = partial(self._run_call, call, arguments, streams.mark(arguments))
        self._calls.put((run, self._finish_call))

    def wait(self) -> None:
        """Wait until all calls have run. If a call fails, the later calls are skipped.

        Raises: the error of the call that failed; UsageError within a call that a Background runs,
            which would wait for itself, and in a forked child.
        """
        self._check_process("wait")
        if threading.current_thread() in _workers:
            raise UsageError(
                "wait() within a call that a Background runs would wait for itself: call it where "
                "calls are given"
            )
        _set_computing(False)  # the caller only waits, so the calls may use all cores
        try:
            with self._idle:
                self._idle.wait_for(lambda: self._pending == 0)
                error = self._error
                self._error = None
                self._free_caller()
            self._side_stream.join()
        except BaseException as interrupt:
            # As after Ctrl-C. The calls may still run, and must not mix with the caller's next.
            self.abandon(interrupt)
            raise
        if error is not None:
            raise error

    def idle(self) -> bool:
        """Return whether all calls have ended or were skipped."""
        return self._pending == 0

    def abandon(self, error: BaseException) -> None:
        """Give up on the started calls, after an error between `start` and `wait`.

        Use it instead of `wait`. It waits at most ABANDON_TIMEOUT_S, and raises nothing.

        If all ranks have the error, they have started the same calls, and these calls end. If other
        ranks do not arrive, the running call continues and the later calls are skipped. Until it
        ends, other calls of this thread raise UsageError with this error.
        """
        _set_computing(False)
        # A forked child has no thread to wait for, and a worker would wait for itself.
        if self._pid != os.getpid() or threading.current_thread() in _workers:
            return
        with self._idle:
            if not self._idle.wait_for(lambda: self._pending == 0, ABANDON_TIMEOUT_S):
                self._error = self._error or error  # makes `_run_call` skip the later calls
                self.abandoned = error
                return
            self._error = None
            self._free_caller()
        with contextlib.suppress(RuntimeError):  # a GPU that has failed does no more work
            # The caller may drop the calls' arrays, and reuse their memory.
            self._side_stream.join()

    def _free_caller(self) -> None:
        """Let the calling thread make its own calls again."""
        self.abandoned = None
        if self._caller is not None and self._thread is not None:
            outstanding.pop(self._caller, None)
            deputies.pop(self._thread, None)
            if self._caller.is_alive():  # else a new thread may have its identifier
                acts_as.pop(self._caller.ident, None)
            acts_as.pop(self._thread.ident, None)
            self._caller = None
            _update_fast_path()

    def _check_start(self, call: Any, thread: threading.Thread) -> None:
        """Raise UsageError if other ranks could make the thread's call in another order."""
        self._check_process("start")
        if not callable(call):
            raise UsageError(
                f"start() expected a callable and its arguments, got {call!r}; call it as in "
                "start(comm.allreduce, x)"
            )
        if thread is self._thread:
            return  # a running call starts further calls
        if thread in _workers:
            raise UsageError(
                "start() within a call that another Background runs: give all calls to one "
                "Background"
            )
        if self._caller is not None and self._caller is not thread:
            raise UsageError(
                f"start() on thread {thread.name!r} while calls of thread {self._caller.name!r} "
                "are under way: wait() there first"
            )
        if self.abandoned is not None:
            raise UsageError(f"start() {why_abandoned(self.abandoned)}") from self.abandoned
        # Calls in another library's queues were made earlier, so they must run first.
        wait_for_queued(acting_for(thread))
        if outstanding.get(thread, self) is not self:
            raise UsageError(
                "start() while another Background runs calls of this thread: wait() for it "
                "first, or give it this call too"
            )

    def _check_process(self, method_name: str) -> None:
        """Refuse a forked child, which inherits this object but not its thread, and would hang."""
        if self._pid != os.getpid():
            raise UsageError(
                f"{method_name}() in a forked child, which has no thread to run calls: make a "
                "Background there"
            )

    def _run_call(
        self, call: Callable[..., Any], arguments: tuple[Any, ...], mark: streams.Mark | None
    ) -> BaseException | None:
        """Run a call, unless an earlier call has failed, and return its error or None.

        After a failure the ranks may be out of step, so a later call could meet the wrong one.
        """
        if self._error is None:
            try:
                with self._side_stream.after(mark, arguments):
                    call(*arguments)
            # Also SystemExit, which would end the thread and leave `wait` hanging.
            except BaseException as error:
                return _mark_call_error(error)
        return None

    def _finish_call(self, error: BaseException | None) -> None:
        """Count a call as ended. The first error stays, since the skipped calls report none.

        It is separate from `_run_call`, so that the thread drops the call's arrays before `wait`
        returns (see `_run_calls`).
        """
        with self._idle:
            self._error = self._error or error
            self._pending -= 1
            # Nobody will call `wait` for abandoned calls, so the last one frees the caller.
            if self.abandoned is not None and not self._pending:
                self._error = None
                self._free_caller()
            self._idle.notify_all()


class OwnBackground(Background):
    """The Background of a thread's requests, from which that thread can take calls back.

    Once the program only waits, its OpenMP threads are idle. But they belong to the main thread: on
    the background thread the kernels would start a second team.
    """

    _handed_back: list[Callable[[], Any]] | None = None

    def take_over(self, handles: Iterable[Any]) -> None:
        """Run the calls that have not begun on this thread, where they get OpenMP's threads.

        handles: the requests of the caller's own calls, which also get their errors.
        While any other call is pending, nothing is taken: a user's call may depend on the state of
        its thread, such as autocast.
        """
        is_main = threading.current_thread() is threading.main_thread()
        # Only the main thread has OpenMP's team to offer. With cupy nothing is taken: a call that
        # is taken back loses its mark, and with it the GPU and the stream on which it was started.
        if not (threads.team.openmp and is_main and self._pending) or "cupy" in sys.modules:
            return
        # More pending calls than unfinished handles means that some call is not the caller's own.
        if self._pending != sum(not handle.done() for handle in handles):
            return
        calls = self._take_back()
        try:
            self.wait()
            for call in calls:
                call()
        except Exception as error:
            # A call's own error is raised by its request's `wait`.
            if not getattr(error, "is_of_background_call", False):
                raise

    def _take_back(self) -> list[Callable[[], Any]]:
        """Wait for the running call, and return the later ones, which the thread then skips.

        After an interrupt they are queued again, since the other ranks still expect them.
        """
        calls: list[Callable[[], Any]] = []
        with self._idle:
            self._handed_back = calls
            try:
                self._idle.wait_for(self.idle)
            except BaseException:
                # If the thread has begun to hand calls back, let it finish, to keep their order.
                # Otherwise the interrupt need not wait for the running call, which may be stuck.
                self._idle.wait_for(lambda: not calls or self.idle())
                for call in calls:
                    self.start(call)
                raise
            finally:
                self._handed_back = None
        return calls

    def _run_call(
        self, call: Callable[..., Any], arguments: tuple[Any, ...], mark: streams.Mark | None
    ) -> BaseException | None:
        """During `_take_back`, collect the call for the caller instead of running it."""
        with self._idle:
            if self._handed_back is not None:
                self._handed_back.append(partial(call, *arguments))
                return None
        return super()._run_call(call, arguments, mark)


Calls = queue.SimpleQueue[tuple[Callable[[], Any], Callable[[Any], None]] | None]
"""The queue of a background thread: functions that run and finish a call. None ends the thread."""


def _run_calls(calls: Calls) -> None:
    """Run the calls of a Background, without keeping it alive between calls."""
    prepare_thread()
    while (entry := calls.get()) is not None:
        run, finish = entry
        error = run()
        del entry, run  # an idle thread must not keep the reduced arrays alive
        finish(error)
        del finish, error


def prepare_thread() -> None:
    """Let this new thread run beside the program's thread without slowing it.

    A new thread inherits its creator's CPU affinity, and could compete for the same core. The mark
    keeps its kernels off the thread pool while the program computes.
    """
    threads.use_all_cpus()
    if native.is_native():
        native.kernels().mark_as_background()


class Deferred:
    """As Background, without a thread: `wait` runs the calls.

    It serves where MPI allows no calls from other threads or no overlap is wanted, so that callers
    need only one code path.
    """

    def __init__(self) -> None:
        self._calls: list[tuple[Callable[..., Any], tuple[Any, ...]]] = []

    def start(self, call: Callable[..., Any], *arguments: Any) -> None:
        """Keep the call for `wait`."""
        self._calls.append((call, arguments))

    def wait(self) -> None:
        """Run the calls."""
        # Emptied first, so that after an error no later `wait` runs the remaining calls.
        calls = self._calls
        self._calls = []
        for call, arguments in calls:
            call(*arguments)

    def idle(self) -> bool:
        """Run the calls and return True, since a program that polls may never call `wait`."""
        with contextlib.suppress(Exception):  # the failed call's own `wait` raises it
            self.wait()
        return True

    def abandon(self, error: BaseException) -> None:
        """Drop the calls, after an error before `wait`."""
        self._calls = []


class Request:
    """A collective in flight, as `Communicator.iallreduce` returns it.

    Call `wait` before you use the array or make another call on a communicator.
    """

    def __init__(self, carrier: Background | Deferred, call: Callable[..., Any], *arguments: Any):
        """Start `call(*arguments)` on the executor `carrier`."""
        self._executor = carrier
        # When the call has ended, one of these two lists has one item.
        self._result = list[Any]()
        self._error = list[BaseException]()
        carrier.start(self._run_call, call, *arguments)

    def _run_call(self, call: Callable[..., Any], *arguments: Any) -> None:
        """Keep the outcome for `wait`. An error is re-raised, so that later calls are skipped."""
        try:
            self._result.append(call(*arguments))
        except BaseException as error:
            self._error.append(_mark_call_error(error))
            raise

    def done(self) -> bool:
        """Return whether this call has finished, failed, or was skipped after a failure."""
        # A skipped call records nothing, so only the idle executor shows that it is over.
        return bool(self._result or self._error) or self._executor.idle()

    def wait(self) -> Any:
        """Wait for all collectives that this thread has started, and return this one's result.

        Raises: the error of this call; UsageError if this call was skipped because an earlier one
            failed.
        """
        try:
            self._executor.wait()
        except BaseException as error:
            # A later call's error belongs to that call's `wait`; a signal handler's error is raised
            # here. So is an earlier call's error if this call was skipped, since that error is the
            # cause.
            has_ended = self._result or self._error
            if not has_ended or not getattr(error, "is_of_background_call", False):
                raise
        if self._error:
            raise self._error[0]
        if not self._result:
            raise UsageError(
                "this call was left out, since one that was started earlier failed: its wait() "
                "has the error"
            )
        return self._result[0]


def _mark_call_error(error: BaseException) -> BaseException:
    """Mark an error as raised by a background call, not by a signal handler during a wait."""
    # Through `vars`, since a program's error may forbid new attributes, as a frozen dataclass does.
    vars(error)["is_of_background_call"] = True
    return error


def of_this_thread() -> OwnBackground:
    """Return the Background that runs this thread's requests.

    All requests of a thread share it, since only one queue keeps them in the same order on all
    ranks.
    """
    background: OwnBackground | None = getattr(_thread_local, "background", None)
    if background is None:
        background = OwnBackground()
        _thread_local.background = background
    return background


_thread_local = threading.local()


def set_queued(thread: threading.Thread, wait: Callable[[threading.Thread], None] | None) -> None:
    """Enter a thread in `queued`, or remove it if `wait` is None.

    The thread loses its fast path meanwhile, so that its next call reaches the guard, which waits.
    """
    if wait is not None:
        queued[thread] = wait
    else:
        queued.pop(thread, None)
        # Only when no thread has calls left, since `computing` holds for the whole process.
        if not (queued or outstanding):
            _set_computing(False)
    _update_fast_path()


def wait_for_queued(*callers: threading.Thread) -> None:
    """Wait for the calls that these threads have in another library's queues.

    A direct call must not overtake them, or ranks would make their calls in different orders.
    """
    for thread in callers:
        if (wait := queued.get(thread)) is not None:
            wait(thread)


@contextlib.contextmanager
def acting(caller: threading.Thread, with_fast_path: bool = False) -> Iterator[None]:
    """Within this context, this thread makes its calls for `caller`.

    PyTorch's backend runs queued calls this way, which the guard would otherwise refuse as those of
    a second thread.

    with_fast_path: whether the calls may skip the guard, since it is their turn.
    """
    thread = threading.current_thread()
    deputies[thread] = caller
    if with_fast_path:
        acts_as[thread.ident] = caller.ident
        _update_fast_path()
    try:
        yield
    finally:
        deputies.pop(thread, None)
        if acts_as.pop(thread.ident, None):
            _update_fast_path()


def why_abandoned(error: BaseException) -> str:
    """Return the reason for refusing a call while an abandoned call is still running."""
    # An error without a message, such as KeyboardInterrupt, would leave a bare colon.
    summary = f"{type(error).__name__}: {error}".removesuffix(": ")
    return (
        f"after {summary}; a call that a Background runs still waits for the other ranks, so "
        "end this rank"
    )


def acting_for(thread: threading.Thread) -> threading.Thread:
    """Return the thread on whose behalf `thread` makes calls: itself, unless it is a deputy."""
    return deputies.get(thread, thread)


def only_waits() -> None:
    """Say that the program waits for its background calls, which may then use all cores.

    That holds until the program starts another call.
    """
    _set_computing(False)


def only_computes() -> None:
    """Say that the program computes beside its background calls, which then leave it the cores.

    A deputy's call is ignored, since it says nothing about what the program's thread does.
    """
    if threading.current_thread() not in deputies:
        _set_computing(True)


@contextlib.contextmanager
def waiting() -> Iterator[None]:
    """Within this context the program only waits for a call, so the background gets its cores."""
    # A deputy's wait says nothing about the program's thread, which may still compute. If the
    # program has already said that it only waits, the end of this context must not undo that.
    if not computing or threading.current_thread() in deputies:
        yield
        return
    only_waits()
    try:
        yield
    finally:
        # The wait may have been for the last call, after which nothing overlaps.
        _set_computing(bool(outstanding or queued))


def _set_computing(is_computing: bool) -> None:
    """Set `computing`, and the kernels' copy, which they read without the GIL."""
    global computing
    computing = is_computing
    if (kernels := native.kernels()) is not None:
        kernels.set_computing(is_computing)


def _update_fast_path() -> None:
    """Give the kernels a copy of `acts_as`, in which threads with queued calls have no path.

    Their next call must reach the guard, which waits for the queued calls first.
    """
    if (kernels := native.kernels()) is not None:
        with _updating:
            # `acts_as` wins: a deputy whose turn has come keeps its path, whatever it has queued
            # itself.
            kernels.set_acts_as({thread.ident: 0 for thread in list(queued)} | acts_as)


def _reset_after_fork() -> None:
    """Forget the background threads, which a forked child does not inherit."""
    global _updating
    _updating = threading.RLock()  # a thread of the parent may have held it at the fork
    _set_computing(False)
    outstanding.clear()
    queued.clear()
    acts_as.clear()
    _update_fast_path()
    _workers.clear()
    deputies.clear()
    _thread_local.background = None


os.register_at_fork(after_in_child=_reset_after_fork)
