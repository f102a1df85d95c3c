"""The surviving ranks after a rank failure: the arrays that they keep, and their votes."""

import weakref
from types import SimpleNamespace

import numpy as np
import pytest

from hpcai.comm import job, threads
from hpcai.comm.rank_failure import Membership, training_ranks
from hpcai.comm.watchdog import timeouts
from hpcai.errors import RankFailed, UsageError
from hpcai.run.run import Run
from hpcai.run.signals import no_votes
from hpcai.train import loop


class Waited(np.ndarray):
    """An array that tells of its end."""


def test_arrays_of_waits_that_failed_live_until_a_step_is_done(monkeypatch):
    """The rest of a long message may still arrive in them, after the recovery too."""
    seen = {}
    steps = []

    def after_step(training):
        run.advance(training.progress.step, no_votes())
        if training.progress.step == 0 and "array" not in seen:
            array = np.zeros(1 << 20, np.uint8).view(Waited)
            seen["array"] = weakref.ref(array)
            raise RankFailed("as if")

    def step(training):
        steps.append(seen["array"]() is not None)
        training.progress.step += 1

    monkeypatch.setattr(loop, "after_step", after_step)
    monkeypatch.setattr(loop, "_step", step)
    monkeypatch.setattr(loop, "finish", lambda training: SimpleNamespace(_replace=lambda comm: {}))
    monkeypatch.setattr(loop.recover, "recover", lambda training: None)
    monkeypatch.setattr(timeouts, "survive_timeouts", lambda: None)
    run = Run(None, threads.alone())
    training = SimpleNamespace(
        run=run,
        in_script=False,
        failures=SimpleNamespace(elastic="shrink", is_elastic=True),
        membership=Membership(None, 2),
        comm=run.comm,
        progress=SimpleNamespace(step=0, privacy=None),
        total_steps=2,
        bind_source=lambda: None,
    )
    assert loop._train_with_recovery(training) == {}
    assert steps == [True, False]


def test_a_rank_whose_split_from_newcomers_fails_votes_against():
    """Those that could would wait for it in the vote for ever."""
    votes = []
    revoked = []

    def split(color):
        raise RankFailed("as if")

    transport = SimpleNamespace(
        revoke=lambda: revoked.append(True), all_agree=lambda fine: votes.append(fine) or fine
    )
    with pytest.raises(RankFailed, match="while the ranks that came later were separated"):
        job.release_newcomers(SimpleNamespace(split=split, transport=transport, size=3), False)
    assert votes == [False]
    assert revoked == [True]


@pytest.mark.parametrize("ranks, spares, training", [(1, 0, 1), (3, 1, 2), (8, 3, 5)])
def test_all_ranks_but_the_spares_train(ranks, spares, training):
    assert training_ranks(ranks, spares) == training


@pytest.mark.parametrize("ranks, spares, more", [(2, 1, 1), (1, 3, 4)])
def test_spares_must_leave_two_ranks_to_train(ranks, spares, more):
    with pytest.raises(
        UsageError,
        match=f"--spare-ranks {spares} of {ranks} rank.*2 at least must train.*start {more} more",
    ):
        training_ranks(ranks, spares)
