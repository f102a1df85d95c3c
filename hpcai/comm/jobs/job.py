"""`hpcai.init`, and what other packages ask about the job.

start.py         starts MPI, and makes the communicator of all ranks
guest.py         makes one on a host program's communicator instead
ending.py        who prints an uncaught error, and how the rank then ends
rank_exit.py     a rank's wait for the others at its end
rank_failure.py  how ranks continue without a failed peer
elastic.py       ranks that join later
"""

from __future__ import annotations

import os
import threading
from collections.abc import Callable
from typing import Any

from hpcai.comm.communicator import Communicator
from hpcai.comm.jobs import ending, start
from hpcai.comm.jobs.state import guest_families, this_job
from hpcai.comm.launch import identity, without_mpi
from hpcai.comm.launch.launcher import Launch, launch
from hpcai.comm.transport.mpi import handles
from hpcai.errors import RanksLost, UsageError

_starting = threading.RLock()

first_guest_listeners: list[Callable[[], object]] = []
"""Functions that `init(comm)` calls while the program has passed only one communicator."""


def init(comm: Any = None, *, program: str | None = None, encrypt: bool = False) -> Communicator:
    """Start MPI unless it is running, and return a communicator.

    It has all ranks of the job, or the ranks of `comm`, or those of this `program`.

    From here on an uncaught exception ends the job on all ranks, with a traceback that names its
    rank. A rank that ends while others wait for it in a collective causes an error on them. numpy's
    BLAS, OpenMP and PyTorch use this rank's share of the cores, unless the program or a variable
    such as OMP_NUM_THREADS has set their threads. A later call with the same argument returns the
    same communicator.

    Args:
        comm: a communicator of mpi4py or petsc4py, a Fortran handle (int) or a C handle
            (ctypes.c_void_p). Only its ranks call, and the program may use, and free, `comm` as
            before. A process may have several. If the program has started MPI, hpcai does not end
            MPI.
        program: a name for this process's program in a job of several, as in `mpirun -n 1 python
            a.py : -n 8 ./solver`. Only this program's ranks call, and from then on `hpcai.init()`
            returns their communicator too. Ranks that give different names get different
            communicators. Default: $HPCAI_PROGRAM.
        encrypt: whether all messages of this process's communicators travel over TLS 1.3. All ranks
            ask for it in their first call. HPCAI_ENCRYPT=1 does the same. The job's key is in the
            file $HPCAI_JOB_KEY_FILE, by default in ~/.config/hpcai/job.key, which the first job
            makes.
    Returns: the communicator; it has one rank without a launcher. It belongs to the thread that
        called first. Processes that a rank forks are not ranks: their calls raise UsageError.
    Raises: LaunchError if there is no MPI library, or if the launcher started N independent
        single-rank processes, as happens when it belongs to another MPI than mpi4py's library, or
        is torchrun; UsageError if an argument or an HPCAI_ variable is invalid.
    """
    if encrypt is not False:
        identity.ask(encrypt)
    if comm is not None:
        if program is not None:
            raise UsageError(
                "hpcai.init expected comm or program, got both; comm alone says which ranks take "
                "part"
            )
        communicator = default(comm)
        if communicator is not comm:
            _record_guest(communicator)
        return communicator
    if program is not None and not (isinstance(program, str) and program):
        raise UsageError(f'program is {program!r}; expected a name, such as "learner"')
    if this_job.world is None:
        with _starting, ending.reporting_failed_start(RanksLost):
            name = program or os.environ.get("HPCAI_PROGRAM", "")
            this_job.world = this_job.world or start.make_world(name)
    if program is not None and program != this_job.program:
        if this_job.program:
            earlier = f"hpcai.init(program={this_job.program!r})"
        else:
            earlier = "hpcai.init() for all ranks of the job"
        raise UsageError(
            f"hpcai.init(program={program!r}) after {earlier}; a process has one program: name it "
            "in the first call"
        )
    return this_job.world


def _record_guest(comm: Communicator) -> None:
    """Record the result of `init(comm)`, which `default` returns while it is the only one."""
    this_job.first_guest = this_job.first_guest or comm
    if comm is not this_job.first_guest:
        this_job.has_several_guests = True
    if not this_job.has_several_guests:
        for listener in first_guest_listeners:
            listener()


def default(comm: Any = None) -> Communicator:
    """Return the communicator for the argument `comm` of a function such as `fit`.

    Collective when it is first made.

    None means `init()`, unless the program has only called `init(comm)`: then it means that
    communicator.

    Raises: UsageError if `comm` is not a communicator, or if it is None and the program has passed
        several to `init`; LaunchError, as `checked`.
    """
    return checked(chosen(comm))


def chosen(comm: Any = None) -> Communicator:
    """As `default`, for PyTorch's backend, which leaves a group beyond MPI's ranks to Gloo."""
    if isinstance(comm, Communicator):
        return comm
    if comm is None:
        if (
            this_job.world is not None
            or os.environ.get("HPCAI_PROGRAM")
            or this_job.first_guest is None
        ):
            return init()
        if this_job.has_several_guests:
            raise UsageError(
                "expected comm=, since the program has called hpcai.init(comm) with several "
                "communicators"
            )
        return this_job.first_guest
    if not handles.is_communicator(comm):
        advice = ""
        if isinstance(comm, str):
            advice = f"; for a program's name write hpcai.init(program={comm!r})"
        raise UsageError(
            f"comm is {type(comm).__name__}; expected an hpcai.Communicator, "
            f"{handles.EXPECTED}{advice}"
        )
    from hpcai.comm.jobs import guest  # here, since most jobs have no host program

    return guest.communicator_on(comm)


def checked(comm: Communicator) -> Communicator:
    """Return the communicator.

    Raises: LaunchError if it is a world of one, and PyTorch has made a larger group since `init`.
    """
    if comm is this_job.world and not this_job.aborts:
        without_mpi.refuse()
    return comm


def is_part() -> bool:
    """Return whether the program has asked for only a part of the launcher's ranks.

    It does not start MPI.
    """
    if this_job.world is not None:
        return this_job.has_other_programs
    has_one_guest = this_job.first_guest is not None and not this_job.has_several_guests
    return has_one_guest or bool(os.environ.get("HPCAI_PROGRAM"))


def position() -> Launch:
    """Return `launch()` with the job's true size.

    It starts MPI only if the launcher does not state the size, as PALS may not.

    Raises: LaunchError and UsageError, as `hpcai.init`.
    """
    if not launch().knows_size:
        start.start_mpi()
    return launch()


def loading_s() -> float | None:
    """Return the seconds from this process's creation until it started MPI; None if unknown."""
    return this_job.loading_s


def has_all(comm: Any) -> bool:
    """Return whether this communicator has all ranks of the job."""
    if not isinstance(comm, Communicator) or is_guest(comm):
        return False
    return this_job.world is None or comm.size >= this_job.world.size


def is_guest(comm: Communicator) -> bool:
    """Return whether `init(comm)` returned this communicator, or the one that it was split from."""
    return any(family() is comm.family for family in guest_families)
