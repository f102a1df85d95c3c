"""How ranks find their nodes, and their groups in a split, without gathering a value per rank."""

from __future__ import annotations

import operator
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from hpcai.comm.base import domains, rank_lists
from hpcai.comm.base.layout import NodeLayout
from hpcai.comm.base.protocols import Transport


class SplitOutcome(NamedTuple):
    """The outcome of a split.

    members: the ranks of this rank's color, ordered by (key, rank); empty if it has no color.
    largest: the size of the largest group.
    """

    members: Sequence[int]
    largest: int


def find_layout(transport: Transport, is_whole: bool = True) -> NodeLayout:
    """Return the layout of the transport's ranks. Collective."""
    if transport.size == 1:
        return NodeLayout.of_sizes([1])
    local = {transport.node_color(): rank_lists.single(transport.rank)}
    ranks_by_node = transport.allreduce_object(local, rank_lists.merged)
    layout = NodeLayout.of_nodes(ranks_by_node.values())
    layout.domains = find_domains(transport, layout.nodes[0], is_whole)
    layout.is_whole = is_whole
    return layout


def find_domains(transport: Transport, node: Sequence[int], is_whole: bool) -> domains.Domains:
    """Return the NUMA domains of the node that has these ranks. Collective.

    is_whole: whether the transport has the whole job, or is its `split_by_node`. Only then do
    interleaved domains count, which change the order of folds. Other groups, as those of a mesh,
    must round like their siblings, whose ranks may be placed differently.
    """
    from hpcai.comm.launch import topology

    one_domain = domains.in_blocks(len(node))
    if len(node) <= 2:
        return one_domain
    names = []
    if transport.rank in node:
        names.append(topology.domain(transport.ranks[transport.rank]))
    found = domains.named(transport.allreduce_object(names, operator.add))
    return found if is_whole or not domains.are_interleaved(found) else one_domain


def find_split(transport: Transport, color: int | None, key: int) -> SplitOutcome:
    """Return this rank's group. Collective."""
    local = {}
    if color is not None:
        local = {
            ("ranks", color): rank_lists.single(transport.rank),
            ("keys", color): rank_lists.single(key),
        }
    lists = transport.allreduce_object(local, rank_lists.merged)
    largest = max(map(len, lists.values()), default=0)
    if color is None:
        return SplitOutcome((), largest)
    ranks = lists["ranks", color]
    keys = lists["keys", color]
    if isinstance(keys, range) and keys.step > 0:  # already sorted by key
        return SplitOutcome(ranks, largest)
    order = np.argsort(rank_lists.as_array(keys), kind="stable")
    return SplitOutcome(rank_lists.compact(rank_lists.as_array(ranks)[order]), largest)
