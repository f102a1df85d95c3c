"""The table of algorithms between nodes, and `build`, which makes a rank's schedule by one of them."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from hpcai.comm.algorithms import halving, hierarchical, opening, pairwise, ring
from hpcai.comm.algorithms.hierarchical import Place, RailAlgorithm
from hpcai.comm.algorithms.schedule import FABRIC, Builder, Call, Pacing, Schedule
from hpcai.comm.layout import NodeLayout

SHORT = "short"
"""The algorithm whose opening carries the whole array. Only the cost model chooses it."""

RING_MESSAGE_BYTES, HALVING_RAIL_BYTES = 16 << 10, 64 << 10
"""There are so few rails that a message of the ring, and a rail's part in halving and doubling,
have at least so many bytes.
"""


class WorldShape(NamedTuple):
    """The number of nodes, of ranks on each node (0: nodes differ), of all ranks and, if nodes
    differ, of the smallest node.
    """

    nodes: int
    per_node: int
    ranks: int
    smallest: int = 1

    @classmethod
    def of(cls, layout: NodeLayout) -> WorldShape:
        """Return the shape of a layout."""
        if layout.smallest == layout.largest:
            return cls(len(layout.nodes), layout.smallest, layout.size)
        return cls(len(layout.nodes), 0, layout.size, layout.smallest)

    @property
    def rails(self) -> int:
        """The number of ranks that every node has."""
        return self.per_node or self.smallest

    def layout(self) -> NodeLayout:
        """Return a layout of this shape: the smallest node last, and the other nodes as even as
        possible.
        """
        others = self.nodes - 1
        rest = self.ranks - self.rails
        return NodeLayout.of_sizes(
            [*(rest // others + (node < rest % others) for node in range(others)), self.rails]
        )


class Algorithm(NamedTuple):
    """A row of the table. add(builder, layout, rank, call) adds the steps that follow the opening."""

    about: str
    add: Callable[[Builder, NodeLayout, int, Call], None]
    source: str = ""


def _in_two_levels(builder: Builder, place: Place, call: Call, along: RailAlgorithm) -> None:
    if call.kind == "alltoall":
        is_even = place.layout.smallest == place.layout.largest
        pairwise.alltoall(builder, place, call, bundled=along is halving and is_even)
    else:
        getattr(hierarchical, call.kind)(builder, place, call, along)


def rails(layout: NodeLayout, call: Call, algorithm: str) -> int:
    """Return how many ranks of each node send to other nodes."""
    least_bytes = {
        "hierarchical": RING_MESSAGE_BYTES * len(layout.nodes),
        "halving_doubling": HALVING_RAIL_BYTES,
    }
    if algorithm not in least_bytes:
        return 1
    return max(1, min(layout.smallest, call.length * call.fold_itemsize // least_bytes[algorithm]))


def _ring(builder: Builder, layout: NodeLayout, rank: int, call: Call) -> None:
    _in_two_levels(builder, Place(layout.flat, rank), call, ring)


def _hierarchical(builder: Builder, layout: NodeLayout, rank: int, call: Call) -> None:
    _in_two_levels(builder, Place(layout, rank, rails(layout, call, "hierarchical")), call, ring)


def _halving(builder: Builder, layout: NodeLayout, rank: int, call: Call) -> None:
    _in_two_levels(
        builder, Place(layout, rank, rails(layout, call, "halving_doubling")), call, halving
    )


def _nothing(builder: Builder, layout: NodeLayout, rank: int, call: Call) -> None:
    """Add no step: the communicator calls the library after the opening."""


ALGORITHMS = {
    "ring": Algorithm(
        "one ring of messages through all ranks",
        _ring,
        "Patarasuk & Yuan, doi:10.1016/j.jpdc.2008.09.002",
    ),
    "halving_doubling": Algorithm(
        "shared memory on each node, log2 N rounds along each rail",
        _halving,
        "Träff, arXiv:2410.14234",
    ),
    "hierarchical": Algorithm(
        "shared memory on each node, a ring along each rail",
        _hierarchical,
        "Jia et al., arXiv:1807.11205",
    ),
    "mpi": Algorithm("the library's own MPI_Allreduce", _nothing),
}
"""The algorithms that a call can name."""

_CARRIED = {
    "allreduce": opening.reduce,
    "reduce_scatter": opening.reduce,
    "allgather": opening.allgather,
    "broadcast": opening.broadcast,
    "alltoall": opening.alltoall,
}


def build(
    layout: NodeLayout,
    rank: int,
    call: Call,
    algorithm: str,
    pacing: Pacing = FABRIC,
    opens: bool = True,
) -> Schedule:
    """Return a rank's schedule.

    On a single node the named algorithms take each rank for a node of its own.

    opens: as for `Builder`.

    >>> steps = build(NodeLayout.of_sizes([1, 1]), 0, Call("allreduce", 2, 4), SHORT).steps
    >>> [type(step).__name__ for step in steps]
    ['Copy', 'Receive', 'Send', 'Await', 'Await', 'Compare', 'Fold', 'Check', 'Copy']
    """
    builder = Builder(pacing, opens)
    place = Place(layout, rank)
    if call.array.nbytes == 0:
        opening.agree(builder, place)
    elif algorithm == SHORT:
        assert len(layout.nodes) > 1
        assert opening.carried_bytes(call, layout.size) <= opening.SHORT_BYTES
        _CARRIED[call.kind](builder, place, call)
    else:
        opening.agree(builder, place)
        ALGORITHMS[algorithm].add(
            builder, layout if len(layout.nodes) > 1 else layout.flat, rank, call
        )
    return builder.finish(call.widens)
