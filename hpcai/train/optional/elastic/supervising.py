"""Runs the loop of an elastic run, and runs it again after each recovery."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Sequence
from functools import partial
from time import time

from hpcai.comm import Communicator, Membership, elastic, timeouts
from hpcai.comm import job as processes
from hpcai.data.language.token_store import TokenStore
from hpcai.errors import (
    HpcaiError,
    NonFiniteError,
    RankFailed,
    RankMismatch,
    RanksLost,
    StallError,
)
from hpcai.monitor import Sink
from hpcai.run import recovery
from hpcai.run.queue import signals
from hpcai.train import start
from hpcai.train.checkpoints import resume
from hpcai.train.epoch import RunResult
from hpcai.train.optional import callbacks
from hpcai.train.optional.elastic import newcomers, recover, spares
from hpcai.train.optional.elastic.state import ElasticTraining
from hpcai.train.options import own_name
from hpcai.train.planning import resolve
from hpcai.train.replica import Replica
from hpcai.train.settings import TrainingSettings
from hpcai.train.training import Training

Loop = Callable[[Training], RunResult]


def run(
    train: Loop,
    settings: TrainingSettings,
    comm: Communicator,
    sinks: Sequence[Sink],
    in_script: bool,
    tokens: TokenStore | None = None,
) -> RunResult:
    """Start as `loop.run_to_end` does, with the spare ranks aside, and train. Collective."""
    if settings.elastic == "grow":
        own_name.require_names({"--model": settings.model, "--optimizer": settings.optimizer})
    membership = recover.prepare(settings, comm)
    with signals.stopping_slow_work(comm):
        settings, dataset = resolve.draft(
            settings.replace(ranks=membership.target_size), comm, tokens
        )
    if settings.elastic == "grow":
        comm.on_root(lambda: newcomers.require_data(settings.data, dataset))

    ranks = spares.training_ranks(settings, dataset, membership, comm)
    if ranks is None:  # a spare rank waits until another one fails
        invitation, replica = spares.stand_by(settings.signals, dataset, membership)
        return continue_run(train, membership, invitation, replica, sinks)

    with contextlib.closing(membership), start.new_job(settings, ranks, sinks).opened() as job:
        replica = resume.replica_for(resolve.finalize(settings, dataset, ranks), dataset, ranks)
        new_training = partial(ElasticTraining, membership, in_script)
        with start.resumed_or_fresh(job, replica, new_training) as training:
            assert isinstance(training, ElasticTraining)
            return _train_with_recovery(train, training)


def continue_run(
    train: Loop,
    membership: Membership,
    invitation: newcomers.Invitation,
    replica: Replica,
    sinks: Sequence[Sink] = (),
    is_replacement: bool = False,
) -> RunResult:
    """Continue like `run` on a rank that has joined a running run (newcomers.join). Collective.

    is_replacement: whether this rank was started after a failure; otherwise it was a spare rank.
    """
    settings = invitation.settings
    progress = invitation.progress
    comm = replica.mesh.world
    if settings.stall_timeout is not None:
        comm.set_timeout(settings.stall_timeout)
    joining = start.new_job(settings, comm, sinks).joining(invitation.token, progress.step)
    with contextlib.closing(membership), joining as job:
        asked_for = callbacks.asked_for(settings)
        training = ElasticTraining(
            membership, invitation.in_script, job, settings, replica, progress, asked_for
        )
        training.summed_votes = invitation.summed_votes
        training.lost = invitation.lost
        training.failed_at = invitation.failed_at
        training.is_replacement = is_replacement
        job.recoveries += invitation.recoveries
        reporter = training.reporter  # the job needs it for a new rank 0
        recover.finish_recovery(training, [])
        job.note_recovery(training.lost, membership.target_size, time() - training.failed_at)
        with reporter.closing(), start.explaining_errors(training), job.voting():
            return _train_with_recovery(train, training)


def _train_with_recovery(train: Loop, training: ElasticTraining) -> RunResult:
    timeouts.survive_timeouts()
    attempt = partial(_train_and_finish, train, training)
    return recovery.survive(training.membership, attempt, partial(_recover, training))


def _recover(training: ElasticTraining) -> None:
    """Continue on the surviving ranks.

    If that is impossible, all of them raise the same error, and a script may continue.
    """
    try:
        recover.recover(training)
    except (RanksLost, NonFiniteError):
        with contextlib.suppress(RankFailed):
            _release_replacements(training, processes.init())
        raise


def _train_and_finish(train: Loop, training: ElasticTraining) -> RunResult:
    """Train, and write the results.

    After success, or after an error that all ranks have, the replacement ranks are released, and
    the original ranks continue with their program.

    Raises: HpcaiError.
    """
    try:
        result = train(training)
    except (RankFailed, RankMismatch, StallError):
        raise
    except HpcaiError as error:
        try:
            _release_replacements(training, training.comm)
        except RankMismatch:  # not all ranks have this error
            raise error from None
        raise
    comm = _release_replacements(training, training.comm)
    if training.in_script and training.is_replacement and comm is not None:
        raise RanksLost(
            "the training is done, but all ranks that ran the script have failed, so the code "
            'after fit was not run; start the script again with resume="auto"'
        )
    return result if comm is None else result._replace(comm=comm)


def _release_replacements(training: ElasticTraining, comm: Communicator) -> Communicator | None:
    """Return the communicator of the ranks that continue with their program; None on the others."""
    if training.settings.elastic != "grow":
        return comm
    return elastic.release_newcomers(comm, training.is_replacement)
