"""Which of the waiting ranks reports a stall: the lowest.

A rank asks its nearest lower rank first, which normally waits too. So each rank asks one question
and answers one. Only the lowest waiting rank of a node asks other nodes, again the nearest first.

All ranks time out together. Without an election each would ask all others and print the same
report, and if each asked rank 0 first, rank 0 would be flooded.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

from hpcai.comm.base.layout import NodeLayout
from hpcai.comm.watchdog.answers import RankAnswer, waits
from hpcai.comm.watchdog.watch import Watch

LOWER = 8
"""The factor by which the number of lower nodes that are asked grows from round to round.

The first round normally finds a waiting rank. If many nodes are frozen, each round lasts until its
questions time out, so the rounds must be few.
"""


def is_lowest(watcher: Watch, would_report: Callable[[dict[str, Any]], bool]) -> bool:
    """Return whether no lower rank waits in a call for which `would_report` is true.

    A lower rank that is silent or at work reports nothing, so this rank must not leave the
    report to such a rank.
    """
    return not any(any(map(would_report, waits(answer))) for answer in lower_answers(watcher))


def lower_answers(watcher: Watch) -> Iterator[RankAnswer]:
    """Yield the answers of the lower ranks, nearest first.

    Ranks are asked lazily, so a caller that stops at the first match normally costs one question.
    """
    for ranks in _lower_ranks(watcher.layout, watcher.rank):
        yield from watcher.ask(ranks).values()


def _lower_ranks(layout: NodeLayout, rank: int) -> Iterator[list[int]]:
    """Yield all lower ranks in rounds: the nearest, the rest of this node, then ever more nodes."""
    own_node, local_rank = layout.locate(rank)
    neighbors = list(layout.nodes[own_node][:local_rank])
    if neighbors:
        yield neighbors[-1:]
    if len(neighbors) > 1:
        yield neighbors[:-1]
    others = [
        ranks for node, ranks in enumerate(layout.nodes) if node != own_node and ranks[0] < rank
    ]
    count = 1
    while others:
        # With a cyclic placement of ranks, a node holds both lower and higher ranks.
        yield [lower for ranks in others[-count:] for lower in ranks if lower < rank]
        del others[-count:]
        count *= LOWER
