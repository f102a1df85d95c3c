"""All ranks that live: the ranks that train and, behind them, spare ranks that wait.

The training ranks are always the first and the spare ranks the last: MPI_Comm_shrink keeps the order, and the lowest spare ranks
replace ranks that failed.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import TypeVar

import numpy as np

from hpcai.comm import deadlines
from hpcai.comm.launch import host
from hpcai.comm.protocols import Pending, Transport
from hpcai.comm.transport.mpi import survivors
from hpcai.comm.watchdog import watch
from hpcai.core.text import counted
from hpcai.errors import RankFailed, RanksLost, UsageError

T = TypeVar("T")

POLL_S, ANSWER_S = 0.005, 5.0
"""Seconds that a spare rank sleeps between two looks whether it is needed, and that its answer at the end may take."""


def training_ranks(ranks: int, spares: int) -> int:
    """How many of `ranks` train if `spares` wait. Raises: UsageError if fewer than 2 would train beside spare ranks."""
    if spares and ranks - spares < 2:
        raise UsageError(
            f"--spare-ranks {spares} of {counted(ranks, 'rank')}: 2 at least must train, so that a spare rank can copy the "
            f"state of another; start {2 + spares - ranks} more"
        )
    return ranks - spares


@dataclass
class Membership:
    """Who trains and who waits.

    world: the transport of all ranks that live. wanted: how many ranks are to train. at_first, spares: how many ranks waited at
    the
    start, and how many wait now. given_up: the errors of failed waits, kept until a step is done. Their frames keep arrays alive
    into which a message may still arrive: MPI drops late messages, but not the rest of one that is too long for a packet.
    """

    world: Transport
    target_size: int
    initial_spares: int = 0
    spares: int = 0
    given_up: list[RankFailed] = field(default_factory=list)

    def prepare(self) -> None:
        """Make now what recoveries need of MPI. Collective over all ranks."""
        survivors.prepare(self.world, self.target_size)

    def shrink(self) -> None:
        """Replace `world` by a transport of the ranks that live. Collective over them."""
        self.world.revoke()
        self.world = survivors.shrink(self.world)

    def training(self, spare: bool = False) -> Transport | None:
        """The transport of the training ranks, or None on a spare rank (`spare`); counts the spare ranks. Collective.

        Raises: RankFailed, on all ranks alike.
        """
        if not self.initial_spares:
            return self.world

        def counted() -> Transport | None:
            told = self.world.exchange(host.this_process(0) if spare else None)
            watch.spare_processes[:] = [place for place in told if place is not None]
            self.spares = len(watch.spare_processes)
            return self._first(self.world.size - self.spares)

        return self._voted(counted)

    @property
    def spares_needed(self) -> int:
        """How many spare ranks are needed for `wanted` ranks to train."""
        return min(self.spares, self.target_size - (self.world.size - self.spares))

    def with_spares(self) -> Transport | None:
        """The transport of the training ranks and of the spare ranks that are needed; None on the other spare ranks. Collective.

        Raises: RankFailed, on all ranks alike.
        """
        return self._voted(lambda: self._first(self.world.size - self.spares + self.spares_needed))

    def _first(self, count: int) -> Transport | None:
        if count == self.world.size:
            return self.world
        return self.world.split(0 if self.world.rank < count else None, self.world.rank)

    def _voted(self, make: Callable[[], Transport | None]) -> Transport | None:
        """What `make` gives. Raises: RankFailed on all ranks if it failed on one, since others would wait for that one."""
        made = run_and_vote(self.world, make, self.given_up)
        if made is None:
            raise RankFailed("another rank failed while the ranks agreed on who trains")
        return made[0]

    def run_ended(self) -> bool:
        """On a spare rank: wait until the run has ended (True) or a rank has failed (False)."""
        word = np.zeros(1, np.int64)
        try:
            pending = self.world.receive(word, 0)
            while not pending.done():
                time.sleep(POLL_S)
            self.world.send(word, 0).wait()
        except RankFailed:
            return bool(word[0])
        return True

    def close(self) -> None:
        """On training ranks, when the run has ended, well or not: let the spare ranks end too. Rank 0 waits ANSWER_S at most for
        their answers, since they would take its end for a failure.
        """
        words, answers = np.ones((self.spares, 1), np.int64), list[Pending]()
        for word, rank in zip(words, range(self.world.size - self.spares, self.world.size), strict=True):
            with contextlib.suppress(RankFailed):
                if self.world.rank == 0:
                    self.world.send(word, rank).wait()
                    answers.append(self.world.receive(word, rank))
        end = time.monotonic() + ANSWER_S
        while answers and time.monotonic() < end:
            answers = [answer for answer in answers if not _has_ended(answer)]
            time.sleep(POLL_S)
        if answers:
            watch.kill_frozen("the end")


def run_and_vote(transport: Transport, make: Callable[[], T], given_up: list[RankFailed]) -> tuple[T] | None:
    """What `make` gives, in a tuple; None on all ranks alike if it met a failed rank on one of them. Collective.

    Without the vote a rank on which `make` succeeded would wait for one on which it failed. given_up: receives the error, whose
    arrays must live on (see Membership).
    """
    made = None
    try:
        made = (make(),)
    except RankFailed as error:
        given_up.append(error)
        transport.revoke()
    return made if transport.all_agree(made is not None) else None


@contextlib.contextmanager
def all_or_none(transport: Transport) -> Iterator[None]:
    """Let the body, which is collective, count for all ranks or for none: if a rank fails in it, all others raise RankFailed,
    also those that came to its end. Frozen ranks of this node are ended at once.
    """
    try:
        with deadlines.killing_frozen_ranks("what counts for all ranks or for none"):
            yield
    except RankFailed:
        transport.revoke()  # others may still wait for this rank
        _agreed(transport, False)
        raise
    if not _agreed(transport, True):
        raise RankFailed("another rank failed in what all ranks were to have or none")


def _agreed(transport: Transport, fine: bool) -> bool:
    with deadlines.collective_deadline("an agreement", RanksLost.exit_code):
        return transport.all_agree(fine)


def _has_ended(answer: Pending) -> bool:
    try:
        return answer.done()
    except RankFailed:
        return True
