"""Ranks that join a running job, and the world that replaces MPI's after ranks have failed.

The *original* ranks were started by the launcher. *Newcomers* are spawned later, in place of failed
ranks. rank_failure.py has the recovery itself.
"""

from __future__ import annotations

from hpcai.comm.communicator import Communicator
from hpcai.comm.jobs import ase_world, ending
from hpcai.comm.jobs.state import this_job
from hpcai.comm.transport.mpi import deadlines, library
from hpcai.comm.transport.mpi.transport import MpiTransport
from hpcai.comm.watchdog import ended_peers
from hpcai.errors import HpcaiError, LaunchError, RankFailed, RanksLost

JOIN_TIMEOUT_S = 30.0
"""The timeout for new ranks to start, and again to join.

If a rank fails meanwhile, Open MPI may wait and print forever.
"""


def merge_with_parents() -> MpiTransport:
    """In a process that `MpiTransport.grow` spawned, return a transport of old and new ranks."""
    try:
        # no rank waits any more, so the job has not failed
        with deadlines.deadline(2 * JOIN_TIMEOUT_S, code=0):
            MPI = library.load()
    except LaunchError:  # the earlier ranks have failed, or continue without this rank
        deadlines.quit()
    with deadlines.collective_deadline("joining the others", RanksLost.exit_code, JOIN_TIMEOUT_S):
        try:
            return MpiTransport(MPI.Comm.Get_parent().Merge(high=True))
        except HpcaiError:  # in the exchange of addresses; the earlier ranks report it
            deadlines.quit()
            raise


def join(transport: MpiTransport) -> Communicator:
    """Make a communicator on this transport the world, and install the hooks, as `init` does."""
    world = Communicator(transport)
    adopt(world)
    ending.install_hooks(world)
    ase_world.install()
    return world


def adopt(world: Communicator) -> None:
    """Make `init` return this communicator of the surviving ranks from now on."""
    this_job.world = world
    this_job.replaced = True
    this_job.rank_exit = ended_peers.state.world = None


def release_newcomers(world: Communicator, came_later: bool) -> Communicator | None:
    """Separate the original ranks from those that joined later. Collective.

    It follows their common work (train/optional/elastic/join.py). The original ranks continue their
    program; the newcomers end.

    Returns: the communicator of the original ranks; None on newcomers, unless no original rank is
        left.
    Raises: RankFailed, on all ranks.
    """
    group = None
    activity = "the parting from ranks that came later"
    with deadlines.collective_deadline(activity, RanksLost.exit_code):
        try:
            group = world.split(int(came_later))
        except RankFailed:
            # else ranks that finished the split would wait in the vote for the rest
            world.transport.revoke()
        if not world.transport.all_agree(group is not None) or group is None:
            raise RankFailed("another rank failed while the ranks that came later were separated")
    this_job.released = came_later and group.size < world.size
    if this_job.released:
        return None
    adopt(group)
    return group
