"""How a rank ends: after an uncaught error, at the end of a command, or by an abort of the job.

`decide` says who prints an uncaught error, the rank's exit code, and whether the rank waits for the
others. `_Hooks` are Python's two exception hooks, which carry that out. A *crash* aborts the job,
since the other ranks would wait for the crashed one forever. After any other end a rank waits for
the others, which may be saving (rank_exit.py). docs/core/failures.md has the table for users.
"""

from __future__ import annotations

import contextlib
import io
import os
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any, Literal, NamedTuple, NoReturn

from hpcai.comm.communicator import Communicator
from hpcai.comm.jobs.rank_exit import INTERRUPTED, RankExit, exit_after_finalize, is_early_end
from hpcai.comm.jobs.state import this_job
from hpcai.comm.launch import mismatch
from hpcai.comm.launch.launcher import launch
from hpcai.comm.transport.mpi import deadlines, library, ulfm
from hpcai.comm.watchdog import ended_peers, guard, signal_log, streams
from hpcai.common import at_end
from hpcai.common.output import flush, ignoring_write_errors
from hpcai.common.text import one_line
from hpcai.errors import HpcaiError, Preempted, RankFailed, RanksLost, StallError
from hpcai.ops import native

ENDED = (
    "after this rank has told the others that its program ends, as in a function that atexit got "
    "before hpcai.init(), after MPI.Finalize(), or in __del__ of an object that lives until the "
    "end: call it earlier"
)
"""The reason for refusing calls after the program has ended."""


Role = Literal["starting", "alone", "rank", "guest"]
"""What this process was to hpcai when its hooks were installed.

    starting  its start has failed, so it cannot ask the other ranks
    alone     the only rank of its job
    rank      one of several ranks of a job that `hpcai.init()` has started
    guest     one of several ranks of a host program, which has called `hpcai.init(comm)`
"""

Prints = Literal["nothing", "one line", "report", "report if lowest"]
"""What this rank prints of an error. A report has the rank before each line, and the traceback."""

Then = Literal["wait", "wait for same error", "end thread", "quit", "abort"]
"""What this rank does afterwards.

    wait                 exit as Python does, and so wait for the other ranks
    wait for same error  check that all ranks have this error, and end with them
    end thread           end only this thread, and start the timeout for the program's end
    quit                 end the process at once
    abort                end all ranks at once
"""


class Ending(NamedTuple):
    """How a rank ends after an uncaught error."""

    prints: Prints
    code: int
    then: Then


def decide(
    error: BaseException, role: Role, on_thread: bool, is_own: bool = False
) -> Ending | None:
    """Return how this rank ends after an uncaught error; None leaves it to Python or to the host.

    Args:
        on_thread: whether the error has ended a thread, and not the program.
        is_own: whether it is known that some rank does not have this error.
    """
    code = code_of_uncaught(error)
    is_ours = isinstance(error, HpcaiError)
    if role == "starting" and is_ours and not mismatch.takes_turn(launch()):
        return Ending("nothing", code, "wait")
    if role in ("starting", "alone"):
        if on_thread:  # a thread has found a stalled GPU, on which the others would hang
            is_stall = isinstance(error, StallError)
            return Ending("one line", code, "quit") if is_stall else None
        is_interactive = hasattr(sys, "ps1") or sys.flags.interactive
        return Ending("one line", code, "wait") if is_ours and not is_interactive else None

    # Only the main thread can wait: SystemExit on another thread does not end the program.
    can_wait = threading.current_thread() is threading.main_thread()
    crash = Ending("report", code, "abort")
    # A preempted run must not abort: runs on other ranks may still be writing their checkpoints.
    preempted = None
    if isinstance(error, Preempted) and error.run_size and can_wait:
        preempted = Ending(_one_line_on(error.run_rank), code, "wait")
    if role == "guest":
        if on_thread and not is_ours:
            return None
        # The host's other ranks know nothing of a run on a part of them, and would not end.
        return preempted if preempted and _is_of_all_ranks(error) else crash

    is_early = this_job.rank_exit is not None and is_early_end(error)
    if is_early and on_thread:
        return Ending("report if lowest", _early_code(error), "end thread")
    # Other programs of the job do not share this one's errors, so only an abort ends them.
    is_whole_job = not this_job.has_other_programs
    if is_whole_job and isinstance(error, HpcaiError) and error.everywhere and not is_own:
        return Ending(_one_line_on(_world().rank), code, "wait for same error")
    if is_whole_job and preempted and not survives_failures():
        return preempted
    if is_early and can_wait:
        return Ending("report if lowest", _early_code(error), "wait")
    if is_whole_job and can_wait and wraps_preemption(error):
        # srun would lose the code of an abort
        return Ending("report", this_job.failure_code, "wait")
    return crash


def _is_of_all_ranks(error: Any) -> bool:
    """Return whether a preempted run had all ranks of a guest's job."""
    MPI = library.load()
    return not MPI.Is_finalized() and error.run_size == MPI.COMM_WORLD.size


def _one_line_on(rank: int) -> Prints:
    """Return what this rank prints of an error that all ranks have."""
    return "one line" if rank == 0 else "nothing"


@dataclass
class _Hooks:
    """The functions for sys.excepthook and threading.excepthook.

    Each installation has its own object. Another library may have wrapped an earlier hook, which
    must then not call the later one again.

    Attributes:
        guest_rank: a guest's rank in its communicator, which orders the reports.
        host_hook: the hook that a guest has replaced.
        thread_hook: gets the errors of threads that `decide` leaves alone.
        is_aborting: whether this rank has begun to abort the job.
    """

    role: Role
    guest_rank: int = 0
    host_hook: Callable[..., object] | None = None
    thread_hook: Callable[..., object] | None = None
    is_aborting: bool = False

    def __post_init__(self) -> None:
        self._pid = os.getpid()

    def on_error(self, kind: type[BaseException], error: BaseException, trace: Any) -> None:
        """End this rank after an uncaught error of the program."""
        if not self._handle(error, trace, on_thread=False):
            sys.__excepthook__(kind, error, trace)

    def on_thread_error(self, args: threading.ExceptHookArgs) -> None:
        """End this rank after an uncaught error of a thread."""
        error = args.exc_type() if args.exc_value is None else args.exc_value
        if not self._handle(error, args.exc_traceback, on_thread=True):
            (self.thread_hook or threading.__excepthook__)(args)

    def _handle(self, error: BaseException, trace: Any, on_thread: bool) -> bool:
        """Do what `decide` says. Return False if the error is left to Python or to the host."""
        ending = decide(error, self.role, on_thread)
        if ending is None:
            return False
        if self.role == "guest" and not self._tell_host(error, trace):
            return True
        if ending.then == "wait for same error":
            with contextlib.suppress(HpcaiError):  # raised if not all ranks have it after all
                _end_together(error, ending)
            ending = decide(error, self.role, on_thread, is_own=True)
            assert ending is not None
        self._print(error, trace, ending.prints)
        self._end(ending)
        return True

    def _tell_host(self, error: BaseException, trace: Any) -> bool:
        """Call the host's own hook, and return whether this process is still a rank.

        A forked child is none, and after MPI_Finalize there is no job to abort.
        """
        assert self.host_hook is not None
        is_rank = os.getpid() == self._pid and not library.load().Is_finalized()
        # These two would print the error a second time.
        is_ours = isinstance(getattr(self.host_hook, "__self__", None), _Hooks)
        if not is_rank or not (is_ours or self.host_hook is sys.__excepthook__):
            with contextlib.suppress(Exception):
                self.host_hook(type(error), error, trace)
        return is_rank

    def _print(self, error: BaseException, trace: Any, prints: Prints) -> None:
        if prints == "one line":
            _print_error(error)
        elif prints == "report if lowest":
            assert this_job.rank_exit is not None
            fail(this_job.rank_exit, error)
        elif prints == "report" and self.role == "guest":
            report(error, trace, self.guest_rank, f"rank {library.load().COMM_WORLD.rank}")
        elif prints == "report":
            report(error, trace, _world().rank, _label(_world().rank))

    def _end(self, ending: Ending) -> None:
        if ending.then == "wait":
            raise SystemExit(ending.code)  # Python honors it in an excepthook; `leave` then waits
        if ending.then == "end thread":
            assert this_job.rank_exit is not None
            this_job.rank_exit.exit_with(ending.code)
        elif ending.then == "quit":
            deadlines.quit(ending.code)
        elif self.role == "guest":
            _abort_among_others(ending.code)
        else:
            self.is_aborting = True
            abort(ending.code)

    def leave(self) -> None:
        """At exit or in MPI_Finalize, wait until all ranks have ended their programs."""
        if self.is_aborting:  # MPI_Abort may return before the launcher ends this process
            time.sleep(deadlines.LAUNCHER_GRACE_S)
            return
        if ended_peers.state.has_ended:  # by os._exit
            return
        try:
            streams.finish_watched_work()
            wait_for_others()
        except HpcaiError as error:
            if not (survives_failures() and isinstance(error, RankFailed)):  # others may recover
                self._print(error, None, "report")
                self._end(Ending("report", exit_code(error), "abort"))


def _end_together(error: BaseException, ending: Ending) -> NoReturn:
    """Exit on an error that all ranks have.

    Raises: HpcaiError if not all ranks have it.
    """
    if not survives_failures():
        # otherwise `end` asks all ranks, as it does on ranks that joined later
        _world().leave()
    if ending.prints == "one line":
        _print_error(error)
    if this_job.rank_exit is not None:
        this_job.rank_exit.limit()
    raise SystemExit(end(ending.code))


@contextlib.contextmanager
def reporting_failed_start(kind: type[HpcaiError]) -> Iterator[None]:
    """Let an uncaught error of this kind end the process with one line and its own exit code."""
    try:
        yield
    except kind:
        if sys.excepthook is sys.__excepthook__:
            sys.excepthook = _Hooks("starting").on_error
        raise


def install_hooks(world: Communicator) -> None:
    """Take over the uncaught errors and the exit of a rank of this world."""
    is_alone = world.size == 1 and not this_job.has_other_programs
    if is_alone and this_job.aborts:  # a guest's hooks know of more ranks
        return
    hooks = _Hooks("alone" if is_alone else "rank")
    sys.excepthook = hooks.on_error
    threading.excepthook = hooks.on_thread_error
    if not is_alone:
        this_job.aborts = True
        library.end_before_finalize(hooks.leave)
        os.register_at_fork(after_in_child=_remove_hooks)


def _remove_hooks() -> None:
    """Remove the hooks in a forked child, whose end concerns no other process."""
    this_job.rank_exit = None
    sys.excepthook = sys.__excepthook__
    threading.excepthook = threading.__excepthook__


def install_guest_hooks(rank: int) -> None:
    """Abort the job on an uncaught error, but leave the host its own hooks and threads."""
    hooks = _Hooks("guest", rank, sys.excepthook, threading.excepthook)
    sys.excepthook = hooks.on_error
    threading.excepthook = hooks.on_thread_error
    this_job.aborts = True


def _world() -> Communicator:
    assert this_job.world is not None
    return this_job.world


def survives_failures() -> bool:
    """Return whether this program continues without ranks that have failed or may fail."""
    return this_job.replaced or ulfm.enabled()


def rank_exit() -> RankExit | None:
    """Return this rank's wait for the others at its end; None if it does not wait that way."""
    return this_job.rank_exit


def end(code: int, failed: bool = False) -> int:
    """Prepare the program's end with this exit code, and return the code.

    If ranks have failed or may fail, exit the process here instead, since MPI_Finalize may hang. If
    the program has `failed` in a job of several programs, abort the job, since the other programs
    may wait for this one.
    """
    if failed and this_job.has_other_programs:
        time.sleep(0.2 + min(_world().rank, 1))  # rank 0's message comes first
        abort(code)
    if this_job.released:  # the original ranks' program decides the job's exit code
        deadlines.quit()
    if survives_failures():
        try:
            _world().leave()
        except RankFailed:  # the other ranks may be in a recovery, after which they end or continue
            deadlines.quit(code)
        flush()
        with deadlines.collective_deadline("the vote to end", code):
            _world().transport.all_agree(True)  # as a barrier of the survivors
        deadlines.quit(code)
    return code


def wait_for_others() -> None:
    """Wait until all ranks have ended their programs, and refuse later calls. Collective.

    Raises: HpcaiError if a rank has failed.
    """
    if this_job.rank_exit is None:
        _world().guard.take_over()
        _world().leave()
    else:
        this_job.rank_exit.wait()
        at_end.functions.append(this_job.rank_exit.exit_as_others)
    guard.shut_all(ENDED)
    if this_job.has_other_programs and ended_peers.state.has_failed:
        abort(1)  # the other programs may wait for this one
    if survives_failures():
        with deadlines.collective_deadline("the vote to end", 1):
            _world().transport.all_agree(True)  # as a barrier of the survivors


def fail(own_exit: RankExit, error: BaseException) -> int:
    """Begin this rank's end after an uncaught error that is no crash, and return its exit code.

    The lowest of the ranks that end this way prints its error.
    """
    code = _early_code(error)
    own_exit.fail(code)
    time.sleep(0.4 * min(_world().rank, 1))  # lower ranks may be about to fail
    if own_exit.is_lowest("has_failed"):
        report(error, error.__traceback__, 0, _label(_world().rank))
    return code


def _early_code(error: BaseException) -> int:
    return INTERRUPTED if isinstance(error, KeyboardInterrupt) else 1


def wraps_preemption(error: BaseException) -> bool:
    """Return whether a framework has made this error of a Preempted that all ranks have."""
    cause = error.__context__
    while cause is not None and not isinstance(cause, Preempted):
        cause = cause.__context__
    return cause is not None and this_job.rank_exit is not None and cause.run_size == _world().size


def exit_code(error: BaseException) -> int:
    """Return the exit code for this error.

    If ranks may survive failures, a StallError has the code that requests a restart.
    """
    if isinstance(error, StallError) and ulfm.enabled():
        return RanksLost.exit_code
    return getattr(error, "exit_code", 1)


def code_of_uncaught(error: BaseException) -> int:
    """Return the exit code for an uncaught error."""
    if isinstance(error, HpcaiError):
        return exit_code(error)
    if type(error) is KeyboardInterrupt:
        return INTERRUPTED
    return this_job.failure_code


def replace_failure_code(code: int) -> None:
    """Exit, or abort the job, with this code in place of 1. The exit needs the kernels."""
    this_job.failure_code = code
    if replace := getattr(native.kernels(), "replace_failure_code", None):
        replace(code)


def abort(code: int) -> None:
    """Abort the job with this exit code."""
    code = this_job.failure_code if code == 1 else code
    signal_log.wait_for_lines()
    if library.load().Is_finalized():  # the other ranks may still be saving
        flush()
        exit_after_finalize(code)
    if this_job.has_other_programs:
        _abort_among_others(code)
    deadlines.kill_launcher_later()
    if survives_failures() and ulfm.is_last(_world().transport):
        # mpirun would end with 0 after MPI_Abort of a job whose other ranks have failed
        deadlines.quit(code)
    _comm_to_abort().Abort(code)


def _abort_among_others(code: int) -> NoReturn:
    """Abort a job that has ranks of another program or of a host."""
    deadlines.kill_launcher_later()
    if not ulfm.enabled():
        # else the exit code ends the job; after MPI_Abort it may be lost if ranks have failed
        library.load().COMM_WORLD.Abort(code)
        # MPI_Abort may return before the launcher ends this process
        time.sleep(deadlines.LAUNCHER_GRACE_S)
    os._exit(code)


def _comm_to_abort() -> Any:
    """Return the MPI communicator on which to abort: COMM_WORLD itself, unless ranks have failed.

    After an abort on a duplicate, Intel MPI's launcher exits with 255 instead of the exit code.
    """
    if survives_failures():
        return _world().transport.comm  # type: ignore[attr-defined]
    return library.load().COMM_WORLD


def _label(rank: int) -> str:
    return f"{this_job.program} rank {rank}" if this_job.has_other_programs else f"rank {rank}"


def report(error: BaseException, trace: Any, print_order: int, label: str) -> None:
    """Print an uncaught error with a label before each line.

    A rank first sleeps in proportion to `print_order`, so that the first failing rank aborts the
    others and only its traceback is printed.
    """
    time.sleep(min(0.4 * print_order, 4.0))
    kind = type(error)
    if kind is KeyboardInterrupt:
        lines = ["interrupted\n"]
    elif issubclass(kind, HpcaiError):
        lines = [f"{kind.__name__}: {error}\n"]
    else:
        lines = traceback.format_exception(kind, error, trace)
    _write_stderr("".join(f"[{label}] {line}\n" for line in "".join(lines).splitlines()))
    time.sleep(0.2)  # MPICH's launcher drops what it has not read yet


def _print_error(error: BaseException) -> None:
    _write_stderr(f"{type(error).__name__}: {one_line(error)}\n")


def _write_stderr(text: str) -> None:
    """Write to stderr, or to the original stderr if a StringIO has replaced it.

    torch.distributed does that while an excepthook runs, and the text would be lost at the exit.
    """
    flush()
    out = sys.__stderr__ if isinstance(sys.stderr, io.StringIO) else sys.stderr
    with contextlib.redirect_stderr(out), ignoring_write_errors("stderr"):
        sys.stderr.write(text)
