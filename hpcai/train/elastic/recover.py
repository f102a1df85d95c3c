"""Recovery when ranks fail. The run continues from memory, with fewer ranks or with replacements, and repeats at most one step.

A step is *decided* when its last sum over ranks is done. A sum is done only after all ranks have taken part. So a rank that has
seen the step decided knows that every rank has its sums of gradients. After a failure the survivors find out in one exchange
which of two cases holds. Either some rank has seen the step decided: then all finish the step, each with its own sums of
gradients. Or no rank has: then no parameter was changed, and all repeat the step.

A lost shard of ZeRO is restored from the right neighbour's copy (parallel/zero.py). The compression residual of a lost rank
is lost. Sources: ULFM, the fault-tolerance chapter of the MPI Forum (revoke, shrink, agree; Bland et al., IJHPCA 27(3), 2013,
doi:10.1177/1094342013488238).
"""

from __future__ import annotations

import dataclasses
import math
import time
from collections.abc import Collection
from time import perf_counter
from typing import NamedTuple

from hpcai.comm import deadlines, job
from hpcai.comm.communicator import Communicator
from hpcai.comm.rank_failure import run_and_agree
from hpcai.comm.watchdog import timeouts
from hpcai.errors import NonFiniteError, RanksLost, StallError, UsageError
from hpcai.strategies.sharded import Sharded
from hpcai.strategies.strategy import StepReport, find_state
from hpcai.strategies.wrappers.mixed import skips_overflow
from hpcai.train import step
from hpcai.train.elastic import newcomers
from hpcai.train.history import Progress
from hpcai.train.options import own_name
from hpcai.train.options.options import Options
from hpcai.train.private import ledger
from hpcai.train.replica import Decided, Replica
from hpcai.train.run import RankState, RunTrainer, TrainingRun
from hpcai.train.state import transfer


class SurvivorReport(NamedTuple):
    """A survivor's message to the others: its former rank, and the last step that it saw decided.

    shards: the former ranks whose shards the survivor has, as their owner or as a mirror.
    """

    rank: int
    decided: Decided
    shards: list[int]


def recover(run: TrainingRun) -> None:
    """Continue `run` on the surviving ranks, at the same step on all. Each rank that noticed a failure calls this function.

    Spare ranks replace failed ranks; with --elastic grow, new ranks are started for those still missing.

    Raises, on all ranks alike: RanksLost if the only copies of a shard were on failed ranks; StallError if the same step has
    stalled twice although no rank failed.
    """
    began, before, run.failed_at = perf_counter(), run.comm.size, time.time()
    names, run.lost = list(range(before)), []
    _regroup(run, names)
    if not run.lost:
        _require_recoverable(run)
    finish_recovery(run, names)
    run.reporter.recovered(run.lost, before, perf_counter() - began, run.membership.spares)


def _require_recoverable(run: TrainingRun) -> None:
    """Raise StallError if the same step stalls a second time without a failed rank."""
    step_number = run.progress.step
    if run.repeated == step_number:
        job.adopt(run.comm)
        raise StallError(f"ranks stalled twice after step {step_number:,} although none has failed; see --stall-timeout")
    run.repeated = step_number


def finish_recovery(run: TrainingRun, names: list[int]) -> None:
    """Complete a recovery, on surviving and joining ranks, once the surviving ranks have found each other. Start new ranks if
    some are still missing, and rebuild all that depends on the ranks. Collective. names: the former numbers of the ranks.
    """
    while not _replace_missing(run):
        _regroup(run, names)
    job.adopt(run.comm)
    timeouts.start_watchdog(run.comm)
    run.saver, run.saved_step = (
        run.saver.for_new_group(run.replica, run.comm),
        0,
    )  # all write a checkpoint due now, unless it exists
    run.resized()
    run.reporter.switch_ranks(run.comm, run.replica, run.progress)


def _replace_missing(run: TrainingRun) -> bool:
    """Start missing ranks. Return False, on all ranks, if another rank failed meanwhile."""
    if run.options.elastic != "grow" or run.comm.size >= run.membership.target_size:
        return True
    with deadlines.collective_deadline("the start of new ranks", RanksLost.exit_code, job.JOIN_TIMEOUT_S):
        return newcomers.spawn_ranks(run)


def _regroup(run: TrainingRun, names: list[int]) -> None:
    """Continue on the surviving ranks, with spare ranks for failed ones. Move the names of failed ranks to run.lost."""
    with deadlines.collective_deadline("the recovery from a failure", RanksLost.exit_code):
        while True:
            failed = _shrink(run)
            run.lost += [name for rank, name in enumerate(names) if rank in failed]
            names[:] = [name for rank, name in enumerate(names) if rank not in failed]
            if newcomers.use_spares(run):
                return


def _shrink(run: TrainingRun) -> list[int]:
    """Continue on the surviving ranks; return the failed ones."""
    membership, outcome = run.membership, None

    def among_survivors() -> tuple[RankState, list[SurvivorReport], list[StepReport]]:
        transport = membership.training()
        assert transport is not None
        comm = Communicator(transport)
        try:
            reports = comm.allgather_object(SurvivorReport(run.comm.rank, run.replica.decided, _shards(run.replica)))
            state = _rebuild(run, comm, reports)
            old, new = run.replica, state.replica
            return state, reports, old.strategy.hand_over(old.state, new.state, RunTrainer(run, new))
        except (RanksLost, NonFiniteError):
            job.adopt(comm)
            membership.spares = 0  # spare ranks receive no message, and end when no training rank is left
            raise

    while outcome is None:
        membership.shrink()
        outcome = run_and_agree(membership.world, among_survivors, membership.given_up)  # None: another rank failed meanwhile
    state, reports, steps = outcome[0]
    failed = sorted(set(range(run.comm.size)) - {report.rank for report in reports})
    run.switch_to(state)
    run.reporter.switch_ranks(run.comm, run.replica, run.progress)
    for report in steps:
        run.completed(report)
    return failed


def _rebuild(run: TrainingRun, comm: Communicator, reports: list[SurvivorReport]) -> RankState:
    """Return this rank's state among fewer ranks, at the same step. Collective. `run` stays usable for another attempt."""
    alive, old = {report.rank for report in reports}, run.replica
    _require_shards(run, {rank for report in reports for rank in report.shards})
    _align_step(run, reports)
    # The longest history counts, and of equally long ones the lowest rank's.
    _, negated_rank = comm.allreduce_object((run.progress.epochs, -comm.rank), max)
    progress = Progress(**comm.broadcast_object(dataclasses.asdict(run.progress), -negated_rank))
    if progress.privacy is not None:
        ledger.count_repetition(progress.privacy)
    if old.role.servers and not old.role.lockstep and comm.size == 1:
        raise RanksLost(
            f"a single rank is left, but --strategy {run.options.strategy} needs a worker and a server; start again with "
            "--resume auto to continue from the last checkpoint"
        )
    fresh = transfer.rebuild_replica(run.options, run.dataset, comm, old, alive, old.decided, joined=False)
    return RankState(comm, fresh, progress)


def _shards(replica: Replica) -> list[int]:
    """Return the ranks whose shards this rank has."""
    return [replica.mesh.dp.rank, *(entry.source_rank for entry in replica.persistent() if entry.placement == "mirror")]


def _require_shards(run: TrainingRun, shards: Collection[int]) -> None:
    """Raise RanksLost unless the survivors have all shards. shards: the former ranks whose shards they have."""
    entries, base = run.replica.persistent(), find_state(run.replica.state, Sharded)
    if base is None or all(entry.placement != "shard" for entry in entries):
        return
    lost = [rank for rank in range(run.comm.size) if base.owned_by(rank) and rank not in shards]
    if lost:
        raise RanksLost(
            f"rank {lost[0]}'s share of the optimizer state is lost: all ranks with a copy have failed; start again with "
            "--resume auto to continue from the last checkpoint"
        )


def _align_step(run: TrainingRun, reports: list[SurvivorReport]) -> None:
    """Bring this rank to the step of the others: finish a decided step, or undo the changes of an undecided one."""
    replica, step_number = run.replica, run.progress.step
    if not replica.role.lockstep:  # a failure finds such ranks at the same point: see Strategy.together
        return
    decided = max(
        (report.decided for report in reports if report.decided is not None), key=lambda decision: decision[0], default=None
    )
    if decided is not None and decided[0] == step_number:
        totals = decided[1]
        if not math.isfinite(totals.grad_norm) and not skips_overflow(replica.state):  # update would ask all ranks
            raise NonFiniteError(f"the gradient became infinite in step {step_number + 1}")
        if replica.decided is None or replica.decided[0] != step_number:
            replica.decided, replica.updated = decided, False
        if not replica.updated:
            step.update(replica, totals, step_number, run.schedule(step_number))
        run.completed(StepReport(totals.loss_sum, totals.targets, totals.grad_norm, totals.comm_s, totals.comm_s, totals.votes))
    else:
        replica.undo.restore(step_number, replica.persistent())


def check(options: Options, comm: Communicator) -> None:
    """Raise UsageError if --elastic is given and the run could not survive the failure of ranks."""
    if options.elastic == "never":
        return
    if options.elastic == "grow":
        own_name.require_names({"--model": options.model or "", "--optimizer": options.optimizer})
    reason = comm.transport.why_not_elastic(options.elastic == "grow")
    if not reason and not comm.notices_ends:
        reason = "ranks cannot see here that another ends (needs Linux 5.3 and one PID namespace); HPCAI_NODE=0 leaves it to MPI"
    if reason:
        raise UsageError(f"--elastic {options.elastic}: {reason}")
