"""Recovery when ranks fail.

The run continues from memory, with fewer ranks or with replacements, and repeats at most one step.

A step is *decided* when its last sum over ranks is done. A sum is done only after all ranks have
taken part. So a rank that has seen the step decided knows that every rank has its sums of
gradients. After a failure the survivors find out in one exchange which of two cases holds. Either
some rank has seen the step decided: then all finish the step, each with its own sums of gradients.
Or no rank has: then no parameter was changed, and all repeat the step.

A lost shard of ZeRO is restored from the right neighbor's copy (parallel/zero.py). The compression
residual of a lost rank is lost.
Sources: ULFM, the fault-tolerance chapter of the MPI Forum (revoke, shrink, agree; Bland et al.,
    IJHPCA 27(3), 2013, doi:10.1177/1094342013488238).
"""

from __future__ import annotations

import dataclasses
import math
import time
from collections.abc import Collection
from time import perf_counter
from typing import NamedTuple

from hpcai.comm import Communicator, Membership, deadlines, elastic, training_ranks
from hpcai.errors import NonFiniteError, RanksLost, UsageError
from hpcai.run import recovery
from hpcai.strategies.sharded import Sharded
from hpcai.strategies.strategy import StepReport, find_state
from hpcai.strategies.wrappers.mixed import skips_overflow
from hpcai.train import step
from hpcai.train.history import Progress
from hpcai.train.optional.elastic import newcomers
from hpcai.train.optional.elastic.state import ElasticTraining, RankState
from hpcai.train.optional.private import ledger
from hpcai.train.replica import Decided, Replica
from hpcai.train.settings import TrainingSettings
from hpcai.train.state import transfer
from hpcai.train.training import RunTrainer


class SurvivorReport(NamedTuple):
    """A survivor's message to the others: its former rank, and the last step that it saw decided.

    shards: the former ranks whose shards the survivor has, as their owner or as a mirror.
    """

    rank: int
    decided: Decided
    shards: list[int]


class _Rebuilt(NamedTuple):
    """A rank's state among the survivors, their former ranks, and the steps handed over to it."""

    state: RankState
    alive: set[int]
    steps: list[StepReport]


def recover(training: ElasticTraining) -> None:
    """Continue `training` on the surviving ranks, at the same step on all.

    Each rank that noticed a failure calls this function.

    Spare ranks replace failed ranks; with --elastic grow, new ranks are started for those still
    missing.

    Raises, on all ranks alike: RanksLost if the only copies of a shard were on failed ranks;
    StallError if the same step has stalled twice although no rank failed.
    """
    started = perf_counter()
    size_before = training.comm.size
    training.failed_at = time.time()
    old_ranks = list(range(size_before))
    training.lost = []
    _regroup(training, old_ranks)
    if not training.lost:
        done = training.progress.step
        recovery.require_first_stall(training.comm, done, training.stalled_step, "--stall-timeout")
        training.stalled_step = done
    finish_recovery(training, old_ranks)
    training.job.note_recovery(training.lost, size_before, perf_counter() - started)
    spares = f"; {training.membership.spares} spare left" if training.settings.spare_ranks else ""
    training.job.announce_recovery(spares)


def finish_recovery(training: ElasticTraining, old_ranks: list[int]) -> None:
    """Start the ranks that are still missing, and rebuild all that depends on the ranks.

    Collective among surviving and joining ranks, once the survivors have found each other.

    old_ranks: the number that each present rank had before the failure.
    """
    while not _replace_missing(training):
        _regroup(training, old_ranks)
    recovery.continue_on(training.comm)
    # The survivors have switched already, but ranks that have joined have not.
    training.switch_to(RankState(training.comm, training.replica, training.progress))
    training.allocate()


def _replace_missing(training: ElasticTraining) -> bool:
    """Start missing ranks. Return False, on all ranks, if another rank failed meanwhile."""
    if training.settings.elastic != "grow" or training.comm.size >= training.membership.target_size:
        return True
    with deadlines.collective_deadline(
        "the start of new ranks", RanksLost.exit_code, elastic.JOIN_TIMEOUT_S
    ):
        return newcomers.spawn_ranks(training)


def _regroup(training: ElasticTraining, old_ranks: list[int]) -> None:
    """Continue on the surviving ranks, with spare ranks for failed ones.

    The failed ranks' old numbers are moved from `old_ranks` to `training.lost`.
    """

    def switch(rebuilt: _Rebuilt) -> bool:
        training.switch_to(rebuilt.state)
        for report in rebuilt.steps:
            training.complete_step(report)
        training.lost += [old for rank, old in enumerate(old_ranks) if rank not in rebuilt.alive]
        old_ranks[:] = [old for rank, old in enumerate(old_ranks) if rank in rebuilt.alive]
        return newcomers.use_spares(training)

    recovery.regroup(training.membership, lambda comm: _rebuild(training, comm), switch)


def _rebuild(training: ElasticTraining, comm: Communicator) -> _Rebuilt:
    """Return this rank's state among fewer ranks, at the same step.

    Collective. `training` stays usable for another attempt.
    """
    old = training.replica
    reports = comm.allgather_object(SurvivorReport(training.comm.rank, old.decided, _shards(old)))
    alive = {report.rank for report in reports}
    _require_shards(training, {rank for report in reports for rank in report.shards})
    _align_step(training, reports)
    # The longest history counts, and of equally long ones the lowest rank's.
    _, negated_rank = comm.allreduce_object((training.progress.epochs, -comm.rank), max)
    fields = comm.broadcast_object(dataclasses.asdict(training.progress), -negated_rank)
    progress = Progress(**fields)
    if progress.privacy is not None:
        ledger.count_repetition(progress.privacy)
    if old.role.servers and not old.role.lockstep and comm.size == 1:
        raise RanksLost(
            f"a single rank is left, but --strategy {training.settings.strategy} needs a worker "
            "and a server; start again with --resume auto to continue from the last checkpoint"
        )
    fresh = transfer.rebuild_replica(
        training.settings, training.dataset, comm, old, alive, old.decided, joined=False
    )
    steps = old.strategy.hand_over(old.state, fresh.state, RunTrainer(training, fresh))
    return _Rebuilt(RankState(comm, fresh, progress), alive, steps)


def _shards(replica: Replica) -> list[int]:
    """Return the ranks whose shards this rank has."""
    mirrored = [entry.source_rank for entry in replica.persistent() if entry.placement == "mirror"]
    return [replica.mesh.dp.rank, *mirrored]


def _require_shards(training: ElasticTraining, shards: Collection[int]) -> None:
    """Raise RanksLost unless the survivors have all shards.

    shards: the former ranks whose shards they have.
    """
    entries = training.replica.persistent()
    base = find_state(training.replica.state, Sharded)
    if base is None or all(entry.placement != "shard" for entry in entries):
        return
    lost = [
        rank for rank in range(training.comm.size) if base.owned_by(rank) and rank not in shards
    ]
    if lost:
        raise RanksLost(
            f"rank {lost[0]}'s share of the optimizer state is lost: all ranks with a copy have "
            "failed; start again with --resume auto to continue from the last checkpoint"
        )


def _align_step(training: ElasticTraining, reports: list[SurvivorReport]) -> None:
    """Bring this rank to the others' step: finish a decided step, or undo an undecided one."""
    replica = training.replica
    step_number = training.progress.step
    if not replica.role.lockstep:
        # A failure finds such ranks at the same point: see Strategy.together.
        return
    decisions = [report.decided for report in reports if report.decided is not None]
    latest = max(decisions, key=_step_of, default=None)
    if latest is None or _step_of(latest) != step_number:
        replica.undo.restore(step_number, replica.persistent())
        return

    _, totals = latest
    if not math.isfinite(totals.grad_norm) and not skips_overflow(replica.state):
        # The update would raise too, but by a collective with the failed ranks.
        raise NonFiniteError(f"the gradient became infinite in step {step_number + 1}")
    if replica.decided is None or _step_of(replica.decided) != step_number:
        replica.decided = latest
        replica.updated = False
    if not replica.updated:
        step.update(replica, totals, step_number, training.schedule(step_number))
    report = StepReport(
        loss_sum=totals.loss_sum,
        targets=totals.targets,
        grad_norm=totals.grad_norm,
        step_s=totals.comm_s,  # the time of the whole step is unknown
        comm_s=totals.comm_s,
        votes=totals.votes,
    )
    training.complete_step(report)


def _step_of(decided: tuple[int, object]) -> int:
    """Return the step's number from a `Decided` pair of a step and its totals."""
    step_number, _ = decided
    return step_number


def prepare(settings: TrainingSettings, comm: Communicator) -> Membership:
    """Return the ranks that train and those that wait, prepared for failures. Collective.

    Raises: UsageError.
    """
    check(settings, comm)
    spares = settings.spare_ranks
    membership = Membership(comm.transport, training_ranks(comm.size, spares), spares, spares)
    if settings.elastic == "shrink":
        membership.prepare()
    return membership


def check(settings: TrainingSettings, comm: Communicator) -> None:
    """Raise UsageError if the run could not survive the failure of ranks."""
    if reason := recovery.why_unsupported(comm, grows=settings.elastic == "grow"):
        raise UsageError(f"--elastic {settings.elastic}: {reason}")
