"""A command on all ranks, from its arguments to its exit code."""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence

from hpcai.comm import job
from hpcai.comm.communicator import Communicator
from hpcai.comm.ending import ending
from hpcai.comm.launch.launcher import launch
from hpcai.core.output import unfailing
from hpcai.errors import HpcaiError, one_line

Arguments = Sequence[str]


def asks_help(arguments: Arguments) -> bool:
    """Return whether the arguments ask for help."""
    return bool({"-h", "--help"} & {*arguments})


def command(
    program: str,
    arguments: Arguments | None,
    work: Callable[[Communicator, Arguments], object],
    tell: Callable[[Arguments], object],
    asks_only: Callable[[Arguments], bool] = asks_help,
) -> int:
    """Do `work` on all ranks, and return the exit code, the same on all ranks.

    arguments: None: those of the command line. tell: answers on rank 0, without MPI, arguments that only ask something.
    """
    given = sys.argv[1:] if arguments is None else arguments
    with unfailing("stderr"):
        try:
            if asks_only(given):
                if launch().rank == 0:
                    tell(given)
                return 0
            comm = job.init()
        except (HpcaiError, OSError) as error:
            print(f"{program}: error: {one_line(error)}", file=sys.stderr, flush=True)
            return job.exit_code(error)
        return ending(program, lambda: work(comm, given))
