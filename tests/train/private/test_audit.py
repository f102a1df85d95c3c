"""An audit of the private step: attacks give lower bounds of epsilon, which must stay below the
accountant's upper bounds.

An attack sees only the noisy gradients. It guesses whether a sample was in the data, and
Clopper-Pearson intervals of its error rates bound epsilon from below (Jagielski et al.,
arXiv:2006.07709). The guarantee holds for every delta at once, so several deltas are tried: a large
one shows faults that a few thousand guesses cannot show at 1e-5.
"""

import functools

import numpy as np
import pytest

from hpcai.comm import threads
from hpcai.data import sharding
from hpcai.data.dataset import Dataset
from hpcai.nn import clipping
from hpcai.train.optional.private import accounting, randomness, step
from hpcai.train.optional.private.step import Mechanism
from hpcai.train.options import parser
from tests.support.train.planned import new_replica

pytest.importorskip("dp_accounting")
beta = pytest.importorskip("scipy.stats").beta

RANKS = 4
DELTAS = (1e-5, 0.1, 0.3, 0.5, 0.6)
CANARIES = 512
EPOCHS = 8
STEPS = 4
CONFIDENCE = 1e-3
"""The probability that one interval is wrong."""


def gradients(ranks, x, mechanism, steps):
    """Return each step's noisy sum for the weights of a linear model at 0.

    A sample's gradient points along its row of x.
    """
    dataset = Dataset(
        "canaries", x, np.full((len(x), 1), -1.0), x, np.zeros((len(x), 1)), x.shape[1:], 0
    )
    values = {"private": "noise_multiplier=1,delta=1e-5", "model": "softmax", "optimizer": "sgd"}

    def observe(comm):
        replica = new_replica(parser.from_values(values), dataset, comm)
        seen = []
        replica.params[:] = 0
        for number in range(steps):
            step.private_step(replica, dataset, mechanism, number, 0.0)
            seen.append(replica.buffers.grads[: x.shape[1]] * mechanism.batch)
        return np.array(seen)

    return threads.run(ranks, observe)[0]


@functools.cache
def claims(mechanism, steps):
    return {delta: accounting.epsilon({mechanism[:2]: steps}, delta) for delta in DELTAS}


def excess(present, absent, thresholds, mechanism, steps):
    """Return by how much the best lower bound from these scores exceeds the accountant's epsilon."""
    worst = -np.inf
    for threshold in thresholds:
        for hits, false in (
            (present > threshold, absent > threshold),
            (absent <= threshold, present <= threshold),
        ):
            low = beta.ppf(CONFIDENCE, hits.sum(), (~hits).sum() + 1) if hits.any() else 0.0
            high = (
                beta.ppf(1 - CONFIDENCE, false.sum() + 1, (~false).sum())
                if not false.all()
                else 1.0
            )
            for delta, claimed in claims(mechanism, steps).items():
                if low > delta:
                    worst = max(worst, np.log((low - delta) / high) - claimed)
    return worst


def canary_attack():
    """Each of many canaries has a weight of its own, and half of them are in the data.

    The score is its largest gradient.
    """
    x = 1000 * np.eye(CANARIES // 2, CANARIES, dtype=np.float32)
    mechanism = Mechanism(1 / STEPS, 0.35, 1.0, len(x) // STEPS)
    seen = gradients(RANKS, x, mechanism, EPOCHS * STEPS)
    scores = seen.reshape(EPOCHS, STEPS, CANARIES).max(1)
    return excess(scores[:, : len(x)], scores[:, len(x) :], (0.5, 0.7, 1.0, 2.0), mechanism, STEPS)


def size_attack():
    """One sample is added to one other.

    The score is the smallness of the noise, which must not tell the size of the batch.
    """
    mechanism = Mechanism(0.5, 8.0, 1.0, 1)
    with_it, without = (
        gradients(1, np.zeros((n, 64), np.float32), mechanism, 150).std(1) for n in (2, 1)
    )
    return excess(-with_it, -without, (-5.6, -8.0), mechanism, 1)


def shuffling_sold_as_poisson(monkeypatch):
    steps = iter(range(10**6))
    monkeypatch.setattr(
        randomness,
        "poisson_sample",
        lambda n, rate: sharding.global_batch(n, int(n * rate), 0, next(steps)),
    )


def noise_divided_by_ranks(monkeypatch):
    add = randomness.add_noise_into
    monkeypatch.setattr(
        randomness, "add_noise_into", lambda x, deviation: add(x, deviation / RANKS)
    )


def clipping_per_rank(monkeypatch):
    """Each rank clips the mean of its samples, whose gradients are orthogonal here."""
    factors = clipping.factors
    monkeypatch.setattr(
        clipping,
        "factors",
        lambda squares, limit: factors(0 * squares + squares.mean() / len(squares), limit),
    )


def mean_by_the_actual_batch(monkeypatch):
    mean = step.noisy_mean_into
    monkeypatch.setattr(
        step,
        "noisy_mean_into",
        lambda replica, dataset, batch, mechanism: mean(
            replica, dataset, batch, mechanism._replace(batch=max(1, len(batch)))
        ),
    )


@pytest.mark.slow
def test_twenty_audits_find_no_more_leakage_than_epsilon(seeded):
    assert max(attack() for _ in range(20) for attack in (canary_attack, size_attack)) <= 0


@pytest.mark.parametrize(
    "plant, attack",
    [
        (shuffling_sold_as_poisson, canary_attack),
        (noise_divided_by_ranks, canary_attack),
        (clipping_per_rank, canary_attack),
        (mean_by_the_actual_batch, size_attack),
    ],
)
@pytest.mark.slow
def test_the_audit_finds_a_planted_bug(seeded, monkeypatch, plant, attack):
    plant(monkeypatch)
    assert attack() > 0
