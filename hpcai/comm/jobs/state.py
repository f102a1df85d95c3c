"""What this process knows of its job. The start writes it, and the end of a rank reads it."""

from __future__ import annotations

import weakref
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from hpcai.comm.communicator import Communicator
    from hpcai.comm.jobs.rank_exit import RankExit
    from hpcai.comm.launch.programs import Program


class JobState:
    """The state of this process's job; MPI allows one job per process."""

    world: Communicator | None = None
    """The communicator of all ranks, once `job.init` or `elastic.join` has made it."""
    replaced = False
    """Whether `world` has replaced MPI's initial communicator, because ranks failed or may fail."""
    released = False
    """Whether this rank joined later, and the original ranks continue without it."""
    rank_exit: RankExit | None = None
    """The wait for the other ranks at the end; None if there are none, or if they may fail."""
    program = ""
    """The name of this process's program, whose ranks are `world`."""
    has_other_programs = False
    """Whether the job has ranks outside `world`."""
    programs: list[Program] | None = None
    """The job's programs, once they are known."""
    first_guest: Communicator | None = None
    """The result of the first `init(comm)`."""
    has_several_guests = False
    """Whether a later `init(comm)` had another communicator."""
    loading_s: float | None = None
    """See `job.loading_s`."""
    aborts = False
    """Whether an uncaught error aborts the job."""
    failure_code = 1
    """See `ending.replace_failure_code`."""
    placed = False
    """Whether `start.place` has set the threads."""
    prepared = False
    """Whether `start.prepare_process` has run."""


this_job = JobState()

guest_families: list[weakref.ref[weakref.WeakSet[Communicator]]] = []
"""For each `hpcai.init(comm)`, its result and all communicators that were split from it.

The references are weak, so that a host program can free its communicators.
"""
