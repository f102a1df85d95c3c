"""Ends a rank's program as torchrun would.

Its threads and exit functions finish. Then a crash ends all ranks; after any other end the rank
waits for them (comm/jobs/rank_exit.py).
"""

from __future__ import annotations

import atexit
import contextlib
import functools
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any, NoReturn

from torch.multiprocessing.spawn import ProcessExitedException

from hpcai.comm import ended_peers, job, library, rank_exit, signal_log, stacks
from hpcai.comm import ending as job_ending
from hpcai.common import patches
from hpcai.common.output import flush
from hpcai.errors import HpcaiError
from hpcai.run.queue.signals import REQUEUE

OTHER_RANKS_GRACE_S = 5.0
"""How long the other ranks may go on after this rank's program has crashed."""

CLEANUP_GRACE_S = 30.0
"""How long a program's threads and exit functions may run after an uncaught exception."""

_exit = os._exit

before_immediate_exit = list[Callable[[int], None]]()
"""They get the code of a program's `os._exit`, unless that raises ImmediateExit."""


class ImmediateExit(BaseException):
    """`os._exit` in a function that stands for a process of its own."""

    def __init__(self, code: int):
        super().__init__(code)
        self.code = code


class _Ending:
    """The state of this rank's end.

    Attributes:
        pid: the rank's process; forked children end as usual.
        crash_code: the exit code after an uncaught exception; else 0.
        has_failed: whether the program has ended by an error, or with another code than 0.
        in_worker: whether `os._exit` ends only a spawned function.
        finished: set after the program's exit functions.
        release: if other ranks wait for this rank's orders, the function that ends them.
        exit_functions: those that the program itself has registered, not a library.
        deferred: the exit or error of a program whose caller may have caught it.
        at_end: see `supervised`.
    """

    def __init__(self) -> None:
        self.pid = 0
        self.crash_code = 0
        self.has_failed = False
        self.in_worker = False
        self.finished = threading.Event()
        self.release: Callable[[], object] | None = None
        self.exit_functions: list[Callable[..., Any]] = []
        self.deferred: BaseException | None = None
        self.at_end: Callable[[bool], None] | None = None


_ending = _Ending()


@contextlib.contextmanager
def supervised(
    at_end: Callable[[bool], None] | None = None, may_go_on: bool = False
) -> Iterator[None]:
    """Run the program within this context, after MPI has started.

    at_end: is called however the program ends, with whether it has failed.
    may_go_on: whether the caller may catch the program's exit or error. Then the rank's end begins
        only with that of its process.
    """
    _ending.pid = os.getpid()
    _ending.deferred = None
    _ending.has_failed = False
    _ending.at_end = at_end
    _take_over_mpi_lifecycle()
    atexit.register(_finish)  # runs after the program's exit functions, and before hpcai's
    patches.apply("exit functions", register=_recording_register)
    sys.excepthook = _main_excepthook(sys.excepthook)
    threading.excepthook = _thread_excepthook(threading.excepthook)
    patches.apply(
        "immediate exit",
        _exit=lambda _: _exit_immediately,
        execv=_as_child,
        execve=_as_child,
    )
    try:
        yield
    except BaseException as error:  # the program may have replaced sys.excepthook
        _ending.has_failed = not isinstance(error, SystemExit) or exit_code(error) != 0
        if may_go_on:
            _ending.deferred = error
        else:
            _begin_end(error)
        raise


def _begin_end(error: BaseException) -> None:
    """Limit the time for which the other ranks go on, after the program's exit or error."""
    if isinstance(error, SystemExit):
        _note_exit(exit_code(error))
        return
    _note_exit(requested_code(error))
    code = job_ending.code_of_uncaught(error)
    if (own_exit := job_ending.rank_exit()) is None or not rank_exit.is_early_end(error):
        _abort_after_program(code)
    else:
        own_exit.fail(code)


def exit_code(stop: SystemExit) -> int:
    """Return the exit code of a process that ends by this exception."""
    if stop.code is None:
        return 0
    return stop.code % 256 if isinstance(stop.code, int) else 1


def is_installed(path: str) -> bool:
    """Return whether a file belongs to the standard library or to an installed package."""
    return "site-packages" in path or "dist-packages" in path or path.startswith(stacks.LIBRARY)


def set_release(release: Callable[[], object] | None) -> None:
    """Declare that other ranks wait for this rank until `release` ends them, after its program.

    None: they wait no longer.
    """
    _ending.release = release


@contextlib.contextmanager
def in_worker() -> Iterator[None]:
    """Make `os._exit` raise ImmediateExit within this context."""
    was_in_worker = _ending.in_worker
    _ending.in_worker = True
    try:
        yield
    finally:
        _ending.in_worker = was_in_worker


def skip_rest_of_program(code: int = 0) -> NoReturn:
    """End this rank with this exit code, once the other ranks have ended.

    Of the exit functions only the libraries' run: the program's would undo the parent's work.
    """
    _note_exit(code)
    for function in _ending.exit_functions:
        atexit.unregister(function)
    atexit._run_exitfuncs()
    flush()
    rank_exit.exit_after_finalize(code)


def end_after(error: BaseException) -> None:
    """End this rank as `skip_rest_of_program` does, unless the error is a crash."""
    if isinstance(error, SystemExit):
        skip_rest_of_program(exit_code(error))
    if (own_exit := job_ending.rank_exit()) is not None and rank_exit.is_early_end(error):
        skip_rest_of_program(job_ending.fail(own_exit, error))


def abort(code: int, reason: str) -> NoReturn:
    """Print the reason, and end all ranks with this exit code."""
    flush()
    os.write(2, f"hpcai.torch: {reason}\n".encode())
    time.sleep(0.2)  # MPICH's launcher drops what it has not read yet
    _abort_job(code)


def exit_alone(code: int) -> NoReturn:
    """End a job of one rank at once, from any thread, without MPI's message of an abort."""
    flush()
    _exit(code)


def start_timer(seconds: float, function: Callable[..., object], *args: Any) -> threading.Timer:
    """Call the function after this time on a thread that does not keep the process alive."""
    timer = threading.Timer(seconds, function, args)
    timer.name = "hpcai watch end"
    timer.daemon = True
    timer.start()
    return timer


def _abort_job(code: int) -> NoReturn:
    job_ending.abort(code)
    time.sleep(CLEANUP_GRACE_S)  # MPI_Abort may return before the launcher ends this process
    _exit(code)


def _recording_register(register: Callable[..., Any]) -> Callable[..., Any]:
    """Return `atexit.register`, extended to record the program's own exit functions."""

    def record_and_register(function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        caller = _globals_of_caller()
        package = caller.get("__name__", "").partition(".")[0]
        is_library = package == "hpcai" or is_installed(caller.get("__file__") or "")
        if package == "__main__" or not is_library:
            _ending.exit_functions.append(function)
        return register(function, *args, **kwargs)

    return record_and_register


def _globals_of_caller() -> dict[str, Any]:
    """Return the globals of the calling function's caller. An exit function has no caller."""
    caller = sys._getframe(1).f_back
    return caller.f_globals if caller else {}


def _has_other_ranks() -> bool:
    """Return whether this process is a rank whose failure must end other ranks."""
    if os.getpid() != _ending.pid or job_ending.survives_failures():
        return False
    return job.init().size > 1 or job.is_part()


def _take_over_mpi_lifecycle() -> None:
    """Make the program's MPI.Init and MPI.Finalize no-ops: MPI runs before and after it."""
    MPI = library.load()
    patches.apply(
        "MPI's start and end",
        Init=lambda _: lambda: None,
        Init_thread=lambda _: lambda required=MPI.THREAD_MULTIPLE: MPI.Query_thread(),
        Finalize=lambda _: lambda: None,
    )


def _finish() -> None:
    """Restore mpi4py's functions after the program's exit functions, and end the other ranks.

    After an uncaught exception abort the job; else release the ranks that wait for orders.
    """
    if os.getpid() != _ending.pid:
        return
    patches.undo("MPI's start and end")
    if _ending.at_end is not None:
        _ending.at_end(_ending.has_failed)
    _ending.finished.set()
    if _ending.crash_code:
        flush()
        _abort_job(_ending.crash_code)
    if _ending.deferred is not None:
        _begin_end(_ending.deferred)
    if _ending.release is not None:
        with contextlib.suppress(HpcaiError):  # a signal may have ended those ranks
            _ending.release()


def requested_code(error: BaseException) -> int:
    """Return REQUEUE if the error says that a spawned function has exited with it; else 0."""
    is_exit = isinstance(error, ProcessExitedException)
    return REQUEUE if is_exit and getattr(error, "exit_code", 0) == REQUEUE else 0


def _note_exit(code: int) -> None:
    """Limit the time for which the other ranks go on, unless the exit code is 0."""
    if not code or ended_peers.state.has_failed:
        return
    if (own_exit := job_ending.rank_exit()) is None:
        _abort_after_program(code)
    else:
        own_exit.exit_with(code)


def _abort_after_program(code: int) -> None:
    """Abort the job if it still runs OTHER_RANKS_GRACE_S after the program's exit functions."""

    def wait_and_abort() -> None:
        _ending.finished.wait()
        time.sleep(OTHER_RANKS_GRACE_S)
        if not library.load().Is_finalized():
            abort(code, f"rank {job.init().rank} has ended with exit code {code}, so all ranks end")

    if _has_other_ranks():
        start_timer(0.0, wait_and_abort)


def _main_excepthook(end_job: Callable[..., Any]) -> Callable[..., None]:
    """Return an excepthook that prints at once, but ends the job after the program's cleanup."""

    def on_error(kind: type[BaseException], error: BaseException, trace: Any) -> None:
        """Report the error, and abort after CLEANUP_GRACE_S unless `_finish` does so earlier.

        Errors that are no crash, hpcai's own, and those of a lone rank go to `end_job` at once.
        """
        is_early_end = job_ending.rank_exit() is not None and rank_exit.is_early_end(error)
        if is_early_end or job_ending.wraps_preemption(error):
            end_job(kind, error, trace)
            return
        if isinstance(error, (HpcaiError, KeyboardInterrupt)) or not _has_other_ranks():
            if isinstance(error, HpcaiError) and _ending.release is not None:
                error.everywhere = False
            _ending.release = None
            end_job(kind, error, trace)
            return
        rank = job.init().rank
        job_ending.report(error, trace, rank, f"rank {rank}")
        _ending.crash_code = requested_code(error) or 1
        reason = (
            f"rank {rank} has not ended {CLEANUP_GRACE_S:g} s after its error, so all ranks end"
        )
        start_timer(CLEANUP_GRACE_S, abort, _ending.crash_code, reason)

    return on_error


def _thread_excepthook(end_job: Callable[..., Any]) -> Callable[..., None]:
    """Return a thread excepthook under which only hpcai's own threads end the job by failing."""

    def on_error(args: threading.ExceptHookArgs) -> None:
        if args.thread is not None and args.thread.name.startswith("hpcai"):
            end_job(args)
        else:
            threading.__excepthook__(args)

    return on_error


def _exit_immediately(status: int) -> None:
    """Replace `os._exit`.

    A launcher treats a rank that exits without MPI_Finalize as failed, and kills the others.
    """
    is_from_hpcai = _globals_of_caller().get("__name__", "").startswith("hpcai.")
    if not (is_from_hpcai or (_ending.in_worker and _is_main_thread_of_rank())):
        for function in before_immediate_exit:
            function(status)
    if _is_main_thread_of_rank() and not is_from_hpcai:
        _exit_as_rank(status)
    _exit(status)


def _is_main_thread_of_rank() -> bool:
    return os.getpid() == _ending.pid and threading.current_thread() is threading.main_thread()


def _exit_as_rank(status: int) -> None:
    if _ending.in_worker:
        raise ImmediateExit(status)
    if not _ending.finished.is_set() and not job_ending.survives_failures():
        _exit_with_others(status % 256)
    _exit(status)


def _as_child(execute: Callable[..., NoReturn]) -> Callable[..., None]:
    """Wrap `os.execv` or `os.execve`, so that the rank runs the new program and then exits.

    A rank that is replaced never finalizes MPI: the launcher would kill all ranks when the first
    has ended, and MPICH's would report success. Nor can it finalize first, since that waits for the
    other ranks, which may be waiting for the new program.
    """

    @functools.wraps(execute)
    def run_and_exit(path: Any, argv: Any, *env: Any, **named: Any) -> None:
        is_rank = os.getpid() == _ending.pid and not _ending.finished.is_set()
        if not is_rank or (job_ending.survives_failures() and not _ending.in_worker):
            execute(path, argv, *env, **named)
        if not _is_main_thread_of_rank():
            abort(1, "expected os.exec on the main thread, got it on another: use subprocess.run")
        _exit_as_rank(_run_child(path, argv, *env, **named))

    return run_and_exit


def _run_child(path: Any, argv: Any, env: Any = None) -> int:
    """Run a program, and return its exit code as a shell would.

    Raises: OSError as `os.execve` does, after which `os.execvp` tries the next directory of PATH.
    """
    path = f"/proc/self/fd/{path}" if isinstance(path, int) else os.path.abspath(path)
    child = subprocess.Popen(argv, executable=path, env=env, close_fds=False)
    for number in (signal.SIGINT, *signal_log.PREEMPTING):
        signal.signal(number, signal.SIG_IGN)  # MPI's launchers send these to the child too
    code = child.wait()
    return code if code >= 0 else 128 - code


def _exit_with_others(code: int) -> None:
    """Exit without the program's cleanup, once the other ranks have ended.

    With a code other than 0 the rank counts as failed, and waits only for ranks that may be saving.
    """
    signal_log.wait_for_lines()
    _ending.has_failed = code != 0
    if code:
        if (own_exit := job_ending.rank_exit()) is None:
            return
        own_exit.exit_with(code)
        own_exit.fail(code)
    _finish()
    try:
        job_ending.wait_for_others()
    except HpcaiError as error:
        abort(1, str(error))
    library.load().Finalize()
    rank_exit.exit_after_finalize(code)
