"""Recovery from failed ranks, under ULFM (see comm/jobs/rank_failure.py).

ULFM is MPI's extension for fault tolerance. To *shrink* is to make a communicator of the surviving
ranks. *Spare* ranks wait to replace failed ones, and do not train. A *stall* is a timeout; it
starts a recovery too, since a frozen rank looks the same as a slow one.

`survive` retries, and `regroup` shrinks. `Run.repeat`, the trainer and Horovod's elastic functions
differ only in the state that they rebuild.
"""

from __future__ import annotations

import operator
from collections.abc import Callable
from contextlib import AbstractContextManager
from functools import partial
from typing import NamedTuple, TypeVar

from hpcai.comm import (
    Communicator,
    Membership,
    all_or_none,
    deadlines,
    elastic,
    job,
    run_and_agree,
    timeouts,
)
from hpcai.errors import NonFiniteError, RankFailed, RanksLost, StallError
from hpcai.run.exchange import StepOutcome
from hpcai.run.state import RecoverableState

T = TypeVar("T")


def survive(membership: Membership, work: Callable[[], T], recover: Callable[[], None]) -> T:
    """Return the result of `work`.

    Whenever a rank fails during `work`, call `recover` and then `work` again.
    """
    while True:
        try:
            return work()
        except RankFailed as error:
            # The error's frames keep arrays alive into which a late message may still arrive.
            membership.given_up.append(error)
            recover()


def regroup(
    membership: Membership,
    rebuild: Callable[[Communicator], T],
    finish: Callable[[T], bool] = lambda rebuilt: True,
) -> T:
    """Find the surviving ranks that train, and return `rebuild` of their communicator. Collective.

    Args:
        rebuild: is called again, with fewer ranks, if another rank fails in it.
        finish: takes the result of `rebuild` once all ranks have one. It returns False on all ranks
            if another rank has failed since; then the regrouping begins again.
    Raises: the RanksLost or NonFiniteError of `rebuild`, after which the survivors are the job.
    """

    def among_survivors() -> T:
        transport = membership.training()
        assert transport is not None
        comm = Communicator(transport)
        try:
            return rebuild(comm)
        # All survivors get these two errors, so `comm` is still usable.
        except (RanksLost, NonFiniteError):
            # The program ends with this error, and its exit must not wait for the failed ranks.
            elastic.adopt(comm)
            # spare ranks receive no message, and end when no training rank is left
            membership.spares = 0
            raise

    with deadline():
        while True:
            rebuilt = shrink_until_done(membership, among_survivors)
            if finish(rebuilt):
                return rebuilt


def shrink_until_done(membership: Membership, work: Callable[[], T]) -> T:
    """Leave out the failed ranks and call `work`, until no rank fails in it. Collective.

    Ranks do not see a failure at the same time, so they vote on whether `work` has succeeded.
    """
    while True:
        membership.shrink()
        if outcome := run_and_agree(membership.world, work, membership.given_up):
            # The result is in a tuple, since it may be None.
            return outcome[0]


def deadline() -> AbstractContextManager[None]:
    """Return the context that ends a recovery which hangs.

    The job then exits as for lost ranks, so that it is requeued and resumes from a checkpoint.
    """
    return deadlines.collective_deadline("the recovery from a failure", RanksLost.exit_code)


def continue_on(comm: Communicator) -> None:
    """Make these ranks the job, and watch them for stalls.

    `hpcai.init()` and the exit would otherwise use a communicator that has failed ranks.
    """
    elastic.adopt(comm)
    timeouts.start_watchdog(comm)


def require_first_stall(comm: Communicator, step: int, last_stalled: int, setting: str) -> None:
    """Raise StallError, which names the timeout's setting, if this step has stalled before.

    One stall may be a passing delay. A second suggests that the step needs more than the timeout,
    and it would be repeated for ever. `last_stalled` is the step of the previous stall.
    """
    if step == last_stalled:
        # The program ends with this error, and its exit must use the regrouped communicator.
        elastic.adopt(comm)
        raise StallError(
            f"ranks stalled twice after step {step:,} although none has failed; see {setting}"
        )


def why_unsupported(comm: Communicator, grows: bool = False) -> str:
    """Return why MPI or the system cannot survive failures, or start ranks; empty if they can."""
    reason = comm.transport.why_not_elastic(grows)
    if not reason and not comm.notices_ends:
        return (
            "ranks cannot see here that another ends (needs Linux 5.3 and one PID namespace); "
            "HPCAI_NODE=0 leaves it to MPI"
        )
    return reason


def why_impossible(comm: Communicator) -> str:
    """Return why these ranks cannot continue as the job without failed ones; empty if they can.

    The survivors replace the job's communicator, which a run on only some of its ranks cannot do.
    """
    return why_unsupported(comm) or ("" if job.has_all(comm) else "expected all ranks of the job")


class Regrouped(NamedTuple):
    """The surviving ranks, and where they continue.

    Attributes:
        comm: their communicator.
        lost: the former numbers of the failed ranks.
        step: the number of steps done.
        outcome: the outcome of the last step; None if these ranks have made none.
    """

    comm: Communicator
    lost: list[int]
    step: int
    outcome: StepOutcome | None


class StepRecovery:
    """Takes the survivors of a failure to the end of the last step that any of them has seen end.

    A step ends with a sum over all ranks. So if one rank has seen the end of a step, all ranks have
    finished its function, and their present state is the one after that step. A rank that has begun
    the next step returns to the copy that it made before.
    """

    def __init__(self, comm: Communicator, state: RecoverableState):
        """Prepare for failures. Collective."""
        self.membership = Membership(comm.transport, comm.size)
        self.membership.prepare()
        # Turns off the collective wait at the program's exit, which a failed rank would not join.
        elastic.adopt(comm)
        self._state = state
        # The step of the state's copy, and the step of the last stall; -1 for none, since 0 is a
        # step.
        self._remembered_step = -1
        self._stalled_after = -1

    def survive(self, work: Callable[[], None], recover: Callable[[], None]) -> None:
        """Call `work`, and after each failure of a rank `recover` and then `work` again.

        The work counts as done only if it is done on all ranks. Otherwise a rank could return while
        the others wait for it in a recovery.
        """

        def work_on_all() -> None:
            with all_or_none(self.membership.world):
                work()

        survive(self.membership, work_on_all, recover)

    def before_step(self, step: int) -> None:
        """Keep a copy of the state after `step` steps, unless there is one.

        A step changes the state in place, and a failure may interrupt it halfway.
        """
        if self._remembered_step != step:
            self._state.remember()
            self._remembered_step = step

    def regroup(self, former: Communicator, step: int, outcome: StepOutcome | None) -> Regrouped:
        """Find the surviving ranks, and give them the state.

        `former` is the communicator before the failure, by whose rank numbers the state's copy is
        divided. `step` and `outcome` are those of the last step that this rank has seen end.

        Raises, on all survivors: RanksLost if state was lost; StallError if a step stalls twice
        although no rank has failed.
        """

        def restore(comm: Communicator) -> Regrouped:
            """Agree on the latest step that any survivor has ended, and restore its state."""
            # If another rank fails, the next attempt must not fall behind the step agreed on here.
            nonlocal step, outcome
            survivors = comm.allreduce_object([former.rank], operator.add)
            # The outcome travels too, since ranks that missed it need its votes and metrics.
            # Only steps are compared: outcomes of one step are equal, and None cannot be ordered.
            later = partial(max, key=operator.itemgetter(0))
            step, outcome = comm.allreduce_object((step, outcome), later)
            self.before_step(step)  # a rank that has not begun the next step has no copy yet
            self._state.recover(comm, survivors)
            lost = sorted(set(range(former.size)) - set(survivors))
            return Regrouped(comm, lost, step, outcome)

        regrouped = regroup(self.membership, restore)
        # The copy belongs to the former ranks, whose shards differ, so the next step makes a new
        # one.
        self._remembered_step = -1
        continue_on(regrouped.comm)
        # Without a lost rank, a timeout has started this recovery, and may come again and again.
        if not regrouped.lost:
            require_first_stall(regrouped.comm, step, self._stalled_after, "HPCAI_TIMEOUT_S")
            self._stalled_after = step
        return regrouped
