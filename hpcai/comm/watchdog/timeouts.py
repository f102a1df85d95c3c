"""Limits of waits, and the reports of waits that are too long: first one line, at the limit a full report."""

from __future__ import annotations

import sys
import threading
import time
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np

from hpcai.comm import checks
from hpcai.comm.watchdog import findings, stacks, watch
from hpcai.core import environment
from hpcai.errors import RankFailed, StallError, UsageError

TIMEOUT_S = 300.0
"""How long a rank waits for the others; $HPCAI_TIMEOUT_S overrides it, and `set_timeout` that."""

WARNING_S = 30.0
"""After a tenth of the limit, but at most after so long, a person is told who keeps the others waiting."""

ENDLESS_S = 1e7
"""The limit of a wait that may take as long as others like. No one is warned of it."""

PATIENCE_S = 10.0
"""How long a waiting rank leaves the report to a lower one that waits too."""

LOWER = 8
"""So many of the lower ranks are asked whether they wait too."""

SUSPENDED_S = 1.0
"""A wait looks for the others many times a second. Of a longer pause between two looks only so much counts as waiting: all ranks
were suspended, or this one had no core.
"""


class WaitPolicy:
    """How the waits of this process end.

    limit_s: their limit in seconds, once `set_timeout` was called.
    fail: whether a wait in vain is a failure that the ranks that wait outlive, instead of the job's end.
    """

    limit_s: float | None = None
    fail = False


policy = WaitPolicy()


def timeout_s() -> float:
    """The time limit of a wait in seconds."""
    return policy.limit_s or float(environment.value_of("TIMEOUT_S") or TIMEOUT_S)


def set_timeout(seconds: float) -> float:
    """Limit the waits of communicators that are made from now on; returns the limit. See Communicator.set_timeout."""
    number = isinstance(seconds, (int, float, np.integer, np.floating)) and not isinstance(seconds, bool)
    if not number or not environment.is_valid_timeout(seconds):
        raise UsageError(f"set_timeout wants {environment.VALID_TIMEOUTS}, got {seconds!r}")
    policy.limit_s = float(seconds)
    return policy.limit_s


def survive_timeouts(failures: bool = True) -> None:
    """Whether from now on a wait in vain counts as a rank's failure, which the waiting ranks outlive."""
    policy.fail = failures


class TimedWait:
    """A wait of this rank for others on a transport, as a context. It does not count the time in which the job was suspended."""

    def __init__(self, transport: Any, for_late: bool = False):
        """for_late: whether it waits for others to come, and not for the transfer of data: `transport.waited_s` counts that."""
        self.transport, self.for_late = transport, for_late

    def __enter__(self) -> TimedWait:
        self._looked = self._began = self.transport.waiting_since = time.monotonic()
        return self

    def __exit__(self, *error: object) -> None:
        if self.for_late:
            self.transport.waited_s += time.monotonic() - self._began
        self.transport.waiting_since = 0.0

    def seconds(self) -> float:
        """For how long this rank has waited in vain by now. To be called at each look for the others."""
        now = time.monotonic()
        if (suspended_s := now - self._looked - SUSPENDED_S) > 0:
            self._began += suspended_s
            self.transport.waiting_since += suspended_s
        self._looked = now
        return now - self.transport.waiting_since

    def moved(self) -> None:
        """Count from this look on: this rank has not waited in vain."""
        self.seconds()
        self.transport.waiting_since = self._looked


def stall_error(transport: Any, what: str, missing: Callable[[], Sequence[int]]) -> StallError | RankFailed:
    """The error of a rank that waited in vain, for the thread that waited. Takes some seconds.

    If ranks outlive failures, the frozen ranks of this node are ended. All others, slow ones too, are to meet in the recovery,
    since no rank may go on while another that lives could still write into its memory.

    Otherwise the lowest rank that waits asks all ranks what they are doing. The other waiting ranks leave it to the lowest one to
    end the job, and ask only if it does not. So they do where that one has ended already: its own report may have ended it.

    missing: gives the ranks of the transport that did not come, for when no rank can be asked.
    """
    watched, family = watch.watch, _family()
    found = stacks.current(sys._getframe(1), family)
    if policy.fail:
        where = what if found is None else f"{found.text} at {found.place}"
        watch.kill_frozen(where)
        return RankFailed(f"rank {transport.ranks[transport.rank]} waited {transport.timeout_s:g} s in vain in {where}")
    if watched is None or found is None or found.comm is None:
        return StallError(_headline(transport, what, found, [transport.ranks[rank] for rank in missing()]))
    stacks.record_timeout(found)
    late = _missing_in_memory(found.comm)
    leads = _leads(watched, found.comm, late)
    if not leads:
        time.sleep(PATIENCE_S)
    answers = watched.ask_twice(range(watched.size))
    if leads and any(findings.seems_ended(answers[rank]) for rank in range(watched.rank)):
        time.sleep(PATIENCE_S)  # that rank may have reported, so that the end of the job is on its way
    if found.peer is not None:
        late = [transport.ranks[found.peer]]
    elif not late:  # without shared memory, or all have come there, and one has stopped since
        late = findings.late(answers, found.comm)
    if not any(watched.places[rank].port for rank in answers if rank != watched.rank):
        late = [transport.ranks[rank] for rank in missing()]  # nobody could be asked
    lines = [_headline(transport, what, found, late), *findings.report(answers, late, transport.timeout_s)]
    return StallError("\n".join(lines))


def _headline(transport: Any, what: str, found: stacks.ActiveCall | None, late: Sequence[int]) -> str:
    where = what if found is None else f"{found.text} at {found.place}"
    whom = f"{checks.name_ranks(list(late))}, which did not come" if late else "a message, though all ranks wait"
    return f"rank {transport.ranks[transport.rank]} waited {transport.timeout_s:g} s in {where} for {whom}"


def _family() -> list[Any]:
    return [] if watch.watch is None else list(watch.watch.family)


def _missing_in_memory(comm: Any) -> list[int] | None:
    """The ranks that have not come, by their numbers in the world; None without shared memory."""
    missing = comm.missing()
    return None if missing is None else [comm.transport.ranks[rank] for rank in missing]


def _leads(watched: watch.Watch, comm: Any, late: Sequence[int] | None) -> bool:
    """Whether this rank is the lowest that waits in this communicator. If the LOWER lowest ranks are all late, no rank above them
    leads, so that not every rank asks them.
    """
    lower = sorted(rank for rank in comm.transport.ranks if rank < watched.rank)
    if late is not None:
        return all(rank in late for rank in lower)
    answers = watched.ask(lower[:LOWER])
    return len(findings.late(answers, comm)) == len(lower)


def start_watchdog(world: Any) -> None:
    """Have the ranks of this communicator watch each other, and warn when a rank keeps others waiting. Collective."""
    if world.size == 1:
        watch.stop()
        return
    try:
        watched = watch.start(world)
    except RankFailed:
        if policy.fail:  # if all live, and one was slow, the next collective would not fail by itself
            world.transport.revoke()
        return
    watched.look = _Warnings(watched).look


class _Warnings:
    """Prints one line for each stall, on the lowest rank that waits."""

    def __init__(self, watched: watch.Watch):
        self.watched, self.said, self._looked = watched, set[tuple[Any, ...]](), time.monotonic()

    def look(self) -> float:
        """Warn of waits that are too long; returns the seconds after which to look again."""
        limit_s = max(1.0, min(WARNING_S, timeout_s() / 10))
        pause_s, before_s = min(5.0, limit_s / 4), self._looked
        self._looked = time.monotonic()
        if self._looked - before_s > pause_s + SUSPENDED_S:
            return pause_s  # the waits do not know yet that they were suspended
        for comm in list(self.watched.family):
            since = comm.waiting_since
            stalled = (comm.path, comm.calls)
            awaited = since and comm.transport.timeout_s < ENDLESS_S
            if awaited and time.monotonic() - since > limit_s and stalled not in self.said:
                self.said.add(stalled)
                # On a thread of its own: this one must answer those who ask at the same time.
                threading.Thread(target=self._warn, args=(comm,), daemon=True, name="hpcai warn").start()
        return pause_s

    def _warn(self, comm: Any) -> None:
        late = _missing_in_memory(comm)
        if not _leads(self.watched, comm, late):
            return
        answers = self.watched.ask(comm.transport.ranks if late is None else late)
        if late is None:
            late = [rank for rank in findings.late(answers, comm) if self.watched.places[rank].port]
        since, found = comm.waiting_since, self._call(comm)
        if not late or not since or found is None:
            return  # they came
        what = "; ".join(
            f"{checks.name_ranks(ranks)}: {text}"
            for text, ranks in findings.grouped(answers, late, short=True)[: checks.MAX_NAMED_RANKS]
        )
        waited_s = time.monotonic() - since
        print(
            f"hpcai: {checks.name_ranks(late)} kept others waiting for {waited_s:.0f} s in {found.text} at {found.place}. "
            f"{what}. {'It counts as failed' if policy.fail else 'The job ends'} when a wait reaches {timeout_s():g} s.",
            file=sys.stderr,
            flush=True,
        )

    def _call(self, comm: Any) -> stacks.ActiveCall | None:
        family = _family()
        calls = [stacks.current(frame, family) for frame in sys._current_frames().values()]
        return next((found for found in calls if found is not None and found.comm is comm), None)
