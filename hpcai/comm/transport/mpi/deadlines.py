"""Hard deadlines for blocking MPI calls, which no timeout can interrupt.

A process that misses its deadline exits. Ordinary waits poll and raise StallError at their timeout
instead; see watchdog/timeouts.py.
"""

from __future__ import annotations

import contextlib
import faulthandler
import os
import subprocess
import sys
import threading
from collections.abc import Iterator

from hpcai.comm.launch import host, pmi
from hpcai.comm.transport.mpi import library
from hpcai.comm.watchdog import stacks, timeouts, watch
from hpcai.common.output import flush
from hpcai.errors import RanksLost
from hpcai.ops import native

LAUNCHER_GRACE_S = 10
"""How long the launcher may take to end the job after an abort."""

FROZEN_POLL_S = 0.25
"""The interval at which waiting ranks look for stopped processes on their node."""

SHOWN_FRAMES = 4
"""The number of stack frames that a rank prints when it misses a deadline."""

MIN_START_TIMEOUT_S = 15.0
"""The shortest time that ranks wait for each other to start.

The file system delivers their programs at different speeds.
"""


@contextlib.contextmanager
def deadline(limit_s: float, code: int, words: str = "") -> Iterator[None]:
    """If the body takes longer than `limit_s`, write `words` to stderr and exit with `code`.

    Unlike `collective_deadline` it also works while no Python thread can run, as when MPI starts.
    """
    if (kernels := native.kernels()) is None:
        faulthandler.dump_traceback_later(limit_s, exit=True)
        cancel = faulthandler.cancel_dump_traceback_later
    else:
        cancel = kernels.Deadline(limit_s, code, words, pmi.hydra_connection()).call_off
    try:
        yield
    finally:
        cancel()


def warning_after(limit_s: float, words: str) -> contextlib.AbstractContextManager[None]:
    """As `deadline`, but the process goes on. Without the kernels it does nothing."""
    return deadline(limit_s, -1, words) if native.kernels() else contextlib.nullcontext()


@contextlib.contextmanager
def collective_deadline(activity: str, code: int, limit_s: float | None = None) -> Iterator[None]:
    """Set a deadline for MPI calls that wait for all surviving ranks, some of which may be frozen.

    After `limit_s` (default: the timeout of waits) the stopped ranks of this node are killed. After
    the same time again this process exits with `code`; that second period is at least
    MIN_START_TIMEOUT_S, since other ranks may be loading programs. `activity` names the body in
    messages.
    """
    finished = threading.Event()
    limit_s = timeouts.timeout_s() if limit_s is None else limit_s
    total_s = limit_s + max(limit_s, MIN_START_TIMEOUT_S)
    waiting_thread = threading.get_ident()

    def enforce() -> None:
        """Kill frozen ranks after `limit_s`, and exit after `total_s`, unless the body ends."""
        if finished.wait(limit_s):
            return
        watch.kill_frozen(activity)
        if not finished.wait(total_s - limit_s):
            frames = stacks.lines(stacks.of_thread(waiting_thread))[:SHOWN_FRAMES]
            reason = (
                "a rank may be frozen, or MPI may be waiting for a failed rank; this rank is at "
                f"{' called by '.join(frames)}"
            )
            advice = "; start again with --resume auto" if code == RanksLost.exit_code else ""
            sys.stderr.write(
                f"StallError: {activity} did not end within {total_s:g} s; {reason}{advice}\n"
            )
            sys.stderr.flush()
            kill_launcher_later()
            os._exit(code)

    threading.Thread(target=enforce, daemon=True, name="hpcai limit").start()
    try:
        yield
    finally:
        finished.set()


@contextlib.contextmanager
def killing_frozen_ranks(activity: str) -> Iterator[None]:
    """While the body waits for all ranks, kill this node's stopped ranks before the timeout.

    `activity` names the body in messages.
    """
    finished = threading.Event()

    def poll() -> None:
        while not finished.wait(FROZEN_POLL_S):
            watch.kill_frozen(activity)

    threading.Thread(target=poll, daemon=True, name="hpcai frozen").start()
    try:
        yield
    finally:
        finished.set()


def quit(code: int = 0) -> int:
    """End this process with this exit code, without MPI_Finalize."""
    flush()
    os._exit(code)


def kill_launcher_later() -> None:
    """Start a process that kills Open MPI's launcher if the launcher does not end the job.

    The launcher waits forever for a node that has become unreachable. The process also removes the
    launcher's folder, which would make the next launcher with the same pid fail.
    """
    parent = os.getppid()
    is_launcher = host.name(parent).startswith(("prterun", "prted", "mpirun", "mpiexec"))
    if not is_launcher or "Open MPI" not in library.name():
        return
    # $1: the launcher's pid. $2: its start time. $3: the number of polls. $4: its folder.
    script = (
        'alive() { [ "$(cut -d" " -f22 "/proc/$1/stat" 2>/dev/null)" = "$2" ]; }; '
        'for i in $(seq "$3"); do alive "$1" "$2" || exit; sleep 0.2; done; '
        'alive "$1" "$2" && kill -KILL "$1" && sleep 0.2; '
        'case "$4" in */ompi."$1") rm -rf "$4"; esac'
    )
    polls = 5 * LAUNCHER_GRACE_S  # the script sleeps 0.2 s between polls
    folder = os.environ.get("PMIX_SERVER_TMPDIR", "")
    arguments = [str(parent), host.started(parent), str(polls), folder]
    quiet = subprocess.DEVNULL
    with contextlib.suppress(OSError):
        subprocess.Popen(
            ["sh", "-c", script, "sh", *arguments],
            stdin=quiet,
            stdout=quiet,
            stderr=quiet,
            start_new_session=True,
        )
