"""Rounds of gossip as matrices: each keeps the mean, and how fast ranks come to it is a number."""

import numpy as np
import pytest

from hpcai.strategies.decentralized.gossip import peers
from hpcai.strategies.decentralized.topology import TOPOLOGIES, matrix, spectral_gap

EVERY = range(2, 65)


@pytest.mark.parametrize("name", TOPOLOGIES)
def test_every_round_is_doubly_stochastic_for_any_number_of_ranks(name):
    topology = TOPOLOGIES[name]
    for ranks in (1, *EVERY):
        for number in range(topology.period(ranks) or 5):
            mixing = matrix(topology.round(ranks, number, seed=3))
            assert (mixing >= 0).all()
            np.testing.assert_allclose(mixing.sum(0), 1, atol=1e-14)
            np.testing.assert_allclose(mixing.sum(1), 1, atol=1e-14)


@pytest.mark.parametrize("name", TOPOLOGIES)
def test_senders_and_receivers_match(name):
    for ranks in (1, 2, 3, 7, 8):
        terms = TOPOLOGIES[name].round(ranks, 1, seed=0)
        all_peers = [peers(terms, rank) for rank in range(ranks)]
        for rank, own_peers in enumerate(all_peers):
            assert all(peer.source != rank and peer.to != rank for peer in own_peers)
            assert sorted(peer.to for peer in own_peers) == sorted(
                other
                for other, theirs in enumerate(all_peers)
                for peer in theirs
                if peer.source == rank
            )


def product(topology, ranks, rounds):
    mixing = np.eye(ranks)
    for number in rounds:
        mixing = matrix(topology.round(ranks, number, 0)) @ mixing
    return mixing


def test_one_peer_exponential_gives_the_exact_mean_after_log2_rounds():
    for doublings in range(1, 7):
        ranks = 2**doublings
        for first in (0, 1, 7):
            mixing = product(TOPOLOGIES["exp"], ranks, range(first, first + doublings))
            np.testing.assert_array_equal(mixing, np.full((ranks, ranks), 1 / ranks))
        assert not np.allclose(product(TOPOLOGIES["exp"], ranks, range(doublings - 1)), 1 / ranks)
        assert spectral_gap(TOPOLOGIES["exp"], ranks) == 1


def test_the_gap_of_a_ring_is_that_of_theory_and_every_topology_has_one():
    for ranks in range(3, 65):
        second = (1 + 2 * np.cos(2 * np.pi / ranks)) / 3
        assert spectral_gap(TOPOLOGIES["ring"], ranks) == pytest.approx(
            1 - abs(second) if ranks > 3 else 1.0
        )
    for name, topology in TOPOLOGIES.items():
        assert all(0 < spectral_gap(topology, ranks) <= 1 for ranks in (2, 3, 6, 16, 33)), name


def test_random_pairs_differ_by_round_and_seed_and_are_pairs():
    rounds = [
        TOPOLOGIES["matching"].round(9, number, seed)[1].sources
        for number, seed in ((0, 0), (1, 0), (0, 1), (0, 0))
    ]
    assert rounds[0].tolist() == rounds[3].tolist()
    assert len({tuple(sources.tolist()) for sources in rounds}) == 3
    for sources in rounds:
        assert sources[sources].tolist() == list(range(9))
        assert (sources == np.arange(9)).sum() == 1  # the odd one stays alone
