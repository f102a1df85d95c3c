"""The recovery on a spare rank, which waits until it replaces a failed rank.

recover.py makes the matching calls on the training ranks.

Spare ranks run from the start and have the data, and all ranks have made a warm-up step. So a
recovery starts no process and loads no code: a failure costs as much as continuing with fewer
ranks, plus the transfer of the state.
"""

from __future__ import annotations

import contextlib
import signal
import sys
from collections.abc import Sequence

import numpy as np

from hpcai.comm import (
    Communicator,
    Membership,
    WorkGroup,
    deadlines,
    elastic,
    run_and_agree,
    threads,
    timeouts,
)
from hpcai.common import handlers
from hpcai.data.dataset import Dataset
from hpcai.errors import RanksLost
from hpcai.nn.losses import append_sample_weights
from hpcai.run import recovery
from hpcai.train.optional.elastic import newcomers
from hpcai.train.replica import Replica, new_replica
from hpcai.train.settings import TrainingSettings
from hpcai.train.setup import memory_check
from hpcai.train.step import train_step

Takeover = tuple[newcomers.Invitation, Replica]
"""The state with which a spare rank continues as a training rank."""


def warm_up(settings: TrainingSettings, dataset: Dataset) -> None:
    """Make a local step on one sample, and drop its result.

    That loads the code of model and kernels, which takes half a second. Otherwise ranks would wait
    that long for a spare rank in a recovery, and for a server in the first evaluation.

    A user's own model is skipped, since a step may change its state.
    """
    if not memory_check.full_model_fits(settings, dataset) or settings.own_model:
        return
    settings = settings.for_ranks(1).replace(batch=1, micro_batches=1, device="cpu")
    with contextlib.suppress(Exception):  # the run itself will raise and report the error
        replica = new_replica(settings, dataset, threads.alone())
        x, target = dataset.source().gather(np.zeros(1, np.int64), replica.params.dtype)
        if dataset.sample_weights is not None:
            target = append_sample_weights(target, dataset.sample_weights[:1])
        train_step(replica, x, target, batch=1, step=0, lr=0.0)


def training_ranks(
    settings: TrainingSettings, dataset: Dataset, membership: Membership, comm: Communicator
) -> Communicator | None:
    """Return the communicator of the ranks that train; None on a spare rank. Collective."""
    if not settings.spare_ranks:
        return comm
    WorkGroup(comm).on_all(lambda: warm_up(settings, dataset), "warming up")
    ranks = comm.split(0 if comm.rank < membership.target_size else None)
    if ranks is not None:
        elastic.adopt(ranks)
    return ranks


def stand_by(signals: Sequence[str], dataset: Dataset, membership: Membership) -> Takeover:
    """Wait until this rank is needed, and return its state.

    If the run ends first, the process exits here.
    """
    # training ranks handle signals for all
    handlers.ignore(signal.Signals[f"SIG{name}"] for name in (*signals, "INT"))
    timeouts.survive_timeouts()
    while not membership.run_ended():
        with recovery.deadline():
            takeover = _join_recovery(membership, dataset)
        if takeover is not None:
            return takeover
    raise SystemExit(deadlines.quit())


def _join_recovery(membership: Membership, dataset: Dataset) -> Takeover | None:
    """Take part in the recovery from a failure.

    Return this rank's state as a training rank; None if it stays spare.
    """

    def attend() -> None:
        membership.training(spare=True)  # a collective that counts the spare ranks
        if membership.spares == membership.world.size:
            _end(membership)

    while True:
        recovery.shrink_until_done(membership, attend)
        if not membership.spares_needed:
            return None
        outcome = run_and_agree(
            membership.world, lambda: _take_over(membership, dataset), membership.given_up
        )
        if outcome is not None:
            membership.spares -= membership.spares_needed
            (takeover,) = outcome  # run_and_agree wraps the result in a tuple
            return takeover


def _take_over(membership: Membership, dataset: Dataset) -> Takeover | None:
    """Return this rank's state as a training rank; None if this rank is not needed.

    Raises: RankFailed.
    """
    transport = membership.with_spares()
    if transport is None:
        return None
    return newcomers.join(Communicator(transport), dataset)


def _end(membership: Membership) -> None:
    """End the process: no training rank is left from which a spare rank could copy the state."""
    if membership.world.rank == 0:
        print(
            "hpcai.train: all training ranks have ended unexpectedly, so the spare ranks end too. "
            "Steps since the last checkpoint are lost. Restart the job with --resume auto.",
            file=sys.stderr,
            flush=True,
        )
    deadlines.quit(RanksLost.exit_code)
