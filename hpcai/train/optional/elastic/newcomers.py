"""Replacements for failed ranks: spare ranks that wait from the start, or newly spawned ranks.

Rank 0 sends a replacement the settings and the progress, and a new rank the data. The state comes
from the memory of other ranks.
"""

from __future__ import annotations

import io
import pickle
import time
from collections.abc import Callable
from typing import Any, NamedTuple

from hpcai.comm import Communicator, WorkGroup, run_and_agree, ulfm
from hpcai.common import commands
from hpcai.common.text import one_line
from hpcai.common.xp import Array
from hpcai.data.dataset import Dataset
from hpcai.errors import LaunchError, RankFailed, UsageError
from hpcai.ops import blas, threads
from hpcai.train.history import Progress
from hpcai.train.optional.elastic.state import ElasticTraining, RankState
from hpcai.train.options import own_name
from hpcai.train.replica import Decided, Replica
from hpcai.train.settings import TrainingSettings
from hpcai.train.setup.data import broadcast_dataset, load_local
from hpcai.train.state import transfer


def use_spares(training: ElasticTraining) -> bool:
    """Replace failed ranks by spare ranks, if there are any.

    Collective; the spare ranks take part (spares.py).

    Return False, on all ranks, if another rank failed meanwhile. The caller must then find the
    surviving ranks again.
    """
    membership = training.membership
    if not membership.spares_needed:
        return True

    def welcome_spares() -> RankState:
        transport = membership.with_spares()
        assert transport is not None
        return _welcome(training, Communicator(transport))

    outcome = run_and_agree(membership.world, welcome_spares, membership.given_up)
    if outcome is None:
        return False
    membership.spares -= membership.spares_needed
    (state,) = outcome
    training.switch_to(state)
    return True


def spawn_ranks(training: ElasticTraining) -> bool:
    """Start as many ranks as are missing, and send them the state.

    Continue without them if they do not start. Collective.

    Return False, on all ranks, if one of the earlier ranks failed meanwhile. The caller must then
    find the surviving ranks again.
    """
    transport = training.membership.world
    grown = None
    failure = "a new one failed"
    time.sleep(ulfm.QUIET_S)
    if not transport.all_agree(True):  # false only if a rank has failed
        return False
    try:
        missing = training.membership.target_size - training.comm.size
        grown = transport.grow(
            missing, [*commands.python(), "-m", "hpcai.train.optional.elastic.join"]
        )
    except (RankFailed, LaunchError) as error:
        failure = str(error)
    # The old ranks agree first, so that either all of them vote with the new ranks, or none does.
    all_have_grown = transport.all_agree(grown is not None)
    if grown is not None and not all_have_grown:
        grown.revoke()
    elif grown is not None:
        outcome = run_and_agree(
            grown,
            lambda: _welcome(training, Communicator(grown), with_data=True),
            training.membership.given_up,
        )
        if outcome is not None:
            training.membership.world = grown
            (state,) = outcome
            training.switch_to(state)
            return True
    if not transport.all_agree(True):  # false only if a rank has failed
        return False
    training.reporter.say(
        f"the failed ranks were not replaced ({failure}). Training continues on fewer ranks, and "
        "may be slower. To get all ranks back, restart the job with --resume auto."
    )
    return True


def _welcome(training: ElasticTraining, comm: Communicator, with_data: bool = False) -> RankState:
    """Send settings and state, and maybe the data, to the replacements: the last ranks of `comm`.

    Return this rank's state among the ranks of `comm`. Collective; the replacements call `join`.
    """
    comm.transport.connect_all()
    invitation = Invitation(
        settings=training.settings,
        progress=training.progress,
        decided=training.replica.decided,
        summed_votes=training.summed_votes,
        target_ranks=training.membership.target_size,
        cores=threads.team.threads,
        recoveries=training.job.recoveries,
        lost=training.lost,
        failed_at=training.failed_at,
        token=training.job.locks.token,
        in_script=training.in_script,
    )
    comm.broadcast_object(invitation)
    if with_data:
        _share_dataset(comm, lambda: training.dataset, training.dataset.source().in_files)
    alive = set(range(training.comm.size))
    fresh = transfer.rebuild_replica(
        training.settings,
        training.dataset,
        comm,
        training.replica,
        alive,
        training.replica.decided,
        joined=True,
    )
    return RankState(comm, fresh, training.progress)


def _share_dataset(
    comm: Communicator, load: Callable[[], Dataset], in_files: bool = False
) -> Dataset:
    """Return rank 0's data set on old and new ranks; only its `in_files` counts. Collective.

    For data in files new ranks get the index, so they neither list nor scan the files.
    """
    if comm.broadcast_object(in_files):
        return WorkGroup(comm).share(load)
    return broadcast_dataset(comm, load)


def require_data(option: str, dataset: Dataset) -> None:
    """Raise UsageError if new ranks could not get the data. `option` is the value of --data."""
    source = dataset.source()
    if source.in_files:
        try:
            # Pickle it only to see whether that fails. Protocol 5 passes arrays to the callback,
            # which drops them.
            _PortablePickler(io.BytesIO(), 5, buffer_callback=lambda array: None).dump(dataset)
        except (pickle.PicklingError, AttributeError, TypeError) as error:
            raise UsageError(
                "--elastic grow: expected transforms that new ranks can import, got another "
                f"({one_line(error)}); define it at the top level of a module other than the "
                "script, or take --elastic shrink with --spare-ranks"
            ) from None
    elif not source.in_memory:
        own_name.require_names({"--data": option})


class _PortablePickler(pickle.Pickler):
    """Refuses the script's own functions and classes, since a new rank does not run the script."""

    def reducer_override(self, value: Any) -> Any:
        if getattr(value, "__module__", None) == "__main__":
            raise pickle.PicklingError(
                f"the script defines {getattr(value, '__name__', type(value).__name__)}"
            )
        return NotImplemented


class Invitation(NamedTuple):
    """The first message to a new rank."""

    settings: TrainingSettings
    progress: Progress
    decided: Decided
    summed_votes: Array
    target_ranks: int
    cores: int
    recoveries: list[dict[str, Any]]
    lost: list[int]
    failed_at: float
    token: str
    """The token of the run's locks."""
    in_script: bool
    """See ElasticTraining.in_script."""


def join(comm: Communicator, dataset: Dataset | None = None) -> tuple[Invitation, Replica]:
    """Receive the state with which a replacement begins, and the data if it has none.

    Collective; the other ranks then vote on whether it joins them.
    """
    comm.transport.connect_all()
    invitation = comm.broadcast_object(None)
    assert isinstance(invitation, Invitation)
    blas.limit_threads(invitation.cores)
    if dataset is None:
        dataset = _share_dataset(
            comm,
            lambda: load_local(invitation.settings, fits_scales=False),
        )
    replica = transfer.rebuild_replica(
        invitation.settings, dataset, comm, None, set(), invitation.decided, joined=True
    )
    return invitation, replica
