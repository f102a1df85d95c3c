"""Horovod's elastic training: a function of a state that goes on with the ranks that are left when others fail.

That wants Open MPI's `mpirun --with-ft ulfm`. Elsewhere the function runs too, but a rank that fails ends the job.
"""

from __future__ import annotations

import functools
import sys
from collections.abc import Callable
from typing import Any

from hpcai.comm import deadlines, job
from hpcai.comm.communicator import Communicator
from hpcai.comm.rank_failure import Membership, all_or_none, run_and_vote
from hpcai.comm.watchdog import timeouts
from hpcai.core.text import counted
from hpcai.errors import RankFailed, RanksLost
from hpcai.torch.horovod import process_sets
from hpcai.torch.horovod.elastic.sampler import ElasticSampler as ElasticSampler
from hpcai.torch.horovod.elastic.state import TorchState as TorchState


def run(train: Callable[..., Any]) -> Callable[..., Any]:
    """Make a function elastic. Its first argument is a TorchState, which begins alike on all ranks.

    When a rank fails, those that are left go back to the last commit, call the state's reset callbacks, take rank 0's state, and
    call the function again. Process sets are gone then. All ranks return together.

    Raises: RankFailed where MPI ends all ranks when one fails; what the function raises.
    """

    @functools.wraps(train)
    def through(state: TorchState, *arguments: Any, **more: Any) -> Any:
        if _ends_with_a_rank(job.init()):
            state.sync()
            return train(state, *arguments, **more)
        timeouts.survive_timeouts()
        try:
            return _through(state, lambda: train(state, *arguments, **more))
        finally:
            timeouts.survive_timeouts(False)

    return through


def _ends_with_a_rank(world: Communicator) -> bool:
    """Whether the job ends when a rank fails, of which rank 0 tells."""
    ends = bool(world.transport.why_not_elastic(False)) or not world.notices_ends
    if ends and world.rank == 0 and world.size > 1:
        print(
            "hpcai: hvd.elastic.run: the job ends if a rank fails, and is to be started again from a checkpoint; "
            "to go on without that rank use Open MPI 5 and mpirun --with-ft ulfm",
            file=sys.stderr,
            flush=True,
        )
    return ends


def _through(state: TorchState, train: Callable[[], Any]) -> Any:
    given_up: list[RankFailed] = []  # whose frames keep arrays alive into which messages may still arrive
    job.init().transport.connect_all()
    while True:
        try:
            if given_up:
                state.restore()
                state.on_reset()
            state.sync()
            result = train()
            with all_or_none(job.init().transport):
                return result
        except RankFailed as error:
            given_up.append(error)
        _go_on(given_up)


def _go_on(given_up: list[RankFailed]) -> None:
    """Make the ranks that live all ranks there are. Collective over them."""
    before, reserve = job.init().size, Membership(job.init().transport, 0, given_up=given_up)

    def begun() -> None:
        job.adopt(Communicator(reserve.world))
        timeouts.start_watchdog(job.init())
        process_sets.shutdown()
        process_sets.init()

    with deadlines.collective_deadline("the recovery from a failure", RanksLost.exit_code):
        reserve.shrink()
        while run_and_vote(reserve.world, begun, given_up) is None:
            reserve.shrink()
    if process_sets.rank() == 0:
        print(
            f"hpcai: {before - process_sets.size()} of {counted(before, 'rank')} failed; the others go on",
            file=sys.stderr,
            flush=True,
        )
