"""`python -m hpcai.train.optional.elastic.join`: replaces a failed rank (--elastic grow).

Other ranks start this command, not users.
"""

from __future__ import annotations

import signal
import sys

from hpcai.comm import (
    Membership,
    deadlines,
    elastic,
    run_and_agree,
    run_command,
    timeouts,
)
from hpcai.common import commands, handlers
from hpcai.errors import RankFailed, RanksLost
from hpcai.train.loop import train
from hpcai.train.optional.elastic import newcomers
from hpcai.train.optional.elastic.supervising import continue_run


def main() -> int:
    """Join the running run, and return the exit code that all ranks return."""
    # the other ranks handle signals for all; this rank is not ready yet
    handlers.ignore((signal.SIGUSR1, signal.SIGTERM))
    if commands.is_shadowed():
        # Python was started without the working folder, which may have the user's model
        commands.add_working_folder()
    timeouts.survive_timeouts()
    transport = elastic.merge_with_parents()
    given_up = list[RankFailed]()

    with deadlines.collective_deadline(
        "joining the others", RanksLost.exit_code, elastic.JOIN_TIMEOUT_S
    ):
        outcome = run_and_agree(
            transport, lambda: newcomers.join(elastic.join(transport)), given_up
        )
        if outcome is None:
            return deadlines.quit()  # the other ranks continue without this one
    (joined,) = outcome  # run_and_agree wraps the result in a tuple
    invitation, replica = joined
    membership = Membership(
        transport, invitation.target_ranks, invitation.settings.spare_ranks, given_up=given_up
    )
    return run_command(
        "hpcai.train",
        lambda: continue_run(train, membership, invitation, replica, is_replacement=True),
    )


if __name__ == "__main__":
    sys.exit(main())
