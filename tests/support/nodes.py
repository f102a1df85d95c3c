"""Thread ranks on simulated nodes, in any layout."""

import os
import threading
from unittest import mock

from hpcai.comm import threads

LAYOUTS = {
    "2 x 3": "aaabbb",
    "3 x 2": "aabbcc",
    "uneven": "aaabbcc",
    "cyclic": "abcabca",
    "a node of one rank": "aab",
}
"""For each rank, the letter of its node."""


def on_nodes(hosts, program):
    """Return program(comm) of each rank of a communicator whose ranks are on the nodes that the
    letters of `hosts` name.

    The nodes, and the ranks of each, have the opposite order in the world. So code fails that takes
    a rank's position for its number there.
    """
    names = list(dict.fromkeys(hosts))[::-1]
    per_node = max(map(hosts.count, names))
    world_ranks = [
        names.index(host) * per_node + hosts[rank + 1 :].count(host)
        for rank, host in enumerate(hosts)
    ]

    def member(world):
        is_member = world.rank in world_ranks
        comm = world.split(0, world_ranks.index(world.rank)) if is_member else world.split(None)
        if not is_member:
            return None
        threading.current_thread().name = f"rank {comm.rank}"
        return program(comm)

    with mock.patch.dict(os.environ, HPCAI_RANKS_PER_NODE=str(per_node), HPCAI_LOSSLESS="0"):
        results = threads.run(len(names) * per_node, member)
    return [results[rank] for rank in world_ranks]
