"""The layout of a communicator: which of its ranks share a node."""

from __future__ import annotations

from collections.abc import Hashable, Iterable, Sequence

from hpcai.core.text import counted


class NodeLayout:
    """The ranks of each node. Nodes are numbered in the order of their lowest ranks.

    nodes: the ranks of each node, ascending. A rank's index in its node is its local rank.
    size: the number of ranks.
    smallest, largest: the fewest and the most ranks on a node.

    >>> cyclic = NodeLayout("ababa")
    >>> cyclic.nodes, cyclic.locate(3), str(cyclic)
    (((0, 2, 4), (1, 3)), (1, 1), '2 nodes of 2 to 3 ranks')
    """

    def __init__(self, hosts: Iterable[Hashable]):
        """hosts: for each rank, any value that is equal for the ranks of a node."""
        ranks_by_host: dict[Hashable, list[int]] = {}
        for rank, host in enumerate(hosts):
            ranks_by_host.setdefault(host, []).append(rank)
        self.nodes = tuple(tuple(ranks) for ranks in ranks_by_host.values())
        self.size = sum(map(len, self.nodes))
        self.smallest = min(map(len, self.nodes))
        self.largest = max(map(len, self.nodes))
        self._node_of = [0] * self.size
        for node, ranks in enumerate(self.nodes):
            for rank in ranks:
                self._node_of[rank] = node

    @classmethod
    def of_sizes(cls, sizes: Sequence[int]) -> NodeLayout:
        """Return the layout in which consecutive ranks fill nodes of these sizes."""
        return cls(node for node, size in enumerate(sizes) for _ in range(size))

    def node_of(self, rank: int) -> int:
        """Return the number of a rank's node."""
        return self._node_of[rank]

    def locate(self, rank: int) -> tuple[int, int]:
        """Return a rank's node and its local rank."""
        node = self._node_of[rank]
        return node, self.nodes[node].index(rank)

    def __str__(self) -> str:
        fewest = f"{self.smallest} to " if self.smallest < self.largest else ""
        return f"{counted(len(self.nodes), 'node')} of {fewest}{counted(self.largest, 'rank')}"
