"""The surviving ranks after a rank failure: the arrays that they keep, and their votes."""

import contextlib
import weakref
from types import SimpleNamespace
from unittest.mock import Mock, call

import numpy as np
import pytest

from hpcai.comm import threads
from hpcai.comm.jobs import elastic, rank_failure
from hpcai.comm.jobs.rank_failure import Membership, training_ranks
from hpcai.comm.watchdog import timeouts, watch
from hpcai.errors import RankFailed, UsageError
from hpcai.train import loop
from hpcai.train.optional.elastic import recover
from hpcai.train.options import parser
from tests.support.clock import Clock


class Waited(np.ndarray):
    """An array that tells of its end."""


def test_arrays_of_waits_that_failed_live_until_a_step_is_done(monkeypatch, tmp_path):
    """The rest of a long message may still arrive in them, after the recovery too."""
    seen = {}
    steps = []
    original = loop._step

    def step(training):
        if not seen:
            array = np.zeros(1 << 20, np.uint8).view(Waited)
            seen["array"] = weakref.ref(array)
            raise RankFailed("as if")
        steps.append(seen["array"]() is not None)
        original(training)

    monkeypatch.setattr(loop, "_step", step)
    monkeypatch.setattr(recover, "prepare", lambda settings, comm: Membership(comm.transport, 1))
    monkeypatch.setattr(recover, "recover", lambda training: None)
    monkeypatch.setattr(timeouts, "survive_timeouts", lambda *_: None)
    options = parser.from_values({"elastic": "shrink", "steps": 2, "run_dir": tmp_path})
    loop.fit(options, threads.alone())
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
        elastic.release_newcomers(SimpleNamespace(split=split, transport=transport, size=3), False)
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


@pytest.mark.parametrize("target_size, needed", [(3, 0), (4, 1), (7, 2)])
def test_the_lowest_spares_fill_up_the_training_ranks(monkeypatch, target_size, needed):
    monkeypatch.setattr(watch, "spare_processes", [])

    def program(comm):
        world = comm.split(0, -comm.rank).transport
        world.all_agree = bool
        assert Membership(world, 5).training() is world
        membership = Membership(world, target_size, initial_spares=3)
        training = membership.training(spare=True) if world.rank > 2 else membership.training()
        assert (membership.spares, membership.spares_needed) == (2, needed)
        filled = membership.with_spares()
        assert (filled is world) == (needed == 2)
        if training:
            membership.close()
        else:
            assert membership.run_ended() is True
        return training and training.rank, filled and filled.rank

    training, filled = zip(*reversed(threads.run(5, program)), strict=True)
    assert training == (0, 1, 2, None, None)
    assert filled == (*range(3 + needed), *[None] * (2 - needed))


@pytest.mark.parametrize("has_ended", [False, True])
def test_after_a_failure_a_spare_knows_whether_the_run_had_ended(has_ended):
    world = Mock(receive=lambda flag, source: flag.fill(has_ended) or Mock())
    world.send.return_value.wait.side_effect = RankFailed
    assert Membership(world, 2).run_ended() is has_ended
    assert world.send.call_args.args[1] == 0


@pytest.mark.parametrize(
    "rank, done, waited_s", [(0, [False, True], 0), (0, RankFailed, 0), (0, bool, 5), (1, bool, 0)]
)
def test_rank_0_kills_spares_that_do_not_answer(ends, monkeypatch, rank, done, waited_s):
    clock = Clock(monkeypatch, rank_failure)
    world = Mock(rank=rank, size=3)
    world.receive.return_value.done.side_effect = done
    Membership(world, 2, spares=1).close()
    assert sum(clock.naps) == pytest.approx(waited_s, abs=0.011)
    assert ends == ([("end frozen", "the end")] if waited_s else [])


@pytest.mark.parametrize("fails", ["here", "elsewhere", ""])
def test_a_failure_on_any_rank_is_raised_after_a_vote(ends, fails):
    world = Mock(rank=0, size=3, split=lambda color, key: body())
    world.all_agree.return_value = not fails
    body = Mock(side_effect=RankFailed if fails == "here" else None)
    membership = Membership(world, 2, spares=1)
    for work in (membership.with_spares, rank_failure.all_or_none(world)(body)):
        with pytest.raises(RankFailed) if fails else contextlib.nullcontext():
            work()
    vote = [call.revoke(), call.all_agree(False)] if fails == "here" else [call.all_agree(True)]
    assert world.mock_calls == 2 * vote
    assert len(membership.given_up) == (fails == "here")
