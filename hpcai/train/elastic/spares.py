"""The recovery on a spare rank, which waits and takes the place of a failed rank. elastic.recover makes the matching calls on the
training ranks.

Spare ranks run from the start and have the data. All ranks have made a step alone. So a recovery starts no process and loads no
program: a failure costs as much as continuing with fewer ranks, and the transfer of the state.
"""

from __future__ import annotations

import contextlib
import dataclasses
import signal
import sys
from typing import NamedTuple

from hpcai.comm import deadlines, handlers, threads
from hpcai.comm.communicator import Communicator
from hpcai.comm.rank_failure import Membership, run_and_vote
from hpcai.comm.watchdog import timeouts
from hpcai.data.dataset import Dataset
from hpcai.errors import RanksLost
from hpcai.train.elastic import newcomers
from hpcai.train.options import own_name
from hpcai.train.options.options import Options
from hpcai.train.replica import Replica, new_replica
from hpcai.train.run import batch_of, sample_buffer
from hpcai.train.setup import memory_check
from hpcai.train.state import transfer
from hpcai.train.step import train_step


class Takeover(NamedTuple):
    """The state with which a spare rank continues as a training rank."""

    membership: Membership
    comm: Communicator
    invitation: newcomers.Invitation
    dataset: Dataset
    replica: Replica


def warm_up(options: Options, dataset: Dataset) -> None:
    """Make a step alone, on one sample, and drop its result. That loads the code of model and kernels, which takes half a second.
    Else the others would wait for it: for a spare rank in a recovery, and for a server in the first evaluation.

    A model of the user's own is only made, since a step may change what it keeps.
    """
    if memory_check.whole_model_fits(options, dataset) and not own_name.is_own(options.model or ""):
        options = dataclasses.replace(transfer.options_for_ranks(options, 1), batch=1, device="cpu")
        with contextlib.suppress(Exception):  # the run itself meets and reports it
            replica = new_replica(options, dataset, threads.alone())
            x, target, samples = batch_of(dataset, options, replica, 0, sample_buffer(dataset, 1, replica))
            train_step(replica, x, target, samples, 0, 0.0)


def stand_by(options: Options, dataset: Dataset, reserve: Membership) -> Takeover:
    """Wait until this rank is needed, and return its state. If the run ends first, the process exits here."""
    handlers.ignore(signal.Signals[f"SIG{name}"] for name in (*options.signals, "INT"))  # training ranks handle signals for all
    timeouts.survive_timeouts()
    while not reserve.run_ended():
        with deadlines.collective_deadline("the recovery from a failure", RanksLost.exit_code):
            seat = _join_recovery(reserve, dataset)
        if seat is not None:
            return seat
    raise SystemExit(deadlines.quit())


def _join_recovery(reserve: Membership, dataset: Dataset) -> Takeover | None:
    """Return this rank's place among the training ranks after a failure; None if it stays spare."""
    while True:
        reserve.shrink()
        if not _attend_shrink(reserve):
            continue
        if not reserve.spares_needed:
            return None
        seat = run_and_vote(reserve.world, lambda: _take_over(reserve, dataset), reserve.given_up)
        if seat is not None:
            reserve.spares -= reserve.spares_needed
            return seat[0]


def _attend_shrink(reserve: Membership) -> bool:
    """Take part while the training ranks leave out failed ranks. Return whether no further rank failed meanwhile."""

    def counted() -> None:
        reserve.training(spare=True)
        if reserve.spares == reserve.world.size:
            _end(reserve)

    return run_and_vote(reserve.world, counted, reserve.given_up) is not None


def _take_over(reserve: Membership, dataset: Dataset) -> Takeover | None:
    """Return a place among the training ranks; None if this rank is not needed. Raises: RankFailed."""
    transport = reserve.with_spares()
    if transport is None:
        return None
    comm = Communicator(transport)
    return Takeover(reserve, comm, *newcomers.join(comm, dataset))


def _end(reserve: Membership) -> None:
    """End the process: no training rank is left from which a spare rank could copy the state."""
    if reserve.world.rank == 0:
        print("hpcai.train: all training ranks have ended, so the spare ranks end too", file=sys.stderr, flush=True)
    deadlines.quit(RanksLost.exit_code)
