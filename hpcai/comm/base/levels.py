"""A communicator's nodes and rails as communicators, for work such as encoding between them.

A *rail* consists of the ranks that have the same local rank on every node. The smallest node has
one rank of each rail.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from typing import Any, NamedTuple

from hpcai.comm.base.layout import NodeLayout
from hpcai.comm.base.protocols import Collectives, SplittableComm

_level_comms: weakref.WeakSet[Collectives] = weakref.WeakSet()


class Levels(NamedTuple):
    """The communicators of one rank, or wrappers of them.

    Attributes:
        node: the ranks on this node.
        rail: this rank's rail, in the order of the nodes. A rank whose local rank some node lacks
            is alone in it.
        rails, nodes, ranks: how many there are.
        phase: returns a context for the calls on one level, which all ranks enter. A wrapper that
            checks calls uses it to raise the error of one node or rail on all ranks.
    """

    node: Any
    rail: Any
    rails: int
    nodes: int
    ranks: int
    phase: Callable[[], AbstractContextManager[None]] = nullcontext


def has_two_levels(layout: NodeLayout) -> bool:
    """Return whether there are several nodes, and several ranks on at least one of them."""
    return len(layout.nodes) > 1 and layout.largest > 1


def split_levels(comm: SplittableComm) -> Levels | None:
    """Split `comm` into nodes and rails. Collective.

    Returns: None if there is only one level: on one node, and with one rank on every node.
    """
    layout = comm.layout
    if not has_two_levels(layout):
        return None
    node, local_rank = layout.locate(comm.rank)
    rails = layout.smallest
    on_node = comm.split(node)
    rail_color = local_rank if local_rank < rails else rails + comm.rank
    rail = comm.split(rail_color, node)
    assert on_node is not None
    assert rail is not None
    _level_comms.update((on_node, rail))
    return Levels(on_node, rail, rails, len(layout.nodes), comm.size)


def is_level(comm: Collectives) -> bool:
    """Return whether `comm` is a node or a rail that `split_levels` made."""
    return comm in _level_comms


def levels_of(comm: Collectives) -> Levels | None:
    """Return `comm.levels()`; None for a user's own collectives without that method.

    The first call is collective.
    """
    levels = getattr(comm, "levels", None)
    return None if levels is None else levels()


def layout_of(comm: Collectives) -> NodeLayout:
    """Return `comm.layout`; one node for a user's own collectives without that attribute."""
    return getattr(comm, "layout", None) or NodeLayout.of_sizes([comm.size])
