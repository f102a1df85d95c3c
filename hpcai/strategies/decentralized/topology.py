"""Gossip topologies: which ranks average their parameters in a round.

A round is a list of terms, each a weight and a permutation of the ranks: rank r gets `weight` times
the parameters of rank `sources[r]`. Weights add up to 1, so that the matrix, the weighted sum of
the permutations, is doubly stochastic and the mean of all ranks stays as it is. In each term a rank
sends one message and receives one.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

import numpy as np

from hpcai.common.xp import Array
from hpcai.ops import random

RANDOM_ROUNDS = 64
"""The number of random rounds from which `spectral_gap` is estimated."""

ROUNDING_ERROR = 1e-12
"""A remaining distance from the mean below this counts as 0."""


class Term(NamedTuple):
    """A weight, and for each rank the rank from which it gets parameters."""

    weight: float
    sources: Array


Round = list[Term]


class Topology(NamedTuple):
    """A sequence of gossip rounds.

    about: a description for the help.
    round(ranks, number, seed): returns the round of that number.
    period(ranks): the number of rounds in a cycle; 0 if rounds are random.
    """

    about: str
    round: Callable[[int, int, int], Round]
    period: Callable[[int], int]
    source: str = ""


def _shifted(ranks: int, offset: int) -> Array:
    return (np.arange(ranks) + offset) % ranks


def _pairwise_mean(sources: Array) -> Round:
    """Return the round in which each rank takes the mean of itself and its source."""
    return [Term(0.5, np.arange(len(sources))), Term(0.5, sources)]


def _ring(ranks: int, round_index: int, seed: int) -> Round:
    if ranks < 3:  # the two neighbors would be the same rank
        return _complete(ranks, round_index, seed)
    return [Term(1 / 3, _shifted(ranks, offset)) for offset in (0, -1, 1)]


def _exponential(ranks: int, round_index: int, seed: int) -> Round:
    return _pairwise_mean(_shifted(ranks, 2 ** (round_index % _ceil_log2(ranks))))


def _ceil_log2(ranks: int) -> int:
    """Return ceil(log2(ranks)), and at least 1."""
    return max(1, (ranks - 1).bit_length())


def _matching(ranks: int, round_index: int, seed: int) -> Round:
    order = random.generator(seed, round_index).permutation(ranks)
    sources = np.arange(ranks)
    left = order[0 : ranks - 1 : 2]
    right = order[1::2]
    sources[left], sources[right] = right, left
    return _pairwise_mean(sources)


def _complete(ranks: int, round_index: int, seed: int) -> Round:
    return [Term(1 / ranks, _shifted(ranks, offset)) for offset in range(ranks)]


TOPOLOGIES = {
    "ring": Topology("the mean with both neighbors", _ring, lambda ranks: 1),
    "exp": Topology(
        "the mean with the rank 1, 2, 4, ... further, in turn",
        _exponential,
        _ceil_log2,
        source="Ying et al., arXiv:2110.13363",
    ),
    "matching": Topology("the mean with a random rank, in pairs", _matching, lambda ranks: 0),
    "complete": Topology("the mean of all ranks", _complete, lambda ranks: 1),
}
"""Name -> topology."""


def matrix(terms: Round) -> Array:
    """Return the mixing matrix (P, P) of a round: row r has rank r's weights for all ranks."""
    ranks = len(terms[0].sources)
    mixing = np.zeros((ranks, ranks))
    for weight, sources in terms:
        mixing[np.arange(ranks), sources] += weight
    return mixing


def spectral_gap(topology: Topology, ranks: int, seed: int = 0) -> float:
    """Return the fraction by which a round shrinks the ranks' distance from their mean.

    It is the worst case, averaged over a period. For one matrix W that repeats this is
    1 - |second eigenvalue|; 1 means that ranks have the exact mean after a period.

    >>> [round(spectral_gap(TOPOLOGIES[name], 8), 3) for name in ("ring", "exp", "complete")]
    [0.195, 1.0, 1.0]
    """
    rounds = topology.period(ranks) or RANDOM_ROUNDS
    product: Any = np.eye(ranks)
    for number in range(rounds):
        product = matrix(topology.round(ranks, number, seed)) @ product
    # the spectral norm of the difference from the matrix that gives all ranks the exact mean
    remaining = float(np.linalg.norm(product - 1 / ranks, 2))
    return 1.0 if remaining < ROUNDING_ERROR else 1 - remaining ** (1 / rounds)
