"""Waits for work that may take longer than the timeout, such as loading data or a download.

One thread of a rank works, while another meets the other ranks in short calls: the heartbeat. A
frozen rank misses a meeting, which times out as any call does. At a meeting the ranks add up their
progress, and learn of errors and of stalled work.

Work makes progress while its thread uses any CPU time, or any thread reports bytes to
common/progress.py.

Without the meetings, ranks that finish early would time out in their next call and end a healthy
job. Lifting the timeout instead would let a frozen rank hang the job forever.
"""

from __future__ import annotations

import contextlib
import os
import socket
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from typing import Any, Generic, NamedTuple, Protocol, TypeVar

from hpcai.comm.base import pickles, votes
from hpcai.comm.watchdog import background, stacks, streams, timeouts
from hpcai.common import log, progress
from hpcai.common.text import counted, duration, format_bytes
from hpcai.errors import StallError
from hpcai.ops.gpu.device import current_gpu

T = TypeVar("T")

FIRST_PAUSE_S = 0.0005
"""The first pause of `wait`.

Pauses double, so the end of short work is seen at once, and long work is polled rarely.
"""
MAX_PAUSE_S = 0.05
"""The longest pause between two checks of whether all ranks are done."""

WARN_AFTER_S = 60.0
"""`wait` has no timeout for the work itself, so after this long rank 0 says what it waits for."""

HEARTBEAT_S = 1.0
"""The interval of meetings. Work that ends sooner starts no heartbeat, and costs one vote."""

HEARTBEATS_PER_TIMEOUT = 20
"""A short timeout shortens the interval, since ranks that are done wait for each meeting."""

CANCEL_S = 2.0
"""How long work may take to end after its heartbeat has failed.

Then the heartbeat's error ends the job, since work that hangs in a read never sees the
cancellation.
"""


class WorkingRanks(votes.Voters, Protocol):
    """The part of a communicator that a heartbeat needs."""

    size: int


class _WorkStatus(NamedTuple):
    """The state of the work of some ranks.

    Attributes:
        working: the number of ranks that are still at work.
        bytes_read: their total progress.
        awaited: the lowest rank that waits for something else, and what that is.
        stall: the lowest rank whose work has stalled, and the message.
        failure: the lowest rank whose work has failed, and its error.
        stop: the error with which all ranks are asked to stop (see `stopping_for`).
    """

    working: int = 0
    bytes_read: int = 0
    awaited: tuple[int, str] | None = None
    stall: tuple[int, str] | None = None
    failure: tuple[int, Exception] | None = None
    stop: Exception | None = None


def _merge_status(a: _WorkStatus, b: _WorkStatus) -> _WorkStatus:
    """Combine two statuses. The lowest rank's error wins, whatever the order of the reduction."""
    return _WorkStatus(
        working=a.working + b.working,
        bytes_read=a.bytes_read + b.bytes_read,
        awaited=votes.of_lower_rank(a.awaited, b.awaited),
        stall=votes.of_lower_rank(a.stall, b.stall),
        failure=votes.of_lower_rank(a.failure, b.failure),
        stop=a.stop or b.stop,
    )


StopRequest = Callable[[], Exception | None]

_stop_request = ContextVar[tuple[int, StopRequest] | None]("stop request", default=None)


@contextlib.contextmanager
def stopping_for(request: StopRequest, ranks: int) -> Iterator[None]:
    """Within this context slow work ends once `request` returns an error on any rank.

    All ranks then raise that error. So this applies only to work that all `ranks` ranks do
    together, and only if it has an activity, which can be canceled.

    It lets a scheduler's signal end the loading of data, which could outlast the job's grace time.
    """
    token = _stop_request.set((ranks, request))
    try:
        yield
    finally:
        _stop_request.reset(token)


class SlowWork(Generic[T]):
    """This rank's part of work for which all ranks wait.

    Args:
        work: calls no collectives.
        timeout_s: that of the ranks' calls.
        activity: such as "loading the data". With it rank 0 shows progress, work stalls after
            `timeout_s` without any, and one rank's error cancels the work of the others.
    Attributes:
        failure: the lowest rank whose work has failed, and its error.
    """

    def __init__(
        self, ranks: WorkingRanks, work: Callable[[], T], timeout_s: float, activity: str = ""
    ):
        self.failure: tuple[int, Exception] | None = None
        self._ranks = ranks
        self._work = work
        self._timeout_s = timeout_s
        self._activity = activity
        self._interval_s = min(HEARTBEAT_S, timeout_s / HEARTBEATS_PER_TIMEOUT)
        # The first progress line comes before a stall could end the job.
        self._lines = progress.ProgressLines(activity, min(progress.FIRST_LINE_S, timeout_s / 2))
        self._worker = threading.current_thread()
        self._heartbeat: threading.Thread | None = None
        self._heartbeat_error: Exception | None = None
        self._done = threading.Event()
        self._value: Any = None
        self._error: BaseException | None = None
        self._is_canceled = False
        self._bytes_before = progress.bytes_read
        self._last_progress = (0, 0)
        self._checked_at = time.monotonic()
        self._idle_s = 0.0
        # All ranks must raise a stop together, so work of only some ranks ignores the request.
        size, request = _stop_request.get() or (0, None)
        self._stop_request = request if activity and size == ranks.size else None
        self._stop: Exception | None = None

    def run_here(self, guard: contextlib.AbstractContextManager[None]) -> None:
        """Work on this thread, as a user's function expects, and return when all ranks are done.

        Collective.

        guard: refuses this thread's collectives during the work.
        Raises: StallError, RankFailed.
        """
        with guard:
            _scheduler.add(self)
            self._execute()
        if self._is_interrupted():
            # Let a running meeting end, but do not hold up Ctrl-C for a rank that never comes.
            if self._heartbeat is not None:
                self._heartbeat.join(CANCEL_S)
            self.result()  # raises the interruption
        # This rank was quick, but others may still work and expect it at their meetings.
        if self._heartbeat is None:
            self._meet_until_done()
            return
        self._heartbeat.join()
        if self._heartbeat_error is not None:
            raise self._heartbeat_error

    def run_on_thread(self) -> None:
        """As `run_here`, but this thread is the heartbeat.

        All MPI calls then stay on this thread, so it works without MPI's thread support. A
        meeting's error is raised at once, even if the work hangs.
        """
        gpu = current_gpu()

        def work() -> None:
            if gpu:  # a new thread starts on GPU 0
                # A broken GPU must not end the thread before `_execute` can set `_done`.
                with contextlib.suppress(RuntimeError):
                    sys.modules["cupy"].cuda.Device(gpu).use()
            self._execute()

        # A daemon, since work that hangs in a read must not keep the process alive.
        self._worker = threading.Thread(target=work, daemon=True, name="hpcai slow work")
        self._worker.start()
        try:
            # Short work ends within this wait, and then costs a single vote.
            self._done.wait(self._interval_s)
            self._meet_until_done()
        finally:
            self._cancel()  # after a failed meeting the work must not go on unnoticed
        if self._is_interrupted():
            self.result()  # raises the interruption

    def result(self) -> T:
        """Return the result of this rank's work, or raise the error that ended or canceled it."""
        # Canceled work has no result, so it raises the error for which it was canceled. Work that
        # has finished keeps its result, and the caller finds another rank's error in `failure`.
        if self._error is not None:
            raise self._error
        if self._is_canceled and self.failure is not None:
            _, error = self.failure
            raise error
        if self._stop is not None:
            raise self._stop
        return self._value

    def start_heartbeat_if_due(self) -> None:
        """Start the heartbeat of `run_here`, once the work has taken an interval."""
        if self._heartbeat is None and time.monotonic() - self._checked_at >= self._interval_s:
            heartbeat = threading.Thread(target=self._beat, daemon=True, name="hpcai heartbeat")
            # So that the guard takes the heartbeat's calls for those of the working thread.
            background.deputies[heartbeat] = background.acting_for(self._worker)
            heartbeat.start()
            # Only after a successful start, since `run_here` joins this thread.
            self._heartbeat = heartbeat

    def _execute(self) -> None:
        """Run the work on this thread, and record its result or its error."""
        ident = threading.get_ident()
        try:
            _workers.add(ident)
            self._value = self._work()
        except (Exception, progress.WorkCanceled) as error:
            # Canceled work has no error of its own, which could hide the rank that has failed. The
            # type does not tell, since a library may have wrapped WorkCanceled.
            if not self._is_canceled:
                self._error = error
        except BaseException as error:  # Ctrl-C or sys.exit, which counts even in canceled work
            self._error = error
        finally:
            # Under the lock, so that no heartbeat starts for ended work, and no late `_cancel`
            # strikes this thread's next work.
            with _scheduler.lock:
                _scheduler.running.discard(self)
                _workers.discard(ident)
                progress.canceled.discard(ident)
                self._done.set()

    def _is_interrupted(self) -> bool:
        """Return whether Ctrl-C or sys.exit ended the work; this rank then waits for no other."""
        return self._error is not None and not isinstance(self._error, Exception)

    def _cancel(self) -> None:
        """Ask the work to stop, unless it has ended.

        A thread cannot be killed, so the work ends at its next `progress.advance`.
        """
        with _scheduler.lock:
            if not self._done.is_set():
                self._is_canceled = True
                progress.canceled.add(self._worker.ident or 0)

    def _beat(self) -> None:
        """Run the heartbeat. If it fails, cancel the work, and raise unless that ends in time."""
        # A meeting's MPI calls may advance a message of GPU arrays.
        streams.use_latest_gpu()
        try:
            self._meet_until_done()
        except Exception as error:
            self._heartbeat_error = error
            self._cancel()
            # An elastic job can recover if the working thread raises the error, so it waits longer
            # before it gives up.
            grace_s = self._timeout_s if timeouts.policy.is_rank_failure else CANCEL_S
            if not self._done.wait(grace_s):
                raise  # the excepthook of jobs/ending.py ends the job

    def _meet_until_done(self) -> None:
        """Exchange statuses with the other ranks until no rank works any more. Collective."""
        while not self._is_interrupted():
            local = self._status()
            if self._stop_request is not None:
                local = local._replace(stop=self._stop_request())
            # A cheap vote first, so that short work never pays for the exchange of objects.
            if not votes.any_true(self._ranks, local.working or local.failure or local.stop):
                return
            status = self._ranks.allreduce_object(local, _merge_status)
            self.failure = status.failure
            self._stop = status.stop
            if not status.working:
                return
            if status.stall and self._ranks.size > 1:  # a single rank keeps nobody waiting
                _, message = status.stall
                raise StallError(message)
            # Work without an activity, as in `run`, may be a user's function, and runs to its end.
            if (status.failure or status.stop) and self._activity:
                self._cancel()
            if self._activity and self._ranks.rank == 0:
                self._lines.update(self._describe(status))
            # A rank that is done goes on at once, and waits for the others in the next vote.
            self._done.wait(self._interval_s)

    def _status(self) -> _WorkStatus:
        """Return this rank's status for the next exchange: done, failed, working or stalled."""
        rank = self._ranks.rank
        bytes_read = progress.bytes_read - self._bytes_before
        if self._done.is_set():
            failure = None
            if isinstance(self._error, Exception):
                failure = (rank, pickles.picklable_error(self._error))
            return _WorkStatus(bytes_read=bytes_read, failure=failure)
        status = _WorkStatus(working=1, bytes_read=bytes_read)
        names = progress.awaited[:1]  # a copy, since another thread changes the list
        # A user's function, or a request with its own timeout, may show no progress for any time.
        if names:
            self._idle_s = 0.0
            return status._replace(awaited=(rank, names[0]))
        if self._activity and self._measure_idle_s() > self._timeout_s:
            return status._replace(stall=(rank, self._describe_stall()))
        return status

    def _measure_idle_s(self) -> float:
        """Return the seconds since the last sign of progress, not counting suspensions."""
        now = time.monotonic()
        cpu_ns = 0
        with _scheduler.lock:  # the clock of a thread that has ended must not be read
            if not self._done.is_set():
                clock = time.pthread_getcpuclockid(self._worker.ident or 0)
                cpu_ns = time.clock_gettime_ns(clock)
        bytes_and_cpu_ns = (progress.bytes_read, cpu_ns)
        if bytes_and_cpu_ns == self._last_progress:
            # A longer gap between checks means that the job was suspended.
            self._idle_s += min(now - self._checked_at, self._interval_s + timeouts.SUSPENDED_S)
        else:
            self._idle_s = 0.0
        self._last_progress = bytes_and_cpu_ns
        self._checked_at = now
        return self._idle_s

    def _describe_stall(self) -> str:
        """Return the stall's message, on the stalled rank, since only that rank sees the stack."""
        frames = stacks.lines(stacks.of_thread(self._worker.ident))
        return (
            f"rank {self._ranks.rank} on {socket.gethostname()} made no progress in "
            f"{self._activity} for {self._timeout_s:g} s; check the storage, or if it is only "
            "slow, wait longer: --stall-timeout of hpcai.train, or $HPCAI_TIMEOUT_S. The rank is "
            f"at {' called by '.join(frames)}"
        )

    def _describe(self, status: _WorkStatus) -> str:
        """Return the text of a progress line for all ranks' status."""
        parts = [f"{counted(status.working, 'rank')} at work"]
        if status.bytes_read:
            parts.append(f"{format_bytes(status.bytes_read)} read")
        if status.awaited:
            rank, awaited = status.awaited
            parts.append(f"rank {rank} waits for {awaited}")
        # Only a single rank gets here with a stall; several raise. So the idle time is its own.
        if status.stall:
            parts.append(f"no progress for {duration(self._idle_s)}")
        if status.failure:
            failed_rank, _ = status.failure
            parts.append(f"rank {failed_rank} has failed")
        return ", ".join(parts)


class _HeartbeatScheduler:
    """Starts the heartbeats of this process, from a thread that lives while there is work.

    A loader runs many short pieces of work in a row. They share this thread, so that none pays for
    starting one.
    """

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        """Start afresh. A forked child has no polling thread, and may inherit a held lock."""
        self.lock = threading.RLock()
        self.running: set[SlowWork[Any]] = set()
        self._has_thread = False

    def add(self, work: SlowWork[Any]) -> None:
        """Register running work, and start the polling thread unless it runs."""
        with self.lock:
            if not self._has_thread:
                thread = threading.Thread(target=self._poll, daemon=True, name="hpcai watch work")
                # It fails at the limit on threads, and while the interpreter shuts down.
                with contextlib.suppress(RuntimeError):
                    thread.start()
                    self._has_thread = True
            self.running.add(work)

    def _poll(self) -> None:
        """Start the heartbeats that are due, until no work is left.

        It pauses first, since work that has just begun is not due, and the next piece of a loader's
        work can then still use this thread.
        """
        pause = threading.Event()
        pause.wait(MAX_PAUSE_S)
        while self._start_due():
            pause.wait(MAX_PAUSE_S)

    def _start_due(self) -> bool:
        """Start the heartbeats that are due, and return whether any work is running."""
        with self.lock:
            for work in self.running:
                work.start_heartbeat_if_due()
            self._has_thread = bool(self.running)
            return self._has_thread


_scheduler = _HeartbeatScheduler()
os.register_at_fork(after_in_child=_scheduler.reset)

_workers: set[int] = set()
"""The threads that are in a SlowWork."""


def is_working() -> bool:
    """Return whether this thread is in a SlowWork.

    On a single rank, nested work then runs directly: the outer work already reports progress.
    """
    return threading.get_ident() in _workers


def wait(comm: votes.Voters, is_done: Callable[[float], bool], late: str = "") -> None:
    """Return when all ranks are done with work that already runs on other threads. Collective.

    The ranks vote again and again, so that no single call lasts long enough to time out.

    Args:
        is_done: waits for this rank's work, at most the given seconds, and returns whether it is
            done.
        late: a warning for rank 0 to give after WARN_AFTER_S.
    """
    began = time.monotonic()
    pause_s = FIRST_PAUSE_S
    while True:
        done = is_done(pause_s)
        if votes.all_true(comm, done):
            return
        if late and comm.rank == 0 and time.monotonic() - began > WARN_AFTER_S:
            log.warn(f"{late}, {WARN_AFTER_S:.0f} s later")
            late = ""
        if done:
            time.sleep(pause_s)  # MPI would spin, on a core that the work may need
        pause_s = min(2 * pause_s, MAX_PAUSE_S)


def run(comm: Any, work: Callable[[], T]) -> SlowWork[T]:
    """Run work that may take any time on a thread, silently, and return it when all ranks are done.

    Collective.

    It has no activity, so the work never counts as stalled: a user's function reports no progress.
    """
    slow = SlowWork(comm, work, comm.transport.timeout_s)
    slow.run_on_thread()
    return slow
