"""A job under MPI: its start, the refusal of ranks that do not see each other, and its end, also when a rank fails."""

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
"""How long the start of new ranks may take, and again: where one fails meanwhile Open MPI may wait, and print, for ever."""

ENDED = (
    "after this rank has told the others that its program ends, as in a function that atexit got before hpcai.init(), or in "
    "__del__ of an object that lives until the end: call it earlier"
)
"""Why there are no calls any more when a program ends."""

_starting = threading.RLock()


class _Job:
    """What this process knows of its job; MPI allows one in a process.

    world: the communicator of all ranks, once `init` or `join` made it.
    replaced: whether `world` is no longer the one that MPI started with, since ranks failed or may.
    parted: whether this rank came later, and the others go on without it.
    ending: whether a command of hpcai ends, all of whose ranks end together.
    """

    world: Communicator | None = None
    replaced, parted, ending = False, False, False


_job = _Job()


def init() -> Communicator:
    """Start MPI at the first call, and return the communicator of all ranks.

    From here on an uncaught exception ends the job on all ranks, with a traceback that names its rank. A rank that ends while
    others wait for it in a collective is an error there. numpy's BLAS uses this rank's share of the cores (unless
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
    """Raise UsageError if a variable is invalid; other ranks raise it after rank 0, whose end normally ends them before."""
    try:
        environment.check()
    except HpcaiError:
        time.sleep(min(launch().rank, 1))
        raise


def merge_with_parents() -> MpiTransport:
    """In a process that `MpiTransport.grow` started: the transport of the earlier ranks and, behind them, the new ones."""
    try:
        with deadlines.deadline(2 * JOIN_TIMEOUT_S, code=0):  # nobody waits any more: no failure of the job
            MPI = library.load()
    except LaunchError:  # the others failed meanwhile, or go on without
        deadlines.quit()
    with deadlines.collective_deadline("joining the others", RanksLost.exit_code, JOIN_TIMEOUT_S):
        return MpiTransport(MPI.Comm.Get_parent().Merge(high=True))


def join(transport: MpiTransport) -> Communicator:
    """Make a communicator of this transport the one of all ranks, with what `init` does besides; returns it."""
    world = Communicator(transport)
    adopt(world)
    _install_hooks(world)
    return world


def adopt(world: Communicator) -> None:
    """Make this communicator, of the ranks that live, the one that `init` returns."""
    _job.world, _job.replaced = world, True


def has_all(comm: Communicator) -> bool:
    """Whether no rank of the job is outside this communicator."""
    return _job.world is None or comm.size >= _job.world.size


def survives_failures() -> bool:
    """Whether this program goes on without ranks that have failed, or may fail."""
    return _job.replaced or ulfm.enabled()


def release_newcomers(world: Communicator, came_later: bool) -> Communicator | None:
    """Separate the ranks that were there from the start from those that came later (train/elastic/join.py), after their common
    work.

    Earlier ranks go on with their program; later ones end. Collective.

    Returns: the communicator of the ranks of the same kind; None on later ranks, unless no earlier rank is left.
    Raises: RankFailed, on all ranks alike.
    """
    ours = None
    with deadlines.collective_deadline("the parting from ranks that came later", RanksLost.exit_code):
        try:
            ours = world.split(int(came_later))
        except RankFailed:
            world.transport.revoke()  # who is through would wait in the vote for those who are not
        if not world.transport.all_agree(ours is not None) or ours is None:
            raise RankFailed("another rank failed while the ranks that came later were separated")
    _job.parted = came_later and ours.size < world.size
    if _job.parted:
        return None
    adopt(ours)
    return ours


def end(code: int) -> int:
    """Call before a program ends with this exit code. Where ranks have failed or may fail, it ends the process here, since
    MPI_Finalize may hang then; else it returns the code.
    """
    _job.ending = True
    if _job.parted:  # how it ended the others say, whose program may make of it what it likes
        deadlines.quit()
    if survives_failures():
        assert _job.world is not None
        try:
            _job.world.leave()
        except RankFailed:  # the others may be in a recovery, which comes to the others' end or to their going on
            deadlines.quit(code)
        flush()
        with deadlines.collective_deadline("the vote to end", code):
            _job.world.transport.all_agree(True)
        deadlines.quit(code)
    return code


def _deadline_of_start() -> contextlib.AbstractContextManager[None]:
    """Limit the time of MPI's start; the lowest rank that waits prints the error."""
    said, limit_s = launch(), max(deadlines.MIN_START_TIMEOUT_S, timeouts.timeout_s())
    if said.size == 1:
        return contextlib.nullcontext()
    words = (
        f"[rank {said.rank}] StallError: MPI did not start on all {said.size} ranks within {limit_s:g} s. "
        "A rank may not have been started, be frozen, or be out of the network's reach; $HPCAI_TIMEOUT_S sets the limit\n"
    )
    return deadlines.deadline(limit_s + min(said.rank, 5), RanksLost.exit_code if ulfm.enabled() else 1, words)


def _refuse_singletons(MPI: Any) -> None:
    said = launch()
    if said.size > 1 and MPI.COMM_WORLD.size == 1:
        library.refuse_launcher(MPI, "each process is rank 0 of 1")


def _install_hooks(world: Communicator) -> None:
    """End the whole job when one rank fails: without this the others wait for it for ever."""
    ending = threading.Event()

    def abort(kind: type[BaseException], error: BaseException, trace: Any) -> None:
        if isinstance(error, HpcaiError) and error.everywhere:
            with contextlib.suppress(HpcaiError):  # of which not all ranks have it after all
                _end_together(error)
        # The lowest failing rank speaks; the others give it the time to end them, so that one traceback is seen.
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
        if not (_job.ending or survives_failures()):  # others may work for as long as they like, as rank 0 that evaluates alone
            init().limit_waits(timeouts.ENDLESS_S)
        try:
            init().leave()
        except HpcaiError as error:
            # Where ranks outlive failures, the others may be in a recovery.
            if not (isinstance(error, RankFailed) if survives_failures() else init()._leave_after_interruption()):
                abort(type(error), error, None)
            return
        guard.shut_all(ENDED)
        if survives_failures():
            with deadlines.collective_deadline("the vote to end", 1):
                init().transport.all_agree(True)

    def forked() -> None:
        """In a forked child, which is no rank: its end concerns no other process."""
        atexit.unregister(leave)
        sys.excepthook, threading.excepthook = sys.__excepthook__, threading.__excepthook__

    atexit.register(leave)
    os.register_at_fork(after_in_child=forked)


def _comm_to_abort() -> Any:
    """MPI's communicator of all ranks, to end the job: the world itself, unless ranks have failed. If a copy of it is aborted,
    Intel MPI's launcher ends with 255 instead of the exit code.
    """
    return init().transport.comm if survives_failures() else library.load().COMM_WORLD  # type: ignore[attr-defined]


def _single_rank_excepthook(kind: type[BaseException], error: BaseException, trace: Any) -> None:
    """On a rank that is alone errors of hpcai are one line and their exit code too; all others stay as Python shows them."""
    if not issubclass(kind, HpcaiError) or hasattr(sys, "ps1") or sys.flags.interactive:
        sys.__excepthook__(kind, error, trace)
        return
    _write_stderr(f"{kind.__name__}: {one_line(error)}\n")
    raise SystemExit(exit_code(error))


def _exit_on_gpu_stall(args: threading.ExceptHookArgs) -> None:
    """On a rank that is alone: end the program if a thread finds that the GPU does not go on, for which the others wait."""
    if not issubclass(args.exc_type, StallError) or args.exc_value is None:
        threading.__excepthook__(args)
        return
    print(f"{args.exc_type.__name__}: {one_line(args.exc_value)}", file=sys.stderr, flush=True)
    deadlines.quit(exit_code(args.exc_value))


def _end_together(error: HpcaiError) -> None:
    """End the program of a job whose ranks all have this error, which rank 0 prints. Raises: HpcaiError if not all have it."""
    if not survives_failures():  # where they do `end` asks all ranks, as it does in programs that have joined
        init().leave()
    if init().rank == 0:
        _write_stderr(f"{type(error).__name__}: {one_line(error)}\n")
    raise SystemExit(end(exit_code(error)))  # which Python takes from an excepthook too


def _write_stderr(text: str) -> None:
    """Write to stderr. If a text in memory has its place, which would be lost with the process, write to where stderr began:
    torch.distributed has it so while an excepthook runs.
    """
    flush()
    out = sys.__stderr__ if isinstance(sys.stderr, io.StringIO) else sys.stderr
    with contextlib.redirect_stderr(out), unfailing("stderr"):
        sys.stderr.write(text)


def exit_code(error: BaseException) -> int:
    """The exit code of a program that ends with this error. Where ranks may outlive others, a StallError asks for a restart."""
    return RanksLost.exit_code if isinstance(error, StallError) and ulfm.enabled() else getattr(error, "exit_code", 1)
