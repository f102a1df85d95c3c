"""Shares by speed: the gradient does not depend on them, noise does not move them, and they outlive
runs and ranks.
"""

import itertools
import random

import numpy as np
import pytest

from hpcai.comm import threads
from hpcai.errors import UsageError
from hpcai.train.optional.balance import EVERY, Balance, optimal_shares, proportional_shares, step_s
from hpcai.train.options import compatibility, parser
from hpcai.train.state import transfer
from tests.support.train import planned
from tests.support.train.loop import final, options, train
from tests.support.train.planned import load, new_replica

pytestmark = pytest.mark.usefixtures("clean_environment")

UNITS, FIXED = 256, 0.15
"""Of a full batch; and what of a step with equal shares is the update."""


def ratios(speed_of, steps, noise, seed):
    """For each step of modelled ranks, how much longer it is than with the best shares, and after
    which steps shares changed.

    Times vary log-normally by `noise`, and one step in 50 takes five times as long.
    """
    rng = random.Random(seed)
    ranks = len(speed_of(0))
    slowdowns = []
    changed = []
    each = (1 - FIXED) * ranks / UNITS
    balances = [Balance(rank, ranks, UNITS, UNITS) for rank in range(ranks)]
    for step in range(steps):
        speeds = speed_of(step)
        shares = balances[0].shares
        timings = [balance.timings(step) for balance in balances]
        for speed, share, balance in zip(speeds, shares, balances, strict=True):
            of_samples = (
                share
                * each
                / speed
                * rng.lognormvariate(0, noise)
                * (5 if rng.random() < 0.02 else 1)
            )
            of_update = FIXED / speed * rng.lognormvariate(0, noise)
            balance.record(of_samples, of_update, UNITS)
        outcomes = {
            balance.rebalance([sum(column) for column in zip(*timings, strict=True)])
            for balance in balances
        }
        changed += [step] if outcomes == {True} else []
        assert len({balance.shares for balance in balances}) == 1
        assert sum(balances[0].shares) == UNITS
        times = [each / speed for speed in speeds], [FIXED / speed for speed in speeds]
        slowdowns.append(step_s(shares, *times) * sum(speeds) / ranks)
    return slowdowns, changed


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("speeds", [(1, 0.5), (1, 1, 0.25, 1), (0.9, 1.1, 0.3, 1, 1, 0.5, 1, 1)])
def test_shares_follow_speeds_and_noise_does_not_move_them(speeds, seed):
    slowdowns, changed = ratios(lambda step: speeds, 600, 0.1, seed)
    assert slowdowns[0] > 1.4
    assert max(slowdowns[50:]) < 1.08
    assert len([step for step in changed if step >= 50]) <= 4


def test_equal_ranks_keep_equal_shares():
    assert ratios(lambda step: (1, 1, 1, 1), 600, 0.05, 0)[1] == []


def test_a_rank_that_becomes_slower_or_faster_is_followed():
    slowdowns, _ = ratios(lambda step: (1, 0.5) if 200 <= step < 400 else (1, 1), 600, 0.05, 0)
    assert max(slowdowns[230:400] + slowdowns[430:]) < 1.08


def test_the_division_is_optimal():
    rng = random.Random(0)
    for _ in range(100):
        ranks = rng.randint(1, 4)
        units = rng.randint(4, 9)
        times = [
            [rng.choice((0.5, 1, 1.5, 3)) for _ in range(ranks)],
            [rng.choice((0, 0, 1, 5)) for _ in range(ranks)],
        ]
        optimum = optimal_shares(units, *times)
        possible = [
            some
            for some in itertools.product(range(1, units + 1), repeat=ranks)
            if sum(some) == units
        ]
        assert optimum in possible
        assert step_s(optimum, *times) == pytest.approx(
            min(step_s(some, *times) for some in possible)
        )


@pytest.fixture
def moving(monkeypatch):
    """Shares change after each step, on all ranks alike."""

    def observe(balance, timings):
        balance.changes = getattr(balance, "changes", 0) + 1
        balance.shares = tuple(
            np.random.default_rng(balance.changes).integers(1, 20, len(balance.shares)).tolist()
        )
        return True

    monkeypatch.setattr(Balance, "rebalance", observe)


TEXT = "--layers 1 --width 8 --heads 2 --context 8 --dropout 0.4 --batch 24"
EXACT = [
    (3, "--hidden 16 --class-weights balanced --batch 37"),
    (2, "--hidden 16 --zero 2 --bucket-bytes 2000"),
    (3, TEXT),
    (4, f"{TEXT} --mesh dp=2,pp=2 --micro-batches 2"),
    (2, f"{TEXT} --mesh dp=1,tp=2"),
]


@pytest.mark.slow
@pytest.mark.parametrize("ranks, flags", EXACT)
def test_any_shares_give_the_parameters_of_one_process(tmp_path, moving, ranks, flags):
    """Dropout too: its masks belong to samples, not to ranks."""
    (tmp_path / "text.txt").write_bytes(
        bytes(np.random.default_rng(0).integers(97, 123, 2000, np.uint8))
    )
    flags = [
        *(["--data", f"text:{tmp_path / 'text.txt'}"] if "--layers" in flags else []),
        *flags.split(),
    ]
    flags += ["--dtype", "f64", "--optimizer", "sgd", "--lr", "0.1", "--steps", "12"]
    train(
        1, options(tmp_path, *flags, "--mesh", "", "--zero", "0", "--micro-batches", "1", run="one")
    )
    summary = train(ranks, options(tmp_path, *flags, "--balance", "auto"))
    np.testing.assert_allclose(
        final(tmp_path)["params"], final(tmp_path, "one")["params"], rtol=1e-12, atol=1e-12
    )
    assert len(summary["shares"]) == summary["mesh"]["dp"]


def test_with_fixed_micro_batches_any_shares_give_the_same_bits(tmp_path, moving):
    flags = [
        "--hidden",
        "16",
        "--compress",
        "reproducible",
        "--fixed-micro-batch",
        "4",
        "--steps",
        "12",
        "--batch",
        "50",
    ]
    train(1, options(tmp_path, *flags, run="one"))
    train(3, options(tmp_path, *flags, "--balance", "auto"))
    assert final(tmp_path)["params"].tobytes() == final(tmp_path, "one")["params"].tobytes()


def test_shares_resume_on_as_many_ranks_and_start_equal_on_others(tmp_path, monkeypatch):
    def observe(balance, timings):
        balance.shares = (40, 24)
        return True

    monkeypatch.setattr(Balance, "rebalance", observe)
    flags = ["--hidden", "8", "--balance", "auto", "--steps", "3"]
    assert train(2, options(tmp_path, *flags))["shares"] == [40, 24]

    def resumed(comm):
        chosen = options(tmp_path, *flags, "--resume", "auto")
        replica = new_replica(chosen, load(chosen, comm), comm)
        assert planned.restored(chosen, replica).step == 3
        return replica.shares

    assert threads.run(2, resumed) == [(40, 24)] * 2
    assert threads.run(3, resumed) == [(21, 21, 22)] * 3


@pytest.mark.parametrize("counter", [None, [1], [0, 64], [1.5, 2], [True, 1], "12", [1 << 50, 1]])
def test_a_damaged_checkpoint_leaves_equal_shares(counter):
    balance = Balance(0, 2, 64, 64)
    balance.persistent().put(counter)
    assert balance.shares == (32, 32)


def test_shares_of_ranks_that_are_left_stay_and_new_ranks_take_the_mean(tmp_path):
    chosen = options(tmp_path, "--hidden", "8", "--balance", "auto")

    def program(comm):
        dataset = load(chosen, comm)
        old = new_replica(chosen, dataset, comm)
        old.balance.shares = (30, 10, 14, 10)
        left = comm.split(None if comm.rank == 1 else 0)
        if left is None:
            return (36, 16, 12)
        fresh = new_replica(chosen, dataset, left)
        transfer.carry_over(old, fresh, {0, 2, 3})
        return fresh.shares

    assert threads.run(4, program) == [(36, 16, 12)] * 4
    balance = Balance(0, 3, 54, 54)
    balance.shares = (30, 14, 10)
    assert balance.among([0, 1, 2], 5) == (18, 8, 6, 11, 11)


def test_shares_in_proportion_fill_the_batch_and_stay_if_they_do_already():
    rng = random.Random(0)
    for _ in range(1000):
        parts = [rng.randint(1, 200) for _ in range(rng.randint(1, 9))]
        assert proportional_shares(sum(parts), parts) == tuple(parts)
        units = rng.randint(len(parts), 2000)
        shares = proportional_shares(units, parts)
        assert sum(shares) == units
        assert all(
            abs(share - units * part / sum(parts)) < len(parts)
            for share, part in zip(shares, parts, strict=True)
        )


def test_shares_of_another_batch_size_still_follow_speeds():
    """Shares are compared in units of the present batch."""
    balance = Balance(0, 2, 128, 128)
    balance.persistent().put([40, 24])
    assert balance.shares == (80, 48)
    for _ in range(2):
        balance.rebalance([1.0, 1.0, 0.0, 0.0])
    assert balance.shares == (64, 64)


def test_a_disturbance_of_a_few_steps_moves_no_shares():
    """Another program takes half of rank 1's time in 10 of 50 steps."""
    _, changed = ratios(lambda step: (1, 0.5 if step % 50 < EVERY else 1), 500, 0.05, 0)
    assert [step for step in changed if step > 50] == []


def test_speeds_travel_with_the_votes(tmp_path, monkeypatch):
    """Ranks exchange timings in which rank 1 is three times slower."""
    plain = Balance.record
    monkeypatch.setattr(
        Balance,
        "record",
        lambda balance, *_: plain(balance, 3.0 if balance.rank else 1.0, 0.0, balance.targets),
    )
    summary = train(
        2, options(tmp_path, "--hidden", "8", "--balance", "auto", "--steps", str(EVERY))
    )
    assert summary["shares"] == [48, 16]


def test_options_incompatible_with_balancing_are_refused():
    with pytest.raises(UsageError, match="needs --strategy sync, got --strategy local:4"):
        parser.parse(["--balance", "auto", "--strategy", "local:4"])
    chosen = parser.parse(["--balance", "auto", "--compress", "reproducible", "--batch", "16"])
    compatibility.check_mesh(chosen, 2, 1, 1)
    with pytest.raises(UsageError, match="take a smaller --fixed-micro-batch"):
        compatibility.check_mesh(chosen, 3, 1, 1)
