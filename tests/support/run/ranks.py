"""Thread ranks for the tests of a run."""

import os

from hpcai.comm import threads
from tests.support.nodes import on_nodes

UNEVEN_NODES = {3: "aba", 4: "abaa"}
"""For these numbers of ranks, the node of each rank."""


def on_ranks(size, program, *arguments):
    """As `threads.run`, but 3 or 4 ranks are on two uneven nodes, in another order than the world's.

    $HPCAI_RANKS_PER_NODE overrides that.
    """
    if size not in UNEVEN_NODES or "HPCAI_RANKS_PER_NODE" in os.environ:
        return threads.run(size, program, *arguments)
    return on_nodes(UNEVEN_NODES[size], lambda comm: program(comm, *arguments))
