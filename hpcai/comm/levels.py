"""A communicator's two levels as communicators of their own, for work between them, such as encoding.

A *rail* consists of the ranks that have the same local rank on every node. The smallest node has one rank of each rail.
"""

from __future__ import annotations

from typing import NamedTuple

from hpcai.comm.protocols import SplittableComm


class Levels(NamedTuple):
    """The communicators of one rank.

    node: the ranks on this node.
    rail: this rank's rail, in the order of the nodes. A rank whose local rank some node lacks is alone in it.
    rails, nodes, ranks: how many there are.
    """

    node: SplittableComm
    rail: SplittableComm
    rails: int
    nodes: int
    ranks: int


def split_levels(comm: SplittableComm) -> Levels | None:
    """Split `comm` into nodes and rails. Collective.

    Returns: None if there is only one level: on one node, and with one rank on every node.
    """
    layout = comm.layout
    if len(layout.nodes) == 1 or layout.largest == 1:
        return None
    node, local_rank = layout.locate(comm.rank)
    rails = layout.smallest
    on_node = comm.split_by_node()
    rail = comm.split(local_rank if local_rank < rails else rails + comm.rank, node)
    assert rail is not None
    return Levels(on_node, rail, rails, len(layout.nodes), comm.size)
