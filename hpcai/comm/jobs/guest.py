"""Communicators on an MPI communicator of a host program: `hpcai.init(comm)`.

hpcai works on a duplicate, so that its messages never meet the host's. MPI keeps the result as an
attribute of the host's communicator until the host frees that. The host decides when its ranks end,
so at its end a rank waits only for the receivers of its sends. It tells its neighbors' watchdogs
(watchdog/watch.py), which end a wait for it early.
"""

from __future__ import annotations

import contextlib
import functools
import operator
import secrets
import weakref
from typing import Any

from hpcai.comm.base import rank_lists
from hpcai.comm.calls import unreceived
from hpcai.comm.communicator import Communicator
from hpcai.comm.jobs import arrival, ending, start
from hpcai.comm.jobs.state import guest_families, this_job
from hpcai.comm.launch import visible_gpus, without_mpi
from hpcai.comm.transport.mpi import handles, library, ulfm
from hpcai.comm.transport.mpi.freeing import DroppedCommunicators
from hpcai.comm.transport.mpi.transport import first_transport
from hpcai.comm.watchdog import stacks, streams, timeouts, watch
from hpcai.comm.watchdog.answers import SILENT_HOST, UNASKED, detail
from hpcai.errors import HpcaiError, RankFailed, RanksLost, UsageError

ENDED = "after MPI_Finalize or the end of this rank's program: call it earlier"
"""The reason for refusing calls after the host has ended."""

_dropped = DroppedCommunicators()
_PROCESS = secrets.randbits(60)
"""Identifies this process on all communicators, also on those that join several jobs."""


def communicator_on(handle: Any) -> Communicator:
    """Return hpcai's communicator on a host's, in any form that `hpcai.init` takes.

    Collective when it is first made.
    """
    try:
        mpi_comm = handles.intracommunicator(handle)
    except UsageError:
        if not this_job.aborts:
            MPI = library.load()
            if MPI.COMM_WORLD.size > 1:
                # else this rank waits in MPI_Finalize forever
                ending.install_guest_hooks(MPI.COMM_WORLD.rank)
        raise
    return known(mpi_comm) or _start(mpi_comm)


def _start(mpi_comm: Any) -> Communicator:
    """Return a new communicator on a host program's mpi4py communicator. Collective over it."""
    start.check_environment()
    visible_gpus.warn_of_earlier_changes()
    MPI = library.load()
    start.adopt_world(MPI)
    if mpi_comm != MPI.COMM_SELF:
        without_mpi.refuse()
    with ending.reporting_failed_start(RanksLost), arrival.of_communicator(MPI, mpi_comm):
        start.place(MPI, mpi_comm)
        comm = make(mpi_comm)
    if not this_job.aborts and max(comm.size, MPI.COMM_WORLD.size) > 1:
        ending.install_guest_hooks(comm.rank)
    start.prepare_process(comm)
    return comm


def known(mpi_comm: Any) -> Communicator | None:
    """Return the result of an earlier `make` for this mpi4py communicator, or None."""
    return mpi_comm.Get_attr(_keyval())


def make(mpi_comm: Any) -> Communicator:
    """Return a new communicator of the ranks of this mpi4py communicator.

    Collective over these ranks alone.

    Raises: RankFailed if the launcher lets ranks survive failures, and one of them has failed.
    """
    MPI = library.load()
    try:
        transport = first_transport(MPI.Intracomm(mpi_comm).Dup())
    except MPI.Exception as error:
        if not ulfm.is_failure(MPI, error):
            raise
        raise RankFailed(
            "ranks of the communicator given to hpcai.init are not there: their processes have "
            "ended"
        ) from None
    transport.family.serve_host()
    world_rank = rank_lists.single(MPI.COMM_WORLD.rank)
    job_ranks = transport.allreduce_object(world_rank, rank_lists.joined)
    if not ulfm.enabled():
        processes_digest = transport.allreduce_object(_PROCESS, operator.xor)
        _dropped.free(transport)
        _dropped.watch(
            transport.family, processes_digest, transport.size, transport.freeing_family()
        )
    # A random path tells this communicator from the host's others in the watchdog's answers.
    path = transport.broadcast_object(secrets.randbits(40))
    comm = Communicator(transport)
    comm.path = (path,)
    comm.program_mpi = mpi_comm
    timeouts.start_guest_watchdog(comm, job_ranks)
    alive = [family for family in guest_families if family() is not None]
    guest_families[:] = [*alive, weakref.ref(comm.family)]
    mpi_comm.Set_attr(_keyval(), comm)
    return comm


@functools.cache
def _keyval() -> int:
    """Return the key of the MPI attribute that holds hpcai's communicator.

    The first call also registers `_end` for the start of MPI_Finalize and for Python's exit.
    """
    library.end_before_finalize(_end)
    return library.load().Comm.Create_keyval()


def _end() -> None:
    """Refuse further calls, tell the neighbors that this rank has ended, and finish its sends."""
    comms = [comm for family in guest_families for comm in list(family() or ())]
    for comm in comms:
        comm.guard.shut(ENDED)
    with contextlib.suppress(HpcaiError):  # a stall, which the watching thread reports
        streams.finish_watched_work()
    stacks.details["guest_has_ended"] = lambda: True
    for watcher in watch.guests:
        watcher.tell_end()
    for comm in comms:
        if comm.size > 1 and (own := watch.of(comm.transport)) is not None:
            with contextlib.suppress(HpcaiError):  # the receiver has failed
                unreceived.wait(comm, functools.partial(_ended_among, own))
    watch.end_guests()


def _ended_among(watcher: watch.Watch, ranks: set[int]) -> set[int]:
    """Return those of the ranks that receive no more. A silent host may only have a firewall."""
    ended = ranks & watcher.left.keys()
    for rank, answer in watcher.ask(ranks - ended, only="guest_has_ended").items():
        was_tried_on_its_host = answer.state not in ("", SILENT_HOST, UNASKED, *watch.STOPPED)
        has_closed = not answer.reached and answer.process is not None and answer.process.port
        if detail(answer, "guest_has_ended") or (was_tried_on_its_host and has_closed):
            ended.add(rank)
    return ended
