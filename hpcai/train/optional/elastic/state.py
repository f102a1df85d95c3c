"""What an elastic run keeps besides its `Training`."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Any, NamedTuple

from hpcai.comm import Communicator, Membership
from hpcai.train.history import Progress
from hpcai.train.replica import Replica
from hpcai.train.training import Callback, Training


class ElasticTraining(Training):
    """A training whose ranks may change.

    Attributes:
        in_script: whether a program continues after the run, on the ranks that began it.
        is_replacement: whether this rank was started in place of a failed rank.
        lost: the ranks that failed before the last recovery.
        failed_at: the time at which this failure was noticed, in seconds since 1970.
        stalled_step: the step after which ranks last began again although none had failed.
    """

    def __init__(self, membership: Membership, in_script: bool, *of_training: Any):
        super().__init__(*of_training)
        self.membership = membership
        self.in_script = in_script
        self.is_replacement = False
        self.lost: list[int] = []
        self.failed_at = 0.0
        self.stalled_step = -1

    @property
    def has_begun(self) -> bool:
        """See Training. A failed first step counts too, as in the ledger of a private run."""
        return super().has_begun or self.failed_at > 0

    def switch_to(self, state: RankState) -> None:
        """Continue with this state, among its ranks."""
        self.replica = state.replica
        self.progress = state.progress
        self.last_evaluation = None
        self.steps_until_sync = 1
        self._give_state_to_job()
        self.job.switch_to(state.comm, state.progress.step)
        self.reporter.switch_ranks(state.replica, state.progress)


class RankState(NamedTuple):
    """What a rank replaces when the set of ranks changes."""

    comm: Communicator
    replica: Replica
    progress: Progress


class StepUndo(Callback):
    """Keeps what a step needs in order to be repeated after a failure."""

    training: ElasticTraining

    @contextlib.contextmanager
    def stepping(self) -> Iterator[None]:
        """See Callback."""
        self._first_step = self.training.progress.step
        yield

    def before_gradients(self) -> None:
        """See Callback."""
        self.replica.undo.save(self.training.progress.step, self.replica.persistent())

    def after_step(self, is_due: bool) -> None:
        """Drop the errors of abandoned attempts, whose arrays late messages may have needed."""
        if self.training.progress.step > self._first_step:
            self.training.membership.given_up.clear()
