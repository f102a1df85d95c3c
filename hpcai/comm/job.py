"""The start and the end of a job under MPI.

`init` starts MPI, refuses ranks that cannot see each other, and installs the hooks that abort all ranks when one rank has an
uncaught error. rank_failure.py describes how ranks can continue without a failed peer instead.
"""

from __future__ import annotations

import atexit
import contextlib
import io
import os
import sys
import threading
import time
import traceback
from typing import Any

from hpcai import ops
from hpcai.comm import deadlines, guard
from hpcai.comm.communicator import Communicator
from hpcai.comm.launch import host
from hpcai.comm.launch.launcher import launch
from hpcai.comm.transport.mpi import library, ulfm
from hpcai.comm.transport.mpi.transport import MpiTransport
from hpcai.comm.watchdog import timeouts
from hpcai.core import environment
from hpcai.core.output import flush, unfailing
from hpcai.core.text import one_line
from hpcai.errors import HpcaiError, LaunchError, RankFailed, RanksLost, StallError
from hpcai.ops import blas

JOIN_TIMEOUT_S = 30.0
"""The timeout for new ranks to start, and again to join. If a rank fails meanwhile, Open MPI may wait and print for ever."""

ENDED = (
    "after this rank has told the others that its program ends, as in a function that atexit got before hpcai.init(), or in "
    "__del__ of an object that lives until the end: call it earlier"
)
"""The reason for refusing calls after the program has ended."""

_starting = threading.RLock()


class _Job:
    """The state of this process's job; MPI allows one job per process.

    world: the communicator of all ranks, once `init` or `join` has made it.
    replaced: whether `world` has replaced MPI's initial communicator, because ranks failed or may fail.
    parted: whether this rank joined later, and the original ranks continue without it.
    ending: whether a command of hpcai is ending, which all its ranks do together.
    """

    world: Communicator | None = None
    replaced, parted, ending = False, False, False


_job = _Job()


def init() -> Communicator:
    """Start MPI at the first call, and return the communicator of all ranks.

    From here on an uncaught exception ends the job on all ranks, with a traceback that names its rank. A rank that ends while
    others wait for it in a collective causes an error on them. numpy's BLAS uses this rank's share of the cores (unless
    OMP_NUM_THREADS or its like is set).

    Returns: the communicator of all ranks, or of one rank without a launcher. It belongs to the thread that called first.
            Processes that a rank forks are no ranks: their calls raise UsageError.
    Raises: LaunchError if there is no MPI library, or if the launcher started N independent single-rank processes, as happens
            when it belongs to another MPI than mpi4py's library; UsageError if an HPCAI_ variable is invalid.
    """
    if _job.world is None:
        with _starting:
            _job.world = _job.world or _start()
    return _job.world


def _start() -> Communicator:
    _check_environment()
    with _deadline_of_start():
        MPI = library.load()
        _refuse_singletons(MPI)
        world = Communicator(MpiTransport(MPI.COMM_WORLD.Dup()))
        timeouts.start_watchdog(world)
    _install_hooks(world)
    blas.default_threads(host.cores_per_rank())  # so that ranks on a node do not crowd each other out
    if world.rank == 0 and not ops.is_native():
        print(
            f"hpcai: the native kernels are not built; numpy folds instead, slower ({ops.remedy()})",
            file=sys.stderr,
        )
    if world.rank == 0:
        environment.warn_unknown("hpcai")
    return world


def _check_environment() -> None:
    """Raise UsageError if a variable is invalid. Other ranks wait a second first, so that normally only rank 0 prints it."""
    try:
        environment.check()
    except HpcaiError:
        time.sleep(min(launch().rank, 1))
        raise


def merge_with_parents() -> MpiTransport:
    """In a process that `MpiTransport.grow` started, return the transport of the earlier ranks followed by the new ranks."""
    try:
        with deadlines.deadline(2 * JOIN_TIMEOUT_S, code=0):  # no rank waits any more, so the job has not failed
            MPI = library.load()
    except LaunchError:  # the earlier ranks have failed, or continue without this rank
        deadlines.quit()
    with deadlines.collective_deadline("joining the others", RanksLost.exit_code, JOIN_TIMEOUT_S):
        return MpiTransport(MPI.Comm.Get_parent().Merge(high=True))


def join(transport: MpiTransport) -> Communicator:
    """Return a communicator on this transport, after making it the world and installing the hooks, as `init` does."""
    world = Communicator(transport)
    adopt(world)
    _install_hooks(world)
    return world


def adopt(world: Communicator) -> None:
    """Make `init` return this communicator of the surviving ranks from now on."""
    _job.world, _job.replaced = world, True


def has_all(comm: Communicator) -> bool:
    """Return whether this communicator has all ranks of the job."""
    return _job.world is None or comm.size >= _job.world.size


def survives_failures() -> bool:
    """Return whether this program continues without ranks that have failed or may fail."""
    return _job.replaced or ulfm.enabled()


def release_newcomers(world: Communicator, came_later: bool) -> Communicator | None:
    """Separate the original ranks from the ranks that joined later (train/elastic/join.py), after their common work. Collective.

    The original ranks continue their program; the newcomers end.
    Returns: the communicator of the original ranks; None on newcomers, unless no original rank is left.
    Raises: RankFailed, on all ranks.
    """
    group = None
    with deadlines.collective_deadline("the parting from ranks that came later", RanksLost.exit_code):
        try:
            group = world.split(int(came_later))
        except RankFailed:
            world.transport.revoke()  # else ranks that finished the split would wait in the vote for the rest
        if not world.transport.all_agree(group is not None) or group is None:
            raise RankFailed("another rank failed while the ranks that came later were separated")
    _job.parted = came_later and group.size < world.size
    if _job.parted:
        return None
    adopt(group)
    return group


def end(code: int) -> int:
    """Prepare the program's end with this exit code, and return the code.

    If ranks have failed or may fail, exit the process here instead, since MPI_Finalize may hang.
    """
    _job.ending = True
    if _job.parted:  # the original ranks' program decides the job's exit code
        deadlines.quit()
    if survives_failures():
        assert _job.world is not None
        try:
            _job.world.leave()
        except RankFailed:  # the other ranks may be in a recovery, after which they end or continue
            deadlines.quit(code)
        flush()
        with deadlines.collective_deadline("the vote to end", code):
            _job.world.transport.all_agree(True)
        deadlines.quit(code)
    return code


def _deadline_of_start() -> contextlib.AbstractContextManager[None]:
    """Return the deadline for MPI's start; the lowest rank that waits prints the error."""
    launched, limit_s = launch(), max(deadlines.MIN_START_TIMEOUT_S, timeouts.timeout_s())
    if launched.size == 1:
        return contextlib.nullcontext()
    message = (
        f"[rank {launched.rank}] StallError: MPI did not start on all {launched.size} ranks within {limit_s:g} s. "
        "A rank may not have been started, be frozen, or be out of the network's reach; $HPCAI_TIMEOUT_S sets the limit\n"
    )
    return deadlines.deadline(limit_s + min(launched.rank, 5), RanksLost.exit_code if ulfm.enabled() else 1, message)


def _refuse_singletons(MPI: Any) -> None:
    launched = launch()
    if launched.size > 1 and MPI.COMM_WORLD.size == 1:
        library.refuse_launcher(MPI, "each process is rank 0 of 1")


def _install_hooks(world: Communicator) -> None:
    """Abort the whole job on a rank failure: otherwise the other ranks would wait for the failed rank for ever."""
    ending = threading.Event()

    def abort(kind: type[BaseException], error: BaseException, trace: Any) -> None:
        if isinstance(error, HpcaiError) and error.everywhere:
            with contextlib.suppress(HpcaiError):  # raised if not all ranks have the error after all
                _end_together(error)
        # Higher ranks sleep, so that the lowest failing rank aborts them first and only its traceback is printed.
        rank = init().rank
        time.sleep(min(0.4 * rank, 4.0))
        if kind is KeyboardInterrupt:
            lines, code = ["interrupted\n"], 130
        elif issubclass(kind, HpcaiError):
            lines, code = [f"{kind.__name__}: {error}\n"], exit_code(error)
        else:
            lines, code = traceback.format_exception(kind, error, trace), 1
        marked = "".join(f"[rank {rank}] {line}\n" for line in "".join(lines).splitlines())
        flush()
        _write_stderr(marked)
        time.sleep(0.2)  # MPICH's launcher drops what it has not read yet
        ending.set()
        deadlines.kill_launcher_later()
        if survives_failures() and ulfm.is_last(init().transport):
            deadlines.quit(code)  # mpirun would end with 0 after MPI_Abort of a job whose other ranks have failed
        _comm_to_abort().Abort(code)

    if world.size == 1:
        sys.excepthook, threading.excepthook = _single_rank_excepthook, _exit_on_gpu_stall
        return
    sys.excepthook = abort
    threading.excepthook = lambda args: abort(args.exc_type, args.exc_value or args.exc_type(), args.exc_traceback)

    def leave() -> None:
        if ending.is_set():  # MPI_Abort may return before the launcher ends this process
            time.sleep(deadlines.LAUNCHER_GRACE_S)
            return
        if library.load().Is_finalized():  # by the program, on all ranks
            return
        init().guard.take_over()
        if not (_job.ending or survives_failures()):  # other ranks may work on for any time, as when only rank 0 evaluates
            init().limit_waits(timeouts.ENDLESS_S)
        try:
            init().leave()
        except HpcaiError as error:
            # If ranks survive failures, the other ranks may be in a recovery.
            if not (isinstance(error, RankFailed) if survives_failures() else init()._leave_after_interruption()):
                abort(type(error), error, None)
            return
        guard.shut_all(ENDED)
        if survives_failures():
            with deadlines.collective_deadline("the vote to end", 1):
                init().transport.all_agree(True)

    def forked() -> None:
        """Remove the hooks in a forked child, which is not a rank: its end concerns no other process."""
        atexit.unregister(leave)
        sys.excepthook, threading.excepthook = sys.__excepthook__, threading.__excepthook__

    atexit.register(leave)
    os.register_at_fork(after_in_child=forked)


def _comm_to_abort() -> Any:
    """Return the MPI communicator on which to abort the job: COMM_WORLD itself, unless ranks have failed.

    After an abort on a duplicate, Intel MPI's launcher exits with 255 instead of the exit code.
    """
    return init().transport.comm if survives_failures() else library.load().COMM_WORLD  # type: ignore[attr-defined]


def _single_rank_excepthook(kind: type[BaseException], error: BaseException, trace: Any) -> None:
    """On a single rank, print an HpcaiError as one line and exit with its code. Leave other errors to Python."""
    if not issubclass(kind, HpcaiError) or hasattr(sys, "ps1") or sys.flags.interactive:
        sys.__excepthook__(kind, error, trace)
        return
    _write_stderr(f"{kind.__name__}: {one_line(error)}\n")
    raise SystemExit(exit_code(error))


def _exit_on_gpu_stall(args: threading.ExceptHookArgs) -> None:
    """On a single rank, exit if a thread reports a stalled GPU, which the other threads would keep waiting for."""
    if not issubclass(args.exc_type, StallError) or args.exc_value is None:
        threading.__excepthook__(args)
        return
    print(f"{args.exc_type.__name__}: {one_line(args.exc_value)}", file=sys.stderr, flush=True)
    deadlines.quit(exit_code(args.exc_value))


def _end_together(error: HpcaiError) -> None:
    """Exit on an error that all ranks have; rank 0 prints it. Raises: HpcaiError if not all ranks have it."""
    if not survives_failures():  # otherwise `end` asks all ranks, as it does on ranks that joined later
        init().leave()
    if init().rank == 0:
        _write_stderr(f"{type(error).__name__}: {one_line(error)}\n")
    raise SystemExit(end(exit_code(error)))  # Python honours SystemExit from an excepthook


def _write_stderr(text: str) -> None:
    """Write to stderr, or to the original stderr if a StringIO has replaced it, whose text would be lost with the process.

    torch.distributed replaces stderr that way while an excepthook runs.
    """
    flush()
    out = sys.__stderr__ if isinstance(sys.stderr, io.StringIO) else sys.stderr
    with contextlib.redirect_stderr(out), unfailing("stderr"):
        sys.stderr.write(text)


def exit_code(error: BaseException) -> int:
    """Return the exit code for this error. If ranks may survive failures, a StallError has the code that requests a restart."""
    return RanksLost.exit_code if isinstance(error, StallError) and ulfm.enabled() else getattr(error, "exit_code", 1)
