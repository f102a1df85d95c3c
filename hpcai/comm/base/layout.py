"""The layout of a communicator: which of its ranks share a node."""

from __future__ import annotations

import bisect
import itertools
from collections.abc import Hashable, Iterable, Sequence
from functools import cached_property

import numpy as np

from hpcai.comm.base import domains, rank_lists
from hpcai.common.text import counted
from hpcai.common.xp import Array


class NodeLayout:
    """The ranks of each node. Nodes are numbered in the order of their lowest ranks.

    Blocks of consecutive ranks and cyclic placements take memory for each node; other layouts 8
    bytes for each rank.

    Attributes:
        nodes: the ranks of each node, ascending (see rank_lists.py). A rank's index in its node is
            its local rank.
        size: the number of ranks.
        smallest, largest: the fewest and the most ranks on a node.
        is_in_blocks: whether every node has consecutive ranks.
        domains: the NUMA domains of the first node. Other nodes usually have the same, and only
            speed depends on that.
        is_whole: as for `splitting.find_domains`.

    >>> cyclic = NodeLayout("ababa")
    >>> [list(ranks) for ranks in cyclic.nodes], cyclic.locate(3), str(cyclic)
    ([[0, 2, 4], [1, 3]], (1, 1), '2 nodes of 2 to 3 ranks')
    """

    def __init__(self, hosts: Iterable[Hashable] = (), nodes: Iterable[Sequence[int]] = ()):
        """Give either argument.

        hosts: for each rank, any value that is equal for the ranks of a node.
        nodes: as for `of_nodes`.
        """
        self.nodes = tuple(nodes or map(rank_lists.compact, domains.grouped(hosts)))
        self.size = sum(map(len, self.nodes))
        self.smallest = min(map(len, self.nodes))
        self.largest = max(map(len, self.nodes))
        self.domains = domains.in_blocks(len(self.nodes[0]))
        self.is_whole = True
        self._first_ranks = [ranks[0] for ranks in self.nodes]
        self.is_in_blocks = all(ranks[-1] - ranks[0] == len(ranks) - 1 for ranks in self.nodes)
        self._is_cyclic = all(
            ranks == range(node, self.size, len(self.nodes))
            for node, ranks in enumerate(self.nodes)
        )

    @classmethod
    def of_nodes(cls, nodes: Iterable[Sequence[int]]) -> NodeLayout:
        """Return the layout with these compact lists of ranks, ordered by their lowest ranks."""
        return cls(nodes=nodes)

    @classmethod
    def of_sizes(cls, sizes: Iterable[int]) -> NodeLayout:
        """Return the layout in which consecutive ranks fill nodes of these sizes."""
        bounds = itertools.pairwise([0, *itertools.accumulate(sizes)])
        return cls.of_nodes(range(start, stop) for start, stop in bounds if start < stop)

    @cached_property
    def flat(self) -> NodeLayout:
        """The layout in which each of these ranks is a node."""
        return NodeLayout.of_nodes(map(rank_lists.single, range(self.size)))

    def node_of(self, rank: int) -> int:
        """Return the number of a rank's node."""
        if not 0 <= rank < self.size:
            raise IndexError(f"expected a rank from 0 to {self.size - 1}, got {rank}")
        if self.is_in_blocks:
            return bisect.bisect_right(self._first_ranks, rank) - 1
        if self._is_cyclic:
            return rank % len(self.nodes)
        return int(self._node_table[rank])

    def locate(self, rank: int) -> tuple[int, int]:
        """Return a rank's node and its local rank."""
        node = self.node_of(rank)
        return node, self.nodes[node].index(int(rank))

    def rail_ranks(self, rails: int) -> Sequence[int]:
        """Return the local ranks that carry so many rails, ascending and beginning with 0.

        They are spread over the domains, each of which may have its own network adapter.

        >>> layout = NodeLayout.of_sizes([8, 8])
        >>> layout.domains = domains.in_blocks(8, 2)
        >>> layout.rail_ranks(2)
        (0, 4)
        """
        if len(self.domains) == 1 or rails == self.smallest:
            return range(rails)
        ranks = [rank for rank in domains.order(self.domains) if rank < self.smallest]
        return tuple(sorted(ranks[rail * len(ranks) // rails] for rail in range(rails)))

    @cached_property
    def _node_table(self) -> Array:
        """The node of each rank, for layouts that are neither in blocks nor cyclic."""
        table = np.empty(self.size, np.intc)
        for node, ranks in enumerate(self.nodes):
            table[rank_lists.as_array(ranks)] = node
        return table

    def __str__(self) -> str:
        fewest = f"{self.smallest} to " if self.smallest < self.largest else ""
        return f"{counted(len(self.nodes), 'node')} of {fewest}{counted(self.largest, 'rank')}"
