"""The NUMA domains of a node's ranks, and the tree in which these ranks meet.

The cores of a domain share a memory controller. Domains are joined by slower links, so collectives
work within each domain first (kernels/cpu/node/chain.hpp).
"""

from __future__ import annotations

import itertools
from collections.abc import Hashable, Iterable, Sequence
from typing import NamedTuple

Domains = tuple[tuple[int, ...], ...]
"""The local ranks of each domain. Values are folded in this order."""

MAX_FLAT_RANKS = 16
"""Up to this many ranks of one domain meet at a flat barrier, where each polls all others."""

RADIX = 7
"""A leader polls this many ranks of its domain, this many leaders, and two more flags."""

NO_PARENT = -1


def grouped(names: Iterable[Hashable]) -> Domains:
    """Group the local ranks by a name for each, in the order of the groups' lowest ranks.

    >>> grouped("abaab")
    ((0, 2, 3), (1, 4))
    """
    groups: dict[Hashable, list[int]] = {}
    for rank, name in enumerate(names):
        groups.setdefault(name, []).append(rank)
    return tuple(map(tuple, groups.values()))


def named(names: Sequence[Hashable]) -> Domains:
    """Return the domains of ranks that have these names for theirs.

    If no two ranks share a domain, they count as one: they have nothing to sum beforehand.

    >>> named("aab"), named("abc")
    (((0, 1), (2,)), ((0, 1, 2),))
    """
    groups = grouped(names)
    return groups if len(groups) < len(names) else in_blocks(len(names))


def in_blocks(ranks: int, count: int = 1) -> Domains:
    """Return `count` domains of consecutive ranks, as even as possible."""
    return grouped(rank * count // ranks for rank in range(ranks))


def order(domains: Domains) -> list[int]:
    """Return the ranks in the order in which their values are folded."""
    return list(itertools.chain(*domains))


def are_interleaved(domains: Domains) -> bool:
    """Return whether values are folded in another order than that of the ranks."""
    return any(ranks[-1] - ranks[0] >= len(ranks) for ranks in domains)


def is_flat(domains: Domains) -> bool:
    """Return whether the ranks meet at a flat barrier, unless they are tuned."""
    return len(domains) == 1 and len(domains[0]) <= MAX_FLAT_RANKS


class Tree(NamedTuple):
    """How ranks meet at a barrier (kernels/cpu/node/barrier.hpp); empty for a flat barrier.

    Attributes:
        parents: for each rank, the rank that waits for it.
        groups: the ranks that read the verdict from one leader, which comes first.
    """

    parents: Sequence[int] = ()
    groups: Sequence[Sequence[int]] = ()


def tree(groups: Sequence[Sequence[int]], caches: Sequence[Hashable] = ()) -> Tree:
    """Return a tree in which each group meets below its first rank, and then these leaders meet.

    The last leader is the root, since a short sum passes from each leader to the next.

    caches: a name for each rank's cache. Ranks that share one then meet first.

    >>> tree([(0, 1, 2), (3, 4)]).parents
    [3, 0, 0, -1, 3]
    """
    parents = [NO_PARENT] * sum(map(len, groups))

    def join(ranks: Sequence[int]) -> int:
        """Put the ranks below the first one, and return it."""
        for index, rank in enumerate(ranks[1:]):
            parents[rank] = ranks[index // RADIX]
        return ranks[0]

    for group in groups:
        by_cache = grouped(caches[rank] if caches else None for rank in group)
        join([join([group[index] for index in sharing]) for sharing in by_cache])
    join([group[0] for group in reversed(groups)])
    return Tree(parents, groups)
