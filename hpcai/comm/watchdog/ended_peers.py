"""Tells other ranks how far this rank's program is from its end, and ends a wait for an ended rank.

Gloo notices such a rank by its closed connections. An MPI rank stays until all ranks have ended,
and only a collective of all ranks notices that by itself. So a rank that waits for a message, or in
another group, asks through the watchdog.

A rank *leaves* when its program has ended: it calls the collective `leave`, which makes any other
collective of all ranks fail (jobs/rank_exit.py). A wait is *hopeless* if it needs such a rank. It
is ended by shortening its timeout, since only the waiting thread can raise the error.
"""

from __future__ import annotations

import functools
import itertools
import signal
import sys
import threading
import time
import weakref
from typing import Any, NamedTuple

from hpcai.comm.checking import checks
from hpcai.comm.watchdog import signal_log, stacks, watch
from hpcai.comm.watchdog.answers import RankAnswer, detail

ASK_AFTER_S = 3.0
"""How long a rank waits without progress before it asks, so that ordinary waits cost nothing.

It is also the timeout that a hopeless wait gets, which has then already passed.
"""

POLL_S = 1.0

SAVING_S = 3600.0
"""For how long after a signal a rank may be saving because of it.

hpcai cannot see when a save that a signal has asked for is over, so the estimate is generous.
"""


class ProgramState:
    """The state of this rank's program.

    Attributes:
        world: the communicator of all ranks; None if ranks may continue without others.
        exit_code: the code with which the program has chosen to end; 0 if that is not known.
        has_seen_end: whether a call has failed because another rank had ended or given it up.
        is_impatient: whether the job ends at the timeout, because this rank has ended early.
        has_failed: whether the program has ended by an error.
        has_ended: whether its threads and exit functions have ended too.
        is_absent: whether it has ended, and no longer makes the collectives of all ranks fail.
    """

    world: Any = None
    exit_code = 0
    has_seen_end = False
    is_impatient = False
    has_failed = False
    has_ended = False
    is_absent = False


state = ProgramState()


class _ShortenedWait(NamedTuple):
    """A wait for an ended rank: when it began (time.monotonic), and its communicator's timeout."""

    since: float
    timeout_s: float
    rank: int


_shortened = weakref.WeakKeyDictionary[Any, _ShortenedWait]()


def attach(world: Any) -> None:
    """Tell the state to ranks that ask, and let waits for an ended rank of `world` end."""
    state.world = world
    stacks.details["program"] = _flags
    # A detail of its own, since it reads a stack, which the question of each second must not.
    # `_may_save` stays true throughout the exit, but after the last exit function nothing can save.
    stacks.details["may_save"] = lambda: not state.has_ended and _may_save()
    stacks.details["exit_code"] = lambda: state.exit_code


def is_reported(answer: RankAnswer, flag: str) -> bool:
    """Return whether the rank that answered has this flag of ProgramState, or "is_leaving"."""
    return flag in (detail(answer, "program") or ())


def _flags() -> list[str]:
    """Return the answer to the question that waiting ranks ask each second. It reads no stack."""
    # A copy, since the main thread may set a flag meanwhile. `is True`, since `world` and
    # `exit_code` are no flags.
    flags = [name for name, value in vars(state).copy().items() if value is True]
    family = list(getattr(state.world, "family", ()))  # an elastic job has no world here
    guards = [comm.guard for comm in family if hasattr(comm, "guard")]  # one may be connecting
    if any(guard.inside == "leave" for guard in guards):
        flags.append("is_leaving")
    return sorted(flags)


def _may_save() -> bool:
    """Return whether the program has had a signal, or is in a handler, an `except` or its exit.

    These are the places where programs write a last checkpoint, so jobs/rank_exit.py does not abort
    the job meanwhile. A `finally` that an exception has reached counts as an `except`.
    """
    # Python sets `last_value` after an uncaught exception, and `_SHUTTING_DOWN` before it joins the
    # program's threads.
    is_exiting = hasattr(sys, "last_value") or getattr(threading, "_SHUTTING_DOWN", False)
    if is_exiting or signal_log.recent(SAVING_S):
        return True
    main = threading.main_thread().ident or 0
    if stacks.is_handling_exception(main):
        return True
    # SIGINT too, since a program may save in its handler of Ctrl-C.
    handlers = map(signal.getsignal, (*signal_log.PREEMPTING, signal.SIGINT))
    handler_codes = [getattr(handler, "__code__", None) for handler in handlers]
    return any(frame.code in handler_codes for frame in stacks.of_thread(main))


@functools.cache
def start_watching() -> None:
    """Start the thread that watches this rank's waits, once.

    timeouts.py calls it when it first finds this rank waiting, so no thread polls before that.
    """
    threading.Thread(target=_watch, daemon=True, name="hpcai watch peers").start()


def awaited_rank(comm: Any) -> int | None:
    """Return the ended rank because of which a wait of this communicator times out, if any.

    The error then names that rank, instead of reporting a stall after a timeout that nobody set.
    """
    return _shortened[comm].rank if _is_shortened(comm) else None


def _watch() -> None:
    """Poll on a thread of its own, since the watchdog's thread must stay free to answer."""
    for turn in itertools.count():
        _restore_timeouts()
        # A recovery (jobs/elastic.py) clears the world, since ranks then go on without ended ones.
        # Once this program has ended, jobs/rank_exit.py limits its waits.
        if watch.watch is not None and state.world is not None and not state.has_ended:
            _end_hopeless_waits(watch.watch, turn)
        time.sleep(POLL_S)


def _end_hopeless_waits(watcher: watch.Watch, turn: int) -> None:
    """Let waits for an ended rank time out now."""
    for call in _long_waits(watcher):
        since = call.comm.waiting_since
        answers = watcher.ask(_ranks_to_ask(call, turn), only="program")
        ended = [rank for rank, answer in answers.items() if _is_hopeless(call, answer)]
        # Asking takes time, so the wait may be another one by now; `since` is 0 if it had ended
        # even before. Shortening twice would lose the original timeout.
        if ended and since and call.comm.waiting_since == since and not _is_shortened(call.comm):
            _shortened[call.comm] = _ShortenedWait(since, call.comm.transport.timeout_s, ended[0])
            call.comm.limit_waits(ASK_AFTER_S)


def _restore_timeouts() -> None:
    """Give later waits, which may be for other ranks, their communicator's own timeout."""
    for comm, wait in list(_shortened.items()):
        if _is_shortened(comm) and comm.waiting_since != wait.since:
            comm.limit_waits(wait.timeout_s)


def _is_shortened(comm: Any) -> bool:
    # By identity: a timeout of 3.0 that the program has set is another object, and must stay.
    return comm.transport.timeout_s is ASK_AFTER_S


def _long_waits(watcher: watch.Watch) -> list[stacks.ActiveCall]:
    """Return the calls of this process's threads that have waited longer than ASK_AFTER_S."""
    family = list(watcher.family)
    began_before = time.monotonic() - ASK_AFTER_S
    # `waiting_since` is 0 in a communicator that does not wait.
    waiting = [comm for comm in family if 0 < comm.waiting_since < began_before]
    # The usual case, which must not pay for copying the stacks.
    if not waiting:
        return []
    calls = [stacks.current(stack, family) for stack in stacks.copy_stacks().values()]
    return [call for call in calls if call is not None and call.comm in waiting]


def _ranks_to_ask(call: stacks.ActiveCall, turn: int) -> set[int]:
    """Return ranks whose end would make this call hopeless.

    That is a message's peer. In a collective it is the next member, since some waiting member
    precedes an ended one. A second member, whose distance doubles with each turn, lets the news
    reach N members in log N turns.
    """
    ranks = call.transport.ranks
    if call.peer is not None:
        return {ranks[call.peer]}
    # The peer is unknown, and one rank's end does not rule out a message from another. Of two
    # ranks, the peer can only be the other one.
    if _is_message(call) and len(ranks) > 2:
        return set()
    # The distance starts again at 1 before it would reach around the ring.
    doublings = turn % (len(ranks) - 1).bit_length() if len(ranks) > 1 else 0
    return {ranks[(call.transport.rank + step) % len(ranks)] for step in (1, 2**doublings)}


def _is_message(call: stacks.ActiveCall) -> bool:
    """Return whether the call is a send or a receive, even one whose peer is not known."""
    return call.peer is not None or call.text in ("a send", "a receive")


def _is_hopeless(call: stacks.ActiveCall, answer: RankAnswer) -> bool:
    """Return whether a call is to fail now, because the rank that answered has ended."""
    # Such a rank makes no further call, not even `leave`, so no wait for it can end.
    if is_reported(answer, "is_absent"):
        return True
    # This rank is leaving too, so the other rank's end is what it waits for.
    if call.text == checks.LEFT:
        return False
    if call.comm is state.world and not _is_message(call):
        # The call fails by itself once all ranks have arrived. But a signal handler that is delayed
        # until the call ends cannot wait so long.
        return is_reported(answer, "has_ended") and bool(signal_log.recent(SAVING_S))
    # `leave` is a collective of the world, so it never meets a message or a call of another group.
    return is_reported(answer, "is_leaving")
