"""The end of a rank's program: the rank stays until all programs have ended, since others may save.

Meanwhile the calls that wait for this rank fail, so that their ranks end too. A collective of all
ranks fails because it meets `leave`, and other waits through watchdog/ended_peers.py.

| the program has ended by | the job is aborted |
|---|---|
| exit code 0, or one that is not known | at the timeout, once a call has met this rank's end |
| another exit code | at the timeout |
| Ctrl-C, or the error of a wait for an ended rank | also as soon as no rank may be saving |

Any other uncaught error is a crash, which aborts the job at once (ending.py).
"""

from __future__ import annotations

import contextlib
import ctypes
import math
import signal
import threading
import time
from collections.abc import Callable
from typing import Any, NoReturn

import numpy as np

from hpcai.comm.communicator import Communicator
from hpcai.comm.launch.naming import rank_ranges
from hpcai.comm.transport.mpi import library
from hpcai.comm.watchdog import election, findings, signal_log, stacks, timeouts, watch
from hpcai.comm.watchdog.answers import RankAnswer, detail, waits
from hpcai.comm.watchdog.ended_peers import is_reported, state
from hpcai.comm.watchdog.stragglers import ExitComparison
from hpcai.common import handlers, log
from hpcai.common.output import flush
from hpcai.errors import HpcaiError, RankFailed, RankMismatch, StallError

INTERRUPTED = 130
"""128 + SIGINT, as shells report it."""

GRACE_S = 5.0
"""How long the other ranks go on after an early end, before a line says so or the job ends."""

POLL_S = 0.5
NAP_S = 0.002

LINGER_S = 2.0
"""How long a rank that failed for another's end stays, since launchers return the first code."""


def is_early_end(error: BaseException) -> bool:
    """Return whether an error is no crash, but follows from Ctrl-C, an exit or a rank's end."""
    if isinstance(error, KeyboardInterrupt) or state.has_seen_end:
        return True
    # as when a `finally` calls a communicator whose call a handler has interrupted
    is_exiting = isinstance(error.__context__, (KeyboardInterrupt, SystemExit))
    return is_exiting and isinstance(error, HpcaiError)


def exit_after_finalize(code: int) -> NoReturn:  # type: ignore[misc]
    """Exit through C's exit handlers.

    In one of them MPICH signs off; without it, its launcher kills the other ranks.
    """
    # keeps the GIL, so that no Python thread runs while libraries are torn down
    ctypes.PyDLL(None).exit(code)


class RankExit:
    """This rank's wait for the end of all ranks' programs."""

    def __init__(self, world: Communicator, abort: Callable[[int], object]):
        """Collective. `abort` ends the job with an exit code."""
        self._world = world
        self._abort = abort
        # Its own MPI communicator, since an interrupted call leaves the world's out of step.
        self._mpi_comm = world.program_mpi.Dup()
        self._code = 0
        # The program's exit code and whether the world is out of step: here, and their maxima.
        self._own = np.zeros(2, np.int64)
        self._largest = np.zeros(2, np.int64)
        self.stragglers = ExitComparison(world.rank, world.size)
        self._requests: list[Any] = []
        self._testing = threading.Lock()
        self._limited_since = math.inf
        self._is_supervised = False
        self._is_over = threading.Event()

    def exit_with(self, code: int) -> None:
        """Note that the program has chosen this exit code, not 0, and start the timeout."""
        self._code = state.exit_code = code
        self.limit()

    def fail(self, code: int) -> None:
        """Note that the program has failed, so that the job goes on only while a rank may save."""
        self._code = code
        if code == INTERRUPTED:  # the user has chosen it
            state.exit_code = code
        state.has_failed = True
        self.limit()

    def limit(self) -> None:
        """Start the timeout, unless it runs."""
        self._limited_since = min(self._limited_since, time.monotonic())
        state.is_impatient = True
        self._start_supervising()

    def is_lowest(self, flag: str) -> bool:
        """Return whether no lower rank has this flag of ended_peers.ProgramState."""
        if watch.watch is None:
            return True
        return not any(is_reported(answer, flag) for answer in election.lower_answers(watch.watch))

    def wait(self) -> None:
        """Wait until the programs of all ranks have ended. Collective.

        Raises: HpcaiError if a rank or a connection has failed; UsageError, as `_may_call`.
        """
        is_out_of_step = not self._may_call()
        with handlers.handling(self._handlers()):
            signal_log.wait_for_lines()
            state.has_ended = True
            self._own[:] = state.exit_code, is_out_of_step
            sums, minima = self._waits = self.stragglers.operands()  # MPI uses them after an error
            MPI = library.load()
            self._requests = [
                self._mpi_comm.Iallreduce(self._own, self._largest, MPI.MAX),
                self._mpi_comm.Iallreduce(MPI.IN_PLACE, sums, MPI.SUM),
                self._mpi_comm.Iallreduce(MPI.IN_PLACE, minima, MPI.MIN),
            ]
            self._world.limit_waits(timeouts.ENDLESS_S)  # as when only rank 0 evaluates
            self._start_supervising()
            if is_out_of_step:
                self.limit()
            else:
                self._leave()
            state.is_absent = True
            self._await_all(math.inf)
            self._is_over.set()
            self._end_other_waits()
            self.stragglers.report(sums, minima)

    def exit_as_others(self) -> None:
        """After MPI's end, let no other code hide the largest one that a program chose.

        A launcher may return the first code, or combine the bits of all.
        """
        chosen_code = int(self._largest[0])
        if not state.has_failed and state.exit_code in (0, chosen_code):
            return
        if not chosen_code:
            time.sleep(LINGER_S)
        elif chosen_code != INTERRUPTED or self._code != INTERRUPTED:
            flush()
            exit_after_finalize(chosen_code)

    def _handlers(self) -> dict[int, handlers.Handler]:
        """Return the handlers of an ended program, which must outlive the ranks that answer."""
        by_number: dict[int, handlers.Handler] = {}
        for number in (*signal_log.PREEMPTING, signal.SIGINT):
            if signal.getsignal(number) is signal.default_int_handler:
                by_number[number] = self._interrupt
            elif signal.getsignal(number) is not None:  # else a library in C has set it
                by_number[number] = lambda number, frame: None
        return by_number

    def _interrupt(self, number: int, frame: object) -> None:
        """At the first Ctrl-C wait only for ranks that may save; at the second for none."""
        if self._code == INTERRUPTED:
            self._abort(INTERRUPTED)
        self.fail(INTERRUPTED)

    def _may_call(self) -> bool:
        """Return whether the world is free for `leave`: no call was interrupted, or still runs.

        Raises: UsageError if the program has not waited for its calls, and no signal or failure can
            have ended it early.
        """
        guard = self._world.guard
        guard.take_over()
        try:
            guard.admit("leave")
        except HpcaiError as error:
            if guard.closed or self._code:
                return False
            if not any(callable(signal.getsignal(number)) for number in signal_log.PREEMPTING):
                raise
            log.warn(f"rank {self._world.rank}: {error}")
            return False
        return True

    def _end_other_waits(self) -> None:
        """Let the waits of other threads time out, which must not call MPI after its end."""
        deadline = time.monotonic() + GRACE_S
        while _is_another_thread_calling() and time.monotonic() < deadline:
            for comm in list(self._world.family):
                comm.limit_waits(NAP_S)
            time.sleep(NAP_S)

    def _leave(self) -> None:
        """Make the other ranks' collectives fail, until they leave too or cannot."""
        while True:
            try:
                self._world.leave()
                return
            except RankMismatch:
                self.limit()
            except StallError:
                self.limit()
                return
            except RankFailed:  # perhaps only a connection to a rank that has seen all end
                if not self._await_all(GRACE_S):
                    raise
                return

    def _await_all(self, limit_s: float) -> bool:
        deadline = time.monotonic() + limit_s
        while not self._have_all_ended():
            if time.monotonic() > deadline:
                return False
            self._world.transport.progress()
            time.sleep(NAP_S)
        return True

    def _have_all_ended(self) -> bool:
        with self._testing:
            requests = self._requests
            return bool(requests) and all(not request or request.Test() for request in requests)

    def _start_supervising(self) -> None:
        if self._is_supervised:
            return
        self._is_supervised = True
        MPI = library.load()
        may_call_mpi = MPI.Query_thread() == MPI.THREAD_MULTIPLE
        thread = threading.Thread(
            target=self._supervise, args=(may_call_mpi,), daemon=True, name="hpcai watch end"
        )
        with contextlib.suppress(RuntimeError):  # a limit on threads, or the interpreter's end
            thread.start()

    def _supervise(self, may_call_mpi: bool) -> None:
        """End a `leave` that some rank cannot join, and abort the job when it is time."""
        next_survey = -math.inf
        has_told = False
        while not self._is_over.wait(POLL_S):
            if may_call_mpi and self._have_all_ended():
                is_any_out_of_step = self._largest[1]
                self._world.limit_waits(NAP_S if is_any_out_of_step else GRACE_S)
                return
            waited_s = time.monotonic() - self._limited_since
            if waited_s > timeouts.timeout_s():
                self._give_up()
            if waited_s < GRACE_S or time.monotonic() < next_survey:
                continue
            if state.has_failed and self.is_lowest("has_failed") and self._is_nobody_saving():
                self._end_job(f"{self._describe()}, and no rank is saving, so all ranks end")
            if not has_told and state.has_ended and self.is_lowest("is_impatient"):
                log.notice(
                    f"{self._describe()}; the job waits up to {timeouts.timeout_s():g} s for the "
                    "ranks that are still at work"
                )
            has_told = state.has_ended
            next_survey = time.monotonic() + GRACE_S / 2

    def _is_nobody_saving(self) -> bool:
        """Return whether some rank's program just goes on, and none may be saving."""
        working = self._working().values()
        return bool(working) and not any(map(_may_be_saving, working))

    def _working(self) -> dict[int, RankAnswer]:
        """Return the answers of the ranks whose programs have not ended."""
        answers = _ask_all().items()
        return {rank: answer for rank, answer in answers if not is_reported(answer, "has_ended")}

    def _give_up(self) -> None:
        """At the timeout, say what the other ranks do, and abort the job."""
        if not self.is_lowest("is_impatient"):
            time.sleep(timeouts.PATIENCE_S)  # that rank reports
        working = self._working()
        limit_s = timeouts.timeout_s()
        late = rank_ranges(sorted(working)) if working else "other ranks"
        headline = f"{self._describe()} and waited {limit_s:g} s for {late}, so all ranks end"
        self._end_job("\n".join([headline, *findings.report(working, list(working), limit_s)]))

    def _describe(self) -> str:
        code = f" with exit code {self._code}" if self._code else ""
        return f"rank {self._world.rank} has ended{code}"

    def _end_job(self, reason: str) -> None:
        """Abort the job, with the exit code that a rank's program has chosen if there is one."""
        if self._is_over.is_set():
            return
        chosen_codes = [detail(answer, "exit_code") or 0 for answer in _ask_all().values()]
        log.notice(reason)
        flush()
        time.sleep(0.2)  # MPICH's launcher drops what it has not read yet
        self._abort(max(chosen_codes, default=0) or self._code or 1)
        self._is_over.wait()  # MPI_Abort may return before the launcher ends this process


def _is_another_thread_calling() -> bool:
    return any(stacks.current(stack, []) is not None for stack in stacks.copy_stacks().values())


def _ask_all() -> dict[int, RankAnswer]:
    return watch.watch.ask(range(watch.watch.size)) if watch.watch else {}


def _may_be_saving(answer: RankAnswer) -> bool:
    """Return whether a rank may be saving, or may start to once its wait has failed."""
    if answer.snapshot is None:  # native code may keep Python's lock
        return answer.state not in (*watch.STOPPED, *findings.ENDED)
    return bool(detail(answer, "may_save") or waits(answer))
