"""`python -m hpcai.train.elastic.join`: a rank that replaces a failed one (--elastic grow).

Other ranks start this command, not users.
"""

from __future__ import annotations

import signal
import sys

from hpcai.comm import (
    Communicator,
    Membership,
    deadlines,
    job,
    run_and_agree,
    run_command,
    timeouts,
)
from hpcai.core import commands, handlers
from hpcai.data.dataset import Dataset
from hpcai.errors import RankFailed, RanksLost
from hpcai.train.elastic import newcomers
from hpcai.train.loop import continue_run
from hpcai.train.replica import Replica


def main() -> int:
    """Join the running run, and return the exit code that all ranks return."""
    # the other ranks handle signals for all; this rank is not ready yet
    handlers.ignore((signal.SIGUSR1, signal.SIGTERM))
    if commands.is_shadowed():
        # Python was started without the working folder, which may have the user's model
        commands.add_working_folder()
    timeouts.survive_timeouts()
    transport = job.merge_with_parents()
    given_up = list[RankFailed]()

    def join_ranks() -> tuple[Communicator, tuple[newcomers.Invitation, Dataset, Replica]]:
        comm = job.join(transport)
        return comm, newcomers.join(comm)

    with deadlines.collective_deadline(
        "joining the others", RanksLost.exit_code, job.JOIN_TIMEOUT_S
    ):
        outcome = run_and_agree(transport, join_ranks, given_up)
        if outcome is None:
            return deadlines.quit()  # the other ranks continue without this one
    (joined,) = outcome  # run_and_agree wraps the result in a tuple
    comm, (invitation, dataset, replica) = joined
    membership = Membership(
        transport, invitation.target_ranks, invitation.plan.failures.spare_ranks, given_up=given_up
    )
    return run_command(
        "hpcai.train",
        lambda: continue_run(membership, comm, invitation, dataset, replica, is_replacement=True),
    )


if __name__ == "__main__":
    sys.exit(main())
