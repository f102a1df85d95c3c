"""The guard of a communicator, which decides who may call it.

One thread calls at a time, calls do not nest, and only the process that started MPI calls.

A communicator belongs to the thread that made it, and one comparison checks the owner's calls.
Another thread may call while the owner makes no calls, as while the owner waits in `join`. Two
threads that call at once have no common order on all ranks, so calls of equal shape from different
threads could be summed. Therefore the guard refuses the second thread, and the ranks compare which
thread calls. A thread may hand its calls to a `Background`, which runs them in order; the thread
then makes no calls itself until it has waited for them. If the owner has ended, the next thread
that calls becomes the owner.

Threads that Python did not start are compared as the owner: JAX runs an ordered callback on the
owner or on any thread of its pool, and ranks differ in that. Their calls must not overlap either.

The *fast path* is a call that goes straight to the native kernels, which compare the thread with
`native.caller` and skip this module. So whatever must be refused has to shut the fast path too.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import os
import re
import threading
import time
import weakref
import zlib
from collections.abc import Callable, Iterator
from typing import Any, Concatenate, ParamSpec, TypeVar

from hpcai.comm.watchdog import background, stacks
from hpcai.comm.watchdog.background import outstanding, queued
from hpcai.errors import HpcaiError, StallError, UsageError

P = ParamSpec("P")
T = TypeVar("T")

FORKED = (
    "in a forked child, which is not a rank: let the child return its results to the rank that "
    "started it"
)
"""The reason for refusing a forked child's calls."""

LOADING = "the loading of data"
"""What error messages call the work during which a communicator is `lent`."""

POLLS = 500
"""How often a thread checks whether the owner also makes calls, unless the owner is blocked.

With NAP_S that is 0.25 s. A longer watch would catch more races, but delays each change of thread
while the owner computes.
"""

NAP_S = 0.0005
"""The interval between those checks."""

ENDING_S = 0.01
"""How long a thread that has finished its work may take to end.

Such a thread may be alive on one rank and gone on another, and `_thread_number` must count alike.
"""

_callers: dict[threading.Thread, threading.Thread] = {}
"""Maps an owner to the other thread that made the last call for it."""

_numbers: weakref.WeakKeyDictionary[threading.Thread, int] = weakref.WeakKeyDictionary()
"""The numbers of threads that have made calls for an owner."""

# reentrant, since a signal handler may run while its thread holds the lock
_caller_lock = threading.RLock()


class CallGuard:
    """Checks which thread calls one communicator.

    If the ranks share memory, `native` skips the check for the thread `native.caller`.

    Attributes:
        ident: the thread that may call without a check; 0 if another thread made the last call.
        thread: 0 if the owner calls, else a number for the calling thread, which the ranks compare.
        inside: the name of the running call; empty if there is none.
        closed: the reason for refusing all calls; empty if they are allowed.
    """

    def __init__(
        self, native: Any, owner: threading.Thread | None = None, ranks_are_threads: bool = False
    ):
        """owner: by default the thread that makes the communicator.

        native: the communicator's fast path; None if it has none.
        ranks_are_threads: whether other ranks run in this process (see `_thread_number`).
        """
        self.owner = owner or background.acting_for(threading.current_thread())
        self.ident = 0 if self.owner in _callers else self.owner.ident
        self.thread = 0
        self._ranks_are_threads = ranks_are_threads
        self.native = native
        self.inside = ""
        self.closed = ""
        self._collective_error_id = 0
        self._lender: threading.Thread | None = None
        self._open_fast_path()
        _guards.add(self)

    def enter(self, call_name: str) -> None:
        """Begin a call. Raises: UsageError, as `check`."""
        # `admit`, inlined, since every collective in Python pays for this.
        if self.inside or outstanding or queued or threading.get_ident() != self.ident:
            self.check(call_name)
        self.inside = call_name
        self._collective_error_id = 0  # a new error may reuse the id of an earlier one
        if self.native is not None:  # `_shut_fast_path`, inlined too
            self.native.caller = 0

    def admit(self, call_name: str) -> None:
        """As `check`, but with only four comparisons for the thread that made the last call."""
        # Background or queued calls of any thread lead to `check`, which finds out whose they are.
        # Testing that the two dicts are empty is cheaper than looking up this thread.
        if self.inside or outstanding or queued or threading.get_ident() != self.ident:
            self.check(call_name)

    def leave(self) -> None:
        """End the call."""
        # A closed guard stays "inside", so `enter` and `admit` need no test of `closed`.
        self.inside = self.closed
        if self.native is not None:  # `_open_fast_path`, inlined as in `enter`
            self.native.caller = 0 if self.closed else self.ident

    def mark_collective_error(self, error: BaseException) -> None:
        """Record that all ranks know of this error, which the running call is about to raise."""
        # A reference would keep the error's frames and their arrays alive.
        self._collective_error_id = id(error)

    def failed(self, error: BaseException) -> None:
        """Record the running call's error, and close the guard unless all ranks agree on the error.

        After any other error, such as a signal handler's exception, this rank has left the call
        half-way. Other ranks may still be in the call, and would take this rank's next call for the
        rest of it.
        """
        # hpcai raises its errors on all ranks together, but a timeout strikes each rank alone.
        is_collective = isinstance(error, HpcaiError) and not isinstance(error, StallError)
        is_known_to_all = is_collective or id(error) == self._collective_error_id
        # A closed guard keeps its first reason, which is the cause. `interrupted` means that a
        # signal handler raised within the fast path, and so on this rank alone, whatever the
        # error's type.
        if self.closed or (is_known_to_all and not getattr(self.native, "interrupted", False)):
            return
        # Only the first line, since a StallError holds a whole report. An error without a message
        # would leave a bare colon.
        summary = f"{type(error).__name__}: {error}".splitlines()[0].removesuffix(": ")
        self.shut(
            f"after {summary}; that ended {self.inside or 'a call'} half-way, and ranks may no "
            "longer agree: end this rank"
        )

    @contextlib.contextmanager
    def closed_for(self, call_name: str) -> Iterator[None]:
        """Refuse calls within the body, during which the other ranks make no calls.

        A collective within the work of `on_root` would meet the other ranks' broadcast of the
        result.
        """
        if getattr(self.native, "in_call", False):  # the fast path does not enter the guard
            raise nested_error(call_name, "a collective")
        self.enter(call_name)
        try:
            yield
        finally:
            self.leave()

    @contextlib.contextmanager
    def lent(self) -> Iterator[None]:
        """Refuse this thread's calls within the body, so that its deputy may call instead.

        The deputy is the heartbeat (heartbeat.py), whose calls would mix with any that the work
        made.
        """
        self.admit(LOADING)
        self._lender = threading.current_thread()
        self.ident = 0
        self._shut_fast_path()
        try:
            yield
        finally:
            self._lender = None
            self.ident = 0 if self.owner in _callers else self.owner.ident
            # The deputy may still be in a call, whose `leave` then opens the path.
            if not self.inside:
                self._open_fast_path()

    @contextlib.contextmanager
    def nested(self) -> Iterator[None]:
        """Within a call, allow further calls that are part of it.

        Some collectives consist of others, which the guard would refuse as it does a signal
        handler's.
        """
        call_name = self.inside
        self.inside = ""
        try:
            yield
        finally:
            self.inside = call_name
            self._shut_fast_path()  # the inner call's `leave` has opened it

    def check(self, call_name: str) -> None:
        """Raise UsageError, with the reason, if this thread may not begin the call."""
        # Queued calls were made first, so on every rank they must run before this one. That holds
        # for the owner's calls too, if another thread now calls in its place.
        if queued:
            background.wait_for_queued(
                background.acting_for(threading.current_thread()), self.owner
            )
        caller_ident = background.acts_as.get(threading.get_ident())
        # A thread with outstanding calls maps to 0, which must not match an `ident` of 0. During
        # another call even the background thread is refused below.
        if caller_ident and caller_ident == self.ident and not self.inside:
            return  # the owner's background thread
        if self.closed:
            raise UsageError(f"{call_name} {self.closed}")
        thread = threading.current_thread()
        if thread is self._lender:
            raise nested_error(call_name, LOADING)
        pending = outstanding.get(thread)
        if pending is not None and pending.abandoned is not None:
            reason = background.why_abandoned(pending.abandoned)
            raise UsageError(f"{call_name} {reason}") from pending.abandoned
        if pending is not None:
            raise UsageError(
                f"{call_name} while a Background runs calls of this thread: ranks could make "
                "them in different orders. wait() for them first, or give it this call too"
            )
        acting = background.acting_for(thread)
        # An ended owner makes no more calls, so nothing can race with its successor.
        if acting is not self.owner and not self.owner.is_alive():
            self.owner = acting
            self.ident = acting.ident
        if self.inside:
            raise nested_error(call_name, self.inside)
        self._become_caller(call_name, acting)

    def _become_caller(self, call_name: str, thread: threading.Thread) -> None:
        """Make this thread the caller, instead of the thread that made the last call.

        Raises: UsageError if both call at once.
        """
        # Whether the ranks compare a number for this thread. A native thread counts as the owner,
        # since JAX picks another thread of its pool on each rank.
        is_compared = thread is not self.owner and not stacks.is_native(thread)
        if is_compared:
            last_caller = _callers.get(self.owner, self.owner)
            if thread is not last_caller:
                # Outside the lock, which the other thread's next call may need.
                _await_quiet(last_caller)
        with _caller_lock:
            last_caller = _callers.get(self.owner, self.owner)
            if thread is not last_caller:
                # before the check, so that the other thread's next call is checked too
                self._set_caller(thread)
                # Calls that a Background runs for that thread do not show on that thread's stack.
                if last_caller in outstanding or stacks.is_calling(last_caller):
                    self._set_caller(last_caller)
                    raise UsageError(
                        f"{call_name} on thread {thread.name!r} while thread {last_caller.name!r} "
                        "makes calls: ranks could make calls of two threads in different orders. "
                        "Let one thread wait for the other, or give the calls to a hpcai.Background"
                    )
        self.thread = _thread_number(thread, self._ranks_are_threads) if is_compared else 0

    def _set_caller(self, thread: threading.Thread) -> None:
        """Record which thread calls for the owner.

        While it is another thread, the owner's calls are checked too.

        All of the owner's guards follow, since calls on different communicators need a common order
        too.
        """
        if thread is self.owner:
            _callers.pop(self.owner, None)
        else:
            _callers[self.owner] = thread
        for guard in list(_guards):
            if guard.owner is self.owner:
                guard.follow_caller()

    def follow_caller(self) -> None:
        """Let the owner call without checks, unless another thread made the last call for it."""
        self.ident = 0 if self.owner in _callers else self.owner.ident
        # A running call keeps the number that the ranks compare, and its fast path stays shut.
        if not self.inside:
            self.thread = 0  # `_become_caller` sets it at each call of another thread
            self._open_fast_path()

    def hand_over(self) -> None:
        """Make this thread the owner.

        It is for code that orders the calls of several threads itself, as PyTorch's backend does.
        That code must know that no other thread calls meanwhile, and that all ranks hand over at
        the same calls.

        Raises: UsageError within a call of another thread.
        """
        if self.inside:
            self.check("hand_over")
        self.owner = background.acting_for(threading.current_thread())
        _callers.pop(self.owner, None)
        self.follow_caller()

    def take_over(self) -> None:
        """Make this thread the owner if the present owner is not in a call.

        A rank's exit must call `leave` even if the owner is still alive, as a daemon thread may be.
        """
        if self.inside:
            return
        # A call on the fast path does not set `inside`, so only the stack shows it.
        is_calling = stacks.current(stacks.of_thread(self.ident), []) is not None
        # The owner's background and queued calls count too, or `leave` could overtake them.
        if not is_calling and self.owner not in outstanding and self.owner not in queued:
            self.hand_over()

    def _shut_fast_path(self) -> None:
        """Route calls made meanwhile, as by a signal handler, through this guard's checks."""
        if self.native is not None:
            self.native.caller = 0

    def _open_fast_path(self) -> None:
        """Let the thread `ident` skip this guard's checks; no thread if the guard is closed."""
        if self.native is not None:
            self.native.caller = 0 if self.closed else self.ident

    def shut(self, reason: str) -> None:
        """Refuse all calls from now on, for this reason."""
        self.closed = self.inside = reason
        self._shut_fast_path()


_guards: weakref.WeakSet[CallGuard] = weakref.WeakSet()
"""All guards of this process, for a change of the calling thread and for `shut_all`."""


def nested_error(call_name: str, outer: str) -> UsageError:
    """Return the error for the call `call_name`, which was made within the call `outer`."""
    return UsageError(
        f"{call_name} while {outer} is under way on the same communicator, as in a signal "
        "handler, a finalizer, another thread, or the work of on_root: make it afterwards"
    )


def _await_quiet(thread: threading.Thread) -> None:
    """Wait until the thread makes a call or blocks on other threads, for at most POLLS polls.

    Two threads that both make calls seldom collide exactly. Watching the other thread for a while
    makes the guard refuse such a program reliably, and not by chance.
    """
    for _ in range(POLLS):
        if stacks.is_calling(thread) or stacks.is_blocked(thread):
            return
        time.sleep(NAP_S)


def _thread_number(thread: threading.Thread, ranks_are_threads: bool) -> int:
    """Return a number above 0 that identifies a live thread, and is the same on all ranks.

    It combines the thread's name without digits, since some ranks may have more threads, and the
    count of earlier threads of that name that were alive at its first call. If ranks are threads,
    the earlier threads may belong to other ranks and are not counted.

    Thread identifiers differ between processes, so the ranks cannot compare those.
    """
    if thread not in _numbers:
        base_name = re.sub(r"\d", "", thread.name)
        earlier = itertools.takewhile(lambda other: other is not thread, threading.enumerate())
        namesakes = []
        if not ranks_are_threads:
            namesakes = [other for other in earlier if re.sub(r"\d", "", other.name) == base_name]
        for other in namesakes:
            other.join(ENDING_S)
        alive_count = sum(other.is_alive() for other in namesakes)
        # The name's hash, with the count in the low 6 bits. The 1 keeps it from 0, the owner's
        # number.
        _numbers[thread] = 1 + 64 * zlib.crc32(base_name.encode()) + min(63, alive_count)
    return _numbers[thread]


def exclusive(method: Callable[Concatenate[Any, P], T]) -> Callable[Concatenate[Any, P], T]:
    """Decorate a communicator's method so that the guard checks each call, unless size is 1.

    A single rank has no other rank with which its calls could get out of order.
    """
    call_name = method.__name__

    @functools.wraps(method)
    def guarded_method(self: Any, /, *arguments: P.args, **named: P.kwargs) -> T:
        """Call the method inside the guard, and tell the guard of any error."""
        # `guarded` passes on no keywords. Calls without any do not pay for a partial.
        call = functools.partial(method, **named) if named else method
        return self.dispatch.guarded(call_name, call, self, *arguments)

    return guarded_method


def shut_all(reason: str = FORKED) -> None:
    """Refuse all calls of this process from now on, for this reason."""
    for guard in list(_guards):
        guard.shut(reason)


# A forked child, such as a data loader's worker, shares the rank's memory and connections. Other
# ranks would take its calls for the rank's.
os.register_at_fork(after_in_child=shut_all)
