"""Horovod's elastic training: when ranks fail, the training function continues on the survivors.

This needs Open MPI's `mpirun --with-ft ulfm`. Elsewhere the function runs too, but a failed rank
ends the job.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

from hpcai.comm import Communicator, Membership, all_or_none, job, timeouts
from hpcai.common import log
from hpcai.common.text import counted
from hpcai.run import recovery
from hpcai.torch.horovod import process_sets
from hpcai.torch.horovod.elastic.sampler import ElasticSampler as ElasticSampler
from hpcai.torch.horovod.elastic.state import TorchState as TorchState


class HostsUpdatedInterrupt(RuntimeError):
    """Makes an elastic function start again with its present state.

    hpcai adds no ranks, so only programs raise it.
    """

    def __init__(self, skip_sync: bool = False):
        """skip_sync: whether the ranks keep their own state, instead of taking rank 0's."""
        super().__init__(skip_sync)
        self.skip_sync = skip_sync


def run(train: Callable[..., Any]) -> Callable[..., Any]:
    """Make a function elastic. Its first argument is a TorchState, which starts equal on all ranks.

    When a rank fails, the survivors restore the last commit, call the state's reset callbacks, take
    rank 0's state, and call the function again. Process sets are removed then. All ranks return
    together.

    Raises: RankFailed if MPI ends all ranks when one fails; the function's own errors.
    """

    @functools.wraps(train)
    def elastic(state: TorchState, *args: Any, **kwargs: Any) -> Any:
        """Run `train` until it returns; with recovery if the job can survive a failed rank."""

        def until_done() -> Any:
            while True:
                try:
                    return train(state, *args, **kwargs)
                except HostsUpdatedInterrupt as interrupt:
                    state.on_reset()
                    if not interrupt.skip_sync:
                        state.sync()

        world = process_sets._world()
        if _failure_ends_job(world if job.is_guest(world) else job.default()):
            state.sync()
            return until_done()
        timeouts.survive_timeouts()
        try:
            return _run_with_recovery(state, until_done)
        finally:
            timeouts.survive_timeouts(False)

    return elastic


def _failure_ends_job(world: Communicator) -> bool:
    """Return whether the job ends when a rank fails. If so, rank 0 prints a warning."""
    ends = bool(recovery.why_impossible(world))
    if ends and world.rank == 0 and world.size > 1:
        log.notice(
            "hvd.elastic.run: the job ends if a rank fails, since fault tolerance is not "
            "available here. You would have to restart it from a checkpoint. To continue on the "
            "remaining ranks instead, use Open MPI 5 and mpirun --with-ft ulfm"
        )
    return ends


def _run_with_recovery(state: TorchState, train: Callable[[], Any]) -> Any:
    """Call `train` until it returns on all ranks, and return its result.

    After a failure the survivors form a new world, and restore the last commit.
    """
    membership = Membership(job.init().transport, 0)
    membership.world.connect_all()

    def attempt() -> Any:
        if membership.given_up:
            state.restore()
            state.on_reset()
        state.sync()
        output = train()
        with all_or_none(membership.world):
            return output

    def recover() -> None:
        ranks_before = membership.world.size
        recovery.regroup(membership, _restart)
        if process_sets.rank() == 0:
            log.notice(
                f"{ranks_before - process_sets.size()} of {counted(ranks_before, 'rank')} failed; "
                "the others go on from the last state.commit(). Failed ranks are not replaced: to "
                "train on all ranks again, restart the job from a checkpoint"
            )

    return recovery.survive(membership, attempt, recover)


def _restart(survivors: Communicator) -> None:
    recovery.continue_on(survivors)
    process_sets.shutdown()
    process_sets.init()
