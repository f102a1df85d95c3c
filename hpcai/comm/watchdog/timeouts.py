"""The timeout of every wait for another rank, and the reports of a wait that takes too long.

`timeout_s` returns the limit, and `TimedWait` measures a wait. A long wait prints a warning of one
line; at the timeout `stall_error` makes the full report. deadlines.py limits the blocking MPI calls
that cannot poll.

A rank is *late* if a wait is for it. `missing` ranks are those that the transport itself knows to
be absent. A *guest* is a communicator of a host program (jobs/guest.py).
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import numpy as np

from hpcai.comm.checking import checks
from hpcai.comm.launch.naming import rank_ranges
from hpcai.comm.watchdog import (
    askers,
    computing,
    deadlock,
    election,
    ended_peers,
    findings,
    foreign_waits,
    stacks,
    stragglers,
    watch,
)
from hpcai.comm.watchdog.answers import detail, listens
from hpcai.comm.watchdog.foreign_warnings import ForeignWarnings
from hpcai.comm.watchdog.step_warnings import StepWarnings
from hpcai.common import environment, log
from hpcai.errors import RankFailed, StallError, UsageError

TIMEOUT_S = 300.0
"""The default timeout. $HPCAI_TIMEOUT_S overrides it, and `set_timeout` overrides both.

It trades the allocation that a hung job wastes against ending a job whose rank is only slow.
"""

WARNING_S = 30.0
"""A warning names the late ranks after a tenth of the timeout, or after this long at most."""

ENDLESS_S = 1e7
"""The timeout of a wait that may take any time. Such a wait prints no warning."""

PATIENCE_S = 10.0
"""How long a waiting rank leaves the report to a lower rank that also waits.

Normally that report ends the job meanwhile, so the log has one report and not one for each rank.
"""

DUE_S = PATIENCE_S / 2
"""A rank leaves the report to a lower rank whose wait times out within this many seconds.

The rest of PATIENCE_S is left for the lower rank to ask the others and print.
"""

FEW_RANKS = 32
"""In a job of up to this many ranks, each waiting rank makes its own report after PATIENCE_S.

So few reports do no harm. In a large job, every rank would ask all others at once.
"""

ELECTIONS = 9
"""How often a rank of a larger job checks, every PATIENCE_S, that a lower rank is reporting.

The number is bounded, so that the rank still raises its error if that report never ends the job.
"""

SUSPENDED_S = 1.0
"""The maximum time between two polls that counts as waiting.

A wait polls many times a second, so a longer pause means that the job was suspended, or that this
rank had no core.
"""


class WaitPolicy:
    """How the waits of this process end.

    Each transport's wait loop compares its time with `timeout_s`.

    Attributes:
        limit_s: their timeout in seconds, once `set_timeout` was called.
        extended_s: the longest time that `extend_waits` was given. An explicit `limit_s` wins.
        is_rank_failure: whether a timeout counts as a rank failure that the waiting ranks survive,
            instead of ending the job.
    """

    limit_s: float | None = None
    extended_s = 0.0
    is_rank_failure = False


policy = WaitPolicy()


def timeout_s() -> float:
    """Return the timeout of a wait, in seconds."""
    return policy.limit_s or float(environment.value_of("TIMEOUT_S") or TIMEOUT_S)


def communicator_timeout_s() -> float:
    """Return the timeout that a new communicator gets: `timeout_s`, unless that was extended."""
    return policy.limit_s or max(timeout_s(), policy.extended_s)


def extend_waits(seconds: float) -> None:
    """Let all communicators wait at least this long, except those with a timeout of their own.

    PyTorch's groups allow longer waits than hpcai. NCCL only queues its calls, so a host meets a
    late rank in hpcai's next call, which must not give up sooner. Warnings still follow
    `timeout_s`.
    """
    before_s = communicator_timeout_s()
    policy.extended_s = max(policy.extended_s, min(seconds, ENDLESS_S))
    if (after_s := communicator_timeout_s()) > before_s:
        for comm in _family():
            if comm.transport.timeout_s == before_s:
                comm.limit_waits(after_s)


def set_timeout(seconds: float) -> float:
    """Set and return the timeout of communicators that are made from now on.

    See Communicator.set_timeout.
    """
    is_number = isinstance(seconds, (int, float, np.integer, np.floating))
    # A bool is an int, and True would become a timeout of one second.
    if not is_number or isinstance(seconds, bool) or not environment.is_valid_timeout(seconds):
        raise UsageError(f"set_timeout expected {environment.VALID_TIMEOUTS}, got {seconds!r}")
    policy.limit_s = float(seconds)
    return policy.limit_s


def survive_timeouts(failures: bool = True) -> None:
    """Set whether a timeout counts as a rank failure, which the waiting ranks survive.

    An elastic job sets it, so that a frozen rank leads to a recovery instead of an abort.
    """
    policy.is_rank_failure = failures


class TimedWait:
    """A context that times this rank's wait on a transport.

    Time in which the job was suspended does not count. One thread may wait for a message while
    another is in a collective. Then `transport.waiting_since` shows the older wait.
    """

    def __init__(self, transport: Any, for_late: bool = False, for_gpu: bool = False):
        """By default a message is awaited.

        for_late: whether ranks are awaited, not a transfer; `transport.waited_s` sums those.
        for_gpu: whether this rank's own GPU is awaited.
        """
        self.transport = transport
        self.for_late = for_late
        self.for_gpu = for_gpu

    def __enter__(self) -> TimedWait:
        now = time.monotonic()
        # `_began` is for the total that stragglers.py reads, and `_since` for the timeout, which
        # `moved` restarts. `_polled` reveals a suspension.
        self._began = now
        self._polled = now
        self._since = now
        self._show(now)
        return self

    def __exit__(self, *error: object) -> None:
        # For stragglers.py. A wait for this rank's own GPU shows no other rank's lateness.
        if self.for_late:
            self.transport.waited_s += time.monotonic() - self._began
        elif not self.for_gpu:
            stragglers.count_message_wait(self.transport, self._polled - self._began)
        # Another thread's older wait must stay visible to the watchdog.
        if self.transport.waiting_since == self._since:
            self.transport.waiting_since = 0.0

    def seconds(self) -> float:
        """Return how long this rank has waited without progress. Call it at each poll."""
        now = time.monotonic()
        suspended_s = max(0.0, now - self._polled - SUSPENDED_S)
        self._began += suspended_s
        self._polled = now
        self._show(self._since + suspended_s)
        return now - self._since

    def moved(self) -> None:
        """Restart the timeout at this poll, so that a long transfer that moves is no stall."""
        self.seconds()  # updates `_polled`, and discounts a suspension
        self._show(self._polled)

    def _show(self, since: float) -> None:
        """Set when this wait began or last made progress, and show that to the watchdog.

        The transport has room for one time, so an older wait of another thread is not overwritten.
        """
        shown = self.transport.waiting_since
        if shown in (0, self._since) or since < shown:
            self.transport.waiting_since = since
        self._since = since


def stall_error(
    transport: Any, activity: str, missing: Callable[[], Sequence[int]]
) -> StallError | RankFailed:
    """Return the error for a wait that has timed out.

    Call it on the thread that waited; it takes some seconds.

    If ranks survive failures, the frozen ranks of this node are killed. All other ranks, slow ranks
    too, must meet in the recovery, since no rank may continue while a live rank could still write
    into its memory.

    Otherwise the lowest rank that times out, in any communicator, asks all ranks what they are
    doing, and ends the job.

    missing: returns the transport's ranks that did not arrive; it is used if no rank can be asked.
    """
    watcher = watch.of(transport)
    family = _family()
    call = stacks.current(stacks.of_thread(threading.get_ident()), family)
    if policy.is_rank_failure:
        where = activity if call is None else f"{call.text} at {call.location}"
        watch.kill_frozen(where)
        return RankFailed(
            f"rank {transport.ranks[transport.rank]} timed out after {transport.timeout_s:g} s in "
            f"{where}"
        )
    # Nobody can be asked about this call, or the program has ended and jobs/rank_exit.py reports.
    if watcher is None or call is None or call.comm is None or ended_peers.state.has_ended:
        return StallError(_headline(transport, activity, call, _world_ranks(transport, missing())))
    # The cause is known, and the timeout was shortened for it, so no rank need be asked.
    if (ended := ended_peers.awaited_rank(call.comm)) is not None:
        ended_peers.state.has_seen_end = True
        waited = _describe_wait(transport, "", call)
        return StallError(f"{waited} for rank {ended}, which has {checks.LEFT}")
    stacks.record_timeout(call, is_reporting=True)
    try:
        return StallError(_report(watcher, transport, call, missing))
    finally:
        stacks.record_timeout(call)


def _report(
    watcher: watch.Watch,
    transport: Any,
    call: stacks.ActiveCall,
    missing: Callable[[], Sequence[int]],
) -> str:
    """Return the text of a StallError, when it is this rank's turn.

    Only the elected rank asks all others (election.py). The others first give it time to end the
    job.
    """
    late = _missing_in_memory(call.comm)
    # Shared memory answers without a question, so most ranks of a node ask nobody.
    lower_arrived = _lower_rank_arrived(watcher, call.comm, late)
    is_reporter = not lower_arrived and election.is_lowest(watcher, _is_due)
    if not is_reporter and not _takes_over(watcher):
        waited = _describe_wait(transport, "", call)
        return f"{waited}; a lower rank has timed out too, and reports the cause"
    answers = watcher.ask_twice(range(watcher.size))
    # A rank that has taken over has already waited for the lower ranks' report.
    if is_reporter and any(findings.seems_ended(answers[rank]) for rank in range(watcher.rank)):
        time.sleep(PATIENCE_S)  # that rank may have reported, and the job may be about to end
    if call.peer is not None:
        late = [findings.behind_peer(answers, transport.ranks[call.peer])]
    elif not late:  # no shared memory, or all ranks arrived and one has stopped since
        late = findings.late(answers, call.comm)
    if not any(listens(answer) for rank, answer in answers.items() if rank != watcher.rank):
        late = _world_ranks(transport, missing())  # nobody could be asked
    headline = _headline(transport, "", call, late)
    if late and findings.has_other_hosts(answers.values()):
        headline += f", on {findings.name_hosts(answers, late)}"
    if late and (foreign := detail(answers[late[0]], "foreign")):
        headline += f"; rank {late[0]} waits in {foreign}"
    verdict = deadlock.verdict(answers)
    lines = [headline, *findings.report(answers, late, transport.timeout_s, verdict)]
    # The host program's users know the ranks by their numbers in MPI_COMM_WORLD.
    if watcher.job_ranks:
        lines.append(
            "These ranks count from 0 in their communicator; in the job they are "
            f"{rank_ranges(watcher.job_ranks)}"
        )
    return "\n".join(lines)


def causes_of_gpu_stall(transport: Any) -> list[str]:
    """Return lines that name the hung GPUs and the silent ranks, when it is this rank's turn.

    A GPU's wait shows on no stack, so the election goes by the detail "gpu" and not by waiting
    calls.
    """
    watcher = watch.of(transport)
    # In an elastic job no lower rank's report ends the job, and waiting for one would only delay
    # the error.
    if watcher is None or policy.is_rank_failure:
        return []
    for _ in range(ELECTIONS):
        if not any(detail(answer, "gpu") for answer in election.lower_answers(watcher)):
            break
        time.sleep(PATIENCE_S)  # the lower rank's report ends the job
        if watcher.size <= FEW_RANKS:  # so few reports do no harm
            break
    answers = watcher.ask_twice(range(watcher.size))
    silent = {rank: answer for rank, answer in answers.items() if findings.is_silent(answer)}
    return findings.hung_gpus(answers) + findings.report(silent, [], transport.timeout_s)


def _takes_over(watcher: watch.Watch) -> bool:
    """Wait for a lower rank's report to end the job.

    If the job goes on, return whether this rank makes a report. In a large job only the lowest rank
    that still waits takes over, or all ranks would ask all others at once.
    """
    for _ in range(ELECTIONS):
        time.sleep(PATIENCE_S)
        if watcher.size <= FEW_RANKS or election.is_lowest(watcher, _is_due):
            return True
    return False


def _is_due(call: dict[str, Any]) -> bool:
    """Return whether another rank's wait has timed out, or soon will.

    A lower rank with a much longer timeout would not report in time, so it does not count.
    """
    return call["timeout_s"] - call["waited_s"] <= DUE_S


def _headline(
    transport: Any, activity: str, call: stacks.ActiveCall | None, late: Sequence[int]
) -> str:
    """Return the first line of a stall report. late: the world ranks that did not arrive."""
    waited = _describe_wait(transport, activity, call)
    if late:
        return f"{waited} for {rank_ranges(late)}, which did not come"
    return f"{waited} for a message, though all ranks wait"


def _describe_wait(transport: Any, activity: str, call: stacks.ActiveCall | None) -> str:
    where = activity if call is None else f"{call.text} at {call.location}"
    return f"rank {transport.ranks[transport.rank]} waited {transport.timeout_s:g} s in {where}"


def _world_ranks(transport: Any, ranks: Sequence[int]) -> list[int]:
    """Return the world ranks of a transport's ranks."""
    return [transport.ranks[rank] for rank in ranks]


def _family() -> list[Any]:
    """Return all communicators that this process's watchdogs know."""
    watchers = filter(None, (watch.watch, *watch.guests))
    return [comm for watcher in watchers for comm in list(watcher.family)]


def _missing_in_memory(comm: Any) -> list[int] | None:
    """Return the world ranks that have not arrived; None without shared memory."""
    missing = comm.missing()
    return None if missing is None else _world_ranks(comm.transport, missing)


def _lower_rank_arrived(watcher: watch.Watch, comm: Any, late: Sequence[int] | None) -> bool:
    """Return whether shared memory shows a lower rank waiting in `comm`, so none need be asked."""
    if late is None:
        return False
    return any(rank < watcher.rank and rank not in late for rank in comm.transport.ranks)


def start_watchdog(world: Any) -> None:
    """Make this communicator's ranks watch each other, and warn of late ranks. Collective."""
    # An elastic job may have shrunk to one rank, whose earlier watch must end.
    if world.size == 1:
        watch.stop()
        return
    try:
        watcher = watch.start(world)
    except RankFailed:
        # The next collective raises the failure again, where the caller can recover from it. For
        # a dead rank it does so by itself. But if timeouts count as failures, a rank may only have
        # been slow, and then only the revocation makes that collective fail.
        if policy.is_rank_failure:
            world.transport.revoke()
        return
    watcher.look = _Warnings(watcher).look


def start_guest_watchdog(world: Any, job_ranks: Sequence[int]) -> None:
    """Make the ranks of a host's communicator watch each other.

    job_ranks: their numbers in MPI_COMM_WORLD. Collective.
    """
    if world.size > 1:
        watcher = watch.start_guest(world)
        # Empty if the numbers are the same, so that a report adds no line to translate them.
        watcher.job_ranks = () if list(job_ranks) == list(range(world.size)) else job_ranks
        watcher.look = _Warnings(watcher).look


def warning_s() -> float:
    """Return the seconds after which a wait prints a warning.

    It is at least a second, so that a short timeout does not make ordinary waits warn.
    """
    return max(1.0, min(WARNING_S, timeout_s() / 10))


def _would_warn(comm: Any, call: dict[str, Any]) -> bool:
    """Return whether another rank's wait is in `comm` too, or will soon cause a warning.

    This rank then leaves the warning to that rank. Ranks begin to wait at slightly different times,
    so half of the limit counts as soon.
    """
    # Such a wait never warns, so the warning must not be left to it.
    if call["timeout_s"] >= ENDLESS_S:
        return False
    return call["path"] == list(comm.path) or call["waited_s"] > warning_s() / 2


class _Warnings:
    """Prints one line for each stall, on the lowest rank that waits."""

    def __init__(self, watcher: watch.Watch):
        self.watcher = watcher
        self.warned = set[tuple[Any, ...]]()
        self._polled = time.monotonic()
        self._steps = StepWarnings(watcher)
        self._foreign = ForeignWarnings(watcher)
        stacks.details["foreign"] = lambda: foreign_waits.describe(stacks.settled_s(timeout_s()))

    def look(self) -> float:
        """Warn of waits that take too long, and return the seconds until the next check."""
        limit_s = warning_s()
        # A warning is then at most a quarter late, and the thread seldom takes the GIL.
        pause_s = min(5.0, limit_s / 4)
        previous_poll = self._polled
        self._polled = time.monotonic()
        if self._polled - previous_poll > pause_s + SUSPENDED_S:
            return pause_s  # the waits do not know yet that they were suspended
        is_extended = communicator_timeout_s() > timeout_s()
        self._steps.look(self._polled - previous_poll, timeout_s(), is_extended)
        self._foreign.look(limit_s)
        for comm in list(self.watcher.family):
            since = comm.waiting_since
            call_id = (comm.path, comm.calls)
            if not since:
                continue
            # Without a world, as in a guest or an elastic job, that thread would have nothing to
            # end.
            if ended_peers.state.world is not None:
                ended_peers.start_watching()
            # Only guests announce their end (`Watch.tell_end`); a job's ranks have ended_peers.py.
            if self.watcher in watch.guests and self.watcher.waits_for_ended(comm):
                # Time out within a second, or sooner if due, since that rank will never come.
                comm.limit_waits(min(comm.transport.timeout_s, int(time.monotonic() - since) + 1))
                continue
            is_long = comm.transport.timeout_s < ENDLESS_S and time.monotonic() - since > limit_s
            # Once for each call, however long its wait lasts.
            if is_long and call_id not in self.warned:
                self.warned.add(call_id)
                askers.start_warning(self._warn, comm)
        return pause_s

    def _warn(self, comm: Any) -> None:
        """Warn of the ranks that this one waits for, unless a lower rank does so."""
        if (call := self._call(comm)) is None:
            return
        late = _missing_in_memory(comm)
        # A message waits for its peer alone. Shared memory only shows who has reached a collective.
        if call.peer is not None:
            late = [comm.transport.ranks[call.peer]]
        elif _lower_rank_arrived(self.watcher, comm, late):
            return
        if not election.is_lowest(self.watcher, partial(_would_warn, comm)):
            return
        # If the late ranks are known, only they are asked. A rank without a port cannot answer, so
        # its silence does not make it late.
        answers = self.watcher.ask(comm.transport.ranks if late is None else late)
        if late is None:
            late = [rank for rank in findings.late(answers, comm) if listens(answers[rank])]
        shown = {rank: answers[rank] for rank in late}
        verdict = ""
        if any(findings.waits(answer) or detail(answer, "foreign") for answer in shown.values()):
            # The late ranks wait too, so the cause may be outside this communicator.
            everyone = self.watcher.ask(range(self.watcher.size))
            verdict = deadlock.verdict(everyone)
            if call.peer is not None:
                late = [findings.behind_peer(everyone, late[0])]
                shown = {rank: everyone[rank] for rank in late}
            for rank, answer in everyone.items():
                # Likely causes are shown too: ranks that are silent, or compute beside their call.
                if detail(answer, "computes") or (findings.is_silent(answer) and listens(answer)):
                    shown[rank] = answer
        # Read again, since asking may have taken seconds.
        since = comm.waiting_since
        call = self._call(comm)
        if not late or not since or call is None:
            return  # the late ranks have arrived
        # Ranks that have just finished a layer are not stalled, as in a long stage of a pipeline. A
        # layer from before this wait must not count, hence only half of the warning's delay.
        if all(computing.age_s(shown[rank]) < warning_s() / 2 for rank in late):
            return
        # From all known processes, since the few ranks that are shown may share one host of many.
        by_host = len({process.host for process in self.watcher.processes.values()}) > 1
        # Only the first groups, since the warning is one line.
        groups = findings.causes_first(shown, late, short=True)[: checks.MAX_NAMED_RANKS]
        details = "; ".join(
            f"{findings.name(shown, ranks, by_host)}: {text}" for text, ranks in groups
        )
        if verdict:
            details += f". {verdict}"
        waited_s = time.monotonic() - since
        outcome = "It counts as failed" if policy.is_rank_failure else "The job ends"
        log.notice(
            f"{rank_ranges(late)} kept others waiting for {waited_s:.0f} s in {call.text} at "
            f"{call.location}. {details}. {outcome} when a wait reaches "
            f"{comm.transport.timeout_s:g} s."
        )

    def _call(self, comm: Any) -> stacks.ActiveCall | None:
        """Return the call that a thread of this process is making on `comm`, if any."""
        family = _family()
        calls = [stacks.current(stack, family) for stack in stacks.copy_stacks().values()]
        return next((call for call in calls if call is not None and call.comm is comm), None)
