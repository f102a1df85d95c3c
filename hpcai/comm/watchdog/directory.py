"""The addresses that a rank's watchdog knows.

They are those of its node's ranks, of a few contacts on every other node, and of its two neighbors
in the order of ranks. So a rank's records grow only with the number of nodes.

A *contact* asks the ranks of its node on behalf of other nodes (watch.py). The neighbors are for
`Watch.tell_end`.
"""

from __future__ import annotations

import operator
from typing import Any, NamedTuple

from hpcai.comm.base import tree
from hpcai.comm.base.layout import NodeLayout
from hpcai.comm.launch.host import Process


class WatchDirectory(NamedTuple):
    """processes: by rank. key: rank 0's secret, which authenticates questions."""

    processes: dict[int, Process]
    key: bytes


class _Subgroup:
    """Some ranks of a transport, as far as base/tree.py needs them.

    Unlike a split, making it takes no message.
    """

    def __init__(self, transport: Any, members: list[int]):
        self.transport = transport
        self.members = members
        self.rank = members.index(transport.rank)
        self.size = len(members)

    def send(self, x: Any, to: int, lane: int) -> Any:
        return self.transport.send(x, self.members[to], lane)

    def receive(self, x: Any, source: int, lane: int) -> Any:
        return self.transport.receive(x, self.members[source], lane)


def contacts(layout: NodeLayout, node: int) -> list[int]:
    """Return the ranks through which other nodes ask this node, in the order to try them.

    There are several, so that one frozen rank does not hide its node, but at most three, since a
    frozen node costs a timeout for each. They lie far apart, since neighboring ranks tend to hang
    together.
    """
    ranks = layout.nodes[node]
    # On a node of one or two ranks these coincide, and no contact is to be tried twice.
    return list(dict.fromkeys((ranks[0], ranks[-1], ranks[len(ranks) // 2])))


def exchange(transport: Any, layout: NodeLayout, process: Process, secret: bytes) -> WatchDirectory:
    """Return this rank's directory. Collective.

    process: this rank's own. secret: random bytes, of which rank 0's become the key of all ranks.
    """
    # On one node each rank needs all addresses. With more nodes that exchange would leave a record
    # of every rank on every rank.
    if len(layout.nodes) == 1:
        records = transport.exchange((process, secret))
        _, key = records[0]
        return WatchDirectory({rank: peer for rank, (peer, _) in enumerate(records)}, key)
    rank = transport.rank
    node = layout.node_of(rank)
    as_contact = {rank: process} if rank in contacts(layout, node) else {}
    processes = transport.allreduce_object(as_contact, operator.or_)
    members = list(layout.nodes[node])
    group: Any = _Subgroup(transport, members)
    processes.update(zip(members, tree.allgather_object(group, process), strict=True))
    # A neighbor may lie on another node without being a contact there.
    left = (rank - 1) % layout.size
    right = (rank + 1) % layout.size
    processes[left] = tree.shift(transport, process, to=right, source=left)
    processes[right] = tree.shift(transport, process, to=left, source=right)
    return WatchDirectory(processes, transport.broadcast_object(secret))
