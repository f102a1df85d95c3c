"""The table of algorithms between nodes, and `build`, which makes a rank's schedule with one.

A *rail* is one rank of each node; rails share an array, and send side by side. The *opening* is the
exchange that begins every schedule, in which the ranks compare their calls (opening.py).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple

from hpcai.comm.algorithms import halving, hierarchical, opening, pairwise, ring, to_owners
from hpcai.comm.algorithms.hierarchical import Place, RailAlgorithm
from hpcai.comm.algorithms.schedule import FABRIC, FIRST_RUN, Builder, Call, Pacing, Schedule
from hpcai.comm.base import domains
from hpcai.comm.base.layout import NodeLayout
from hpcai.common.integers import ceil_div

SHORT = "short"
"""The algorithm that sends the whole array in the opening. Only the cost model chooses it."""

RING_MESSAGE_BYTES = 16 << 10
"""The ring uses only as many rails as keep its messages at least this long."""

HALVING_RAIL_BYTES = 64 << 10
"""Halving and doubling use only as many rails as have at least this many bytes each."""


class WorldShape(NamedTuple):
    """A summary of a layout, for the cost model.

    Unlike a layout it is a few integers, so it can be a cache's key, or describe a job that is not
    running.

    Attributes:
        nodes: the number of nodes.
        per_node: the ranks on each node; 0 if nodes differ.
        ranks: the number of all ranks.
        smallest: if nodes differ, the ranks on the smallest.
        domains: the NUMA domains of a node.
    """

    nodes: int
    per_node: int
    ranks: int
    smallest: int = 1
    domains: int = 1

    @classmethod
    def of(cls, layout: NodeLayout) -> WorldShape:
        """Return the shape of a layout."""
        shape = cls(len(layout.nodes), layout.smallest, layout.size, domains=len(layout.domains))
        if layout.smallest == layout.largest:
            return shape
        return shape._replace(per_node=0, smallest=layout.smallest)

    @property
    def rails(self) -> int:
        """The number of ranks that every node has, which is the most rails that a call can use."""
        return self.per_node or self.smallest

    def layout(self) -> NodeLayout:
        """Return a layout of this shape: the smallest node last, the others as even as possible.

        The cost model counts the steps of rank 0, which must therefore be on a largest node.
        """
        others = self.nodes - 1
        rest = self.ranks - self.rails
        # The first nodes take the remainder, so the sizes descend and add up to `rest`.
        sizes = [ceil_div(rest - node, others) for node in range(others)]
        layout = NodeLayout.of_sizes([*sizes, self.rails])
        # If no two ranks share a domain, a real node counts as one domain (`domains.named`).
        if self.domains < layout.largest:
            layout.domains = domains.in_blocks(layout.largest, self.domains)
        return layout


class Algorithm(NamedTuple):
    """A row of the table. add(builder, layout, rank, call) adds the steps after the opening."""

    about: str
    add: Callable[[Builder, NodeLayout, int, Call], None]
    source: str = ""


def _in_two_levels(
    builder: Builder, place: Place, call: Call, rail_algorithm: RailAlgorithm
) -> None:
    """Add the call's steps: shared memory on each node, and `rail_algorithm` between the nodes."""
    if call.kind == "alltoall":
        # An all-to-all has no laps. For it, halving means bundles of rows in log2 N rounds.
        # Bundles travel between equal local ranks, so every node must have all of these.
        is_even = place.layout.smallest == place.layout.largest
        pairwise.alltoall(builder, place, call, bundled=rail_algorithm is halving and is_even)
    else:
        getattr(hierarchical, call.kind)(builder, place, call, rail_algorithm)


def rails(layout: NodeLayout, call: Call, algorithm: str) -> int:
    """Return how many ranks of each node send to other nodes.

    More rails share the work among more cores, but cut the array into shorter messages, each with
    its latency. The count decides the order of sums, so it depends only on layout and size.
    """
    if algorithm == "hierarchical":
        min_rail_bytes = RING_MESSAGE_BYTES * len(layout.nodes)
    elif algorithm == "halving_doubling":
        min_rail_bytes = HALVING_RAIL_BYTES
    else:
        return 1  # SHORT sends from a node's first rank, and "ring" leaves a node at one rank
    # A rail needs a rank on every node, so the smallest node limits the rails.
    return max(1, min(layout.smallest, call.length * call.fold_itemsize // min_rail_bytes))


def _ring(builder: Builder, layout: NodeLayout, rank: int, call: Call) -> None:
    """Add the textbook ring through all ranks: a flat layout makes each rank a node."""
    _in_two_levels(builder, Place(layout.flat, rank), call, ring)


def _hierarchical(builder: Builder, layout: NodeLayout, rank: int, call: Call) -> None:
    """Add a ring along each rail. Nodes sum first, so their ranks add no traffic between nodes."""
    place = Place(layout, rank, rails(layout, call, "hierarchical"))
    _in_two_levels(builder, place, call, ring)


def _halving(builder: Builder, layout: NodeLayout, rank: int, call: Call) -> None:
    """As `_hierarchical` in log2 N rounds a lap, for arrays whose time is mostly latency."""
    place = Place(layout, rank, rails(layout, call, "halving_doubling"))
    _in_two_levels(builder, place, call, halving)


def _nothing(builder: Builder, layout: NodeLayout, rank: int, call: Call) -> None:
    """Add no step: the communicator calls the library after the opening."""


ALGORITHMS = {
    "hierarchical": Algorithm(
        "shared memory on each node, a ring along each rail",
        _hierarchical,
        "Jia et al., arXiv:1807.11205",
    ),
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
    "mpi": Algorithm("the library's own MPI_Allreduce", _nothing),
}
"""The algorithms between nodes. "hierarchical" is the ring all-reduce that "auto" chooses.

A new algorithm needs only a row here; docs/architecture.md has an example.
"""

ALGORITHM_NAMES = ("auto", "node", *ALGORITHMS, "nccl")
"""The values of `algorithm=`, --allreduce-algorithm and $HPCAI_ALGORITHM."""

_IN_OPENING = {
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

    On a single node the named algorithms treat each rank as a node of its own.

    opens: as for `Builder`.

    >>> steps = build(NodeLayout.of_sizes([1, 1]), 0, Call("allreduce", 2, 4), SHORT).steps
    >>> [type(step).__name__ for step in steps]
    ['Copy', 'Receive', 'Send', 'Await', 'Await', 'Compare', 'Check', 'Fold']
    """
    builder = Builder(pacing, opens)
    place = Place(layout, rank)
    # Even an empty call is compared, since another rank's array may not be empty.
    if call.array.nbytes == 0:
        opening.agree(builder, place)
    elif algorithm == SHORT:
        # Only the exchange between nodes divides a mean, and its receives have a fixed size.
        assert len(layout.nodes) > 1
        assert opening.payload_bytes(call, layout.size) <= opening.SHORT_BYTES
        _IN_OPENING[call.kind](builder, place, call)
    else:
        opening.agree(builder, place)
        # One node has nothing to send along rails, but a named algorithm must still run.
        nodes = layout if len(layout.nodes) > 1 else layout.flat
        ALGORITHMS[algorithm].add(builder, nodes, rank, call)
    schedule = builder.finish(call.widens)
    return schedule._replace(sends_16_bits=sends_to_owners(layout, call, algorithm))


def sends_to_owners(layout: NodeLayout, call: Call, algorithm: str) -> bool:
    """Return whether to_owners.py takes the place of the algorithm's first lap.

    It sends 16-bit floats without widening them, which the cost model, the choice of a link and the
    lossless codec must know.
    """
    # In these two cases each rank counts as a node; see `_ring` and `build`.
    is_flat = algorithm == "ring" or len(layout.nodes) == 1
    # `widens` comes first, so that other calls do not build a flat layout of all ranks.
    return call.widens and to_owners.serves(layout.flat if is_flat else layout, call)


def build_joined(
    layout: NodeLayout,
    rank: int,
    lengths: Sequence[int],
    choose: Callable[[int], str],
    pacing: Pacing,
) -> Schedule:
    """Return a rank's schedule for the means of several long f32 arrays, with one opening.

    Each array is reduced where it lies, so it needs neither packing nor a comparison of its own.

    Args:
        layout: has several nodes. A single node sums a list in shared memory, without a schedule.
        choose: returns the algorithm for a length. It is never SHORT, since the shared opening
            carries no array, and never "mpi", which has no steps.
    """
    builder = Builder(pacing)
    opening.agree(builder, Place(layout, rank))
    for buffer, length in enumerate(lengths, FIRST_RUN):
        call = Call("allreduce", length, itemsize=4, divisor=layout.size, buffer=buffer)
        ALGORITHMS[choose(length)].add(builder, layout, rank, call)
    return builder.finish(widens=False)
