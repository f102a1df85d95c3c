"""Ends a wait for a rank whose program has ended.

Gloo notices such a rank by its closed connections. An MPI rank stays until all ranks have ended,
and only a collective of the default group notices that by itself. So a rank that waits for a
message, or in another group, asks one rank through the watchdog.
"""

from __future__ import annotations

import functools
import threading
import time
import weakref
from typing import NamedTuple

from hpcai.comm import Communicator, checks, job, stacks, watch

ASK_AFTER_S = 3.0
"""How long a rank waits without progress before it asks."""

POLL_S = 1.0


class _ShortenedWait(NamedTuple):
    """A wait for an ended rank: when it began (time.monotonic), and its communicator's timeout."""

    since: float
    timeout_s: float


_shortened = weakref.WeakKeyDictionary[Communicator, _ShortenedWait]()


@functools.cache
def start_watching() -> None:
    """Start the thread that watches this rank's waits, once."""
    threading.Thread(target=_watch, daemon=True, name="hpcai watch peers").start()


def _watch() -> None:
    while True:
        time.sleep(POLL_S)
        _restore_timeouts()
        if watch.watch is not None and not job.survives_failures():
            _end_hopeless_waits(watch.watch)


def _end_hopeless_waits(watcher: watch.Watch) -> None:
    """Let waits for an ended rank time out now."""
    for call in _long_waits(watcher):
        since = call.comm.waiting_since
        rank = _rank_to_ask(call)
        if rank is None or not _has_ended(watcher.ask([rank])[rank]):
            continue
        if since and call.comm.waiting_since == since and not _is_shortened(call.comm):
            _shortened[call.comm] = _ShortenedWait(since, call.comm.transport.timeout_s)
            call.comm.limit_waits(ASK_AFTER_S)


def _restore_timeouts() -> None:
    """Give later waits, which may be for other ranks, their communicator's own timeout."""
    for comm, wait in list(_shortened.items()):
        if _is_shortened(comm) and comm.waiting_since != wait.since:
            comm.limit_waits(wait.timeout_s)


def _is_shortened(comm: Communicator) -> bool:
    # an equal timeout from the program is another object
    return comm.transport.timeout_s is ASK_AFTER_S


def _long_waits(watcher: watch.Watch) -> list[stacks.ActiveCall]:
    """Return the calls of this process's threads that have waited longer than ASK_AFTER_S."""
    family = list(watcher.family)
    began_before = time.monotonic() - ASK_AFTER_S
    waiting = [comm for comm in family if 0 < comm.waiting_since < began_before]
    if not waiting:
        return []
    calls = [stacks.current(frame, family) for frame in stacks.of_all_threads().values()]
    return [call for call in calls if call is not None and call.comm in waiting]


def _rank_to_ask(call: stacks.ActiveCall) -> int | None:
    """Return the rank whose end would make this call hopeless, if one needs asking.

    That is a message's peer. In a collective it is the next member, since some waiting member
    precedes an ended one.
    """
    ranks = call.transport.ranks
    if call.peer is not None:
        return ranks[call.peer]
    next_member = ranks[(call.transport.rank + 1) % len(ranks)]
    if call.text in ("a send", "a receive"):
        return next_member if len(ranks) == 2 else None
    if call.comm is not job.default():
        return next_member
    return None


def _has_ended(answer: watch.RankAnswer) -> bool:
    """Return whether the rank that answered is in `leave`, which follows its program's end."""
    leaving = checks.describe("leave", None, "", 0, 0)
    calls = answer.snapshot["calls"] if answer.snapshot else []
    return any(call["text"] == leaving for call in calls)
