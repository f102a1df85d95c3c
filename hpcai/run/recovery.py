"""Recovery from failed ranks, under ULFM (see comm/jobs/rank_failure.py)."""

from __future__ import annotations

import operator
from collections.abc import Callable
from typing import NamedTuple, TypeVar

from hpcai.comm.communicator import Communicator
from hpcai.comm.jobs import job
from hpcai.comm.jobs.rank_failure import Membership, all_or_none, run_and_agree
from hpcai.comm.transport.mpi import deadlines
from hpcai.comm.watchdog import timeouts
from hpcai.errors import RankFailed, RanksLost, StallError
from hpcai.run.exchange import StepOutcome
from hpcai.run.state import RecoverableState

T = TypeVar("T")


def survive(membership: Membership, work: Callable[[], T], recover: Callable[[], None]) -> T:
    """Return the result of `work`.

    Whenever a rank fails in it, call `recover` and then `work` again.
    """
    while True:
        try:
            return work()
        except RankFailed as error:
            # Its frames keep arrays alive into which a late message may still arrive.
            membership.given_up.append(error)
            recover()


def why_impossible(comm: Communicator) -> str:
    """Return why these ranks cannot continue without failed ones; empty if they can."""
    if reason := comm.transport.why_not_elastic(False):
        return reason
    if not job.has_all(comm) or not comm.notices_ends:
        return "expected all ranks of the job, in one PID namespace on each node"
    return ""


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
        job.adopt(comm)
        self._state = state
        self._remembered_step = -1
        self._stalled_after = -1

    def survive(self, work: Callable[[], None], recover: Callable[[], None]) -> None:
        """Call `work`, and after each failure of a rank `recover` and then `work` again.

        The work counts as done only if it is done on all ranks.
        """

        def work_on_all() -> None:
            with all_or_none(self.membership.world):
                work()

        survive(self.membership, work_on_all, recover)

    def before_step(self, step: int) -> None:
        """Keep a copy of the state after `step` steps, unless there is one."""
        if self._remembered_step != step:
            self._state.remember()
            self._remembered_step = step

    def regroup(self, former: Communicator, step: int, outcome: StepOutcome | None) -> Regrouped:
        """Find the surviving ranks, and give them the state.

        `step` and `outcome` are those of the last step that this rank has seen end.

        Raises, on all survivors: RanksLost if state was lost; StallError if a step stalls twice
        although no rank has failed.
        """
        membership = self.membership

        def among_survivors() -> Regrouped:
            """Agree on the latest step that any survivor has ended, and restore its state."""
            nonlocal step, outcome
            comm = Communicator(membership.world)
            survivors = comm.allreduce_object([former.rank], operator.add)
            step, outcome = comm.allreduce_object((step, outcome), _later_step)
            self.before_step(step)  # a rank that has not begun the next step has no copy yet
            try:
                self._state.recover(comm, survivors)
            except RanksLost:
                job.adopt(comm)
                raise
            lost = sorted(set(range(former.size)) - set(survivors))
            return Regrouped(comm, lost, step, outcome)

        boxed_result = None  # a tuple of one element, once no rank has failed during an attempt
        with deadlines.collective_deadline("the recovery from a failure", RanksLost.exit_code):
            while boxed_result is None:
                membership.shrink()
                boxed_result = run_and_agree(membership.world, among_survivors, membership.given_up)
        (regrouped,) = boxed_result
        self._remembered_step = -1
        job.adopt(regrouped.comm)
        timeouts.start_watchdog(regrouped.comm)
        if not regrouped.lost:
            self._require_first_stall(regrouped.step)
        return regrouped

    def _require_first_stall(self, step: int) -> None:
        """Note a stall after this step. Raises: StallError if it is the second one there."""
        if self._stalled_after == step:
            raise StallError(
                f"ranks stalled twice after step {step:,} although none has failed; see "
                "HPCAI_TIMEOUT_S"
            )
        self._stalled_after = step


def _later_step(a: tuple[int, T], b: tuple[int, T]) -> tuple[int, T]:
    """Return the (step, outcome) pair with the higher step; `a` in a tie."""
    step_a, _ = a
    step_b, _ = b
    return b if step_b > step_a else a
