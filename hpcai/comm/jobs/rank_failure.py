"""Rank failure: what the surviving ranks do when a peer dies, and the spare ranks that replace it.

1. A wait for the dead peer raises RankFailed (transport/mpi/requests.py,
   transport/shared_memory/node.py, executors/native.py). A frozen peer shows only at the timeout
   (watchdog/timeouts.py).
2. By default the error is not caught, and ending.py aborts all ranks.
3. Under ULFM (transport/mpi/ulfm.py) the survivors revoke their transport, vote (`run_and_agree`,
   `all_or_none`) and continue on a transport of the surviving ranks (`Membership.shrink`).
   train/optional/elastic/recover.py then restores the training state.

The training ranks are always the first and the spare ranks the last: MPI_Comm_shrink keeps the
order, and the lowest spare ranks replace ranks that failed.
"""

from __future__ import annotations

import contextlib
import operator
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import TypeVar

import numpy as np

from hpcai.comm.base.protocols import Pending, Transport
from hpcai.comm.launch import host
from hpcai.comm.transport.mpi import deadlines, survivors
from hpcai.comm.watchdog import watch
from hpcai.common.text import counted
from hpcai.errors import RankFailed, RanksLost, UsageError

T = TypeVar("T")

POLL_S = 0.005
"""The interval at which a spare rank checks whether it is needed."""

ANSWER_S = 5.0
"""The timeout for a spare rank's answer at the end of the run."""


def training_ranks(ranks: int, spares: int) -> int:
    """Return how many of `ranks` train if `spares` wait.

    Raises: UsageError if there are spares and fewer than 2 ranks would train.
    """
    if spares and ranks - spares < 2:
        raise UsageError(
            f"--spare-ranks {spares} of {counted(ranks, 'rank')}: 2 at least must train, so that "
            f"a spare rank can copy the state of another; start {2 + spares - ranks} more"
        )
    return ranks - spares


@dataclass
class Membership:
    """The surviving ranks: the ranks that train, followed by the spare ranks that wait.

    Attributes:
        world: the transport of all surviving ranks.
        target_size: how many ranks should train.
        initial_spares, spares: how many ranks waited at the start, and how many wait now.
        given_up: the errors of failed waits, kept until a step is done. Their frames keep arrays
            alive into which a message may still arrive: MPI drops late messages, but not the rest
            of a message that is longer than a packet.
    """

    world: Transport
    target_size: int
    initial_spares: int = 0
    spares: int = 0
    given_up: list[RankFailed] = field(default_factory=list)

    def prepare(self) -> None:
        """Create in advance the MPI communicators that recoveries need. Collective."""
        survivors.prepare(self.world, self.target_size)

    def shrink(self) -> None:
        """Replace `world` by a transport of the surviving ranks. Collective over the survivors."""
        self.world.revoke()
        self.world = survivors.shrink(self.world)

    def training(self, spare: bool = False) -> Transport | None:
        """Count the spare ranks, and return the transport of the training ranks. Collective.

        Returns: None on a spare rank (`spare`).
        Raises: RankFailed, on all ranks.
        """
        if not self.initial_spares:
            return self.world

        def count_spares() -> Transport | None:
            processes = [host.this_process(0)] if spare else []
            watch.spare_processes[:] = self.world.allreduce_object(processes, operator.add)
            self.spares = len(watch.spare_processes)
            return self._first_ranks(self.world.size - self.spares)

        return self._on_all_or_raise(count_spares)

    @property
    def spares_needed(self) -> int:
        """The number of spare ranks that are needed for `target_size` ranks to train."""
        return min(self.spares, self.target_size - (self.world.size - self.spares))

    def with_spares(self) -> Transport | None:
        """Return the transport of the training ranks and the needed spare ranks. Collective.

        Returns: None on the other spare ranks.
        Raises: RankFailed, on all ranks.
        """
        count = self.world.size - self.spares + self.spares_needed
        return self._on_all_or_raise(lambda: self._first_ranks(count))

    def _first_ranks(self, count: int) -> Transport | None:
        if count == self.world.size:
            return self.world
        return self.world.split(0 if self.world.rank < count else None, self.world.rank)

    def _on_all_or_raise(self, make: Callable[[], Transport | None]) -> Transport | None:
        """Return the result of `make`.

        Raises: RankFailed on all ranks if it failed on any, for which the others would wait.
        """
        outcome = run_and_agree(self.world, make, self.given_up)
        if outcome is None:
            raise RankFailed("another rank failed while the ranks agreed on who trains")
        (transport,) = outcome
        return transport

    def run_ended(self) -> bool:
        """On a spare rank, wait until the run has ended (True) or a rank has failed (False)."""
        flag = np.zeros(1, np.int64)
        try:
            pending = self.world.receive(flag, 0)
            while not pending.done():
                time.sleep(POLL_S)
            self.world.send(flag, 0).wait()
        except RankFailed:
            return bool(flag[0])
        return True

    def close(self) -> None:
        """On training ranks, let the spare ranks end too, once the run has ended or failed.

        Rank 0 waits at most ANSWER_S for their answers, since they would mistake its end for a
        failure.
        """
        flags = np.ones((self.spares, 1), np.int64)
        answers = list[Pending]()
        spare_ranks = range(self.world.size - self.spares, self.world.size)
        for flag, rank in zip(flags, spare_ranks, strict=True):
            with contextlib.suppress(RankFailed):
                if self.world.rank == 0:
                    self.world.send(flag, rank).wait()
                    answers.append(self.world.receive(flag, rank))
        deadline = time.monotonic() + ANSWER_S
        while answers and time.monotonic() < deadline:
            answers = [answer for answer in answers if not _has_ended(answer)]
            time.sleep(POLL_S)
        if answers:
            watch.kill_frozen("the end")


def run_and_agree(
    transport: Transport, make: Callable[[], T], given_up: list[RankFailed]
) -> tuple[T] | None:
    """Run `make`, and vote on whether it succeeded on all ranks. Collective.

    Without the vote, a rank on which `make` succeeded would wait for a rank on which it failed.

    Args:
        given_up: receives the error, whose arrays must stay alive (see Membership).
    Returns: the result of `make` in a tuple; None on all ranks if it raised RankFailed on any.
    """
    outcome = None
    try:
        outcome = (make(),)
    except RankFailed as error:
        given_up.append(error)
        transport.revoke()
    return outcome if transport.all_agree(outcome is not None) else None


@contextlib.contextmanager
def all_or_none(transport: Transport) -> Iterator[None]:
    """Run a collective body.

    If a rank fails in it, all ranks raise RankFailed, even ranks that finished the body.

    Frozen ranks of this node are killed promptly.
    """
    try:
        with deadlines.killing_frozen_ranks("an all-or-none operation"):
            yield
    except RankFailed:
        transport.revoke()  # others may still wait for this rank
        _agree_with_deadline(transport, False)
        raise
    if not _agree_with_deadline(transport, True):
        raise RankFailed("another rank failed in an all-or-none operation")


def _agree_with_deadline(transport: Transport, fine: bool) -> bool:
    with deadlines.collective_deadline("an agreement", RanksLost.exit_code):
        return transport.all_agree(fine)


def _has_ended(answer: Pending) -> bool:
    try:
        return answer.done()
    except RankFailed:
        return True
