"""Rounds of gossip as matrices: each keeps the mean, and how fast ranks come to it is a number."""

import numpy as np
import pytest

from hpcai.strategies.decentralised.gossip import peers
from hpcai.strategies.decentralised.topology import TOPOLOGIES, matrix, spectral_gap

EVERY = range(2, 65)


@pytest.mark.parametrize("name", TOPOLOGIES)
def test_every_round_is_doubly_stochastic_for_any_number_of_ranks(name):
    topology = TOPOLOGIES[name]
    for ranks in (1, *EVERY):
        for number in range(topology.period(ranks) or 5):
            found = matrix(topology.round(ranks, number, seed=3))
            assert (found >= 0).all()
            np.testing.assert_allclose(found.sum(0), 1, atol=1e-14)
            np.testing.assert_allclose(found.sum(1), 1, atol=1e-14)


@pytest.mark.parametrize("name", TOPOLOGIES)
def test_who_gets_parameters_of_a_rank_is_who_it_sends_them_to(name):
    for ranks in (1, 2, 3, 7, 8):
        terms = TOPOLOGIES[name].round(ranks, 1, seed=0)
        all_peers = [peers(terms, rank) for rank in range(ranks)]
        for rank, found in enumerate(all_peers):
            assert all(peer.source != rank and peer.to != rank for peer in found)
            assert sorted(peer.to for peer in found) == sorted(
                other for other, theirs in enumerate(all_peers) for peer in theirs if peer.source == rank
            )


def product(topology, ranks, rounds):
    found = np.eye(ranks)
    for number in rounds:
        found = matrix(topology.round(ranks, number, 0)) @ found
    return found


def test_one_peer_exponential_gives_the_exact_mean_after_log2_rounds():
    for doublings in range(1, 7):
        ranks = 2**doublings
        for first in (0, 1, 7):
            found = product(TOPOLOGIES["exp"], ranks, range(first, first + doublings))
            np.testing.assert_array_equal(found, np.full((ranks, ranks), 1 / ranks))
        assert not np.allclose(product(TOPOLOGIES["exp"], ranks, range(doublings - 1)), 1 / ranks)
        assert spectral_gap(TOPOLOGIES["exp"], ranks) == 1


def test_the_gap_of_a_ring_is_that_of_theory_and_every_topology_has_one():
    for ranks in range(3, 65):
        second = (1 + 2 * np.cos(2 * np.pi / ranks)) / 3
        assert spectral_gap(TOPOLOGIES["ring"], ranks) == pytest.approx(1 - abs(second) if ranks > 3 else 1.0)
    for name, topology in TOPOLOGIES.items():
        assert all(0 < spectral_gap(topology, ranks) <= 1 for ranks in (2, 3, 6, 16, 33)), name


def test_random_pairs_differ_by_round_and_seed_and_are_pairs():
    rounds = [TOPOLOGIES["matching"].round(9, number, seed)[1].sources for number, seed in ((0, 0), (1, 0), (0, 1), (0, 0))]
    assert rounds[0].tolist() == rounds[3].tolist()
    assert len({tuple(one.tolist()) for one in rounds}) == 3
    for one in rounds:
        assert one[one].tolist() == list(range(9))
        assert (one == np.arange(9)).sum() == 1  # the odd one stays alone
