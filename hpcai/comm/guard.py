"""The guard of a communicator's calls: one thread calls at a time, once at a time, in the process that started MPI.

A communicator belongs to the thread that made it, whose calls are checked by one comparison. Another thread of the program may
call while the owner makes no calls, as while it waits in `join`. Two threads that call at once have no common order on all ranks,
so calls of the same shape could meet across threads and be summed: the second one is refused, and the ranks compare which thread
calls. A thread may give its calls to a `Background`, which runs them in order; it then makes none itself until it has waited for
them. If the owner has ended, the next thread that makes a call takes its place.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import os
import re
import sys
import threading
import time
import weakref
import zlib
from collections.abc import Callable, Iterator
from typing import Any, Concatenate, ParamSpec, TypeVar

from hpcai.comm import background
from hpcai.comm.watchdog import stacks
from hpcai.errors import HpcaiError, StallError, UsageError

P = ParamSpec("P")
T = TypeVar("T")

FORKED = "in a forked child, which is no rank: let the child return its results to the rank that started it"
"""Why a forked child makes no calls."""

POLLS, NAP_S = 500, 0.0005
"""A thread looks so often, with naps between, whether the owner makes calls too, unless the owner waits for other threads."""

ENDING_S = 0.01
"""A thread that has done its work may take so long to end."""

_callers: dict[threading.Thread, threading.Thread] = {}
"""Owners for which another thread has made the last call, each with that thread."""

_numbers: weakref.WeakKeyDictionary[threading.Thread, int] = weakref.WeakKeyDictionary()
"""The numbers of threads that have made calls for an owner."""

_caller_lock = threading.RLock()  # which a signal handler may find taken by its own thread


class CallGuard:
    """Checks who calls one communicator. `native`, where its ranks share memory, skips the check for the thread `caller`.

    ident: the thread that calls without a check; 0 while the last call was another thread's. thread: 0 if the owner calls, else a
    number of the calling thread, which the ranks compare.
    """

    def __init__(self, native: Any, owner: threading.Thread | None = None, ranks_are_threads: bool = False):
        """owner: by default the thread that makes the communicator."""
        self.owner = owner or background.acting_for(threading.current_thread())
        self.ident = 0 if self.owner in _callers else self.owner.ident
        self.thread, self._ranks_are_threads = 0, ranks_are_threads
        self.native, self.inside, self.closed = native, "", ""
        self._agreed = 0
        self._open()
        _guards.add(self)

    def enter(self, what: str) -> None:
        """Begin a call named `what`. Raises: UsageError, as `check`."""
        if self.inside or background.outstanding or threading.get_ident() != self.ident:
            self.check(what)
        self.inside, self._agreed = what, 0
        self._shut_fast_path()

    def leave(self) -> None:
        """End the call."""
        self.inside = self.closed
        self._open()

    def agreed(self, error: BaseException) -> None:
        """Note that all ranks know of this error, with which the call under way is about to fail."""
        self._agreed = id(error)  # the error itself would keep its frames, and their arrays

    @contextlib.contextmanager
    def of_program(self) -> Iterator[None]:
        """Within a call: run the program's own code, whose errors all ranks have, as far as it knows."""
        try:
            yield
        except Exception as error:
            self.agreed(error)
            raise

    def failed(self, error: BaseException) -> None:
        """Note how the call under way fails. If that is no error on which the ranks agree, as what a signal handler raises, this
        rank has left the call half-way. Others may still be in it, and would take its next call for the rest of this one.
        """
        agreed = id(error) == self._agreed or (isinstance(error, HpcaiError) and not isinstance(error, StallError))
        if self.closed or (agreed and not getattr(self.native, "interrupted", False)):
            return
        said = f"{type(error).__name__}: {error}".splitlines()[0].removesuffix(": ")
        self.shut(f"after {said}; that ended {self.inside or 'a call'} half-way, and ranks may no longer agree: end this rank")

    @contextlib.contextmanager
    def closed_for(self, what: str) -> Iterator[None]:
        """Allow no calls within the body, in which the other ranks make none."""
        if getattr(self.native, "in_call", False):  # by the fast path, which does not enter here
            raise nested_error(what, "a collective")
        self.enter(what)
        try:
            yield
        finally:
            self.leave()

    @contextlib.contextmanager
    def nested(self) -> Iterator[None]:
        """Within a call: allow further calls, which are part of it."""
        what, self.inside = self.inside, ""
        try:
            yield
        finally:
            self.inside = what
            self._shut_fast_path()

    def check(self, what: str) -> None:
        """Raise UsageError, with the reason, if this thread may not begin the call named `what`."""
        if self.closed:
            raise UsageError(f"{what} {self.closed}")
        thread = threading.current_thread()
        carrier = background.outstanding.get(thread)
        if carrier is not None and carrier.abandoned is not None:
            raise UsageError(f"{what} {background.why_abandoned(carrier.abandoned)}") from carrier.abandoned
        if carrier is not None:
            raise UsageError(
                f"{what} while a Background carries calls of this thread: ranks could make them in different orders. "
                "wait() for them first, or give it this call too"
            )
        acting = background.acting_for(thread)
        if acting is not self.owner and not self.owner.is_alive():
            self.owner, self.ident = thread, threading.get_ident()
        if self.inside:
            raise nested_error(what, self.inside)
        self._take_turn(what, acting)

    def _take_turn(self, what: str, thread: threading.Thread) -> None:
        """Let this thread make calls, in place of the one that made the last call. Raises: UsageError if both call at once."""
        if thread is not self.owner and thread is not (last := _callers.get(self.owner, self.owner)):
            _await_quiet(last)
        with _caller_lock:
            last = _callers.get(self.owner, self.owner)
            if thread is not last:
                self._hand_turn(thread)  # before the look, so that the other thread's next call comes here too
                if last in background.outstanding or stacks.is_calling(last):
                    self._hand_turn(last)
                    raise UsageError(
                        f"{what} on thread {thread.name!r} while thread {last.name!r} makes calls: ranks could make calls of two "
                        "threads in different orders. Let one thread wait for the other, or give the calls to a hpcai.Background"
                    )
        self.thread = 0 if thread is self.owner else _number(thread, self._ranks_are_threads)

    def _hand_turn(self, thread: threading.Thread) -> None:
        """Note who calls for the owner; the owner's calls are checked while it is another thread."""
        if thread is self.owner:
            _callers.pop(self.owner, None)
        else:
            _callers[self.owner] = thread
        for door in list(_guards):
            if door.owner is self.owner:
                door.ident = self.owner.ident if thread is self.owner else 0
                if not door.inside:
                    door._open()

    def hand_over(self) -> None:
        """Make this thread the owner, for a caller that knows that no other thread calls meanwhile, and that all ranks hand over
        at the same calls. Raises: UsageError within a call of another thread.
        """
        if self.inside:
            self.check("hand_over")
        self.owner = background.acting_for(threading.current_thread())
        self.ident, self.thread = self.owner.ident, 0
        _callers.pop(self.owner, None)
        self._open()

    def take_over(self) -> None:
        """Make this thread the owner, in place of one that lives and is in no call, as a daemon thread when the program ends."""
        calling = self.inside or stacks.current(sys._current_frames().get(self.ident or 0), []) is not None
        if not calling and self.owner not in background.outstanding:
            self.hand_over()

    def _shut_fast_path(self) -> None:
        """Have calls that are made meanwhile, as by a signal handler, checked here."""
        if self.native is not None:
            self.native.caller = 0

    def _open(self) -> None:
        if self.native is not None:
            self.native.caller = 0 if self.closed else self.ident

    def shut(self, why: str) -> None:
        """Refuse all calls from now on, for this reason."""
        self.closed = self.inside = why
        self._open()


_guards: weakref.WeakSet[CallGuard] = weakref.WeakSet()


def nested_error(what: str, outer: str) -> UsageError:
    """Return the error of the call named `what`, which was made within the call named `outer`."""
    return UsageError(
        f"{what} while {outer} is under way on the same communicator, as in a signal handler, a finalizer, another "
        "thread, the work of on_root, or between the arrays of allgather_each or exchange_each: make it afterwards"
    )


def _await_quiet(thread: threading.Thread) -> None:
    """Return when this thread makes a call, waits for other threads, or has made no call for POLLS looks."""
    for _ in range(POLLS):
        if stacks.is_calling(thread) or stacks.is_blocked(thread):
            return
        time.sleep(NAP_S)


def _number(thread: threading.Thread, ranks_are_threads: bool) -> int:
    """Return a number above 0 that differs between threads that live at once, and is the same on all ranks.

    It is made of the thread's name without digits, since some ranks may have more threads, and of the number of earlier threads
    of that name that lived at its first call. Where ranks are threads, these may be other ranks' threads, and do not count.
    """
    if thread not in _numbers:
        kind = re.sub(r"\d", "", thread.name)
        earlier = itertools.takewhile(lambda one: one is not thread, threading.enumerate())
        alike = [one for one in earlier if not ranks_are_threads and re.sub(r"\d", "", one.name) == kind]
        for one in alike:
            one.join(ENDING_S)
        _numbers[thread] = 1 + 64 * zlib.crc32(kind.encode()) + min(63, sum(one.is_alive() for one in alike))
    return _numbers[thread]


def exclusive(method: Callable[Concatenate[Any, P], T]) -> Callable[Concatenate[Any, P], T]:
    """Decorates a method of a communicator: each call is checked by the communicator's door, unless there is one rank only."""
    what = method.__name__

    @functools.wraps(method)
    def called(self: Any, /, *arguments: P.args, **named: P.kwargs) -> T:
        if self.size == 1:
            return method(self, *arguments, **named)
        self.guard.enter(what)
        try:
            return method(self, *arguments, **named)
        except BaseException as error:
            self.guard.failed(error)
            raise
        finally:
            self.guard.leave()

    return called


def shut_all(why: str = FORKED) -> None:
    """Refuse all calls of this process from now on, for this reason."""
    for door in list(_guards):
        door.shut(why)


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=shut_all)
