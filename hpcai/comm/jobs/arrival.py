"""Deadlines for ranks to reach `hpcai.init`, with advice on why some may be missing.

Once MPI_Init has returned, the other ranks' processes exist (job.py has its deadline).
They cannot be queried: their program might mistake the query for one of its own messages.
"""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

from hpcai.comm.checking import checks
from hpcai.comm.launch.launcher import launch
from hpcai.comm.launch.naming import rank_ranges
from hpcai.comm.transport.mpi import deadlines, ulfm
from hpcai.comm.watchdog import timeouts
from hpcai.common import log
from hpcai.common.text import counted
from hpcai.errors import RankFailed, RanksLost, UsageError

if TYPE_CHECKING:
    from hpcai.comm.launch.programs import Program

EARLY_WARNING_S = 5.0
"""Seconds before the warning, if this rank is probably waiting for another program."""

STAGGERED_RANKS = 5
"""This many ranks after the first each get their own second in which to print."""

SIZES_ADVICE = "set HPCAI_PROGRAM_SIZES to the number of ranks of each program, such as 1,10"


def of_mpi() -> contextlib.AbstractContextManager[None]:
    """Return a context for MPI_Init that warns of a long wait. Either of two ranks may be late."""
    launched = launch()
    if launched.size == 1 or launched.rank not in (0, launched.size - 1) or log.is_silent():
        return contextlib.nullcontext()
    warning = (
        f"hpcai: rank {launched.rank} has waited {timeouts.WARNING_S:g} s for MPI to start on all "
        "ranks. Some may still import their packages, which hpcai stage speeds up, or be frozen, "
        "or run a program without MPI.\n"
    )
    return deadlines.warning_after(timeouts.WARNING_S, warning)


def of_job(MPI: Any) -> contextlib.AbstractContextManager[None]:
    """Return the deadline for all ranks of the job to call `hpcai.init()`."""
    world = MPI.COMM_WORLD
    found: list[Program] = []
    # Only ranks that may print look for programs, so that the rest start faster.
    if world.size > 1 and (world.rank < 2 or world.Get_attr(MPI.APPNUM)):
        from hpcai.comm.transport.mpi import programs

        with contextlib.suppress(UsageError):
            found = programs.visible(MPI) or []
    has_several = len(found) > 1
    if has_several:
        listed = "; ".join(
            f"{rank_ranges(ranks)}: {name or 'a program'}"
            for name, ranks in found[: checks.MAX_NAMED_RANKS]
        )
        advice = (
            f"The job has {len(found)} programs ({listed}); for this program's ranks alone call "
            "hpcai.init(program=NAME)"
        )
    else:
        advice = "If they run another program, call hpcai.init(program=NAME) or hpcai.init(comm)"
    rank = world.rank
    print_order = next((rank - ranks[0] for _, ranks in found if rank in ranks), rank)
    return _deadline(
        MPI, print_order, world.size, "hpcai.init()", "the job", advice, early=has_several
    )


def of_program(MPI: Any, program: Program, name: str) -> contextlib.AbstractContextManager[None]:
    """Return the deadline for the ranks of this program to call `hpcai.init(program=...)`."""
    by_name = launch().name == "srun" and len(program.ranks) == MPI.COMM_WORLD.size
    if by_name:
        scope = "the job"
        advice = f"srun does not tell programs apart: call it in all programs, or {SIZES_ADVICE}"
    else:
        scope = "this program"
        advice = "Each of them must call it"
    print_order = program.ranks.index(MPI.COMM_WORLD.rank)
    call = f"hpcai.init(program={name!r})"
    return _deadline(MPI, print_order, len(program.ranks), call, scope, advice, early=by_name)


def of_communicator(MPI: Any, comm: Any) -> contextlib.AbstractContextManager[None]:
    """Return the deadline for the ranks of this mpi4py communicator to call `hpcai.init(comm)`."""
    advice = (
        "Each of them must call it, in the same order as its other collectives on that communicator"
    )
    return _deadline(MPI, comm.rank, comm.size, "hpcai.init(comm)", "the communicator", advice)


def of_programs(MPI: Any) -> contextlib.AbstractContextManager[None]:
    """Return the deadline for learning the job's programs from other ranks."""
    world = MPI.COMM_WORLD
    advice = f"The launcher does not show the job's programs on this node: {SIZES_ADVICE}"
    call = "hpcai.init(program=...)"
    return _deadline(MPI, world.rank, world.size, call, "the job", advice, early=True)


def delay_s(print_order: int) -> int:
    """Return how much longer than the first rank this one waits before it reports missing ranks.

    print_order: this rank's index among the awaited ranks.

    The report ends the job. The first ranks may be the missing ones, with their whole node. Then
    only one rank of each other node prints.
    """
    if print_order > STAGGERED_RANKS and launch().local_rank:
        return 2 * STAGGERED_RANKS
    return min(print_order, STAGGERED_RANKS)


@contextlib.contextmanager
def _deadline(
    MPI: Any, print_order: int, size: int, call: str, scope: str, advice: str, early: bool = False
) -> Iterator[None]:
    """Warn if the body takes long, and end the process at the timeout.

    Args:
        print_order: this rank's index among the `size` awaited ranks. Later ranks wait longer, so
            that normally one rank prints. The first may be the absent one, so the second warns too.
        call, scope, advice: parts of the messages.
        early: whether to warn after only EARLY_WARNING_S.
    """
    if size == 1:
        yield
        return
    limit_s = max(deadlines.MIN_START_TIMEOUT_S, timeouts.timeout_s())
    rank = MPI.COMM_WORLD.rank
    warning_s = EARLY_WARNING_S if early else max(EARLY_WARNING_S, timeouts.warning_s())
    awaited = f"for the {counted(size, 'rank')} of {scope}"
    warning = (
        f"rank {rank} has waited {warning_s:g} s in {call} {awaited}. {advice}. The job ends after "
        f"{limit_s:g} s."
    )
    error = (
        f"[rank {rank}] StallError: {call} waited {limit_s:g} s {awaited}. They are there and have "
        f"started MPI, but on some of them the program never called hpcai.init. {advice}; "
        "$HPCAI_TIMEOUT_S sets the limit\n"
    )
    timer = threading.Timer(warning_s, log.notice, [warning])
    timer.daemon = True
    timer.name = "hpcai warn"
    if print_order < 2:
        timer.start()
    exit_code = RanksLost.exit_code if ulfm.enabled() else 1
    try:
        with deadlines.deadline(limit_s + delay_s(print_order), exit_code, error):
            yield
    except (MPI.Exception, RankFailed) as failure:
        is_failure = isinstance(failure, RankFailed) or ulfm.is_failure(MPI, failure)
        if not (is_failure and ulfm.enabled()):
            raise
        raise RanksLost(
            f"another rank failed while rank {rank} waited in {call}; start the job again"
        ) from None
    finally:
        timer.cancel()
