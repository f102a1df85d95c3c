"""Writes one line for the job when a scheduler's signal arrives, which says who answers it.

The lowest rank that got the signal writes the line. It does so on a thread, since the handler may
have interrupted a write to the same file.
"""

from __future__ import annotations

import _thread
import collections
import signal
import time

from hpcai.comm.launch.launcher import launch
from hpcai.comm.watchdog import election, stacks, watch
from hpcai.comm.watchdog.answers import detail
from hpcai.common import log, output
from hpcai.common.log import advisory

PREEMPTING = (signal.SIGUSR1, signal.SIGUSR2, signal.SIGTERM)
"""The signals by which schedulers announce a job's end."""

SKEW_S = 0.5
"""How long a rank waits for lower ranks to get the same signal, before it asks them.

A signal does not reach all ranks at the same instant. Asking at once would give several lines.
"""

RECENT_S = 30.0
"""Signals of two ranks that are further apart than this are not the same."""

WRITE_S = 0.2
"""How long rank 0's handler waits for the line, since the handler may end the process."""

_arrivals = collections.deque[tuple[int, float]](maxlen=64)
"""The last signals, each with its time.monotonic."""

_unwritten: list[_thread.LockType] = []
"""A locked lock for each line that is under way."""


def note(number: int) -> None:
    """Remember that a signal has arrived, without a line.

    Other ranks ask for it to choose who writes the line, and ended_peers.py takes a recent signal
    as a sign that the program may be saving.
    """
    _arrivals.append((number, time.monotonic()))
    stacks.details["signals"] = recent


def recent(within_s: float = RECENT_S) -> list[int]:
    """Return the signals that have arrived within this time."""
    since = time.monotonic() - within_s
    # A copy, since a signal handler may append during the loop.
    return [int(number) for number, when in _arrivals.copy() if when > since]


def announce(number: int, answer: str) -> None:
    """Log that a signal has arrived, and what becomes of it. A signal handler may call this.

    answer: the end of the line, which says who handles the signal.
    """
    note(number)
    # A host program has only the watches of its own communicators.
    watcher = watch.watch or next(iter(watch.guests), None)
    # A signal may arrive before MPI has started, and a single rank has no watchdog.
    rank = launch().rank if watcher is None else watcher.rank
    # Held until the line is written: a thread of `_thread` cannot be joined, so `wait_for_lines`
    # waits for this lock.
    unwritten = _thread.allocate_lock()
    unwritten.acquire()

    def write() -> None:
        _write_line(watcher, rank, number, answer)
        _unwritten.remove(unwritten)
        unwritten.release()

    _unwritten.append(unwritten)
    try:
        _thread.start_new_thread(write, ())  # `threading` takes locks, which this thread may hold
    except RuntimeError:  # a limit on threads, or the interpreter's end
        write()
    # Only rank 0 writes without asking, so only its line is ready soon enough to wait for.
    if rank == 0:
        wait_for_lines(WRITE_S)


def wait_for_lines(limit_s: float = SKEW_S + watch.REPORT_S) -> None:
    """Wait until the lines that are under way have been written, before the process ends.

    Python does not join the writing threads. The default limit covers one pause and one question.
    """
    for unwritten in _unwritten.copy():
        if unwritten.acquire(timeout=limit_s):
            # Another thread, or a signal handler, may be waiting for the same line.
            unwritten.release()


@advisory()
def _write_line(watcher: watch.Watch | None, rank: int, number: int, answer: str) -> None:
    """Write the line if this rank is the lowest that got the signal, and else log it as info."""
    line = f"{signal.Signals(number).name} arrived on rank {rank}: {answer}"
    # Without a watchdog no rank can be asked, so only rank 0 writes, lest every rank does.
    if rank == 0 or (watcher is not None and _is_lowest(watcher, number)):
        output.write_stderr(
            f"hpcai: {line} ({log.timestamp()})\n"
        )  # no level of logging may hide it
    else:
        log.info("%s", line)


def _is_lowest(watcher: watch.Watch, number: int) -> bool:
    """Return whether no lower rank has got this signal as often.

    Counts are compared, so that a lower rank's earlier signal does not hide a second one.
    """
    # Counted before the pause, so that a signal that arrives during it is left to its own line.
    count = recent().count(number)
    time.sleep(SKEW_S)
    of_lower_ranks = (detail(answer, "signals") or [] for answer in election.lower_answers(watcher))
    return all(numbers.count(number) < count for numbers in of_lower_ranks)
