"""Running a command on all ranks.

At its end rank 0 prints at most one line, and every rank returns the same exit code.
"""

from __future__ import annotations

import signal
import sys
from collections.abc import Callable, Sequence
from typing import Any

from hpcai.comm.communicator import Communicator
from hpcai.comm.jobs import ending, job
from hpcai.comm.launch import identity, mismatch
from hpcai.comm.launch.launcher import launch
from hpcai.common import commands, importing
from hpcai.common.arguments import ENCRYPT
from hpcai.common.output import ignoring_write_errors
from hpcai.common.text import one_line
from hpcai.errors import HpcaiError, Preempted, RankFailed, RankMismatch, StallError

Arguments = Sequence[str]


def asks_help(arguments: Arguments) -> bool:
    """Return whether the arguments ask for help."""
    return bool({"-h", "--help", "--help-all"} & {*arguments})


def run_main(
    program: str,
    arguments: Arguments | None,
    work: Callable[[Communicator, Arguments], object],
    print_info: Callable[[Arguments], object],
    is_info_request: Callable[[Arguments], bool] = asks_help,
    comm: Any = None,
) -> int:
    """Run `work` on all ranks, and return the exit code, which is the same on all ranks.

    Args:
        program: the command's name in messages.
        arguments: the command line; None means sys.argv[1:].
        work: the command itself.
        print_info: prints information such as the help. It runs on rank 0, without MPI.
        is_info_request: whether the arguments ask for `print_info` instead of `work`.
        comm: the ranks, as for `job.default`.
    """
    sys.dont_write_bytecode |= not importing.writes_bytecode()
    argv = sys.argv[1:] if arguments is None else arguments
    with ignoring_write_errors("stderr"):
        try:
            if is_info_request(argv):
                if launch().rank == 0:
                    print_info(argv)
                return 0
            # on each rank, since the parsed options already travel between the ranks
            identity.ask(ENCRYPT in argv)
            ranks = job.default(comm)
        except (HpcaiError, OSError) as error:
            is_everywhere = getattr(error, "everywhere", False)
            if comm is not None or mismatch.takes_turn(launch(), is_everywhere):
                print(f"{program}: error: {one_line(error)}", file=sys.stderr, flush=True)
            return ending.exit_code(error)
        hosted = ranks if job.is_guest(ranks) else None
        return run_command(program, lambda: work(ranks, argv), hosted)


def run_command(
    program: str, work: Callable[[], object], hosted: Communicator | None = None
) -> int:
    """Call `work` and return the exit code.

    If it ends early, rank 0 prints the program's name and the reason.

    hosted: the ranks, if they belong to a host program that continues afterwards.
    """
    try:
        work()
    except Preempted as preempted:
        return _end(hosted, preempted.exit_code, f"{program}: {preempted}")
    except (HpcaiError, OSError, MemoryError) as error:
        _raise_unless_on_all_ranks(error, hosted)
        code = getattr(error, "exit_code", 1)
        try:
            return _end(hosted, code, f"{program}: error: {one_line(error)}", failed=True)
        except RankMismatch:
            raise error from None
    return _end(hosted, 0)


def _raise_unless_on_all_ranks(
    error: HpcaiError | OSError | MemoryError, hosted: Communicator | None
) -> None:
    """Return if all ranks have the error.

    Raise an error that only some ranks have; the excepthook then ends the job.
    """
    if isinstance(error, MemoryError):
        # so that the excepthook prints one line, not a traceback
        error = HpcaiError(one_line(error))
    if isinstance(error, (StallError, RankFailed)):
        raise error  # asking the other ranks would mean waiting for them again
    if ending.survives_failures():
        return  # the other ranks are asked at the end
    try:
        (hosted or job.init()).leave()
    except HpcaiError:
        raise error from None


def _end(hosted: Communicator | None, code: int, text: str = "", failed: bool = False) -> int:
    """Print the text on rank 0 of the surviving ranks, prepare the exit, and return `code`.

    Args:
        hosted: as for `run_command`.
        failed: as for `ending.end`.
    """
    if text and (hosted or job.init()).rank == 0:
        print(text, file=sys.stderr, flush=True)
    if hosted is not None:
        return code
    for number in (signal.SIGUSR1, signal.SIGTERM):
        signal.signal(number, signal.SIG_IGN)  # it is too late to react to a signal
    if (rank_exit := ending.rank_exit()) is not None and not commands.is_called_by_script():
        rank_exit.limit()  # a command's ranks end together, but a script may work on
    return ending.end(code, failed)
